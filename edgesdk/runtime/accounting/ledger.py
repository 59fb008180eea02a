"""Accounts for every frame: each has exactly one outcome, and the counters always add up.

The unit is (application, camera, incarnation, sequence). A :class:`Channel` counts one application
on one camera, and a :class:`Ledger` holds all channels of a node. The :class:`Journal` keeps open
entries in a memory-mapped file, so that the next process finds them after a crash.
"""

from __future__ import annotations

import json
import logging
import math
import os
import re
import struct
import threading
import time
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

import msgspec

from edgesdk.core.mirrored_file import MirroredFile
from edgesdk.errors import SinkError
from edgesdk.graph.frames import FrameInfo
from edgesdk.sinks.jsonl import last_lines
from edgesdk.support.files import is_disk_unavailable, write_atomically
from edgesdk.support.locks import open_locked
from edgesdk.support.records import FrameState, ResultRecord
from edgesdk.support.stores import check_version

DECODING = "decoding"
"""The drop reason of a frame that was not decoded for lack of CPU time."""

_MAX_ATTEMPTS = 1000
_FORMAT = 1  # the version of both journal files
_MAGIC = b"EDGEJRN%d" % _FORMAT
_ANY_MAGIC = re.compile(rb"EDGEJRN(\d{1,9})")
_HEADER = 4096
_SLOT = 64
_FIELDS = struct.Struct("<IIQQQII")  # channel + 1, incarnation, sequence, utc, mono, width, height
_CHECKSUM_BYTES = 4  # a CRC-32 follows the fields
_SLOTS = 8192
_FILE_BYTES = _HEADER + _SLOTS * _SLOT
_RETRY_S = 10.0
_MAX_NAMES = 1 << 20
_ANOTHER_FOLDER = (
    'give this process a separate state directory: state = "DIR" under [node] in its '
    "configuration, or edgesdk run --state DIR"
)

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class End:
    """Describes an entry's outcome. ``dropped`` and ``failed``, and only they, have a *reason*."""

    state: FrameState
    reason: str | None = None

    def __post_init__(self) -> None:
        if (self.state in ("dropped", "failed")) != (self.reason is not None):
            raise ValueError(f"{self.state} with reason {self.reason!r}")


@dataclass(slots=True)
class LedgerCounts:
    """Counts the frames of one application on one camera.

    In every :meth:`snapshot`, ``captured = skipped_sample + held + passed`` and ``passed = ok +
    late + dropped + failed + open``. ``duplicate`` counts second results for the same work and is
    part of neither sum.
    """

    captured: int = 0
    skipped_sample: int = 0
    held: int = 0
    passed: int = 0
    ok: int = 0
    late: int = 0
    dropped: int = 0
    failed: int = 0
    open: int = 0
    duplicate: int = 0

    def snapshot(self) -> LedgerCounts:
        """Returns a consistent copy without locking the dispatcher. Any thread."""
        for _ in range(_MAX_ATTEMPTS):
            copied = LedgerCounts(*_read_counts(self))
            if copied.balanced():
                break
            time.sleep(0)  # let the dispatcher finish its update
        return copied

    def balanced(self) -> bool:
        """Returns whether the two sums hold."""
        return (
            self.captured == self.skipped_sample + self.held + self.passed
            and self.passed == self.ok + self.late + self.dropped + self.failed + self.open
        )


_read_counts = attrgetter(*(count.name for count in fields(LedgerCounts)))  # one atomic read


