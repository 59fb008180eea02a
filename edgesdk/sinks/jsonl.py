"""Appends records to a JSON lines file, without leaving partial lines after a full disk or crash.

Images in records are written as separate files in a directory next to it.
"""

from __future__ import annotations

import contextlib
import errno
import json
import logging
import math
import os
import re
import stat
import time
from collections.abc import Iterable, Sequence
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

import msgspec

from edgesdk.errors import SinkError
from edgesdk.sinks.base import DeliveryReport, Record, RecordWriter, Sink, WriterUnavailable
from edgesdk.sinks.outbox import Outbox, OutboxEntry, OutboxLimits
from edgesdk.sinks.rotation import Rotation, delete_oldest, rotate, rotated_files
from edgesdk.support.locks import lock_descriptor
from edgesdk.support.records import CaptureTime, ResultRecord, encode, map_images

log = logging.getLogger(__name__)

_TAIL_BLOCK = 1 << 16
# Far larger than the records that can be in transit between the ledger and a file.
_TAIL_BYTES = 16 << 20
_LONGEST_LINE = 64 << 20
# Errors that may pass, so they do not prevent the sink from starting.
_TRANSIENT_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EROFS, errno.EMFILE, errno.ENFILE)
_NEW_FILE_MODE = 0o640  # results show who is where
_OPEN_FLAGS = os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | os.O_NOCTTY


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
        self._file = LineFile(Path(path))
        super().__init__(name or f"jsonl:{path}", self._file, Outbox(limits or OutboxLimits()))

    def set_rotation(self, rotation: Rotation) -> None:
        """Applies *rotation* from the next record on. Any thread."""
        self._file.rotation = rotation

    def stored(self, records: Sequence[ResultRecord]) -> dict[str, bytes]:
        return lines_by_id(last_lines(Path(self.target)))


