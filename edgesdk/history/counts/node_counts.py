"""Adds up the counts in one node's history, for any periods that begin and end with a slot."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Annotated, TypeVar

import msgspec
import numpy as np
from msgspec import Meta
from msgspec.structs import replace

from edgesdk.errors import EdgeError
from edgesdk.graph.operators import total_fields
from edgesdk.history.counts.copies import CounterId
from edgesdk.history.counts.days import DayCounts, count_day, read_days, save_day, source_of
from edgesdk.history.counts.histograms import Histograms, added, without_attributes
from edgesdk.history.counts.line_versions import LineChange, changes_of
from edgesdk.history.counts.logs import (
    DIRECTIONS,
    LONGEST_PAUSE_US,
    SECOND_US,
    SLOT_US,
    SLOTS_PER_DAY,
    SlotCounts,
    TimeSpan,
    joined_spans,
    output_of,
)
from edgesdk.history.counts.silences import CounterName
from edgesdk.history.events.cache import ResultFiles
from edgesdk.history.events.memory import Memory
from edgesdk.history.events.summary import Column, CounterKind
from edgesdk.history.places.report import PlaceReport
from edgesdk.history.store.hour_files import COUNTS_FILE
from edgesdk.history.store.hour_folders import days_of, hours_of
from edgesdk.support.spans import any_overlap
from edgesdk.support.time_units import DAY, MICROSECOND

if TYPE_CHECKING:
    from edgesdk.graph.plan import ExecutionPlan
    from edgesdk.history.camera_access import CameraAccess
    from edgesdk.history.events.index import EventIndex
    from edgesdk.history.store.archive import Archive

MAX_PERIODS = 4000

_DAY_US = DAY // MICROSECOND
_DAYS_IN_MEMORY = 2000
_CATCH_UP_S = 1.0
_SUM_COUNT = 3  # today, and the totals of both weeks

_Text = Annotated[str, Meta(max_length=1000)]
_UnixTime = Annotated[int, Meta(ge=0, lt=1 << 33)]
_Number = Annotated[int, Meta(ge=0, lt=1 << 53)]


class CountRequest(msgspec.Struct, frozen=True):
    """Asks for the counts in *periods*, in Unix seconds, of one *camera* and *name* or of all.

    Release 0.10 gives all its copies only to a node that *picks_copies*, as every node does.
    A request *with_places* has the periods of ``ReportPeriods.requested``. Only a caller that
    *knows_events* gets own events and attributes, which release 0.11 would refuse or misread.
    """

    periods: Annotated[list[tuple[_UnixTime, _UnixTime]], Meta(max_length=MAX_PERIODS)]
    camera: _Text = ""
    name: _Text = ""
    picks_copies: bool = False
    with_places: bool = False
    knows_events: bool = False

    @property
    def steps(self) -> list[tuple[int, int]]:
        return self.periods[step_rows(len(self.periods))]


def step_rows(period_count: int) -> slice:
    """Returns where the steps are among the periods of ``ReportPeriods.requested``."""
    return slice(_SUM_COUNT, _SUM_COUNT + (period_count - _SUM_COUNT) // 2)


class PeriodFigures(msgspec.Struct, frozen=True, kw_only=True):
    """Holds one item for each period of the request. *counts* has ``in`` and ``out`` by class.

    *values* has a row for each of the request's steps only.
    """

    counts: dict[_Text, list[tuple[_Number, _Number]]]
    analysed_us: list[_Number]
    unreliable_us: list[_Number]
    values: Histograms | None = None


_Figures = TypeVar("_Figures", bound=PeriodFigures)


class NodeCounter(PeriodFigures, frozen=True, kw_only=True):
    """Holds all that one node knows of a line or zone, with each object once.

    Attributes:
        pending: Whether each period has unread results.
        has_copies: The camera is or was shared, so its counts include copies.
        is_catching_up: The node is still fetching such copies.
        is_active: The node runs the camera, or stands by for it.
        source: The id of the node that owns the camera's folder.
        origins: What each node has counted, by its id, and None if that is all of it.
        former_names: The camera's names before its folder was renamed.
        set_up_us: When it began to count, if that was on the camera's first day and the periods
            include that day. Otherwise 0.
        is_among_apps: Another application has counted on the camera at the same time.
        changes: When a line's directions or speeds got another meaning.
    """

    camera: _Text
    title: _Text
    is_shared: bool
    app: _Text
    name: _Text
    kind: CounterKind
    pending: list[bool]
    has_copies: bool = False
    is_catching_up: bool = False
    is_active: bool = False
    source: _Text = ""
    origins: dict[_Text, PeriodFigures | None] = {}
    is_among_apps: bool = False
    former_names: tuple[_Text, ...] = ()
    set_up_us: _Number = 0
    changes: list[LineChange] = []


class NodeCounts(msgspec.Struct, frozen=True):
    """Holds one node's answer. It is not *complete* if time ran out; *notes* name damaged files."""

    counters: list[NodeCounter] = []
    complete: bool = True
    notes: list[_Text] = []
    places: list[PlaceReport] = []


