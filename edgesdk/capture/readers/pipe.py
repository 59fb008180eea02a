"""Reads BGR arrays from a FIFO that :func:`edgesdk.run` fills."""

from __future__ import annotations

import os
import select
import struct
from collections.abc import Callable, Iterator
from functools import partial

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.frames import DecodedFrame
from edgesdk.capture.source import Source
from edgesdk.core.ring import ColourRange, ColourSpace
from edgesdk.errors import CaptureError
from edgesdk.support.time_units import SECOND

__all__ = ["HEADER", "PipeReader"]

HEADER = struct.Struct("<QII")
"""Precedes each frame's pixels: its index, width and height. A width of 0 ends the stream."""
_POLL_MS = 500


class PipeReader:
    """Yields the frames of a ``pipe:`` source, however long the writer takes.

    While it waits, it calls ``sleep(0)`` regularly, which shows that the worker is not hung.
    """

    codec = "bgr24"

    def __init__(self, source: Source, sleep: Callable[[float], None]) -> None:
        self.damaged = 0
        self.note: str | None = None
        self._source = source
        self._sleep = sleep
        self._pipe = os.open(source.location, os.O_RDONLY | os.O_NONBLOCK)
        self._poll = select.poll()
        self._poll.register(self._pipe, select.POLLIN)

    def __iter__(self) -> Iterator[DecodedFrame]:
        source = self._source
        expected_index = 0
        while True:
            index, width, height = HEADER.unpack(self._read(HEADER.size).tobytes())
            if index != expected_index:  # a previous worker died, and took frames with it
                raise CaptureError(f"{source.redacted}: the stream of frames was interrupted")
            if not width:
                return

            source.refuse_bomb(width, height)
            rows = self._read(height * width * 3).reshape(height, width * 3)
            yield DecodedFrame(
                width=width,
                height=height,
                write=partial(_copy_rows, rows),
                media_ns=round(index * SECOND / source.fps),
                colour_space=ColourSpace.SRGB,
                colour_range=ColourRange.FULL,
                frame_rate=source.fps,
            )
            expected_index += 1

    def _read(self, size: int) -> NDArray[np.uint8]:
        data = np.empty(size, np.uint8)
        offset = 0
        while offset < size:
            self._sleep(0)
            if self._poll.poll(_POLL_MS):
                read_bytes = os.readv(self._pipe, [data[offset:].data])
                if not read_bytes:
                    raise CaptureError(f"{self._source.redacted}: the writer has closed the pipe")
                offset += read_bytes
        return data

    def close(self) -> None:
        if self._pipe >= 0:
            os.close(self._pipe)
            self._pipe = -1


def _copy_rows(rows: NDArray[np.uint8], slot: NDArray[np.uint8], stride: int) -> None:
    height, row_bytes = rows.shape
    slot_rows = slot[: height * stride].reshape(height, stride)
    slot_rows[:, :row_bytes] = rows
