"""The rotation and aspect ratio of a camera whose stream does not state them.

Each recorded file has its geometry in a tag, so it keeps matching its stored boxes when the
camera's options or the defaults change.
"""

from __future__ import annotations

import re
from typing import Any, NamedTuple

TAG_KEY = "description"
TAG_PREFIX = "edgesdk geometry "
# The camera's option, also if the frames were rotated before encoding. Releases up to 0.7 lack it.
ROTATION_KEY = "synopsis"
ROTATION_TAGS = {degrees: f"edgesdk rotate={degrees}" for degrees in (0, 90, 180, 270)}

# The true width for each half-width mode of NVRs for analogue cameras.
_FULL_WIDTHS = {
    (944, 1080): 1920,
    (960, 1080): 1920,
    (960, 1088): 1920,
    (1280, 1440): 2560,
    (1296, 1944): 2592,
    (1440, 1620): 2880,
}
_RATIO = re.compile(r"(\d{1,5}(?:\.\d{1,5})?):(\d{1,5}(?:\.\d{1,5})?)")
_MAX_RATIO = 8
# A pixel aspect ratio beyond this is an error in the stream.
_MAX_PIXEL_ASPECT = 3.0
# Pixels that are this close to square are not worth a resize.
_SQUARE_TOLERANCE = 0.02


class CameraGeometry(NamedTuple):
    """Scales frames to *aspect*, and then rotates them clockwise by *rotate* degrees.

    *aspect* is a ratio such as ``16:9``, ``square`` for square pixels, ``stated`` to follow the
    stream, or ``auto``, which also widens the known half-width modes. Methods take the encoded
    size, and the stream's pixel aspect ratio or 0.
    """

    rotate: int = 0
    aspect: str = "stated"

    @property
    def tag(self) -> str:
        """The text with which a recorded file states it."""
        return f"{TAG_PREFIX}rotate={self.rotate} aspect={self.aspect}"

    def widens_by_default(self, width: int, height: int, pixel_aspect: float) -> bool:
        return self.aspect == "auto" and not pixel_aspect and (width, height) in _FULL_WIDTHS

    def resolved(self, width: int, height: int, pixel_aspect: float) -> CameraGeometry:
        """Replaces ``auto`` by its meaning for such a stream."""
        if self.widens_by_default(width, height, pixel_aspect):
            return CameraGeometry(self.rotate, f"{_FULL_WIDTHS[width, height]}:{height}")
        return CameraGeometry(self.rotate) if self.aspect == "auto" else self

    def scaled_width(self, width: int, height: int, pixel_aspect: float) -> int:
        """Returns the width in square pixels, before any rotation."""
        aspect = self.resolved(width, height, pixel_aspect).aspect
        if ":" in aspect:
            pixel_aspect = _ratio(aspect) * height / max(1, width)
        elif aspect == "square" or not 1 / _MAX_PIXEL_ASPECT <= pixel_aspect <= _MAX_PIXEL_ASPECT:
            return width

        if abs(pixel_aspect - 1) <= _SQUARE_TOLERANCE:
            return width
        return max(2, round(width * pixel_aspect / 2) * 2)  # the nearest even number


AS_STATED = CameraGeometry()


def parse_aspect(text: str) -> str:
    """Returns *text* if it is a valid aspect. Raises ValueError."""
    if text in ("auto", "stated", "square") or 1 / _MAX_RATIO <= _ratio(text) <= _MAX_RATIO:
        return text
    raise ValueError(
        f"expected width:height from 1:{_MAX_RATIO} to {_MAX_RATIO}:1, such as 16:9, or "
        "square (for square pixels), stated or auto"
    )


def _ratio(text: str) -> float:
    match = _RATIO.fullmatch(text)
    return float(match[1]) / float(match[2]) if match and float(match[2]) else 0.0


def stated_pixel_aspect(stream: Any) -> float:
    """Returns the width of a pixel of PyAV's *stream* over its height, or 0 if it is unknown."""
    context = stream.codec_context
    # The pixel density in a JPEG header is meant for printing, not the pixel aspect ratio.
    if context.name == "mjpeg":
        return 0.0
    return float(stream.sample_aspect_ratio or context.sample_aspect_ratio or 0)