@dataclass
class _Series:
    """Collects one output's days. *counts* has ``[days, slots, directions]`` by class.

    *measured* has the days with values, by their position.
    """

    counts: dict[str, Column] = field(default_factory=dict)
    analysed: list[TimeSpan] = field(default_factory=list)
    unreliable: list[TimeSpan] = field(default_factory=list)
    silent: list[TimeSpan] = field(default_factory=list)
    measured: dict[int, SlotCounts] = field(default_factory=dict)


class _OutOfTime(Exception):
    pass


class CountReader:
    """Reads the counts of *archive* through its caches. Thread-safe.

    *plan* returns what the node runs now, whose lines and zones are listed even without results.
    """

    def __init__(
        self,
        archive: Archive,
        index: EventIndex,
        access: CameraAccess,
        plan: Callable[[], ExecutionPlan | None],
    ) -> None:
        self._archive = archive
        self._index = index
        self._access = access
        self._plan = plan
        self._unsaved: Memory[str, DayCounts] = Memory(_DAYS_IN_MEMORY)

    def read(self, request: CountRequest, caller: str | None, seconds: float) -> NodeCounts:
        """Returns the counts, and spends about *seconds* on those that are not cached.

        *caller* is as for :class:`CameraAccess`. Raises HistoryError.
        """
        periods_us = np.array(request.periods, np.int64).reshape(-1, 2) * SECOND_US
        whole_period = int(periods_us.min(initial=1 << 62)), int(periods_us.max(initial=0))
        planned = planned_counters(self._plan())
        titles = self._access.titles(dict.fromkeys([*self._archive.cameras(), *planned]), caller)
        sharing = {folder: self._access.sharing(folder) for folder in titles}
        for folder, shared in sharing.items():
            if request.camera not in ("", folder, shared.camera):
                del titles[folder]
        catching_up = self._access.catching_up(_CATCH_UP_S)
        line_versions = self._access.line_versions()

        folders = {camera: self._day_folders(camera, periods_us) for camera in titles}
        cached = read_days([folder for days in folders.values() for folder in days.values()])
        deadline_s = time.monotonic() + seconds

        counters = []
        notes = []
        is_complete = True
        for camera, title in titles.items():
            days = dict(self._days(camera, folders[camera], cached, deadline_s))
            for day in filter(None, days.values()):
                notes += day.errors
            is_complete &= all(days.values())

            silences = {}
            try:
                silences = self._access.silences(camera, whole_period)
            except EdgeError as error:
                notes.append(str(error))

            shared = sharing[camera]
            source = source_of(self._archive.root / camera)
            counter = partial(
                NodeCounter,
                camera=shared.camera,
                title=title,
                is_shared=shared.is_shared,
                pending=_pending(days, periods_us),
                has_copies=shared.has_copies,
                is_catching_up=shared.camera in catching_up,
                is_active=shared.is_active,
                source=source,
                former_names=shared.former_names,
                is_among_apps=any(map(_has_simultaneous_apps, filter(None, days.values()))),
            )
            outputs = planned.get(shared.camera, {})
            set_up_us = self._set_up_times(camera, days)
            lines = line_versions.get(shared.camera, {})
            for one in node_counters(counter, days, outputs, source, silences, periods_us):
                if request.name in ("", one.name):
                    since_us = set_up_us.get((one.app, one.name), 0)
                    changes = changes_of(lines.get(f"{one.app}.{one.name}", ()))
                    counters.append(replace(one, set_up_us=since_us, changes=changes))
        if not request.knows_events:
            counters = [_for_earlier_release(one) for one in counters if one.kind != "events"]
        return NodeCounts(counters, is_complete, list(dict.fromkeys(notes))[:5])

    def _set_up_times(
        self, camera: str, days: Mapping[int, DayCounts | None]
    ) -> dict[CounterName, int]:
        """Returns when each counter began, if that was within a day of the *camera*'s first hour.

        It is unknown if that hour is not among *days*, or if retention may have deleted others.
        A study has none: its first period lacks the time before the first frame.
        """
        if self._access.is_study:
            return {}
        first_ns, _ = min(_first_hours(str(self._archive.root / camera)), default=(0, ""))
        first_us = first_ns // MICROSECOND
        day_us = first_us - first_us % _DAY_US
        if days.get(day_us) is None or self._access.may_have_expired(camera, first_ns - DAY):
            return {}

        first_days = {start_us: days.get(start_us) for start_us in (day_us, day_us + _DAY_US)}
        times_us = {}
        for (app, name, _), series in _series_of(first_days).items():
            if series.analysed and series.analysed[0][0] < first_us + _DAY_US:
                times_us[app, name] = series.analysed[0][0]
        return times_us

    def all_days(self, camera: str, seconds: float) -> dict[int, DayCounts | None]:
        """Returns the days in a *camera*'s folder by their start; None for those that could not be
        read in about *seconds*. Raises HistoryError."""
        folders = self._day_folders(camera, np.array([(0, 1 << 62)]))
        cached = read_days(list(folders.values()))
        return dict(self._days(camera, folders, cached, time.monotonic() + seconds))

    def _day_folders(self, camera: str, periods_us: Column) -> dict[int, str]:
        """Returns the folder of each day that the periods need, by its start, newest first."""
        # The neighbouring day shows whether the first and last seconds of a period were analysed.
        starts_us = periods_us[:, 0] - LONGEST_PAUSE_US
        ends_us = periods_us[:, 1] + LONGEST_PAUSE_US
        folders = {}
        for day_ns, folder in sorted(days_of(str(self._archive.root / camera)), reverse=True):
            day_us = day_ns // MICROSECOND
            if ((starts_us < day_us + _DAY_US) & (ends_us > day_us)).any():
                folders[day_us] = folder
        return folders

    def _days(
        self,
        camera: str,
        folders: Mapping[int, str],
        cached: Mapping[str, DayCounts | None],
        deadline_s: float,
    ) -> Iterator[tuple[int, DayCounts | None]]:
        """Yields the start and the counts of each day; None if there is no time to read them."""
        source = source_of(self._archive.root / camera)
        for day_us, folder in folders.items():
            day = cached[folder]
            if day is not None and day.source != source:  # another node has adopted the folder
                day = None
            if day is not None:
                self._unsaved.put(folder, None)
            with suppress(_OutOfTime):
                day = day or self._day(camera, day_us * MICROSECOND, folder, deadline_s)
            yield day_us, day

    def _day(self, camera: str, day_ns: int, folder: str, deadline_s: float) -> DayCounts:
        source = source_of(self._archive.root / camera)
        day = self._unsaved.get(folder)
        if day is not None and day.source == source and day.is_current(folder):
            return day

        def read_hour(files: ResultFiles) -> tuple[Mapping[str, SlotCounts], str]:
            if time.monotonic() > deadline_s:
                raise _OutOfTime
            header = self._index.header(files, ([hour] for _, hour in hours_of(0, folder)))
            return header.counts, header.error

        day = count_day(folder, read_hour, self._index.counter_logs)
        is_over = day_ns + DAY < time.time_ns()
        may_save = is_over and self._access.may_save_cache(camera, f"{folder}/{COUNTS_FILE}")
        is_saved = may_save and save_day(folder, day)
        self._unsaved.put(folder, day if not is_saved and day.is_current(folder) else None)
        return day


