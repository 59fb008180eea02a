"""Reads one camera's ring for the dispatcher."""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from edgesdk.capture import CameraState, CameraStatus, CaptureSupervisor, Source
from edgesdk.capture.demand import WATCHED_SHAPE, DecodeLimit, DetailRequest, FrameDemand, FrameTag
from edgesdk.capture.source import Kind
from edgesdk.core.ring import Bell, Frame, RingMissing, RingReader
from edgesdk.errors import CaptureError, RingError, RingStale, UsageError
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.reduced_frames import ReducedFrame
from edgesdk.runtime.pipeline.camera_pipeline import LOSSLESS_HELD, LOSSLESS_OPEN, CameraPipeline
from edgesdk.runtime.pipeline.capture_times import CaptureTimeEstimator
from edgesdk.runtime.pipeline.detail_requests import DetailRequests
from edgesdk.runtime.pipeline.frame_views import HeldFrames, view_of
from edgesdk.runtime.pipeline.stages import StageGraph

if TYPE_CHECKING:
    from edgesdk.capture.readers.recordings import RecordedFrames

log = logging.getLogger(__name__)

_TAKE = 4
# A camera is polled when its ring signals, its frames make progress or its state changes. These
# intervals cover what has no signal: deadlines while frames are in flight, and else its counters.
BUSY_POLL_NS = 20_000_000
IDLE_POLL_NS = 500_000_000
# While no frames arrive, only the dispatcher's heartbeat is left.
HEARTBEAT_NS = 2_000_000_000
# An unread ring retains only its newest frame or two, so a missing ring whose creation is not
# announced is polled frequently at first. Polling slows down once it has been absent for this long.
_HURRIED_POLL_NS = 4_000_000
_MISSING_TOO_LONG_NS = 10_000_000_000
_AT_LEISURE_NS = 50_000_000
_AFTER_ERROR_NS = 1_000_000_000
_STATUS_INTERVAL_NS = 50_000_000
_MAX_SLOTS = 64
# A frame waits for the main stream's pixels for this share of its deadline.
_DETAIL_WAIT_SHARE = 0.5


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


