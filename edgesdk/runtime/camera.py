"""Reads one camera's ring for the dispatcher."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture import CameraState, CameraStatus, CaptureSupervisor, Source
from edgesdk.capture.jpeg import read_header
from edgesdk.capture.source import Kind
from edgesdk.core.ring import Bell, Frame, PixelFormat, RingMissing, RingReader
from edgesdk.errors import CaptureError, RingError, RingStale, UsageError
from edgesdk.graph.frames import Colour, FrameInfo, FrameView
from edgesdk.runtime.pipeline import LOSSLESS_HELD, LOSSLESS_OPEN, CameraPipeline

if TYPE_CHECKING:
    from edgesdk.capture.recording_reader import RecordedFrames

log = logging.getLogger(__name__)

_TAKE = 4
# An unread ring retains only its newest frame or two, so a missing ring is polled frequently at
# first. Polling slows down once the camera has been absent for this long.
_IMPATIENT_NS = 10_000_000_000
_AT_LEISURE_NS = 50_000_000
_AFTER_ERROR_NS = 1_000_000_000
_LOOK_AT_STATUS_NS = 50_000_000
_MOST_SLOTS = 64


class CameraFeed:
    """Reads one camera's frames from its ring into its pipeline, and reports lost frames.

    *incarnations_before* is added to the ring's epochs, so that incarnations keep increasing across
    restarts. *frames* limits the number of frames. Until *waits_until_ns*, frames are skipped and
    not counted, because operator state is being transferred from another node (see :meth:`claim`).
    All methods except the properties run on the dispatcher.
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
        waits_until_ns: int = 0,
    ) -> None:
        self.name = name
        self.pipeline = pipeline
        self.frames = 0
        self.incarnation = 0
        self.incarnations = 0
        self.done = False
        self.error = ""
        self.reader: RingReader | None = None
        """The reader of the camera's ring; None while the ring does not exist."""
        self.status = CameraStatus()
        self._source = source
        self._supervisor = supervisor
        self._before = incarnations_before
        self._limit = frames
        self._on_incarnation = on_incarnation
        self._waits_until_ns = waits_until_ns
        unknown = source.kind == "ring" or waits_until_ns > 0
        self._last: tuple[int, int] | None = None if unknown else (0, 0)
        self._origin_ns: int | None = None
        self._look_again_ns = 0
        self._missing_since_ns = 0
        self._more = False
        self._status_at_ns = 0
        self._full = 0
        self._successor: CameraPipeline | None = None
        self._until_ns = 0
        self._recorded: RecordedFrames | None = None
        if source.kind is Kind.RECORDING:
            from edgesdk.capture.recording_reader import RecordedFrames

            self._recorded = RecordedFrames(source)

    @property
    def touched(self) -> bool:
        """Returns whether an event since the last poll may allow more frames to be read."""
        return self._more or self.pipeline.touched

    @property
    def hurried(self) -> bool:
        """Returns whether it is waiting for a ring to appear, which no bell signals."""
        return not self.done and self.reader is None and not self._patient

    @property
    def ended(self) -> bool:
        """Returns whether it has stopped reading and has no frames in flight."""
        return self.done and not self.pipeline.open_tasks

    @property
    def replaced(self) -> bool:
        """Returns whether the pipeline passed to :meth:`replace` is active."""
        return self._successor is None

    def poll(self, now_ns: int, bell: Bell) -> None:
        """Reads available frames and handles expired deadlines. The ring signals *bell*."""
        pipeline = self.pipeline
        self._more = pipeline.touched = False
        pipeline.tick(now_ns)
        if self._until_ns and now_ns >= self._until_ns:
            pipeline.abandon()
        if self._successor is not None:
            if pipeline.open_tasks:
                return  # newer frames wait in the ring
            self._successor.take_over(pipeline)
            self.pipeline, self._successor, self._until_ns = self._successor, None, 0
        if (
            self.done
            or now_ns < self._look_again_ns
            or not (self.reader or self._open(now_ns, bell))
        ):
            return
        assert self.reader is not None
        waiting = now_ns < self._waits_until_ns
        room = _TAKE
        if self.pipeline.lossless:
            room = 0 if waiting else min(room, LOSSLESS_OPEN - self.pipeline.open_tasks)
        if self._limit is not None:
            room = min(room, self._limit - self.frames)
        taken: list[Frame] = []
        if room > 0:
            try:
                taken = self.reader.take(room)
            except RingStale:
                self._reopen(now_ns)
                return
        if taken:
            with contextlib.suppress(UsageError):  # the supervisor is closing
                self._supervisor.acknowledge(self.name, taken[-1].sequence)
        for frame in taken:
            if waiting:
                self._last = (frame.epoch, frame.sequence)
            else:
                self._take(frame)
        full = self.pipeline.lossless and self.pipeline.open_tasks >= LOSSLESS_OPEN
        self._more = len(taken) == room > 0 and not full
        self._look_at_status(now_ns, empty=room > 0 and not taken)

    def replace(self, pipeline: CameraPipeline, until_ns: int) -> None:
        """Switches to *pipeline*, which inherits the operators' states, once no frames are in
        flight.

        Frames still in flight at *until_ns* are dropped (``shutdown``).
        """
        self._successor, self._until_ns = pipeline, until_ns

    def claim(self, until_ns: int) -> bool:
        """Extends the wait for operator states to *until_ns*, because they are being imported.

        Returns False if the camera has stopped waiting and its operators started without them.
        """
        if self.done or time.monotonic_ns() >= self._waits_until_ns:
            return False
        self._waits_until_ns = until_ns
        return True

    def broken(self, error: Exception) -> None:
        """Handles an exception from a poll: closes the ring and delays the next attempt."""
        if str(error) != self.error:  # retried every second, possibly for days
            log.warning(
                "camera %s: %s", self.name, error, exc_info=not isinstance(error, RingError)
            )
        self.error = str(error)
        self._close()
        self._look_again_ns = time.monotonic_ns() + _AFTER_ERROR_NS

    def finish(self, until_ns: int = 0) -> None:
        """Stops reading frames. If *until_ns* is given, frames still in flight then are dropped."""
        self._until_ns = until_ns or self._until_ns
        if not self.done:
            self.done = True
            self._read_status()
        self._close()

    def _open(self, now_ns: int, bell: Bell) -> bool:
        try:
            self.reader = RingReader(self._supervisor.ring_name(self.name), bell=bell)
        except RingMissing:
            self._ring_is_missing(now_ns)
            return False
        self._missing_since_ns = 0
        return True

    @property
    def _patient(self) -> bool:
        since = self._missing_since_ns
        return since > 0 and time.monotonic_ns() - since > _IMPATIENT_NS

    def _ring_is_missing(self, now_ns: int) -> None:
        self._missing_since_ns = self._missing_since_ns or now_ns
        if self._patient:
            self._look_again_ns = now_ns + _AT_LEISURE_NS
        self._look_at_status(now_ns, empty=True)

    def _reopen(self, now_ns: int) -> None:
        assert self.reader is not None
        try:
            self.reader.reopen(timeout=0)
        except RingMissing:
            # The ring is being replaced or is gone; the camera's status will show which.
            self._ring_is_missing(now_ns)

    def _close(self) -> None:
        if self.reader is not None:
            self.reader.close()
            self.reader = None

    def epoch_of(self, incarnation: int) -> int:
        """Returns the ring epoch that corresponds to *incarnation* in results."""
        return incarnation - self._before

    def _take(self, frame: Frame) -> None:
        self._note_losses(frame)
        self.frames += 1
        properties = frame.properties
        if not self._source.live:
            told = self._read_status().origin_ns
            if told or self._origin_ns is None:
                self._origin_ns = told or properties.capture_mono_ns
        if self._recorded is not None:
            info = FrameInfo(**self._recorded.identify(properties.capture_mono_ns))
        else:
            info = FrameInfo(
                sequence=frame.sequence,
                incarnation=self.incarnation,
                capture_mono_ns=properties.capture_mono_ns,
                capture_utc_ns=properties.capture_utc_ns,
                width=properties.width,
                height=properties.height,
                frame_rate=properties.frame_rate,
                origin_ns=self._origin_ns or 0,
            )
        now = time.monotonic_ns()
        try:
            view = _view(frame, self._source.max_pixels)
        except (RingError, CaptureError) as error:
            self.pipeline.reject(info, f"{self._source.redacted}: {error}")
        else:
            self.pipeline.frame(info, view, now)

    def _note_losses(self, frame: Frame) -> None:
        incarnation = self._before + frame.epoch
        if self._last is not None:
            lost = frame.sequence - self._last[1] - 1
            if lost < 0:
                # The sequence restarted at one, so this is a new ring, regardless of its epoch.
                self._before += self._last[0] - frame.epoch + 1
                incarnation = self._before + frame.epoch
                lost = frame.sequence - 1
            if lost:
                self.frames += lost
                self.pipeline.lost(lost)
        self._last = (frame.epoch, frame.sequence)
        if incarnation != self.incarnation:
            self.incarnation = incarnation
            self.incarnations += 1
            self._on_incarnation(self.name, incarnation)

    def _look_at_status(self, now_ns: int, *, empty: bool) -> None:
        if now_ns - self._status_at_ns <= _LOOK_AT_STATUS_NS:
            return
        self._status_at_ns = now_ns
        status = self._read_status()
        if status.dropped_full > self._full:
            full, self._full = status.dropped_full - self._full, status.dropped_full
            self.frames += full
            self.pipeline.lost(full)
        ended = empty and status.state is CameraState.ENDED and self._seen_all()
        if ended or (self._limit is not None and self.frames >= self._limit):
            self.finish()

    def _read_status(self) -> CameraStatus:
        with contextlib.suppress(UsageError):  # the supervisor is closing
            self.status = self._supervisor.status(self.name)
        return self.status

    def _seen_all(self) -> bool:
        return self.reader is None or self.reader.sequence <= (self._last or (0, 0))[1]


