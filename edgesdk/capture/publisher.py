"""Numbers, timestamps and samples a camera's frames, and writes those needed to its ring.

Without a demand, every frame goes to the camera's *public* ring as BGR, and has that ring's
sequence number. With a demand, the needed frames go to a *private* ring. The publisher then numbers
all frames itself, and stores the number in each frame's tag.
"""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Iterable, Sequence
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.clock import Pace
from edgesdk.capture.demand import TAG_BYTES, FramePicker, FrameTag, private_ring, ring_slots
from edgesdk.capture.frames import SPARE_BYTES, DecodedFrame, i420_bytes, write_nothing
from edgesdk.capture.policies.repetition import RepetitionDetector, VideoDoubt
from edgesdk.capture.policies.shedding import DecodeBudget
from edgesdk.capture.recording.recorder import FramePlace, Recorder
from edgesdk.capture.source import Kind
from edgesdk.capture.status import CameraState, WorkerConfig
from edgesdk.capture.worker_control import STOP_GRACE_S, WorkerControl
from edgesdk.core.ring import FrameProperties, PixelFormat, RingReader, RingWriter
from edgesdk.core.sampling import KeyframeClock, RateSampler
from edgesdk.errors import CaptureError, RingBusy, RingError
from edgesdk.support.time_units import SECOND

__all__ = ["Publisher"]

# Frames that are not published update the status only this often.
_STATUS_INTERVAL_NS = SECOND // 8
# Frames over which the rate is measured, and the time that they may span.
RATE_FRAMES = 32
RATE_SPAN_NS = 5 * SECOND
# How long a file or scene waits for a reader to take its first frame.
FIRST_READER_SECONDS = 1.0
_FULL_RING_RETRY_S = 0.001
# The first image says nothing about the size of the others, so their ring stays short.
_PIPE_SLOTS = 4
# The node copies small frames at once, and they grow to full size if the sub-stream fails.
_SUBSTREAM_SLOTS = 6
_PREVIEW_FPS = 15.0
_FULL_HD_BYTES = i420_bytes(1920, 1080)
_FROZEN_REASON = (
    "the image is frozen: the stream only repeats one frame; check the camera behind its relay, or "
    "set edge.frozen=off in the URI if that is normal"
)


