"""Lists a machine's own cameras: V4L2 devices, a board's CSI cameras, and firmware's rings."""

from __future__ import annotations

import os
import re
import struct
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from edgesdk.core.packets import PacketReader
from edgesdk.core.ring import RingReader
from edgesdk.core.ring_files import RING_PREFIX, ownership_problem
from edgesdk.errors import EdgeError
from edgesdk.support.files import device_ioctl

# From linux/videodev2.h. Of struct v4l2_capability, these are driver, card and device_caps.
_CAPABILITY = struct.Struct("16s32s40xI12x")
_VIDIOC_QUERYCAP = 0x80685600
_VIDEO_CAPTURE = 0x1
_VIDEO_M2M = 0x8000
_IO_MC = 0x20000000  # the device delivers nothing until a media controller has configured it
_RAW_OR_ISP_DRIVERS = ("unicam", "bcm2835-isp", "rp1-cfe", "pispbe", "rkisp", "rkcif")

# From linux/v4l2-subdev.h. Of struct v4l2_subdev_selection, these are which, target and the size.
_SELECTION = struct.Struct("I4xI12xII32x")
_VIDIOC_SUBDEV_G_SELECTION = 0xC040563D
_FORMAT_ACTIVE = 1
_CROP_DEFAULT = 1

# libcamera takes the sensor mode nearest to the requested size, and crops it to the requested
# shape. Many small modes read only the sensor's centre, and libcamerasrc cannot name a mode before
# 0.7.1. So each size has its sensor's shape, and is large enough to select a mode without a crop.
# The keys are device tree nodes, which a sensor shares with its variants, such as imx708_wide.
_WHOLE_VIEW_SIZES = {
    "arducam_64mp": (1536, 1152),
    "imx219": (1024, 768),
    "imx290": (1664, 936),
    "imx296": (1024, 768),
    "imx477": (1536, 1152),
    "imx500": (1024, 768),
    "imx519": (1536, 1152),
    "imx708": (1664, 936),
    "ov5647": (1024, 768),
    "ov64a40": (1536, 1152),
    "ov9281": (1280, 800),
}
_DEFAULT_SIZE = (1280, 720)
_MAX_REQUESTED_WIDTH = 2048  # above 1080p, which is a cropped mode of many sensors
_WIDTH_STEP = 64  # the ISP pads rows to this, which libcamerasrc ignores before 0.5.1
_MAX_UNSCALED_WIDTH = 1280
# Fewer pixels than 720p offset the cost of scaling. At 576 rows or fewer, videoscale may also
# convert the colours to those of SD video, which is slow.
_SCALED_WIDTH = 1088

# Argus takes the narrowest mode that covers the request: here 1640x1232, which has no crop.
_ARGUS_IMX219_SIZE = (1024, 768)

_I2C_ADDRESS = re.compile(r"\d+-[0-9a-f]{4}")
_RING_OF_NODE = re.compile(r"agent-\d+-.*|live-loop-.*|.*\.(results|measure|packets)")


class OwnCamera(NamedTuple):
    uri: str
    description: str


def own_cameras(root: Path = Path("/")) -> list[OwnCamera]:
    """Returns the cameras in ``dev``, ``proc`` and ``sys`` under *root*, and starts none."""
    return [*_raspberry_pi_cameras(root), *_video_devices(root), *_live_rings(root)]


def _raspberry_pi_cameras(root: Path) -> Iterator[OwnCamera]:
    with suppress(OSError):
        if b"raspberrypi" not in (root / "proc/device-tree/compatible").read_bytes():
            return
        for device in sorted(root.glob("sys/class/video4linux/v4l-subdev*/device")):
            node = (device / "of_node").resolve()
            # A lens motor is on the I2C bus too, but has no port for video.
            if _I2C_ADDRESS.fullmatch(device.resolve().name) and (node / "port").exists():
                name = str(node).rpartition("/firmware/devicetree")[2]
                sensor = node.name.partition("@")[0]
                subdevice = root / "dev" / device.parent.name
                size = _WHOLE_VIEW_SIZES.get(sensor) or _size_for_unknown_sensor(subdevice)
                yield OwnCamera(_libcamera_uri(name, *size), f"CSI camera {sensor}")