def slots_needed(
    pipeline: CameraPipeline, wanted: int, queue: int, *, keeps_pixels: bool, spare: int = 0
) -> int:
    """Returns the number of slots that a camera's ring needs, at most 64: one per frame that the
    pipeline may hold, four for the writer, and *spare*.
    """
    waiting = LOSSLESS_HELD if pipeline.lossless else queue
    stages = max(1, len(pipeline.graph.pixel_stages))
    return min(_MOST_SLOTS, max(wanted, 4 + waiting + stages + int(keeps_pixels)) + spare)


_COLOURS: dict[PixelFormat, Colour] = {
    PixelFormat.BGR: "BGR",
    PixelFormat.RGB: "RGB",
    PixelFormat.GRAY: "GRAY",
}


def _view(frame: Frame, max_pixels: int) -> FrameView:
    """Returns a view of the frame as BGR, RGB or GRAY. Only other formats are converted
    and copied.
    """
    form = frame.properties.format
    pixels = frame.pixels()
    if form in _COLOURS:
        return FrameView(pixels, _COLOURS[form])
    return FrameView(_converted(pixels, form, max_pixels), "BGR")


def _converted(pixels: NDArray[np.uint8], form: PixelFormat, max_pixels: int) -> NDArray[np.uint8]:
    import cv2

    if form is PixelFormat.JPEG:
        header = read_header(pixels.tobytes())
        if header.width * header.height > max_pixels:
            raise CaptureError(f"a JPEG of {header.width}x{header.height} is larger than allowed")
        decoded = cv2.imdecode(pixels, cv2.IMREAD_COLOR)
        if decoded is None:
            raise CaptureError("the JPEG cannot be decoded")
        return np.asarray(decoded, np.uint8)
    code = cv2.COLOR_YUV2BGR_NV12 if form is PixelFormat.NV12 else cv2.COLOR_YUV2BGR_I420
    return np.asarray(cv2.cvtColor(np.ascontiguousarray(pixels), code), np.uint8)
