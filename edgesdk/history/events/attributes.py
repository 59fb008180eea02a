"""Reads the attributes that counters have reported, at once or after they have counted, and
what they have left out because their condition was unknown. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Any

import msgspec

from edgesdk.graph.events import valid_attributes
from edgesdk.history.events.summary import Attribution

_Track = Annotated[int, msgspec.Meta(ge=-(1 << 62), le=1 << 62)]


class _Item(msgspec.Struct, gc=False):
    label: str
    track_id: _Track = 0
    tracks: tuple[_Track, ...] | None = None
    direction: str | None = None
    attributes: Any = None
    seconds: Annotated[float, msgspec.Meta(ge=0, le=1e6)] = 0.0


class _Counter(msgspec.Struct, gc=False):
    crossings: list[_Item] | None = None
    entries: list[_Item] | None = None
    events: list[_Item] | None = None
    settled: list[_Item] | None = None
    unknown: list[_Item] | None = None


_COUNTER = msgspec.json.Decoder(_Counter)


def attributions_in(time_us: int, output: str, data: msgspec.Raw | str) -> Iterator[Attribution]:
    """Yields the attributions in the JSON *data* of a counter's result at *time_us*."""
    try:
        counter = _COUNTER.decode(data)
    except msgspec.DecodeError:  # a custom operator's, with another shape
        return
    for items in (counter.crossings, counter.entries, counter.events, counter.settled):
        for item in items or ():
            if attributes := valid_attributes(item.attributes):
                counted_us = time_us - round(item.seconds * 1e6)
                tracks = (item.track_id,) if item.tracks is None else item.tracks
                direction = item.direction or "in"
                yield Attribution(
                    time_us, counted_us, output, tracks, item.label, direction, attributes
                )
    for item in counter.unknown or ():
        direction = item.direction or "in"
        yield Attribution(time_us, time_us, output, (item.track_id,), item.label, direction, {})
