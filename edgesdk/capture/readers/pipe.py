"""Reads BGR arrays, or the paths of video files, from a FIFO that :func:`edgesdk.run` fills."""

from __future__ import annotations

import json
import os
import select
import struct
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.frames import DEFAULT_FPS, DecodedFrame
from edgesdk.capture.policies.raw_rate import RawRate
from edgesdk.capture.source import Kind, Source
from edgesdk.core.ring import ColourRange, ColourSpace
from edgesdk.errors import CaptureError
from edgesdk.support.time_units import SECOND

__all__ = ["HEADER", "JOURNAL_SUFFIX", "PipeReader"]

HEADER = struct.Struct("<QII")
"""Precedes each frame's pixels: its index, width and height. A width of 0 ends the stream. With a
height of 0, JSON of as many bytes as the width follows instead: a video's path, and its frame rate
or 0 for its own."""
JOURNAL_SUFFIX = ".played"
"""Makes the FIFO's name that of a file with a line of JSON for each video that has ended: its
number of frames, and its problem or null."""
_POLL_MS = 500


class PipeReader:
    """Yields the frames of a ``pipe:`` source, however long the writer takes.

    While it waits, it calls ``sleep(0)`` regularly, which shows that the worker is not hung.
    """

    codec = "bgr24"

    def __init__(self, source: Source, sleep: Callable[[float], None]) -> None:
        self.damaged = 0
        self.note: str | None = None
        self.raw_rate: RawRate | None = None  # its note names the video at which it last changed
        self._latest_raw_rate: RawRate | None = None  # as that video's reader has reported it
        self._source = source
        self._sleep = sleep
        self._video_size: tuple[int, int] | None = None  # of the first video
        self._video_end_ns = 0  # the media time at which the next video begins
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

            expected_index += 1
            if not height:
                path, fps = json.loads(self._read(width).tobytes())
                yield from self._play(path, fps)
                continue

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
                has_assumed_rate=source.assumed,
            )

    def _play(self, path: str, fps: float) -> Iterator[DecodedFrame]:
        """Yields a video's frames as the continuation of the last, and notes how it has ended."""
        from edgesdk.capture.readers.ffmpeg import FFmpegReader

        rotate, aspect = self._source.rotate, self._source.aspect
        source = Source(
            kind=Kind.FILE, location=path, redacted=path, fps=fps, rotate=rotate, aspect=aspect
        )
        frame_count = 0
        offset_ns = 0
        try:
            with closing(FFmpegReader(source, qp=False)) as reader:
                self._note_raw_rate(path, reader.raw_rate)
                for frame in reader:
                    if not frame_count:
                        offset_ns = self._video_end_ns - (frame.media_ns or 0)
                    frame_count += 1
                    yield self._continued(frame, offset_ns)
                self.damaged += reader.damaged
                problem = f"{path}: {reader.note}" if reader.note else None
        except CaptureError as error:
            problem = str(error)

        with open(self._source.location + JOURNAL_SUFFIX, "a", encoding="utf-8") as journal:
            print(json.dumps([frame_count, problem]), file=journal)

    def _note_raw_rate(self, path: str, rate: RawRate | None) -> None:
        if rate is None or rate == self._latest_raw_rate:
            return
        self._latest_raw_rate = rate
        name = os.fsencode(path).decode(errors="replace")  # a status must be valid UTF-8
        note = f"{name}: {rate.note} and run it alone, or pass fps=N for a list of raw files"
        self.raw_rate = rate._replace(note=note)

    def _continued(self, frame: DecodedFrame, offset_ns: int) -> DecodedFrame:
        """Returns *frame* later by *offset_ns*, and at the first size, since tracks use pixels."""
        media_ns = (frame.media_ns or 0) + offset_ns
        self._video_end_ns = media_ns + round(SECOND / (frame.frame_rate or DEFAULT_FPS))

        self._video_size = self._video_size or frame.size
        scaled = frame
        if frame.size != self._video_size and frame.resized is not None:
            scaled = frame.resized(self._video_size)
        return replace(
            scaled,
            media_ns=media_ns,
            frame_rate=frame.frame_rate,
            has_assumed_rate=frame.has_assumed_rate,
            key=frame.key,
        )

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
