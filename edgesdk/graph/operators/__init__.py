"""Implements the built-in operators. They are pure: no clock, no I/O and no threads.

Each class is instantiated once per stream with the operator's parameters. Its ``step`` takes the
values of the operator's inputs in order, then the frame's FrameInfo. The output depends only on the
arguments of this and earlier steps.

To add an operator, write a class in this package, declare it in ``OPERATORS``, and add a stream
method in :mod:`edgesdk.graph.streams`.
"""

from __future__ import annotations

import importlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

if TYPE_CHECKING:
    from edgesdk.graph.plan import PlannedOperator, Step

__all__ = ["OPERATORS", "OperatorSpec", "numbers_of", "start", "version_of"]


FieldType = Literal["int", "float", "text", "duration", "ids", "dwell_times"]
"""The type of a measurement's field: a measured number, a fixed text or duration in seconds, a list
of track ids, or seconds by track."""


class OperatorSpec(NamedTuple):
    """Declares a built-in operator.

    Attributes:
        step: Its class, as ``module:Class`` in this package. It is imported on first use.
        version: Part of its ids. Released ids are a stored format, so a correction keeps it.
        fields: For a measurement, its fields. ``window`` accepts the numbers among them, and SQL
            queries get their column types from them.
    """

    step: str
    version: int = 1
    fields: Mapping[str, FieldType] = {}


OPERATORS: Mapping[str, OperatorSpec] = {
    "attach": OperatorSpec("detections:Attach"),
    "burst": OperatorSpec("sample:Burst"),
    "count": OperatorSpec(
        "count:TrackCount", version=2, fields={"now": "int", "total": "int", "new": "ids"}
    ),
    "crop": OperatorSpec("views:Crop"),
    "dwell": OperatorSpec(
        "count:Dwell",
        version=3,
        fields={"tracks": "dwell_times", "now": "int", "mean": "float", "max": "float"},
    ),
    "filter": OperatorSpec("detections:Filter"),
    "gate": OperatorSpec("gate:Gate", version=4),
    "identify": OperatorSpec("identify:Identify", version=2),
    "line_count": OperatorSpec(
        "count:LineCount", version=4, fields={"in": "int", "out": "int", "crossed": "ids"}
    ),
    "sample": OperatorSpec("sample:Sample"),
    "speed": OperatorSpec("speed:Speed", version=2),
    "top": OperatorSpec("detections:Top"),
    "track": OperatorSpec("bytetrack:ByteTrack", version=2),
    "track_sample": OperatorSpec("identify:TrackSample", version=2),
    "window": OperatorSpec(
        "window:Window",
        fields={
            "aggregate": "text",
            "seconds": "duration",
            "value": "float",
            "frames": "int",
            "running": "float",
        },
    ),
    "zone": OperatorSpec("views:Zone"),
    "zone_count": OperatorSpec(
        "count:ZoneCount", version=3, fields={"now": "int", "total": "int", "inside": "ids"}
    ),
}


def numbers_of(kind: str) -> tuple[str, ...] | None:
    """Returns the numeric fields of the measurement *kind*; None unless it is a built-in one."""
    fields = OPERATORS[kind].fields if kind in OPERATORS else {}
    return (
        tuple(name for name, type_name in fields.items() if type_name in ("int", "float")) or None
    )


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
    module, _, name = OPERATORS[planned.kind].step.partition(":")
    kind = getattr(importlib.import_module(f"edgesdk.graph.operators.{module}"), name)
    step: Step = kind(**planned.params)
    return step
