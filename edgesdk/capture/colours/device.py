"""Asks a V4L2 driver how its raw frames encode colours, which FFmpeg does not pass on.

A guess from the frame size would be wrong for most webcams, which use BT.601 at every size.
"""

from __future__ import annotations

import struct
from typing import Any

from edgesdk.capture.colours.tags import FULL_RANGE_TAG, MATRIX_TAGS
from edgesdk.core.ring import ColourSpace
from edgesdk.support.files import device_ioctl

# From linux/videodev2.h. Of struct v4l2_format, these are type, and the fields colorspace,
# ycbcr_enc and quantization of a union that is aligned like a pointer.
_FORMAT = struct.Struct("I0P24xI8xII156x")
_VIDIOC_G_FMT = 0xC0005604 | _FORMAT.size << 16
_VIDEO_CAPTURE = 1
_COLORSPACE_JPEG = 7
_FULL_RANGE = 1
# All other values of enum v4l2_ycbcr_encoding and enum v4l2_colorspace mean BT.601.
_SPACE_BY_ENCODING = {2: ColourSpace.BT709, 4: ColourSpace.BT709, 6: ColourSpace.BT2020}
_SPACE_BY_COLORSPACE = {3: ColourSpace.BT709, 10: ColourSpace.BT2020, 12: ColourSpace.BT709}


def apply_device_colours(device: str, decoder: Any) -> None:
    """Makes PyAV's *decoder* tag its frames as the driver of *device* states, if it does."""
    try:
        reply = device_ioctl(device, _VIDIOC_G_FMT, _FORMAT.pack(_VIDEO_CAPTURE, 0, 0, 0))
    except OSError:
        return

    _, colorspace, encoding, quantization = _FORMAT.unpack(reply)
    if encoding:
        decoder.colorspace = MATRIX_TAGS[_SPACE_BY_ENCODING.get(encoding, ColourSpace.BT601)]
    elif colorspace:
        decoder.colorspace = MATRIX_TAGS[_SPACE_BY_COLORSPACE.get(colorspace, ColourSpace.BT601)]
    if quantization == _FULL_RANGE or (not quantization and colorspace == _COLORSPACE_JPEG):
        decoder.color_range = FULL_RANGE_TAG