def _has_simultaneous_apps(day: DayCounts) -> bool:
    """A renamed application has only followed its former self."""
    if len(day.counters) < 2:
        return False
    by_app = [
        [span for one in counters.values() for span in one.analysed]
        for counters in day.counters.values()
    ]
    return any_overlap(by_app)


def _for_earlier_release(counter: NodeCounter) -> NodeCounter:
    def plain(figures: _Figures) -> _Figures:
        values = figures.values and without_attributes(figures.values)
        return replace(figures, values=values)

    origins = {source: one and plain(one) for source, one in counter.origins.items()}
    return replace(plain(counter), origins=origins)


def _first_hours(camera_folder: str) -> Iterator[tuple[int, str]]:
    """Yields start and path of each hour of a camera's first day."""
    for day_ns, folder in sorted(days_of(camera_folder))[:1]:
        yield from hours_of(day_ns, folder)


def planned_counters(plan: ExecutionPlan | None) -> dict[str, dict[tuple[str, str], CounterKind]]:
    """Returns the kind of each line and zone, by camera, and by application and output."""
    counters: dict[str, dict[tuple[str, str], CounterKind]] = {}
    if plan is None:
        return counters

    for (app, camera), outputs in plan.outputs.items():
        for output, index in outputs.items():
            operator = plan.operators[index]
            if operator.counts in ("line", "zone", "events") and total_fields(operator.kind):
                counters.setdefault(camera, {})[app, output] = operator.counts
    return counters


