"""Records a camera that delivers pixels instead of encoded video.

It runs in the node's process, because only the node knows which frames it has analysed, and under
which numbers and times it has stored their values.
"""

from __future__ import annotations

import time
from collections import deque
from dataclasses import replace
from fractions import Fraction
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from edgesdk.capture.readers.ring_images import RingImage
from edgesdk.capture.recording.recorder import FILE_SECONDS, FramePlace, Recorder
from edgesdk.core.limits import buffer_bytes
from edgesdk.core.ring import FrameProperties, PixelFormat
from edgesdk.core.yuv import YuvImage
from edgesdk.support.background import BackgroundLoop, loop_time
from edgesdk.support.time_units import MICROSECOND, MILLISECOND, SECOND

if TYPE_CHECKING:
    from edgesdk.capture.recording.encoders import H264Encoder, JpegEncoder

# One frame per second, despite jitter. Thumbnails and clips would take a slower rate for a gap.
_STILL_INTERVAL_NS = 900 * MILLISECOND
_KEYFRAME_INTERVAL_NS = 4 * SECOND
_CLOCK_JUMP_NS = 2 * SECOND
_ASSUMED_STEP_NS = 200 * MILLISECOND  # between frames whose times do not increase
_MICROSECONDS = Fraction(1, 1_000_000)
# A file ends if the next frame is overdue by this time, so that its last frame becomes readable.
_OVERDUE_S = 2.0

_QUEUE_BYTES = buffer_bytes()
_MIN_QUEUED_FRAMES = 2
_MAX_QUEUED_FRAMES = 64
_DROP_REPORT_S = 5.0  # for which a dropped frame is reported as a current problem


class _FrameEntry(NamedTuple):
    """Holds what the index stores of a frame."""

    incarnation: int
    sequence: int
    properties: FrameProperties

    @property
    def stream(self) -> tuple[int, ...]:
        """Returns the facts that all frames of a file share."""
        properties = self.properties
        colours = properties.format, properties.colour_space, properties.colour_range
        return self.incarnation, properties.width, properties.height, *colours


