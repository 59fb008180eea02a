"""Asks a V4L2 driver which formats deliver frames faster.

FFmpeg prefers uncompressed formats whatever their rate, and over USB 2.0 that can be 1 FPS.
"""

from __future__ import annotations

import struct

from edgesdk.support.files import device_ioctl

# From linux/videodev2.h. Of struct v4l2_frmivalenum, these are index, pixel_format, width, height
# and the interval, which is the shortest if the entry is a range.
_INTERVAL = struct.Struct("I4sII4xII24x")
_VIDIOC_ENUM_FRAMEINTERVALS = 0xC000564B | _INTERVAL.size << 16
_MAX_INTERVALS = 256
# By FFmpeg's names, in the order of preference. Each needs less bandwidth than YUYV.
_PIXEL_FORMATS = {"mjpeg": b"MJPG", "nv12": b"NV12", "h264": b"H264"}
# A camera may deliver a little less than its nominal rate, such as 29.97 FPS for 30.
_RATE_TOLERANCE = 0.9


def reaches(fps: float, needed_fps: float) -> bool:
    return fps >= needed_fps * _RATE_TOLERANCE


def faster_formats(device: str, width: int, height: int, fps: float) -> dict[str, float]:
    """Returns the highest rate of each format that *device* lists as faster than *fps* at this
    size, the preferred format first. It changes no setting of the device."""
    rates = {}
    for name, pixel_format in _PIXEL_FORMATS.items():
        highest_fps = _highest_rate(device, pixel_format, width, height)
        if not reaches(fps, highest_fps):
            rates[name] = highest_fps
    return rates


def _highest_rate(device: str, pixel_format: bytes, width: int, height: int) -> float:
    highest_fps = 0.0
    for index in range(_MAX_INTERVALS):
        request = _INTERVAL.pack(index, pixel_format, width, height, 0, 0)
        try:
            reply = device_ioctl(device, _VIDIOC_ENUM_FRAMEINTERVALS, request)
        except OSError:  # the list has ended, or the device lacks this format or size
            break
        *_, seconds, frames = _INTERVAL.unpack(reply)
        if seconds:
            highest_fps = max(highest_fps, frames / seconds)
    return highest_fps