class LineFile(RecordWriter):
    """Appends records to one file as complete lines.

    The images of ``results.jsonl`` are stored as
    ``results.pictures/CAMERA/TIME-APPLICATION-NAME.jpg`` and referenced by ``file`` in their
    record. Each image is written before the line that references it. Closing waits
    until the lines are on disk. The file is opened again if another program renames it, and may be
    truncated, as logrotate does. A last line that is no record is an error.
    """

    kind = "jsonl"
    writes_file = True
    batch_records = 256
    longest_pause_s = 2.0

    def __init__(self, path: Path) -> None:
        self.rotation = Rotation()
        self.target = str(path)
        self._path = path
        self._mode = _NEW_FILE_MODE
        self._file = -1
        self._is_regular = True
        self._length = 0  # bytes in complete lines
        self._first_record_ns = 0  # the time of the first record; 0 until it is needed
        self._can_rotate = True
        self._backups: int | None = None  # the limit that was last applied

    def open(self) -> None:
        try:
            self._open()
        except OSError as error:
            if error.errno not in _TRANSIENT_ERRORS:
                raise SinkError(
                    f"cannot write results to {self._path}: {error.strerror}; choose a file in an "
                    "existing, writable directory"
                ) from None

    def encode(self, record: Record) -> bytes:
        """Returns the record's line, followed by a newline and its image files if it has any."""
        asdict = msgspec.structs.asdict
        document = asdict(record) if isinstance(record, ResultRecord) else dict(record)
        if not self._is_regular or not document.get("outputs"):
            return encode(record)
        files: dict[str, bytes] = {}

        def extract_image(name: str, image: dict[str, Any]) -> dict[str, Any]:
            file = f"{self._path.stem}.pictures/{picture_file(document, name)}"
            files[file] = image["jpeg"]
            return {**{k: v for k, v in image.items() if k != "jpeg"}, "file": file}

        outputs = map_images(document["outputs"], extract_image)
        if not files:
            return encode(record)
        return encode({**document, "outputs": outputs}) + b"\n" + msgspec.msgpack.encode(files)

    def deliver(self, entries: Sequence[OutboxEntry]) -> DeliveryReport:
        report = DeliveryReport()
        try:
            while len(report.done) < len(entries):
                report.done += self._write_some(entries[len(report.done) :])
        except OSError as error:
            report.away = WriterUnavailable(f"cannot write {self._path}: {error.strerror}")
            if not report.done:
                raise report.away from None
        return report

    def _write_some(self, entries: Sequence[OutboxEntry]) -> list[int]:
        """Writes the first *entries* that fit into one file, and returns their numbers."""
        if self._file >= 0 and self._is_regular and not self._is_still_at_path():
            self.close()  # rotated or deleted: continue in a new file
        if self._file < 0:
            self._open()

        parts = [entry.payload.partition(b"\n") for entry in entries]
        first_line, _, _ = parts[0]
        room = self._room_for(len(first_line) + 1) if self._is_regular else math.inf
        lines: list[bytes] = []
        for line, _, images in parts:
            room -= len(line) + 1
            if lines and room < 0:
                break
            lines.append(line + b"\n")
            if images:
                self._write_images(msgspec.msgpack.decode(images, type=dict[str, bytes]))
        self._append(b"".join(lines))
        return [entry.sequence for entry in entries[: len(lines)]]

    def _room_for(self, size: int) -> float:
        """Rotates the file if it is too old, or too large for *size* more bytes.

        Returns how many bytes it can take.
        """
        max_bytes, max_age_ns, backups = self.rotation
        self._length = os.fstat(self._file).st_size  # logrotate may have truncated it
        if not max_bytes and not max_age_ns:
            return math.inf

        file = Path(os.path.realpath(self._path))
        is_due = self._length + size > (max_bytes or math.inf) or self._is_older(max_age_ns)
        if self._length and is_due:
            if not self._rotate(file):
                return math.inf
            self.close()
            self._backups = None

        if backups is not None and backups != self._backups:
            delete_oldest(file, backups, self._path.with_name(f"{self._path.stem}.pictures"))
            self._backups = backups
        if self._file < 0:
            self._open()
        return (max_bytes or math.inf) - self._length

    def _rotate(self, file: Path) -> bool:
        """Returns whether *file* was renamed. If not, it goes on growing: records matter more."""
        try:
            rotate(file)
        except OSError as error:
            if self._can_rotate:
                log.warning("%s cannot be rotated, so it keeps growing: %s", file, error.strerror)
            self._can_rotate = False
        else:
            self._can_rotate = True
        return self._can_rotate

    def _is_older(self, max_age_ns: int | None) -> bool:
        now_ns = time.time_ns()
        if not self._length or self._first_record_ns > now_ns:
            self._first_record_ns = now_ns
        elif not self._first_record_ns:
            self._first_record_ns = now_ns
            first_line = os.pread(self._file, 1 << 20, 0).partition(b"\n")[0]
            with contextlib.suppress(msgspec.DecodeError, ValueError, RecursionError):
                self._first_record_ns = min(
                    now_ns, msgspec.json.decode(first_line, type=_Dated).captured.utc_ns
                )
        return max_age_ns is not None and now_ns - self._first_record_ns >= max_age_ns

    def close(self) -> None:
        if self._file < 0:
            return
        with contextlib.suppress(OSError):
            os.fsync(self._file)
        os.close(self._file)
        self._file = -1

    def _write_images(self, files: dict[str, bytes]) -> None:
        folder_mode = 0o755 if self._mode & stat.S_IROTH else 0o750
        for name, jpeg in files.items():
            file = self._path.parent / name
            file.parent.mkdir(folder_mode, parents=True, exist_ok=True)
            file.write_bytes(jpeg)

    def _open(self) -> None:
        file = os.open(self._path, _OPEN_FLAGS, self._mode)
        try:
            self._is_regular = stat.S_ISREG(os.fstat(file).st_mode)
            self._first_record_ns = 0
            if self._is_regular:
                self._lock(file)
                self._mode = stat.S_IMODE(os.fstat(file).st_mode)  # which rotation then keeps
                self._length = _cut_torn_line(file, self._path, is_own=False)
        except BaseException:
            os.close(file)
            raise
        self._file = file

    def _lock(self, file: int) -> None:
        try:
            lock_descriptor(file, wait=False)
        except BlockingIOError:
            raise SinkError(
                f"another sink or process is writing to {self._path}; choose another file"
            ) from None

    def _is_still_at_path(self) -> bool:
        try:
            on_disk = os.stat(self._path)
        except FileNotFoundError:
            return False
        return os.path.samestat(on_disk, os.fstat(self._file))

    def _append(self, lines: bytes) -> None:
        try:
            _write_all(self._file, lines)
        except OSError:
            if self._is_regular:
                self._truncate_partial_write()
            raise
        self._length += len(lines)

    def _truncate_partial_write(self) -> None:
        try:
            os.ftruncate(self._file, self._length)
        except OSError:
            self.close()  # reopening removes the partial line


