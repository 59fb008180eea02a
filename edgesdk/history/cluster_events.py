"""Merges the nodes' pages of events into one. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from edgesdk.history.operations import NodeEvents


def merge_events(
    pages: Mapping[str, NodeEvents], absent: Mapping[str, str], limit: int, own: str
) -> dict[str, Any]:
    """Returns the newest *limit* events of *pages*, which are by node, as the web UI shows them.

    *absent* has the reason for each node that did not answer, and *own* is this node's name.
    """
    # Below the position at which one node stopped, the others' events may have gaps between them.
    after = max((page.next for page in pages.values() if page.next), default=None)
    events = []
    for node, page in pages.items():
        for event in page.events:
            event.node = node  # a peer cannot speak for another
            if after is None or event.position >= after:
                events.append(event)
    events.sort(key=lambda event: event.position, reverse=True)
    if len(events) > limit:
        del events[limit:]
        after = events[-1].position
    return {
        "node": own,
        "events": events,
        "next": after and f"{after[0]}:{after[1]}",
        "labels": sorted({label for page in pages.values() for label in page.labels}),
        "zones": sorted({zone for page in pages.values() for zone in page.zones or ()}),
        "cameras": [
            {"node": node, "name": name, "title": title}
            for node, page in pages.items()
            for name, title in (page.cameras or {}).items()
        ],
        "nodes": sorted(node for node, page in pages.items() if page.cameras is not None),
        "absent": absent,
        "notes": [
            f"{node}: {note[:500]}" for node, page in pages.items() for note in page.notes[:5]
        ],
    }
