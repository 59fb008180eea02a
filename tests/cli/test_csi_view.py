"""A CSI camera's field of view, with mocks of sysfs and of libcamera's and Argus's mode choice."""

import fcntl
import re
import struct
from pathlib import Path

import pytest

from edgesdk.config import load_config
from edgesdk.node.host.own_cameras import own_cameras
from tests.capture.conftest import cameras, own_fork_server  # noqa: F401
from tests.capture.test_devices import gstreamer  # noqa: F401

# The modes that read the whole sensor, and the cropped ones, from `rpicam-hello --list-cameras`.
MODES = {
    "arducam_64mp": ("2312x1736 4624x3472", "1280x720 1920x1080 3840x2160 8000x6000 9152x6944"),
    "imx219": ("1640x1232 3280x2464", "640x480 1920x1080"),
    "imx290": ("1920x1080", "1280x720"),
    "imx296": ("1456x1088", ""),
    "imx415": ("3864x2192", ""),
    "imx477": ("2028x1520 4056x3040", "1332x990 2028x1080 4056x2160"),
    "imx500": ("2028x1520 4056x3040", ""),
    "imx519": ("2328x1748 4656x3496", "1280x720 1920x1080 3840x2160"),
    "imx708": ("2304x1296 4608x2592", "1536x864"),
    "ov5647": ("1296x972 2592x1944", "640x480 1920x1080"),
    "ov64a40": ("2312x1736 4624x3472 9248x6944", "1920x1080 3840x2160 8000x6000"),
    "ov9281": ("640x400 1280x800", "1280x720"),
}
ARGUS_IMX219_MODES_AT_30_FPS = "1920x1080 1640x1232 1280x720"


def sizes(text):
    return [tuple(map(int, size)) for size in re.findall(r"(\d+)(?:x|,height=)(\d+)", text)]


def mock_libcamera_mode(modes, width, height):
    """Follows findBestFormat in rpi/common/pipeline_base.cpp, for modes of one bit depth."""

    def score(mode):
        gaps = width - mode[0], height - mode[1], 1500 * (width / height - mode[0] / mode[1])
        return sum(gap if gap > 0 else -gap / 8 for gap in gaps)

    return min(modes, key=score)


def mock_argus_mode(modes, width, height):
    """Follows execute in gstnvarguscamerasrc.cpp."""
    return min(mode for mode in modes if mode[0] >= width and mode[1] >= height)


def mock_pixel_array(patch, size):
    def ioctl(_, code, request):
        assert (code, len(request)) == (0xC040563D, 64)
        assert struct.unpack_from("3I", request) == (1, 0, 1)  # active, pad 0, default crop
        return request[:16] + struct.pack("2i2I32x", 8, 16, *size)

    patch.setattr(fcntl, "ioctl", ioctl)


def uri_on_mock_pi(root, sensor):
    node = root / f"sys/firmware/devicetree/base/soc/{sensor}@1a"
    device = root / "sys/devices/10-001a"
    subdevice = root / "sys/class/video4linux/v4l-subdev2"
    for folder in node / "port", device, subdevice, root / "proc/device-tree", root / "dev":
        folder.mkdir(parents=True)
    (root / "proc/device-tree/compatible").write_text("raspberrypi,5-model-b\0")
    (root / "dev/v4l-subdev2").touch()
    (device / "of_node").symlink_to(node)
    (subdevice / "device").symlink_to(device)

    (camera,) = own_cameras(root)
    return camera.uri


@pytest.mark.parametrize("is_named", [True, False], ids=["named", "unknown"])
@pytest.mark.parametrize("sensor", MODES)
def test_a_pis_camera_shows_its_whole_view(tmp_path, monkeypatch, sensor, is_named):
    whole, cropped = map(sizes, MODES[sensor])
    sensor_width, sensor_height = whole[-1]
    mock_pixel_array(monkeypatch, whole[-1])
    stages = sizes(uri_on_mock_pi(tmp_path, sensor if is_named else "sensor"))

    assert mock_libcamera_mode(whole + cropped, *stages[0]) in whole
    for width, height in stages:
        assert width / height == pytest.approx(sensor_width / sensor_height, rel=0.005)
        assert width <= sensor_width
        assert height <= sensor_height
        assert width % 64 == height % 2 == 0

    frame_width, frame_height = stages[-1]
    assert frame_width * frame_height <= 1280 * 800


def test_a_sensor_that_reports_no_size_is_offered_at_720p(tmp_path, monkeypatch):
    assert sizes(uri_on_mock_pi(tmp_path / "refuses", "sensor")) == [(1280, 720)]

    mock_pixel_array(monkeypatch, (0, 0))
    assert sizes(uri_on_mock_pi(tmp_path / "empty", "sensor")) == [(1280, 720)]


def test_a_jetsons_imx219_shows_its_whole_view(tmp_path, monkeypatch):
    (tmp_path / "dev").mkdir()
    (tmp_path / "dev/video0").touch()
    reply = struct.pack("16s32s56x", b"tegra-video", b"vi-output, imx219 9-0010")
    monkeypatch.setattr(fcntl, "ioctl", lambda *_: reply)
    (camera,) = own_cameras(tmp_path)

    ((width, height),) = sizes(camera.uri)
    assert mock_argus_mode(sizes(ARGUS_IMX219_MODES_AT_30_FPS), width, height) == (1640, 1232)
    assert width / height == pytest.approx(1640 / 1232, rel=0.005)

    example = load_config(Path(__file__).parents[2] / "examples/boards/jetson/node.toml")
    assert example.cameras["street"].uri == camera.uri


def test_a_configured_camera_keeps_its_view(in_process, tmp_path):
    caps = "video/x-raw,format=NV12,width=1280,height=720"
    uri = f'gst:libcamerasrc camera-name="/base/soc/imx708@1a" ! {caps}'
    assert in_process("init", "--no-test", "--camera", f"Door={uri}")[0] == 0

    code, _, errors = in_process("init", "--no-test")
    assert code == 2
    assert "exists" in errors
    assert load_config(tmp_path / "node.toml").cameras["Door"].uri == uri


@pytest.mark.slow
@pytest.mark.usefixtures("gstreamer", "own_fork_server")
@pytest.mark.parametrize(("sensor", "height"), [("imx708", 612), ("imx477", 816), ("imx415", 616)])
def test_scaled_frames_have_no_borders(tmp_path, monkeypatch, cameras, sensor, height):  # noqa: F811
    with monkeypatch.context() as patch:
        mock_pixel_array(patch, sizes(MODES[sensor][0])[-1])
        scaling = uri_on_mock_pi(tmp_path, sensor).partition(" ! ")[2]

    camera = cameras.add(f"gst:videotestsrc pattern=red is-live=true ! {scaling}")
    pixels = cameras.read(camera, count=2, visit=lambda frame: frame.pixels().copy())[-1]
    assert pixels.shape == (height, 1088, 3)
    assert (pixels[..., 2] > 240).all()
    assert (pixels[..., :2] < 15).all()