class CameraFeed:
    """Reads one camera's frames from its ring into its pipeline, and reports lost frames.

    *incarnations_before* is added to the ring's epochs, so that incarnations keep increasing across
    restarts. *frames* limits the number of frames, and *max_held* the number whose pixels are held.
    Until *waits_until_ns*, frames are skipped and not counted, because operator state is being
    transferred from another node (see :meth:`claim`). So are those outside its ``lease``.
    *frames_allowed* returns how many more frames of a lossless source the consumers of results have
    room for. *on_replaced* receives the old and the new stages before the first frame of a new
    pipeline. All methods except the properties and :meth:`watch` run on the dispatcher.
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
        """The capture time of the newest frame that has entered the pipeline."""
        self.has_predecessor = False
        """Whether its operators continue from those of another node that shares the camera."""
        self.reader: RingReader | None = None
        """The reader of the camera's ring; None while the ring does not exist."""
        self.status = CameraStatus()
        self.polled_ns = self.interval_ns = 0
        """When the dispatcher last polled it, and how soon it does again unless it signals."""
        self._source = source
        self._supervisor = supervisor
        self._before = incarnations_before
        self._limit = frames
        self._on_incarnation = on_incarnation
        self._on_replaced = on_replaced
        self._waits_until_ns = waits_until_ns
        self._is_paused = False
        unknown = source.kind == "ring" or waits_until_ns > 0
        self._last: tuple[int, int] | None = None if unknown else (0, 0)
        self._sequence = 0  # of the newest frame that is counted; _last has the ring's numbers
        # The capture time and the tag's count of shed frames, of the newest frame from the ring.
        self._capture_ns = 0
        self._shed = 0
        self._decode_limit: DecodeLimit | None = None
        self._tagged = False
        self._held_frames = HeldFrames(max_held)
        self._frames_allowed = frames_allowed
        self._watched = watched
        self._full_frames = full_frames
        self._is_idle = False
        self._details = DetailRequests(supervisor, name, source.max_pixels)
        self._requesting = threading.Lock()
        self._listening = self._was_signalled = False
        self._origin_ns: int | None = None
        self._recheck_until_ns = 0
        self._missing_since_ns = 0
        self._has_more_frames = False
        self._status_at_ns = 0
        self._full = 0
        self._successor: CameraPipeline | None = None
        self._until_ns = 0
        self._time_estimator = CaptureTimeEstimator() if source.kind is Kind.RING else None
        self._recorded: RecordedFrames | None = None
        if source.kind is Kind.RECORDING:
            from edgesdk.capture.readers.recordings import RecordedFrames

            self._recorded = RecordedFrames(source)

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
        is_external = self._source.kind is Kind.RING
        if self.reader is None or self._missing_since_ns:
            if is_external and self._supervisor.announces_rings:
                return _AFTER_ERROR_NS if self._recheck_until_ns else HEARTBEAT_NS
            if not self._missing_too_long:
                return _HURRIED_POLL_NS
            # A worker reports its first frame, but other processes do not.
            return _AT_LEISURE_NS if is_external else IDLE_POLL_NS
        if self._source.lossless or self._limit is not None or self._held_frames.room() <= 0:
            return BUSY_POLL_NS
        is_silent = is_external and self.status.state is not CameraState.STREAMING
        return HEARTBEAT_NS if is_silent else IDLE_POLL_NS

    @property
    def ended(self) -> bool:
        """Returns whether it has stopped reading and has no frames in flight."""
        return self.done and not self.pipeline.open_tasks

    @property
    def decodes_live_video(self) -> bool:
        """Returns whether a worker is decoding a live source for it now."""
        return self._tagged and self._source.live and self.status.state is CameraState.STREAMING

    @property
    def replaced(self) -> bool:
        """Returns whether the pipeline passed to :meth:`replace` is active."""
        return self._successor is None

    def was_rung(self, rung: Sequence[object]) -> bool:
        """Returns whether one of its readers is among those that a bell reports as *rung*."""
        return self.reader in rung or self._details.reader in rung

    def poll(self, now_ns: int, bell: Bell, wake: Callable[[], object]) -> None:
        """Reads available frames and handles expired deadlines. The ring signals *bell*, and a
        change of the camera's state calls *wake*."""
        pipeline = self.pipeline
        if self._was_signalled:
            self._was_signalled, self._status_at_ns = False, 0
        if not self._listening and not self.done:
            self._listen(wake)
        self._has_more_frames = pipeline.touched = False
        self._details.poll(now_ns, bell)
        pipeline.tick(now_ns)
        if self._until_ns and now_ns >= self._until_ns:
            pipeline.abandon()
        if self._successor is not None:
            if pipeline.open_tasks:
                return  # newer frames wait in the ring
            self._successor.take_over(pipeline)
            self._on_replaced(pipeline.graph, self._successor.graph)
            self.pipeline, self._successor, self._until_ns = self._successor, None, 0
        if (
            self.done
            or now_ns < self._recheck_until_ns
            or not (self.reader or self._open(now_ns, bell))
        ):
            return
        assert self.reader is not None
        waiting = self._is_waiting(now_ns)
        if self.pipeline.graph.has_code and not self.pipeline.lossless:
            self._held_frames.is_shared_with_code = True
        room = min(_TAKE, self._held_frames.room())
        if self.pipeline.lossless:
            allowed = min(LOSSLESS_OPEN - self.pipeline.open_tasks, self._frames_allowed())
            room = 0 if waiting else min(room, allowed)
        if self._limit is not None:
            room = min(room, self._limit - self.frames)
        frames: list[Frame] = []
        if room > 0:
            try:
                frames = self.reader.take(room)
            except RingStale:
                self._reopen(now_ns)
                return
        if frames and not self._source.live:
            with contextlib.suppress(UsageError):  # the supervisor is closing
                self._supervisor.acknowledge(self.name, frames[-1].sequence)
        if frames and self.status.state is not CameraState.STREAMING:
            with contextlib.suppress(UsageError):
                self._supervisor.recheck(self.name)
        for frame in frames:
            if waiting or 0 < frame.properties.capture_mono_ns <= self.lease.after_ns:
                self._advance_to(frame, self._tag(frame))
            else:
                self._take(frame)
        full = self.pipeline.lossless and self.pipeline.open_tasks >= LOSSLESS_OPEN
        self._has_more_frames = len(frames) == room > 0 and not full
        self._check_status(now_ns, empty=room > 0 and len(frames) < room)
        if self._source.idle or self._source.substream is not None:
            self._report_stillness()

    def replace(self, pipeline: CameraPipeline, until_ns: int) -> None:
        """Switches to *pipeline*, which inherits the operators' states, once no frames are in
        flight.

        Frames still in flight at *until_ns* are dropped (``shutdown``).
        """
        self._successor, self._until_ns, self._has_more_frames = pipeline, until_ns, True
        self._is_idle = False
        self._request()

    def watch(self, watched: bool, *, full_frames: bool = False) -> None:
        """Sets whether a preview is open, which needs every frame, and whether a sub-stream's
        frames are too small for some observer. Any thread."""
        self._watched = watched
        self._full_frames = full_frames
        self._request()

    def limit_decoding(self, limit: DecodeLimit | None) -> None:
        """Passes *limit* to the capture worker; None lifts it."""
        if limit != self._decode_limit and not self.done:
            self._decode_limit = limit
            with contextlib.suppress(UsageError):  # the supervisor is closing
                self._supervisor.limit_decoding(self.name, limit)

    def _is_waiting(self, now_ns: int) -> bool:
        return not self._waits_until_ns <= now_ns < self.lease.until_ns

    def _report_stillness(self) -> None:
        """Lets the worker leave out frames in which it sees no change, while no gate would."""
        graph = self.pipeline.graph
        is_idle = graph.is_still and not any(gate.needs_every_frame for gate in graph.gates)
        if is_idle != self._is_idle:
            self._is_idle = is_idle
            self._request()

    def _request(self) -> None:
        """Tells the capture worker which frames are needed from now on."""
        with self._requesting, contextlib.suppress(UsageError):  # the supervisor is closing
            graph = (self._successor or self.pipeline).graph
            if not self.done:  # or the name may belong to another camera
                demand = demand_of(
                    self._source, graph, watched=self._watched, full_frames=self._full_frames
                )
                self._supervisor.request(
                    self.name,
                    demand.rates,
                    full_frames=demand.full_frames,
                    analysed_fps=demand.analysed_fps,
                    idle=_watched_mask(graph) if self._is_idle and not self._watched else None,
                )

    def _listen(self, wake: Callable[[], object]) -> None:
        def changed() -> None:
            self._was_signalled = True
            wake()

        with contextlib.suppress(UsageError):  # the supervisor is closing
            self._supervisor.listen(self.name, changed)
        self._listening = True

    def claim(self, until_ns: int) -> bool:
        """Extends the wait for operator states to *until_ns*, because they are being imported.

        Returns False if the camera has stopped waiting and its operators started without them.
        """
        if self.done or self._is_paused or time.monotonic_ns() >= self._waits_until_ns:
            return False
        self._waits_until_ns = until_ns
        return True

    def pause(self, until_ns: int) -> None:
        """Skips frames until *until_ns*, because another node takes over the camera."""
        self._waits_until_ns, self._is_paused = until_ns, True

    def broken(self, error: Exception) -> None:
        """Handles an exception from a poll: closes the ring and delays the next attempt."""
        if str(error) != self.error:  # retried every second, possibly for days
            log.warning(
                "camera %s: %s", self.name, error, exc_info=not isinstance(error, RingError)
            )
        self.error = str(error)
        self._close()
        self._recheck_until_ns = time.monotonic_ns() + _AFTER_ERROR_NS

    def finish(self, until_ns: int = 0) -> None:
        """Stops reading frames. If *until_ns* is given, frames still in flight then are dropped."""
        self._until_ns = until_ns or self._until_ns
        if not self.done:
            self.done = True
            self._count_skipped(self._read_status())
        self._close()
        self._details.close()

    def _open(self, now_ns: int, bell: Bell) -> bool:
        ring, self._tagged = self._supervisor.reader_ring(self.name)
        try:
            self.reader = RingReader(ring, bell=bell)
        except RingMissing:
            self._ring_is_missing(now_ns)
            return False
        self._on_attached(self.reader)
        return True

    def _on_attached(self, reader: RingReader) -> None:
        self._missing_since_ns = self._recheck_until_ns = 0
        self._held_frames.fit(reader.max_holds, private=self._tagged)

    @property
    def _missing_too_long(self) -> bool:
        since = self._missing_since_ns
        return since > 0 and time.monotonic_ns() - since > _MISSING_TOO_LONG_NS

    def _ring_is_missing(self, now_ns: int) -> None:
        self._missing_since_ns = self._missing_since_ns or now_ns
        self._check_status(now_ns, empty=True)

    def _reopen(self, now_ns: int) -> None:
        assert self.reader is not None
        try:
            self.reader.reopen(timeout=0)
        except RingMissing:
            # The ring is being replaced or is gone; the camera's status will show which.
            self._ring_is_missing(now_ns)
        else:
            self._on_attached(self.reader)
            self._has_more_frames = True

    def _close(self) -> None:
        if self.reader is not None:
            self.reader.close()
            self.reader = None

    def epoch_of(self, incarnation: int) -> int:
        """Returns the ring epoch that corresponds to *incarnation* in results."""
        return incarnation - self._before

    def _tag(self, frame: Frame) -> FrameTag:
        if self._tagged:
            return FrameTag.read(frame.data)
        if not self._source.live:
            reported_origin = self._read_status().origin_ns
            if reported_origin or self._origin_ns is None:
                self._origin_ns = reported_origin or frame.properties.capture_mono_ns
        return FrameTag(frame.sequence, 0, self._origin_ns or 0, frame.epoch)

    def _take(self, frame: Frame) -> None:
        tag, properties = self._tag(frame), frame.properties
        self._note_gap(frame, tag)
        if self._tagged and self._limit is not None and self.frames >= self._limit:
            return  # the limit was reached among the skipped frames
        self.frames += 1
        self.analysed_until_ns = properties.capture_mono_ns
        if self._recorded is not None:
            info = FrameInfo(**self._recorded.identify(properties.capture_mono_ns))
        else:
            info = FrameInfo(
                tag.sequence,
                self.incarnation,
                *self._capture_times(frame),
                tag.full_width or properties.width,
                tag.full_height or properties.height,
                properties.frame_rate,
                tag.origin_ns,
                tag.keyframe_interval_ns,
            )
        now = time.monotonic_ns()
        lease = self._held_frames.keep(frame, copy=bool(tag.full_width))
        try:
            view = view_of(frame, self._source.max_pixels)
            if tag.full_width:
                view = self._reduced_view(view, tag)
        except (RingError, CaptureError) as error:
            self.pipeline.reject(info, f"{self._source.redacted}: {error}")
        else:
            self.pipeline.frame(info, view, now, lease, tag.delay_ns)
        finally:
            lease.release()

    def _reduced_view(self, small: FrameView, tag: FrameTag) -> FrameView:
        """Wraps the pixels of a sub-stream. Raises CaptureError if the frame is too large."""
        self._source.refuse_bomb(tag.full_width, tag.full_height)
        fetch = partial(self._fetch_detail, tag.sequence) if tag.has_detail else None
        return FrameView.of_reduced(ReducedFrame(small, (tag.full_width, tag.full_height), fetch))

    def _fetch_detail(self, sequence: int, frame: ReducedFrame) -> None:
        graph = self.pipeline.graph
        timeout_ns = round(_DETAIL_WAIT_SHARE * min(graph.deadlines_ns.values()))
        self._details.send(DetailRequest(sequence, graph.still_ns), frame, timeout_ns)
        self.pipeline.touched = True

    def _capture_times(self, frame: Frame) -> tuple[int, int]:
        properties = frame.properties
        if self._time_estimator is None or self.reader is None:
            return properties.capture_mono_ns, properties.capture_utc_ns
        newer = 0 if properties.capture_mono_ns else self.reader.sequence - frame.sequence
        return self._time_estimator.complete(properties, newer, time.monotonic_ns(), time.time_ns())

    def _note_gap(self, frame: Frame, tag: FrameTag) -> None:
        """Counts the frames before *frame*: those that the ring carried were lost, and the others
        were skipped by the worker."""
        sequence = tag.sequence
        if self._last is not None:
            lost = frame.sequence - self._last[1] - 1
            if lost < 0:
                # The sequence restarted at one, so this is a new ring. A worker has allowed for
                # that in its tags and its recording, but another program has not.
                self._before += max(0, self._last[0] - tag.epoch + 1)
                lost, self._sequence = frame.sequence - 1, 0
            if lost:
                self.frames += lost
                self.pipeline.lost(lost)
            unpublished = sequence - self._sequence - 1 - lost
            shed = max(0, tag.shed - self._shed)  # a new worker counts from zero
            self._skip(unpublished, shed, frame.properties.capture_mono_ns)
        self._advance_to(frame, tag)
        incarnation = self._before + tag.epoch
        if incarnation != self.incarnation:
            self.incarnation = incarnation
            self.incarnations += 1
            self._on_incarnation(self.name, incarnation)

    def _advance_to(self, frame: Frame, tag: FrameTag) -> None:
        self._last = tag.epoch, frame.sequence
        self._sequence = tag.sequence
        self._capture_ns = frame.properties.capture_mono_ns
        self._shed = tag.shed

    def _skip(self, frames: int, shed: int, before_ns: int) -> None:
        """Counts *frames* that the worker has not published before the capture time *before_ns*.
        Of these, *shed* were needed."""
        if self._limit is not None:
            frames = min(frames, self._limit - self.frames)
        if frames > 0:
            self.frames += frames
            shed = min(shed, frames)
            self.pipeline.skipped(frames - shed)
            if shed:
                self.pipeline.shed(shed, self._capture_ns, before_ns)

    def _count_skipped(self, status: CameraStatus) -> None:
        """Counts the frames that the worker has skipped since the newest one in the ring."""
        caught_up = self._tagged and self._last == (status.incarnation, status.published)
        # What shed frames have cost is known only once the next frame has come.
        is_settled = not status.shed or self.done
        if caught_up and is_settled and status.sequence > self._sequence:
            now_ns = time.monotonic_ns()
            if not self._is_waiting(now_ns):
                self._skip(status.sequence - self._sequence, status.shed, now_ns)
            self._sequence = status.sequence

    def _check_status(self, now_ns: int, *, empty: bool) -> None:
        has_ended = self.status.state is CameraState.ENDED
        if now_ns - self._status_at_ns <= _STATUS_INTERVAL_NS and not has_ended:
            return
        self._status_at_ns = now_ns
        status = self._read_status()
        self._count_skipped(status)
        if status.dropped_full > self._full:
            full, self._full = status.dropped_full - self._full, status.dropped_full
            self.frames += full
            self.pipeline.lost(full)
        is_behind = self._tagged and self._last is not None and status.incarnation > self._last[0]
        if is_behind and self.reader is not None and self._seen_all():
            # Someone removed the ring, so its reader is not told that the worker has a new one.
            self._close()
            self._has_more_frames = True
            return
        ended = empty and status.state is CameraState.ENDED and self._seen_all()
        if ended or (self._limit is not None and self.frames >= self._limit):
            self.finish()

    def _read_status(self) -> CameraStatus:
        with contextlib.suppress(UsageError):  # the supervisor is closing
            self.status = self._supervisor.status(self.name)
        return self.status

    def _seen_all(self) -> bool:
        return self.reader is None or self.reader.sequence <= (self._last or (0, 0))[1]


