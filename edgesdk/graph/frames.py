"""Defines the frame metadata and the pixel view that operators receive."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.typing import NDArray

Colour = Literal["BGR", "RGB", "GRAY"]


@dataclass(frozen=True, slots=True)
class FrameInfo:
    """Identifies a frame. Times are integer nanoseconds.

    Attributes:
        incarnation: Counts the source's connections.
        sequence: Increases by one per frame. A jump indicates lost frames.
        capture_mono_ns: The capture time on the capturing node's CLOCK_MONOTONIC.
        capture_utc_ns: The capture time in UTC since 1970.
        width: The frame width in pixels.
        height: The frame height in pixels.
        frame_rate: The source's frames per second, or 0 if unknown.
        origin_ns: The time from which sampling and windows count. For a recording it is the first
            frame, so that runs are reproducible. For a live source it is 0.
    """

    sequence: int
    incarnation: int
    capture_mono_ns: int
    capture_utc_ns: int
    width: int
    height: int
    frame_rate: float = 0.0
    origin_ns: int = 0


@dataclass(frozen=True, eq=False)
class FrameView:
    """Provides access to a frame or a region of it.

    Attributes:
        image: uint8 ``[height, width, 3]`` in the channel order of *colour*, or ``[height, width]``
            for GRAY, always in whole-frame coordinates. It is read-only and valid for one step
            only: copy any data that you need later.
        box: The region to process, ``x1, y1, x2, y2`` in pixels. None is the whole frame. Pixels
            outside it are undefined.
    """

    image: NDArray[np.uint8]
    colour: Colour = "BGR"
    box: tuple[int, int, int, int] | None = None

    def pixels(self) -> NDArray[np.uint8]:
        """Returns the pixels within *box*: a view, not a copy."""
        if self.box is None:
            return self.image
        x1, y1, x2, y2 = self.box
        return self.image[y1:y2, x1:x2]
