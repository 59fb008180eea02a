"""Prepares clips for the web UI's player and for downloads, and holds them for a while."""

from __future__ import annotations

import os
import secrets
import tempfile
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from edgesdk.core.limits import memory_bytes
from edgesdk.errors import HistoryError, UsageError
from edgesdk.history.operation_body import ClipChunk, OperationBody, PreparedClip
from edgesdk.history.store.archive import Archive
from edgesdk.history.video.clips import VideoSegment, find_segments, stream_format, write_clip
from edgesdk.history.video.frames import written_frame_ns
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.durations import format_size
from edgesdk.support.time_units import HOUR, SECOND

_WINDOW_NS = 45 * SECOND
_COPIED_US = 10_000_000  # a copy ends with the first segment that reaches this length
# The first transcoded clip is short and small, so that playback starts soon.
_FIRST_TRANSCODED_US = 1_500_000
_TRANSCODED_US = 4_000_000
_FIRST_SIDE = 960
_SIDE = 1280

_PLAYBACK_NICE = 5  # for the clips after the first
_CONCURRENT_PLAYBACKS = 2
_EXPORT_NS = HOUR
# Clips are temporary files, and many systems hold those in memory.
EXPORT_BYTES = min(512 << 20, memory_bytes() // 8)
_EXPORT_SECONDS = 240.0
_EXPORT_NICE = 10
_GAP_MS = 2000  # between the parts of a joined clip

_HELD_CLIPS = 32
_HELD_BYTES = EXPORT_BYTES * 3 // 2
_HELD_SECONDS = 600.0
_WAIT_SECONDS = 15.0
_USE_COMMAND = "choose a shorter period, or run edgesdk export on the node"


class _OpenClip:
    """Keeps the file at *path* open, and closes it once the last reader has dropped it."""

    def __init__(self, camera: str, path: Path, sources: Sequence[Path]) -> None:
        self._sources = sources
        self.camera = camera
        self.size = path.stat().st_size
        self.used = time.monotonic()
        self.descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        weakref.finalize(self, os.close, self.descriptor)

    def is_deleted(self) -> bool:
        """Returns whether ``edgesdk forget`` or retention has deleted any of the clip's video."""
        return not all(map(os.path.exists, self._sources))


class HeldClips:
    """Writes clips to temporary files. Thread-safe.

    Clips expire ten minutes after their last use, and with their recordings. Methods raise
    UsageError and HistoryError.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._open_clips: dict[str, _OpenClip] = {}
        self._expiry: BackgroundLoop | None = None

    def join(
        self, camera: str, parts: Sequence[PreparedClip], segments: Sequence[VideoSegment]
    ) -> PreparedClip:
        """Returns one clip of *parts*. The caller may then delete their *segments*."""
        joined = self._cut(camera, segments, _EXPORT_NICE, is_recording=False)
        marks = []
        for (offset_s, _), part in zip(joined.marks, parts, strict=False):
            marks += [(offset_s + seconds, captured_ms) for seconds, captured_ms in part.marks]
        pauses_ms = [later.marks[0][1] - earlier.end_ms for earlier, later in pairwise(parts)]

        joined.marks = marks
        joined.end_ms = parts[-1].end_ms
        joined.gaps = sum(part.gaps for part in parts) + sum(pause > _GAP_MS for pause in pauses_ms)
        joined.damaged = sum(part.damaged for part in parts)
        joined.reencoded = next((clip.reencoded for clip in (joined, *parts) if clip.reencoded), "")
        return joined

    def read(self, body: OperationBody) -> ClipChunk | None:
        """Returns the requested part of a clip; None once it has expired."""
        with self._lock:
            open_clip = self._open_clips.get(body.clip)
            if open_clip is None or open_clip.camera != body.camera:
                return None
            open_clip.used = time.monotonic()
        if open_clip.is_deleted():
            self._expire()
            return None
        return ClipChunk(open_clip.size, os.pread(open_clip.descriptor, body.length, body.offset))

    def _cut(
        self,
        camera: str,
        segments: Sequence[VideoSegment],
        nice: int,
        *,
        is_recording: bool = True,
        **options: Any,
    ) -> PreparedClip:
        deadline_s = time.monotonic() + _EXPORT_SECONDS
        sources = [segment.path for segment in segments if is_recording and segment.path.exists()]
        try:
            with tempfile.NamedTemporaryFile(prefix="edgesdk-clip-") as temporary:
                path = Path(temporary.name)

                def check(share: float) -> None:
                    if not threading.main_thread().is_alive():  # the exit waits for this thread
                        raise HistoryError("the node is stopping")
                    if time.monotonic() > deadline_s or path.stat().st_size > EXPORT_BYTES:
                        raise UsageError(f"this clip is too long to encode; {_USE_COMMAND}")

                with ThreadPoolExecutor(1, "clip", _lower_priority, (nice,)) as thread:
                    future = thread.submit(write_clip, segments, path, progress=check, **options)
                clip = future.result()
                open_clip = _OpenClip(camera, path, sources)
        except OSError as error:
            folder = tempfile.gettempdir()
            raise HistoryError(
                f"the clip cannot be written to {folder}: {error.strerror}"
            ) from None

        name = secrets.token_hex(16)
        with self._lock:
            self._open_clips[name] = open_clip
        self._expire()
        facts: dict[str, Any] = {**clip._asdict(), "damaged": len(clip.damaged)}
        return PreparedClip(name, open_clip.size, **facts)

    def _expire(self) -> None:
        with self._lock:
            newest = sorted(self._open_clips.items(), key=lambda entry: -entry[1].used)
            del newest[_HELD_CLIPS:]

            self._open_clips = {}
            size = 0
            for name, open_clip in newest:
                size += open_clip.size
                is_recent = time.monotonic() - open_clip.used < _HELD_SECONDS
                if size <= _HELD_BYTES and is_recent and not open_clip.is_deleted():
                    self._open_clips[name] = open_clip

            # The thread runs only while clips are held, so nobody has to close this object.
            if self._open_clips and self._expiry is None:
                pause_s = _HELD_SECONDS / 10
                self._expiry = BackgroundLoop("held clips", self._expire, pause_s, delay_s=pause_s)
                self._expiry.start()
            elif not self._open_clips and self._expiry is not None:
                self._expiry.stop()
                self._expiry = None


class ClipStore(HeldClips):
    """Cuts clips from *archive*. Only the first clip of a playback runs at normal priority."""

    def __init__(self, archive: Archive) -> None:
        super().__init__()
        self._archive = archive
        self._players = threading.Semaphore(_CONCURRENT_PLAYBACKS)
        self._exports = threading.Semaphore(1)

    def playback(self, body: OperationBody) -> PreparedClip | None:
        """Returns a short clip without gaps, in a requested codec or in H.264; None at the end.

        It begins at the first frame from the requested time on or, for a seek, at the nearest one.
        ``next_ms`` is where the following clip begins.
        """
        nearest_ns = self._first_frame_ns(body)
        if nearest_ns is None:
            return None
        stretch = find_segments(self._archive, body.camera, nearest_ns, nearest_ns + _WINDOW_NS)
        transcoded_us = _FIRST_TRANSCODED_US if body.seek else _TRANSCODED_US
        segments = _first_stretch(stretch, body.codecs, transcoded_us)

        if not self._players.acquire(timeout=_WAIT_SECONDS):
            raise UsageError("the node is busy with other clips; try again")
        try:
            nice, side = (0, _FIRST_SIDE) if body.seek else (_PLAYBACK_NICE, _SIDE)
            clip = self._cut(body.camera, segments, nice, codecs=body.codecs, preview=side)
        finally:
            self._players.release()

        # Just after the last frame, because the next may have arrived in the same burst.
        last = segments[-1]
        next_ms = last.times.last_captured_us(last.end_us - last.step_us // 2) / 1000 + 1
        return replace(clip, start_ms=nearest_ns / 1e6, next_ms=next_ms)

    def _first_frame_ns(self, body: OperationBody) -> int | None:
        """Returns where a playback begins, which is at a frame that has reached the disk."""
        frame_ns = self._archive.playback_start(body.camera, body.at_ns, seek=body.seek)
        while frame_ns is not None:
            written_ns = written_frame_ns(self._archive, body.camera, frame_ns)
            if body.seek or written_ns == frame_ns:
                return written_ns
            frame_ns = self._archive.playback_start(body.camera, frame_ns + 1, seek=False)
        return None

    def export(self, body: OperationBody, boxes: Callable[[int, int], Any] | None) -> PreparedClip:
        """Returns the clip of a period, as ``edgesdk export`` writes it."""
        check_export(body.at_ns, body.until_ns)
        segments = find_segments(self._archive, body.camera, body.at_ns, body.until_ns)
        size = 0
        for segment in segments:
            with suppress(OSError):  # of a linked file, only a part is cut
                size += segment.path.lstat().st_size
        if size > EXPORT_BYTES:
            raise UsageError(
                f"that is {format_size(size)} of video, and downloads are limited to "
                f"{format_size(EXPORT_BYTES)}; {_USE_COMMAND}"
            )

        if not self._exports.acquire(blocking=False):
            raise UsageError("the node is preparing another download; try again when it is done")
        try:
            return self._cut(body.camera, segments, _EXPORT_NICE, overlay=boxes)
        finally:
            self._exports.release()


def check_export(start_ns: int, end_ns: int) -> None:
    """Raises UsageError unless the period is short enough for a download."""
    if not 0 < end_ns - start_ns <= _EXPORT_NS:
        raise UsageError(f"a download must end after its start, within an hour; {_USE_COMMAND}")


def _lower_priority(nice: int) -> None:
    """On Linux this affects only the calling thread, and the codec threads that it starts."""
    with suppress(OSError):
        os.nice(nice)


def _first_stretch(
    segments: Sequence[VideoSegment], codecs: Sequence[str], transcoded_us: int
) -> list[VideoSegment]:
    """Returns the leading *segments* that have one format and no gap, skipping unreadable ones."""
    stretch: list[VideoSegment] = []
    first_format = None
    length_us = 0
    for segment in segments:
        segment_format = stream_format(segment)
        if stretch and (segment_format != first_format or not stretch[-1].is_followed_by(segment)):
            break
        if segment_format is None:
            continue

        first_format = segment_format
        is_copied = segment_format[0] in codecs
        frames = max(1, (transcoded_us - length_us) // segment.real_step_us)
        end_us = min(segment.end_us, segment.first_us + frames * segment.step_us)
        stretch.append(segment if is_copied else segment._replace(end_us=end_us))
        length_us += round((segment.end_us - segment.first_us) * segment.times.rate)
        if length_us >= (_COPIED_US if is_copied else transcoded_us):
            break
    return stretch or list(segments[:1])
