"""Reads one camera's ring for the dispatcher, and accounts for every frame that is not in it.

The ring's writer is either one of this node's capture workers, or another program such as firmware.
A worker may publish only the frames that are needed. Its ring is then *private*, and a *tag* after
each frame carries the camera's own sequence number. A frame that never reaches the pipeline was

- *skipped* if the worker left it out because no sampler picks it,
- *shed* if the worker needed it, but had no CPU time to decode it, or
- *lost* if the ring had no room for it, or overwrote it before it was read, or if it came before
  the camera's turn on an overloaded node.

A :class:`FrameProducer` holds what depends on the kind of writer.

An *incarnation* is one run of the camera's stream. It is the ring's *epoch* plus an offset.
"""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import msgspec
import numpy as np

from edgesdk.capture import CameraState, CameraStatus, CaptureSupervisor, Source
from edgesdk.capture.demand import WATCHED_SHAPE, DecodeLimit, DetailRequest, FrameDemand, FrameTag
from edgesdk.capture.firmware.main_stream_images import MainStreamImages
from edgesdk.capture.policies.capture_times import CaptureTimes
from edgesdk.capture.source import LOOP_RING_PREFIX, Kind
from edgesdk.core.ring import Bell, Frame, RingMissing, RingReader
from edgesdk.errors import CaptureError, RingError, RingStale, UsageError
from edgesdk.graph.frames import FrameInfo, FrameView, with_camera_detections
from edgesdk.graph.reduced_frames import ReducedFrame
from edgesdk.runtime.pipeline.detail_requests import DetailRequests
from edgesdk.runtime.pipeline.feed.camera_detections import CameraDetections
from edgesdk.runtime.pipeline.feed.client import ClientProducer
from edgesdk.runtime.pipeline.feed.firmware import FirmwareProducer
from edgesdk.runtime.pipeline.feed.incarnations import IncarnationNumbers
from edgesdk.runtime.pipeline.feed.overload import FramesToRead
from edgesdk.runtime.pipeline.feed.producer import FrameProducer
from edgesdk.runtime.pipeline.feed.recording import FeedRecording, VerdictCounts
from edgesdk.runtime.pipeline.frame_views import HeldFrames, view_of
from edgesdk.runtime.pipeline.services import LOSSLESS_HELD, LOSSLESS_OPEN
from edgesdk.runtime.pipeline.stages import StageGraph
from edgesdk.support.time_units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from edgesdk.capture.readers.recordings import RecordedFrames
    from edgesdk.runtime.pipeline.camera_pipeline import CameraPipeline
    from edgesdk.runtime.pipeline.services import FrameHistory

log = logging.getLogger(__name__)

# A camera is polled when its ring signals, its frames make progress or its state changes. These
# intervals cover what has no signal: deadlines while frames are in flight, and else its counters.
BUSY_POLL_NS = 20 * MILLISECOND
IDLE_POLL_NS = 500 * MILLISECOND
# While no frames arrive, only the dispatcher's heartbeat is left.
HEARTBEAT_NS = 2 * SECOND

# An unread ring retains only its newest frame or two, so a missing ring whose creation is not
# announced is polled frequently at first. Polling slows down once it has been absent for long.
_NEWLY_MISSING_POLL_NS = 4 * MILLISECOND
_LONG_MISSING_POLL_NS = 50 * MILLISECOND
_LONG_MISSING_NS = 10 * SECOND

# The extra time for the frames of applications that continue after a reload. It must end before
# the reload stops waiting for the previous plan.
_CONTINUING_GRACE_NS = 4 * SECOND
_RETRY_AFTER_ERROR_NS = SECOND
_STATUS_INTERVAL_NS = 50 * MILLISECOND
_MAX_FRAMES_PER_POLL = 4
_MAX_SLOTS = 64
_WRITER_SLOTS = 4
_DETAIL_WAIT_SHARE = 0.5
"""A sub-stream's frame waits for the main stream's pixels for this share of its deadline."""


@dataclass
class CameraLease:
    """Limits the frames that this node analyses of a camera that it shares with others.

    Any thread may set it. Times are on CLOCK_MONOTONIC.

    Attributes:
        until_ns: Frames are skipped from then on, so a node that was frozen reports none.
        after_ns: Frames captured until then are skipped, because another node has reported them.
        incarnation: The latest incarnation of the camera on another node.
    """

    until_ns: float = math.inf
    after_ns: int = 0
    incarnation: int = 0


class _RingPosition(NamedTuple):
    """Identifies a frame by the ring's own numbers."""

    epoch: int
    sequence: int


