"""A USB camera's faults, with the real FFmpeg and a mock driver. tests/kernel has a real driver."""

import subprocess
from pathlib import Path

import psutil
import pytest

from edgesdk.node.diagnostics.camera import diagnose_camera, failure_of_devices
from tests.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_fork_server")]


@pytest.fixture(scope="module")
def mock_driver(tmp_path_factory):
    library = tmp_path_factory.mktemp("webcam") / "mock_webcam.so"
    source = Path(__file__).with_name("mock_webcam.c")
    subprocess.run(
        ["cc", "-Wall", "-Werror", "-shared", "-fPIC", "-o", library, source], check=True
    )
    return library


@pytest.fixture
def webcam(mock_driver, monkeypatch):
    def plug_in(frames, pixel_format="YUYV"):
        monkeypatch.setenv("LD_PRELOAD", str(mock_driver))
        monkeypatch.setenv("WEBCAM_FRAMES", frames)
        monkeypatch.setenv("WEBCAM_FORMAT", pixel_format)
        return "v4l2:/dev/zero"

    return plug_in


def test_a_damaged_frame_costs_only_that_frame(webcam, cameras):
    frames = "ddiiidisiddiiw"
    camera = cameras.add(webcam(frames) + "?timeout=60")

    wait_for(lambda: cameras.supervisor.status(camera).frames == frames.count("i"))
    status = cameras.supervisor.status(camera)
    assert (status.damaged, status.restarts, status.incarnation) == (6, 0, 1)


@pytest.mark.parametrize("pixel_format", ["YUYV", "MJPG"])
def test_a_stream_of_damaged_frames_is_reported(webcam, cameras, pixel_format):
    camera = cameras.add(webcam("d", pixel_format) + "?timeout=0.5")

    status = cameras.wait(camera, lambda status: "only damaged frames" in (status.reason or ""))
    assert status.state.value == "reconnecting"
    assert "cable" in status.reason


def test_doctor_ends_on_a_silent_device_and_releases_it(webcam, monkeypatch):
    monkeypatch.setattr("edgesdk.node.diagnostics.camera.WATCH_SECONDS", 0.0)
    children = set(psutil.Process().children())

    report = diagnose_camera(webcam("w") + "?timeout=0.2")
    assert not report.ready
    assert "sends no frames" in report.steps[0].detail
    assert set(psutil.Process().children()) <= children


def test_a_full_bus_is_explained_and_released(webcam, monkeypatch, tmp_path):
    monkeypatch.setenv("WEBCAM_BUS", str(tmp_path / "bus"))
    uri = webcam("i")

    assert "format=mjpeg" in failure_of_devices([uri, uri])
    assert not failure_of_devices([uri])


def test_raw_frames_have_the_colours_that_the_driver_states(webcam, cameras):
    camera = cameras.add(webcam("i"))

    (properties,) = cameras.read(camera, count=1, visit=lambda frame: frame.properties)[:1]
    assert (properties.colour_space.name, properties.colour_range.name) == ("BT709", "FULL")
