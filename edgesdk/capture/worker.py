"""The capture worker: a process, started by the supervisor, that reads one source.

The source URI may contain a password, so it is passed on standard input.

The worker receives one line of JSON (:class:`WorkerConfig`), followed by ``ack N`` and ``stop``
lines. End of input means that the agent has exited. The worker sends :class:`CameraStatus` as JSON
lines.
"""

from __future__ import annotations

import contextlib
import ctypes
import math
import os
import random
import resource
import signal
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.clock import Backoff, MediaTime, Pace
from edgesdk.capture.picture import (
    SPARE_BYTES,
    CameraRefusal,
    DecodedPicture,
    Reader,
    Silent,
    row_bytes,
)
from edgesdk.capture.private_network import refuse_private
from edgesdk.capture.recorder import Recorder
from edgesdk.capture.source import Kind, Source
from edgesdk.capture.status import NEXT_TRY, CameraState, WorkerConfig
from edgesdk.capture.worker_control import STOP_GRACE, WorkerControl, WorkerStopped
from edgesdk.core.ring import FrameProperties, PixelFormat, RingReader, RingWriter
from edgesdk.errors import CaptureError, RingBusy, RingError
from edgesdk.redaction import split_url

CONFIG_BYTES_MAX = 1 << 20
SECOND = 1_000_000_000
_PR_SET_PDEATHSIG = 1
# A connection that lasts this long counts as stable.
STABLE_SECONDS = 5.0
# The maximum reconnect delay after a shorter connection that still delivered frames, as with a
# server that plays short files or a camera with a weak signal.
WORKED_WAIT_MAX = 1.0
# Many cameras lock an address out that gave a wrong password some times.
WRONG_LOGIN_FIRST, WRONG_LOGIN_MAX = 10.0, 300.0
# A decoder's memory excluding frames, and the bytes per pixel for the reference frames of H.264 and
# H.265 (16 frames of 1.5 bytes per pixel, doubled).
MEMORY_BASE = 1 << 29
MEMORY_PER_PIXEL = 48
# Frames over which the rate is measured, and the time that they may span.
RATE_FRAMES = 32
RATE_SPAN_NS = 5 * SECOND
FIRST_READER_SECONDS = 1.0


