"""Recognises image files by their names, and decodes them within a limit on their size."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import CaptureError
from edgesdk.support.images.stated_size import stated_size

READABLE_SUFFIXES = frozenset(
    {
        *(".jpg", ".jpeg", ".jpe", ".jfif", ".jif", ".pjpeg", ".pjp", ".jp2", ".j2k"),
        *(".png", ".apng", ".bmp", ".dib", ".webp", ".avif", ".tif", ".tiff", ".gif", ".hdr"),
        *(".pbm", ".pgm", ".ppm", ".pnm", ".pam", ".pfm", ".ras"),
    }
)
# OpenCV would take the raw formats for TIFF, and return their thumbnail.
UNSUPPORTED_SUFFIXES = frozenset(
    {
        *(".heic", ".heif", ".hif", ".jxl", ".exr", ".psd", ".tga"),
        *(".dng", ".cr2", ".cr3", ".nef", ".arw", ".raf", ".orf", ".rw2", ".pef"),
    }
)

_MAX_FILE_BYTES = 1 << 30


def read_image(path: Path, max_pixels: int, *, upright: bool = True) -> NDArray[np.uint8]:
    """Returns the file as :func:`decode_image` does. Raises CaptureError, which names the file."""
    try:
        if path.stat().st_size > _MAX_FILE_BYTES:
            raise CaptureError(f"the file is larger than {_MAX_FILE_BYTES >> 20} MiB")
        data = path.read_bytes()
        # Some programs convert a photo to JPEG and keep its name.
        if path.suffix.lower() in UNSUPPORTED_SUFFIXES and not data.startswith(b"\xff\xd8"):
            raise CaptureError("this format is not supported; convert it to JPEG or PNG")
        return decode_image(data, max_pixels, upright=upright)
    except OSError as error:
        raise CaptureError(f"{path}: {error.strerror}") from None
    except CaptureError as error:
        raise CaptureError(f"{path}: {error}") from None


def decode_image(data: bytes, max_pixels: int, *, upright: bool = True) -> NDArray[np.uint8]:
    """Returns BGR ``[height, width, 3]``, turned by its EXIF orientation if *upright*.

    Raises CaptureError if it is damaged, or states more than *max_pixels*.
    """
    import cv2

    size = stated_size(data)
    if size is None:
        raise CaptureError("not an image, or damaged")
    width, height = size
    if width * height > max_pixels:
        raise CaptureError(
            f"the image is too large: {width} x {height} pixels are over the limit of {max_pixels}"
        )

    flags = cv2.IMREAD_COLOR if upright else cv2.IMREAD_COLOR | cv2.IMREAD_IGNORE_ORIENTATION
    try:
        image = cv2.imdecode(np.frombuffer(data, np.uint8), flags)
    except cv2.error:
        image = None
    if image is None:
        raise CaptureError("the image is damaged and cannot be decoded")
    return np.ascontiguousarray(image, np.uint8)
