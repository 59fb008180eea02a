"""Adapts a camera's feed to a ring that firmware, or any other program, writes."""

from __future__ import annotations

import logging
import time
from dataclasses import replace

from edgesdk.capture import CameraState, CameraStatus, CaptureSupervisor, Kind, Source
from edgesdk.capture.demand import FrameDemand
from edgesdk.capture.firmware.writer_pause import WriterPause
from edgesdk.capture.policies.capture_times import CaptureTimeEstimator, CaptureTimes
from edgesdk.capture.readers.ring_images import padding_advice
from edgesdk.core.ring import Frame, RingReader
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.runtime.pipeline.feed.producer import FrameProducer
from edgesdk.support.time_units import SECOND

log = logging.getLogger("edgesdk.runtime.pipeline.camera")  # with the feed's other messages

_MAX_FIRST_FRAME_AGE_NS = SECOND


class FirmwareProducer(FrameProducer):
    """Stands for the writer of a ``ring:`` source. It runs independently of the node, learns only
    through the ring which frames are needed, and may omit capture times or get them wrong."""

    starts_with_feed = False
    reports_first_frame = False

    def __init__(self, camera: str, source: Source, supervisor: CaptureSupervisor) -> None:
        super().__init__()
        self._camera = camera
        self._supervisor = supervisor
        self._pause = WriterPause(source.timeout)
        self._time_estimator = CaptureTimeEstimator(
            derives_utc=source.main_stream is not None,
            has_packets=source.main_stream is not None and source.main_stream.kind is Kind.PACKETS,
        )
        self._logged_advice: set[str] = set()

    @property
    def is_ring_announced(self) -> bool:
        return self._supervisor.announces_rings

    @property
    def pauses_between_samples(self) -> bool:
        return self._time_estimator.is_on_node_clock

    def is_silent(self, status: CameraStatus) -> bool:
        return status.state is not CameraState.STREAMING

    def skip_paused(self, reader: RingReader, demand: FrameDemand, now_ns: int) -> int:
        self._pause.end_if_outdated(reader, demand, now_ns)
        return reader.skip_paused()

    def is_paused_at(self, capture_ns: int) -> bool:
        return self._pause.covers(capture_ns)

    def capture_times(self, reader: RingReader, frame: Frame, now_ns: int) -> CaptureTimes:
        newer_frames = max(0, reader.sequence - frame.sequence)
        now_utc_ns = now_ns + time.time_ns() - time.monotonic_ns()
        times = self._time_estimator.times_of(
            frame.properties, newer_frames, now_ns, now_utc_ns, self.ring_empty_ns
        )
        self.has_jumped = self._time_estimator.has_jumped
        return times

    def on_frame(
        self, reader: RingReader, frame: Frame, info: FrameInfo, demand: FrameDemand, now_ns: int
    ) -> None:
        # Samplers may still wait for a list, and another clock says nothing about their picks.
        lacks_list = demand.needs_detections and frame.detection_rows is None
        if self.pauses_between_samples and not lacks_list:
            self._pause.begin(reader, demand, info.capture_mono_ns, info.frame_rate, now_ns)
        else:
            self._pause.end(reader)
        self._note_advice(frame)

    def presented(
        self, frame: Frame, info: FrameInfo, view: FrameView
    ) -> tuple[FrameInfo, FrameView]:
        if not (info.width and info.height):  # a JPEG states its own size
            info = replace(info, width=view.size[0], height=view.size[1])
        return info, view

    def may_be_misdated(self, frame: Frame, times: CaptureTimes, now_ns: int) -> bool:
        # An old frame from before the start may be on another clock.
        is_old = now_ns - times.local_ns > _MAX_FIRST_FRAME_AGE_NS
        return is_old and not self.ring_empty_ns and not frame.properties.capture_utc_ns

    def _note_advice(self, frame: Frame) -> None:
        """Notes what firmware should correct about *frame*, and logs each text once."""
        self.advice = tuple(filter(None, (self._time_estimator.advice, padding_advice(frame))))
        for advice in self.advice:
            if advice not in self._logged_advice:
                self._logged_advice.add(advice)
                log.warning("camera %s: %s", self._camera, advice)