class CameraFeed:
    """Reads one camera's frames from its ring into its pipeline, and reports lost frames.

    All methods except the properties and :meth:`watch` run on the dispatcher.

    Args:
        name: The camera's name.
        source: Where its frames come from.
        pipeline: Receives the frames.
        supervisor: Runs the capture workers.
        incarnations_before: Added to the ring's epochs, so that incarnations keep increasing across
            restarts.
        frames: The number of frames after which it stops.
        on_incarnation: Receives the camera's name and the number of each new incarnation.
        on_replaced: Receives the old and the new stages before the first frame of a new pipeline.
        waits_until_ns: Until then, frames are passed over and not counted, because operator state
            is being transferred from another node; see :meth:`claim`. So are the frames outside its
            ``lease``.
        max_held: The most frames whose pixels may be held at once.
        frames_allowed: Returns how many more frames of a lossless source (one that waits for the
            pipeline) the consumers of results have room for.
        watched: See :meth:`watch`.
        full_frames: See :meth:`watch`.
        history: The node's history, if the camera is recorded.

    Attributes:
        frames: The number of frames so far, including skipped, shed and lost ones.
        incarnation: The current incarnation.
        incarnations: The number of incarnations that it has seen.
        done: Whether it has stopped reading.
        error: The last error of a poll.
        analysed_until_ns: The capture time of the newest frame that has entered the pipeline.
        has_predecessor: Whether its operators continue from those of another node that shares the
            camera.
        reader: The reader of the camera's ring; None while the ring does not exist.
        polled_ns: When the dispatcher last polled it.
        main_stream_images: Those of the encoded video beside a firmware's ring.
        interval_ns: How soon the dispatcher polls it again, unless it signals.
        sampled_frames: The number of frames so far that have passed a sampler.
        unread_frames: The number of frames so far that were in the ring, but were never read.
    """

    def __init__(
        self,
        name: str,
        source: Source,
        pipeline: CameraPipeline,
        supervisor: CaptureSupervisor,
        *,
        incarnations_before: int = 0,
        frames: int | None = None,
        on_incarnation: Callable[[str, int], None] = lambda camera, number: None,
        on_replaced: Callable[[StageGraph, StageGraph], None] = lambda old, new: None,
        waits_until_ns: int = 0,
        max_held: int = _MAX_SLOTS,
        frames_allowed: Callable[[], int] = lambda: LOSSLESS_OPEN,
        watched: bool = False,
        full_frames: bool = False,
        history: FrameHistory | None = None,
    ) -> None:
        self.name = name
        self.pipeline = pipeline
        self.frames = 0
        self.incarnation = 0
        self.incarnations = 0
        self.done = False
        self.error = ""
        self.lease = CameraLease()
        self.analysed_until_ns = 0
        self.has_predecessor = False
        self.reader: RingReader | None = None
        self.status = CameraStatus()
        self.polled_ns = 0
        self.interval_ns = 0
        self.sampled_frames = 0
        self.unread_frames = 0
        self.main_stream_images = MainStreamImages(supervisor, name, source.max_pixels)

        self._source = source
        self._supervisor = supervisor
        self._producer = FrameProducer()
        if source.kind is Kind.RING:
            self._producer = FirmwareProducer(name, source, supervisor)
        elif source.kind is Kind.CLIENT:
            self._producer = ClientProducer(name, source, supervisor)
        self._camera_detections = CameraDetections(name)
        self._recording: FeedRecording | None = None
        is_client = source.kind is Kind.CLIENT
        if history is not None and (source.is_raw() or source.main_stream or is_client):
            self._recording = FeedRecording(name, source, supervisor, history)
        self._incarnation_numbers = IncarnationNumbers(incarnations_before)
        self._frame_limit = frames
        self._on_incarnation = on_incarnation
        self._on_replaced = on_replaced
        self._frames_allowed = frames_allowed
        self._held_frames = HeldFrames(max_held)
        self._details = DetailRequests(supervisor, name, source.max_pixels)

        # Handing the camera over to another pipeline or node.
        self._successor: CameraPipeline | None = None
        self._abandon_at_ns = 0  # when frames in flight are dropped; 0 for never
        self._waits_until_ns = waits_until_ns
        self._is_paused = False

        # The newest frame from the ring. Without a position, the frames before it are not counted.
        joins_running_stream = not self._producer.starts_with_feed or waits_until_ns > 0
        self._ring_position = None if joins_running_stream else _RingPosition(0, 0)
        self._last_capture_ns = 0
        self._processed_ns = 0  # the time that samplers saw last, which may be estimated
        self._last_shed_count = 0
        self._counted_sequence = 0
        """The camera's sequence number of the newest frame that is counted."""
        self._counted_ring_full_drops = 0

        # What the capture worker is asked for.
        self._is_watched = watched
        self._needs_full_frames = full_frames
        self._is_idle = False
        self._decode_limit: DecodeLimit | None = None
        self._demand_lock = threading.Lock()
        self._demand = demand_of(source, pipeline.graph, watched=watched, full_frames=full_frames)
        self._producer.follow(self._demand)

        # Polling.
        self._is_tagged = False
        self._is_listening = False
        self._was_signalled = False
        self._has_more_frames = False
        self._retry_at_ns = 0  # after an error
        self._ring_missing_since_ns = 0
        self._status_read_ns = 0

        # Capture times.
        self._origin_ns: int | None = None
        self._recorded_frames: RecordedFrames | None = None
        if source.kind is Kind.RECORDING:
            from edgesdk.capture.readers.recordings import RecordedFrames

            self._recorded_frames = RecordedFrames(source)

    @property
    def touched(self) -> bool:
        """Returns whether an event since the last poll may allow more frames to be read."""
        return self._has_more_frames or self._was_signalled or self.pipeline.touched

    @property
    def poll_interval_ns(self) -> int:
        """Returns how soon it must be polled again even if nothing signals."""
        if self.pipeline.open_tasks or self._successor is not None or self._details.are_open:
            return BUSY_POLL_NS
        if self.done:
            return IDLE_POLL_NS
        if self.reader is None or self._ring_missing_since_ns:
            return self._missing_ring_interval_ns()
        if self._source.lossless or self._frame_limit is not None or self._held_frames.room() <= 0:
            return BUSY_POLL_NS

        return HEARTBEAT_NS if self._producer.is_silent(self.status) else IDLE_POLL_NS

    @property
    def ended(self) -> bool:
        """Returns whether it has stopped reading and has no frames in flight."""
        return self.done and not self.pipeline.open_tasks

    @property
    def decodes_live_video(self) -> bool:
        """Returns whether a worker is decoding a live source for it now."""
        return self._is_tagged and self._source.live and self.status.state is CameraState.STREAMING

    @property
    def is_live(self) -> bool:
        """Returns whether it still reads a source that does not wait for the node."""
        return self._source.live and not self.done

    @property
    def may_wait(self) -> bool:
        """Returns whether an overloaded node may leave its frames unread."""
        source = self._source
        if source.lossless or source.kind is Kind.CLIENT or self._frame_limit is not None:
            return False  # someone awaits a result for each frame
        # A recording, a large preview or an observer would lose them too.
        records_frames = self._recording is not None and source.main_stream is None
        return not records_frames and not self._needs_full_frames

    @property
    def is_idle(self) -> bool:
        """Returns whether the scene is so still that the worker may leave out frames."""
        return self._is_idle

    @property
    def replaced(self) -> bool:
        """Returns whether the pipeline passed to :meth:`replace` is active."""
        return self._successor is None

    @property
    def read_sequence(self) -> int:
        """Returns the ring's number of the newest frame that was read or passed over, or 0."""
        position = self._ring_position
        return 0 if position is None else position.sequence

    @property
    def detail_reader(self) -> RingReader | None:
        """Returns the reader of the ring with its main stream's pixels, if that is open."""
        return self._details.reader

    def epoch_of(self, incarnation: int) -> int:
        """Returns the ring epoch that corresponds to *incarnation* in results."""
        return self._incarnation_numbers.epoch_of(incarnation)

    def poll(
        self, now_ns: int, bell: Bell, wake: Callable[[], object], frames: FramesToRead = "all"
    ) -> None:
        """Reads the available *frames* and handles expired deadlines.

        The ring signals new frames with *bell*. A change of the camera's state calls *wake*.
        """
        if self._was_signalled:
            self._was_signalled = False
            self._status_read_ns = 0  # so that this poll reads the status
        if not self._is_listening and not self.done:
            self._listen(wake)

        self._has_more_frames = False
        self.pipeline.touched = False
        self._details.poll(now_ns, bell)
        self.pipeline.tick(now_ns)
        if self._abandon_at_ns and self._must_abandon(now_ns):
            self.pipeline.abandon()

        if self._successor is not None:
            if self.pipeline.open_tasks:
                return  # newer frames wait in the ring
            self._switch_to(self._successor)

        if self.done or now_ns < self._retry_at_ns or frames == "none":
            return
        if self.reader is not None or self._open_ring(now_ns, bell):
            self._read_frames(now_ns, only_newest=frames == "newest")

    def replace(self, pipeline: CameraPipeline, until_ns: int) -> None:
        """Switches to *pipeline* once no frames are in flight. It inherits the operators' states.

        Frames still in flight at *until_ns* are dropped (``shutdown``). That is put off by up to
        4 s while an application of *pipeline* has one that can still meet its deadline.
        """
        self.pipeline.give_up_optional_work()  # no frame is read until it has ended
        self._successor = pipeline
        self._abandon_at_ns = until_ns
        self._has_more_frames = True
        self._is_idle = False
        self._send_demand()

    def allow_waiting(self, frames: int) -> None:
        """Lets the pipeline hold at least that many *frames*, whatever the size of the ring."""
        self._held_frames.extend(frames)

    def watch(self, watched: bool, *, full_frames: bool = False) -> None:
        """Sets what previews and observers need. Any thread.

        *watched* is true if they need every frame. *full_frames* is true if a sub-stream's frames
        are too small for them.
        """
        self._is_watched = watched
        self._needs_full_frames = full_frames
        self._send_demand()
        self._has_more_frames = True  # a poll ends the pause of a ring's writer

    def limit_decoding(self, limit: DecodeLimit | None) -> None:
        """Passes *limit* to the capture worker; None lifts it."""
        if limit != self._decode_limit and not self.done:
            self._decode_limit = limit
            with contextlib.suppress(UsageError):  # the supervisor is closing
                self._supervisor.limit_decoding(self.name, limit)

    def claim(self, until_ns: int) -> bool:
        """Makes the wait for operator states last until *until_ns*, while they are being imported.

        Returns False if the camera has stopped waiting and its operators started without them.
        """
        if self.done or self._is_paused or time.monotonic_ns() >= self._waits_until_ns:
            return False
        self._waits_until_ns = until_ns
        return True

    def pause(self, until_ns: int) -> None:
        """Passes over frames until *until_ns*, because another node takes over the camera."""
        self._waits_until_ns = until_ns
        self._is_paused = True

    def on_poll_error(self, error: Exception) -> None:
        """Handles an exception from a poll: closes the ring and delays the next attempt."""
        if str(error) != self.error:  # retried every second, possibly for days
            log.warning(
                "camera %s: %s", self.name, error, exc_info=not isinstance(error, RingError)
            )
        self.error = str(error)
        self._close_ring()
        self._retry_at_ns = time.monotonic_ns() + _RETRY_AFTER_ERROR_NS

    def finish(self, until_ns: int = 0) -> None:
        """Stops reading frames. If *until_ns* is given, frames still in flight then are dropped."""
        self._abandon_at_ns = until_ns or self._abandon_at_ns
        if not self.done:
            self.done = True
            self._count_trailing_unpublished(self._read_status())
        self._close_ring()
        self._details.close()
        self.main_stream_images.close()

    def _must_abandon(self, now_ns: int) -> bool:
        if now_ns < self._abandon_at_ns:
            return False
        if self._successor is None or now_ns >= self._abandon_at_ns + _CONTINUING_GRACE_NS:
            return True
        return not self.pipeline.has_timely_frames(self._successor.result_streams, now_ns)

    def _switch_to(self, successor: CameraPipeline) -> None:
        successor.take_over(self.pipeline)
        self._on_replaced(self.pipeline.graph, successor.graph)
        self.pipeline = successor
        self._successor = None
        self._abandon_at_ns = 0

    # The capture worker.

    def _listen(self, wake: Callable[[], object]) -> None:
        def on_state_changed() -> None:
            self._was_signalled = True
            wake()

        with contextlib.suppress(UsageError):  # the supervisor is closing
            self._supervisor.listen(self.name, on_state_changed)
        self._is_listening = True

    def _report_stillness(self) -> None:
        """Lets the worker leave out frames without change, while no gate would pass them."""
        graph = self.pipeline.graph
        is_idle = graph.is_still and not any(gate.needs_every_frame for gate in graph.gates)
        if is_idle != self._is_idle:
            self._is_idle = is_idle
            self._send_demand()

    def _send_demand(self) -> None:
        """Informs the capture worker which frames are needed from now on."""
        with self._demand_lock, contextlib.suppress(UsageError):  # the supervisor is closing
            graph = (self._successor or self.pipeline).graph
            if self.done:
                return  # the name may belong to another camera by now

            demand = demand_of(
                self._source, graph, watched=self._is_watched, full_frames=self._needs_full_frames
            )
            self._demand = demand
            self._producer.follow(demand)
            may_idle = self._is_idle and not self._is_watched
            self._supervisor.request(
                self.name,
                demand.rates,
                full_frames=demand.full_frames,
                analysed_fps=demand.analysed_fps,
                idle=_motion_mask(graph) if may_idle else None,
            )

    def _read_status(self) -> CameraStatus:
        with contextlib.suppress(UsageError):  # the supervisor is closing
            status = self._supervisor.status(self.name)
            advice = self._producer.advice
            if self.pipeline.graph.camera_detector is not None:
                advice += self._camera_detections.advice
            if advice:
                status = msgspec.structs.replace(status, advice=status.advice + advice)
            self.status = status
        return self.status

    def _check_status(self, now_ns: int, *, is_ring_empty: bool) -> None:
        """Counts the frames that only the camera's status reports, and notices the stream's end."""
        has_ended = self.status.state is CameraState.ENDED
        if now_ns - self._status_read_ns <= _STATUS_INTERVAL_NS and not has_ended:
            return
        self._status_read_ns = now_ns
        status = self._read_status()

        for stream in self.pipeline.result_streams.values():
            stream.count_rates.is_frozen = status.may_be_frozen
        self._count_trailing_unpublished(status)
        new_ring_full_drops = status.dropped_full - self._counted_ring_full_drops
        if new_ring_full_drops > 0:
            self._counted_ring_full_drops = status.dropped_full
            self._count_lost(new_ring_full_drops)

        if self._is_ring_orphaned(status):
            self._close_ring()
            self._has_more_frames = True
            return
        is_drained = is_ring_empty and status.state is CameraState.ENDED and self._has_read_all()
        if is_drained or self._has_reached_limit():
            self.finish()

    # The ring.

    def _open_ring(self, now_ns: int, bell: Bell) -> bool:
        """Opens :attr:`reader`. Returns False if the ring does not exist."""
        ring, self._is_tagged = self._supervisor.reader_ring(self.name)
        try:
            self.reader = RingReader(ring, bell=bell)
        except RingMissing:
            self._on_ring_missing(now_ns)
            return False
        self._on_attached(self.reader)
        return True

    def _reopen_ring(self, now_ns: int) -> None:
        assert self.reader is not None
        try:
            self.reader.reopen(timeout=0)
        except RingMissing:
            # The ring is being replaced or is gone; the camera's status will show which.
            self._on_ring_missing(now_ns)
        else:
            self._on_attached(self.reader)
            self._has_more_frames = True

    def _close_ring(self) -> None:
        if self.reader is not None:
            self.reader.close()
            self.reader = None

    def _on_attached(self, reader: RingReader) -> None:
        self._ring_missing_since_ns = 0
        self._retry_at_ns = 0
        is_short_loop = reader.max_holds == 1 and self._source.location.startswith(LOOP_RING_PREFIX)
        self._held_frames.fit(reader.max_holds, private=self._is_tagged or is_short_loop)

    def _on_ring_missing(self, now_ns: int) -> None:
        self._ring_missing_since_ns = self._ring_missing_since_ns or now_ns
        self._producer.ring_empty_ns = now_ns
        self._check_status(now_ns, is_ring_empty=True)

    def _missing_ring_interval_ns(self) -> int:
        """Returns how soon to look again for a ring that is not open."""
        if self._producer.is_ring_announced:
            return _RETRY_AFTER_ERROR_NS if self._retry_at_ns else HEARTBEAT_NS

        since_ns = self._ring_missing_since_ns
        is_long_missing = since_ns > 0 and time.monotonic_ns() - since_ns > _LONG_MISSING_NS
        if not is_long_missing:
            return _NEWLY_MISSING_POLL_NS
        return IDLE_POLL_NS if self._producer.reports_first_frame else _LONG_MISSING_POLL_NS

    def _is_ring_orphaned(self, status: CameraStatus) -> bool:
        """Returns whether the writer has left the open ring, and that is exhausted.

        A reader is not told of a new ring if someone else has removed its own, or if firmware has
        ended the stream before removing it.
        """
        if self.reader is None:
            return False
        if self._source.kind is Kind.RING and status.state is not CameraState.ENDED:
            return self.reader.stale and self.reader.ended
        if not self._is_tagged or self._ring_position is None:
            return False
        return status.incarnation > self._ring_position.epoch and self._has_read_all()

    def _has_read_all(self) -> bool:
        return self.reader is None or self.reader.sequence <= self.read_sequence

    # Frames.

    def _read_frames(self, now_ns: int, *, only_newest: bool) -> None:
        """Passes as many frames from the ring to the pipeline as that has room for."""
        reader = self.reader
        assert reader is not None
        is_suspended = self._is_suspended(now_ns)
        if self.pipeline.graph.has_custom_operators and not self.pipeline.lossless:
            self._held_frames.is_shared_with_code = True

        if paused_frames := self._producer.skip_paused(reader, self._demand, now_ns):
            self._skip(paused_frames, is_counted=not is_suspended)

        room = self._room_for_frames(is_suspended)
        frames: list[Frame] = []
        if room > 0:
            try:
                frames = reader.take(room, latest=only_newest)
            except RingStale:
                self._reopen_ring(now_ns)
                return
        if frames:
            self._acknowledge(frames[-1].sequence)

        for frame in frames:
            capture_ns = frame.properties.capture_mono_ns
            was_reported_elsewhere = 0 < capture_ns <= self.lease.after_ns
            entered_ns = time.monotonic_ns()  # the node may have been frozen since now_ns
            if is_suspended or was_reported_elsewhere or entered_ns >= self.lease.until_ns:
                self._advance_to(frame, self._tag_of(frame))
            elif self._producer.is_paused_at(capture_ns) and self._follows_directly(frame):
                self._skip(1)  # the library of older firmware signals every frame
            else:
                self._process(reader, frame, entered_ns)
        if len(frames) < room:
            self._producer.ring_empty_ns = now_ns

        is_pipeline_full = self.pipeline.lossless and self.pipeline.open_tasks >= LOSSLESS_OPEN
        self._has_more_frames = room > 0 and len(frames) == room and not is_pipeline_full
        self._check_status(now_ns, is_ring_empty=len(frames) < room)
        if self._source.idle or self._source.substream is not None:
            self._report_stillness()

    def _follows_directly(self, frame: Frame) -> bool:
        return self._ring_position == (frame.epoch, frame.sequence - 1)

    def _is_suspended(self, now_ns: int) -> bool:
        """Returns whether no frame may be analysed now: it is waiting, paused or has no lease."""
        return now_ns < self._waits_until_ns or now_ns >= self.lease.until_ns

    def _room_for_frames(self, is_suspended: bool) -> int:
        """Returns how many frames to read now. It may be negative."""
        room = min(_MAX_FRAMES_PER_POLL, self._held_frames.room())
        if self.pipeline.lossless:
            allowed_frames = min(LOSSLESS_OPEN - self.pipeline.open_tasks, self._frames_allowed())
            room = 0 if is_suspended else min(room, allowed_frames)
        if self._frame_limit is not None:
            room = min(room, self._frame_limit - self.frames)
        return room

    def _has_reached_limit(self) -> bool:
        return self._frame_limit is not None and self.frames >= self._frame_limit

    def _acknowledge(self, sequence: int) -> None:
        """Informs the supervisor that the frames up to *sequence* were read, if that is news."""
        if not self._source.live:
            with contextlib.suppress(UsageError):  # the supervisor is closing
                self._supervisor.acknowledge(self.name, sequence)
        if self.status.state is not CameraState.STREAMING:
            with contextlib.suppress(UsageError):
                self._supervisor.recheck(self.name)

    def _tag_of(self, frame: Frame) -> FrameTag:
        """Returns the tag of *frame*, or an equivalent one if its ring has no tags."""
        if self._is_tagged:
            return FrameTag.read(frame.data)
        if not self._source.live:
            reported_origin_ns = self._read_status().origin_ns
            if reported_origin_ns or self._origin_ns is None:
                self._origin_ns = reported_origin_ns or frame.properties.capture_mono_ns
        return FrameTag(
            frame.sequence,
            keyframe_interval_ns=0,
            origin_ns=self._origin_ns or 0,
            epoch=frame.epoch,
        )

    def _process(self, reader: RingReader, frame: Frame, now_ns: int) -> None:
        """Counts *frame* and the gap before it, and passes it to the pipeline."""
        tag = self._tag_of(frame)
        times = self._producer.capture_times(reader, frame, now_ns)
        if self._producer.has_jumped:
            self._incarnation_numbers.end_by_jump(self.incarnation)
            self._processed_ns = 0
        self._count_gap(frame, tag, times.mono_ns)
        self._advance_to(frame, tag)
        self._update_incarnation(tag.epoch)
        if self._is_tagged and self._has_reached_limit():
            return  # the limit was reached among the skipped frames

        self.frames += 1
        self.analysed_until_ns = frame.properties.capture_mono_ns
        self._processed_ns = times.mono_ns
        info = self._frame_info(frame, tag, times)
        self.pipeline.tracking.has_assumed_rate |= tag.has_assumed_rate
        if tag.cuts:
            self.pipeline.tracking.note_cuts(tag.cuts, info)
        delay_ns = tag.delay_ns + times.local_ns - times.mono_ns
        self._producer.on_frame(reader, frame, info, self._demand, now_ns)
        recording = self._recording
        if recording is not None and self._producer.may_be_misdated(frame, times, now_ns):
            recording = None

        is_from_substream = bool(tag.full_width)
        lease = self._held_frames.keep(frame, copy=is_from_substream)
        try:
            view = view_of(frame, self._source.max_pixels)
            if is_from_substream:
                view = self._reduced_view(view, tag)
            info, view = self._producer.presented(frame, info, view)
        except (RingError, CaptureError) as error:
            self.pipeline.reject(info, f"{self._source.redacted}: {error}")
        else:
            graph = self.pipeline.graph
            if graph.camera_detector is not None and self._recorded_frames is None:
                received = self._producer.detections_of(frame, view.size)
                detections = self._camera_detections.receive(received, graph, now_ns)
                view = with_camera_detections(view, detections)
            verdicts_before = None if recording is None else VerdictCounts.of(self.pipeline)
            if self.pipeline.frame(info, view, now_ns, lease, delay_ns):
                self.sampled_frames += 1
            if recording is not None and verdicts_before is not None:
                recording.record(self.pipeline, info, view, frame.properties, verdicts_before)
        finally:
            lease.release()

    def _skip(self, frames: int, *, is_counted: bool = True) -> None:
        """Passes over the next *frames* of another program's ring, which no sampler picks."""
        position = self._ring_position
        if position is not None:
            self._ring_position = position._replace(sequence=position.sequence + frames)
            self._counted_sequence += frames
            if is_counted:
                self._count_unpublished(frames, 0, 0)

    def _frame_info(self, frame: Frame, tag: FrameTag, times: CaptureTimes) -> FrameInfo:
        properties = frame.properties
        if self._recorded_frames is not None:
            return FrameInfo(**self._recorded_frames.identify(properties.capture_mono_ns))

        return FrameInfo(
            tag.sequence,
            self.incarnation,
            times.mono_ns,
            times.utc_ns,
            tag.full_width or properties.width,
            tag.full_height or properties.height,
            properties.frame_rate,
            tag.origin_ns,
            tag.keyframe_interval_ns,
        )

    def _reduced_view(self, small_view: FrameView, tag: FrameTag) -> FrameView:
        """Wraps the pixels of a sub-stream. Raises CaptureError if the frame is too large."""
        self._source.refuse_bomb(tag.full_width, tag.full_height)
        fetch_detail = partial(self._fetch_detail, tag.sequence) if tag.has_detail else None
        full_size = (tag.full_width, tag.full_height)
        return FrameView.of_reduced(ReducedFrame(small_view, full_size, fetch_detail))

    def _fetch_detail(self, sequence: int, frame: ReducedFrame) -> None:
        """Requests the main stream's pixels for a *frame* of the sub-stream."""
        graph = self.pipeline.graph
        timeout_ns = round(_DETAIL_WAIT_SHARE * min(graph.deadlines_ns.values()))
        self._details.send(DetailRequest(sequence, graph.still_ns), frame, timeout_ns)
        self.pipeline.touched = True

    # Counting the frames that do not reach the pipeline.

    def _count_gap(self, frame: Frame, tag: FrameTag, capture_ns: int) -> None:
        """Counts the frames between the previous one from the ring and *frame*, of *capture_ns*.

        Those that the ring carried were lost. The worker did not publish the others.
        """
        position = self._ring_position
        if position is None:
            return

        lost_frames = frame.sequence - position.sequence - 1
        if lost_frames < 0:  # the sequence restarted at one, so this is a new ring
            self._incarnation_numbers.follow_new_ring(position.epoch, tag.epoch)
            lost_frames = frame.sequence - 1
            self._counted_sequence = 0
        self.unread_frames += lost_frames
        if lost_frames and self._producer.pauses_between_samples and self._processed_ns:
            # A pause ends while the node is held up, so the ring then carries every frame.
            self.frames += lost_frames
            self.pipeline.count_missed(lost_frames, self._processed_ns, capture_ns, "overrun")
        elif lost_frames:
            self._count_lost(lost_frames)

        unpublished_frames = tag.sequence - self._counted_sequence - 1 - lost_frames
        shed_frames = max(0, tag.shed - self._last_shed_count)  # a new worker counts from zero
        self._count_unpublished(unpublished_frames, shed_frames, frame.properties.capture_mono_ns)

    def _advance_to(self, frame: Frame, tag: FrameTag) -> None:
        self._ring_position = _RingPosition(tag.epoch, frame.sequence)
        self._counted_sequence = tag.sequence
        self._last_capture_ns = frame.properties.capture_mono_ns
        self._last_shed_count = tag.shed

    def _update_incarnation(self, epoch: int) -> None:
        incarnation = self._incarnation_numbers.offset + epoch
        if incarnation != self.incarnation:
            self.incarnation = incarnation
            self.incarnations += 1
            self._on_incarnation(self.name, incarnation)

    def _count_lost(self, frames: int) -> None:
        self.frames += frames
        self.pipeline.count_lost(frames)

    def _count_unpublished(self, frames: int, shed_frames: int, before_ns: int) -> None:
        """Counts *frames* that the worker has not published before the capture time *before_ns*.

        Of these, *shed_frames* were shed, and the others were skipped.
        """
        if self._frame_limit is not None:
            frames = min(frames, self._frame_limit - self.frames)
        if frames <= 0:
            return
        self.frames += frames
        shed_frames = min(shed_frames, frames)
        self.pipeline.count_skipped(frames - shed_frames)
        if shed_frames:
            self.pipeline.count_shed(shed_frames, self._last_capture_ns, before_ns)

    def _count_trailing_unpublished(self, status: CameraStatus) -> None:
        """Counts the frames that the worker has left out since the newest one in the ring."""
        newest_published = (status.incarnation, status.published)
        has_caught_up = self._is_tagged and self._ring_position == newest_published
        # How many samples the shed frames have cost is known only once the next frame has come.
        is_final = not status.shed or self.done
        uncounted_frames = status.sequence - self._counted_sequence
        if has_caught_up and is_final and uncounted_frames > 0:
            now_ns = time.monotonic_ns()
            if not self._is_suspended(now_ns):
                self._count_unpublished(uncounted_frames, status.shed, now_ns)
            self._counted_sequence = status.sequence


