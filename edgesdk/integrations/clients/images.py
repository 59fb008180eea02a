"""Validates and decodes the image of a client's request, and chooses its regions."""

from __future__ import annotations

import cv2
import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.client.lists import ClientList
from edgesdk.capture.jpeg import DamagedJpeg, JpegCheck, read_header
from edgesdk.core.ring import PixelFormat
from edgesdk.core.yuv import YuvImage
from edgesdk.graph.regions.layout import Layout, Region, Target, intersects
from edgesdk.integrations.clients.protocol import Refusal, RequestFields, RequestOptions, Status

_MAX_PIXELS = 36_000_000  # 8K fits
# Each scan of a progressive JPEG is a pass over the whole image. Encoders write about ten.
_MAX_SCANS = 100
_START_OF_SCAN = b"\xff\xda"
_END_OF_IMAGE = b"\xff\xd9"


def new_jpeg_check() -> JpegCheck:
    """Returns the check for one client's images, which learns that client's padding."""
    return JpegCheck(_MAX_PIXELS, is_strict=True)


def stated_size(request: RequestFields, data: bytes) -> tuple[int, int]:
    """Returns the width and height of an image, without decoding it. Raises Refusal."""
    if request.format == PixelFormat.JPEG:
        return _jpeg_size(data)
    if request.format != PixelFormat.NV12:
        raise Refusal(Status.INVALID, f"the format is {request.format}; expected JPEG or NV12")
    width = request.width
    height = request.height
    if not data or width % 2 or height % 2 or len(data) != width * height * 3 // 2:
        raise Refusal(
            Status.INVALID,
            f"{len(data)} bytes are not an NV12 image of {width}x{height}; expected an even width "
            "and height, and 1.5 bytes per pixel",
        )
    return width, height


def sized_list(detections: ClientList, image_size: tuple[int, int]) -> ClientList:
    """Returns *detections* with their frame's size, by default *image_size*. Raises Refusal."""
    width, height = detections.size if any(detections.size) else image_size
    if not 0 < width * height <= _MAX_PIXELS:
        raise Refusal(
            Status.INVALID,
            f"the frame of the detections has {width}x{height} pixels; expected 1 to {_MAX_PIXELS}",
        )
    return ClientList(width, height, detections.rows)


def check_whole(request: RequestFields, data: bytes, jpegs: JpegCheck) -> None:
    """Raises Refusal unless the image is valid and whole. Takes a third of the decoding time."""
    stated_size(request, data)
    # The decoder would fill the missing rows with grey, in which nothing is detected.
    if request.format == PixelFormat.JPEG and not jpegs.is_whole(data):
        raise Refusal(Status.INVALID, "the JPEG is truncated or damaged: its data does not fit")


def decode_image(request: RequestFields, data: bytes) -> NDArray[np.uint8] | YuvImage:
    """Returns BGR ``[height, width, 3]`` for a JPEG, or a view of NV12 *data*, which has passed
    :func:`check_whole`. Raises Refusal."""
    if request.format == PixelFormat.NV12:
        return YuvImage.from_buffer(
            np.frombuffer(data, np.uint8),
            request.width,
            request.height,
            request.width,
            nv12=True,
            colour_space=request.colour_space,
            colour_range=request.colour_range,
        )

    try:
        image = cv2.imdecode(np.frombuffer(data, np.uint8), cv2.IMREAD_COLOR)
    except cv2.error:
        image = None
    if image is None:
        raise Refusal(Status.INVALID, "the JPEG is damaged and cannot be decoded")
    return np.asarray(image, np.uint8)


def choose_regions(options: RequestOptions, layout: Layout) -> list[Region]:
    """Returns the regions that *options* ask for, and the whole image. Raises Refusal."""
    tiles = layout.tiles()
    if options.has_tiles:
        return tiles

    boxes = [box for box in options.rectangles if box[0] < box[2] and box[1] < box[3]]
    boxes = [box for box in boxes if intersects(box, layout.area)]
    if not boxes:
        _, _, width, height = layout.area
        size = f"{width}x{height}"
        raise Refusal(Status.INVALID, f"no rectangle has any pixels within the image of {size}")
    if layout.is_small:
        return [layout.whole]

    # The objects' sizes are unknown, and one that is larger than a crop needs the whole image.
    crops = layout.cover([Target(layout.padded(box), "motion") for box in boxes])
    regions = list(dict.fromkeys([*crops, layout.whole]))
    return min(regions, tiles, key=len)


def _jpeg_size(data: bytes) -> tuple[int, int]:
    try:
        header = read_header(data)
    except DamagedJpeg as error:
        raise Refusal(Status.INVALID, str(error)) from None
    if header.width * header.height > _MAX_PIXELS:
        size = f"{header.width}x{header.height}"
        raise Refusal(Status.INVALID, f"the JPEG has {size} pixels; the limit is {_MAX_PIXELS}")
    if data.find(_END_OF_IMAGE, max(0, data.find(_START_OF_SCAN, header.end))) < 0:
        raise Refusal(Status.INVALID, "the JPEG is truncated: its end marker is missing")
    if data.count(_START_OF_SCAN, header.end) > _MAX_SCANS:
        raise Refusal(Status.INVALID, f"the JPEG has more than {_MAX_SCANS} scans")
    return header.width, header.height
