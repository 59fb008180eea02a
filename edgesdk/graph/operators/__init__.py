"""Implements the built-in operators. They are pure: no clock, no I/O and no threads.

Each class is instantiated once per stream with the operator's parameters. Its ``step`` takes the
values of the operator's inputs in order, then the frame's FrameInfo, and for a counter or ``speed``
a TrackContext. Counters may also share a Crowd, which only saves time. The output depends only
on the arguments of this and earlier steps.

To add an operator, write a class in this package, declare it in ``OPERATORS``, and add a stream
method in :mod:`edgesdk.graph.streams`.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

if TYPE_CHECKING:
    from edgesdk.graph.plan import PlannedOperator, Step

__all__ = [
    "OPERATORS",
    "OperatorSpec",
    "kinds_counting",
    "numbers_of",
    "start",
    "total_fields",
    "version_of",
]


FieldType = Literal[
    "int",
    "total",
    "float",
    "duration",
    "period",
    "text",
    "ids",
    "dwell_times",
    "crossings",
    "entries",
    "durations",
    "exits",
    "events",
]
"""The type of a measurement's field. The first four are measured numbers: a *total* only grows
until its counter restarts, and a *duration* is in seconds. A *period*, in seconds, and a *text*
are fixed. *ids* is a list of track ids, and *dwell_times* has seconds by track. *entries* has the
``track_id`` and ``label`` of each, *crossings* also its ``direction``, ``origin`` and ``speed``,
and *exits* its ``seconds``. *durations* has seconds for each id of another field. *events* has an
application's own."""

Counted = Literal["tracks", "zone", "line", "events"]
"""What a counter counts. Events, SQL and Home Assistant then expect these fields:

- ``tracks``: ``total``, and the ids in ``new``.
- ``zone``: ``now``, and the ids in ``inside`` or the dwell times in ``tracks``. It has the
  parameter ``polygon``, which is None for the whole frame.
- ``line``: ``in``, ``out``, and ``crossings``, whose ids are also in ``crossed``.
- ``events``: ``total``, and ``events``. Its first input is no stream of tracks.
"""

EVENT_COUNT = "reported_events"
"""The kind of the counter that every output of events gets."""
MEASURED_TYPES = ("int", "total", "float", "duration")
USUAL_CONFIRM = 2
"""Up to this *confirm*, a track that travels steadily counts in its first frame beyond a line, and
when its path leads through a zone."""

_TRACKING_FPS = 2  # below it, counts of walking people have clearly more errors


def _line_count_fps(params: Mapping[str, Any]) -> int:
    confirm = int(params["confirm"])
    return _TRACKING_FPS if confirm <= USUAL_CONFIRM else _TRACKING_FPS + confirm


class OperatorSpec(NamedTuple):
    """Declares a built-in operator and its traits.

    Attributes:
        step: Its class, as ``module:Class`` in this package. It is imported on first use.
        version: Part of its ids. Released ids are a stored format, so a correction keeps it.
        fields: For a measurement, its fields. ``window`` accepts the numbers among them, and SQL
            columns and Home Assistant's sensors get their types from them.
        counts: For a counter, what it counts.
        needed_fps: For a counter, returns the lowest frame rate at which it is reliable for walking
            people, given its parameters.
    """

    step: str
    version: int = 1
    fields: Mapping[str, FieldType] = {}
    counts: Counted | None = None
    needed_fps: Callable[[Mapping[str, Any]], int] = lambda params: _TRACKING_FPS


