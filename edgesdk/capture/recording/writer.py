"""Writes a camera's recording on a dedicated thread, so that disk I/O never blocks decoding."""

from __future__ import annotations

import contextlib
import itertools
import os
import queue
import struct
import threading
import time
from collections import deque
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from edgesdk.capture.recording.files import FRAME_ROW, FRAMES_FILE, HOUR_MS, video_name, video_tag
from edgesdk.capture.recording.mounts import MountGuard
from edgesdk.core.limits import buffer_bytes
from edgesdk.support.locks import locked_folder

QUEUE_BYTES = buffer_bytes()
"""Video that may wait for the disk: about a minute of a 4 Mbit/s stream."""

_ENTRY_BYTES = 256  # overhead per entry
# A write that takes longer is reported as an error.
_SLOW_SECONDS = 3.0
# The thread writes this often even if nothing wakes it.
_FLUSH_SECONDS = 0.5
_MAX_MERGED_ENTRIES = 32
_FILE_MS = struct.Struct("<I")


@dataclass(eq=False, slots=True)
class VideoFile:
    """Identifies a video file in the folder *hour*, which begins at the UTC time *start_ns*.

    *file_ms* gives its name; the writer increments it if the name is taken. The writer also sets
    *created*, and *failed* once nothing more can be appended.
    """

    hour: Path
    file_ms: int
    start_ns: int
    failed: bool = False
    created: bool = False


class _Entry(NamedTuple):
    """Holds *video* data with *frames* frames, and index *rows*. The *last* one closes *file*."""

    file: VideoFile
    video: bytes
    frames: int
    rows: tuple[bytes, ...]
    last: bool


