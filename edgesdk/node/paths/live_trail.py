"""Takes what a counter has got of a frame from a result that is being delivered."""

from __future__ import annotations

from typing import TYPE_CHECKING

from edgesdk.graph.counting.paths import TrailFrame
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.track_context import NO_CONTEXT

if TYPE_CHECKING:
    from edgesdk.runtime.delivery.results import FrameResult
    from edgesdk.runtime.pipeline.stages import Stage


def counters_of(result: FrameResult) -> dict[str, Stage]:
    """Returns the counters among the outputs of *result*, by name."""
    if result.origin is None:
        return {}
    stages = {stage.index: stage for stage in result.origin.stages if stage.is_counter}
    outputs = result.origin.outputs.items()
    return {name: stages[index] for name, index in outputs if index in stages}


def trail_frame(result: FrameResult, counter: Stage) -> TrailFrame:
    """Returns the input of one of :func:`counters_of`. It holds no pixels."""
    origin, record = result.origin, result.record
    assert origin is not None
    times_ns = record.captured.mono_ns, record.captured.utc_ns
    info = FrameInfo(record.sequence, record.incarnation, *times_ns, record.width, record.height)
    context = origin.contexts.get(counter.tracker, NO_CONTEXT)
    return TrailFrame(info, origin.values[counter.inputs[0]], context)
