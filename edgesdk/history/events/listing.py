"""Defines what a search for events asks and returns, and makes its rows. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Literal, NamedTuple

import msgspec

from edgesdk.graph.events import FieldValue
from edgesdk.history.counts.logs import TimeSpan
from edgesdk.history.events.cache import (
    CacheHeader,
    ResultFiles,
)
from edgesdk.history.events.summary import (
    Box,
    EventKind,
    Measured,
    OwnEvent,
    StoredEvent,
    attribute_texts,
    longest_stays,
)
from edgesdk.support.spans import any_overlap

LATEST_US = 1 << 52
MAX_EVENTS = 5000
"""The largest page."""
MAX_NAMES = 1000
"""The longest list of classes or zones."""

_MAX_TEXT_LENGTH = 1000
_MAX_OUTPUT_LENGTH = 200  # leaves room for the other parts of an event's id

_Text = Annotated[str, msgspec.Meta(max_length=_MAX_TEXT_LENGTH)]
_Time = Annotated[int, msgspec.Meta(ge=0, le=LATEST_US)]
Position = tuple[_Time, _Text]
"""The start time and id of an event. Events are listed in descending order of these."""
EventMatch = tuple[ResultFiles, StoredEvent]


class EventQuery(msgspec.Struct, frozen=True, kw_only=True):
    """Selects events that begin from *start_us* up to *end_us*, and are listed after *before*.

    *faster_than* is in metres per second. *longer_than* is in seconds, in *zone* or in any.
    *attribute* is ``name=value``, or a value. Only a caller that *knows_events* gets those of an
    application's own, because release 0.11 refuses a page that has one. It also refuses their
    kind, for which *only_own* stands between nodes.
    """

    camera: _Text = ""
    label: _Text = ""
    zone: _Text = ""
    place: _Text = ""
    identity: _Text = ""
    kind: Literal["", EventKind] = ""
    start_us: _Time = 0
    end_us: _Time = LATEST_US
    before: Position = (LATEST_US, "")
    limit: Annotated[int, msgspec.Meta(ge=1, le=MAX_EVENTS)] = 50
    faster_than: Measured | None = None
    longer_than: Measured | None = None
    app: _Text = ""
    output: _Text = ""
    attribute: _Text = ""
    knows_events: bool = False
    only_own: bool = False

    @property
    def sought_kind(self) -> str:
        return "event" if self.only_own else self.kind

    def selects(self, event: StoredEvent) -> bool:
        """Returns whether *event* has the class, kind and start time that are sought. Its zones
        and identity are final only once it is joined with other hours and applications."""
        return (
            self.start_us <= event.start_us < min(self.end_us, self.before[0] + 1)
            and self.sought_kind in ("", event.kind)
            and (self.knows_events or event.own is None)
            and (not self.label or event.label.casefold() == self.label.casefold())
        )

    def is_of_output(self, event: EventRow) -> bool:
        return self.app in ("", event.app) and self.output in ("", event.output)

    def has_values_of(self, event: EventRow) -> bool:
        """Returns whether *event* has the kind, attribute, speed and stay that are sought."""
        if self.sought_kind not in ("", event.kind) or not self._has_attribute(event.attributes):
            return False
        if self.faster_than is not None and (event.speed or 0) <= self.faster_than:
            return False
        stays = (seconds for zone, seconds in event.stays.items() if self.zone in ("", zone))
        return self.longer_than is None or max(stays, default=0) > self.longer_than

    def _has_attribute(self, attributes: Mapping[str, str]) -> bool:
        name, _, value = (part.strip() for part in self.attribute.casefold().partition("="))
        for own_name, own_value in attributes.items():
            if (own_name.casefold(), own_value.casefold()) == (name, value):
                return True
            if own_value.casefold() == self.attribute.strip().casefold():
                return True
        return not self.attribute.strip()


class EventRow(msgspec.Struct, kw_only=True):
    """Describes a track, a crossing or an application's own event. Times are UTC microseconds.

    *best_us*, *score* and *box* (fractions of the frame) are of its best frame. *output* names the
    line of a crossing, and *zones* the outputs whose polygons a track entered. *video* is
    ``recorded``, ``none``, or ``private`` if the camera's ``frames`` setting keeps it from the
    requesting node. *is_wrong* says that its track is marked as wrong, or as *correct_label*.
    *place* is its camera's current one. Events with the same *identity*, unless that is empty,
    possibly show the same person. A crossing may have an *origin*, and a *speed* in metres per
    second. *stays* has the seconds of a track's longest stay in each zone. An own event has
    *fields*, *tracks*, and the *boxes* of those that were visible, which *box* surrounds.
    """

    id: _Text
    node: _Text
    camera: _Text
    title: _Text = ""
    app: _Text
    output: _Text
    kind: EventKind
    label: _Text
    track: int
    direction: _Text
    start_us: _Time
    end_us: _Time
    best_us: _Time
    score: float
    box: Box | None
    zones: Annotated[list[_Text], msgspec.Meta(max_length=MAX_NAMES)] = []
    video: Literal["recorded", "none", "private"] = "none"
    is_wrong: bool = False
    correct_label: _Text = ""
    place: _Text = ""
    identity: _Text = ""
    origin: _Text | None = None
    speed: Measured | None = None
    stays: dict[str, Measured] = {}
    attributes: dict[_Text, _Text] = {}
    fields: dict[_Text, FieldValue] = {}
    tracks: tuple[int, ...] = ()
    boxes: tuple[Box, ...] = ()

    @property
    def position(self) -> Position:
        return self.start_us, self.id


@dataclass
class FilterChoices:
    """Collects the values that the filters of a page offer."""

    labels: set[str] = field(default_factory=set)
    zones: set[str] = field(default_factory=set)
    outputs: set[str] = field(default_factory=set)
    attributes: set[str] = field(default_factory=set)
    _spans: dict[str, dict[str, list[TimeSpan]]] = field(default_factory=dict)  # by camera and app

    def add_header(self, files: ResultFiles, header: CacheHeader) -> None:
        first, last = header.outline.first, header.outline.last
        if first and last and (header.tracks or header.crossings or header.own_events):
            self._add_span(files, (first.utc_us, last.utc_us))
        self.labels |= header.labels
        self.zones |= header.zones
        self.outputs |= header.outputs
        self.attributes |= header.attributes

    def add_event(self, files: ResultFiles, event: StoredEvent) -> None:
        self._add_span(files, (event.start_us, event.end_us))
        self.labels.add(event.label)
        self.zones.update(event.zones)
        self.outputs.update(event.outputs if event.crossing else ())
        self.attributes.update(attribute_texts(event))

    def _add_span(self, files: ResultFiles, span: TimeSpan) -> None:
        self._spans.setdefault(files.camera, {}).setdefault(files.app, []).append(span)

    def apps(self) -> dict[str, list[str]]:
        """Returns the applications of each camera that has had several at the same time."""
        by_camera = self._spans.items()
        return {name: bounded_names(apps) for name, apps in by_camera if any_overlap(apps.values())}


class FoundEvents(NamedTuple):
    """Holds a page. The search continues after *next*, which is None at the end.

    The filters' *choices* are those of the hours that were searched; *notes* name unreadable files.
    """

    events: list[EventRow]
    next: Position | None
    choices: FilterChoices
    notes: list[str]


def newest_rows(node: str, matches: Iterable[EventMatch], query: EventQuery) -> list[EventRow]:
    """Returns the *matches* with the query's application, zone, identity and values after the
    previous page, in order and each once."""
    rows_by_key: dict[tuple[object, ...], EventRow] = {}
    for files, event in matches:
        if query.app not in ("", files.app):
            continue
        # Applications that share a tracker report the same track. Without a box, an equal id in
        # another zone may be that of another tracker.
        lines = event.outputs if event.crossing else None
        own = event.own and msgspec.json.encode((event.label, event.own))
        key = files.camera, lines, own, event.track, event.start_us, event.box or event.zones
        row = rows_by_key.setdefault(key, _row(node, files, event))
        row.zones = bounded_names([*row.zones, *event.zones])
        row.identity = row.identity or event.identity[:_MAX_TEXT_LENGTH]
        row.stays = longest_stays(row.stays, event.stays)
        row.attributes = event.attributes | row.attributes

    rows = []
    for row in rows_by_key.values():
        has_zone = not query.zone or query.zone in row.zones
        has_names = query.identity in ("", row.identity) and query.is_of_output(row)
        if row.position < query.before and has_zone and has_names and query.has_values_of(row):
            rows.append(row)
    return sorted(rows, key=lambda row: row.position, reverse=True)


def bounded_names(names: Iterable[str]) -> list[str]:
    """Returns *names* in order and each once, within the limits of a reply."""
    return sorted({name[:_MAX_TEXT_LENGTH] for name in names if name})[:MAX_NAMES]


def _row(node: str, files: ResultFiles, event: StoredEvent) -> EventRow:
    output = event.outputs[0][:_MAX_OUTPUT_LENGTH]
    own = event.own or OwnEvent(0, (), {}, ())
    number = f"/{own.number}" if event.own else ""
    return EventRow(
        id=f"{node}/{files.camera}/{files.app}/{output}/{event.track}/{event.start_us}{number}",
        node=node,
        camera=files.camera,
        app=files.app,
        output=output,
        kind=event.kind,
        label=event.label[:_MAX_TEXT_LENGTH],
        track=event.track,
        direction="" if event.own else event.direction,
        start_us=event.start_us,
        end_us=event.end_us,
        best_us=event.best_us,
        score=event.score,
        box=event.box,
        origin=(event.origin or "")[:_MAX_TEXT_LENGTH] or None,
        speed=event.speed,
        fields=own.fields,
        tracks=own.tracks,
        boxes=own.boxes,
    )
