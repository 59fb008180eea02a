"""The capture worker: a process, started by the supervisor, that reads one source.

The source URI may contain a password, so it is passed on standard input.

The worker receives one line of JSON (:class:`WorkerConfig`), followed by ``ack N``,
``demand JSON``, ``detail JSON`` and ``stop`` lines. End of input means that the agent has exited.
The worker sends :class:`CameraStatus` as JSON lines.
"""

from __future__ import annotations

import ctypes
import os
import random
import resource
import signal
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from edgesdk.capture.clock import MediaTime
from edgesdk.capture.frames import DecodedFrame, Reader, Silent
from edgesdk.capture.on_demand.idle import IdleDecoding
from edgesdk.capture.on_demand.stream_pair import StreamPair
from edgesdk.capture.policies.reconnection import ReconnectionDelays
from edgesdk.capture.private_network import refuse_private
from edgesdk.capture.publisher import Publisher
from edgesdk.capture.recording.recorder import Recorder
from edgesdk.capture.source import Kind, Source
from edgesdk.capture.status import NEXT_TRY, CameraState, WorkerConfig
from edgesdk.capture.worker_control import WorkerControl, WorkerStopped
from edgesdk.errors import CaptureError
from edgesdk.support.redaction import split_url
from edgesdk.support.time_units import SECOND

CONFIG_BYTES_MAX = 1 << 20
_PR_SET_PDEATHSIG = 1
# A decoder's memory excluding frames, and the bytes per pixel for the reference frames of H.264 and
# H.265 (16 frames of 1.5 bytes per pixel, doubled).
MEMORY_BASE = 1 << 29
MEMORY_PER_PIXEL = 48


def main() -> int:
    report = _keep_report_apart()
    config, rest = _read_config()
    control = WorkerControl(0, report, config, rest)
    _die_with(config.parent, control)
    control.start()
    _bound_memory(config.source)
    publisher = Publisher(config, control)
    try:
        if config.source.live and config.resume and config.demand is not None:
            publisher.resume()
        if config.source.substream is not None and config.demand is not None:
            connect = partial(open_reader, sleep=time.sleep, is_still=control.is_still)
            StreamPair(config, control, publisher, connect).run()
        elif config.source.live:
            _reconnect_for_ever(config, control, publisher)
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
        _, hard_limit = resource.getrlimit(resource.RLIMIT_DATA)
        if hard_limit == resource.RLIM_INFINITY or limit < hard_limit:
            resource.setrlimit(resource.RLIMIT_DATA, (limit, hard_limit))


def open_reader(
    source: Source,
    sleep: Callable[[float], None],
    recorder: Recorder | None = None,
    *,
    copy: bool = False,
    qp: bool = True,
    defer: Callable[[], bool] = lambda: False,
    is_still: Callable[[], bool] | None = None,
) -> Reader:
    """Opens a reader for *source*. *sleep* waits between snapshots, and for the frames of HLS.

    *recorder* records the stream, except for unencoded sources (raw V4L2, GStreamer, synthetic).
    With *copy*, video is only recorded and not decoded. For *qp* and *defer*, see
    :class:`~edgesdk.capture.readers.ffmpeg.FFmpegReader`. With *is_still*, the frames of a network
    camera can be decoded later; see :class:`~edgesdk.capture.readers.buffered.BufferedReader`.

    Raises:
        CaptureError: the source cannot be opened. CameraRefusal and Silent are more specific.
    """
    if source.kind is Kind.SYNTHETIC:
        from edgesdk.capture.readers.synthetic import SyntheticReader

        return SyntheticReader(source)
    if source.kind is Kind.PIPE:
        from edgesdk.capture.readers.pipe import PipeReader

        return PipeReader(source, sleep)
    if source.kind is Kind.CLIENT:
        from edgesdk.capture.client.reader import ClientReader

        return ClientReader(source, sleep, recorder)
    no_images_error: CaptureError | None = None
    if source.kind is Kind.HTTP:
        from edgesdk.capture.readers.http import HlsPlaylist, HttpReader, NotJpeg

        try:
            return HttpReader(source, sleep, recorder, defer=lambda: bool(is_still) or defer())
        except NotJpeg as error:
            if not source.private:
                raise  # a playlist leads anywhere
            if isinstance(error, HlsPlaylist):
                source = msgspec.structs.replace(source, input_format="hls")
            else:
                no_images_error = error
    if source.kind is Kind.RECORDING:
        from edgesdk.capture.readers.recordings import RecordingReader

        return RecordingReader(source)
    if source.kind is Kind.GST:
        from edgesdk.capture.readers.gstreamer import open_pipeline

        return open_pipeline(source)
    from edgesdk.capture.readers.buffered import BufferedReader
    from edgesdk.capture.readers.ffmpeg import FFmpegReader

    if not source.private:
        refuse_private(split_url(source.location).hostname)
    try:
        if is_still is not None:
            return BufferedReader(source, recorder, sleep, is_still)
        return FFmpegReader(source, recorder, copy=copy, qp=qp, defer=defer, sleep=sleep)
    except CaptureError as error:
        raise no_images_error or error from None


