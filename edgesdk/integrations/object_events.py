"""Turns results into events: one for each object, not for each frame. No I/O."""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from itertools import zip_longest
from typing import TYPE_CHECKING, Any, NamedTuple

from edgesdk.graph.events import ATTRIBUTES, valid_attributes
from edgesdk.graph.operators import kinds_counting
from edgesdk.graph.operators.track_context import NO_CONTEXT, TrackContext, TrackMotion
from edgesdk.support.speeds import SpeedUnit, in_unit
from edgesdk.values import Detections, Measurement

if TYPE_CHECKING:
    from edgesdk.graph.plan import PlannedOperator
    from edgesdk.runtime.delivery.results import ResultOrigin
    from edgesdk.runtime.pipeline.camera import CameraFeed
    from edgesdk.runtime.pipeline.stages import Stage

EVENT_TYPES = ("appeared", "entered", "crossed", "reported")
_ZONE_KINDS = kinds_counting("zone")
_MAX_REMEMBERED = 10_000
_NO_TRACKS = Detections.empty()

TrackKey = tuple[Hashable, int]
"""A tracker, and one of its ids."""


class _Crossing(NamedTuple):
    """Identifies a crossing. The line's *totals* tell it from the same track's next one."""

    line: str
    operator_key: Hashable
    totals: tuple[int, int]
    direction: str


_Candidate = tuple[_Crossing | str | None, int, dict[str, Any]]
"""An event's place (a crossing, a zone's name, or None for the view), track id and attributes."""


class ObjectEvent(NamedTuple):
    """Holds the *attributes* that Home Assistant receives, and the object's *box* in pixels if it
    is visible. An application's own event has the *other_tracks* and their *other_boxes*. The
    attribute ``speed`` is in metres per second. An object *was_there* if a restart, a failover or a
    pan has brought it into view. It *is_repeat* if another application has reported it."""

    attributes: dict[str, Any]
    box: list[float] | None
    track: TrackKey
    was_there: bool = False
    other_tracks: Sequence[TrackKey] = ()
    other_boxes: Sequence[list[float] | None] = ()
    is_repeat: bool = False

    @property
    def boxes(self) -> list[list[float] | None]:
        return [self.box, *self.other_boxes]

    def attributes_in(self, unit: SpeedUnit) -> dict[str, Any]:
        """Returns its attributes with the ``speed`` in *unit*, and with ``speed_unit``."""
        speed = self.attributes["speed"]
        if speed is None:
            return self.attributes | {"speed_unit": None}
        return self.attributes | {"speed": in_unit(speed, unit), "speed_unit": unit}


class TrackTraits(NamedTuple):
    """Holds a track's *attributes*, and the *labels* that custom operators have given it in
    place of its *tracker_label*."""

    tracker_label: str
    labels: list[str]
    attributes: dict[str, str]


class NodeObjectEvents:
    """Remembers what has been reported for each camera. Not thread-safe.

    *feed_of* returns a camera's feed, which is a new one whenever the camera has moved here.
    """

    def __init__(self, feed_of: Callable[[str], CameraFeed | None]) -> None:
        self._feed_of = feed_of
        self._seen_feeds: weakref.WeakSet[CameraFeed] = weakref.WeakSet()
        self._cameras: defaultdict[str, ObjectEvents] = defaultdict(ObjectEvents)

    def update(
        self,
        app: str,
        camera: str,
        origin: ResultOrigin,
        outputs: Mapping[str, Any],
        on_stay: Callable[[ObjectEvent], None] | None = None,
    ) -> list[ObjectEvent]:
        """Returns the new events in a result; see :meth:`ObjectEvents.update`."""
        feed = self._feed_of(camera)
        if feed is not None and feed not in self._seen_feeds:
            self._seen_feeds.add(feed)
            self._cameras[camera] = ObjectEvents(is_continued=feed.has_predecessor)
        return self._cameras[camera].update(app, origin, outputs, on_stay)


