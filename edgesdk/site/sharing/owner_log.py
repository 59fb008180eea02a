"""Remembers which other node ran each shared camera when, as far as this node has seen it.

Recordings stay where they were written, so the history uses this to name what is on a node that is
off, and to leave out what two nodes reported at once.
"""

from __future__ import annotations

import logging
import threading
import time
from pathlib import Path
from typing import Literal

import msgspec

from edgesdk.config.paths import SITE_FOLDER
from edgesdk.support.files import write_atomically
from edgesdk.support.snapshot import OwnerPeriod
from edgesdk.support.stores import read_dispensable_document
from edgesdk.support.time_units import MILLISECOND

log = logging.getLogger(__name__)

_FORMAT = 1
_MAX_PERIODS = 5000


class _File(msgspec.Struct, frozen=True):
    schema: Literal[1] = 1
    periods: list[OwnerPeriod] = []


class OwnerLog:
    """Holds the latest periods, and saves them in the node's folder *state*. Thread-safe.

    Only :meth:`save` waits. Raises UsageError if the file has a newer format.
    """

    def __init__(self, state: Path) -> None:
        self._file = state / SITE_FOLDER / "owners.json"
        self._lock = threading.Lock()
        self._saving = threading.Lock()
        saved = read_dispensable_document(self._file, _File, _FORMAT)
        self._ended = [] if saved is None else saved.periods
        self._current: dict[str, OwnerPeriod] = {}

    def periods(self) -> list[OwnerPeriod]:
        """Returns all periods. Those that go on end now."""
        with self._lock:
            return [*self._ended, *map(_ending_now, self._current.values())]

    def note_owner(self, camera: str, node: str, age_ns: int) -> None:
        """Records that *node* has run *camera* for *age_ns*; if that is empty, no peer does."""
        with self._lock:
            if camera in self._current:
                self._append(_ending_now(self._current.pop(camera)))
            if node:
                self._current[camera] = OwnerPeriod(camera, node, _ms_ago(age_ns), 0)
        self._save_soon()

    def note_duplicate(self, camera: str, winner: str, duration_ns: int) -> None:
        """Records that this node and *winner* have both run *camera* for *duration_ns*."""
        with self._lock:
            self._append(OwnerPeriod(camera, winner, _ms_ago(duration_ns), _ms_ago(0), True))
        self._save_soon()

    def save(self) -> None:
        with self._saving:
            periods = self.periods()
            try:
                if periods:
                    data = msgspec.json.encode(_File(periods=periods))
                    write_atomically(self._file, data, mode=0o600)
            except OSError as error:
                log.warning("%s cannot be written: %s", self._file, error.strerror)

    def _append(self, period: OwnerPeriod) -> None:
        self._ended.append(period)
        del self._ended[:-_MAX_PERIODS]

    def _save_soon(self) -> None:
        threading.Thread(target=self.save, name="owner-log", daemon=True).start()


def _ms_ago(age_ns: int) -> int:
    return max(0, time.time_ns() - age_ns) // MILLISECOND


def _ending_now(period: OwnerPeriod) -> OwnerPeriod:
    return msgspec.structs.replace(period, end_ms=_ms_ago(0))
