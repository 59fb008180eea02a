"""Reads the pixels of a ring's frames, in any of its formats."""

from __future__ import annotations

from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.jpeg import read_header
from edgesdk.core.frames import Frame, PixelFormat, undeclared_padding
from edgesdk.core.yuv import YuvImage
from edgesdk.errors import CaptureError

RingImage: TypeAlias = "NDArray[np.uint8] | YuvImage"


def image_of(frame: Frame, max_pixels: int) -> RingImage:
    """Returns the pixels of *frame* without copying them. JPEG is decoded to BGR.

    Raises RingInvalid if its properties do not match its data, and CaptureError for a JPEG that is
    damaged or has more than *max_pixels*.
    """
    properties = frame.properties
    if properties.format in (PixelFormat.BGR, PixelFormat.RGB, PixelFormat.GRAY):
        return frame.pixels()
    if properties.format is PixelFormat.JPEG:
        return _decode_image(frame.data, max_pixels)
    return frame.planes()


def padding_advice(frame: Frame) -> str:
    """Returns what firmware should correct if the chroma of *frame* may be misread, or else ""."""
    properties = frame.properties
    padding = undeclared_padding(frame.data, properties)
    if padding is None or padding.is_certain:
        return ""
    return (
        f"the size of its frames suggests that their {properties.height} rows are padded to "
        f"{padding.rows}, which would displace the colours; state where the chroma plane starts "
        f"with edge_ring_set_chroma_offset(): at {padding.rows * properties.stride} if they are "
        f"padded, and otherwise at {properties.height * properties.stride}"
    )


def _decode_image(data: NDArray[np.uint8], max_pixels: int) -> NDArray[np.uint8]:
    import cv2

    header = read_header(data.tobytes())
    if header.width * header.height > max_pixels:
        raise CaptureError(f"a JPEG of {header.width}x{header.height} is larger than allowed")
    decoded = cv2.imdecode(data, cv2.IMREAD_COLOR)
    if decoded is None:
        raise CaptureError("the JPEG cannot be decoded")
    return np.asarray(decoded, np.uint8)
