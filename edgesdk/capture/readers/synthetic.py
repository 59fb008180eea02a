"""Generates a scene with ground truth: rectangles bouncing over a static background.

The scene is determined by its seed: frame *k* is identical on every machine and in every run.
``scene(seed).boxes(k)`` returns the positions of the rectangles without drawing them.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.frames import DecodedFrame
from edgesdk.capture.source import Source
from edgesdk.core.ring import ColourRange, ColourSpace
from edgesdk.support.time_units import SECOND

__all__ = ["SyntheticReader", "SyntheticScene", "read_index", "scene"]

_OBJECTS = 4
_MIN_OBJECT_PIXELS = 4
_BACKGROUND_SQUARE_PIXELS = 32

# A frame shows its index in its upper left corner, as a grid with one black or white cell per bit.
_CODE_ROWS = 2
_CODE_COLUMNS = 16
_CODE_BITS = _CODE_ROWS * _CODE_COLUMNS
_CELL_PIXELS = 4
_CODE_AREA = np.s_[: _CODE_ROWS * _CELL_PIXELS, : _CODE_COLUMNS * _CELL_PIXELS]
_MID_GREY = 127


class SyntheticScene:
    """Computes the object positions in each frame. Immutable and thread-safe.

    ``index`` counts frames from 0. Ring sequence numbers start at 1, so in a new ring ``index =
    sequence - 1``. :func:`read_index` recovers the index from the pixels.
    """

    def __init__(self, seed: int, width: int, height: int) -> None:
        self.width = width
        self.height = height

        # Each of these arrays has x and y per object.
        random = np.random.default_rng(seed)
        relative_sizes = random.uniform((0.06, 0.15), (0.15, 0.35), (_OBJECTS, 2))
        pixel_sizes = (relative_sizes * (width, height)).astype(np.int64)
        self._sizes = np.maximum(_MIN_OBJECT_PIXELS, pixel_sizes)
        self._max_corners = np.array((width, height)) - self._sizes
        # A position on the round trip, which is twice as long as the way to the far edge.
        self._starts = random.uniform(0.0, 2.0, (_OBJECTS, 2)) * self._max_corners
        # Pixels per frame: an object crosses the scene in 40 to 200 frames.
        self._speeds = random.uniform(0.005, 0.025, (_OBJECTS, 2)) * (width, height)

        self.colours: NDArray[np.uint8] = random.integers(90, 256, (_OBJECTS, 3), dtype=np.uint8)
        """BGR of each rectangle."""
        self._background = _chequerboard(width, height)

    def boxes(self, index: int) -> NDArray[np.float64]:
        """Rectangles of frame *index*: [n, 4], ``x1, y1, x2, y2`` in pixels, x2 and y2 exclusive.

        Later rectangles are drawn over earlier ones.
        """
        round_trips = 2 * self._max_corners
        distances = (self._starts + self._speeds * index) % round_trips
        is_returning = distances > self._max_corners
        corners = np.floor(np.where(is_returning, round_trips - distances, distances))
        return np.concatenate((corners, corners + self._sizes), axis=1)

    def draw(self, index: int, image: NDArray[np.uint8]) -> None:
        """Draws frame *index* into *image*, uint8 BGR [height, width, 3]."""
        image[:] = self._background
        boxes = self.boxes(index).astype(int)
        for (x1, y1, x2, y2), colour in zip(boxes, self.colours, strict=True):
            image[y1:y2, x1:x2] = colour

        bits = (index >> np.arange(_CODE_BITS)) & 1
        cell = np.ones((_CELL_PIXELS, _CELL_PIXELS), np.int64)
        code = np.kron(bits.reshape(_CODE_ROWS, _CODE_COLUMNS), cell) * 255
        image[_CODE_AREA] = code[:, :, None]


def _chequerboard(width: int, height: int) -> NDArray[np.uint8]:
    """Returns a BGR image of squares in two shades of dark grey."""
    square_columns = np.arange(width) // _BACKGROUND_SQUARE_PIXELS
    square_rows = np.arange(height)[:, None] // _BACKGROUND_SQUARE_PIXELS
    grey = 40 + 30 * ((square_columns + square_rows) % 2)
    return np.repeat(grey[:, :, None], 3, axis=2).astype(np.uint8)


def scene(seed: int = 0, width: int = 640, height: int = 360) -> SyntheticScene:
    """Returns the scene of ``synthetic:?seed=SEED&width=WIDTH&height=HEIGHT``."""
    return SyntheticScene(seed, width, height)


def read_index(image: NDArray[np.uint8]) -> int:
    """Reads the frame's index from the 32 black or white cells in its upper left corner.

    *image* is BGR or grey and may have been through a video codec, but not resized.
    """
    code = image[_CODE_AREA]
    grey = code if code.ndim == 2 else code.mean(axis=2)
    cells = grey.reshape(_CODE_ROWS, _CELL_PIXELS, _CODE_COLUMNS, _CELL_PIXELS)
    cell_means = cells.mean(axis=(1, 3)).ravel()
    bits = (cell_means > _MID_GREY).astype(np.int64)
    return int((bits << np.arange(_CODE_BITS)).sum())


class SyntheticReader:
    """Draws the scene, from frame 0."""

    codec = "synthetic"

    def __init__(self, source: Source) -> None:
        self.damaged = 0
        self.note: str | None = None
        self._source = source
        self._scene = scene(source.seed, source.width, source.height)

    def __iter__(self) -> Iterator[DecodedFrame]:
        source = self._source
        index = 0
        while not source.frames or index < source.frames:
            yield DecodedFrame(
                width=source.width,
                height=source.height,
                write=partial(self._write, index),
                media_ns=round(index * SECOND / source.fps),
                colour_space=ColourSpace.SRGB,
                colour_range=ColourRange.FULL,
                frame_rate=source.fps,
            )
            index += 1

    def _write(self, index: int, slot: NDArray[np.uint8], stride: int) -> None:
        height = self._scene.height
        width = self._scene.width
        rows = slot[: height * stride].reshape(height, stride)
        self._scene.draw(index, rows[:, : width * 3].reshape(height, width, 3))

    def close(self) -> None:
        pass