class Publisher:
    """Writes frames to a camera's ring, with one ring writer per incarnation.

    If a connection is restored within the source's timeout, the stream continues, so downstream
    trackers and counters keep their state.

    In lossless mode (``pace=fast``), unread frames occupy at most a quarter of the slots, one slot
    is being filled, and the reader may hold the rest. Only one frame is written to a segment that
    the reader has not opened yet.
    """

    def __init__(self, config: WorkerConfig, control: WorkerControl) -> None:
        self._config, self._control = config, control
        self._source = config.source
        self._writer: RingWriter | None = None
        self._pace = Pace(real=self._source.pace == "real")
        self._sequence = 0
        self._ahead = max(1, config.slots // 4) if self._source.lossless else 1
        self._largest = 0  # frame in this segment
        self._first = 0  # frame in it
        self._attended = self._source.live or self._source.lossless or config.resume
        self._committed: deque[int] = deque(maxlen=RATE_FRAMES)
        self._interrupted = False
        self.recorder: Recorder | None = None
        if config.record:
            self.recorder = Recorder(
                Path(config.record),
                config.incarnations_before,
                max_pixels=self._source.max_pixels,
                wait=control.sleep if self._source.lossless else None,
            )

    @property
    def frames(self) -> int:
        return self._control.status.frames

    def open(self, sleep: Callable[[float], None]) -> Reader:
        """Connects to the source; see :func:`open_reader`."""
        return open_reader(self._source, sleep, self.recorder, copy=self._config.copy)

    def interrupt(self) -> None:
        """Records that the connection ended, so the next frame comes from a new one."""
        self._interrupted = True
        self._pace = Pace(real=self._source.pace == "real")

    def _continue(self, picture: DecodedPicture) -> None:
        """Starts a new incarnation with *picture* after a long interruption or a major change."""
        self._interrupted = False
        if self._writer is None:
            return
        status, source = self._control.status, self._source
        away_ns = time.monotonic_ns() - self._committed[-1]
        same_size = (picture.width, picture.height) == (status.width, status.height)
        if not same_size or away_ns > (2 * source.timeout + source.interval) * SECOND:
            self._writer.close(unlink=False)
            self._writer = None

    def resume(self) -> int:
        """Continues after a previous worker, and returns the number of frames that it wrote.

        The reader may not have taken all of them yet.
        """
        with contextlib.suppress(RingError), RingReader(self._config.ring) as reader:
            self._sequence = reader.sequence
        return max(0, self._sequence - self._config.base)

    def publish(self, picture: DecodedPicture) -> None:
        """Timestamps *picture*, waits for that time or for the reader, and commits it."""
        control = self._control
        control.check()
        control.progress()
        if self._interrupted:
            self._continue(picture)
        capture_ns = self._due(picture)
        if self._config.copy:
            self._note_copy(picture)
            return
        stride = row_bytes(picture.width)
        size = picture.height * stride
        writer = self._writer or self._open(size + SPARE_BYTES)
        if size > self._largest:  # then the ring moves to another segment
            self._largest, self._first = size, self._sequence + 1
        slot = self._begin(writer, size + SPARE_BYTES)
        if slot is None:
            control.set(dropped_full=control.status.dropped_full + 1)
            return
        try:
            picture.write(slot, stride)
            if self._source.lossless and self._sequence:
                behind = max(self._first, self._sequence + 1 - self._ahead)
                control.wait_acknowledged(min(self._sequence, behind))
        except BaseException:
            writer.abort()
            raise
        properties = FrameProperties(
            width=picture.width,
            height=picture.height,
            format=PixelFormat.BGR,
            stride=stride,
            capture_mono_ns=capture_ns,
            capture_utc_ns=capture_ns + time.time_ns() - time.monotonic_ns(),
            colour_space=picture.colour_space,
            colour_range=picture.colour_range,
            frame_rate=picture.frame_rate or self._rate(),
            qp=picture.qp,
        )
        self._sequence = writer.commit(properties, size)
        if self.recorder is not None:
            self.recorder.note(
                picture.recorded, self._sequence, writer.epoch, properties, self._pace.origin_ns
            )
        self._tell(writer.epoch, picture)
        if not self._attended:
            self._wait_for_reader()

    def _note_copy(self, picture: DecodedPicture) -> None:
        """Indexes a frame that is recorded but not decoded.

        Its number is its time in microseconds, which preserves the display order.
        """
        recorder, where = self.recorder, picture.recorded
        if recorder is None or where is None:
            return
        utc_ns = recorder.taken_ns(where)
        properties = FrameProperties(
            width=picture.width,
            height=picture.height,
            format=PixelFormat.BGR,
            stride=0,
            capture_mono_ns=utc_ns + time.monotonic_ns() - time.time_ns(),
            capture_utc_ns=utc_ns,
            frame_rate=picture.frame_rate or self._rate(),
        )
        recorder.note(where, utc_ns // 1000, 1, properties, 0)
        self._sequence += 1
        self._tell(1, picture)

    def _wait_for_reader(self) -> None:
        """Gives the reader of a file or scene time to take the first frame.

        Without a reader, a ring keeps only its two newest frames.
        """
        self._attended = True
        began = time.monotonic_ns()
        self._control.wait_acknowledged(self._sequence, FIRST_READER_SECONDS)
        self._pace.shift(time.monotonic_ns() - began)
        self._tell_origin()

    def _due(self, picture: DecodedPicture) -> int:
        if picture.media_ns is None:
            return picture.taken_ns or time.monotonic_ns()
        capture_ns, wait_ns = self._pace.place(picture.media_ns, time.monotonic_ns())
        self._tell_origin()
        if wait_ns:
            self._control.sleep(wait_ns / SECOND)
        return capture_ns

    def _tell_origin(self) -> None:
        """Reports a file's time origin before its frames.

        A worker that resumes in the middle of the file could not determine it.
        """
        origin_ns = 0 if self._source.live else self._pace.origin_ns
        if not self._config.resume and origin_ns != self._control.status.origin_ns:
            self._control.set(origin_ns=origin_ns)

    def _open(self, size: int) -> RingWriter:
        slots, self._largest = self._config.slots, 0
        try:
            self._writer = RingWriter(
                self._config.ring, slot_bytes=size, slots=slots, max_holds=slots - 1 - self._ahead
            )
        except RingError as error:
            raise CaptureError(f"ring {self._config.ring}: {error}") from error
        return self._writer

    def _begin(self, writer: RingWriter, size: int) -> NDArray[np.uint8] | None:
        """Returns a free slot, or None if readers hold them all and the source cannot wait."""
        while True:
            with contextlib.suppress(RingBusy):
                return writer.begin(size)
            if not self._source.lossless:
                return None
            self._control.sleep(0.001)

    def _tell(self, epoch: int, picture: DecodedPicture) -> None:
        now = time.monotonic_ns()
        self._committed.append(now)
        while self._committed[0] < now - RATE_SPAN_NS:
            self._committed.popleft()
        self._control.set(
            state=CameraState.STREAMING,
            reason=None,
            frames=self.frames + 1,
            sequence=self._sequence,
            incarnation=epoch,
            width=picture.width,
            height=picture.height,
            fps=round(self._rate(), 2),
            **self._recording(),
        )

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
        if self.recorder is not None:
            self.recorder.close()
            self._control.set(**self._recording())
        if self._writer is None:
            return
        if self._source.lossless and self._sequence:
            self._control.wait_acknowledged(self._sequence)
        self._writer.end()
        self._writer.close(unlink=False)
        self._writer = None

    def abandon(self) -> None:
        """Removes the ring, as when the agent has exited, unless the next worker resumes a file."""
        if self.recorder is not None:
            self.recorder.close(STOP_GRACE / 2)
        if self._writer is not None:
            with contextlib.suppress(RingError):
                self._writer.close(unlink=self._source.live or self._control.is_dismissed())
            self._writer = None


def main() -> int:
    report = _keep_report_apart()
    config, rest = _read_config()
    control = WorkerControl(0, report, config, rest)
    _die_with(config.parent, control)
    control.start()
    _bound_memory(config.source)
    publisher = Publisher(config, control)
    try:
        if config.source.live:
            _reconnect_for_ever(config.source, control, publisher)
        else:
            _play(config, control, publisher)
    except WorkerStopped:
        publisher.abandon()
    return 0


def _keep_report_apart() -> int:
    """Moves the status pipe off descriptor 1, which C libraries write messages to."""
    report = os.dup(1)
    os.dup2(2, 1)
    return report


def _read_config() -> tuple[WorkerConfig, bytes]:
    data = b""
    while b"\n" not in data:
        chunk = os.read(0, 65536)
        if not chunk or len(data) > CONFIG_BYTES_MAX:
            raise SystemExit("a capture worker must be started by the capture supervisor")
        data += chunk
    line, _, rest = data.partition(b"\n")
    return msgspec.json.decode(line, type=WorkerConfig), rest


def _die_with(parent: int, control: WorkerControl) -> None:
    # Closing standard input also stops the worker, unless a child of the agent holds it open.
    signal.signal(signal.SIGTERM, lambda *_: control.stop())
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0)
    if os.getppid() != parent:
        raise SystemExit(0)


def _bound_memory(source: Source) -> None:
    """Limits the process's memory, in case a decoder needs more than ``max_pixels`` allows."""
    # A core dump takes a second to write and would contain the password.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if source.kind is not Kind.GST:
        limit = MEMORY_BASE + MEMORY_PER_PIXEL * source.max_pixels
        _, most = resource.getrlimit(resource.RLIMIT_DATA)
        if most == resource.RLIM_INFINITY or limit < most:
            resource.setrlimit(resource.RLIMIT_DATA, (limit, most))


def open_reader(
    source: Source,
    sleep: Callable[[float], None],
    recorder: Recorder | None = None,
    *,
    copy: bool = False,
) -> Reader:
    """Opens a reader for *source*. *sleep* waits between snapshots.

    *recorder* records the stream, except for unencoded sources (raw V4L2, GStreamer, synthetic).
    With *copy*, video is only recorded and not decoded.

    Raises:
        CaptureError: the source cannot be opened. CameraRefusal and Silent are more specific.
    """
    if source.kind is Kind.SYNTHETIC:
        from edgesdk.capture.synthetic import SyntheticReader

        return SyntheticReader(source)
    no_pictures: CaptureError | None = None
    if source.kind is Kind.HTTP:
        from edgesdk.capture.http_reader import HttpReader, NotJpeg

        try:
            return HttpReader(source, sleep, recorder)
        except NotJpeg as error:
            if not source.private:
                raise  # a playlist leads anywhere
            no_pictures = error
    if source.kind is Kind.RECORDING:
        from edgesdk.capture.recording_reader import RecordingReader

        return RecordingReader(source)
    if source.kind is Kind.GST:
        from edgesdk.capture.gstreamer_reader import open_pipeline

        return open_pipeline(source)
    from edgesdk.capture.ffmpeg_reader import FFmpegReader

    if not source.private:
        refuse_private(split_url(source.location).hostname)
    try:
        return FFmpegReader(source, recorder, copy=copy)
    except CaptureError as error:
        raise no_pictures or error from None


def _reconnect_for_ever(source: Source, control: WorkerControl, publisher: Publisher) -> None:
    backoff = Backoff(random.random)
    wrong_login = Backoff(random.random, first=WRONG_LOGIN_FIRST, cap=WRONG_LOGIN_MAX)
    while True:
        before, began = publisher.frames, time.monotonic()
        error = _connect_once(source, control, publisher)
        worked = publisher.frames > before
        if worked and time.monotonic() - began > STABLE_SECONDS:
            backoff.reset()
        wait = min(backoff.next(), WORKED_WAIT_MAX if worked else math.inf)
        if isinstance(error, CameraRefusal) and error.status == 401 and not publisher.frames:
            wait = wrong_login.next()
        control.set(
            state=CameraState.RECONNECTING,
            reason=f"{_words(source, error)}{NEXT_TRY}{wait:.1f} s (consecutive failures: "
            f"{backoff.failures})",
            fps=0.0,
        )
        control.sleep(wait)


def _connect_once(source: Source, control: WorkerControl, publisher: Publisher) -> Exception:
    """Stream until the source fails; returns why it did."""
    reader: Reader | None = None
    damaged = control.status.damaged
    try:
        control.progress()
        reader = publisher.open(control.sleep)
        control.describe(reader, damaged)
        media = MediaTime()
        for picture in reader:
            if picture.media_ns is not None:
                picture.media_ns = media.place(picture.media_ns, _frame_ns(picture))
            publisher.publish(picture)
            control.describe(reader, damaged)
    except Exception as error:
        if isinstance(error, Silent):
            control.stalled()
        return error
    finally:
        if reader is not None:
            control.describe(reader, damaged)
            reader.close()
        publisher.interrupt()
    return CaptureError(f"{source.redacted}: the server ended the stream")


def _play(config: WorkerConfig, control: WorkerControl, publisher: Publisher) -> None:
    """Plays a file or scene to its end, once or in a loop."""
    source = config.source
    skip = publisher.resume() if config.resume else 0
    offset = played = 0
    reader: Any = None
    try:
        while True:
            control.progress()
            reader = publisher.open(control.sleep)
            damaged = control.status.damaged  # in the rounds before
            control.describe(reader, damaged)
            media, last = MediaTime(), None
            for picture in reader:
                if source.kind is not Kind.RECORDING:  # a recording has its own capture times
                    last = media.place(picture.media_ns, _frame_ns(picture))
                    picture.media_ns = last + offset
                played += 1
                if played > skip:
                    publisher.publish(picture)
                else:
                    control.check()
                    control.progress()
                control.describe(reader, damaged)
            control.describe(reader, damaged)
            reader.close()
            if not source.loop or last is None:
                break
            offset += last + _frame_ns(picture)
        publisher.end()
    except Exception as error:
        publisher.end()
        control.finish(state=CameraState.ENDED, failed=True, reason=_words(source, error))
        return
    notes = [reader.note] if reader.note else []
    if media.jumps:
        notes.append(f"the timestamps jumped {media.jumps} times; the jumps were ignored")
    control.finish(state=CameraState.ENDED, reason="; ".join(notes) or "end of file")


def _frame_ns(picture: DecodedPicture) -> int:
    return round(SECOND / (picture.frame_rate or 25.0))


def _words(source: Source, error: Exception) -> str:
    text = source.conceal(str(error) or type(error).__name__)
    if isinstance(error, CaptureError):
        return text
    return f"{source.redacted}: {type(error).__name__}: {text}"
