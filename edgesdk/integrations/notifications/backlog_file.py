"""Keeps the notifications that wait for a failing service across a restart."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Literal

import msgspec

from edgesdk.integrations.notifications.delivery import Unsent
from edgesdk.integrations.notifications.message import Notification
from edgesdk.sinks.silence import Silence
from edgesdk.support.files import write_atomically
from edgesdk.support.stores import read_dispensable_document

log = logging.getLogger(__name__)

_FORMAT = 1


class _File(msgspec.Struct, frozen=True):
    schema: Literal[1] = 1
    unsent: list[tuple[Notification, frozenset[str]]] = []  # each with its receipts
    # Attempts by id. They have a field of their own, so that release 0.7 can still read the file.
    unanswered: dict[str, int] = {}
    outages: dict[str, Silence] = {}


class BacklogFile:
    """Holds *unsent* in the node's folder *state*. Raises UsageError if it has a newer format."""

    def __init__(self, state: Path) -> None:
        self._file = state / "notifications.json"
        saved = read_dispensable_document(self._file, _File, _FORMAT) or _File()
        self.outages = saved.outages
        self.unsent = [
            Unsent(notification, receipts, max(0, saved.unanswered.get(notification.id, 0)))
            for notification, receipts in saved.unsent
        ]

    def save(self, unsent: list[Unsent], outages: dict[str, Silence] | None = None) -> None:
        """Writes the file if anything has changed."""
        outages = outages or {}
        if unsent == self.unsent and outages == self.outages:
            return
        self.unsent = unsent
        self.outages = outages
        document = _File(
            unsent=[(one.notification, one.receipts) for one in unsent],
            unanswered={one.notification.id: one.unanswered for one in unsent if one.unanswered},
            outages=outages,
        )
        data = msgspec.json.encode(document)
        try:
            write_atomically(self._file, data, mode=0o600, durable=True)
        except OSError as error:
            log.warning("%s cannot be written: %s", self._file, error.strerror)
