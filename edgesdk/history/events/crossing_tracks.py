"""Finds the track of a line crossing, whose identity the crossing shares. Pure.

A crossing stores none itself, because its track may be identified or corrected afterwards.
"""

from __future__ import annotations

from collections.abc import Iterable

from edgesdk.history.events.summary import HIDDEN_US, StoredEvent


class CrossingTracks:
    """Looks tracks up among the *events* of one application on one camera."""

    def __init__(self, events: Iterable[StoredEvent]) -> None:
        self._by_id: dict[int, list[StoredEvent]] = {}
        for event in events:
            if not event.crossing:
                self._by_id.setdefault(event.track, []).append(event)

    def track_of(self, event: StoredEvent) -> StoredEvent | None:
        """Returns None unless *event* is a crossing that exactly one track can have made."""
        if event.kind != "crossing":
            return None

        hidden_us = 0 if event.box else HIDDEN_US  # without a box, its track was out of view
        candidates = []
        for track in self._by_id.get(event.track, ()):
            is_current = track.start_us <= event.start_us <= track.end_us + hidden_us
            if is_current and event.label in track.votes:
                candidates.append(track)
        return candidates[0] if len(candidates) == 1 else None