def append_lines(path: str, lines: bytes) -> bool:
    """Appends complete *lines* to a file of this node's own, which the caller has to itself.

    It creates the file, and first removes a partial line that a crash has left. Returns whether the
    file was new or empty. Raises OSError, and has then added nothing.
    """
    file = os.open(path, _OPEN_FLAGS, _NEW_FILE_MODE)
    try:
        length = os.lseek(file, 0, os.SEEK_END)
        if length and os.pread(file, 1, length - 1) != b"\n":
            length = _cut_torn_line(file, Path(path), is_own=True)
        try:
            _write_all(file, lines)
        except OSError:
            with contextlib.suppress(OSError):
                os.ftruncate(file, length)
            raise
    finally:
        os.close(file)
    return not length


def _write_all(file: int, data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(file, rest) :]


def last_lines(path: Path) -> list[bytes]:
    """Returns the lines in the last 16 MB of the results in *path*, which may continue a file that
    edgesdk or logrotate has rotated. Empty if there is no such regular file."""
    resolved = Path(os.path.realpath(path))
    lines: list[bytes] = []
    remaining_bytes = _TAIL_BYTES
    for file in (
        resolved,
        resolved.with_name(f"{resolved.name}.1"),
        *reversed(rotated_files(resolved)),
    ):
        with contextlib.suppress(OSError):
            if remaining_bytes > 0 and file.is_file():
                with file.open("rb") as stream:
                    start = stream.seek(max(0, stream.seek(0, os.SEEK_END) - remaining_bytes))
                    data = stream.read(remaining_bytes)
                remaining_bytes -= len(data)
                file_lines = data.split(b"\n")
                # Unless the file was read from its start, its first line is incomplete.
                lines[:0] = file_lines[1:] if start else file_lines
    return lines


class _Identified(msgspec.Struct):
    id: str


class _Dated(msgspec.Struct):
    captured: CaptureTime


def lines_by_id(lines: Iterable[bytes]) -> dict[str, bytes]:
    """Returns those of *lines* that are records, by their ids."""
    records = {}
    for line in lines:
        with contextlib.suppress(msgspec.DecodeError, ValueError, RecursionError):
            records[msgspec.json.decode(line, type=_Identified).id] = line
    return records


def picture_file(record: dict[str, Any], name: str) -> str:
    """Returns ``CAMERA/TIME-APPLICATION-NAME.jpg`` for the image *name* of *record*.

    The name comes from a custom operator, so it is sanitized.
    """
    captured = record["captured"]
    utc_ns = captured.utc_ns if isinstance(captured, CaptureTime) else captured["utc_ns"]
    capture_time = datetime.fromtimestamp(utc_ns // 10**9, timezone.utc)
    stamp = f"{capture_time:%Y%m%dT%H%M%S}.{utc_ns % 10**9 // 1000:06}Z"
    camera, app, output = (
        re.sub(r"[^\w.-]", "_", text)[:64].lstrip(".") or "_"
        for text in (record["camera"], record["app"], name)
    )
    return f"{camera}/{stamp}-{app}-{output}.jpg"


def _cut_torn_line(file: int, path: Path, is_own: bool) -> int:
    """Truncates *file* after its last complete line and returns its new length. A power cut can
    leave anything there, but unless the file *is_own*, what is no record raises SinkError."""
    size = os.fstat(file).st_size
    start = size
    tail = b""
    while start > 0 and b"\n" not in tail:
        if len(tail) > _LONGEST_LINE:
            raise _foreign_file_error(path)
        block = min(_TAIL_BLOCK, start)
        start -= block
        tail = os.pread(file, block, start) + tail

    torn = tail[tail.rfind(b"\n") + 1 :]
    if not torn:
        return size
    if not is_own and not torn.startswith(b"{") and not _is_unwritten(file, torn, size):
        raise _foreign_file_error(path)

    try:
        json.loads(torn)
    except ValueError:
        os.ftruncate(file, size - len(torn))
        return size - len(torn)
    os.write(file, b"\n")
    return size + 1


def _is_unwritten(file: int, tail: bytes, size: int) -> bool:
    """Returns whether *tail* is the zeros that a power cut leaves in place of the last records."""
    follows_records = os.pread(file, 2, 0) == b'{"'
    return not tail.strip(b"\0") and (follows_records or len(tail) == size)


def _foreign_file_error(path: Path) -> SinkError:
    return SinkError(
        f"{path} is not a JSON lines file (its last line is unterminated) and was left unchanged; "
        "choose another file"
    )
