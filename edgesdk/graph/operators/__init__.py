"""Implements the built-in operators. They are pure: no clock, no I/O and no threads.

Each class is instantiated once per stream with the operator's parameters. Its ``step`` takes the
values of the operator's inputs in order, then the frame's FrameInfo. The output depends only on the
arguments of this and earlier steps.

To add an operator, write a class in this package, list it in ``_CLASSES``, and add a stream method
in :mod:`edgesdk.graph.streams`.
"""

from __future__ import annotations

import importlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from edgesdk.graph.plan import PlannedOperator, Step

__all__ = ["start", "version_of"]

_CLASSES = {
    "attach": "detections:Attach",
    "count": "count:TrackCount",
    "crop": "views:Crop",
    "dwell": "count:Dwell",
    "filter": "detections:Filter",
    "gate": "gate:Gate",
    "identify": "identify:Identify",
    "line_count": "count:LineCount",
    "sample": "sample:Sample",
    "speed": "speed:Speed",
    "burst": "sample:Burst",
    "top": "detections:Top",
    "track": "bytetrack:ByteTrack",
    "track_sample": "identify:TrackSample",
    "window": "window:Window",
    "zone": "views:Zone",
    "zone_count": "count:ZoneCount",
}

# Increase an operator's version when its results change: it is part of the ids. The default is 1.
_VERSIONS = {
    "count": 2,
    "dwell": 3,
    "gate": 4,
    "identify": 2,
    "line_count": 4,
    "speed": 2,
    "track": 2,
    "track_sample": 2,
    "zone_count": 3,
}


def version_of(kind: str, params: Mapping[str, Any]) -> int:
    """Returns the version of the operator *kind* with these parameters."""
    if kind == "filter" and params["zone"] is not None:
        return 2  # the frame's border counts as inside; filters without a zone are unchanged
    return _VERSIONS.get(kind, 1)


def start(planned: PlannedOperator) -> Step:
    """Makes the state of an operator for one stream: see :meth:`PlannedOperator.start`."""
    if planned.custom is not None:
        from edgesdk.graph.custom import CustomStep

        return CustomStep(planned.custom, planned.params)
    if planned.kind not in _CLASSES:
        raise TypeError(f"{planned.role} operators such as {planned.kind} have no steps")
    module, _, name = _CLASSES[planned.kind].partition(":")
    kind = getattr(importlib.import_module(f"edgesdk.graph.operators.{module}"), name)
    step: Step = kind(**planned.params)
    return step
