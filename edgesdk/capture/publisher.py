"""Numbers, timestamps and samples a camera's frames, and writes those needed to its ring."""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.clock import Pace
from edgesdk.capture.demand import TAG_BYTES, FramePicker, FrameTag, private_ring, ring_slots
from edgesdk.capture.frames import SPARE_BYTES, DecodedFrame
from edgesdk.capture.policies.shedding import DecodeBudget
from edgesdk.capture.recording.recorder import Recorder
from edgesdk.capture.source import Kind
from edgesdk.capture.status import CameraState, WorkerConfig
from edgesdk.capture.worker_control import STOP_GRACE, WorkerControl
from edgesdk.core.ring import FrameProperties, PixelFormat, RingReader, RingWriter
from edgesdk.core.sampling import KeyframeClock
from edgesdk.errors import CaptureError, RingBusy, RingError
from edgesdk.support.time_units import SECOND

__all__ = ["Publisher"]

# Frames that are not published update the status only this often.
_STATUS_INTERVAL_NS = SECOND // 8
# Frames over which the rate is measured, and the time that they may span.
RATE_FRAMES = 32
RATE_SPAN_NS = 5 * SECOND
FIRST_READER_SECONDS = 1.0
# The first image says nothing about the size of the others, so their ring stays short.
_PIPE_SLOTS = 4
# The node copies small frames at once, and they grow to full size if the sub-stream fails.
_SUBSTREAM_SLOTS = 6