class Publisher:
    """Writes frames to a camera's ring, with one ring writer per incarnation.

    An incarnation is one uninterrupted stream. It continues if a connection is restored within
    about twice the source's timeout, so downstream trackers and counters keep their state.

    With a demand, frames that no application needs are numbered and recorded, but neither converted
    nor published; see :mod:`~edgesdk.capture.demand`.

    In lossless mode (``pace=fast``), unread frames occupy at most a quarter of the slots, one slot
    is being filled, and the reader may hold the rest. Only one frame is written to a segment that
    the reader has not opened yet.
    """

    def __init__(self, config: WorkerConfig, control: WorkerControl) -> None:
        self._config = config
        self._control = control
        self._source = config.source

        # The ring. With a private one, the public ring is written only on request.
        self._is_private = config.demand is not None
        self._ring = private_ring(config.ring) if self._is_private else config.ring
        self._writer: RingWriter | None = None
        self._public_writer: RingWriter | None = None
        self._largest_frame_bytes = 0  # in the ring's current segment
        self._segment_first_sequence = 0  # the ring's number of that segment's first frame
        self._max_unread_frames = 1  # in lossless mode
        self._must_wait_for_reader = not (
            self._source.live or self._source.lossless or config.resume
        )

        # Numbers and times.
        self._sequence = 0  # the camera's number of the newest frame
        self._ring_sequence = 0  # the ring's number of the newest published frame
        self._incarnation = 0  # counted by this worker alone, for sampling
        self._epoch = config.epoch  # see FrameTag
        self._is_interrupted = False
        self._pace = Pace(is_real_time=self._source.pace == "real")
        self._capture_ns = 0  # of the newest live frame

        # Sampling and shedding.
        self._picker = FramePicker()
        self._sampled_ns = 0  # the capture time of the last frame that it has seen
        self._preview_sampler = RateSampler(_PREVIEW_FPS)
        self._keyframes = KeyframeClock()
        self._keyframe_interval_ns = 0
        self._budget = DecodeBudget()
        self._last_measurement: tuple[int, int] | None = None  # CPU time and capture time
        self.cuts = 0  # see FrameTag
        self._shed_frames = 0  # likewise
        self._tagged_shed_frames = 0  # the count in the newest published tag

        # The status.
        self.frames = 0
        """The number of frames that this worker has counted, including unpublished ones."""
        self._frame_size = 0, 0
        self._frame_times_ns: deque[int] = deque(maxlen=RATE_FRAMES)
        self._last_status_ns = 0
        self._last_stalled_frame = 0  # the number of the last one that came during a stall
        self.notice: str | None = None
        """The status's reason while frames arrive."""
        self._repetition = RepetitionDetector(self._source.frozen)
        self._doubt = VideoDoubt()
        self._is_snapshot = False

        self.recorder: Recorder | None = None
        if config.record:
            self.recorder = Recorder(
                Path(config.record),
                config.incarnations_before,
                max_pixels=self._source.max_pixels,
                wait=control.sleep if self._source.lossless else None,
                geometry=self._source.geometry,
                mount_note=config.mount_note,
            )

    @property
    def next_sequence(self) -> int:
        """The number of the frame that is being published, or else of the next one."""
        return self._sequence + 1

    def defers_decoding(self) -> bool:
        """Returns whether keyframes, at their current interval, satisfy the demand or are all that
        the budget allows."""
        must_rest = self._budget.must_rest(time.monotonic_ns())
        return must_rest or self._picker.needs_keyframes_only(self._keyframe_interval_ns)

    def foresee(self, frames: Sequence[tuple[int, bool]], fps: float) -> list[bool]:
        """Returns which of a file's next *frames* the present demand needs; see ``Foresight``."""
        demand = self._control.demand
        if demand is None or demand.rates is None or demand.bgr:
            return [True] * len(frames)

        picker, keyframes = deepcopy((self._picker, self._keyframes))
        needs = []
        for offset_ns, is_key in frames:
            capture_ns = self._sampled_ns + offset_ns
            time_ns = capture_ns - self._origin_ns
            interval_ns = keyframes.observe(capture_ns, self._incarnation, key=is_key)
            due_samplers = picker.due(time_ns, self._incarnation, round(fps, 3), interval_ns)
            for sampler in due_samplers:
                sampler.picked(time_ns, self._incarnation)
            needs.append(bool(due_samplers))
        return needs

    def only_records(self) -> bool:
        """Returns whether nobody needs the pixels of a stream that is copied."""
        demand = self._control.demand
        return demand is None or not demand.full_frames

    def interrupt(self) -> None:
        """Records that the connection ended, so the next frame comes from a new one."""
        self._is_interrupted = True
        self._last_measurement = None
        self._report_count()
        self._pace = Pace(is_real_time=self._source.pace == "real")

    def _end_interruption(self, decoded: DecodedFrame) -> None:
        """Ends the incarnation if the interruption was long, or *decoded* has another size."""
        self._is_interrupted = False
        if self._writer is None:
            return

        gap_ns = time.monotonic_ns() - self._frame_times_ns[-1]
        max_gap_ns = (2 * self._source.timeout + self._source.interval) * SECOND
        if decoded.size != self._frame_size or gap_ns > max_gap_ns:
            self._writer.close(unlink=False)
            self._writer = None

    def resume(self) -> int:
        """Continues after a previous worker, and returns the number of frames that it wrote.

        The reader may not have taken all of them yet.
        """
        with contextlib.suppress(RingError), RingReader(self._ring) as reader:
            self._ring_sequence = reader.sequence
            self._sequence = self._ring_sequence
            if self._is_private:
                tag_sequences = [
                    FrameTag.read(ring_frame.data).sequence
                    for ring_frame in reader.take(1, latest=True)
                ]
                self._sequence = max(self._sequence, self._config.sequence, *tag_sequences)
        return max(0, self._sequence - self._config.base)

    def publish(self, decoded: DecodedFrame) -> None:
        """Timestamps *decoded*, waits for that time or for the reader, and commits it if it is
        needed."""
        if self._source.kind is not Kind.PACKETS or not self._config.copy:
            self._control.raise_if_stopped()  # otherwise the reader does, after its last packets
        self._control.note_progress()
        if self._is_interrupted:
            self._end_interruption(decoded)

        self._is_snapshot = decoded.is_snapshot
        if not decoded.key:
            self._repetition.note_predicted_frame()
        else:
            self._doubt.note_keyframe()

        capture_ns = self._wait_for_capture_time(decoded)
        if self._config.copy and not self._source.is_raw(self._control.status.codec):
            self._index_copied_frame(decoded)
            self._preview_copied_frame(decoded, capture_ns)
        else:
            self._sample(decoded, capture_ns)

    def _sample(self, decoded: DecodedFrame, capture_ns: int) -> None:
        """Applies the demand and the decoding budget to a frame, and decodes it if necessary."""
        demand = self._control.demand
        if demand is not None:
            self._picker.follow(demand)
            self._budget.follow(demand.limit)

        tag = self._next_tag(decoded, capture_ns)
        self._sampled_ns = capture_ns
        stream_time_ns = capture_ns - tag.origin_ns
        fps = self._frame_rate_of(decoded)
        fps = round(fps * 1000) / 1000  # as the ring stores it
        due_samplers = self._picker.due(
            stream_time_ns, self._incarnation, fps, tag.keyframe_interval_ns
        )

        is_demanded = bool(due_samplers) or demand is None or demand.rates is None
        begins_incarnation = self._writer is None
        is_needed = (is_demanded and not decoded.is_idle) or begins_incarnation
        is_public = demand is not None and demand.bgr

        self._measure_decoding(decoded, capture_ns)
        if (decoded.is_idle and not is_needed) or self._must_shed(decoded):
            if is_needed:
                self._shed_frames += 1
            self._pass_over(decoded, capture_ns, fps)
            return

        # The index of a recording holds each frame's size, which may change at a keyframe.
        may_be_resized = decoded.key and decoded.recorded and not decoded.is_buffered
        if decoded.load is not None and (is_needed or is_public or may_be_resized):
            loaded_frame = decoded.load()
            if loaded_frame is None:  # it is damaged
                return
            is_needed = is_needed and not loaded_frame.is_idle
            loaded_frame.recorded = decoded.recorded
            loaded_frame.is_buffered = decoded.is_buffered
            decoded = loaded_frame

        for sampler in due_samplers:
            sampler.picked(stream_time_ns, self._incarnation)
        self._deliver(decoded, tag, capture_ns, fps, is_needed=is_needed, is_public=is_public)

    def _next_tag(self, decoded: DecodedFrame, capture_ns: int) -> FrameTag:
        """Updates the incarnation and the keyframe interval, and returns the tag for *decoded*."""
        if self._writer is None:
            self._incarnation += 1

        interval_ns = self._keyframes.observe(capture_ns, self._incarnation, key=decoded.key)
        self._keyframe_interval_ns = interval_ns or self._keyframe_interval_ns
        return FrameTag(
            self.next_sequence,
            interval_ns,
            self._origin_ns,
            shed=self._shed_frames,
            delay_ns=decoded.delay_ns,
            has_assumed_rate=decoded.has_assumed_rate,
            cuts=self.cuts,
        )

    def _deliver(
        self,
        decoded: DecodedFrame,
        tag: FrameTag,
        capture_ns: int,
        fps: float,
        *,
        is_needed: bool,
        is_public: bool,
    ) -> None:
        """Indexes and counts a frame. It goes to the node's ring if it *is_needed*, and to the
        public ring beside that if it *is_public*."""
        if is_needed or is_public or self.recorder is not None:
            properties = decoded.properties(capture_ns, fps, planar=self._is_private)
            if is_needed and not self._commit(decoded, properties, tag):
                self._control.update_status(dropped_full=self._control.status.dropped_full + 1)
                return
            if is_public and decoded.write is not write_nothing:
                self._commit_public(decoded, decoded.properties(capture_ns, fps, planar=False))
            self._index(decoded, self._sequence_of(tag), properties)

        self._sequence = self._sequence_of(tag)
        self._count(decoded, is_urgent=is_needed)
        if self._must_wait_for_reader:
            self._wait_for_reader()

    def _sequence_of(self, tag: FrameTag) -> int:
        """Returns the camera's number of the frame with *tag*, once it has been committed."""
        return tag.sequence if self._is_private else self._ring_sequence

    def pass_over_all(self, frames: Iterable[DecodedFrame]) -> None:
        """Indexes buffered *frames* that will never be published, so that their recording plays."""
        for frame in frames:
            self._pass_over(frame, self._wait_for_capture_time(frame), frame.frame_rate)

    def _index(self, decoded: DecodedFrame, sequence: int, properties: FrameProperties) -> None:
        """Adds a frame to the index of the recording, if there is one."""
        if self.recorder is not None and self._writer is not None:
            origin_ns = self._pace.origin_ns
            self.recorder.note(decoded.recorded, sequence, self._epoch, properties, origin_ns)

    def _pass_over(self, decoded: DecodedFrame, capture_ns: int, fps: float) -> None:
        """Numbers, indexes and counts a frame that stays undecoded."""
        if self._is_private:  # a public ring numbers only the frames that it carries
            self._sequence += 1
            properties = decoded.properties(capture_ns, fps, planar=True)
            self._index(decoded, self._sequence, properties)
        self._count(decoded, is_urgent=False)

    def _measure_decoding(self, decoded: DecodedFrame, capture_ns: int) -> None:
        """Measures a frame's CPU time for the budget, while all are decoded as they arrive."""
        if decoded.load is not None or decoded.is_skipped:
            self._last_measurement = None
            return

        cpu_ns = time.thread_time_ns()
        if self._last_measurement is not None:
            previous_cpu_ns, previous_capture_ns = self._last_measurement
            self._budget.measure(cpu_ns - previous_cpu_ns, capture_ns - previous_capture_ns)
        self._last_measurement = cpu_ns, capture_ns

    def _must_shed(self, decoded: DecodedFrame) -> bool:
        """Returns whether *decoded* stays undecoded for lack of CPU time."""
        is_admitted = self._budget.admits(time.monotonic_ns(), is_key=decoded.key)
        return decoded.is_skipped or (decoded.load is not None and not is_admitted)

    @property
    def _origin_ns(self) -> int:
        """The time from which sampling counts, as in FrameInfo."""
        if self._source.live:
            return 0
        return self._config.origin_ns or self._pace.origin_ns

    def _commit(self, decoded: DecodedFrame, properties: FrameProperties, tag: FrameTag) -> bool:
        """Converts *decoded* into the ring. Returns False if readers hold every slot."""
        if decoded.reduced is not None:  # a sub-stream's pixels stand in for it
            tag = tag._replace(
                full_width=decoded.width, full_height=decoded.height, has_detail=decoded.has_detail
            )
            decoded = decoded.reduced
            reduced_properties = decoded.properties(
                properties.capture_mono_ns, properties.frame_rate, planar=True
            )
            properties = replace(reduced_properties, capture_utc_ns=properties.capture_utc_ns)

        write_pixels, frame_bytes = decoded.writer(properties)
        slot_bytes = frame_bytes + SPARE_BYTES
        writer = self._writer or self._open_writer(slot_bytes, decoded.width * decoded.height)
        if frame_bytes > self._largest_frame_bytes:
            self._prepare_new_segment(frame_bytes)

        slot = self._begin_slot(writer, slot_bytes)
        if slot is None:
            return False
        try:
            write_pixels(slot, properties.stride)
            self._check_repetition(slot, properties)
            self._apply_backpressure()
        except BaseException:
            writer.abort()
            raise

        if self._is_private:
            tag._replace(epoch=self._epoch).write(slot, frame_bytes)
            frame_bytes += TAG_BYTES
        self._ring_sequence = writer.commit(properties, frame_bytes)
        self._tagged_shed_frames = tag.shed
        return True

    def _check_repetition(self, slot: NDArray[np.uint8], properties: FrameProperties) -> None:
        if not self._source.is_network_camera or self._source.frozen == 0:
            return

        channels = 3 if properties.format is PixelFormat.BGR else 1
        padded_rows = slot[: properties.height * properties.stride].reshape(properties.height, -1)
        rows = padded_rows[:, : channels * properties.width]
        self._repetition.observe(rows, properties.capture_mono_ns, is_snapshot=self._is_snapshot)
        if self._source.frozen is None and not self._is_snapshot:
            self._doubt.observe(rows, properties.capture_mono_ns)

    def _prepare_new_segment(self, frame_bytes: int) -> None:
        """Prepares for a frame that is so large that the ring moves to another segment."""
        if self._source.lossless and self._ring_sequence:
            # The reader could no longer open the current segment, and would lose its frames.
            self._control.wait_acknowledged(self._ring_sequence)
        self._largest_frame_bytes = frame_bytes
        self._segment_first_sequence = self._ring_sequence + 1

    def _apply_backpressure(self) -> None:
        """In lossless mode, waits until the reader is close enough for another frame."""
        if self._source.lossless and self._ring_sequence:
            # The segment's first frame must be taken too: then the reader has opened the segment.
            required_sequence = max(
                self._segment_first_sequence, self._ring_sequence + 1 - self._max_unread_frames
            )
            self._control.wait_acknowledged(min(self._ring_sequence, required_sequence))

    def _commit_public(self, decoded: DecodedFrame, properties: FrameProperties) -> None:
        """Publishes *decoded* for other programs. A full ring or /dev/shm loses it only to them."""
        frame_bytes = decoded.height * properties.stride
        slot_bytes = frame_bytes + SPARE_BYTES
        with contextlib.suppress(RingError):
            if self._public_writer is None:
                self._public_writer = RingWriter(self._config.ring, slot_bytes=slot_bytes)
            decoded.write(self._public_writer.begin(slot_bytes), properties.stride)
            self._public_writer.commit(properties, frame_bytes)

    def _index_copied_frame(self, decoded: DecodedFrame) -> None:
        """Indexes a frame that is recorded but not decoded.

        Its number is its time in microseconds, which preserves the display order.
        """
        recorder = self.recorder
        place = decoded.recorded
        if recorder is not None and place is not None:
            self._note_copied_frame(recorder, place, decoded)

        self._sequence += 1
        decoded.is_buffered = decoded.load is not None
        self._count(decoded, is_urgent=not decoded.is_buffered)

    def _note_copied_frame(
        self, recorder: Recorder, place: FramePlace, decoded: DecodedFrame
    ) -> None:
        utc_offset_ns = time.time_ns() - time.monotonic_ns()
        utc_ns = decoded.taken_ns + utc_offset_ns if decoded.taken_ns else recorder.taken_ns(place)
        properties = FrameProperties(
            width=decoded.width,
            height=decoded.height,
            format=PixelFormat.BGR,
            stride=0,
            capture_mono_ns=utc_ns - utc_offset_ns,
            capture_utc_ns=utc_ns,
            frame_rate=self._frame_rate_of(decoded),
        )
        recorder.note(place, sequence=utc_ns // 1000, epoch=1, properties=properties, origin_ns=0)

    def _preview_copied_frame(self, decoded: DecodedFrame, capture_ns: int) -> None:
        """Publishes some frames of a stream that is copied, while a preview shows it."""
        if self.only_records():
            if self._writer is not None:
                self._writer.close()
                self._writer = None
            return

        is_due = self._preview_sampler.is_due(capture_ns, 0, decoded.frame_rate, 0)
        pixels = decoded.loaded() if is_due and not decoded.is_skipped else None
        if pixels is not None:
            self._preview_sampler.picked(capture_ns, 0)
            properties = pixels.properties(capture_ns, decoded.frame_rate, planar=True)
            self._commit(pixels, properties, FrameTag(self._sequence, 0, 0))

    def _wait_for_reader(self) -> None:
        """Gives the reader of a file or scene time to take the first frame.

        Without a reader, a ring keeps only its two newest frames.
        """
        self._must_wait_for_reader = False
        start_ns = time.monotonic_ns()
        self._control.wait_acknowledged(self._ring_sequence, FIRST_READER_SECONDS)
        self._pace.shift(time.monotonic_ns() - start_ns)
        self._report_origin()

    def _wait_for_capture_time(self, decoded: DecodedFrame) -> int:
        """Returns the capture time of *decoded*. A frame with a media time waits until then."""
        if self._source.kind is Kind.RECORDING:
            # The stored time identifies the frame, and goes back where the machine has rebooted.
            return decoded.taken_ns

        if decoded.media_ns is None:
            # A new connection may begin with video from before the end of the last one.
            self._capture_ns = max(decoded.taken_ns or time.monotonic_ns(), self._capture_ns + 1)
            return self._capture_ns

        capture_ns, wait_ns = self._pace.place(decoded.media_ns, time.monotonic_ns())
        self._report_origin()
        if wait_ns:
            self._control.sleep(wait_ns / SECOND)
        return capture_ns

    def _report_origin(self) -> None:
        """Reports a file's time origin before its frames.

        A worker that resumes in the middle of the file could not determine it.
        """
        origin_ns = 0 if self._source.live else self._pace.origin_ns
        if not self._config.resume and origin_ns != self._control.status.origin_ns:
            self._control.update_status(origin_ns=origin_ns)

    def _open_writer(self, slot_bytes: int, pixels: int) -> RingWriter:
        """Creates the ring writer of a new incarnation. Raises CaptureError."""
        self._largest_frame_bytes = 0
        slots = self._slot_count(slot_bytes, pixels)
        self._max_unread_frames = max(1, slots // 4) if self._source.lossless else 1
        max_holds = slots - 1 - self._max_unread_frames  # one slot is being filled
        try:
            self._writer = RingWriter(
                self._ring, slot_bytes=slot_bytes, slots=slots, max_holds=max_holds
            )
        except RingError as error:
            raise CaptureError(f"ring {self._ring}: {error}") from error

        # A new ring starts at epoch 1, as after SIGTERM or if someone emptied /dev/shm.
        self._epoch = max(self._writer.epoch, self._epoch + 1)
        return self._writer

    def _slot_count(self, slot_bytes: int, pixels: int) -> int:
        if self._source.kind is Kind.PIPE:
            return _PIPE_SLOTS
        if self._source.substream is not None:
            slots = max(_SUBSTREAM_SLOTS, self._config.min_slots)
            return ring_slots(slots, self._config.min_slots, _FULL_HD_BYTES, pixels)
        if self._is_private:
            return ring_slots(self._config.slots, self._config.min_slots, slot_bytes, pixels)
        return self._config.slots

    def _begin_slot(self, writer: RingWriter, slot_bytes: int) -> NDArray[np.uint8] | None:
        """Returns a free slot, or None if readers hold them all and the source cannot wait."""
        while True:
            with contextlib.suppress(RingBusy):
                return writer.begin(slot_bytes)
            if not self._source.lossless:
                return None
            self._control.sleep(_FULL_RING_RETRY_S)

    def _count(self, decoded: DecodedFrame, *, is_urgent: bool) -> None:
        """Counts a frame, and updates the status if that *is_urgent* or due."""
        now_ns = time.monotonic_ns()
        self.frames += 1
        self._frame_size = decoded.size

        # Buffered frames come in bursts, so only their capture times give the rate.
        self._frame_times_ns.append(self._capture_ns if decoded.is_buffered else now_ns)
        while self._frame_times_ns[0] < self._frame_times_ns[-1] - RATE_SPAN_NS:
            self._frame_times_ns.popleft()

        if self._control.status.state is CameraState.STALLED and not self._is_snapshot:
            # FFmpeg releases a last frame when its wait times out, so only a second is evidence.
            is_first = self.frames > self._last_stalled_frame + 1
            self._last_stalled_frame = self.frames
            if is_first:
                return

        is_status_recent = (
            now_ns - self._last_status_ns < _STATUS_INTERVAL_NS
            and self._control.status.state is CameraState.STREAMING
        )
        if is_urgent or not is_status_recent:
            self._last_status_ns = now_ns
            self._report_streaming(decoded)

    def _report_streaming(self, decoded: DecodedFrame) -> None:
        self._control.update_status(
            state=CameraState.STREAMING,
            reason=_FROZEN_REASON if self._repetition.is_frozen else self.notice,
            is_repeating=self._repetition.is_repeating,
            is_frozen=self._repetition.is_frozen,
            may_be_frozen=self._repetition.is_frozen or self._doubt.is_doubtful,
            frames=self.frames,
            sequence=self._sequence,
            published=self._ring_sequence,
            shed=self._shed_frames - self._tagged_shed_frames,
            incarnation=1 if self._writer is None else self._epoch,
            width=decoded.width,
            height=decoded.height,
            fps=round(self._measured_fps(), 2),
            **self._recording_status(),
        )

    def _report_count(self) -> None:
        """Adds the last frames of a connection to the status."""
        if self.frames:
            shed = self._shed_frames - self._tagged_shed_frames
            self._control.update_status(frames=self.frames, sequence=self._sequence, shed=shed)

    def _recording_status(self) -> dict[str, Any]:
        """Returns the fields of the status that describe the recording."""
        recorder = self.recorder
        if recorder is None:
            return {}

        error = recorder.error
        unwritten_frames = recorder.waiting if error else 0
        return {
            "recorded": recorder.written,
            "unrecorded": recorder.lost,
            "unwritten": unwritten_frames,
            "disk_error": error,
        }

    def _frame_rate_of(self, decoded: DecodedFrame) -> float:
        return decoded.frame_rate or self._measured_fps()

    def _measured_fps(self) -> float:
        times_ns = self._frame_times_ns
        if len(times_ns) < 2:
            return 0.0
        span_ns = times_ns[-1] - times_ns[0]
        return (len(times_ns) - 1) * SECOND / span_ns if span_ns else 0.0

    def end(self) -> None:
        """Closes the ring for writing: readers get the frames left in it, and then the end."""
        self._report_count()
        if self._public_writer is not None:
            self._public_writer.end()
            self._public_writer.close(unlink=False)
            self._public_writer = None

        if self.recorder is not None:
            self.recorder.close()
            self._control.update_status(**self._recording_status())

        if self._writer is None:
            return
        if self._source.lossless and self._ring_sequence:
            self._control.wait_acknowledged(self._ring_sequence)
        self._writer.end()
        self._writer.close(unlink=False)
        self._writer = None

    def abandon(self) -> None:
        """Removes the ring, as when the agent has exited, unless the next worker resumes a file."""
        if self.recorder is not None:
            self.recorder.close(STOP_GRACE_S / 2)
        if self._public_writer is not None:
            self._public_writer.close()
        if self._writer is not None:
            with contextlib.suppress(RingError):
                self._writer.close(unlink=self._source.live or self._control.is_dismissed())
            self._writer = None
