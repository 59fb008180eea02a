"""Finds the tracks that ``zone_count`` and ``dwell`` outputs refer to. Pure.

Every tracker numbers its tracks from 1, and a ``dwell`` result does not show whether it has a
polygon. The history therefore stores :class:`TrackerOutputs` with each result. Results of earlier
releases lack them, and are interpreted only as far as their other outputs agree.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import msgspec
import numpy as np

from edgesdk.history.events.summary import Measured, ResultColumns, ZoneVisits

if TYPE_CHECKING:
    from edgesdk.graph.plan import ExecutionPlan

_ROUNDING_US = 1000  # of a dwell time

_View = dict[int, tuple[int, list[float]]]  # the class and box of each track in a frame
_Views = Mapping[str, Mapping[int, _View]]  # by output and frame


class TrackerOutputs(msgspec.Struct, frozen=True):
    """Names the *outputs* that share a tracker's ids, and the *zones* among them."""

    outputs: tuple[str, ...]
    zones: tuple[str, ...]


class ZoneExit(msgspec.Struct, gc=False):
    """Holds a stay that has ended. *seconds* is None if it was not measured."""

    track_id: int
    label: str
    seconds: Measured | None = None


class ZoneReport(NamedTuple):
    """Holds the result of a ``zone_count`` or ``dwell`` output for a frame that has tracks.

    *tracks* is None for the ``zone_count`` of an earlier release. Only ``dwell`` has *seconds*.
    *entries* has the id and class of each track that was counted in the frame; it is None for
    ``dwell``, and for releases up to 0.4. *stays* has the seconds so far of each of *tracks*.
    *exits* is None for ``dwell``, and for releases up to 0.10.
    """

    frame: int
    output: str
    tracker: TrackerOutputs | None
    now: int
    total: int
    tracks: list[int] | None
    seconds: list[float]
    entries: list[tuple[int, str]] | None = None
    stays: Sequence[float] = ()
    exits: Sequence[ZoneExit] | None = None


def trackers_of(plan: ExecutionPlan, app: str, camera: str) -> list[TrackerOutputs]:
    """Returns the trackers of *app* that have an output that counts in a zone."""
    outputs = plan.outputs.get((app, camera), {})
    names_by_tracker: dict[frozenset[int], list[str]] = {}
    for name, index in outputs.items():
        names_by_tracker.setdefault(_trackers_before(plan, index), []).append(name)

    trackers = []
    for names in names_by_tracker.values():
        operators = {name: plan.operators[outputs[name]] for name in names}
        counters = [name for name in names if operators[name].counts == "zone"]
        zones = [name for name in counters if operators[name].is_zone]
        if counters:
            trackers.append(TrackerOutputs(tuple(names), tuple(zones)))
    return trackers


def _trackers_before(plan: ExecutionPlan, index: int) -> frozenset[int]:
    operator = plan.operators[index]
    if operator.kind == "track":
        return frozenset({index})
    return frozenset().union(*(_trackers_before(plan, source) for source in operator.inputs))


def zone_visits(results: ResultColumns, reports: Iterable[ZoneReport]) -> list[ZoneVisits]:
    """Returns the tracks that *reports*, in the order of their frames, identify in *results*."""
    groups: dict[tuple[str, TrackerOutputs | None, bool], list[ZoneReport]] = {}
    for report in reports:
        groups.setdefault((report.output, report.tracker, report.tracks is None), []).append(report)
    views = _views(results) if any(tracker is None for _, tracker, _ in groups) else {}

    visits = []
    for (output, tracker, lacks_ids), group in groups.items():
        if tracker is not None:
            visits.append(_visits(group, (output, *tracker.outputs), output in tracker.zones))
        elif lacks_ids:
            visits.append(_from_counts(results, views, group))
        else:
            visits.append(_from_ids(results, views, group))
    return visits