class Publisher:
    """Writes frames to a camera's ring, with one ring writer per incarnation.

    If a connection is restored within the source's timeout, the stream continues, so downstream
    trackers and counters keep their state.

    With a demand, frames that no application needs are numbered and recorded, but neither converted
    nor published; see :mod:`~edgesdk.capture.demand`.

    In lossless mode (``pace=fast``), unread frames occupy at most a quarter of the slots, one slot
    is being filled, and the reader may hold the rest. Only one frame is written to a segment that
    the reader has not opened yet.
    """

    def __init__(self, config: WorkerConfig, control: WorkerControl) -> None:
        self._config, self._control = config, control
        self._source = config.source
        self._writer: RingWriter | None = None
        self._pace = Pace(is_real_time=self._source.pace == "real")
        self.frames = 0
        self._private = config.demand is not None
        self._ring = private_ring(config.ring) if self._private else config.ring
        self._public: RingWriter | None = None  # beside a private ring, on request
        self._sequence = 0  # of the newest frame
        self._published = 0  # the ring's sequence number
        self._picker, self._keyframes = FramePicker(), KeyframeClock()
        self._budget = DecodeBudget()
        self._measured: tuple[int, int] | None = None  # CPU and capture time, at the last frame
        self._shed = 0  # see FrameTag
        self._published_shed = 0  # in the newest tag
        self._capture_ns = 0  # of the newest live frame
        self._incarnation = 0  # of this worker
        self._epoch = config.epoch  # see FrameTag
        self._interval_ns = 0  # between keyframes
        self._size = 0, 0
        self._last_status_ns = 0
        self._max_lead = 1
        self._largest = 0  # frame in this segment
        self._first = 0  # frame in it
        self._attended = self._source.live or self._source.lossless or config.resume
        self._committed: deque[int] = deque(maxlen=RATE_FRAMES)
        self._interrupted = False
        self.notice: str | None = None
        """The status's reason while frames arrive."""
        self.recorder: Recorder | None = None
        if config.record:
            self.recorder = Recorder(
                Path(config.record),
                config.incarnations_before,
                max_pixels=self._source.max_pixels,
                wait=control.sleep if self._source.lossless else None,
            )

    @property
    def next_sequence(self) -> int:
        """The number of the frame that is being published, or else of the next one."""
        return self._sequence + 1

    def defers_decoding(self) -> bool:
        """Returns whether keyframes, at their current interval, satisfy the demand or are all that
        the budget allows."""
        must_rest = self._budget.must_rest(time.monotonic_ns())
        return must_rest or self._picker.needs_keyframes_only(self._interval_ns)

    def interrupt(self) -> None:
        """Records that the connection ended, so the next frame comes from a new one."""
        self._interrupted = True
        self._measured = None
        self._report_count()
        self._pace = Pace(is_real_time=self._source.pace == "real")

    def _continue(self, decoded: DecodedFrame) -> None:
        """Starts a new incarnation with *decoded* after a long interruption or a major change."""
        self._interrupted = False
        if self._writer is None:
            return
        source = self._source
        away_ns = time.monotonic_ns() - self._committed[-1]
        same_size = (decoded.width, decoded.height) == self._size
        if not same_size or away_ns > (2 * source.timeout + source.interval) * SECOND:
            self._writer.close(unlink=False)
            self._writer = None

    def resume(self) -> int:
        """Continues after a previous worker, and returns the number of frames that it wrote.

        The reader may not have taken all of them yet.
        """
        with contextlib.suppress(RingError), RingReader(self._ring) as reader:
            self._sequence = self._published = reader.sequence
            if self._private:
                tagged = [
                    FrameTag.read(ring_frame.data).sequence
                    for ring_frame in reader.take(1, latest=True)
                ]
                self._sequence = max(self._sequence, self._config.sequence, *tagged)
        return max(0, self._sequence - self._config.base)

    def publish(self, decoded: DecodedFrame) -> None:
        """Timestamps *decoded*, waits for that time or for the reader, and commits it if it is
        needed."""
        control = self._control
        control.check()
        control.progress()
        if self._interrupted:
            self._continue(decoded)
        capture_ns = self._due_time_ns(decoded)
        if self._config.copy:
            self._note_copy(decoded)
            return
        demand = control.demand
        if demand is not None:
            self._picker.follow(demand)
            self._budget.follow(demand.limit)
        self._incarnation += self._writer is None
        interval_ns = self._keyframes.observe(capture_ns, self._incarnation, key=decoded.key)
        self._interval_ns = interval_ns or self._interval_ns
        tag = FrameTag(
            self._sequence + 1,
            interval_ns,
            self._origin_ns,
            shed=self._shed,
            delay_ns=decoded.delay_ns,
        )
        rate = round((decoded.frame_rate or self._rate()) * 1000) / 1000  # as the ring stores it
        due = self._picker.due(capture_ns - tag.origin_ns, self._incarnation, rate, interval_ns)
        is_wanted = bool(due) or demand is None or demand.rates is None
        is_needed = (is_wanted and not decoded.is_idle) or self._writer is None
        public = demand is not None and demand.bgr

        self._measure_decoding(decoded, capture_ns)
        if (decoded.is_idle and not is_needed) or self._must_shed(decoded):
            self._shed += is_needed
            self._pass_over(decoded, capture_ns, rate)
            return

        # The index of a recording holds each frame's size, which may change at a keyframe.
        may_be_resized = decoded.key and decoded.recorded and not decoded.is_buffered
        if decoded.load is not None and (is_needed or public or may_be_resized):
            loaded = decoded.load()
            if loaded is None:
                return
            is_needed = is_needed and not loaded.is_idle
            loaded.recorded = decoded.recorded
            loaded.is_buffered = decoded.is_buffered
            decoded = loaded
        for sampler in due:
            sampler.picked(capture_ns - tag.origin_ns, self._incarnation)
        if is_needed or public or self.recorder is not None:
            properties = decoded.properties(capture_ns, rate, planar=self._private)
            if is_needed and not self._commit(decoded, properties, tag):
                control.set(dropped_full=control.status.dropped_full + 1)
                return
            if public:
                self._commit_public(decoded, decoded.properties(capture_ns, rate, planar=False))
            self._index(decoded, tag.sequence if self._private else self._published, properties)
        self._sequence = tag.sequence if self._private else self._published
        self._count(decoded, urgent=is_needed)
        if not self._attended:
            self._wait_for_reader()

    def pass_over_all(self, frames: Iterable[DecodedFrame]) -> None:
        """Indexes buffered *frames* that will never be published, so that their recording plays."""
        for frame in frames:
            self._pass_over(frame, self._due_time_ns(frame), frame.frame_rate)

    def _index(self, decoded: DecodedFrame, sequence: int, properties: FrameProperties) -> None:
        """Adds a frame to the index of the recording, if there is one."""
        if self.recorder is not None and self._writer is not None:
            origin_ns = self._pace.origin_ns
            self.recorder.note(decoded.recorded, sequence, self._epoch, properties, origin_ns)

    def _pass_over(self, decoded: DecodedFrame, capture_ns: int, rate: float) -> None:
        """Numbers, indexes and counts a frame that stays undecoded."""
        if self._private:  # a public ring numbers only the frames that it carries
            self._sequence += 1
            properties = decoded.properties(capture_ns, rate, planar=True)
            self._index(decoded, self._sequence, properties)
        self._count(decoded, urgent=False)

    def _measure_decoding(self, decoded: DecodedFrame, capture_ns: int) -> None:
        """Tells the budget what a frame costs while all are decoded as they arrive."""
        if decoded.load is not None or decoded.is_skipped:
            self._measured = None
            return

        cpu_ns = time.thread_time_ns()
        if self._measured is not None:
            previous_cpu_ns, previous_capture_ns = self._measured
            self._budget.measure(cpu_ns - previous_cpu_ns, capture_ns - previous_capture_ns)
        self._measured = cpu_ns, capture_ns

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
        if decoded.reduced is not None:
            tag = tag._replace(
                full_width=decoded.width, full_height=decoded.height, has_detail=decoded.has_detail
            )
            decoded = decoded.reduced
            small = decoded.properties(
                properties.capture_mono_ns, properties.frame_rate, planar=True
            )
            properties = replace(small, capture_utc_ns=properties.capture_utc_ns)

        write, size = decoded.writer(properties)
        writer = self._writer or self._open(size + SPARE_BYTES, decoded.width * decoded.height)
        if size > self._largest:  # then the ring moves to another segment
            if self._source.lossless and self._published:
                # The reader could no longer open the present one, and would lose its frame.
                self._control.wait_acknowledged(self._published)
            self._largest, self._first = size, self._published + 1
        slot = self._begin(writer, size + SPARE_BYTES)
        if slot is None:
            return False
        try:
            write(slot, properties.stride)
            if self._source.lossless and self._published:
                oldest_allowed = max(self._first, self._published + 1 - self._max_lead)
                self._control.wait_acknowledged(min(self._published, oldest_allowed))
        except BaseException:
            writer.abort()
            raise
        if self._private:
            tag._replace(epoch=self._epoch).write(slot, size)
            size += TAG_BYTES
        self._published = writer.commit(properties, size)
        self._published_shed = tag.shed
        return True

    def _commit_public(self, decoded: DecodedFrame, properties: FrameProperties) -> None:
        """Publishes *decoded* for other programs. A full ring or /dev/shm loses it only to them."""
        size = decoded.height * properties.stride
        with contextlib.suppress(RingError):
            if self._public is None:
                self._public = RingWriter(self._config.ring, slot_bytes=size + SPARE_BYTES)
            decoded.write(self._public.begin(size + SPARE_BYTES), properties.stride)
            self._public.commit(properties, size)

    def _note_copy(self, decoded: DecodedFrame) -> None:
        """Indexes a frame that is recorded but not decoded.

        Its number is its time in microseconds, which preserves the display order.
        """
        recorder, where = self.recorder, decoded.recorded
        if recorder is None or where is None:
            return
        to_utc_ns = time.time_ns() - time.monotonic_ns()
        utc_ns = decoded.taken_ns + to_utc_ns if decoded.taken_ns else recorder.taken_ns(where)
        properties = FrameProperties(
            width=decoded.width,
            height=decoded.height,
            format=PixelFormat.BGR,
            stride=0,
            capture_mono_ns=utc_ns - to_utc_ns,
            capture_utc_ns=utc_ns,
            frame_rate=decoded.frame_rate or self._rate(),
        )
        recorder.note(where, utc_ns // 1000, 1, properties, 0)
        self._sequence += 1
        self._count(decoded, urgent=True)

    def _wait_for_reader(self) -> None:
        """Gives the reader of a file or scene time to take the first frame.

        Without a reader, a ring keeps only its two newest frames.
        """
        self._attended = True
        start_ns = time.monotonic_ns()
        self._control.wait_acknowledged(self._published, FIRST_READER_SECONDS)
        self._pace.shift(time.monotonic_ns() - start_ns)
        self._report_origin()

    def _due_time_ns(self, decoded: DecodedFrame) -> int:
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
            self._control.set(origin_ns=origin_ns)

    def _open(self, size: int, pixels: int) -> RingWriter:
        slots, self._largest = self._config.slots, 0
        if self._source.kind is Kind.PIPE:
            slots = _PIPE_SLOTS
        elif self._source.substream is not None:
            slots = max(_SUBSTREAM_SLOTS, self._config.min_slots)
        elif self._private:
            slots = ring_slots(slots, self._config.min_slots, size, pixels)
        self._max_lead = max(1, slots // 4) if self._source.lossless else 1
        try:
            self._writer = RingWriter(
                self._ring, slot_bytes=size, slots=slots, max_holds=slots - 1 - self._max_lead
            )
        except RingError as error:
            raise CaptureError(f"ring {self._ring}: {error}") from error
        # A new ring starts at epoch 1, as after SIGTERM or if someone emptied /dev/shm.
        self._epoch = max(self._writer.epoch, self._epoch + 1)
        return self._writer

    def _begin(self, writer: RingWriter, size: int) -> NDArray[np.uint8] | None:
        """Returns a free slot, or None if readers hold them all and the source cannot wait."""
        while True:
            with contextlib.suppress(RingBusy):
                return writer.begin(size)
            if not self._source.lossless:
                return None
            self._control.sleep(0.001)

    def _count(self, decoded: DecodedFrame, *, urgent: bool) -> None:
        """Counts a frame, and updates the status if that is *urgent* or due."""
        now = time.monotonic_ns()
        self.frames += 1
        self._size = decoded.width, decoded.height
        # Buffered frames come in bursts.
        self._committed.append(self._capture_ns if decoded.is_buffered else now)
        while self._committed[0] < self._committed[-1] - RATE_SPAN_NS:
            self._committed.popleft()
        control = self._control
        status_is_recent = (
            now - self._last_status_ns < _STATUS_INTERVAL_NS
            and control.status.state is CameraState.STREAMING
        )
        if status_is_recent and not urgent:
            return
        self._last_status_ns = now
        control.set(
            state=CameraState.STREAMING,
            reason=self.notice,
            frames=self.frames,
            sequence=self._sequence,
            published=self._published,
            shed=self._shed - self._published_shed,
            incarnation=1 if self._writer is None else self._epoch,
            width=decoded.width,
            height=decoded.height,
            fps=round(self._rate(), 2),
            **self._recording(),
        )

    def _report_count(self) -> None:
        """Adds the last frames of a connection to the status."""
        if self.frames:
            shed = self._shed - self._published_shed
            self._control.set(frames=self.frames, sequence=self._sequence, shed=shed)

    def _recording(self) -> dict[str, Any]:
        """Returns the fields of the status that describe the recording."""
        recorder = self.recorder
        if recorder is None:
            return {}
        error = recorder.error
        waiting = recorder.waiting if error else 0
        return {"unrecorded": recorder.lost, "unwritten": waiting, "disk_error": error}

    def _rate(self) -> float:
        if len(self._committed) < 2:
            return 0.0
        span = self._committed[-1] - self._committed[0]
        return (len(self._committed) - 1) * SECOND / span if span else 0.0

    def end(self) -> None:
        """Closes the ring for writing: readers get the frames left in it, and then the end."""
        self._report_count()
        if self._public is not None:
            self._public.end()
            self._public.close(unlink=False)
            self._public = None
        if self.recorder is not None:
            self.recorder.close()
            self._control.set(**self._recording())
        if self._writer is None:
            return
        if self._source.lossless and self._published:
            self._control.wait_acknowledged(self._published)
        self._writer.end()
        self._writer.close(unlink=False)
        self._writer = None

    def abandon(self) -> None:
        """Removes the ring, as when the agent has exited, unless the next worker resumes a file."""
        if self.recorder is not None:
            self.recorder.close(STOP_GRACE / 2)
        if self._public is not None:
            self._public.close()
        if self._writer is not None:
            with contextlib.suppress(RingError):
                self._writer.close(unlink=self._source.live or self._control.is_dismissed())
            self._writer = None
