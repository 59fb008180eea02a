"""The capture worker: a process, started by the supervisor, that reads one source.

The source URI may contain a password, so it is passed on standard input.

The worker receives one line of JSON (:class:`WorkerConfig`), followed by ``ack N``,
``demand JSON``, ``detail JSON`` and ``stop`` lines. End of input means that the agent has exited.
The worker sends :class:`CameraStatus` as JSON lines.
"""

from __future__ import annotations

import os
import random
import resource
import signal
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from edgesdk.capture.clock import MediaTime
from edgesdk.capture.firmware.demuxer import PacketPositions
from edgesdk.capture.frames import DEFAULT_FPS, DecodedFrame, Reader, Silent
from edgesdk.capture.network.shared_login import SharedLogin
from edgesdk.capture.on_demand.idle import IdleDecoding
from edgesdk.capture.on_demand.stream_pair import StreamPair
from edgesdk.capture.policies.reconnection import ReconnectionDelays
from edgesdk.capture.private_network import refuse_private
from edgesdk.capture.publisher import Publisher
from edgesdk.capture.recording.recorder import Recorder
from edgesdk.capture.source import Kind, Source
from edgesdk.capture.status import END_OF_FILE, NEXT_TRY, CameraState, WorkerConfig
from edgesdk.capture.worker_control import WorkerControl, WorkerStopped
from edgesdk.errors import CaptureError, without_traceback
from edgesdk.support.child import signal_on_parent_exit
from edgesdk.support.durations import format_count, format_seconds
from edgesdk.support.redaction import split_url
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.capture.on_demand.sampled_gops import Foresight

CONFIG_BYTES_MAX = 1 << 20
_READ_BYTES = 65536
_STDIN = 0
_STDOUT = 1
_STDERR = 2
# A decoder's memory excluding frames, and the bytes per pixel for the reference frames of H.264 and
# H.265 (16 frames of 1.5 bytes per pixel, doubled).
MEMORY_BASE = 1 << 29
MEMORY_PER_PIXEL = 48
_LOSSLESS_NICE = 5


def main() -> int:
    report_pipe = _move_report_pipe()
    config, command_bytes = _read_config()
    control = WorkerControl(_STDIN, report_pipe, config, command_bytes)
    _stop_with_parent(config.parent, control)
    control.start()
    _bound_memory(config.source)
    if config.source.lossless:  # it would take all cores from live cameras and from inference
        os.nice(_LOSSLESS_NICE)

    publisher = Publisher(config, control)
    try:
        if config.source.live and config.resume and config.demand is not None:
            publisher.resume()
        if config.source.substream is not None and config.demand is not None:
            connect = partial(
                open_reader, sleep=time.sleep, is_still=control.is_still, positions={}
            )
            StreamPair(config, control, publisher, connect).run()
        elif config.source.live:
            _reconnect_for_ever(config, control, publisher)
        else:
            _play(config, control, publisher)
    except WorkerStopped:
        publisher.abandon()
    return 0


def _move_report_pipe() -> int:
    """Moves the status pipe off standard output, which C libraries write messages to.

    Returns its new descriptor.
    """
    report_pipe = os.dup(_STDOUT)
    os.dup2(_STDERR, _STDOUT)
    return report_pipe


def _read_config() -> tuple[WorkerConfig, bytes]:
    """Returns the configuration from the first line of input, and the bytes read after it."""
    data = b""
    while b"\n" not in data:
        chunk = os.read(_STDIN, _READ_BYTES)
        if not chunk or len(data) > CONFIG_BYTES_MAX:
            raise SystemExit("a capture worker must be started by the capture supervisor")
        data += chunk

    line, _, command_bytes = data.partition(b"\n")
    return msgspec.json.decode(line, type=WorkerConfig), command_bytes