class RawRecorder:
    """Encodes frames into a camera's *folder*, on a thread that starts with the first frame.

    One thread adds frames, and any may read the status or stop it. They have been rotated
    clockwise by *rotated_by* degrees. *mount_note* is passed to the recorder.
    """

    def __init__(self, folder: Path, rotated_by: int = 0, mount_note: str = "") -> None:
        self._folder = folder
        self._mount_note = mount_note
        self._rotated_by = rotated_by
        self._queue: deque[tuple[RingImage, _FrameEntry]] = deque()
        self._loop: BackgroundLoop | None = None
        self._is_stopped = False

        # Written by the thread that adds.
        self._added_ns = -_STILL_INTERVAL_NS  # the capture time of the newest queued frame
        self._dropped_frames = 0
        self._drop_reported_until_s = 0.0

        # Written by the encoding thread.
        self._recorder: Recorder | None = None
        self._encoder: H264Encoder | JpegEncoder | None = None  # of the current file
        self._failed_frames = 0
        self._error: str | None = None
        self._previous: _FrameEntry | None = None
        self._unindexed_place: FramePlace | None = None  # of the previous frame
        self._file_time_ns = 0
        self._keyframe_time_ns = 0
        self._overdue_at_s = 0.0

    def add(
        self,
        image: RingImage,
        incarnation: int,
        sequence: int,
        properties: FrameProperties,
        *,
        is_still: bool = False,
    ) -> bool:
        """Queues a copy of *image*, and returns whether it did. Never waits.

        A frame that *is_still* is left out within a second of the last one. If the queue is full,
        the frame is counted as unrecorded.
        """
        is_early = 0 <= properties.capture_mono_ns - self._added_ns < _STILL_INTERVAL_NS
        if self._is_stopped or (is_still and is_early):
            return False
        if len(self._queue) >= _queue_length(image):
            self._dropped_frames += 1
            self._drop_reported_until_s = loop_time() + _DROP_REPORT_S
            return False

        height, width = image.shape[:2]  # a JPEG's may differ from its properties
        properties = replace(properties, width=width, height=height)
        self._added_ns = properties.capture_mono_ns
        self._queue.append((_copy_of(image), _FrameEntry(incarnation, sequence, properties)))
        if self._loop is None:
            self._loop = BackgroundLoop("encoding", self._step, self._wait_s, on_stop=self._close)
            self._loop.start()
        self._loop.wake()
        return True

    def status(self) -> dict[str, Any]:
        """Returns the recording's fields of CameraStatus; none before the first frame."""
        recorder = self._recorder
        if recorder is None:
            return {}

        error = self._error or recorder.error
        if not error and loop_time() < self._drop_reported_until_s:
            error = "not recorded completely: encoding is too slow; lower the resolution or fps"
        unwritten_frames = recorder.waiting + len(self._queue)
        return {
            "recorded": recorder.written,
            "unrecorded": self._dropped_frames + self._failed_frames + recorder.lost,
            "unwritten": unwritten_frames if error or self._is_stopped else 0,
            "disk_error": error,
        }

    def stop(self, timeout_s: float = 0.0) -> None:
        """Accepts no more frames, and waits up to *timeout_s* for the queued ones. Idempotent."""
        self._is_stopped = True
        if self._loop is not None:
            self._loop.stop(timeout_s)

    def _wait_s(self) -> float | None:
        return None if self._encoder is None else self._overdue_at_s - loop_time()

    def _step(self) -> None:
        if self._recorder is None:
            self._recorder = Recorder(
                self._folder, rotated_by=self._rotated_by, mount_note=self._mount_note
            )

        while self._queue:
            try:
                self._record(self._recorder, *self._queue.popleft())
                self._error = None
            except Exception as error:  # noqa: PERF203 - the next frame may have another format
                self._error = f"not recorded: encoding with PyAV failed: {error}"
                self._failed_frames += 1
                self._end_file(self._recorder)

        if loop_time() >= self._overdue_at_s:
            self._end_file(self._recorder)

    def _close(self) -> None:
        self._step()
        assert self._recorder is not None
        self._end_file(self._recorder)
        self._recorder.close()

    def _record(self, recorder: Recorder, image: RingImage, entry: _FrameEntry) -> None:
        from edgesdk.capture.recording.encoders import open_encoder  # PyAV takes memory

        step_ns = _step_ns(self._previous, entry)
        self._file_time_ns += step_ns
        self._overdue_at_s = loop_time() + min(step_ns / SECOND + _OVERDUE_S, FILE_SECONDS)
        if self._encoder is None or not step_ns or self._file_time_ns >= FILE_SECONDS * SECOND:
            self._end_file(recorder)
            self._encoder = open_encoder(image)
            self._file_time_ns = 0

        is_rgb = entry.properties.format is PixelFormat.RGB
        is_keyframe_due = self._file_time_ns - self._keyframe_time_ns >= _KEYFRAME_INTERVAL_NS
        packet = self._encoder.encode(image, is_rgb=is_rgb, as_keyframe=is_keyframe_due)
        if packet.is_keyframe:
            self._keyframe_time_ns = self._file_time_ns
        packet.time_base = _MICROSECONDS
        packet.pts = self._file_time_ns // MICROSECOND
        packet.dts = packet.pts

        # The capture time names the file, so it lies beside the results even if that time is wrong.
        age_ns = time.time_ns() - entry.properties.capture_utc_ns
        place = recorder.append(packet, (self._encoder.codec, *self._encoder.size), age_ns)

        self._index_previous(recorder)
        self._previous = entry
        self._unindexed_place = place

    def _end_file(self, recorder: Recorder) -> None:
        self._encoder = None
        recorder.pause()
        self._index_previous(recorder)

    def _index_previous(self, recorder: Recorder) -> None:
        """Indexes the frame that the muxer has held back until now, and that was not readable."""
        place, self._unindexed_place = self._unindexed_place, None
        entry = self._previous
        if entry is not None:
            recorder.note(place, entry.sequence, entry.incarnation, entry.properties, origin_ns=0)


def _step_ns(previous: _FrameEntry | None, entry: _FrameEntry) -> int:
    """Returns the time between two frames, or 0 if they cannot be in one file."""
    if previous is None or previous.stream != entry.stream:
        return 0

    step_ns = entry.properties.capture_mono_ns - previous.properties.capture_mono_ns
    utc_step_ns = entry.properties.capture_utc_ns - previous.properties.capture_utc_ns
    if step_ns <= 0:
        step_ns = _ASSUMED_STEP_NS
    return 0 if abs(utc_step_ns - step_ns) > _CLOCK_JUMP_NS else step_ns


def _queue_length(image: RingImage) -> int:
    """Returns how many frames like *image* may wait for the encoder."""
    frame_bytes = image.luma.size * 3 // 2 if isinstance(image, YuvImage) else image.size
    return min(max(_QUEUE_BYTES // frame_bytes, _MIN_QUEUED_FRAMES), _MAX_QUEUED_FRAMES)


def _copy_of(image: RingImage) -> RingImage:
    if isinstance(image, YuvImage):
        planes = image.luma.copy(), image.u.copy(), image.v.copy()
        return YuvImage(*planes, image.colour_space, image.colour_range)
    return np.copy(image, order="C")
