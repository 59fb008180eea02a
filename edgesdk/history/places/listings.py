"""Decides which lines and zones count for a place at which times, after any edits of it. Pure.

A line that replaces another one continues the same *door*. It also counts before that edit, but
only where its predecessors were not analysed. Zones are treated alike. Times are UTC microseconds.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

import msgspec

from edgesdk.config import DoorConfig, PlaceConfig, PlaceZoneConfig
from edgesdk.history.counts.logs import HOUR_US
from edgesdk.history.places.logs import CounterHistory, PlaceCounter, history_without

_FOREVER_US = 1 << 62
_UNDO_US = 24 * HOUR_US  # an edit that is taken back later was no mistake


class PlaceDefinition(msgspec.Struct, frozen=True):
    """Holds one version of a place, with a counter for each of its doors or zones."""

    place: PlaceConfig
    counters: list[PlaceCounter]
    time_zone: str


@dataclass
class Listing:
    """Describes a *counter* that a place has listed from *added_us* up to *until_us*.

    Attributes:
        door: A number that it shares with the listings that it has replaced.
        since_us: Its results count from this time on, which may precede *added_us*.
        previous: The place's counters before it was added; none if it took another's place.
        area: Zones with the same one give their maximum.
    """

    counter: PlaceCounter
    door: int
    added_us: int
    since_us: int
    previous: Collection[PlaceCounter]
    until_us: int = _FOREVER_US
    inward: str = "in"
    area: str | int = ""

    @property
    def is_current(self) -> bool:
        return self.until_us == _FOREVER_US


CountedPart = tuple[Listing, CounterHistory]


def listings_of(versions: Iterable[tuple[int, PlaceDefinition]], created_us: int) -> list[Listing]:
    """Returns the listings of a place's *versions*, each of which comes with its start.

    The first one starts at 0. It was defined at *created_us*, which is 0 if that is unknown.
    Where two listings of a door were analysed at once, the earlier one in the result counts.
    """
    listings: list[Listing] = []
    previous: list[PlaceCounter] = []
    since_us = 0
    for start_us, definition in versions:
        place = definition.place
        counters = definition.counters
        _end_listings(listings, counters, start_us)

        if place.doors:
            since_us = 0
        elif previous and previous[0].kind == "line":  # zones would hide the doors' occupancy
            since_us = start_us

        added = [counter for counter in dict.fromkeys(counters) if counter not in previous]
        predecessors = _predecessors(listings, added, start_us)
        for counter in added:
            replaced = predecessors.get(counter)
            door = len(listings) if replaced is None else replaced.door
            is_exchange = replaced is not None and replaced.until_us == start_us
            listing = Listing(counter, door, start_us, since_us, () if is_exchange else previous)
            if replaced and not replaced.counter.node and _is_same(replaced.counter, counter):
                # The door may have mixed several nodes' cameras, of which one is now chosen.
                listings.insert(listings.index(replaced), replace(replaced, counter=counter))
            if replaced:
                _correct_new_door(listings, listing, created_us)
            listings.append(listing)

        entries: list[DoorConfig | PlaceZoneConfig] = [*place.doors, *place.zones]
        for counter, entry in zip(counters, entries, strict=True):
            _apply_settings(listings, counter, entry)
        previous = counters
    return listings


def _end_listings(
    listings: Iterable[Listing], remaining: Sequence[PlaceCounter], time_us: int
) -> None:
    """Ends all but the *remaining* ones. A door added by mistake loses its earlier results."""
    for listing in listings:
        if listing.is_current and listing.counter not in remaining:
            listing.until_us = time_us
            is_undone = all(counter in listing.previous for counter in remaining)
            if is_undone and time_us - listing.added_us < _UNDO_US:
                listing.since_us = listing.added_us


def _correct_new_door(listings: list[Listing], successor: Listing, created_us: int) -> None:
    """Takes a door that is replaced within a day for a mistake. Its *successor* then comes first
    for the time before the place had that door."""
    first = next(listing for listing in listings if listing.door == successor.door)
    listed_us = max(first.added_us, created_us)
    if successor.added_us - listed_us < _UNDO_US:
        earlier_part = replace(successor, added_us=listed_us, until_us=listed_us)
        listings.insert(listings.index(first), earlier_part)


def _predecessors(
    listings: Sequence[Listing], added: Sequence[PlaceCounter], time_us: int
) -> dict[PlaceCounter, Listing]:
    """Returns the listing that each counter *added* at *time_us* replaces, if there is one."""
    candidates = []
    for listing in listings:
        for counter in added:
            is_same_camera = listing.counter.camera == counter.camera
            is_same_edit = listing.until_us == time_us
            if listing.counter.kind == counter.kind and (is_same_camera or is_same_edit):
                likeness = (
                    _is_same(listing.counter, counter),
                    is_same_camera,
                    listing.counter.node == counter.node,
                    listing.counter.name == counter.name,
                    listing.until_us,
                )
                candidates.append((likeness, counter, listing))
    candidates.sort(key=lambda candidate: candidate[0], reverse=True)

    predecessors = {}
    occupied_doors = {listing.door for listing in listings if listing.is_current}
    for _, counter, listing in candidates:
        if counter not in predecessors and listing.door not in occupied_doors:
            predecessors[counter] = listing
            occupied_doors.add(listing.door)
    return predecessors


def _apply_settings(
    listings: Sequence[Listing], counter: PlaceCounter, entry: DoorConfig | PlaceZoneConfig
) -> None:
    """Takes a changed direction or area for a correction, which applies to stored results too."""
    for listing in listings:
        if not _is_same(listing.counter, counter):
            continue
        if isinstance(entry, DoorConfig):
            listing.inward = entry.inward
            continue

        old_area = listing.area
        listing.area = entry.area or listing.door
        for former in listings:
            if not former.is_current and former.area == old_area:
                former.area = listing.area


def _is_same(first: PlaceCounter, second: PlaceCounter) -> bool:
    """Returns whether two counters may name one line or zone."""
    may_share_node = first.node == second.node or not first.node or not second.node
    is_namesake = msgspec.structs.replace(first, node=second.node) == second
    return may_share_node and is_namesake


def counted_parts(
    listings: Iterable[Listing], histories: Mapping[PlaceCounter, CounterHistory]
) -> list[CountedPart]:
    """Returns each of the *listings* with the part of its history that counts for the place."""
    parts: list[CountedPart] = []
    for listing in listings:
        excluded = [(0, listing.since_us), (listing.until_us, _FOREVER_US)]
        for other, part in parts:
            if other.door == listing.door or _is_same(other.counter, listing.counter):
                excluded += [(first_us, last_us + 1) for first_us, last_us in part.spans()]

        history = histories[listing.counter]
        for span in excluded:
            history = history_without(history, listing.counter.kind, span)
        parts.append((listing, history))
    return parts
