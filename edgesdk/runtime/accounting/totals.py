"""Keeps the totals of a node's counters across reloads and restarts, and resets them on request.

The folder ``totals`` in the node's state holds ``totals.json``, the ``lock`` of the process that
owns it, and a file ``reset-*.json`` for each reset that the owner has not yet carried out.
"""

from __future__ import annotations

import logging
import math
import os
import secrets
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import date, datetime
from pathlib import Path
from typing import Annotated, Literal, NamedTuple

import msgspec

from edgesdk.errors import EdgeError, UsageError
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.files import is_disk_unavailable, make_private, write_atomically
from edgesdk.support.locks import open_locked
from edgesdk.support.stores import DamagedDocument, read_document

log = logging.getLogger(__name__)

_FORMAT = 1
_FOLDER = "totals"
_FILE = "totals.json"
_LOCK = "lock"
_READABLE = 0o644  # by the node, whatever the umask of the user who requests a reset
_WRITE_INTERVAL_S = 1.0  # bounds both the wear of the disk and the counts that a crash loses
_REQUEST_POLL_S = 2.0
_RESET_WAIT_S = 10.0
_RESET_POLL_S = 0.1
_MAX_TOTALS = 20_000  # bounds what peers can add

_Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 53)]
OpenStays = dict[str, Annotated[int, msgspec.Meta(ge=0, le=1 << 16)]]
"""Counts a zone's stays that have not ended, by class. Each becomes an item of a record."""


class TotalName(NamedTuple):
    """Identifies the totals of one output. *kind* is its operator's."""

    camera: str
    app: str
    output: str
    kind: str

    def __str__(self) -> str:
        return f"camera {self.camera}, application {self.app}, output {self.output}"


class Total(msgspec.Struct, kw_only=True):
    """Holds the *counts* of one output by field, since the Unix time *since*.

    *now* is the number of objects that were in its view or zone last. *resets* counts how often it
    was set to 0. *day_counts* are those of the local day that began at the Unix time *day*; a reset
    leaves them. A tracker's total has no counts, but only *now*. *open_stays* counts the stays in
    its zone that had not ended, by class.
    """

    name: TotalName
    since: Annotated[float, msgspec.Meta(ge=0, le=1e11)]
    counts: dict[str, _Count]
    now: _Count = 0
    resets: _Count = 0
    day: _Count = 0
    day_counts: dict[str, _Count] = {}
    open_stays: OpenStays = {}

    def on_day(self, day: int) -> Mapping[str, int]:
        """Returns the counts of the day that began at *day*, unless a later one has begun."""
        return self.day_counts if day == self.day else {}

    @property
    def progress(self) -> tuple[int, int]:
        """Returns a key that only increases, by which nodes compare their copies."""
        return self.resets, sum(self.counts.values())


class TotalSelection(msgspec.Struct, frozen=True):
    """Selects totals by their names. None selects any."""

    camera: str | None = None
    app: str | None = None
    output: str | None = None

    def includes(self, name: TotalName) -> bool:
        return (
            self.camera in (None, name.camera)
            and self.app in (None, name.app)
            and self.output in (None, name.output)
        )


class _Document(msgspec.Struct, frozen=True):
    schema: Literal[1]
    totals: list[Total]


