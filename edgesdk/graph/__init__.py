"""Declares applications as graphs over symbolic cameras, and compiles them to execution plans.

:mod:`~edgesdk.graph.streams` has the stream methods. :mod:`~edgesdk.graph.application` and
:mod:`~edgesdk.graph.custom` have the decorators. :mod:`~edgesdk.graph.compiler` builds an
:class:`ExecutionPlan`, and :mod:`~edgesdk.graph.operators` implements the built-in operators.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from edgesdk.graph.application import Application, BuiltApplication, app
    from edgesdk.graph.compiler import compile_applications, execution_id, operator_id
    from edgesdk.graph.custom import Operator, operator
    from edgesdk.graph.frames import FrameInfo, FrameView
    from edgesdk.graph.operators.speed import ground_plane
    from edgesdk.graph.plan import ExecutionPlan, PlannedOperator, PlannedSink, Step
    from edgesdk.graph.streams import (
        Camera,
        ClassificationStream,
        DetectionStream,
        EmbeddingStream,
        Frames,
        MeasurementStream,
        RawStream,
        Stream,
        TrackStream,
    )

__all__ = [
    "Application",
    "BuiltApplication",
    "Camera",
    "ClassificationStream",
    "DetectionStream",
    "EmbeddingStream",
    "ExecutionPlan",
    "FrameInfo",
    "FrameView",
    "Frames",
    "MeasurementStream",
    "Operator",
    "PlannedOperator",
    "PlannedSink",
    "RawStream",
    "Step",
    "Stream",
    "TrackStream",
    "app",
    "compile_applications",
    "execution_id",
    "ground_plane",
    "operator",
    "operator_id",
]

# The submodules that are searched, in this order, for the names in __all__.
_SUBMODULES = ("frames", "custom", "plan", "streams", "application", "compiler", "operators.speed")


def _load(name: str) -> Any:
    """Imports a name on first use: an SQL query needs the operators' traits, but not NumPy."""
    if name in __all__:
        for submodule in _SUBMODULES:
            namespace = vars(importlib.import_module(f"{__name__}.{submodule}"))
            if name in namespace:
                return namespace[name]
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


if not TYPE_CHECKING:  # or a type checker would accept any name
    __getattr__ = _load
