"""Preprocessing with OpenCV and in floating point: the reference for the image kernels."""

from __future__ import annotations

import cv2
import numpy as np

from edgesdk.core.frames import ColourRange, ColourSpace
from edgesdk.core.yuv import YuvImage
from edgesdk.models.card_schema import InputTensor
from edgesdk.models.preprocess import ResizedRegion

# Red from V, green from U and from V, and blue from U, at full range.
_MATRICES = {
    ColourSpace.BT601: (1.402, -0.344136, -0.714136, 1.772),
    ColourSpace.BT709: (1.5748, -0.187324, -0.468124, 1.8556),
    ColourSpace.BT2020: (1.4746, -0.164553, -0.571353, 1.8814),
}


def resized_yuv(image: YuvImage, at: ResizedRegion) -> np.ndarray:
    """Returns the region's RGB values ``[height, width, 3]``, not rounded."""
    x1, y1, x2, y2 = at.region
    y, u, v = (
        cv2.resize(np.float32(plane.repeat(n, 0).repeat(n, 1)[y1:y2, x1:x2]), (at.width, at.height))
        for plane, n in ((image.luma, 1), (image.u, 2), (image.v, 2))
    )
    u, v = u - 128, v - 128
    if image.colour_range != ColourRange.FULL:
        y, u, v = (y - 16) * 255 / 219, u * 255 / 224, v * 255 / 224
    red_v, green_u, green_v, blue_u = _MATRICES[image.colour_space or ColourSpace.BT601]
    return np.dstack([y + red_v * v, y + green_u * u + green_v * v, y + blue_u * u]).clip(0, 255)


def shrink(pixels: np.ndarray, colour: str, spec: InputTensor, at: ResizedRegion) -> np.ndarray:
    """Returns the region's pixels ``[height, width, channels]`` in the input's colour."""
    x1, y1, x2, y2 = at.region
    how = getattr(cv2, f"INTER_{spec.interpolation.upper()}")
    small = cv2.resize(pixels[y1:y2, x1:x2].copy(), (at.width, at.height), interpolation=how)
    wanted = spec.colour.removesuffix("A")
    if colour != wanted:
        small = cv2.cvtColor(small, getattr(cv2, f"COLOR_{colour}2{wanted}"))
    return small.reshape(at.height, at.width, -1)


def normalise(pixels: np.ndarray, spec: InputTensor) -> np.ndarray:
    """Returns one image of the input tensor for *pixels* ``[height, width, channels]``."""
    if spec.colour.endswith("A"):
        pixels = np.dstack([pixels, np.full(pixels.shape[:2], 255, np.uint8)])
    mean, scale = np.array(spec.mean or 0.0), np.array(spec.scale or 1.0)
    if spec.dtype.startswith("float"):
        values = pixels * (1 / scale).astype(np.float32) + (-mean / scale).astype(np.float32)
    elif spec.mean is None and spec.scale is None:
        values = pixels.astype(int) - (128 if spec.dtype == "int8" else 0)
    else:
        steps = (pixels - mean) / scale / spec.quantisation.scale + spec.quantisation.zero_point
        values = np.clip(np.round(steps), np.iinfo(spec.dtype).min, np.iinfo(spec.dtype).max)
    return (values.transpose(2, 0, 1) if spec.layout == "NCHW" else values).astype(spec.dtype)
