"""Replays recorded frames with the same identity that they had when captured.

A ``recording:`` source names a *selection*: a file with one row for each frame to play.
"""

from __future__ import annotations

import itertools
import os
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import replace
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.recording.files import FRAME_ROW, HOUR_MS, unpadded_size, video_name
from edgesdk.capture.recording.lead_in import has_intra_refresh
from edgesdk.capture.recording.links import LinkOptions, link_options
from edgesdk.capture.source import Kind, Source
from edgesdk.core.sampling import KeyframeClock
from edgesdk.errors import CaptureError

if TYPE_CHECKING:
    from edgesdk.capture.frames import DecodedFrame
    from edgesdk.capture.on_demand.sampled_gops import Foresight
    from edgesdk.capture.readers.ffmpeg import FFmpegReader

__all__ = [
    "NEEDS_NO_VIDEO_KEY",
    "NO_FILE_MS",
    "SELECTED_ROW",
    "SMALL_FRAME_SUFFIX",
    "VIDEO_FOLDER",
    "RecordedFrames",
    "RecordingReader",
    "file_of",
    "frame_of",
    "frames_of",
    "is_small_frame",
    "read_selection",
]

SELECTED_ROW = np.dtype([("hour", "S14"), ("decode", "?"), *FRAME_ROW.descr])
"""A frame to read: its hour directory (``2026-12-17/15``), and whether its pixels are needed."""

SMALL_FRAME_SUFFIX = b"s"
"""Follows the hour of a small frame that was analysed beside the video. Its pixels are those of the
video, scaled to the row's size."""

NEEDS_NO_VIDEO_KEY = "needs no video"
"""Marks, like a gate's decision, a small frame that is complete with its camera's detections."""

NO_FILE_MS = HOUR_MS
"""The ``file_ms`` of such a frame if no image is near it. It is played as a black frame."""

VIDEO_FOLDER = "video"
"""The name, beside a selection's file, of the camera's folder or of a link to it."""

_ROWS_AT_ONCE = 4096


def is_small_frame(row: np.void) -> bool:
    """Returns whether the hour of *row* has the :data:`SMALL_FRAME_SUFFIX`."""
    return bool(row["hour"].endswith(SMALL_FRAME_SUFFIX))


def file_of(camera: Path, row: np.void) -> Path:
    """Returns the video file of the frame in *row* (SELECTED_ROW), in the folder *camera*."""
    hour: bytes = row["hour"].removesuffix(SMALL_FRAME_SUFFIX)
    return camera / hour.decode() / video_name(int(row["file_ms"]))


def read_selection(source: Source) -> NDArray[np.void]:
    """Returns the rows (:data:`SELECTED_ROW`) that a ``recording:`` source plays, in order.

    Raises CaptureError if the selection file is missing or invalid.
    """
    try:
        if not Path(source.location).stat().st_size:
            return np.zeros(0, SELECTED_ROW)
        return np.memmap(source.location, SELECTED_ROW, mode="r")
    except (OSError, ValueError) as error:
        raise CaptureError(f"{source.location}: invalid frame selection: {error}") from None


class RecordedFrames:
    """Maps each frame played by a ``recording:`` source to its original identity."""

    def __init__(self, source: Source) -> None:
        self._rows = iter(read_selection(source))
        self._keyframes = KeyframeClock()

    def identify(self, mono_ns: int) -> dict[str, Any]:
        """Returns the FrameInfo fields of the frame that was captured at *mono_ns*.

        Call it in the order of the selection. Frames that could not be decoded are skipped.
        """
        frames = (frame_of(row, self._keyframes) for row in self._rows)
        return next(frame for frame in frames if frame["capture_mono_ns"] == mono_ns)


