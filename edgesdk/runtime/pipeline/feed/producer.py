"""Defines what a camera's feed needs to know about the program that writes its ring."""

from __future__ import annotations

from edgesdk.capture import CameraStatus
from edgesdk.capture.demand import FrameDemand
from edgesdk.capture.policies.capture_times import CaptureTimes
from edgesdk.core.detection_rows import CheckedDetections, unpack_rows
from edgesdk.core.ring import Frame, RingReader
from edgesdk.graph.frames import FrameInfo, FrameView


class FrameProducer:
    """Stands for a capture worker, which starts with the feed, selects its frames and dates them
    correctly. :class:`~edgesdk.runtime.pipeline.feed.firmware.FirmwareProducer` overrides what
    differs for another program. Owned by the dispatcher.

    For each frame that enters the pipeline, the feed calls :meth:`capture_times` and then
    :meth:`on_frame`.

    Attributes:
        starts_with_feed: Whether the frames before the first one that is read count as lost.
        reports_first_frame: Whether the camera's state changes as soon as there is a frame.
        has_jumped: Whether the last frame's capture time is on another clock than the one before.
        advice: What the program's developer should correct.
        ring_empty_ns: When the ring last had no unread frame, or 0. The feed sets it.
    """

    starts_with_feed = True
    reports_first_frame = True

    def __init__(self) -> None:
        self.has_jumped = False
        self.advice: tuple[str, ...] = ()
        self.ring_empty_ns = 0

    @property
    def is_ring_announced(self) -> bool:
        """Returns whether the feed is woken when a missing ring appears."""
        return False

    @property
    def pauses_between_samples(self) -> bool:
        """Returns whether it leaves frames out only during a pause that each frame renews."""
        return False

    def is_silent(self, status: CameraStatus) -> bool:
        """Returns whether nothing is left to count until its next frame."""
        return False

    def skip_paused(self, reader: RingReader, demand: FrameDemand, now_ns: int) -> int:
        """Moves *reader* past the frames of a pause, and returns their number."""
        return 0

    def is_paused_at(self, capture_ns: int) -> bool:
        """Returns whether it was asked to leave out the frame of this time."""
        return False

    def capture_times(self, reader: RingReader, frame: Frame, now_ns: int) -> CaptureTimes:
        """Returns the times of *frame*, which is read at *now_ns*."""
        properties = frame.properties
        mono_ns = properties.capture_mono_ns
        return CaptureTimes(mono_ns, properties.capture_utc_ns, mono_ns)

    def on_frame(
        self, reader: RingReader, frame: Frame, info: FrameInfo, demand: FrameDemand, now_ns: int
    ) -> None:
        """Handles what *frame* carries besides its pixels, just before the pipeline gets it."""

    def follow(self, demand: FrameDemand) -> None:
        """Learns what the feed needs from now on. Any thread."""

    def presented(
        self, frame: Frame, info: FrameInfo, view: FrameView
    ) -> tuple[FrameInfo, FrameView]:
        """Returns the *info* and *view* of *frame* for the pipeline. Raises CaptureError."""
        return info, view

    def detections_of(self, frame: Frame, size: tuple[int, int]) -> CheckedDetections | None:
        """Returns the camera's own detections in *frame*, which has that width and height; None if
        the camera has not analysed it."""
        return None if frame.detection_rows is None else unpack_rows(frame.detection_rows, *size)

    def may_be_misdated(self, frame: Frame, times: CaptureTimes, now_ns: int) -> bool:
        """Returns whether *frame* might be recorded at a wrong time."""
        return False