def demand_of(
    source: Source, graph: StageGraph, *, watched: bool, full_frames: bool
) -> FrameDemand:
    """Returns what the worker of *source* must publish for *graph*; see :meth:`CameraFeed.watch`.
    The frames of a recording are already selected."""
    needs_all_frames = watched or source.kind is Kind.RECORDING
    fps = max(graph.sampled_fps.values())
    return FrameDemand(
        rates=None if needs_all_frames else graph.rates(),
        full_frames=full_frames or graph.copies_before_gate,
        analysed_fps=fps if math.isfinite(fps) else 0.0,
    )


def _watched_mask(graph: StageGraph) -> bytes:
    """Returns the ``idle`` of a demand: where motion opens any gate of *graph*."""
    mask = np.zeros(WATCHED_SHAPE, np.bool_)
    for gate in graph.gates:
        mask |= gate.counted_pixels(WATCHED_SHAPE)
    return np.packbits(mask).tobytes()


def slots_needed(
    pipeline: CameraPipeline, configured: int, queue: int, *, keeps_pixels: bool, spare: int = 0
) -> int:
    """Returns the number of slots that a camera's ring needs, at most 64: one per frame that the
    pipeline may hold, four for the writer, and *spare*. A private ring has fewer if the frames are
    large; see :class:`~edgesdk.runtime.pipeline.frame_views.HeldFrames`.
    """
    waiting = LOSSLESS_HELD if pipeline.lossless else queue
    stages = max(1, len(pipeline.graph.pixel_stages))
    return min(_MAX_SLOTS, max(configured, 4 + waiting + stages + int(keeps_pixels)) + spare)