class Channel:
    """Accounts for the frames of one application on one camera."""

    def __init__(self, app: str, camera: str, index: int = 0, journal: Journal | None = None):
        self.app = app
        self.camera = camera
        self.counts = LedgerCounts()
        self.dropped_by_reason: Counter[str] = Counter()
        self._skip_remainder = 0.0  # the fraction of a frame that lose() carries over
        # Frames that were skipped, or dropped, before they reached the ring.
        self._unseen_skips = 0
        self._unseen_drops = 0
        self._index = index
        self._journal = journal
        self._open: set[tuple[int, int]] = set()
        self._undelivered: dict[tuple[int, int], int] = {}  # the journal's slots
        self._last_frame = (0, -1)

    def skip(self, info: FrameInfo) -> None:
        """Counts a frame that the sampler did not choose."""
        self._capture(info)
        self.counts.skipped_sample += 1

    def skip_unseen(self, frames: int) -> None:
        """Counts *frames* that were skipped before they reached the ring."""
        self._unseen_skips += frames
        self.counts.captured += frames
        self.counts.skipped_sample += frames

    def drop_unseen(self, frames: int, reason: str) -> None:
        """Counts *frames* that sampling would have picked, but that never reached the ring."""
        self._unseen_drops += frames
        self.counts.captured += frames
        self.counts.passed += frames
        self.counts.dropped += frames
        self.dropped_by_reason[reason] += frames

    def outcomes(self) -> Counter[str]:
        """Returns the counts of ``held``, ``ok``, ``late``, ``failed`` and each drop reason."""
        counts = self.counts
        ended = Counter(held=counts.held, ok=counts.ok, late=counts.late, failed=counts.failed)
        return ended + self.dropped_by_reason

    def hold(self, info: FrameInfo) -> None:
        """Counts a frame that the gate held."""
        self._capture(info)
        self.counts.held += 1

    def open(self, info: FrameInfo) -> None:
        """Opens the entry of a frame that passed the selectors; it must be closed once."""
        self._capture(info)
        slot = -1 if self._journal is None else self._journal.opened(self._index, info)
        self._open.add(self._last_frame)
        self._undelivered[self._last_frame] = slot
        self.counts.passed += 1
        self.counts.open += 1

    def lose(self, frames: int, reason: str) -> None:
        """Counts *frames* that were lost before any selector processed them.

        The fraction of the ring's frames that sampling has skipped so far is counted as skipped,
        and the rest as dropped.
        """
        counts = self.counts
        observed = counts.captured - self._unseen_skips - self._unseen_drops
        self._skip_remainder += (
            frames * (counts.skipped_sample - self._unseen_skips) / (observed or 1)
        )
        skipped = int(self._skip_remainder)
        self._skip_remainder -= skipped
        counts.captured += frames
        counts.skipped_sample += skipped
        counts.passed += frames - skipped
        counts.dropped += frames - skipped
        self.dropped_by_reason[reason] += frames - skipped

    def close(self, info: FrameInfo, end: End) -> bool:
        """Closes an entry with *end*. If it is not open, counts a duplicate and returns False.

        The journal keeps the entry until :meth:`delivered`, so that a crash before its record is
        written is reported as a failure.
        """
        key = info.incarnation, info.sequence
        if key not in self._open:
            self.counts.duplicate += 1
            return False
        self._open.remove(key)
        self.counts.open -= 1
        setattr(self.counts, end.state, getattr(self.counts, end.state) + 1)
        if end.state == "dropped":
            self.dropped_by_reason[end.reason or ""] += 1
        return True

    def delivered(self, info: FrameInfo) -> None:
        """Removes a closed entry from the journal, once its record has reached the sinks."""
        slot = self._undelivered.pop((info.incarnation, info.sequence))
        if slot >= 0 and self._journal is not None:
            self._journal.closed(slot)

    def _capture(self, info: FrameInfo) -> None:
        key = info.incarnation, info.sequence
        if key <= self._last_frame:
            raise ValueError(f"{self.app}/{self.camera}: frame {key} after {self._last_frame}")
        self._last_frame = key
        self.counts.captured += 1


class Ledger:
    """Holds all channels of a node. The optional ``journal`` persists their open entries."""

    def __init__(self) -> None:
        self.journal: Journal | None = None
        self._channels: dict[tuple[str, str], Channel] = {}

    def add(self, pairs: Iterable[tuple[str, str]]) -> None:
        """Adds a channel for each of *pairs* (application, camera) that has none."""
        new_pairs = [pair for pair in pairs if pair not in self._channels]
        if self.journal is not None and new_pairs:
            self.journal.add(new_pairs)
        for app, camera in new_pairs:
            index = len(self._channels)
            self._channels[app, camera] = Channel(app, camera, index, self.journal)

    def channel(self, app: str, camera: str) -> Channel:
        """Returns the channel of *app* on *camera*, creating it on first use."""
        self.add([(app, camera)])
        return self._channels[app, camera]

    def repeated(self, apps: Iterable[str], camera: str) -> None:
        """Counts a discarded second result for *apps* on *camera*."""
        for app in apps:
            if (app, camera) in self._channels:
                self._channels[app, camera].counts.duplicate += 1

    def channels(self) -> list[Channel]:
        return list(self._channels.values())


