"""Keeps the results that wait for the history's disk while the node restarts."""

from __future__ import annotations

import logging
import sys
from pathlib import Path

import msgspec

from edgesdk.errors import HistoryError
from edgesdk.sinks.outbox import Outbox, OutboxLimits
from edgesdk.support.files import write_atomically
from edgesdk.support.records import ResultRecord
from edgesdk.support.stores import DamagedDocument, read_document

log = logging.getLogger(__name__)

_VERSION = 1
_MAX_BYTES = 4 * OutboxLimits().bytes  # with the ids, routes and escapes


class _Backlog(msgspec.Struct, kw_only=True):
    """Holds the id, route and payload of each record."""

    schema: int = _VERSION
    records: list[tuple[str, str, str]]


def save_backlog(outbox: Outbox, file: Path) -> None:
    """Moves the records of *outbox* to *file*. If that fails, it is logged, and they stay."""
    entries = outbox.peek(sys.maxsize, sys.maxsize)
    if not entries:
        return

    records = [(entry.id, entry.route, entry.payload.decode()) for entry in entries]
    try:
        # A sync of this much could outlast the node's shutdown.
        write_atomically(file, msgspec.json.encode(_Backlog(records=records)), mode=0o600)
    except OSError as error:
        log.warning("%d results are lost: %s: %s", len(records), file, error.strerror)
        return
    outbox.remove({entry.sequence for entry in entries})


def forget_backlog(file: Path, camera: str, span: tuple[int, int], *, dry_run: bool = False) -> int:
    """Deletes the records of *camera* in *span* from *file*, and returns their number.

    Raises HistoryError where it has a newer format, and OSError."""
    try:
        backlog = read_document(file, _Backlog, _VERSION, HistoryError, max_bytes=_MAX_BYTES)
    except DamagedDocument:
        return 0  # it is never added to the history
    if backlog is None:
        return 0

    remaining_records = []
    for entry in backlog.records:
        record = msgspec.json.decode(entry[2], type=ResultRecord)
        if record.camera != camera or not span[0] <= record.captured.utc_ns < span[1]:
            remaining_records.append(entry)

    if len(remaining_records) < len(backlog.records) and not dry_run:
        with file.open("r+b") as stream:  # in place, so that it stays the node's under sudo
            stream.write(msgspec.json.encode(_Backlog(records=remaining_records)))
            stream.truncate()
    return len(backlog.records) - len(remaining_records)


def restore_backlog(file: Path, outbox: Outbox) -> bool:
    """Moves the records of *file* to *outbox*, and returns whether there was such a file.

    Raises HistoryError where it has a newer format."""
    try:
        backlog = read_document(file, _Backlog, _VERSION, HistoryError, max_bytes=_MAX_BYTES)
        if backlog is None:
            return False
        file.unlink()  # first, so that no record is stored twice
    except (OSError, DamagedDocument) as error:
        log.warning("the results in %s cannot be added to the history: %s", file, error)
        return False

    for record_id, route, payload in backlog.records:
        outbox.put(record_id, route, payload.encode())
    return True
