"""Decodes the parts of stored results that events and overlays need into columns."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated, Any, TypeVar

import msgspec
import numpy as np

from edgesdk.errors import HistoryError
from edgesdk.graph.events import FieldValue, valid_attributes
from edgesdk.graph.operators import EVENT_COUNT, kinds_counting
from edgesdk.history.events.attributes import attributions_in
from edgesdk.history.events.summary import (
    Attribution,
    Box,
    Column,
    CounterKind,
    Measured,
    Mention,
    OwnEvent,
    ResultColumns,
    Sightings,
)
from edgesdk.history.events.zones import TrackerOutputs, ZoneExit, ZoneReport, zone_visits
from edgesdk.support.child import Child, ChildFailure, ChildTimeout

T = TypeVar("T")

_Number = Annotated[int, msgspec.Meta(ge=-(1 << 62), le=1 << 62)]
Totals = dict[tuple[str, CounterKind], Column]
_TIMEOUT_S = 60.0
# glibc would otherwise return each hour's arrays to the kernel, and fault them in for the next.
_KEEP_HEAP = {"MALLOC_TOP_PAD_": str(16 << 20)}
FRAME_FIELD_COUNT = 7  # the first fields of ResultColumns, which have one number per frame
ZONE_KINDS = kinds_counting("zone")
_COUNTED_ZONE = "zone_count"
HAS_ATTRIBUTES = r'"attributes":\s*\{\s*"|"unknown":\s*\[\s*\{'
"""Matches the JSON of a counter's result that has any attribution."""
_ATTRIBUTES = re.compile(HAS_ATTRIBUTES.encode())


class StoredItem(msgspec.Struct, gc=False):
    """Holds a detection. *box* is None for the items of a classification."""

    box: Box | None = None
    score: float = 0.0
    label: str = ""
    track_id: _Number | None = None
    identity: Any = None  # a custom attribute of that name may have any type
    attributes: Any = None  # likewise


class _Crossing(msgspec.Struct, gc=False):
    track_id: _Number
    label: str
    direction: str
    origin: Any = msgspec.UNSET  # a custom field of either name may have any type
    speed: Any = None
    attributes: Any = None


class _Event(msgspec.Struct, gc=False):
    label: str
    tracks: tuple[_Number, ...]
    fields: dict[str, FieldValue]
    attributes: Any
    boxes: tuple[Box, ...]


class StoredOutput(msgspec.Struct, gc=False):
    """Holds the fields of detections and of the counters other than zones.

    In a packed file, an output that has changed its kind has null for the other kind's fields.
    """

    type: Any = None
    items: list[StoredItem] | None = None
    new: list[_Number] | None = None
    total: _Number | None = None
    crossed: list[_Number] | None = None
    crossings: list[_Crossing] | None = None
    events: Any = None  # a custom measurement may have a field of that name
    came_in: _Number | None = msgspec.field(default=None, name="in")
    went_out: _Number | None = msgspec.field(default=None, name="out")


class _DwellTime(msgspec.Struct, gc=False):
    track_id: _Number
    seconds: float


class _Entry(msgspec.Struct, gc=False):
    track_id: _Number
    label: str


class _ZoneOutput(msgspec.Struct, gc=False):
    type: str
    now: _Number
    entries: list[_Entry] | None = None
    total: int | None = None
    inside: list[_Number] | None = None
    tracks: list[_DwellTime] | None = None
    stays: Any = None
    exits: Any = None
    unmeasured: Any = None


class StoredTime(msgspec.Struct, gc=False):
    """Holds when the frame of a result was captured."""

    utc_ns: _Number


class ResultLine(msgspec.Struct, gc=False):
    """Holds a stored result, with its outputs still encoded."""

    captured: StoredTime
    incarnation: _Number = 0
    sequence: _Number = 0
    width: _Number = 0
    height: _Number = 0
    state: str = "ok"
    reason: str | None = None
    outputs: dict[str, msgspec.Raw] | None = None
    trackers: Sequence[TrackerOutputs] = ()
    counts_unreliable: bool = False

    def decoded_outputs(self) -> Iterator[tuple[str, StoredOutput]]:
        """Yields the outputs by name, without those that custom operators gave another shape."""
        for name, data in (self.outputs or {}).items():
            try:
                yield name, OUTPUT_DECODER.decode(data)
            except msgspec.DecodeError:  # noqa: PERF203
                continue


