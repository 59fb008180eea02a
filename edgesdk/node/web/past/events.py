"""HTTP routes for the list of events: pages, search, thumbnails and CSV."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timezone, tzinfo
from typing import Any
from zoneinfo import ZoneInfo

from msgspec.json import encode
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from edgesdk.errors import EdgeError, UsageError
from edgesdk.node.web.past.requests import ask_node, csv_download, reporting, time_ms
from edgesdk.node.web.routing import json_response
from edgesdk.support.speeds import SpeedUnit, in_unit
from edgesdk.support.web.spreadsheet import csv_chunks
from edgesdk.support.web.views import HistoryView

_CSV_PAGE_ROWS = 5000
_MAX_CSV_ROWS = 100_000
_QUERY_KEYS = (
    "camera",
    "place",
    "label",
    "zone",
    "identity",
    "kind",
    "app",
    "output",
    "attribute",
    "limit",
)
_LIMIT_KEYS = ("faster_than", "longer_than")
_TABLES = "attributes", "fields"
_MAX_OWN_COLUMNS = 100
_Column = tuple[str, str]  # one of those tables, and a name in it
_COLUMNS = ("start", "time_zone", "duration_s", "node", "camera", "title", "class", "event")
_DETAILS = ("direction", "track", "score", "application", "output", "zones")


def event_routes(history: HistoryView) -> list[Route]:
    """Returns the routes that list the events of *history* and of its peers."""

    @reporting
    async def events(request: Request) -> Response:
        """Returns the tracks, crossings and own events of the whole cluster, newest first, and in
        ``absent`` the nodes that did not answer. Filters: ``camera=``, ``label=``, ``zone=`` (one
        of an event's ``zones``), ``kind=`` (``track``, ``crossing`` or ``event``), ``output=``,
        ``attribute=`` (such as ``colour=red``), and ``from=`` and ``to=`` in milliseconds since the
        Unix epoch. ``limit=`` is the page size, 50 by default. Until ``next`` is null, pass it as
        ``before=`` for the following page; a slow search returns short pages. ``missing`` lists the
        periods in which an absent node ran a shared camera.
        ``app=`` selects one application, and ``apps`` lists those of each camera that has several.
        ``place=`` selects the cameras with that place, and ``identity=`` the events with that
        identity. ``faster_than=`` takes a speed such as ``50km/h``, and ``longer_than=`` a stay
        such as ``2m``. An event's ``speed`` is in metres per second, and its ``stays`` in seconds.
        """
        return json_response(await run_in_threadpool(history.events, _query(request)))

    @reporting
    async def search(request: Request) -> Response:
        """Returns the tracks of the whole cluster that best match the description ``q=``, best
        first, with the filters of ``/past/events``: ``camera=``, ``place=``, ``label=``, ``zone=``,
        ``identity=``, ``from=`` and ``to=``. ``limit=`` is their number, 50 by default and at most
        500. ``unindexed`` counts the events that are not indexed yet, and ``absent`` has the nodes
        that did not answer. The status is 503 if no node that answers has the search model.
        """
        query = {"text": request.query_params.get("q", ""), "filters": _query(request)}
        return json_response(await run_in_threadpool(history.search, query))

    @reporting
    async def events_csv(request: Request) -> Response:
        """Returns up to 100,000 events as CSV for spreadsheets, with the filters of
        ``/past/events``: ``camera=``, ``place=``, ``label=``, ``zone=``, ``identity=``, ``kind=``,
        ``app=``, ``output=``, ``attribute=``, ``faster_than=``, ``longer_than=``, ``from=`` and
        ``to=``. ``tz=`` is a time zone such as ``Europe/Berlin``; the default is UTC. If the list
        is incomplete, its last rows say why.
        """
        query = {**_query(request), "limit": _CSV_PAGE_ROWS}
        first_page = await run_in_threadpool(history.events, query)
        columns = _own_columns(first_page["events"])
        time_zone = _time_zone(request.query_params.get("tz", ""))
        rows = _rows(history, query, first_page, time_zone, columns)
        values = "origin", f"speed ({first_page['speed_unit']})", "longest_stay_s", "stays"
        header = *_COLUMNS, *_DETAILS, *values, "tracks", "attributes", "fields"
        return csv_download("events.csv", csv_chunks((*header, *map(".".join, columns)), rows))

    @reporting
    async def thumbnail(request: Request) -> Response:
        """Returns a small JPEG of the frame at ``at`` (milliseconds since the Unix epoch), or
        status 204 if it is unavailable. ``box=x1,y1,x2,y2``, in fractions of the frame, is the part
        to show. Each ``outline=``, in the same form, is drawn in its place. ``node=`` names a peer.
        """
        box = request.query_params.get("box")
        try:
            body = {**request.path_params, "box": box.split(",") if box else None}
            body["outlines"] = [one.split(",") for one in request.query_params.getlist("outline")]
            jpeg = await ask_node(history, request, "thumbnail", **body)
        except EdgeError:  # the list has a placeholder; opening the event shows the reason
            jpeg = None
        if not isinstance(jpeg, bytes):
            return Response(status_code=204)
        return Response(jpeg, media_type="image/jpeg")

    return [
        Route("/past/events", events),
        Route("/past/search", search),
        Route("/past/events.csv", events_csv),
        Route("/past/{camera}/thumbnails/{at:int}.jpg", thumbnail),
    ]


def _query(request: Request) -> dict[str, Any]:
    parameters = request.query_params
    query: dict[str, Any] = {key: parameters[key] for key in _QUERY_KEYS if key in parameters}
    query |= {key: parameters[key] for key in _LIMIT_KEYS if parameters.get(key)}
    for name, field in (("from", "start_us"), ("to", "end_us")):
        if (value_ms := time_ms(request, name)) is not None:
            query[field] = value_ms * 1000
    if parameters.get("before"):
        query["before"] = parameters["before"].split(":", 1)
    return query


def _time_zone(name: str) -> tzinfo:
    try:
        return ZoneInfo(name)
    except (LookupError, ValueError, OSError):  # the file names the zone that it uses
        return timezone.utc


def _own_columns(events: Sequence[Any]) -> list[_Column]:
    """Returns a column for each attribute and field of *events*. The file is sent before its later
    pages are read, so every row also has them as JSON."""
    columns = {
        (table, name) for event in events for table in _TABLES for name in getattr(event, table)
    }
    return sorted(columns)[:_MAX_OWN_COLUMNS]


def _rows(
    history: HistoryView,
    query: Mapping[str, Any],
    page: Any,
    time_zone: tzinfo,
    columns: Sequence[_Column],
) -> Iterator[tuple[object, ...]]:
    """Yields the CSV rows of *page* and of all that follow it, and then notes on any gaps."""
    count = 0
    speed_unit = page["speed_unit"]
    notes: dict[str, None] = {}  # an ordered set
    while True:
        notes |= dict.fromkeys(_gap_notes(page, time_zone))
        for event in page["events"][: _MAX_CSV_ROWS - count]:
            own = (getattr(event, table).get(name) for table, name in columns)
            yield *_event_row(event, time_zone, speed_unit), *own
        count += len(page["events"])
        if count > _MAX_CSV_ROWS:
            notes[f"only the newest {_MAX_CSV_ROWS} events are listed; narrow the filters"] = None
        if page["next"] is None or count > _MAX_CSV_ROWS:
            break

        before = page["next"].split(":", 1)
        if before == query.get("before"):
            raise UsageError("a node repeats its page of events")
        query = {**query, "before": before}
        page = history.events(query)
    yield from ((f"Incomplete: {note}",) for note in notes)


def _gap_notes(page: Any, time_zone: tzinfo) -> Iterator[str]:
    """Yields the reasons why *page* may lack events."""
    for node, reason in page["absent"].items():
        yield f"node {node} is missing: {reason}"
    for period in page["missing"]:
        start = datetime.fromtimestamp(period["from"] / 1000, time_zone)
        end = datetime.fromtimestamp(period["to"] / 1000, time_zone)
        times = f"from {start:%Y-%m-%d %H:%M:%S} to {end:%Y-%m-%d %H:%M:%S}"
        yield f"{period['camera']} {times} is on node {period['node']}"
    yield from page["notes"]


def _event_row(event: Any, time_zone: tzinfo, speed_unit: SpeedUnit) -> tuple[object, ...]:
    start = datetime.fromtimestamp(event.start_us // 1_000_000, time_zone)
    duration_us = event.end_us - event.start_us
    duration_s = round(duration_us / 1e6, 1) if event.box or duration_us else None
    return (
        f"{start:%Y-%m-%d %H:%M:%S}",  # Excel recognises a time only without a zone
        f"UTC{start:%z}",
        duration_s,
        event.node,
        event.camera,
        event.title,
        event.label,
        event.kind,
        event.direction,
        event.track if event.kind != "event" or event.tracks else None,
        event.score if event.box and event.kind != "event" else None,
        event.app,
        event.output,
        "; ".join(event.zones),
        event.origin,
        None if event.speed is None else in_unit(event.speed, speed_unit),
        max((round(seconds, 1) for seconds in event.stays.values()), default=None),
        "; ".join(f"{zone}: {seconds:.1f}" for zone, seconds in event.stays.items()),
        "; ".join(map(str, event.tracks)),
        *(encode(table).decode() if table else "" for table in (event.attributes, event.fields)),
    )