OPERATORS: Mapping[str, OperatorSpec] = {
    "alive": OperatorSpec("detections:Alive"),
    "analysed_by_camera": OperatorSpec("sample:AnalysedByCamera"),
    "attach": OperatorSpec("detections:Attach"),
    "burst": OperatorSpec("sample:Burst"),
    "changes": OperatorSpec("reporting.states:StateChanges"),
    "count": OperatorSpec(
        "count:TrackCount",
        version=2,
        fields={"now": "int", "total": "total", "new": "ids"},
        counts="tracks",
    ),
    "crop": OperatorSpec("views:Crop"),
    "crop_sample": OperatorSpec("reporting.settle:CropSample"),
    "dwell": OperatorSpec(
        "count:Dwell",
        version=3,
        fields={"tracks": "dwell_times", "now": "int", "mean": "duration", "max": "duration"},
        counts="zone",
    ),
    "equals": OperatorSpec("reporting.states:Equals"),
    EVENT_COUNT: OperatorSpec(
        "reporting.event_count:EventCount",
        fields={"total": "total", "events": "events"},
        counts="events",
    ),
    "filter": OperatorSpec("detections:Filter"),
    "gate": OperatorSpec("gate:Gate", version=4),
    "identify": OperatorSpec("identify:Identify", version=2),
    "line_count": OperatorSpec(
        "line_count:LineCount",
        version=4,
        fields={"in": "total", "out": "total", "crossed": "ids", "crossings": "crossings"},
        counts="line",
        needed_fps=_line_count_fps,
    ),
    "on_ground": OperatorSpec("speed:OnGround"),
    "sample": OperatorSpec("sample:Sample"),
    "settle": OperatorSpec("reporting.settle:Settle"),
    "speed": OperatorSpec("speed:Speed", version=2),
    "top": OperatorSpec("detections:Top"),
    "track": OperatorSpec("bytetrack:ByteTrack", version=2),
    "track_sample": OperatorSpec("identify:TrackSample", version=2),
    "window": OperatorSpec(
        "window:Window",
        fields={
            "aggregate": "text",
            "seconds": "period",
            "value": "float",
            "frames": "int",
            "running": "float",
        },
    ),
    "zone": OperatorSpec("views:Zone"),
    "zone_count": OperatorSpec(
        "count:ZoneCount",
        version=3,
        fields={
            "now": "int",
            "total": "total",
            "inside": "ids",
            "entries": "entries",
            "stays": "durations",
            "exits": "exits",
            "unmeasured": "entries",
        },
        counts="zone",
    ),
}


def numbers_of(kind: str) -> tuple[str, ...] | None:
    """Returns the numeric fields of the measurement *kind*; None unless it is a built-in one."""
    fields = OPERATORS[kind].fields if kind in OPERATORS else {}
    return tuple(name for name in fields if fields[name] in MEASURED_TYPES) or None


def total_fields(kind: str) -> list[str]:
    """Returns those fields of the operator *kind* that are totals."""
    fields = OPERATORS[kind].fields if kind in OPERATORS else {}
    return [field for field, field_type in fields.items() if field_type == "total"]


def kinds_counting(counted: Counted) -> tuple[str, ...]:
    """Returns the kinds of the operators that count *counted*."""
    return tuple(kind for kind, spec in OPERATORS.items() if spec.counts == counted)


def version_of(kind: str, params: Mapping[str, Any]) -> int:
    """Returns the version of the operator *kind* with these parameters."""
    if kind == "filter" and params["zone"] is not None:
        return 2  # the frame's border counts as inside; filters without a zone are unchanged
    return OPERATORS[kind].version if kind in OPERATORS else 1


def start(planned: PlannedOperator) -> Step:
    """Makes the state of an operator for one stream: see :meth:`PlannedOperator.start`."""
    if planned.custom is not None:
        from edgesdk.graph.custom import CustomStep

        return CustomStep(planned.custom, planned.arguments)
    if planned.kind not in OPERATORS:
        raise TypeError(f"{planned.role} operators such as {planned.kind} have no steps")

    module_name, _, class_name = OPERATORS[planned.kind].step.partition(":")
    module = importlib.import_module(f"edgesdk.graph.operators.{module_name}")
    step: Step = getattr(module, class_name)(**planned.params)
    return step
