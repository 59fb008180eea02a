"""Defines the copy that a place's node has of each door's and zone's results. Pure.

Times are UTC microseconds.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Annotated

import msgspec
from msgspec import Meta

from edgesdk.history.counts.logs import TimeSpan, joined_spans
from edgesdk.history.events.summary import CounterKind
from edgesdk.support.spans import spans_without, united_spans

if TYPE_CHECKING:
    from edgesdk.config import Config, PlaceConfig

OWN_NODE = "."
"""Stands for the place's own node, whose name may change."""
MAX_HOURS = 12
"""The most hours in one update."""

_Time = Annotated[int, Meta(ge=0, lt=1 << 52)]
_Text = Annotated[str, Meta(max_length=1000)]
_Spans = list[tuple[_Time, _Time]]
Change = tuple[_Time, _Text, _Text, Annotated[int, Meta(ge=-1, lt=1 << 32)]]
"""A time, a source, a class and a value: 1 for a line's ``in``, -1 for its ``out``, or a zone's
level. The *source* identifies the node and application that have analysed the frame."""


class PlaceCounter(msgspec.Struct, frozen=True, array_like=True):
    """Names a line or zone. *node* is empty if any node may have its camera."""

    node: _Text
    camera: _Text
    name: _Text
    kind: CounterKind


class CounterHistory(msgspec.Struct, frozen=True, array_like=True):
    """Holds a counter's *changes* in the order of their times, and *analysed* spans by source."""

    changes: list[Change] = []
    analysed: dict[_Text, _Spans] = {}
    unreliable: _Spans = []

    def spans(self) -> list[TimeSpan]:
        """Returns when any source was analysed."""
        return united_spans(span for spans in self.analysed.values() for span in spans)


class CounterState(msgspec.Struct, frozen=True, array_like=True):
    """Describes a counter on one node.

    Attributes:
        is_own: Its camera is configured there, and is not shared.
        is_behind: Further hours of its past will follow.
        problem: Why the node cannot count with it, with the remedy.
        classes: Those that it counts, in lower case; None if they are unknown.
    """

    is_analysed: bool = False
    is_own: bool = False
    is_behind: bool = False
    problem: _Text = ""
    classes: frozenset[_Text] | None = None


class CopyCursor(msgspec.Struct, frozen=True, array_like=True):
    """Says that the hours before *hour_us* are copied, as long as the history has *revision*."""

    revision: _Text = ""
    hour_us: _Time = 0


class CounterUpdate(msgspec.Struct, frozen=True, array_like=True):
    """Replaces a *period* of the copy from the node with the id *sender*.

    Each of its *hours* has its start, the number of changes to keep, and what follows those.
    """

    sender: _Text
    counter: PlaceCounter
    state: CounterState
    cursor: CopyCursor
    period: tuple[_Time, _Time] = (0, 0)
    hours: Annotated[list[tuple[_Time, _Time, CounterHistory]], Meta(max_length=MAX_HOURS)] = []


def counters_of(place: PlaceConfig, config: Config, own_name: str) -> list[PlaceCounter]:
    """Returns a counter for each door or zone of a *place* of the node *own_name*."""

    def node_of(camera: str, named_node: str | None) -> str:
        local = config.cameras.get(camera)
        if local is not None and local.nodes:
            return ""
        if named_node == own_name or (local is not None and named_node is None):
            return OWN_NODE
        return named_node or ""

    counters = []
    for door in place.doors:
        node = node_of(door.camera, door.node)
        counters.append(PlaceCounter(node, door.camera, door.line, "line"))
    for zone in place.zones:
        node = node_of(zone.camera, zone.node)
        counters.append(PlaceCounter(node, zone.camera, zone.zone, "zone"))
    return counters


def merged_history(hours: Mapping[int, Iterable[CounterHistory]]) -> CounterHistory:
    """Joins consecutive *hours*, of each of which several nodes may have sent the same source."""
    merged = CounterHistory()
    for hour_us in sorted(hours):
        changes: Counter[Change] = Counter()
        analysed: dict[str, list[TimeSpan]] = {}
        for copy in hours[hour_us]:
            changes |= Counter(copy.changes)
            merged.unreliable.extend(copy.unreliable)
            for source, spans in copy.analysed.items():
                analysed.setdefault(source, []).extend(spans)

        merged.changes.extend(sorted(changes.elements()))
        for source, spans in analysed.items():
            if joined := joined_spans(merged.analysed.get(source, ()), united_spans(spans)):
                merged.analysed[source] = joined
    return merged


def history_without(
    history: CounterHistory, kind: CounterKind, excluded: TimeSpan
) -> CounterHistory:
    """Returns *history* as if nothing had been analysed from the start of *excluded* up to its
    end. A zone keeps the level that it had at that end."""
    start_us, end_us = excluded
    if not any(first_us < end_us and start_us <= last_us for first_us, last_us in history.spans()):
        return history

    changes = []
    last_levels = {}
    for time_us, source, label, value in history.changes:
        if not start_us <= time_us < end_us:
            changes.append((time_us, source, label, value))
        elif kind == "zone":
            last_levels[source] = end_us, source, label, value

    outer_span = [(start_us - 1, end_us)]
    analysed = {}
    for source, spans in history.analysed.items():
        if remaining := spans_without(spans, outer_span):
            analysed[source] = remaining

    levels = [level for source, level in last_levels.items() if source in analysed]
    changes = sorted([*levels, *changes], key=lambda change: change[0])
    return CounterHistory(changes, analysed, spans_without(history.unreliable, outer_span))


def analysed_until(history: CounterHistory, now_us: int) -> CounterHistory:
    """Extends the latest span of a merged *history*: its growth alone causes no update."""
    if not history.analysed:
        return history

    source = max(history.analysed, key=lambda source: history.analysed[source][-1][1])
    *earlier, (start_us, end_us) = history.analysed[source]
    spans = [*earlier, (start_us, max(end_us, now_us))]
    return msgspec.structs.replace(history, analysed=history.analysed | {source: spans})