def frames_of(rows: NDArray[np.void], keyframes: KeyframeClock) -> Iterator[dict[str, Any]]:
    """Yields :func:`frame_of` for each of *rows*, several times faster."""
    names = rows.dtype.names or ()
    for start in range(0, len(rows), _ROWS_AT_ONCE):
        for values in rows[start : start + _ROWS_AT_ONCE].tolist():
            row: Any = dict(zip(names, values, strict=True))
            yield frame_of(row, keyframes)


def frame_of(row: np.void, keyframes: KeyframeClock | None = None) -> dict[str, Any]:
    """Returns the FrameInfo fields stored in *row*. *keyframes* has seen the rows before it."""
    mono_ns = int(row["mono_ns"])
    incarnation = int(row["incarnation"])
    is_key = bool(row["key"]) or is_small_frame(row)  # that was raw, without inter-frame coding
    interval_ns = keyframes.observe(mono_ns, incarnation, key=is_key) if keyframes else 0

    return {
        "sequence": int(row["sequence"]),
        "incarnation": incarnation,
        "capture_mono_ns": mono_ns,
        "capture_utc_ns": int(row["utc_ns"]),
        "width": int(row["width"]),
        "height": int(row["height"]),
        "frame_rate": float(row["rate"]),
        "origin_ns": int(row["origin_ns"]),
        "keyframe_interval_ns": interval_ns,
    }


class RecordingReader:
    """Plays the frames of a selection from the :data:`VIDEO_FOLDER` next to it.

    Files whose pixels are not needed are not opened. The pixels of their frames are undefined and
    must not be read. A frame that can no longer be decoded is skipped and counted in ``damaged``.
    """

    def __init__(self, source: Source) -> None:
        self.codec = "recording"
        self.damaged = 0
        self.note: str | None = None
        self._source = source
        self._rows = read_selection(source)
        self._folder = Path(source.location).parent / VIDEO_FOLDER

    def __iter__(self) -> Iterator[DecodedFrame]:
        for rows, options in self._parts():
            if rows[0]["file_ms"] == NO_FILE_MS:
                yield from map(_black_frame, rows)
                continue
            first = next((index for index, row in enumerate(rows) if row["decode"]), len(rows))
            if options is None and first < len(rows):
                first = 0  # its file is short
            yield from map(_blank_frame, rows[:first])
            if first < len(rows):
                yield from self._decode_frames(rows[first:], options)

    def _parts(self) -> Iterator[tuple[list[np.void], LinkOptions | None]]:
        """Yields the rows that are read in one go, with the options of a linked file."""
        # A new incarnation may go back to an earlier part of the same file.
        groups = itertools.groupby(self._rows, key=itemgetter("hour", "file_ms", "incarnation"))
        segments = (list(group) for _, group in groups)
        for (*_, options), same_file in itertools.groupby(segments, key=self._file_key):
            yield list(itertools.chain.from_iterable(same_file)), options

    def _file_key(self, rows: list[np.void]) -> tuple[str, int, LinkOptions | None]:
        path = file_of(self._folder, rows[0])
        options = link_options(path)
        file = f"{rows[0]['hour']} {path.name}" if options is None else os.path.realpath(path)
        return file, int(rows[0]["incarnation"]), options

    def _open(
        self, rows: list[np.void], options: LinkOptions | None, foresee: Foresight
    ) -> FFmpegReader:
        from edgesdk.capture.readers.ffmpeg import FFmpegReader  # a query needs no OpenCV

        path = file_of(self._folder, rows[0])
        file_source = Source(
            kind=Kind.FILE,
            location=str(path),
            redacted=str(path),
            max_pixels=self._source.max_pixels,
            threads=self._source.threads,
            fps=0.0 if options is None else options.fps,
            decode="" if options is None else self._source.decode,
        )
        needs_keyframes_only = all(row["key"] and not is_small_frame(row) for row in rows)
        first_us = min(int(row["file_us"]) for row in rows)
        start_us = first_us + 1 if first_us else 0  # the times are rounded
        return FFmpegReader(
            file_source,
            keys_only=needs_keyframes_only and not file_source.fps and not has_intra_refresh(path),
            is_recording=True,
            start_ns=start_us * 1000,
            qp=False,
            foresee=None if options is None else foresee,
        )

    def _decode_frames(
        self, rows: list[np.void], options: LinkOptions | None
    ) -> Iterator[DecodedFrame]:
        """Yields the frames of *rows* in one file. Small frames may share a frame of the video."""
        remaining = deque(rows)
        needed_us = {int(row["file_us"]) for row in rows if row["decode"]}
        media_ns = 0  # of the last frame

        def foresee(frames: Sequence[tuple[int, bool]], fps: float) -> list[bool]:
            return [_microseconds(media_ns + offset_ns) in needed_us for offset_ns, _ in frames]

        try:
            reader = self._open(rows, options, foresee)
        except CaptureError as error:
            self.damaged += len(remaining)
            self.note = str(error)
            return

        try:
            for frame in reader:
                media_ns = frame.media_ns or 0
                file_us = _microseconds(media_ns)
                # Small frames without video are a microsecond later, even those before this frame.
                while remaining and remaining[0]["file_us"] <= file_us + 1:
                    row = remaining.popleft()
                    is_decoded = row["file_us"] == file_us and (row["decode"] or frame.load is None)
                    if is_decoded and (decoded := frame.loaded()):
                        yield _as_analysed(decoded, row, options)
                    elif row["decode"]:
                        self.damaged += 1
                    else:
                        yield _blank_frame(row)

                # A peer may have finished the rest meanwhile.
                if not any(row["decode"] for row in reversed(remaining)):
                    yield from map(_blank_frame, remaining)
                    remaining.clear()
                    break
        except CaptureError as error:
            self.note = str(error)
        finally:
            self.damaged += len(remaining)
            reader.close()

    def close(self) -> None:
        """Does nothing: each file is closed at its end."""


