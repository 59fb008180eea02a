"""Handles administrators' requests to query or delete a node's history."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from edgesdk.errors import HistoryError, UsageError, WireError
from edgesdk.history.retention.deletion import Erasure, folders_of, forget_span, log_erasure
from edgesdk.history.sql.query import ask_encoded
from edgesdk.history.store.archive import Archive
from edgesdk.support.node_requests import OLD_TOOL
from edgesdk.support.time_units import MICROSECOND
from edgesdk.support.verbs import read_body

if TYPE_CHECKING:
    from edgesdk.runtime.service import NodePlaces


class QueryRequest(msgspec.Struct, frozen=True):
    """Asks for the rows of one SELECT over the node's results. Release 0.10 includes its
    warnings in the response only with *warnings*."""

    sql: str
    warnings: bool = False


class ForgetRequest(msgspec.Struct, frozen=True):
    """Requests the deletion of all data of *camera* from *start_ns* up to *end_ns*.

    The response is an Erasure. A command without *details* is too old to read that.
    """

    camera: str
    start_ns: int
    end_ns: int
    details: bool = False


def answer_query(root: str | None, body: Any) -> msgspec.Raw:
    """Returns ``columns``, ``rows`` and ``warnings`` for a QueryRequest about the history in
    *root*, as MessagePack. Raises UsageError, also where nothing is stored, and WireError.
    """
    request = read_body(body, QueryRequest, WireError, "malformed request")
    if root is None:
        raise UsageError("this node keeps no results")

    archive = Archive(Path(root))
    archive.check_version()
    result = ask_encoded(archive.root, request.sql)

    # Converted one by one, since all rows as objects would take many times the memory.
    rows = [msgspec.Raw(msgspec.msgpack.encode(_for_msgpack(row))) for row in result.decoded_rows()]
    answer = {"columns": result.columns, "rows": rows, "warnings": result.warnings}
    return msgspec.Raw(msgspec.msgpack.encode(answer))


def _for_msgpack(value: Any) -> Any:
    """Returns *value* with the integers that MessagePack cannot hold as text."""
    if isinstance(value, dict):
        return {key: _for_msgpack(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(map(_for_msgpack, value))
    return str(value) if isinstance(value, int) and not -(1 << 63) <= value < 1 << 64 else value


def answer_forget(
    root: str | None,
    body: Any,
    *,
    dry_run: bool = False,
    places: NodePlaces | None = None,
    folders: list[str] | None = None,
) -> Any:
    """Executes a ForgetRequest, or in a *dry_run* only counts. *folders* replaces the default,
    which is all folders of that camera. Raises WireError, HistoryError and UsageError.
    """
    request = read_body(body, ForgetRequest, WireError, "malformed request")
    if not request.details:
        raise UsageError(OLD_TOOL)
    erasure = Erasure()
    if root is not None:
        archive = Archive(Path(root))
        span = (request.start_ns, request.end_ns)
        try:
            if folders is None:
                folders = list(folders_of(archive, request.camera))
            erasure = forget_span(archive, folders, *span, dry_run=dry_run)
        except OSError as error:
            raise HistoryError(str(error)) from None
        if erasure and not dry_run:
            log_erasure(request.camera, erasure)
    if places is not None:  # they also have the counts of nodes that are gone
        span_us = request.start_ns // MICROSECOND, request.end_ns // MICROSECOND
        erasure.copied_counts += places.forget(request.camera, span_us, dry_run=dry_run)
    return msgspec.to_builtins(erasure)