_LINE = msgspec.json.Decoder(ResultLine)
OUTPUT_DECODER = msgspec.json.Decoder(StoredOutput)
_ZONE = msgspec.json.Decoder(_ZoneOutput)
_STAYS = list[Measured]
_EXITS = list[ZoneExit]


def decode_lines(lines: Iterable[bytes]) -> Iterator[ResultLine]:
    """Yields the results in JSON *lines*, and skips those that a crash has torn."""
    for line in lines:
        try:
            yield _LINE.decode(line)
        except (msgspec.DecodeError, ValueError, RecursionError):  # noqa: PERF203
            continue


def columns_of(results: Iterable[ResultLine]) -> ResultColumns:
    """Returns the columns of the *results* that have outputs."""
    ordered = [result for result in results if result.outputs]
    ordered.sort(key=lambda result: result.captured.utc_ns)

    builder = _ColumnBuilder(len(ordered))
    for result in ordered:
        builder.add(result)
    return builder.columns()


class _ColumnBuilder:
    """Collects the columns of *frame_count* results, which are added in order."""

    def __init__(self, frame_count: int) -> None:
        self._frames: list[tuple[int, ...]] = []
        self._tracks: dict[str, list[tuple[int, StoredItem]]] = {}
        self._lines: dict[str, Column] = defaultdict(lambda: np.zeros((frame_count, 2), np.int64))
        self._totals: Totals = defaultdict(lambda: np.full(frame_count, -1, np.int64))
        self._mentions: list[Mention] = []
        self._reports: list[ZoneReport] = []
        self._unreliable_frames: list[int] = []
        self._attributions: list[Attribution] = []

    def add(self, result: ResultLine) -> None:
        frame = len(self._frames)
        object_count = 0
        sum_of_totals = 0
        utc_us = result.captured.utc_ns // 1000
        for name, output in result.decoded_outputs():
            if output.items is None and result.outputs and _ATTRIBUTES.search(result.outputs[name]):
                self._attributions += attributions_in(utc_us, name, result.outputs[name])

            if output.items and output.items[0].box:  # detections
                object_count = max(object_count, len(output.items))
                tracked = [item for item in output.items if item.track_id is not None and item.box]
                self._tracks.setdefault(name, []).extend((frame, item) for item in tracked)
            elif output.new is not None:  # count
                sum_of_totals += output.total or 0
                self._mentions += [Mention(frame, name, track, False) for track in output.new]
            elif output.crossed is not None:  # line_count
                in_and_out = output.came_in or 0, output.went_out or 0
                sum_of_totals += sum(in_and_out)
                self._lines[name][frame] = in_and_out
                self._totals[name, "line"][frame] = sum(in_and_out)
                self._mentions += crossing_mentions(frame, name, output)
            elif output.type == EVENT_COUNT:
                self._totals[name, "events"][frame] = output.total or 0
                self._mentions += event_mentions(frame, name, output)
            elif output.items is None and result.outputs:  # perhaps a zone
                if output.type == _COUNTED_ZONE:
                    self._totals[name, "zone"][frame] = output.total or 0
                self._reports += zone_reports(frame, name, result.outputs[name], result.trackers)

        if result.counts_unreliable:
            self._unreliable_frames.append(frame)
        facts = result.incarnation, result.sequence, result.width, result.height
        self._frames.append((utc_us, *facts, object_count, sum_of_totals % (1 << 62)))

    def columns(self) -> ResultColumns:
        table = np.array(self._frames, np.int64).reshape(-1, FRAME_FIELD_COUNT).T
        sightings = {name: _sightings(rows) for name, rows in self._tracks.items() if rows}
        counters = dict(self._lines), self._mentions, dict(self._totals), self._unreliable_frames
        return with_visits((*table, sightings, *counters, self._reports, self._attributions))


