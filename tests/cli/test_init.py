"""``edgesdk init``."""

import subprocess
import sys

import pytest

import edgesdk as edge
from edgesdk.capture import onvif_discovery
from edgesdk.cli import init as init_command
from edgesdk.cli.init_cameras import CameraCollector
from edgesdk.config import load_config, parse_config
from edgesdk.errors import ConfigError
from edgesdk.node.host.camera_arguments import CameraAddress, read_address, split_title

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


def test_it_notes_the_onvif_id_and_advises_a_fixed_address(tmp_path, monkeypatch, capsys):
    device = onvif_discovery.OnvifDevice(("http://192.168.1.20/",), "", 'urn:"1"')
    monkeypatch.setattr(onvif_discovery, "discover_devices", lambda: [device])
    monkeypatch.setattr(CameraCollector, "_test", lambda *_: None)
    file = tmp_path / "node.toml"

    init_command.init(["door=rtsp://192.168.1.20/a", "yard=rtsp://192.168.1.21/a"], config=file)
    assert [camera.onvif_id for camera in load_config(file).cameras.values()] == [device.id, ""]
    assert "DHCP" in capsys.readouterr().out


def test_it_never_overwrites(tmp_path):
    (tmp_path / "node.toml").write_text("mine")
    assert init(tmp_path, WORKING).returncode == 2
    assert (tmp_path / "node.toml").read_text() == "mine"


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["missing.mp4"], 5),
        ([], 2),
        (["Door=127.0.0.1", "--no-test"], 2),
        (["Door=user:hunter2@127.0.0.1:99999"], 2),
        (["rtspx://user:hunter2@127.0.0.1:7441/a"], 2),
        ([WORKING, "--keep", "long"], 2),
        ([WORKING, "--mqtt", "http://user:hunter2@broker"], 2),
        ([f"a={WORKING}", f"a={WORKING}"], 2),
    ],
)
def test_it_writes_nothing_after_an_error(tmp_path, arguments, code):
    assert init(tmp_path, *arguments).returncode == code
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_titles_stay_as_typed_and_get_names_of_their_own(tmp_path, line_end):
    titles = ["Вход 1", "Касса 1", "In/Out", "In: Out", "a=b?", "iPhone cam", "🚪"]
    uris = {title: f"rtsp://127.0.0.1/a?channel={n}" for n, title in enumerate(titles)}
    answers = "\ufeff" + "".join(f"{title}={uri}{line_end}" for title, uri in uris.items())
    assert init(tmp_path, "--no-test", answers=answers).returncode == 0
    cameras = load_config(tmp_path / "node.toml").cameras
    assert {camera.title: camera.uri for camera in cameras.values()} == uris
    assert list(cameras)[:4] == ["camera1", "camera2", "in-out", "in-out-2"]


@pytest.mark.parametrize(
    ("text", "title", "address"),
    [
        ("Door=192.0.2.1", "Door", CameraAddress("192.0.2.1")),
        ("\u201cTill: left = 192.0.2.1:8000\u201d", "Till: left", CameraAddress("192.0.2.1", 8000)),
        ("me:a=b@c@192.0.2.1", "", CameraAddress("192.0.2.1", None, "me", "a=b@c")),
        ("In/Out=cam.local", "In/Out", CameraAddress("cam.local", is_certain=False)),
        ("a.mp4?loop=1", "", None),
        ("Door=missing.mp4", "Door", None),
        ("gst:rtspsrc location=rtsp://host/a", "", None),
        ("ring:1", "", None),
    ],
)
def test_an_address_is_told_from_a_file_and_a_url(text, title, address):
    parsed_title, source = split_title(text)
    assert (parsed_title, read_address(source)) == (title, address)


@pytest.mark.parametrize(
    ("line", "character"),
    [
        ('name =\u00a0"a"', "U+00A0 (no-break space); replace it with a plain space"),
        ("name = \u201ca\u201d", "U+201C (left double quotation mark)"),
        ('name = "a\u201d\n', "U+201D (right double quotation mark)"),
        ('name = "a\u201d', "U+201D"),
        ('\u200bname = "a"', "U+200B (zero width space); delete"),
    ],
)
def test_a_pasted_character_is_named(line, character):
    with pytest.raises(ConfigError, match="config:2: not TOML") as refusal:
        parse_config(f"[node]\n{line}")
    assert character in str(refusal.value)
