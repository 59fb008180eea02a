"""Draws mosaics with the image kernels, which read only the parts of a frame that they need."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from edgesdk.core.images import ImagePlanes, Rectangle, TensorFormat, draw_patches
from edgesdk.graph.frames import FrameView
from edgesdk.graph.regions.layout import Box
from edgesdk.graph.regions.mosaics import Mosaic

BLANK = 114
"""The grey between patches. Most detectors were trained with it around their images."""


def draw_mosaic(mosaic: Mosaic, view: FrameView, size: tuple[int, int]) -> NDArray[np.uint8]:
    """Returns a new BGR image ``[height, width, 3]`` of *size* with the patches of *mosaic*.

    They are cut from a sub-stream's frame unless *view* has received that of the main stream.
    """
    planes = _available_planes(view)
    frame_size = view.size
    patches = []
    for region, (left, top, right, bottom) in mosaic.patches:
        part = _rectangle_in(planes, region.box, frame_size)
        patches.append((part, (left, top, right - left, bottom - top)))
    return draw_patches(planes, patches, size, BLANK)


def draw_thumbnail(view: FrameView, max_width: int) -> NDArray[np.uint8]:
    """Returns a new BGR image of the whole frame, from the same stream as a mosaic."""
    frame_width, frame_height = view.size
    width = min(frame_width, max_width)
    height = max(1, round(frame_height * width / frame_width))

    planes = _available_planes(view)
    whole = 0, 0, planes.width, planes.height
    pixels = TensorFormat(width, height, "BGR").convert(planes, whole, (0, 0, width, height))
    return pixels.reshape(height, width, 3)


def _available_planes(view: FrameView) -> ImagePlanes:
    if view.reduced is not None:
        view = view.reduced.full_view if view.reduced.has_detail else view.reduced.small
    source = view.source
    if isinstance(source, np.ndarray):
        return ImagePlanes.of_pixels(source, view.colour)
    return source.planes()


def _rectangle_in(planes: ImagePlanes, box: Box, frame_size: tuple[int, int]) -> Rectangle:
    """Returns the pixels of *planes* that show *box* of a frame of *frame_size*; at least one."""
    factor_x = planes.width / frame_size[0]
    factor_y = planes.height / frame_size[1]
    left = min(round(box[0] * factor_x), planes.width - 1)
    top = min(round(box[1] * factor_y), planes.height - 1)
    width = max(1, round(box[2] * factor_x) - left)
    height = max(1, round(box[3] * factor_y) - top)
    return left, top, width, height