def with_visits(fields: tuple[Any, ...]) -> ResultColumns:
    """Returns the columns that have all *fields* but ``visits``."""
    columns = ResultColumns(*fields)
    occupied = [report for report in columns.zones if report.now > 0]
    return columns._replace(visits=zone_visits(columns, occupied))


def crossing_mentions(frame: int, name: str, output: StoredOutput) -> list[Mention]:
    if not output.crossings:
        return [Mention(frame, name, track, True) for track in output.crossed or ()]
    mentions = []
    for crossing in output.crossings:
        origin = "" if crossing.origin is None else _valid(crossing.origin, str)
        values = crossing.direction, crossing.label, origin, _valid(crossing.speed, Measured)
        attributes = valid_attributes(crossing.attributes)
        mentions.append(Mention(frame, name, crossing.track_id, True, *values, attributes))
    return mentions


def event_mentions(frame: int, name: str, output: StoredOutput) -> list[Mention]:
    mentions = []
    for number, event in enumerate(_valid(output.events, list[_Event]) or ()):
        own = OwnEvent(number, event.tracks, event.fields, event.boxes)
        mention = Mention(frame, name, next(iter(event.tracks), 0), True, "in", event.label)
        mentions.append(mention._replace(attributes=valid_attributes(event.attributes), own=own))
    return mentions


def _valid(value: Any, kind: Any) -> Any:
    """Returns *value* as *kind*; None if it has another type."""
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError:
        return None


def zone_reports(
    frame: int, name: str, data: msgspec.Raw | str, trackers: Sequence[TrackerOutputs]
) -> Iterator[ZoneReport]:
    """Yields the report of the output *name*, if it counts in a zone."""
    try:
        zone = _ZONE.decode(data)
    except msgspec.DecodeError:
        return
    has_objects = zone.now > 0 or zone.entries or zone.exits or zone.unmeasured
    if zone.type not in ZONE_KINDS or not has_objects:
        return

    tracker = next((tracker for tracker in trackers if name in tracker.outputs), None)
    dwell_times = zone.tracks or []
    tracks = [dwell_time.track_id for dwell_time in dwell_times] if dwell_times else zone.inside
    seconds = [dwell_time.seconds for dwell_time in dwell_times]
    entries = (
        None if zone.entries is None else [(entry.track_id, entry.label) for entry in zone.entries]
    )
    stays = (zone.stays and _valid(zone.stays, _STAYS)) or ()
    exits = zone.exits if zone.exits == [] else _valid(zone.exits, _EXITS)
    if exits is not None and zone.unmeasured:
        exits = exits + (_valid(zone.unmeasured, _EXITS) or [])
    counts = zone.now, zone.total or 0
    yield ZoneReport(frame, name, tracker, *counts, tracks, seconds, entries, stays, exits)


def _sightings(rows: Sequence[tuple[int, StoredItem]]) -> Sightings:
    codes: dict[str, int] = {}
    identities = [item.identity if isinstance(item.identity, str) else "" for _, item in rows]
    attributes = [item.attributes for _, item in rows]
    return Sightings(
        np.array([frame for frame, _ in rows]),
        np.array([item.track_id for _, item in rows]),
        np.array([codes.setdefault(item.label, len(codes)) for _, item in rows]),
        np.array([item.score for _, item in rows]),
        np.array([item.box for _, item in rows]),
        list(codes),
        np.array(identities, object) if any(identities) else None,
        np.fromiter(attributes, object, len(rows)) if any(attributes) else None,
    )


def ask_reader(function: str, request: object, reply_type: type[T]) -> T:
    """Calls *function* in a :class:`~edgesdk.support.child.Child`, with JSON. Raises
    HistoryError."""
    try:
        reply = Child(function, _KEEP_HEAP).call(msgspec.json.encode(request), _TIMEOUT_S)
    except ChildTimeout:
        raise HistoryError("reading the stored results timed out after a minute") from None
    except (ChildFailure, OSError) as error:
        raise HistoryError(f"the stored results were not read: {error}") from None
    return msgspec.json.decode(reply, type=reply_type)
