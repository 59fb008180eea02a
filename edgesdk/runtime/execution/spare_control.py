"""Measures what a node's own cameras need, so that optional work leaves room for it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from edgesdk.inference.host import IdleMeter
from edgesdk.runtime.execution.spare_time import WAITING_FRAMES, SpareTime
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.runtime.pipeline.camera import CameraFeed
    from edgesdk.runtime.pipeline_manager import PipelineManager

_PERIOD_NS = SECOND
_MEMORY_NS = 5 * SECOND  # an idle dispatcher polls only every 2 s
_UNRELATED_TO_CPU = ("ok", "held", "failed", "shutdown")


class SpareControl:
    """Reports the cameras of *pipelines* to *spare_time*. Owned by the dispatcher."""

    def __init__(self, spare_time: SpareTime, pipelines: PipelineManager) -> None:
        self._spare_time = spare_time
        self._pipelines = pipelines
        self._idle_meter: IdleMeter | None = None  # exists once there has been optional work
        self._lost_frames = 0
        self._next_poll_ns = 0

    def poll(self, now_ns: int) -> None:
        has_optional_work = self._spare_time.has_been_used
        is_first_use = has_optional_work and self._idle_meter is None
        if now_ns < self._next_poll_ns and not is_first_use:
            return
        self._next_poll_ns = now_ns + _PERIOD_NS

        # A still camera submits nothing, but may see motion at any moment.
        feeds = [feed for feed in self._pipelines.feeds.values() if not feed.pipeline.lossless]
        if slacks_ns := _slacks_ns(feeds):
            self._spare_time.expect_required(min(slacks_ns), now_ns, _MEMORY_NS)

        for feed in feeds:
            if has_optional_work or feed.pipeline.graph.optional_inferences:
                feed.allow_waiting(WAITING_FRAMES)

        if self._idle_meter is not None:
            self._report_cpu(self._idle_meter, feeds, now_ns)
        elif has_optional_work:
            self._idle_meter = IdleMeter()
            self._lost_frames = _lost_frames(feeds)

    def _report_cpu(self, meter: IdleMeter, feeds: Sequence[CameraFeed], now_ns: int) -> None:
        idle_share = meter.measure([feed.status.pid for feed in feeds]) / meter.cores
        lost_frames = _lost_frames(feeds)
        self._spare_time.record_cpu(
            idle_share if self._pipelines.cameras else 1.0,
            has_lost_frames=lost_frames > self._lost_frames,
            now_ns=now_ns,
        )
        self._lost_frames = lost_frames


def _slacks_ns(feeds: Sequence[CameraFeed]) -> list[int]:
    """Returns the times that the cameras' inferences can wait, by deadline and by queue length."""
    slacks_ns = []
    for feed in feeds:
        graph = feed.pipeline.graph
        cost_ns = sum(feed.pipeline.ports[stage.index].cost_ns for stage in graph.inferences)
        for stage in graph.inferences:
            for app in stage.planned.applications:
                slacks_ns.append(graph.deadlines_ns[app] - cost_ns)
                if fps := min(graph.sampled_fps[app], feed.status.fps):
                    slacks_ns.append(int(WAITING_FRAMES * SECOND / fps))
    return slacks_ns


def _lost_frames(feeds: Sequence[CameraFeed]) -> int:
    lost_frames = 0
    for feed in feeds:
        lost_frames += feed.status.unrecorded
        for stream in feed.pipeline.result_streams.values():
            outcomes = stream.channel.outcomes()
            lost_frames += outcomes.total() - sum(outcomes[name] for name in _UNRELATED_TO_CPU)
    return lost_frames
