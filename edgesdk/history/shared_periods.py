"""Combines the periods in which several nodes recorded one shared camera. Pure.

Times are UTC milliseconds.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from edgesdk.history.operation_body import TimelineRow
from edgesdk.support.snapshot import OwnerPeriod
from edgesdk.support.spans import united_spans

Period = tuple[float, float]


class RecordedPart(NamedTuple):
    node: str
    start_ms: float
    end_ms: float


def merged_row(rows: Sequence[TimelineRow]) -> TimelineRow:
    """Returns one timeline row for *rows*. A time step has the highest of their counts."""
    video = united_spans(period for row in rows for period in row.video)
    peaks = sorted(peak for row in rows for peak in row.found)
    highest_by_step = {peak[0]: peak for peak in peaks}
    refusal = rows[0].refusal if rows and all(row.refusal for row in rows) else ""
    return TimelineRow(video=video, found=list(highest_by_step.values()), refusal=refusal)


def recorded_parts(periods_by_node: Mapping[str, Sequence[Period]]) -> list[RecordedPart]:
    """Returns consecutive parts that cover the nodes' recorded periods, each moment once.

    Where two overlap, the later one takes over at its start, which is a keyframe.
    """
    candidates = []
    for node, periods in periods_by_node.items():
        candidates += [RecordedPart(node, start_ms, end_ms) for start_ms, end_ms in periods]
    candidates.sort(key=lambda part: (part.start_ms, -part.end_ms))

    parts: list[RecordedPart] = []
    for part in candidates:
        if not parts:
            parts.append(part)
        elif part.end_ms <= parts[-1].end_ms:
            continue
        elif part.node == parts[-1].node:
            parts[-1] = parts[-1]._replace(end_ms=part.end_ms)
        else:
            parts[-1] = parts[-1]._replace(end_ms=min(parts[-1].end_ms, part.start_ms))
            parts.append(part)
    return parts


def missing_periods(
    periods: Iterable[OwnerPeriod], absent: Container[str], camera: str, span: Period
) -> list[dict[str, Any]]:
    """Returns the parts of *span* in which an *absent* node ran *camera*; any, if that is empty."""
    by_owner: dict[tuple[str, str], list[Period]] = {}
    for period in periods:
        start_ms = max(period.start_ms, span[0])
        end_ms = min(period.end_ms, span[1])
        if period.node in absent and camera in ("", period.camera) and start_ms < end_ms:
            by_owner.setdefault((period.camera, period.node), []).append((start_ms, end_ms))

    missing = []
    for (name, node), parts in by_owner.items():
        for start_ms, end_ms in united_spans(parts):
            missing.append({"camera": name, "node": node, "from": start_ms, "to": end_ms})
    return missing
