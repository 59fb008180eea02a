"""Finds the crossings and own events of a node that the counts leave to another node."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from edgesdk.capture.recording.files import hour_folder
from edgesdk.history.counts.copies import by_counter, read_copies
from edgesdk.history.counts.days import own_logs
from edgesdk.history.counts.logs import HOUR_US
from edgesdk.history.counts.repeats import find_repeats
from edgesdk.history.events.index import EventIndex
from edgesdk.history.events.listing import EventRow
from edgesdk.support.time_units import MICROSECOND


def repeated_crossings(
    folder: Path, source: str, events: Iterable[EventRow], index: EventIndex
) -> dict[str, list[str]]:
    """Returns the other sources that have each of *events* too, by its id.

    The events are of one hour in a camera's *folder*, on the node *source*. Raises HistoryError.
    """
    crossings = [event for event in events if event.kind != "track"]
    if not crossings:
        return {}

    hours = []
    for offset_us in (-HOUR_US, 0, HOUR_US):  # the two nodes' times may lie in different hours
        hour = hour_folder(folder, (crossings[0].start_us + offset_us) * MICROSECOND)
        if copies := read_copies(hour):
            hours.append([*own_logs(str(hour), source, index.counter_logs), *copies])

    others: dict[tuple[str, str, int, str, str], list[list[str]]] = {}
    for (app, output, kind), logs in by_counter(hours).items():
        if kind != "zone" and source in logs:
            for position, sources in find_repeats(logs)[source].items():
                key = app, output, *logs[source].counted[position]
                others.setdefault(key, []).append(sorted(sources))

    repeated = {}
    for event in crossings:
        direction = "in" if event.kind == "event" else event.direction
        key = event.app, event.output, event.start_us, event.label, direction
        if others.get(key):
            repeated[event.id] = others[key].pop()
    return repeated