def _size_for_unknown_sensor(subdevice: Path) -> tuple[int, int]:
    """Returns a size with the shape of the sensor's pixel array, if its driver reports that."""
    request = _SELECTION.pack(_FORMAT_ACTIVE, _CROP_DEFAULT, 0, 0)
    try:
        reply = device_ioctl(subdevice, _VIDIOC_SUBDEV_G_SELECTION, request)
    except OSError:
        return _DEFAULT_SIZE

    _, _, width, height = _SELECTION.unpack(reply)
    requested_width = min(width, _MAX_REQUESTED_WIDTH) // _WIDTH_STEP * _WIDTH_STEP
    if not requested_width:
        return _DEFAULT_SIZE
    return requested_width, _even(height * requested_width / width)


def _libcamera_uri(name: str, width: int, height: int) -> str:
    # Without a format, libcamera may choose a raw one.
    caps = f"video/x-raw,format=NV12,width={width},height={height}"
    uri = f'gst:libcamerasrc camera-name="{name}" ! {caps}'
    if width <= _MAX_UNSCALED_WIDTH:
        return uri

    scaled_height = _even(height * _SCALED_WIDTH / width)
    return f"{uri} ! videoscale ! video/x-raw,width={_SCALED_WIDTH},height={scaled_height}"


def _even(length: float) -> int:
    return int(length / 2) * 2


def _argus_uri(sensor_id: int, name: str) -> str:
    width, height = _ARGUS_IMX219_SIZE if "imx219" in name else _DEFAULT_SIZE
    caps = f"video/x-raw(memory:NVMM),width={width},height={height},framerate=30/1"
    return f"gst:nvarguscamerasrc sensor-id={sensor_id} ! {caps}"


def _video_devices(root: Path) -> Iterator[OwnCamera]:
    # A device's number can change at each boot, unlike the link that is named after its port.
    links = {link.resolve().name: link for link in sorted(root.glob("dev/v4l/by-path/*"))}
    sensor_id = 0
    for device in sorted(root.glob("dev/video[0-9]*"), key=lambda path: (len(path.name), path)):
        uri = f"v4l2:/{links.get(device.name, device).relative_to(root)}"
        try:
            driver, name, capabilities = _query(device)
        except PermissionError:
            yield OwnCamera(uri, "No permission; add this user to the group video")
            continue
        except OSError:
            continue

        captures = capabilities & _VIDEO_CAPTURE and not capabilities & (_VIDEO_M2M | _IO_MC)
        if driver == "tegra-video":  # its frames are Bayer data, which Argus converts
            yield OwnCamera(_argus_uri(sensor_id, name), name)
            sensor_id += 1
        elif captures and not driver.startswith(_RAW_OR_ISP_DRIVERS):
            yield OwnCamera(uri, name)


def _query(device: Path) -> tuple[str, str, int]:
    """Returns the driver, the name and the capabilities of *device*. Raises OSError."""
    reply = device_ioctl(device, _VIDIOC_QUERYCAP, bytes(_CAPABILITY.size))
    driver, name, capabilities = _CAPABILITY.unpack(reply)
    return _printable(driver), _printable(name), capabilities


def _printable(field: bytes) -> str:
    return "".join(filter(str.isprintable, field.partition(b"\0")[0].decode(errors="replace")))


def foreign_rings(root: Path = Path("/")) -> dict[str, str]:
    """Returns the problem of each firmware's ring that another user keeps from this one."""
    problems = {}
    for name, file in _firmware_rings(root):
        try:
            if file.lstat().st_uid != os.geteuid():
                RingReader(name).close()
        except FileNotFoundError:  # noqa: PERF203
            continue
        except EdgeError:
            problems[name] = ownership_problem(name, file.parent)
    return problems


def has_writer(reader_type: type[RingReader | PacketReader], name: str) -> bool:
    """Returns whether a program publishes frames, or packets, as *name* for this user."""
    with suppress(EdgeError), closing(reader_type(name)) as reader:
        return reader.writer_alive
    return False


def _live_rings(root: Path) -> Iterator[OwnCamera]:
    for name, _ in _firmware_rings(root):
        if not has_writer(RingReader, name):
            continue
        if has_writer(PacketReader, name):
            yield OwnCamera(f"packets:{name}", "Video and small frames of another program")
        else:
            yield OwnCamera(f"ring:{name}", "Frames of another program")
    for name in foreign_rings(root):
        yield OwnCamera(f"ring:{name}", "No permission; it belongs to another user")


def _firmware_rings(root: Path) -> Iterator[tuple[str, Path]]:
    for file in sorted(root.glob(f"dev/shm/{RING_PREFIX}*")):
        name = file.name.removeprefix(RING_PREFIX)
        if name.isprintable() and not _RING_OF_NODE.fullmatch(name):
            yield name, file
