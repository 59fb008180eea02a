"""Remembers which problems were notified, so that each one's end is notified too.

It outlives a restart, and the nodes that share a camera exchange its entries.
"""

from __future__ import annotations

import logging
import threading
from pathlib import Path
from typing import Annotated, Literal, NamedTuple

import msgspec
from msgspec import Meta

from edgesdk.support.files import write_atomically
from edgesdk.support.stores import read_dispensable_document

log = logging.getLogger(__name__)

NODE_PREFIX = "node:"
"""Precedes a node's name in a subject. No camera's name has a colon."""
LOSS_PREFIX = "lost:"
"""Precedes the name of a lost node. Such an entry's rule is a hash of the destination."""

MAX_SUBJECT_LENGTH = 200

_FORMAT = 1
_MAX_ENTRIES = 4096
DETAILS = 1 << 20
"""The number of details that an entry can tell apart."""

_Text = Annotated[str, Meta(max_length=MAX_SUBJECT_LENGTH)]


class ProblemEntry(NamedTuple):
    """Counts the *notifications* of a *rule* about a *subject*, which is a camera or a node.

    A problem and its end alternate, so the problem is open while that number is odd.
    """

    rule: _Text
    subject: _Text
    notifications: Annotated[int, Meta(ge=0, lt=1 << 53)]


class _File(msgspec.Struct, frozen=True):
    schema: Literal[1] = 1
    entries: list[ProblemEntry] = []


class ProblemLog:
    """Holds the entries, in the node's folder *state* if there is one. Thread-safe.

    Only :meth:`save` waits. Raises UsageError if the file has a newer format.
    """

    def __init__(self, state: Path | None = None) -> None:
        self._file = None if state is None else state / "problems.json"
        self._lock = threading.Lock()
        self._notifications: dict[tuple[str, str], int] = {}
        if self._file and (saved := read_dispensable_document(self._file, _File, _FORMAT)):
            for entry in saved.entries:
                self.merge(entry)
        self._saved = self.entries()

    def entries(self) -> list[ProblemEntry]:
        with self._lock:
            return [ProblemEntry(*key, count) for key, count in self._notifications.items()]

    def is_open(self, rule: str, subject: str) -> bool:
        return self._notifications.get((rule, subject), 0) % 2 == 1

    def open_subjects(self, rule: str, prefix: str) -> set[str]:
        """Returns the subjects with *prefix* whose problem is open, without that prefix."""
        subjects = {entry.subject for entry in self.entries() if entry.subject.startswith(prefix)}
        return {subject.removeprefix(prefix) for subject in subjects if self.is_open(rule, subject)}

    def note_notification(self, rule: str, subject: str) -> None:
        """Opens the problem, or closes it if it is open."""
        with self._lock:
            self._notifications[rule, subject] = self._notifications.get((rule, subject), 0) + 1

    def detail_of(self, rule: str, subject: str) -> int | None:
        """Returns what :meth:`note_detail` has noted; None if the problem is not open."""
        turns, is_open = divmod(self._notifications.get((rule, subject), 0), 2)
        return turns % DETAILS if is_open else None

    def note_detail(self, rule: str, subject: str, detail: int) -> None:
        """Opens the problem with a *detail* below :data:`DETAILS`. That is a part of its number,
        which grows, so that the later entry wins on all nodes."""
        with self._lock:
            generation = self._notifications.get((rule, subject), 0) // 2 // DETAILS + 1
            self._notifications[rule, subject] = 2 * (generation * DETAILS + detail) + 1

    def merge(self, entry: ProblemEntry) -> None:
        """Takes a peer's *entry*, if that is the later one."""
        key = entry.rule, entry.subject
        with self._lock:
            if key in self._notifications or len(self._notifications) < _MAX_ENTRIES:
                self._notifications[key] = max(entry.notifications, self._notifications.get(key, 0))

    def save(self) -> None:
        """Writes the file if anything has changed. For one thread."""
        entries = self.entries()
        if self._file is None or entries == self._saved:
            return
        self._saved = entries
        try:
            write_atomically(self._file, msgspec.json.encode(_File(entries=entries)), mode=0o600)
        except OSError as error:
            log.warning("%s cannot be written: %s", self._file, error.strerror)
