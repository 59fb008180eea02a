"""``edgesdk profile --config`` with an accelerator that is not there."""

import json
import subprocess
import sys
from typing import Any

import pytest

from tests.preloading import startup_variables
from tests.waiting import PATIENCE

pytestmark = pytest.mark.slow

# The profiler rightly refuses a machine that misses its rates. Without the privilege, nice only
# warns.
AHEAD_OF_OTHER_TESTS = ("nice", "-n", "-10")

APPLICATION = """
import edgesdk as edge

@edge.app(deadline="2s")
def bright(camera: edge.Camera):
    return camera.sample(fps=10).detect({card!r}, score=0.1)
"""
NODE = """
schema = 1
[node]
cache = "cache"
[emulated]
name = "npu-x"
[emulated.models.{model}]
base = "20ms"
"""


def profile(folder: Any, *words: str) -> "subprocess.CompletedProcess[str]":
    start = "from edgesdk.cli.entry import main; main()"
    camera = "a=synthetic:?width=128&height=96&fps=20"
    short = ("--seconds", "2", "--most", "1", "--fps", "10", "--fps", "20", "--json")
    return subprocess.run(
        [
            *AHEAD_OF_OTHER_TESTS,
            sys.executable,
            "-c",
            start,
            "profile",
            "app.py:bright",
            "--camera",
            camera,
            *short,
            *words,
        ],
        cwd=folder,
        env=startup_variables() | {"PATH": "/usr/bin:/bin", "HOME": str(folder)},
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )


def test_an_emulated_device_is_profiled_with_its_stated_times_and_labelled(
    tmp_path: Any, cards: Any
) -> None:
    (tmp_path / "app.py").write_text(APPLICATION.format(card=cards.cells))
    (tmp_path / "node.toml").write_text(NODE.format(model="cells"))
    done = profile(tmp_path, "--config", "node.toml", "--at", "8@128x96")
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert found["evidence"] == "stand-in"
    assert found["device_class"].startswith("emulated:npu-x on ")
    (one,) = found["resolutions"]
    # The stated 20 ms, or more on a busy machine. The time is divided by the nominal number of
    # frames: a run may miss 5 % of its 50, and each end of its window cuts off part of one.
    assert one["fit"]["accelerator_per_frame"] >= 0.020 * 0.9
    (guess,) = found["predictions"]
    assert guess["accelerator"] == pytest.approx(8 * one["fit"]["accelerator_per_frame"])
    # The model's own arithmetic takes a tiny part of the time that is stated for it.
    assert one["fit"]["cpu_per_frame"] < one["fit"]["accelerator_per_frame"]


def test_a_model_for_which_nothing_is_stated_is_named(
    tmp_path: Any, cards: Any, in_process: Any
) -> None:
    (tmp_path / "app.py").write_text(APPLICATION.format(card=cards.cells))
    (tmp_path / "node.toml").write_text(NODE.format(model="another"))
    words = ("app.py:bright", "--camera", "a=synthetic:", "--config", "node.toml", "--json")
    code, out, errors = in_process("profile", *words)
    assert code != 0
    assert "[emulated.models.cells]" in json.loads(out)["error"]["message"]
    assert "Traceback" not in errors