def node_counters(
    counter: Callable[..., NodeCounter],
    days: Mapping[int, DayCounts | None],
    planned: Mapping[CounterName, CounterKind],
    source: str,
    silences: Mapping[CounterName, list[TimeSpan]],
    periods_us: Column,
) -> Iterator[NodeCounter]:
    """Yields a *counter* for each line and zone in the *days* of the node *source*."""
    all_series = {(app, name, kind): _Series() for (app, name), kind in planned.items()}
    all_series |= _series_of(days)

    origins = {source} if silences else set()
    for day in filter(None, days.values()):
        origins.update(day.origins)
    by_origin = {origin: _series_of(days, origin) for origin in origins if len(origins) > 1}

    for (app, name, kind), series in all_series.items():
        series.silent = silences.get((app, name), [])
        shares: dict[str, PeriodFigures | None] = dict.fromkeys(origins)
        for origin, origin_series in by_origin.items():
            share = origin_series.get((app, name, kind)) or _Series()
            share.silent = series.silent if origin == source else []
            shares[origin] = _summed(share, days, periods_us)

        figures = msgspec.structs.asdict(_summed(series, days, periods_us))
        yield counter(app=app, name=name, kind=kind, origins=shares, **figures)


def _pending(days: Mapping[int, DayCounts | None], periods_us: Column) -> list[bool]:
    unread = [(day_us, day_us + _DAY_US) for day_us, day in days.items() if day is None]
    return list((overlaps(unread, periods_us) > 0).tolist())