def _visits(reports: Sequence[ZoneReport], outputs: Iterable[str], is_zone: bool) -> ZoneVisits:
    frame, track = np.array(_sightings(reports), np.int64).reshape(-1, 2).T
    zones = (reports[0].output,) if reports and is_zone else ()
    stays: list[float] = []
    for report in reports:
        count = len(report.tracks or ())
        stays += report.stays if len(report.stays) == count else [-1] * count
    return ZoneVisits(frame, track, tuple(dict.fromkeys(outputs)), zones, np.array(stays))


def _sightings(reports: Iterable[ZoneReport]) -> list[tuple[int, int]]:
    return [(report.frame, track) for report in reports for track in report.tracks or ()]


def _views(results: ResultColumns) -> _Views:
    views: dict[str, dict[int, _View]] = {}
    for output, sightings in sorted(results.tracks.items()):
        columns = sightings.frame, sightings.track, sightings.label, sightings.box
        for frame, track, label, box in zip(*(column.tolist() for column in columns), strict=True):
            views.setdefault(output, {}).setdefault(frame, {})[track] = label, box
    return views


def _from_ids(results: ResultColumns, views: _Views, reports: list[ZoneReport]) -> ZoneVisits:
    """Assigns the ids to the outputs that show all of them, unless those have different boxes."""
    output = reports[0].output
    sightings = _sightings(reports)
    sources = []
    boxes = []
    for name, view_of in views.items():
        if all(track in view_of.get(frame, ()) for frame, track in sightings):
            sources.append(name)
            boxes.append([view_of[frame][track][1] for frame, track in sightings])
    if any(other != boxes[0] for other in boxes):
        sources = []

    is_zone = (
        not reports[0].seconds
        or _has_entry(results, reports)
        or (bool(sources) and all(_omits_tracks(views[name], sightings) for name in sources))
    )

    if not views:
        counters = {mention.output for mention in results.mentions if not mention.crossed}
        return _visits(reports, [output, *counters] if len(counters) == 1 else [output], is_zone)
    return _visits(reports if is_zone else [], sources or [output], is_zone)


def _has_entry(results: ResultColumns, reports: list[ZoneReport]) -> bool:
    """Returns whether a ``dwell`` has confirmed an entry. Without a polygon, each track starts at
    0 s; with one, at the time that its confirmation took."""
    has_entry = False
    seen_tracks = set()
    for report in reports:
        elapsed_us = int(results.utc_us[report.frame] - results.utc_us[0])
        for track, seconds in zip(report.tracks or (), report.seconds, strict=True):
            if seconds == 0:
                return False
            has_entry |= track not in seen_tracks and seconds * 1e6 <= elapsed_us + _ROUNDING_US
            seen_tracks.add(track)
    return has_entry


def _omits_tracks(view_of: Mapping[int, _View], sightings: list[tuple[int, int]]) -> bool:
    """Returns whether a track in view is not among *sightings*, though its class is."""
    reported_pairs = set(sightings)
    labels = {view_of[frame][track][0] for frame, track in reported_pairs}
    for frame, view in view_of.items():
        for track, (label, _) in view.items():
            if label in labels and (frame, track) not in reported_pairs:
                return True
    return False


def _from_counts(results: ResultColumns, views: _Views, reports: list[ZoneReport]) -> ZoneVisits:
    """Identifies tracks in the frames in which a ``zone_count`` equals the number in view."""
    for mention in results.mentions:
        if not any(mention.track in view_of.get(mention.frame, ()) for view_of in views.values()):
            return _visits([], (), False)  # the zone may count tracks that no output shows

    sources = []
    for name, view_of in views.items():
        if all(len(view_of.get(report.frame, ())) >= report.now for report in reports):
            sources.append(name)

    identified = []
    total = None
    may_have_entered: set[int] = set()
    if not sources:
        return _visits([], (), True)

    for report in reports:
        in_view = [views[name][report.frame] for name in sources]
        if report.total != total:
            total = report.total
            may_have_entered.update(*in_view)
        boxes = [{track: box for track, (_, box) in view.items()} for view in in_view]
        is_full = len(boxes[0]) == report.now and all(other == boxes[0] for other in boxes)
        if is_full and may_have_entered.issuperset(boxes[0]):
            identified.append(report._replace(tracks=list(boxes[0])))
    return _visits(identified, sources, True)