class TotalsStore:
    """Holds the totals in memory, and saves changes on a thread of its own. Thread-safe.

    If the folder in *state* cannot be used, that is logged, and the totals last until the process
    ends. *on_replaced* receives each total that was reset or merged, on any thread.
    """

    def __init__(
        self, state: Path, on_replaced: Callable[[Total], None] = lambda total: None
    ) -> None:
        self._folder = state / _FOLDER
        self._on_replaced = on_replaced
        self._lock = threading.Lock()
        self._opening = threading.Lock()
        self._totals: dict[TotalName, Total] = {}
        self._merged_ns: dict[TotalName, int] = {}
        self._is_open = False
        self._carried_out: set[Path] = set()
        self._saved: list[Total] = []
        self._lock_descriptor = -1
        self._loop = BackgroundLoop(
            "totals",
            self._save_and_pause,
            _REQUEST_POLL_S,
            retry_s=_WRITE_INTERVAL_S,
            max_retry_s=_REQUEST_POLL_S,
            on_stop=self._save_and_unlock,
        )

    def open(self) -> None:
        """Reads the saved totals, and starts saving. It waits for the disk. Idempotent."""
        with self._opening:
            if not self._is_open:
                self._is_open = True
                self._open()

    def _open(self) -> None:
        try:
            self._lock_descriptor = self._take_ownership()
        except BlockingIOError:
            log.warning(
                "totals start at 0 and are not saved, because another node uses %s; give each node "
                "a different [node] state",
                self._folder,
            )
        except (OSError, UsageError) as error:
            may_pass = isinstance(error, OSError) and is_disk_unavailable(error, self._folder)
            if may_pass and self._read_without_lock():
                self._loop.start()
            else:
                log.warning("totals start at 0 and are not saved: %s", error)
        else:
            self._saved = self.totals()
            with suppress(EdgeError):  # the loop reports it
                self._save()  # resets that were requested meanwhile
            self._loop.start()

    def close(self, timeout: float) -> None:
        """Saves the last changes, waiting up to *timeout* seconds. Idempotent."""
        self._loop.stop(timeout)

    def get(self, name: TotalName) -> Total | None:
        """Returns the total *name*, which the caller must not change; None if it has not begun."""
        return self._totals.get(name)

    def add(
        self,
        name: TotalName,
        increments: Mapping[str, int],
        now: int,
        at_s: float | None = None,
        created_ns: float = math.inf,
        open_stays: OpenStays | None = None,
    ) -> Mapping[str, int]:
        """Adds *increments*, by field, to the total *name*, notes *now* and *open_stays*, and
        returns its counts.

        With the Unix time *at_s*, they also count for that day. *created_ns* is the monotonic time
        at which their frame entered the pipeline.
        """
        open_stays = open_stays or {}
        with self._lock:
            total = self._totals.get(name)
            if total is not None and created_ns < self._merged_ns.get(name, 0):
                # A node that thaws finishes frames older than its successor's.
                now, open_stays = total.now, total.open_stays
            is_same = total is not None and (total.now, total.open_stays) == (now, open_stays)
            if total is not None and is_same and not any(increments.values()):
                return total.counts

            previous = {} if total is None else total.counts
            counts = _incremented(previous, increments)
            total = total or Total(name=name, since=time.time(), counts={})
            if at_s is not None and any(increments.values()):
                day = start_of_day(at_s)
                day_counts = _incremented(total.on_day(day), increments)
                total = msgspec.structs.replace(total, day=day, day_counts=day_counts)
            self._totals[name] = msgspec.structs.replace(
                total, counts=counts, now=now, open_stays=open_stays
            )
        self._loop.wake()
        return counts

    def merge(self, total: Total, *, is_current: bool) -> None:
        """Takes another node's *total* if that is ahead; also if it is level and *is_current*.

        Totals are never added, because both nodes may have counted the same objects.
        """
        with self._lock:
            own = self._totals.get(total.name)
            if own is None:
                is_taken = len(self._totals) < _MAX_TOTALS
            else:
                is_level = total.progress == own.progress
                is_taken = total.progress > own.progress or (is_current and is_level)
            if not is_taken or total == own:
                return
            self._totals[total.name] = total
            self._merged_ns[total.name] = time.monotonic_ns()
        self._loop.wake()
        self._on_replaced(total)

    def totals(self) -> list[Total]:
        """Returns all totals, which the caller must not change."""
        with self._lock:
            return list(self._totals.values())

    def _lock_folder(self) -> int:
        make_private(self._folder)
        return open_locked(self._folder / _LOCK, wait=False)

    def _take_ownership(self) -> int:
        """Locks and reads the folder. Returns the lock's descriptor. Raises OSError, UsageError."""
        descriptor = self._lock_folder()
        try:
            self._totals = {total.name: total for total in self._read()}
        except BaseException:
            os.close(descriptor)
            raise
        return descriptor

    def _read_without_lock(self) -> bool:
        """Continues from the totals on a read-only disk. Returns False if they are unreadable."""
        with suppress(OSError, UsageError):
            self._saved = self._read()
            self._totals = {total.name: total for total in self._saved}
            return True
        return False

    def _read(self) -> list[Total]:
        file = self._folder / _FILE
        try:
            return _read_totals(file)
        except DamagedDocument as fault:
            damaged = file.replace(file.with_suffix(".damaged"))
            log.warning("totals start at 0: %s is damaged (%s); it is now %s", file, fault, damaged)
            return []

    def _save_and_pause(self) -> None:
        previously_saved = self._saved
        self._save()
        if self._saved is not previously_saved:
            self._loop.sleep(_WRITE_INTERVAL_S)

    def _save_and_unlock(self) -> None:
        try:
            self._save()
        finally:
            if self._lock_descriptor >= 0:
                os.close(self._lock_descriptor)

    def _save(self) -> None:
        """Carries out resets, and writes the totals if they have changed. Raises EdgeError."""
        try:
            if self._lock_descriptor < 0:
                self._lock_descriptor = self._lock_folder()

            requests = _requests(self._folder)
            for request, selection in requests.items():
                if request not in self._carried_out:  # it remains while the disk is full
                    self.reset(selection)
            self._carried_out = set(requests)

            totals = self.totals()
            if totals != self._saved:
                document = msgspec.json.encode(_Document(schema=1, totals=totals))
                write_atomically(self._folder / _FILE, document, durable=True)
                self._saved = totals
            for request in requests:
                request.unlink(missing_ok=True)
        except OSError as error:
            raise EdgeError(f"totals cannot be saved: {error}") from None

    def reset(self, selection: TotalSelection) -> None:
        """Sets the selected totals to 0. They are saved within seconds."""
        with self._lock:
            totals = [
                _zeroed(total)
                for total in self._totals.values()
                if total.counts and selection.includes(total.name)
            ]
            self._totals.update((total.name, total) for total in totals)

        for total in totals:
            log.info("totals were reset: %s", total.name)
            self._on_replaced(total)