def _connect(config: WorkerConfig, control: WorkerControl, publisher: Publisher) -> Reader:
    return open_reader(
        config.source,
        control.sleep,
        publisher.recorder,
        copy=config.copy,
        qp=config.demand is None or config.source.qp,
        defer=publisher.defers_decoding,
        is_still=control.is_still if _may_idle(config) else None,
    )


def _may_idle(config: WorkerConfig) -> bool:
    return config.source.idle and config.demand is not None


def _publish_all(
    reader: Reader, control: WorkerControl, publisher: Publisher, damaged: int
) -> None:
    """Publishes the frames of a live *reader*. Earlier connections had *damaged* frames."""
    media = MediaTime()
    for frame in reader:
        if frame.media_ns is not None:
            frame.media_ns = media.place(frame.media_ns, _frame_ns(frame))
        publisher.publish(frame)
        control.describe(reader, damaged)


def _publish_with_idling(
    reader: Reader, control: WorkerControl, publisher: Publisher, damaged: int
) -> None:
    """Publishes the frames of a buffered *reader* as :class:`IdleDecoding` passes them on."""
    idle_decoding = IdleDecoding()
    try:
        for frame in reader:
            control.check()
            control.progress()
            for due_frame in idle_decoding.take(frame, control.watched, time.monotonic_ns()):
                publisher.publish(due_frame)
            control.describe(reader, damaged)
    finally:
        publisher.pass_over_all(idle_decoding.flush())


def _reconnect_for_ever(config: WorkerConfig, control: WorkerControl, publisher: Publisher) -> None:
    source = config.source
    delays = ReconnectionDelays(random.random, is_public=not source.private)
    while True:
        before, start_s = publisher.frames, time.monotonic()
        error = _connect_once(config, control, publisher)
        elapsed_s = time.monotonic() - start_s
        wait = delays.after(error, elapsed_s, has_delivered=publisher.frames > before)
        control.set(
            state=CameraState.RECONNECTING,
            reason=f"{source.describe(error)}{NEXT_TRY}{wait:.1f} s (consecutive failures: "
            f"{delays.failures})",
            fps=0.0,
        )
        control.sleep(wait)


def _connect_once(config: WorkerConfig, control: WorkerControl, publisher: Publisher) -> Exception:
    """Stream until the source fails; returns why it did."""
    reader: Reader | None = None
    damaged = control.status.damaged
    try:
        control.progress()
        reader = _connect(config, control, publisher)
        control.describe(reader, damaged)
        publish = _publish_with_idling if _may_idle(config) else _publish_all
        publish(reader, control, publisher, damaged)
    except Exception as error:
        if isinstance(error, Silent):
            control.stalled()
        return error
    finally:
        if reader is not None:
            control.describe(reader, damaged)
            reader.close()
        publisher.interrupt()
    return CaptureError(f"{config.source.redacted}: the server ended the stream")


def _play(config: WorkerConfig, control: WorkerControl, publisher: Publisher) -> None:
    """Plays a file or scene to its end, once or in a loop."""
    source = config.source
    skip = publisher.resume() if config.resume else 0
    offset = played = 0
    reader: Any = None
    try:
        while True:
            control.progress()
            reader = _connect(config, control, publisher)
            damaged = control.status.damaged  # in the rounds before
            control.set(length=0 if source.loop else getattr(reader, "length", source.frames))
            control.describe(reader, damaged)
            media, first, last = MediaTime(), None, None
            for frame in reader:
                if source.kind is not Kind.RECORDING:  # a recording has its own capture times
                    last = media.place(frame.media_ns, _frame_ns(frame))
                    first = last if first is None else first
                    frame.media_ns = last + offset
                played += 1
                if played > skip:
                    publisher.publish(frame)
                else:
                    control.check()
                    control.progress()
                control.describe(reader, damaged)
            control.describe(reader, damaged)
            reader.close()
            if not source.loop or first is None or last is None:
                break
            offset += last - first + _frame_ns(frame)
        publisher.end()
    except Exception as error:
        publisher.end()
        control.finish(state=CameraState.ENDED, failed=True, reason=source.describe(error))
        return
    notes = [reader.note] if reader.note else []
    if media.jumps:
        notes.append(f"the timestamps jumped {media.jumps} times; the jumps were ignored")
    control.finish(state=CameraState.ENDED, reason="; ".join(notes) or "end of file")


def _frame_ns(frame: DecodedFrame) -> int:
    return round(SECOND / (frame.frame_rate or 25.0))