def demand_of(
    source: Source, graph: StageGraph, *, watched: bool, full_frames: bool
) -> FrameDemand:
    """Returns the frames that a worker must publish for *graph*; see :meth:`CameraFeed.watch`."""
    # The frames of a recording are already selected.
    needs_all_frames = watched or source.kind is Kind.RECORDING
    needs_detections = graph.camera_detector is not None
    if needs_detections and source.kind is not Kind.RING:  # a worker cannot tell which have any
        needs_all_frames = True
    fps = max(graph.sampled_fps.values())
    return FrameDemand(
        rates=None if needs_all_frames else graph.rates(),
        full_frames=full_frames or graph.copies_before_gate,
        analysed_fps=fps if math.isfinite(fps) else 0.0,
        needs_detections=needs_detections,
    )


def _motion_mask(graph: StageGraph) -> bytes:
    """Returns a bit mask of the areas in which motion opens any gate of *graph*."""
    mask = np.zeros(WATCHED_SHAPE, np.bool_)
    for gate in graph.gates:
        mask |= gate.counted_pixels(WATCHED_SHAPE)
    return np.packbits(mask).tobytes()


def slots_needed(
    pipeline: CameraPipeline, configured: int, queue: int, *, keeps_pixels: bool, spare: int = 0
) -> int:
    """Returns the number of slots that a camera's ring needs, at most 64.

    It needs one per frame that the pipeline may hold and some for the writer, but at least the
    *configured* number, and in addition *spare*. A private ring has fewer if the frames are large;
    see :class:`~edgesdk.runtime.pipeline.frame_views.HeldFrames`.
    """
    waiting_frames = LOSSLESS_HELD if pipeline.lossless else queue
    pixel_stages = pipeline.graph.pixel_stages
    has_only_regions = bool(pixel_stages) and all(stage.regions for stage in pixel_stages)
    if pipeline.lossless and has_only_regions and not keeps_pixels:
        waiting_frames = 0  # such frames run one at a time, so more would only take memory
    running_frames = max(1, len(pixel_stages))
    observed_frames = 1 if keeps_pixels else 0
    slots = _WRITER_SLOTS + waiting_frames + running_frames + observed_frames
    return min(_MAX_SLOTS, max(configured, slots) + spare)