class _Names(msgspec.Struct, forbid_unknown_fields=True):
    channels: list[tuple[str, str]]
    incarnations: dict[str, int]


class UnfinishedEntry(NamedTuple):
    """Names an entry that was open when an earlier process died."""

    app: str
    camera: str
    info: FrameInfo


class Journal:
    """Writes the open entries of one run to a memory-mapped file that survives ``kill -9``.

    Each open entry has a 64-byte slot, which is written and cleared in the page cache. After a
    power failure the file holds whatever the kernel had written back, and a checksum per slot
    detects torn writes.

    The files are in *directory*, named after *name*, and locked by one process at a time.
    ``unfinished`` lists the entries that the previous process left open. ``incarnations`` has each
    camera's last incarnation; the next run starts above it, so that no key is reused. Entries must
    be opened and closed on one thread.

    *recover* gets ``unfinished`` before the file is cleared, so that a second crash loses nothing.
    While the disk is full or has failed, entries are kept in memory until :meth:`retry` succeeds.

    Raises SinkError if the files cannot be written, have a newer format, or are locked.
    """

    def __init__(
        self,
        directory: Path,
        name: str,
        recover: Callable[[Sequence[UnfinishedEntry]], None] = lambda entries: None,
    ) -> None:
        self._channels: list[tuple[str, str]] = []
        self._lock = threading.Lock()  # guards the names file
        self.path = directory / f"{name}.open"
        self._names_path = directory / f"{name}.names.json"
        self._fd = -1
        self._slots = MirroredFile(_FILE_BYTES)
        self._slots.write(0, _MAGIC)
        self._has_names = False  # whether the names file is up to date
        self._has_own_names = False  # whether this run has ever written it
        self._retry_at = 0.0
        self._free = list(range(_SLOTS - 1, -1, -1))
        try:
            previous_slots = self._open_file()
            saved = self._read_names()
            self.incarnations = dict(saved.incarnations)
            self.unfinished = tuple(_read_unfinished(previous_slots, saved.channels))
            recover(self.unfinished)
            self._map_file()
            self._write_names()
        except BaseException:
            self.close()
            raise
        if not (self._slots.is_attached and self._has_names):
            log.warning(
                "%s: the disk is full or cannot be written; meanwhile, frames that a crash "
                "interrupts get no record",
                directory,
            )

    def retry(self) -> None:
        """Writes what the disk has prevented, at most every ten seconds. Never raises."""
        if (self._slots.is_attached and self._has_names) or time.monotonic() < self._retry_at:
            return
        self._retry_at = time.monotonic() + _RETRY_S
        with suppress(SinkError), self._lock:
            if self._fd < 0:
                self._open_file()
            self._map_file()
            self._write_names()

    def _open_file(self) -> bytes:
        """Opens and locks the file if the disk allows that, and returns its content."""
        descriptor = -1
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            descriptor = open_locked(self.path, wait=False)
            content = os.pread(descriptor, _FILE_BYTES, 0)
            if magic := _ANY_MAGIC.match(content):
                check_version(self.path, int(magic[1]), _FORMAT, SinkError)
            self._fd, descriptor = descriptor, -1
        except BlockingIOError:
            raise SinkError(
                f"{self.path}: another edgesdk process uses this file; {_ANOTHER_FOLDER}"
            ) from None
        except OSError as error:
            self._raise_unless_disk_error(self.path, error)
            return b""
        finally:
            if descriptor >= 0:
                os.close(descriptor)
        return content

    def _map_file(self) -> None:
        """Moves the entries from memory into the file, if the disk allows that."""
        if self._slots.is_attached or self._fd < 0:
            return
        try:
            self._slots.attach(self._fd)
        except OSError as error:
            self._raise_unless_disk_error(self.path, error)

    def _raise_unless_disk_error(self, path: Path, error: OSError) -> None:
        state = self.path.parent.parent
        if not is_disk_unavailable(error, state):
            raise SinkError(f"{path}: {error.strerror}; {_ANOTHER_FOLDER}") from None

    def add(self, channels: Iterable[tuple[str, str]]) -> None:
        """Appends *channels* (application, camera), continuing the numbering."""
        with self._lock:
            self._channels += channels
            self._write_names()

    def opened(self, channel: int, info: FrameInfo) -> int:
        """Writes an entry and returns its slot, or returns -1 if all slots are in use."""
        if not self._free:
            return -1
        slot = self._free.pop()
        fields = _FIELDS.pack(
            channel + 1,
            info.incarnation,
            info.sequence,
            info.capture_utc_ns,
            info.capture_mono_ns,
            info.width,
            info.height,
        )
        offset = _HEADER + slot * _SLOT
        entry = fields + zlib.crc32(fields).to_bytes(_CHECKSUM_BYTES, "little")
        self._slots.write(offset, entry)
        return slot

    def closed(self, slot: int) -> None:
        """Clears the *slot* of an entry."""
        offset = _HEADER + slot * _SLOT
        self._slots.write(offset, b"\0\0\0\0")  # the channel field
        self._free.append(slot)

    def note_incarnation(self, camera: str, incarnation: int) -> None:
        """Records that *camera* reached *incarnation*. That is rare, so it rewrites the names."""
        with self._lock:
            self.incarnations[camera] = incarnation
            self._write_names()

    def close(self, *, clean: bool = False) -> None:
        """Closes the files. Open entries remain for the next run. Idempotent.

        Pass *clean* if there are no open entries, to remove the files.
        """
        self._retry_at = math.inf
        if self._fd >= 0:
            if clean:
                with suppress(OSError):  # the disk has failed
                    self.path.unlink(missing_ok=True)
                    self._names_path.unlink(missing_ok=True)
            os.close(self._fd)
            self._fd = -1
        self._slots.close()

    def _read_names(self) -> _Names:
        try:
            with self._names_path.open("rb") as file:
                return msgspec.json.decode(file.read(_MAX_NAMES), type=_Names)
        except (OSError, msgspec.DecodeError):
            return _Names([], {})

    def _write_names(self) -> None:
        data = msgspec.json.encode(_Names(self._channels, self.incarnations))
        self._has_names = False
        try:
            write_atomically(self._names_path, data, mode=0o600)
            self._has_names = True
        except OSError as error:
            self._raise_unless_disk_error(self._names_path, error)
            if not self._has_own_names:  # they would misname the entries of this run
                with suppress(OSError):
                    self._names_path.unlink()
        self._has_own_names |= self._has_names


