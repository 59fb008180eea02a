"""``edgesdk init``."""

import subprocess
import sys

import pytest

import edgesdk as edge
from edgesdk.config import load_config

WORKING = "synthetic:?frames=3"


def init(folder, *arguments, answers=""):
    command = [sys.executable, "-m", "edgesdk", "init", *arguments]
    done = subprocess.run(command, cwd=folder, input=answers, capture_output=True, text=True)
    assert "Traceback" not in done.stderr
    assert "hunter2" not in done.stdout + done.stderr
    return done


def test_it_writes_a_valid_private_file(tmp_path):
    uri = 'rtsp://user:hunter2@127.0.0.1/a?b="{c}"'
    arguments = "--camera", f"Front door={uri}", "--camera", f"a.b={WORKING}", WORKING
    assert init(tmp_path, *arguments, "--no-test").returncode == 0
    file = tmp_path / "node.toml"
    config = load_config(file)
    door = config.cameras["front-door"]
    assert (door.uri, door.title) == (uri, "Front door")
    assert door.keep
    assert config.web.listen
    assert edge.check_node(file).applications == {n: [n] for n in ("camera1", "front-door", "a.b")}
    assert file.stat().st_mode & 0o077 == 0


def test_it_asks_again_after_a_camera_that_fails(tmp_path):
    assert init(tmp_path, answers=f"missing.mp4\nyard={WORKING}\n\n").returncode == 0
    assert list(load_config(tmp_path / "node.toml").cameras) == ["yard"]


def test_it_never_overwrites(tmp_path):
    (tmp_path / "node.toml").write_text("mine")
    assert init(tmp_path, WORKING).returncode == 2
    assert (tmp_path / "node.toml").read_text() == "mine"


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["missing.mp4"], 5),
        ([], 2),
        ([WORKING, "--keep", "long"], 2),
        ([WORKING, "--mqtt", "http://user:hunter2@broker"], 2),
        ([f"a={WORKING}", f"a={WORKING}"], 2),
    ],
)
def test_it_writes_nothing_after_an_error(tmp_path, arguments, code):
    assert init(tmp_path, *arguments).returncode == code
    assert not list(tmp_path.iterdir())