class ObjectEvents:
    """Remembers what has been reported for the tracks of one camera. Not thread-safe.

    If the camera *is_continued* from another node, the first result's objects are known already.
    """

    def __init__(self, *, is_continued: bool = False) -> None:
        self._is_continued = is_continued
        self._started_apps: set[str] = set()
        # The applications that have reported each event. The one seen longest ago comes first.
        self._reported: dict[Hashable, set[str]] = {}

    def update(
        self,
        app: str,
        origin: ResultOrigin,
        outputs: Mapping[str, Any],
        on_stay: Callable[[ObjectEvent], None] | None = None,
    ) -> list[ObjectEvent]:
        """Returns the new events in a result of *app* with these *outputs*. Of applications that
        share a tracker, and a zone or line of the same name, all but the first report repeats.

        *on_stay* gets the event ``entered`` of each visible object in a zone, new or not.
        """
        events = []
        are_known = self._is_continued and app not in self._started_apps
        self._started_apps.add(app)

        stages = {stage.index: stage for stage in origin.stages}
        operators = {index: stage.planned for index, stage in stages.items()}
        for output, index in origin.outputs.items():
            if index in operators and operators[index].counts == "events":
                key: Hashable = _identity(stages[index]), output, origin.frame
                if outputs[output].fields["events"]:
                    tracker = _tracker_of(operators[index].inputs[-1], stages, origin)
                    for event in _own_events(app, output, outputs[output], tracker):
                        events.append(event._replace(is_repeat=key in self._reported))
                    self._remember(key, app)
                continue

            tracked = _tracked_inputs(index, operators, origin)
            if not tracked:
                continue

            tracker = _identity(stages[tracked[-1]])
            tracks = origin.values[tracked[0]]
            value = origin.values[index]
            rows = {track: row for row, track in enumerate(tracks.track_ids.tolist())}
            candidates = _candidates(output, operators[index], value, outputs, rows)
            context = origin.contexts.get(tracked[-1], NO_CONTEXT)
            for place, track, details in candidates + _of_riders(candidates, tracks, context):
                usual_motion = TrackMotion.CARRIED if origin.view_moves else TrackMotion.OWN
                motion = context.motions.get(track, usual_motion)
                if motion is TrackMotion.UNKNOWN and not are_known:
                    continue

                # What a pan or a restart brings into view has not arrived.
                was_there = (
                    motion is TrackMotion.CARRIED or are_known or track in context.resting_ids
                )
                is_suspended = was_there and not isinstance(place, _Crossing)
                key = tracker, place, track
                if app not in self._reported.get(key, ()) and not is_suspended:
                    event = _event(app, tracks, (tracker, track), rows.get(track), details)
                    events.append(event._replace(is_repeat=key in self._reported))
                self._remember(key, app)

                if on_stay is not None and "zone" in details and track in rows:
                    stay = _event(app, tracks, (tracker, track), rows[track], details)
                    estimate = context.estimates.get(track)
                    if estimate is not None and estimate.row_label == stay.attributes["class"]:
                        stay.attributes["class"] = estimate.label  # one frame's may be wrong
                    on_stay(stay._replace(was_there=was_there))
        return events

    def _remember(self, key: Hashable, app: str) -> None:
        apps = self._reported.pop(key, set())  # so that it moves to the end
        apps.add(app)
        self._reported[key] = apps
        if len(self._reported) > _MAX_REMEMBERED:
            del self._reported[next(iter(self._reported))]


def _candidates(
    output: str,
    operator: PlannedOperator,
    value: Any,
    outputs: Mapping[str, Any],
    tracks: Iterable[int],
) -> list[_Candidate]:
    """Returns the events that one output shows, whether or not they have been reported."""
    candidates: list[_Candidate] = [(None, track, {"event_type": "appeared"}) for track in tracks]

    if operator.is_zone:
        classes = {entry["track_id"]: entry["label"] for entry in value.fields.get("entries", ())}
        for track, seconds in seconds_inside(value.fields).items():
            details = {"event_type": "entered", "zone": output, "seconds": seconds or 0.0}
            if track in classes:
                details["class"] = classes[track]
            candidates.append((output, track, details))
    elif operator.counts == "line":
        totals = value.fields["in"], value.fields["out"]
        for crossing in outputs[output].fields["crossings"]:
            place = _Crossing(output, operator.key, totals, crossing["direction"])
            details = {"event_type": "crossed", "line": output, "direction": place.direction}
            details |= {"origin": crossing["origin"], "speed": crossing.get("speed")}
            candidates.append((place, crossing["track_id"], details | {"class": crossing["label"]}))
    return candidates


def _own_events(app: str, output: str, value: Measurement, tracker: Hashable) -> list[ObjectEvent]:
    events = []
    for item in value.fields["events"]:
        first, *others = [(tracker, track) for track in item["tracks"] or [0]]
        details = {
            "event_type": "reported",
            "class": item["label"],
            "output": output,
            "track_id": first[1] if item["tracks"] else None,
            **{key: item[key] for key in ("tracks", "fields", ATTRIBUTES)},
        }
        event = _event(app, _NO_TRACKS, first, None, details)
        events.append(event._replace(other_tracks=others, other_boxes=item["boxes"]))
    return events