def _microseconds(media_ns: int) -> int:
    return (media_ns + 500) // 1000


def _as_analysed(frame: DecodedFrame, row: np.void, options: LinkOptions | None) -> DecodedFrame:
    """Returns *frame* with the capture time and the size that *row* had live."""
    if is_small_frame(row) or (options is not None and frame.size != options.size):
        assert frame.resized is not None
        frame = frame.resized((int(row["width"]), int(row["height"])))
    return replace(_without_padding(frame, row), media_ns=None, taken_ns=int(row["mono_ns"]))


def _without_padding(frame: DecodedFrame, row: np.void) -> DecodedFrame:
    from edgesdk.capture.frames import SPARE_BYTES, row_bytes

    width, height = unpadded_size(row, *frame.size)
    if (width, height) == frame.size:
        return frame

    def write(slot: NDArray[np.uint8], stride: int) -> None:
        padded_stride = row_bytes(frame.width)
        padded = np.empty(frame.height * padded_stride + SPARE_BYTES, np.uint8)
        frame.write(padded, padded_stride)
        padded_rows = padded[: height * padded_stride].reshape(height, padded_stride)
        rows = slot[: height * stride].reshape(height, stride)
        rows[:, : 3 * width] = padded_rows[:, : 3 * width]

    return replace(frame, width=width, height=height, write=write, write_i420=None)


def _black_frame(row: np.void) -> DecodedFrame:
    frame = _blank_frame(row)
    if not row["decode"]:
        return frame
    return replace(frame, write=lambda slot, stride: slot.fill(0), write_i420=None)


def _blank_frame(row: np.void) -> DecodedFrame:
    """Returns a frame with the size and capture time of *row*, but without pixels."""
    from edgesdk.capture.frames import DecodedFrame, write_nothing

    width = int(row["width"])
    height = int(row["height"])
    has_i420 = width % 2 == 0 and height % 2 == 0
    return DecodedFrame(
        width,
        height,
        write_nothing,
        taken_ns=int(row["mono_ns"]),
        write_i420=write_nothing if has_i420 else None,
    )
