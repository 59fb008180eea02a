"""Audits a camera of any node, and answers the web UI's requests about tallies."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from edgesdk.config.time_zones import zone_for_browsers
from edgesdk.errors import EdgeError, UsageError
from edgesdk.history.audit.comparison import AuditReport, LineName, compare
from edgesdk.history.audit.tally import CrossingTally, TallyStore
from edgesdk.history.audit.tally_file import tally_csv
from edgesdk.history.counts.copies import by_counter
from edgesdk.history.counts.logs import HOUR_US, CounterLog, TimeSpan
from edgesdk.history.counts.repeats import combined
from edgesdk.history.operation_body import converted
from edgesdk.support.node_requests import is_too_old
from edgesdk.support.spans import united_spans

_HOUR_MS = HOUR_US // 1000
_MARGIN_MS = 10_000  # around a period, for the counts that match its first and last crossings
_MAX_HOURS = 200

Call = Callable[[str, Mapping[str, Any], str], Any]
"""Runs a request of :mod:`~edgesdk.history.view_requests`, given its name, body and node."""


def audited_spans(tally: CrossingTally) -> list[TimeSpan]:
    """Returns the periods whose counts *tally* needs, in UTC milliseconds. Raises UsageError."""
    moments = [(crossing.at_ms, crossing.at_ms) for crossing in tally.crossings]
    spans = united_spans(
        (max(start - _MARGIN_MS, 0), end + _MARGIN_MS) for start, end in (*tally.watched, *moments)
    )
    if not spans:
        raise UsageError("the tally is empty; play some video first")
    if sum(end - start for start, end in spans) > _MAX_HOURS * _HOUR_MS:
        raise UsageError(f"the tally covers over {_MAX_HOURS} hours; check its dates")
    return spans


def audit(tally: CrossingTally, call: Call) -> AuditReport:
    """Compares *tally* with the stored counts. Raises EdgeError."""

    def explain(line: LineName, direction: str, at_ms: int, counted: list[int]) -> str:
        miss = {"app": line[0], "line": line[1], "direction": direction, "counted": counted}
        try:
            return str(
                call("miss", {"camera": tally.camera, "at": at_ms, **miss}, tally.node) or ""
            )
        except EdgeError as error:
            cause = "the node that has this video is too old" if is_too_old(error) else error
            return f"unknown, because {cause}"

    return compare(tally, _stored_logs(tally, call), explain)


def _stored_logs(tally: CrossingTally, call: Call) -> dict[LineName, CounterLog]:
    starts = {}  # a time in each hour, by which a shared camera's node is chosen
    for start_ms, end_ms in audited_spans(tally):
        for hour in range(start_ms // _HOUR_MS, end_ms // _HOUR_MS + 1):
            starts[hour] = max(start_ms, hour * _HOUR_MS)
    try:
        hours = [
            call("logs", {"camera": tally.camera, "at": at}, tally.node) for at in starts.values()
        ]
    except EdgeError as error:
        if is_too_old(error):
            raise UsageError("the camera's node is too old for an audit; upgrade it") from None
        raise
    if None in hours:
        raise UsageError(f"camera {tally.camera} has no stored results on this node")

    counters = by_counter(hours).items()
    return {(app, name): combined(logs) for (app, name, kind), logs in counters if kind == "line"}


class NodeTallies:
    """Implements :class:`~edgesdk.support.web.views.TallyView` over *store*. An audit reads the
    counts through *call*."""

    def __init__(self, store: TallyStore, call: Call) -> None:
        self._store = store
        self._call = call

    def listing(self) -> Mapping[str, Any]:
        tallies = {}
        notes = []
        for tally_id in self._store.ids():
            try:
                tallies[tally_id] = self._store.read(tally_id)
            except EdgeError as error:  # noqa: PERF203
                notes.append(str(error))
        return {"tallies": tallies, "notes": notes, "time_zone": zone_for_browsers()}

    def save(self, tally_id: str, tally: object) -> CrossingTally:
        return self._store.save(tally_id, converted(tally, CrossingTally))

    def delete(self, tally_id: str) -> None:
        self._store.delete(tally_id)

    def csv(self, tally_id: str) -> Iterable[bytes]:
        return tally_csv(self._store.read(tally_id))

    def compare(self, tally_id: str) -> AuditReport:
        return audit(self._store.read(tally_id), self._call)
