"""Interprets the arrays of :func:`edgesdk.run` in the pixel format that the caller has stated."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.core.frames import FrameProperties, PixelFormat, yuv_image
from edgesdk.errors import UsageError

_FORMATS = {
    "BGR": PixelFormat.BGR,
    "RGB": PixelFormat.RGB,
    "YUV420": PixelFormat.I420,  # the name in picamera2 and V4L2
    "I420": PixelFormat.I420,
    "NV12": PixelFormat.NV12,
    "NV21": PixelFormat.NV21,
    "YUYV": PixelFormat.YUYV,
}


@dataclass(frozen=True)
class ArrayFormat:
    """The *pixel_format* of arrays, and the image's *width* if YUV rows are padded, or else 0."""

    pixel_format: PixelFormat = PixelFormat.BGR
    width: int = 0

    @classmethod
    def parse(cls, pixel_format: str | PixelFormat, width: int | None) -> ArrayFormat:
        """Checks the arguments of ``run``. Raises UsageError."""
        name = pixel_format.name if isinstance(pixel_format, PixelFormat) else str(pixel_format)
        if name.upper() not in _FORMATS:
            raise UsageError(f"run: pixel_format is {name!r}; expected {', '.join(_FORMATS)}")
        if width is not None and (not isinstance(width, int | np.integer) or width < 1):
            raise UsageError(f"run: width is {width!r}; expected a positive number of pixels")

        array_format = cls(_FORMATS[name.upper()], int(width or 0))
        if width is not None and not array_format.is_yuv:
            raise UsageError(f"run: width is for YUV arrays, not {name}; state their pixel_format")
        return array_format

    @property
    def is_yuv(self) -> bool:
        return self.pixel_format not in (PixelFormat.BGR, PixelFormat.RGB)

    def describe(self, image: Any, name: str) -> tuple[NDArray[np.uint8], FrameProperties]:
        """Returns *image* as a ring's frame without times. Raises UsageError with its *name*."""
        if self.is_yuv:
            properties = self._yuv_properties(image, name)
            return image, properties

        pixels = as_bgr(image, name)
        height, width, channels = pixels.shape
        return pixels, FrameProperties(width, height, self.pixel_format, width * channels, 0, 0)

    def to_bgr(self, image: Any, name: str) -> NDArray[np.uint8]:
        """Returns *image* as contiguous BGR. Raises UsageError with its *name*."""
        pixels, properties = self.describe(image, name)
        if self.is_yuv:
            return yuv_image(pixels.ravel(), properties).to_bgr()
        if self.pixel_format is PixelFormat.RGB:
            return np.ascontiguousarray(pixels[..., ::-1])
        return pixels

    def _yuv_properties(self, image: Any, name: str) -> FrameProperties:
        is_packed = self.pixel_format is PixelFormat.YUYV
        shape = "[height, width, 2]" if is_packed else "[height * 3 / 2, width]"
        expected = f"expected a uint8 array: {self.pixel_format.name} {shape}, with an even width"
        if not isinstance(image, np.ndarray):
            raise UsageError(f"{name} is a {type(image).__name__}; {expected}")

        if is_packed:
            has_shape = image.ndim == 2 or image.shape[2:] == (2,)
        else:
            has_shape = image.ndim == 2 and len(image) % 3 == 0
        pixel_bytes = 2 if is_packed else 1
        stride = image[0].size if has_shape and image.size else 0
        if image.dtype != np.uint8 or not stride or stride % (2 * pixel_bytes):
            raise UsageError(f"{name} is {image.dtype} {list(image.shape)}; {expected}")

        columns = stride // pixel_bytes
        if self.width > columns:
            raise UsageError(
                f"{name} has rows of {columns} pixels, but width is {self.width}; pass the width "
                "that the camera was configured with"
            )
        height = len(image) if is_packed else len(image) * 2 // 3
        return FrameProperties(self.width or columns, height, self.pixel_format, stride, 0, 0)


def as_bgr(image: Any, name: str) -> NDArray[np.uint8]:
    """Returns a grey, BGR or BGRA array as contiguous BGR. Raises UsageError with its *name*."""
    expected = "expected a uint8 array: BGR [height, width, 3], or grey [height, width]"
    if not isinstance(image, np.ndarray):
        raise UsageError(f"{name} is a {type(image).__name__}; {expected}")
    has_channels = image.ndim == 2 or (image.ndim == 3 and image.shape[2] in (1, 3, 4))
    if image.dtype != np.uint8 or not has_channels or not image.size:
        raise UsageError(f"{name} is {image.dtype} {list(image.shape)}; {expected}")
    channels = np.atleast_3d(image)[..., :3]
    return np.ascontiguousarray(np.broadcast_to(channels, (*image.shape[:2], 3)))
