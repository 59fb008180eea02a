"""Validates and decodes the image of a client's request."""

from __future__ import annotations

import cv2
import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.jpeg import DamagedJpeg, read_header
from edgesdk.core.ring import PixelFormat
from edgesdk.core.yuv import YuvImage
from edgesdk.integrations.clients.protocol import Refusal, RequestFields, Status

_MAX_PIXELS = 36_000_000  # 8K fits
# Each scan of a progressive JPEG is a pass over the whole image. Encoders write about ten.
_MAX_SCANS = 100
_START_OF_SCAN, _END_OF_IMAGE = b"\xff\xda", b"\xff\xd9"


def decode_image(request: RequestFields, data: bytearray) -> NDArray[np.uint8] | YuvImage:
    """Returns BGR ``[height, width, 3]`` for a JPEG, or a view of NV12 *data*. Raises Refusal."""
    if request.format == PixelFormat.JPEG:
        return _decode_jpeg(data)
    if request.format != PixelFormat.NV12:
        raise Refusal(Status.INVALID, f"the format is {request.format}; expected JPEG or NV12")
    width, height = request.width, request.height
    if not data or width % 2 or height % 2 or len(data) != width * height * 3 // 2:
        raise Refusal(
            Status.INVALID,
            f"{len(data)} bytes are not an NV12 image of {width}x{height}; expected an even width "
            "and height, and 1.5 bytes per pixel",
        )
    return YuvImage.from_buffer(
        np.frombuffer(data, np.uint8),
        width,
        height,
        width,
        nv12=True,
        colour_space=request.colour_space,
        colour_range=request.colour_range,
    )


def _decode_jpeg(data: bytearray) -> NDArray[np.uint8]:
    try:
        header = read_header(memoryview(data))
    except DamagedJpeg as error:
        raise Refusal(Status.INVALID, str(error)) from None
    if header.width * header.height > _MAX_PIXELS:
        size = f"{header.width}x{header.height}"
        raise Refusal(Status.INVALID, f"the JPEG has {size} pixels; the limit is {_MAX_PIXELS}")
    # The decoder would fill the missing rows with grey, in which nothing is detected.
    if data.find(_END_OF_IMAGE, max(0, data.find(_START_OF_SCAN, header.end))) < 0:
        raise Refusal(Status.INVALID, "the JPEG is truncated: its end marker is missing")
    if data.count(_START_OF_SCAN, header.end) > _MAX_SCANS:
        raise Refusal(Status.INVALID, f"the JPEG has more than {_MAX_SCANS} scans")
    try:
        image = cv2.imdecode(np.frombuffer(data, np.uint8), cv2.IMREAD_COLOR)
    except cv2.error:
        image = None
    if image is None:
        raise Refusal(Status.INVALID, "the JPEG is damaged and cannot be decoded")
    return np.asarray(image, np.uint8)
