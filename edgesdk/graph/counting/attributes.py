"""Gives counted objects the attributes of their tracks, also those that settle afterwards. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from edgesdk.graph.events import ATTRIBUTES, MAX_FIELDS, valid_attributes
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.state import TrackMemory, track_ids
from edgesdk.support.time_units import MINUTE, SECOND
from edgesdk.values import Detections, Measurement

SETTLED = "settled"
"""The field in which a counter lists the attributes that have settled after it counted."""
MAX_DELAY_NS = 10 * MINUTE
COUNTED_FIELDS = "crossings", "entries", "events"

_STAY_FIELDS = "exits", "unmeasured"
_MAX_COUNTED_PER_TRACK = 100


@dataclass(slots=True)
class _Counted:
    """Holds a crossing, an entry or an event, with the *attributes* that were reported for it."""

    subject: dict[str, Any]
    utc_ns: int
    attributes: dict[str, str]


@dataclass(slots=True)
class _Track:
    attributes: dict[str, str] = field(default_factory=dict)
    counted: deque[_Counted] = field(default_factory=lambda: deque(maxlen=_MAX_COUNTED_PER_TRACK))


class CountedAttributes:
    """Follows one counter. A track keeps the first value of each attribute, so that no count has
    to be taken back."""

    def __init__(self) -> None:
        self._memory: TrackMemory[_Track] = TrackMemory(_Track)

    def added_to(
        self, value: Measurement, sources: Sequence[Detections], info: FrameInfo
    ) -> Measurement:
        """Returns the counter's *value* for a frame whose *sources* have the column ``attributes``.

        Each item of ``settled`` has the ``tracks``, ``label`` and ``direction`` of what was counted
        ``seconds`` ago, and its new ``attributes``.
        """
        settled = []
        given: dict[int, object] = {}
        for tracks in sources:
            given |= zip(track_ids(tracks), tracks.attributes[ATTRIBUTES], strict=False)
        for sighting in self._memory.observe(given, info.capture_mono_ns):
            track, attributes = sighting.entry, given[sighting.track]
            has_changed = (
                isinstance(attributes, dict) and not attributes.keys() <= track.attributes.keys()
            )
            if has_changed and (new := _lacking(attributes, track.attributes)):
                track.attributes |= new
                settled += _settle(track, info.capture_utc_ns)

        fields = dict(value.fields)
        for name in fields.keys() & {*COUNTED_FIELDS, *_STAY_FIELDS}:
            counted_ns = info.capture_utc_ns if name in COUNTED_FIELDS else None
            fields[name] = [self._completed(item, counted_ns) for item in fields[name]]
        if settled:
            fields[SETTLED] = settled
        return Measurement(value.kind, fields)

    def _completed(self, item: dict[str, Any], counted_ns: int | None) -> dict[str, Any]:
        """Returns *item* with its attributes. Of several tracks, the first that has one counts."""
        ids = item["tracks"] if "tracks" in item else [item["track_id"]]
        tracks = [self._memory[track] for track in ids if track in self._memory]
        attributes = dict(item.get(ATTRIBUTES, {}))
        for track in tracks:
            attributes |= _lacking(track.attributes, attributes)

        if counted_ns is not None:
            subject = {"tracks": ids, "label": item["label"], "direction": item.get("direction")}
            counted = _Counted(subject, counted_ns, dict(attributes))
            for track in tracks:
                track.counted.append(counted)
        return {**item, ATTRIBUTES: attributes}


def _settle(track: _Track, now_ns: int) -> list[dict[str, Any]]:
    """Returns the items of ``settled`` for what *track* has taken part in."""
    items = []
    for counted in track.counted:
        delay_ns = max(now_ns - counted.utc_ns, 0)
        if delay_ns <= MAX_DELAY_NS and (new := _lacking(track.attributes, counted.attributes)):
            counted.attributes |= new
            items.append({**counted.subject, "seconds": delay_ns / SECOND, ATTRIBUTES: new})
    return items


def _lacking(given: Any, known: dict[str, str]) -> dict[str, str]:
    """Returns those of the *given* attributes that are not *known*, as far as there is room."""
    new = [item for item in valid_attributes(given).items() if item[0] not in known]
    return dict(new[: MAX_FIELDS - len(known)])