def _read_unfinished(data: bytes, channels: Sequence[tuple[str, str]]) -> list[UnfinishedEntry]:
    entries: list[UnfinishedEntry] = []
    if not data.startswith(_MAGIC):
        return entries
    for offset in range(_HEADER, len(data) - _SLOT + 1, _SLOT):
        checksum_at = offset + _FIELDS.size
        fields = data[offset:checksum_at]
        checksum = int.from_bytes(data[checksum_at : checksum_at + _CHECKSUM_BYTES], "little")
        channel, incarnation, sequence, utc_ns, mono_ns, width, height = _FIELDS.unpack(fields)
        if 0 < channel <= len(channels) and zlib.crc32(fields) == checksum:
            app, camera = channels[channel - 1]
            info = FrameInfo(sequence, incarnation, mono_ns, utc_ns, width, height)
            entries.append(UnfinishedEntry(app, camera, info))

    entries.sort(
        key=lambda entry: (entry.app, entry.camera, entry.info.incarnation, entry.info.sequence)
    )
    return entries


@dataclass(slots=True)
class Written:
    """Holds the keys of the last records in results files, and each camera's last incarnation."""

    keys: set[tuple[str, str, int, int, int]] = field(default_factory=set)
    incarnations: dict[str, int] = field(default_factory=dict)


def read_tail(paths: Iterable[str]) -> Written:
    """Reads the records in the last 16 MB of each file; skips lines that are not records."""
    written = Written()
    for path in paths:
        for line in last_lines(Path(path)):
            try:
                record = json.loads(line)
                key = (
                    str(record["app"]),
                    str(record["camera"]),
                    int(record["incarnation"]),
                    int(record["sequence"]),
                    int(record["captured"]["utc_ns"]),
                )
            except (ValueError, KeyError, TypeError):
                continue
            written.keys.add(key)
            _, camera, incarnation, _, _ = key
            written.incarnations[camera] = max(written.incarnations.get(camera, 0), incarnation)
    return written


def key_of(record: ResultRecord) -> tuple[str, str, int, int, int]:
    """Returns the unique key of a record."""
    captured = record.captured.utc_ns
    return record.app, record.camera, record.incarnation, record.sequence, captured
