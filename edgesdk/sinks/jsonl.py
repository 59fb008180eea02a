"""Appends records to a JSON lines file, without leaving partial lines after a full disk or crash.

Images in records are written as separate files in a directory next to it.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import os
import re
import stat
from collections.abc import Sequence
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

import msgspec

from edgesdk.errors import SinkError
from edgesdk.records import CaptureTime, ResultRecord, encode, map_pictures
from edgesdk.sinks.base import DeliveryReport, Record, RecordWriter, Sink, WriterUnavailable
from edgesdk.sinks.outbox import Outbox, OutboxEntry, OutboxLimits

_TAIL_BLOCK = 1 << 16
_LONGEST_LINE = 64 << 20
_NOT_YET = (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EROFS, errno.EMFILE, errno.ENFILE)


class JsonLinesSink(Sink):
    """Appends each record as one line to the file *path*.

    Each batch is a single write. If the disk is full, the file is truncated to its last complete
    line, and records are buffered in memory, up to *limits*, until there is space. A partial line
    left by a crash is removed when the file is reopened. The file is synced when the sink closes.
    Only one sink can write to a file at a time.
    """

    def __init__(
        self, path: str | Path, *, name: str | None = None, limits: OutboxLimits | None = None
    ) -> None:
        writer = LineFile(Path(path))
        super().__init__(name or f"jsonl:{path}", writer, Outbox(limits or OutboxLimits()))


class LineFile(RecordWriter):
    """Appends records to one file as complete lines.

    The images of ``results.jsonl`` are stored as
    ``results.pictures/CAMERA/TIME-APPLICATION-NAME.jpg`` and referenced by ``file`` in their
    record. Each image is written before the line that references it. With *sync*, closing waits
    until the lines are on disk.
    """

    kind = "jsonl"
    writes_file = True
    batch_records = 256
    longest_pause_s = 2.0

    def __init__(self, path: Path, *, sync: bool = True) -> None:
        self._sync = sync
        self.target = str(path)
        self._path = path
        self._file = -1
        self._regular = True
        self._length = 0  # bytes in complete lines

    def open(self) -> None:
        try:
            self._open()
        except OSError as error:
            if error.errno not in _NOT_YET:
                raise SinkError(
                    f"cannot write results to {self._path}: {error.strerror}; choose a file in an "
                    "existing, writable directory"
                ) from None

    def encode(self, record: Record) -> bytes:
        """Returns the record's line, followed by a newline and its image files if it has any."""
        asdict = msgspec.structs.asdict
        said = asdict(record) if isinstance(record, ResultRecord) else dict(record)
        if not self._regular or not said.get("outputs"):
            return encode(record)
        files: dict[str, bytes] = {}

        def keep(name: str, picture: dict[str, Any]) -> dict[str, Any]:
            file = f"{self._path.stem}.pictures/{picture_file(said, name)}"
            files[file] = picture["jpeg"]
            return {**{k: v for k, v in picture.items() if k != "jpeg"}, "file": file}

        outputs = map_pictures(said["outputs"], keep)
        if not files:
            return encode(record)
        return encode({**said, "outputs": outputs}) + b"\n" + msgspec.msgpack.encode(files)

    def deliver(self, entries: Sequence[OutboxEntry]) -> DeliveryReport:
        try:
            if self._file >= 0 and self._regular and not self._in_place():
                self.close()  # rotated or deleted: continue in a new file
            if self._file < 0:
                self._open()
            lines = []
            for entry in entries:
                line, _, pictures = entry.payload.partition(b"\n")
                lines.append(line + b"\n")
                if pictures:
                    self._write_pictures(msgspec.msgpack.decode(pictures, type=dict[str, bytes]))
            self._append(b"".join(lines))
        except OSError as error:
            raise WriterUnavailable(f"cannot write {self._path}: {error.strerror}") from None
        return DeliveryReport(done=[entry.sequence for entry in entries])

    def close(self) -> None:
        if self._file < 0:
            return
        if self._sync:
            with contextlib.suppress(OSError):
                os.fsync(self._file)
        os.close(self._file)
        self._file = -1

    def _write_pictures(self, files: dict[str, bytes]) -> None:
        for name, jpeg in files.items():
            file = self._path.parent / name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(jpeg)

    def _open(self) -> None:
        file = os.open(
            self._path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | os.O_NOCTTY, 0o644
        )
        try:
            self._regular = stat.S_ISREG(os.fstat(file).st_mode)
            if self._regular:
                self._lock(file)
                self._length = _cut_torn_line(file, self._path)
        except BaseException:
            os.close(file)
            raise
        self._file = file

    def _lock(self, file: int) -> None:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise SinkError(
                f"another sink or process is writing to {self._path}; choose another file"
            ) from None

    def _in_place(self) -> bool:
        try:
            there = os.stat(self._path)
        except FileNotFoundError:
            return False
        return os.path.samestat(there, os.fstat(self._file))

    def _append(self, lines: bytes) -> None:
        rest = memoryview(lines)
        try:
            while rest:
                rest = rest[os.write(self._file, rest) :]
        except OSError:
            if self._regular:
                self._cut_back()
            raise
        self._length += len(lines)

    def _cut_back(self) -> None:
        try:
            os.ftruncate(self._file, self._length)
        except OSError:
            self.close()  # reopening removes the partial line


def picture_file(record: dict[str, Any], name: str) -> str:
    """Returns ``CAMERA/TIME-APPLICATION-NAME.jpg`` for the image *name* of *record*.

    The name comes from a custom operator, so it is sanitized.
    """
    captured = record["captured"]
    utc_ns = captured.utc_ns if isinstance(captured, CaptureTime) else captured["utc_ns"]
    moment = datetime.fromtimestamp(utc_ns // 10**9, timezone.utc)
    time = f"{moment:%Y%m%dT%H%M%S}.{utc_ns % 10**9 // 1000:06}Z"
    camera, app, named = (
        re.sub(r"[^\w.-]", "_", text)[:64].lstrip(".") or "_"
        for text in (record["camera"], record["app"], name)
    )
    return f"{camera}/{time}-{app}-{named}.jpg"


def _cut_torn_line(file: int, path: Path) -> int:
    """Truncates *file* after its last complete line and returns its new length."""
    size = os.fstat(file).st_size
    start = size
    tail = b""
    while start > 0 and b"\n" not in tail:
        if len(tail) > _LONGEST_LINE:
            raise _not_ours(path)
        block = min(_TAIL_BLOCK, start)
        start -= block
        tail = os.pread(file, block, start) + tail
    torn = tail[tail.rfind(b"\n") + 1 :]
    if not torn:
        return size
    if not torn.startswith(b"{"):
        raise _not_ours(path)
    try:
        json.loads(torn)
    except ValueError:
        os.ftruncate(file, size - len(torn))
        return size - len(torn)
    os.write(file, b"\n")
    return size + 1


def _not_ours(path: Path) -> SinkError:
    return SinkError(
        f"{path} is not a JSON lines file (its last line is unterminated) and was left unchanged; "
        "choose another file"
    )