def _of_riders(
    candidates: list[_Candidate], tracks: Detections, context: TrackContext
) -> list[_Candidate]:
    """Repeats the *candidates* of vehicles for their riders. Counters leave those out, but an alarm
    about people must not."""
    if not context.vehicles:
        return []

    repeated = []
    for rider in context.estimates_of(tracks):
        vehicle = context.vehicles.get(rider.track)
        for place, track, details in candidates:
            if vehicle is not None and track == vehicle.track:
                repeated.append((place, rider.track, details | {"class": rider.label}))
    return repeated


def _identity(tracker: Stage) -> Hashable:
    """Returns what tells the ids of *tracker* from all others.

    That is its state: after a reload, a tracker with equal settings may count from 1 again.
    """
    try:
        reference = weakref.ref(tracker.step)
        hash(reference)
    except TypeError:  # a custom operator's state may allow neither
        return tracker.planned.key
    return reference


def _tracker_of(index: int, stages: Mapping[int, Stage], origin: ResultOrigin) -> Hashable:
    """Returns the identity of the first operator that gave the ids in the value of *index*."""
    tracked = _tracked_inputs(index, {one: stages[one].planned for one in stages}, origin)
    return _identity(stages[tracked[-1]]) if tracked else None


def tracks_in(
    origin: ResultOrigin, app: str
) -> tuple[dict[TrackKey, list[float]], dict[TrackKey, TrackTraits]]:
    """Returns the box of each track that *app* has in a frame, and the traits of those with any."""
    stages = {stage.index: stage for stage in origin.stages if app in stage.planned.applications}
    boxes: dict[TrackKey, list[float]] = {}
    first_labels: dict[TrackKey, str] = {}
    traits: dict[TrackKey, TrackTraits] = {}

    def traits_of(key: TrackKey) -> TrackTraits:
        return traits.setdefault(key, TrackTraits(first_labels.get(key, ""), [], {}))

    for index, stage in stages.items():
        tracks = origin.values.get(index)
        if not isinstance(tracks, Detections) or tracks.track_ids is None or not len(tracks):
            continue
        tracker = _tracker_of(index, stages, origin)
        keys = [(tracker, track) for track in tracks.track_ids.tolist()]
        for key, box in zip(keys, tracks.boxes.tolist(), strict=True):
            boxes.setdefault(key, box)
        for key, label in zip(keys, tracks.labels, strict=False):
            if first_labels.setdefault(key, label) != label and stage.own:
                traits_of(key).labels.append(label)
        for key, attributes in zip(keys, tracks.attributes.get(ATTRIBUTES, ()), strict=False):
            traits_of(key).attributes.update(valid_attributes(attributes))
    return boxes, traits


def seconds_inside(fields: Any) -> dict[int, float | None]:
    """Returns the stay so far of each track in the fields of a zone's counter. It is None at an
    assumed frame rate."""
    if "inside" in fields:
        return dict(zip_longest(fields["inside"], fields.get("stays", ())))
    return {stay["track_id"]: stay["seconds"] for stay in fields["tracks"]}


def ended_stays(outputs: Mapping[str, Any]) -> set[tuple[int, str]]:
    """Returns the track and the zone of each stay that ends with a frame's *outputs*."""
    ended = set()
    for name, value in outputs.items():
        if isinstance(value, Measurement) and value.kind in _ZONE_KINDS:
            for stay in (*value.fields.get("exits", ()), *value.fields.get("unmeasured", ())):
                ended.add((stay["track_id"], name))
    return ended


def _tracked_inputs(
    index: int, operators: dict[int, PlannedOperator], origin: ResultOrigin
) -> list[int]:
    """Returns the operators that gave tracks, from the output *index* back to the tracker."""
    tracked = []
    while index in operators:
        value = origin.values.get(index)
        if isinstance(value, Detections) and value.track_ids is not None:
            tracked.append(index)
        inputs = [i for i in operators[index].inputs if i in operators]
        index = next((i for i in inputs if operators[i].gives != "frames"), -1)
    return tracked


def _event(
    app: str, tracks: Detections, track: TrackKey, row: int | None, details: dict[str, Any]
) -> ObjectEvent:
    # Every event has every attribute, so that templates need no guards.
    attributes: dict[str, Any] = {
        "class": None if row is None else tracks.labels[row],
        "zone": None,
        "line": None,
        "direction": None,
        "origin": None,
        "speed": None,
        "seconds": None,
        "track_id": track[1],
        "application": app,
        "output": None,
        "tracks": [track[1]],
        "fields": {},
        ATTRIBUTES: {},
    }
    if row is not None and ATTRIBUTES in tracks.attributes:
        attributes[ATTRIBUTES] = valid_attributes(tracks.attributes[ATTRIBUTES][row])
    box = None if row is None else tracks.boxes[row].tolist()
    return ObjectEvent(attributes | details, box, track)
