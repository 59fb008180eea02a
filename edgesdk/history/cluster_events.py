"""Reads a query's limits, and merges the nodes' pages of events into one. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from edgesdk.errors import UsageError
from edgesdk.history.events.summary import longest_stays
from edgesdk.support.durations import parse_duration
from edgesdk.support.speeds import SpeedUnit, parse_speed
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.history.events.listing import EventRow
    from edgesdk.history.view_requests import NodeEvents

# The longest pause in a track whose camera is handed over, with the difference between two clocks.
_HANDOVER_US = 3_000_000
_MAX_NOTES_PER_NODE = 5
_MAX_NOTE_LENGTH = 500
_MAX_LIMIT = 1e12  # as that of a measured value


def limits_of(query: Mapping[str, Any], speed_unit: SpeedUnit) -> dict[str, float]:
    """Returns ``faster_than`` and ``longer_than`` as an EventQuery has them, from what the user has
    typed. A plain number is in *speed_unit* or in seconds. Raises UsageError."""
    limits = {}
    for key, unit in (("faster_than", speed_unit), ("longer_than", "s")):
        if key not in query:
            continue
        typed = str(query[key]).strip()
        text = typed if any(map(str.isalpha, typed)) else typed + unit
        try:
            limits[key] = parse_duration(text) / SECOND if unit == "s" else parse_speed(text)
        except ValueError as error:
            raise UsageError(f"{key.replace('_', ' ')} {typed[:100]!r}: {error}") from None
        if limits[key] > _MAX_LIMIT:
            raise UsageError(f"{key.replace('_', ' ')} {typed[:100]!r}: enter a smaller value")
    return limits


def merge_events(
    pages: Mapping[str, NodeEvents], absent: Mapping[str, str], limit: int, own_name: str
) -> dict[str, Any]:
    """Returns the newest *limit* events of *pages*, which are by node, as the web UI shows them.

    *absent* has the reason for each node that did not answer, and *own_name* is this node's name.
    """
    # Below the position at which one node stopped, the others' events may have gaps between them.
    next_position = max((page.next for page in pages.values() if page.next), default=None)
    events = []
    for node, page in pages.items():
        for event in page.events:
            event.node = node  # a peer cannot speak for another
            if not _is_duplicate(event, pages):
                events.append(event)

    events = _without_repeated_tracks(_with_tracks_joined(events, pages), pages)
    events = [event for event in events if next_position is None or event.position >= next_position]
    events.sort(key=lambda event: event.position, reverse=True)
    if len(events) > limit:
        del events[limit:]
        next_position = events[-1].position

    notes = []
    for node, page in pages.items():
        for note in page.notes[:_MAX_NOTES_PER_NODE]:
            notes.append(f"{node}: {note[:_MAX_NOTE_LENGTH]}")

    return {
        "node": own_name,
        "events": events,
        "next": None if next_position is None else "{}:{}".format(*next_position),
        "labels": sorted({label for page in pages.values() for label in page.labels}),
        "zones": sorted({zone for page in pages.values() for zone in page.zones or ()}),
        "outputs": sorted({name for page in pages.values() for name in page.outputs}),
        "attributes": sorted({text for page in pages.values() for text in page.attributes}),
        "apps": _apps_by_camera(pages),
        "cameras": _cameras(pages),
        "nodes": sorted(node for node, page in pages.items() if page.cameras is not None),
        "absent": absent,
        "notes": notes,
    }


def _apps_by_camera(pages: Mapping[str, NodeEvents]) -> dict[str, list[str]]:
    """Returns the applications of each camera that has several on one node."""
    apps: dict[str, set[str]] = {}
    for page in pages.values():
        for camera, names in page.apps.items():
            apps.setdefault(camera, set()).update(names)
    return {camera: sorted(names) for camera, names in apps.items()}


def _is_duplicate(event: EventRow, pages: Mapping[str, NodeEvents]) -> bool:
    """Returns whether another node, which has answered, has the event too and keeps it."""
    other_sources = pages[event.node].repeated.get(event.id, ())
    return any(page.source in other_sources for page in pages.values())


def _with_tracks_joined(events: list[EventRow], pages: Mapping[str, NodeEvents]) -> list[EventRow]:
    """Returns *events* with one for each track that a handover has split."""
    joined = []
    latest: dict[tuple[str, str, int], tuple[EventRow, str]] = {}  # with the node of its last part
    for event in sorted(events, key=lambda event: event.position):
        if event.kind != "track" or event.camera not in pages[event.node].shared:
            joined.append(event)
            continue

        key = event.camera, event.app, event.track
        first, node = latest.get(key, (event, event.node))
        if node != event.node and abs(event.start_us - first.end_us) < _HANDOVER_US:
            first.end_us = max(first.end_us, event.end_us)
            first.zones = sorted({*first.zones, *event.zones})
            first.stays = longest_stays(first.stays, event.stays)
            first.attributes = event.attributes | first.attributes
            first.identity = event.identity or first.identity
        else:
            first = event
            joined.append(event)
        latest[key] = first, event.node
    return joined


def _without_repeated_tracks(
    events: list[EventRow], pages: Mapping[str, NodeEvents]
) -> list[EventRow]:
    """Returns *events* with one of the tracks that several nodes have begun at the same time."""
    kept = []
    recent: dict[tuple[str, str], list[tuple[EventRow, set[str]]]] = {}  # with their nodes
    for event in sorted(events, key=lambda event: event.position):
        if event.kind != "track" or event.camera not in pages[event.node].shared:
            kept.append(event)
            continue

        tracks = recent.setdefault((event.camera, event.app), [])
        tracks[:] = [one for one in tracks if event.start_us - one[0].start_us < _HANDOVER_US]
        for track, nodes in tracks:
            if event.node not in nodes and event.start_us < track.end_us:
                nodes.add(event.node)
                break
        else:
            tracks.append((event, {event.node}))
            kept.append(event)
    return kept


def _cameras(pages: Mapping[str, NodeEvents]) -> list[dict[str, object]]:
    """Lists the cameras of all nodes, and a shared one once."""
    cameras: dict[tuple[str, str], dict[str, object]] = {}
    for node, page in pages.items():
        for name, title in (page.cameras or {}).items():
            is_shared = name in page.shared
            key = name, "" if is_shared else node
            camera = cameras.setdefault(key, {"node": node, "name": name, "title": title})
            camera["place"] = camera.get("place") or (page.places or {}).get(name, "")
            camera["is_shared"] = is_shared
    return list(cameras.values())
