"""Records the analysed frames of a camera whose ring has no encoded video of its own."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from edgesdk.capture import CaptureSupervisor, Kind, Source
from edgesdk.capture.readers.recordings import NEEDS_NO_VIDEO_KEY
from edgesdk.core.ring import FrameProperties
from edgesdk.graph.frames import FrameInfo, FrameView

if TYPE_CHECKING:
    from edgesdk.runtime.pipeline.camera_pipeline import CameraPipeline
    from edgesdk.runtime.pipeline.services import FrameHistory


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

    def record(
        self,
        pipeline: CameraPipeline,
        info: FrameInfo,
        view: FrameView,
        properties: FrameProperties,
        before: VerdictCounts,
    ) -> None:
        """Records a frame, if *pipeline* has passed or held it since it had the counts *before*."""
        verdicts = VerdictCounts.of(pipeline)
        if verdicts == before:
            return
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

        is_still = verdicts.passed == before.passed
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
