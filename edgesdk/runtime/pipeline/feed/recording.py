"""Records the analysed frames of a camera whose ring has no encoded video of its own."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from edgesdk.capture import CaptureSupervisor, Kind, Source
from edgesdk.capture.readers.recordings import NEEDS_NO_VIDEO_KEY
from edgesdk.core.ring import FrameProperties
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.runtime.pipeline.camera_pipeline import CameraPipeline
    from edgesdk.runtime.pipeline.services import FrameHistory

_GAP_PERIODS = 1.25  # of the sampling; a list may come a little late
_MAX_FILLING_FPS = 5.0
_VERDICT_LIFE_NS = 2 * SECOND


class VerdictCounts(NamedTuple):
    """Counts the frames that have passed the applications' selectors, and that gates have held."""

    passed: int
    held: int

    @classmethod
    def of(cls, pipeline: CameraPipeline) -> VerdictCounts:
        """Returns the counts of all applications of *pipeline* so far."""
        all_counts = [stream.channel.counts for stream in pipeline.result_streams.values()]
        passed = sum(counts.passed for counts in all_counts)
        held = sum(counts.held for counts in all_counts)
        return cls(passed, held)


class FeedRecording:
    """Records a raw camera's frames. Of a frame beside encoded video, it stores only the identity,
    and likewise for a client whose detections are used. Owned by the dispatcher."""

    def __init__(
        self, camera: str, source: Source, supervisor: CaptureSupervisor, history: FrameHistory
    ) -> None:
        self._camera = camera
        self._has_main_stream = source.main_stream is not None
        self._is_client = source.kind is Kind.CLIENT
        self._supervisor = supervisor
        self._history = history
        self._recorded_ns = 0
        self._judged_ns = 0  # the capture time of the last frame that was passed or held
        self._is_still = False  # whether that one was held

    def _fills_gap(self, pipeline: CameraPipeline, info: FrameInfo) -> bool:
        """Returns whether a raw camera's frame is recorded, although it was not analysed."""
        if pipeline.graph.camera_detector is None or self._is_client or self._has_main_stream:
            return False
        fps = min(max(pipeline.graph.sampled_fps.values()), _MAX_FILLING_FPS)
        return abs(info.capture_mono_ns - self._recorded_ns) > _GAP_PERIODS * SECOND / fps

    def record(
        self,
        pipeline: CameraPipeline,
        info: FrameInfo,
        view: FrameView,
        properties: FrameProperties,
        before: VerdictCounts,
    ) -> None:
        """Records a frame, if *pipeline* has passed or held it since it had the counts *before*,
        or if the video would otherwise pause because the camera sends too few lists."""
        verdicts = VerdictCounts.of(pipeline)
        if verdicts != before:
            self._judged_ns = info.capture_mono_ns
            self._is_still = verdicts.passed == before.passed
        elif not self._fills_gap(pipeline, info):
            return
        self._recorded_ns = info.capture_mono_ns

        if self._is_client:  # its worker records the images
            if pipeline.graph.camera_detector is not None:
                self._history.keep_frame(self._camera, info)
                self._history.keep_gate(self._camera, NEEDS_NO_VIDEO_KEY, info, True)
            return
        if self._has_main_stream:
            self._history.keep_frame(self._camera, info)

        recorder = self._supervisor.raw_recorder(self._camera)
        if recorder is None:
            return

        is_still = self._is_still and info.capture_mono_ns - self._judged_ns < _VERDICT_LIFE_NS
        properties = replace(
            properties, capture_mono_ns=info.capture_mono_ns, capture_utc_ns=info.capture_utc_ns
        )
        frame_id = info.incarnation, info.sequence
        if not recorder.add(view.source, *frame_id, properties, is_still=is_still):
            return

        # In reprocessing, a sampler that skipped this frame may pick it in place of a held one that
        # was left out, so its gate must hold it too. A gate's own decision is not overwritten.
        for stage in pipeline.graph.stages.values():
            if stage.planned.kind == "gate":
                self._history.keep_gate(self._camera, stage.planned.id, info, False)