def _series_of(
    days: Mapping[int, DayCounts | None], origin: str | None = None
) -> dict[CounterId, _Series]:
    """Returns the series of a camera's *days*, of one *origin* or of all. The days are by their
    start, and the series has them in that order."""
    series: dict[CounterId, _Series] = {}
    shape = len(days), SLOTS_PER_DAY * len(DIRECTIONS)
    for row, day_us in enumerate(sorted(days)):
        day = days[day_us]
        if day is None:
            continue
        counters = day.counters if origin is None else day.counters_of(origin)
        for app, outputs in counters.items():
            for key, slot_counts in outputs.items():
                kind = slot_counts.kind
                counter_series = series.setdefault((app, output_of(key), kind), _Series())
                counter_series.analysed[-1:] = joined_spans(
                    counter_series.analysed[-1:], slot_counts.analysed
                )
                counter_series.unreliable += slot_counts.unreliable
                if slot_counts.values:
                    counter_series.measured[row] = slot_counts
                for label, slots in slot_counts.counts.items():
                    if label not in counter_series.counts:
                        counter_series.counts[label] = np.zeros(shape, np.int64)
                    counter_series.counts[label][row] = slots
    return series


def _summed(series: _Series, days: Iterable[int], periods_us: Column) -> PeriodFigures:
    day_starts_us = np.array(sorted(days), np.int64)
    slot_starts_us = (day_starts_us[:, None] + np.arange(SLOTS_PER_DAY) * SLOT_US).ravel()
    first_slots, end_slots = np.searchsorted(slot_starts_us, periods_us).T

    counts = {}
    for label, table in series.counts.items():
        before_slot = np.zeros((len(slot_starts_us) + 1, len(DIRECTIONS)), np.int64)
        np.cumsum(table.reshape(-1, len(DIRECTIONS)), axis=0, out=before_slot[1:])
        sums = before_slot[end_slots] - before_slot[first_slots]
        if sums.any():
            counts[label] = sums.tolist()

    # The next result of a still scene is not due yet.
    now_us = time.time_ns() // MICROSECOND
    analysed = joined_spans(series.analysed, [(now_us, now_us)])
    analysed += [(min(start, now_us), min(end, now_us)) for start, end in series.silent]
    return PeriodFigures(
        counts=counts,
        analysed_us=overlaps(analysed, periods_us).tolist(),
        unreliable_us=overlaps(series.unreliable, periods_us).tolist(),
        values=_values(series, slot_starts_us, periods_us[step_rows(len(periods_us))]),
    )


def _values(series: _Series, slot_starts_us: Column, steps_us: Column) -> Histograms | None:
    if not series.measured or not len(steps_us):
        return None

    steps = np.searchsorted(steps_us[:, 0], slot_starts_us, "right") - 1
    steps[slot_starts_us >= steps_us[steps, 1]] = -1
    steps = steps.reshape(-1, SLOTS_PER_DAY)

    parts: list[tuple[Histograms, Column]] = []
    for row, day in series.measured.items():
        step_of_slot = steps[row].tolist()
        halves = step_of_slot[: day.midnight], step_of_slot[day.midnight :]
        if max(step_of_slot) < 0:
            continue
        if day.halves is not None and all(len(set(half)) <= 1 for half in halves):
            parts.append((day.halves, steps[row]))
        else:
            parts += [(histograms, steps[row]) for histograms in day.values]
    return added(parts)


def overlaps(spans: Sequence[TimeSpan], periods: Column) -> Column:
    """Returns the length of *spans* in each of the *periods*, which are ``[n, 2]``."""
    ordered = np.array(sorted(spans) or [(0, 0)], np.int64)
    starts = ordered[:, 0]
    ends = np.maximum.accumulate(ordered[:, 1])
    starts[1:] = np.maximum(starts[1:], ends[:-1])  # spans may overlap
    lengths = ends - starts

    last = np.maximum(np.searchsorted(starts, periods, "right") - 1, 0)
    in_last = np.clip(periods - starts[last], 0, lengths[last])
    before = np.cumsum(lengths)[last] - lengths[last] + in_last
    return np.asarray(np.maximum(before[:, 1] - before[:, 0], 0))
