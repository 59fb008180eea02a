"""Remembers Frigate's detectors across restarts, to notice those that do not return.

Frigate's watchdog restarts a detector that is blocked. If the handshake of the new process fails,
that detector returns empty results and sends nothing until Frigate itself is restarted.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from edgesdk.errors import EdgeError
from edgesdk.integrations.frigate.models import ReceivedModel, read_json, write_if_changed

log = logging.getLogger(__name__)

GRACE_S = 20.0
"""How long after the start a detector may stay away without an alarm."""
# After a shorter outage, a detector that is connected but silent is waiting for motion: giving up
# takes two handshakes of 30 s.
_HARMLESS_OUTAGE_S = 60.0
_HEARTBEAT_S = 15.0


class KnownDetector(msgspec.Struct):
    """The model of one or more detectors.

    Attributes:
        name: The file name that they sent.
        received: The upload; None for a model of the registry.
        expected: False once another model has probably replaced it.
    """

    name: str
    received: ReceivedModel | None = None
    expected: bool = True

    @property
    def key(self) -> tuple[str, str]:
        return self.name, self.received.sha256 if self.received else ""


class OutageWatch:
    """Compares the detectors of this process with those in *file*. Not thread-safe.

    The file's modification time is when every detector was last accounted for. *unlisted* are the
    detectors to assume if there is no file. In all methods, ``idle`` means that some detectors are
    connected but silent.
    """

    def __init__(self, file: Path, unlisted: Sequence[KnownDetector] = ()) -> None:
        self._file = file
        self._started_s = time.monotonic()
        self._touched_s = self._started_s
        saved = read_json(file, list[KnownDetector])
        self.earlier = list(unlisted) if saved is None else saved
        """The detectors of the previous process, which may send requests without a handshake."""
        self._absent = [detector.name for detector in self.earlier if detector.expected]
        self._seen_names = {detector.name for detector in self.earlier}
        self._was_brief = False
        with suppress(OSError):
            self._was_brief = 0 <= time.time() - file.stat().st_mtime < _HARMLESS_OUTAGE_S

    def returned(self, name: str) -> None:
        """Notes that a detector of the model *name* is working."""
        if name not in self._seen_names and self._absent:
            self._absent.pop()  # the model was changed during the outage
        self._seen_names.add(name)
        self._absent = [other for other in self._absent if other != name]

    def missing(self, *, idle: bool) -> tuple[str, ...]:
        """Returns the models whose detectors are overdue."""
        if time.monotonic() - self._started_s < GRACE_S or (idle and self._was_brief):
            return ()
        return tuple(dict.fromkeys(self._absent))

    def awaited(self, *, idle: bool) -> list[KnownDetector]:
        """Returns those of :attr:`earlier` that may still send a request."""
        return [detector for detector in self.earlier if idle or detector.name in self._absent]

    def save(self, connected: Collection[KnownDetector], *, idle: bool) -> None:
        """Records the detectors. If none is *connected*, Frigate is stopped and still expected."""
        if connected:
            by_key = {
                detector.key: KnownDetector(
                    detector.name, detector.received, detector.name in self._absent
                )
                for detector in self.awaited(idle=idle)
            }
            by_key |= {detector.key: detector for detector in connected}
            modified_s = self._modified_time()
            try:
                write_if_changed(self._file, msgspec.json.encode(list(by_key.values())), 0o600)
            except EdgeError as error:
                log.debug("Frigate's detectors were not recorded: %s", error)
            if modified_s and self._is_waiting(idle):
                self._touch(modified_s)
        if time.monotonic() - self._touched_s >= _HEARTBEAT_S and not self._is_waiting(idle):
            self._touched_s = time.monotonic()
            self._touch(time.time())

    def _is_waiting(self, idle: bool) -> bool:
        return bool(self._absent) and not (idle and self._was_brief)

    def _modified_time(self) -> float:
        with suppress(OSError):
            return self._file.stat().st_mtime
        return 0.0

    def _touch(self, timestamp: float) -> None:
        with suppress(OSError):
            os.utime(self._file, (timestamp, timestamp))
