"""GStreamer pipelines and V4L2 devices, as far as this machine has them."""

from __future__ import annotations

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import pytest

from edgesdk.capture.readers.gstreamer import FROM_NVIDIA, TO_BGR, with_bgr_output

from .conftest import Cameras

DEBIAN = Path("/usr/lib/python3/dist-packages/gi")


@pytest.fixture
def gstreamer(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """GStreamer for the workers: this environment's, or Debian's where the versions match."""
    if importlib.util.find_spec("gi") is None:
        (tmp_path / "gi").symlink_to(DEBIAN)
        others = os.environ.get("PYTHONPATH", "")
        monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{others}" if others else str(tmp_path))
    program = "import gi; gi.require_version('Gst', '1.0'); from gi.repository import Gst"
    if subprocess.run([sys.executable, "-c", program], capture_output=True).returncode:
        pytest.skip("GStreamer is not installed (Debian: python3-gi gir1.2-gst-plugins-base-1.0)")


# A mock of gi/overrides/Gst.py in python3-gst-1.0 1.26.2.
WRAPPED_STRUCTURES = """
import contextlib
import gi

gi.require_version("Gst", "1.0")
from gi.repository import Gst

def get_structure(caps, index, original=Gst.Caps.get_structure):
    structure = original(caps, index)
    return contextlib.nullcontext(structure) if hasattr(structure, "get_value") else structure

Gst.Caps.get_structure = get_structure
"""


@pytest.fixture
def wrapped_structures(gstreamer, monkeypatch, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(WRAPPED_STRUCTURES)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")


@pytest.mark.slow
@pytest.mark.usefixtures("wrapped_structures", "own_fork_server")
def test_a_pipeline_is_read_with_the_bindings_of_debian_13(cameras):
    camera = cameras.add("gst:videotestsrc is-live=true ! video/x-raw,width=322,height=240")
    shapes = cameras.read(camera, count=3, visit=lambda frame: frame.pixels().shape)
    assert shapes == [(240, 322, 3)] * 3


@pytest.mark.slow
@pytest.mark.usefixtures("gstreamer", "own_fork_server")
def test_a_pipeline_is_read_and_its_end_and_errors_are_reported(cameras: Cameras) -> None:
    caps = "video/x-raw,width=322,height=240,framerate=50/1"
    endless = cameras.add(f"gst:videotestsrc pattern=red is-live=true ! {caps}")
    ending = cameras.add(f"gst:videotestsrc num-buffers=5 ! {caps}")
    wrong = cameras.add("gst:nosuchsrc user-pw=s3cret-word")
    pixels = cameras.read(endless, count=10, visit=lambda frame: frame.pixels().copy())[-1]
    assert pixels.shape == (240, 322, 3)
    assert (pixels[..., 2] > 240).all()
    assert (pixels[..., :2] < 15).all()
    assert cameras.wait_state(endless, "streaming").codec == "gstreamer"
    assert "the pipeline ended" in (cameras.wait_state(ending, "reconnecting").reason or "")
    reason = cameras.wait_state(wrong, "reconnecting").reason or ""
    assert "nosuchsrc" in reason
    assert "s3cret-word" not in repr(cameras.history)


def test_frames_in_nvidia_memory_are_copied_out() -> None:
    camera = "nvarguscamerasrc sensor-id=0"
    assert with_bgr_output(camera) == f"{camera} ! {FROM_NVIDIA} ! {TO_BGR}"
    own = f"{camera} ! nvvidconv flip-method=2 ! video/x-raw,format=BGRx"
    assert with_bgr_output(own) == f"{own} ! {TO_BGR}"
    assert with_bgr_output("videotestsrc") == f"videotestsrc ! {TO_BGR}"


def test_missing_gstreamer_gives_install_advice(cameras: Cameras) -> None:
    if importlib.util.find_spec("gi") is not None:
        pytest.skip("PyGObject is installed here")
    status = cameras.wait_state(cameras.add("gst:videotestsrc"), "reconnecting")
    assert "install PyGObject" in (status.reason or "")


def test_a_device_that_is_not_plugged_in_is_waited_for(cameras: Cameras) -> None:
    status = cameras.wait_state(cameras.add("v4l2:/dev/video77"), "reconnecting")
    assert "/dev/video77: No such file" in (status.reason or "")
    assert "next try in" in (status.reason or "")


def test_a_path_that_is_no_video_device_is_named(cameras: Cameras) -> None:
    status = cameras.wait_state(cameras.add("v4l2:/dev/null"), "reconnecting")
    assert "/dev/null" in (status.reason or "")