def _stop_with_parent(parent_pid: int, control: WorkerControl) -> None:
    # Closing standard input also stops the worker, unless a child of the agent holds it open.
    signal.signal(signal.SIGTERM, lambda *_: control.stop())
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal_on_parent_exit(signal.SIGTERM)
    if os.getppid() != parent_pid:  # it has exited already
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
    foresee: Foresight | None = None,
    is_still: Callable[[], bool] | None = None,
    on_keyframe_wait: Callable[[], None] = lambda: None,
    positions: PacketPositions | None = None,
) -> Reader:
    """Opens a reader for *source*. *sleep* waits between snapshots, and for the frames of HLS.

    *recorder* records an encoded stream; the node records raw cameras from their rings.
    With *copy*, video is only recorded and not decoded. For *qp*, *defer* and *foresee*, see
    :class:`~edgesdk.capture.readers.ffmpeg.FFmpegReader`. With *is_still*, the frames of a network
    camera can be decoded later; for that and *on_keyframe_wait*, see
    :class:`~edgesdk.capture.readers.buffered.BufferedReader`. A caller that reconnects passes the
    same *positions* each time, so that firmware's packets continue without a gap.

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
    if source.kind is Kind.RECORDING:
        from edgesdk.capture.readers.recordings import RecordingReader

        return RecordingReader(source)
    if source.kind is Kind.GST:
        from edgesdk.capture.readers.gstreamer import open_pipeline

        return open_pipeline(source)

    # An HTTP source is first tried as JPEGs. FFmpeg reads other formats, and all remaining kinds.
    no_images_message = ""
    no_images_cause = None
    if source.kind is Kind.HTTP:
        from edgesdk.capture.network.http_client import NotJpeg
        from edgesdk.capture.readers.http import HlsPlaylist, HttpReader

        try:
            return HttpReader(source, sleep, recorder, defer=lambda: bool(is_still) or defer())
        except NotJpeg as error:
            if not source.private:
                raise  # a playlist could lead to a private address
            if isinstance(error, HlsPlaylist):
                source = msgspec.structs.replace(source, input_format="hls")
            else:
                no_images_message = str(error)
                no_images_cause = error.cause

    from edgesdk.capture.readers.buffered import BufferedReader
    from edgesdk.capture.readers.ffmpeg import FFmpegReader

    if not source.private:
        refuse_private(split_url(source.location).hostname)
    try:
        if is_still is not None:
            return BufferedReader(source, recorder, sleep, is_still, on_keyframe_wait, positions)
        return FFmpegReader(
            source,
            recorder,
            copy=copy,
            qp=qp,
            defer=defer,
            foresee=foresee,
            sleep=sleep,
            positions=positions,
        )
    except CaptureError:
        if no_images_message:
            raise NotJpeg(no_images_message, cause=no_images_cause) from None
        raise


def _connect(
    config: WorkerConfig, control: WorkerControl, publisher: Publisher, positions: PacketPositions
) -> Reader:
    is_still = control.is_still if _may_idle(config) else None
    if config.copy and config.demand is not None and not config.source.is_raw():
        is_still = publisher.only_records  # it is decoded only for a preview

    return open_reader(
        config.source,
        control.sleep,
        publisher.recorder,
        copy=config.copy,
        qp=config.demand is None or config.source.qp,
        defer=publisher.defers_decoding,
        foresee=publisher.foresee if config.source.lossless and not config.resume else None,
        is_still=is_still,
        positions=positions,
    )


def _may_idle(config: WorkerConfig) -> bool:
    return config.source.idle and config.demand is not None


def _publish_all(
    reader: Reader, control: WorkerControl, publisher: Publisher, damaged_before: int
) -> None:
    """Publishes the frames of a live *reader*. Earlier connections had *damaged_before* frames."""
    timeline = MediaTime()
    for frame in reader:
        if frame.media_ns is not None:
            frame.media_ns = timeline.place(frame.media_ns, _frame_interval_ns(frame))
        publisher.publish(frame)
        control.report_reader(reader, damaged_before)


def _publish_with_idling(
    reader: Reader, control: WorkerControl, publisher: Publisher, damaged_before: int
) -> None:
    """Publishes the frames of a buffered *reader* as :class:`IdleDecoding` passes them on."""
    idle_decoding = IdleDecoding()
    try:
        for frame in reader:
            control.raise_if_stopped()
            control.note_progress()
            for due_frame in idle_decoding.take(frame, control.idle_mask, time.monotonic_ns()):
                publisher.publish(due_frame)
            control.report_reader(reader, damaged_before)
    finally:
        publisher.pass_over_all(idle_decoding.flush())


def _reconnect_for_ever(config: WorkerConfig, control: WorkerControl, publisher: Publisher) -> None:
    source = config.source
    delays = ReconnectionDelays(random.random, is_public=not source.private)
    positions: PacketPositions = {}

    def report_refusal(error: Exception) -> None:
        reason = source.describe(error)
        control.update_status(state=CameraState.RECONNECTING, reason=reason, fps=0.0)

    open_stream = partial(_connect, config, control, publisher, positions)
    login = SharedLogin(config.logins, source)
    connect = partial(login.connect, open_stream, control.sleep, report_refusal)
    while True:
        frames_before = publisher.frames
        start_s = time.monotonic()
        error = _connect_once(config, control, publisher, connect)

        elapsed_s = time.monotonic() - start_s
        wait_s = delays.after(error, elapsed_s, has_delivered=publisher.frames > frames_before)
        control.update_status(
            state=CameraState.RECONNECTING,
            reason=f"{source.describe(error)}{NEXT_TRY}{format_seconds(wait_s)} (consecutive "
            f"failures: {delays.failures})",
            fps=0.0,
        )
        control.sleep(wait_s)


def _connect_once(
    config: WorkerConfig,
    control: WorkerControl,
    publisher: Publisher,
    connect: Callable[[], Reader],
) -> Exception:
    """Publishes the frames of one connection, and returns why it ended."""
    reader: Reader | None = None
    damaged_before = control.status.damaged
    try:
        control.note_progress()
        reader = connect()
        control.report_transport(reader)
        control.report_reader(reader, damaged_before)
        publish = _publish_with_idling if _may_idle(config) else _publish_all
        publish(reader, control, publisher, damaged_before)
    except Exception as error:
        if isinstance(error, Silent):
            control.report_stall()
        return without_traceback(error)
    finally:
        if reader is not None:
            control.report_reader(reader, damaged_before)
            reader.close()
        publisher.interrupt()
    return CaptureError(f"{config.source.redacted}: the server ended the stream")


def _play(config: WorkerConfig, control: WorkerControl, publisher: Publisher) -> None:
    """Plays a file or scene to its end, and reports how it ended."""
    frames_to_skip = publisher.resume() if config.resume else 0
    try:
        reader, jumps = _play_rounds(config, control, publisher, frames_to_skip)
        publisher.end()
    except Exception as error:
        publisher.end()
        control.finish(state=CameraState.ENDED, failed=True, reason=config.source.describe(error))
        return
    control.finish(state=CameraState.ENDED, reason=_describe_end(reader.note, jumps))


def _play_rounds(
    config: WorkerConfig, control: WorkerControl, publisher: Publisher, frames_to_skip: int
) -> tuple[Any, int]:
    """Plays a source once or in a loop. Returns the last round's reader and timestamp jumps.

    The first *frames_to_skip* frames are only read, because a previous worker has published them.
    """
    source = config.source
    frames_read = 0
    earlier_rounds_ns = 0  # their total duration, which keeps the media time increasing
    while True:
        control.note_progress()
        reader: Any = _connect(config, control, publisher, positions={})
        damaged_before = control.status.damaged
        control.update_status(length=0 if source.loop else getattr(reader, "length", source.frames))
        control.report_reader(reader, damaged_before)

        timeline = MediaTime()
        first_media_ns: int | None = None
        last_media_ns = 0
        for frame in reader:
            if source.kind is not Kind.RECORDING:  # a recording has its own capture times
                last_media_ns = timeline.place(frame.media_ns, _frame_interval_ns(frame))
                publisher.cuts += timeline.is_cut
                if first_media_ns is None:
                    first_media_ns = last_media_ns
                frame.media_ns = last_media_ns + earlier_rounds_ns

            frames_read += 1
            if frames_read > frames_to_skip:
                publisher.publish(frame)
            else:
                control.raise_if_stopped()
                control.note_progress()
            control.report_reader(reader, damaged_before)

        control.report_reader(reader, damaged_before)
        reader.close()
        if not source.loop or first_media_ns is None:
            return reader, timeline.jumps
        publisher.cuts += 1
        earlier_rounds_ns += last_media_ns - first_media_ns + _frame_interval_ns(frame)


def _describe_end(reader_note: str | None, jumps: int) -> str:
    notes = [reader_note] if reader_note else []
    if jumps:
        notes.append(f"the timestamps jumped {format_count(jumps, 'time')}; the jumps were ignored")
    return "; ".join(notes) or END_OF_FILE


def _frame_interval_ns(frame: DecodedFrame) -> int:
    return round(SECOND / (frame.frame_rate or DEFAULT_FPS))