def start_of_day(unix_s: float) -> int:
    """Returns the Unix time at which the local day of *unix_s* began."""
    day = date.fromtimestamp(unix_s)
    return round(datetime(day.year, day.month, day.day).timestamp())


def _incremented(counts: Mapping[str, int], increments: Mapping[str, int]) -> dict[str, int]:
    """Returns the fields of *increments*, each added to its value in *counts*."""
    return {field: counts.get(field, 0) + increment for field, increment in increments.items()}


def _zeroed(total: Total) -> Total:
    zeros = dict.fromkeys(total.counts, 0)
    return msgspec.structs.replace(total, since=time.time(), counts=zeros, resets=total.resets + 1)


def _requests(folder: Path) -> dict[Path, TotalSelection]:
    """Returns the resets that await their node, by file. Raises OSError."""
    requests = {}
    for file in folder.glob("reset-*.json"):
        with suppress(DamagedDocument, UsageError, OSError):
            selection = read_document(file, TotalSelection, _FORMAT)
            if selection is not None:
                requests[file] = selection
    return requests


def _read_totals(file: Path) -> list[Total]:
    document = read_document(file, _Document, _FORMAT)
    return [] if document is None else document.totals


def saved_totals(state: Path) -> list[Total]:
    """Returns the totals that the node with the folder *state* has saved. Raises EdgeError."""
    file = state / _FOLDER / _FILE
    try:
        totals = [total for total in _read_totals(file) if total.counts]
        for selection in _requests(file.parent).values():
            totals = [
                _zeroed(total) if selection.includes(total.name) else total for total in totals
            ]
    except (DamagedDocument, OSError) as error:
        raise EdgeError(f"{file} cannot be read: {error}") from None
    return totals


def reset_totals(state: Path, selection: TotalSelection) -> None:
    """Sets totals of the node with the folder *state* to 0: now, or when it starts.

    Raises EdgeError.
    """
    folder = state / _FOLDER
    request = folder / f"reset-{secrets.token_hex(8)}.json"
    try:
        is_running = _is_locked(folder / _LOCK)
        write_atomically(request, msgspec.json.encode(selection))
        request.chmod(_READABLE)
    except OSError as error:
        raise EdgeError(
            f"{folder} cannot be written ({error.strerror}); run the command as the node's user"
        ) from None
    if is_running:
        _await_removal(request)


def _is_locked(file: Path) -> bool:
    if not file.exists():  # creating it as another user would lock the node out
        return False
    try:
        os.close(open_locked(file, wait=False))
    except BlockingIOError:
        return True
    return False


def _await_removal(request: Path) -> None:
    deadline = time.monotonic() + _RESET_WAIT_S
    while request.exists():
        if time.monotonic() > deadline:
            raise EdgeError(
                f"the node has not confirmed the reset within {_RESET_WAIT_S:g} s; see its log. "
                f"To withdraw the request, delete {request}"
            )
        time.sleep(_RESET_POLL_S)  # the node has no channel on which to answer
