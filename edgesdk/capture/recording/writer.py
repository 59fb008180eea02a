"""Writes a camera's recording on a dedicated thread, so that disk I/O never blocks decoding."""

from __future__ import annotations

import contextlib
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
from edgesdk.support.locks import locked_folder

QUEUE_BYTES = 32 << 20
"""Video that may wait for the disk: about a minute of a 4 Mbit/s stream."""

_ENTRY_BYTES = 256  # overhead per entry
_SLOW_SECONDS = 3.0
_IDLE_SECONDS = 0.5
_MAX_RUN = 32  # entries
_FILE_MS = struct.Struct("<I")


@dataclass(eq=False, slots=True)
class VideoFile:
    """Identifies a video file. The writer increments *file_ms* if the name is taken, and sets
    *failed* once nothing more can be appended.
    """

    hour: Path
    file_ms: int
    start_ns: int
    failed: bool = False
    created: bool = False


class _Entry(NamedTuple):
    file: VideoFile
    video: bytes
    frames: int
    rows: tuple[bytes, ...]
    last: bool


class RecordingWriter:
    """Appends video and index rows to their files, in order, through a bounded queue.

    One thread adds; no method but :meth:`close` waits or raises. ``lost`` counts the frames that
    the disk refused. While it ``is_lazy``, it writes only twice per second.
    """

    def __init__(self) -> None:
        self.lost = 0
        self.is_lazy = False
        self._error: str | None = None
        self._entries: deque[_Entry] = deque()
        self._wake: queue.SimpleQueue[bool] = queue.SimpleQueue()
        # Each counter has one thread that writes it.
        self._bytes_in = self._bytes_out = self._frames_in = self._frames_out = 0
        self._busy_since: float | None = None
        self._video = -1
        self._tag = b""  # in the header of the open file, which is still to come
        self._thread = threading.Thread(target=self._run, name="recording", daemon=True)
        self._thread.start()

    @property
    def full(self) -> bool:
        """Returns whether the queue has no room for another frame."""
        return self._bytes_in - self._bytes_out >= QUEUE_BYTES

    @property
    def waiting(self) -> int:
        """Returns how many frames are not on the disk yet."""
        return self._frames_in - self._frames_out

    @property
    def error(self) -> str | None:
        """The current disk error, or None."""
        since = self._busy_since
        if since is not None and time.monotonic() - since > _SLOW_SECONDS:
            return "the disk is not responding"
        return self._error

    def add_video(self, file: VideoFile, data: bytes, frames: int, *, last: bool = False) -> None:
        """Queues *data*, which contains *frames* frames. *last* closes the file."""
        # A frame's row follows at once, and wakes the thread for both.
        wake = last or bool(self._entries)
        self._add(_Entry(file, data, frames, (), last), wake)

    def add_row(self, file: VideoFile, row: bytes) -> None:
        """Queues an index row: a FRAME_ROW without its first field, which the writer knows."""
        self._add(_Entry(file, b"", 0, (row,), False), True)

    def close(self, timeout: float) -> None:
        """Flushes the queue for up to *timeout* seconds. Idempotent."""
        self._wake.put(False)
        self._thread.join(timeout)

    def _add(self, entry: _Entry, wake: bool) -> None:
        self._bytes_in += len(entry.video) + _ENTRY_BYTES
        self._frames_in += entry.frames
        self._entries.append(entry)
        if wake and not self.is_lazy:
            self._wake.put(True)

    def _run(self) -> None:
        running = True
        while running:
            with contextlib.suppress(queue.Empty):
                running = self._wake.get(timeout=_IDLE_SECONDS)
            while self._entries:
                entry, count = self._take_run()
                self._busy_since = time.monotonic()
                self._write(entry)
                self._busy_since = None
                self._bytes_out += len(entry.video) + count * _ENTRY_BYTES
                self._frames_out += entry.frames

    def _take_run(self) -> tuple[_Entry, int]:
        """Returns the first entries of one file as one, and their number."""
        run = [self._entries.popleft()]
        file = run[0].file
        while self._entries and len(run) < _MAX_RUN and not run[-1].last:
            if self._entries[0].file is not file:
                break
            run.append(self._entries.popleft())

        video = b"".join(entry.video for entry in run)
        rows = tuple(row for entry in run for row in entry.rows)
        return _Entry(file, video, sum(entry.frames for entry in run), rows, run[-1].last), len(run)

    def _write(self, entry: _Entry) -> None:
        file = entry.file
        if file.failed:
            self.lost += entry.frames
            return
        try:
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
        if self._tag:
            data, self._tag = data.replace(self._tag, video_tag(file.file_ms).encode(), 1), b""
        if not os.fstat(self._video).st_nlink:
            raise OSError("the file being recorded was deleted")
        rest = memoryview(data)
        while rest:
            rest = rest[os.write(self._video, rest) :]
        self._error = None

    def _create(self, file: VideoFile) -> None:
        """Opens *file* under an unused name. Names can collide after the clock is set back."""
        file.hour.parents[1].mkdir(parents=True, exist_ok=True, mode=0o700)
        file.hour.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._tag = video_tag(file.file_ms).encode()
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        while not file.created:
            try:
                self._video = os.open(file.hour / video_name(file.file_ms), flags, 0o666)
                file.created = True
            except FileExistsError:  # noqa: PERF203
                if file.file_ms == HOUR_MS - 1:
                    raise
                file.file_ms += 1

    def _close_video(self) -> None:
        descriptor, self._video = self._video, -1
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
        half = index.tell() % FRAME_ROW.itemsize
        if half:  # a partial write from a full disk or a power failure
            index.truncate(index.tell() - half)
        index.write(rows)
