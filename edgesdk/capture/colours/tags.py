"""Describes the colours of a video stream, in the numbers of FFmpeg and ITU-T H.273."""

from __future__ import annotations

from typing import Any

from edgesdk.core.ring import ColourSpace

MATRIX_TAGS: dict[int, int] = {ColourSpace.BT709: 1, ColourSpace.BT601: 6, ColourSpace.BT2020: 9}
LIMITED_RANGE_TAG = 1
FULL_RANGE_TAG = 2
UNSPECIFIED_TAG = 2
"""Of the matrix, the primaries and the transfer function."""
BT709_TAG = 1
"""Of the primaries and the transfer function. Browsers show such video without a conversion."""


def tag_colours(encoder: Any, space: int) -> None:
    """Describes video of limited range in *space* to PyAV's *encoder*.

    Chromium ignores a description that lacks a part, and Firefox can ignore the full range.
    """
    encoder.colorspace = MATRIX_TAGS.get(space, MATRIX_TAGS[ColourSpace.BT601])
    encoder.color_range = LIMITED_RANGE_TAG
    encoder.color_primaries = BT709_TAG
    encoder.color_trc = BT709_TAG