class RecordingWriter:
    """Appends video and index rows to their files, in order, through a bounded queue.

    One thread adds; no method but :meth:`close` waits or raises. ``lost`` counts the frames that
    the disk refused. While it ``is_batching``, it writes only twice per second. It writes
    nothing while *mount* finds that the disk is not mounted.
    """

    def __init__(self, mount: MountGuard | None = None) -> None:
        self._mount = mount
        self.lost = 0
        self.is_batching = False
        self._error: str | None = None
        self._entries: deque[_Entry] = deque()
        self._wakeups: queue.SimpleQueue[bool] = queue.SimpleQueue()  # False ends the thread

        # What has entered and left the queue. Each counter has one thread that writes it.
        self._bytes_in = 0
        self._bytes_out = 0
        self._frames_in = 0
        self._frames_out = 0

        self._busy_since_s: float | None = None
        self._video_descriptor = -1
        # The tag that the muxer has put into the open file's header, until that header is written.
        self._pending_tag = b""
        self._thread = threading.Thread(target=self._run, name="recording", daemon=True)
        self._thread.start()

    @property
    def is_full(self) -> bool:
        """Whether the queue has no room for another frame."""
        return self._bytes_in - self._bytes_out >= QUEUE_BYTES

    @property
    def written(self) -> int:
        """The number of frames that the disk has taken."""
        return self._frames_out - self.lost

    @property
    def waiting(self) -> int:
        """The number of frames that are not on the disk yet."""
        return self._frames_in - self._frames_out

    @property
    def error(self) -> str | None:
        """The current disk error, or None."""
        busy_since_s = self._busy_since_s
        if busy_since_s is not None and time.monotonic() - busy_since_s > _SLOW_SECONDS:
            return "the disk is not responding"
        return self._error

    def add_video(self, file: VideoFile, data: bytes, frames: int, *, last: bool = False) -> None:
        """Queues *data*, which contains *frames* frames. *last* closes the file."""
        # A frame's row follows at once, and wakes the thread for both.
        wake = last or bool(self._entries)
        self._add(_Entry(file, data, frames, rows=(), last=last), wake=wake)

    def add_row(self, file: VideoFile, row: bytes) -> None:
        """Queues an index row: a FRAME_ROW without its first field, which the writer knows."""
        self._add(_Entry(file, video=b"", frames=0, rows=(row,), last=False), wake=True)

    def close(self, timeout: float) -> None:
        """Flushes the queue for up to *timeout* seconds. Idempotent."""
        self._wakeups.put(False)
        self._thread.join(timeout)

    def _add(self, entry: _Entry, *, wake: bool) -> None:
        self._bytes_in += len(entry.video) + _ENTRY_BYTES
        self._frames_in += entry.frames
        self._entries.append(entry)
        if wake and not self.is_batching:
            self._wakeups.put(True)

    def _run(self) -> None:
        is_running = True
        while is_running:
            with contextlib.suppress(queue.Empty):
                is_running = self._wakeups.get(timeout=_FLUSH_SECONDS)

            while self._entries:
                entry, entry_count = self._take_merged_entry()
                self._busy_since_s = time.monotonic()
                self._write(entry)
                self._busy_since_s = None
                self._bytes_out += len(entry.video) + entry_count * _ENTRY_BYTES
                self._frames_out += entry.frames

    def _take_merged_entry(self) -> tuple[_Entry, int]:
        """Takes the first entries of one file, and returns them as one, with their number."""
        entries = [self._entries.popleft()]
        file = entries[0].file
        while self._entries and len(entries) < _MAX_MERGED_ENTRIES and not entries[-1].last:
            if self._entries[0].file is not file:
                break
            entries.append(self._entries.popleft())

        video = b"".join(entry.video for entry in entries)
        frames = sum(entry.frames for entry in entries)
        rows = tuple(itertools.chain.from_iterable(entry.rows for entry in entries))
        return _Entry(file, video, frames, rows, entries[-1].last), len(entries)

    def _write(self, entry: _Entry) -> None:
        file = entry.file
        if file.failed:
            self.lost += entry.frames
            return
        try:
            if self._mount is not None:
                self._mount.check()
            if not file.created:
                self._create(file)
            self._append_video(file, entry.video)
            if entry.last:
                self._close_video()
        except OSError as error:
            self.lost += entry.frames
            self._error = f"not recorded: {error.strerror or error}"
            file.failed = True
            self._abandon(file)
            return

        # The row of a frame may follow the end of its file, and the beginning of the next.
        prefix = _FILE_MS.pack(file.file_ms)
        try:
            if entry.rows:
                _append_rows(file.hour, b"".join(prefix + row for row in entry.rows))
        except OSError as error:
            self._error = f"not recorded: {error.strerror or error}"

    def _append_video(self, file: VideoFile, data: bytes) -> None:
        if not data:
            return
        if self._pending_tag:  # the file may have got another name since
            data = data.replace(self._pending_tag, video_tag(file.file_ms).encode(), 1)
            self._pending_tag = b""
        if not os.fstat(self._video_descriptor).st_nlink:
            raise OSError("the file being recorded was deleted")

        unwritten = memoryview(data)
        while unwritten:
            written_bytes = os.write(self._video_descriptor, unwritten)
            unwritten = unwritten[written_bytes:]
        self._error = None

    def _create(self, file: VideoFile) -> None:
        """Opens *file* under an unused name. Names can collide after the clock is set back."""
        camera_folder = file.hour.parents[1]
        camera_folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        file.hour.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._pending_tag = video_tag(file.file_ms).encode()

        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        while not file.created:
            try:
                path = file.hour / video_name(file.file_ms)
                self._video_descriptor = os.open(path, flags, 0o666)
                file.created = True
            except FileExistsError:  # noqa: PERF203
                if file.file_ms == HOUR_MS - 1:
                    raise
                file.file_ms += 1

    def _close_video(self) -> None:
        descriptor, self._video_descriptor = self._video_descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    def _abandon(self, file: VideoFile) -> None:
        """Closes a file that failed. One that a full disk left without a header is removed."""
        with contextlib.suppress(OSError):
            self._close_video()
        path = file.hour / video_name(file.file_ms)
        with contextlib.suppress(OSError):
            if file.created and not path.stat().st_size:
                path.unlink()


def _append_rows(hour: Path, rows: bytes) -> None:
    if not hour.is_dir():
        hour.mkdir(parents=True, exist_ok=True, mode=0o700)
    with locked_folder(hour), open(os.path.join(hour, FRAMES_FILE), "ab", buffering=0) as index:
        partial_row_bytes = index.tell() % FRAME_ROW.itemsize
        if partial_row_bytes:  # left by a full disk or a power failure
            index.truncate(index.tell() - partial_row_bytes)
        index.write(rows)
