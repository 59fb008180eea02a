"""A YUV 4:2:0 image whose planes stay where they are until pixels are needed."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.core._native import lib

Plane = NDArray[np.uint8]

# The weights of red and blue in luma.
_WEIGHTS = {lib.EDGE_COLOUR_BT709: (0.2126, 0.0722), lib.EDGE_COLOUR_BT2020: (0.2627, 0.0593)}
_BT601 = (0.299, 0.114)


class YuvImage:
    """Holds read-only views of the planes of an I420 or NV12 image. The views keep their memory,
    such as a ring slot, alive.

    Attributes:
        luma: uint8 ``[height, width]``, in the image's range.
        u: uint8 ``[ceil(height / 2), ceil(width / 2)]``; likewise *v*.
        colour_space: A ``ColourSpace``; BT.601 applies unless it is BT.709 or BT.2020.
        colour_range: A ``ColourRange``; limited unless it is full.
        shape: ``(height, width, 3)``, the shape of :meth:`to_bgr`.
    """

    __slots__ = ("colour_range", "colour_space", "luma", "shape", "u", "v")

    def __init__(
        self, luma: Plane, u: Plane, v: Plane, colour_space: int = 0, colour_range: int = 0
    ) -> None:
        self.luma, self.u, self.v = luma, u, v
        self.colour_space, self.colour_range = colour_space, colour_range
        self.shape = (*luma.shape, 3)

    @classmethod
    def from_buffer(
        cls,
        data: Plane,
        width: int,
        height: int,
        stride: int,
        *,
        nv12: bool = False,
        colour_space: int = 0,
        colour_range: int = 0,
    ) -> YuvImage:
        """Wraps *data*, uint8 ``[n]`` in the ring's layout: *height* luma rows of *stride* bytes,
        then U and V with ``stride / 2`` bytes per row, or with *nv12* interleaved in *stride*.

        Raises ValueError if *data* is too short.
        """
        half, start = ((height + 1) // 2, (width + 1) // 2), height * stride
        steps = (stride, 2) if nv12 else (stride // 2, 1)
        luma: Plane = np.ndarray((height, width), np.uint8, data, 0, (stride, 1))
        u: Plane = np.ndarray(half, np.uint8, data, start, steps)
        v: Plane = np.ndarray(
            half, np.uint8, data, start + (1 if nv12 else half[0] * steps[0]), steps
        )
        return cls(luma, u, v, colour_space, colour_range)

    def to_bgr(self, box: Any = None) -> Plane:
        """Returns new uint8 ``[height, width, 3]`` BGR pixels of *box*: whole pixels x1, y1, x2, y2
        within the image, or None for all of it."""
        x1, y1, x2, y2 = (0, 0, self.shape[1], self.shape[0]) if box is None else box
        red, blue = _WEIGHTS.get(self.colour_space, _BT601)
        at = np.ix_(np.arange(y1, y2) // 2, np.arange(x1, x2) // 2)
        y, u, v = self.luma[y1:y2, x1:x2].astype(np.float32), self.u[at] - 128.0, self.v[at] - 128.0
        if self.colour_range != lib.EDGE_RANGE_FULL:
            y, u, v = (y - 16) * (255 / 219), u * (255 / 224), v * (255 / 224)
        b, r = y + 2 * (1 - blue) * u, y + 2 * (1 - red) * v
        g = (y - red * r - blue * b) / (1 - red - blue)
        return np.asarray(np.clip(np.rint(np.stack([b, g, r], 2)), 0, 255), np.uint8)
