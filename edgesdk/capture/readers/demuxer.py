"""Reads the video packets of a source through FFmpeg, with the times at which they arrive."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from edgesdk.capture.clock import ArrivalClock
from edgesdk.capture.firmware.demuxer import FirmwareDemuxer, PacketPositions
from edgesdk.capture.frames import Silent
from edgesdk.capture.network.trust import trust_of
from edgesdk.capture.policies.arrivals import ReceivedPacket
from edgesdk.capture.policies.raw_rate import RawRate, filming_rate, raw_rate
from edgesdk.capture.readers.ffmpeg_open import (
    ffmpeg_log,
    only_damaged_frames,
    open_with_udp_fallback,
)
from edgesdk.capture.readers.receiver import Receiver
from edgesdk.capture.readers.tcp_probe import TcpProbe, probed_locations
from edgesdk.capture.recording.intra_refresh import KeyframeFinder
from edgesdk.capture.recording.parameter_sets import ParameterSets
from edgesdk.capture.source import RAW_FORMATS, Kind, Source, has_raw_suffix
from edgesdk.errors import CaptureError
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from av import Packet
    from av.video.stream import VideoStream

    from edgesdk.capture.readers.hls import HlsFetcher

__all__ = ["Demuxer", "nanoseconds", "open_demuxer"]

# FFmpeg's message for packet loss over UDP, which the H.265 decoder does not detect.
_LOSS_MESSAGE = "RTP: missed"
_JPEG_FORMATS = "mjpeg", "mpjpeg", "jpeg_pipe"  # FFmpeg invents their timestamps
_MAX_PLAUSIBLE_FPS = 1000.0
_VARIABLE_RATE_LINE = re.compile(r"fixed_frame_rate_flag +0 = 0")


def open_demuxer(
    source: Source, sleep: Callable[[float], None], positions: PacketPositions | None
) -> Demuxer | FirmwareDemuxer:
    """Opens the packets of *source*, and firmware's at their *positions*. Raises CaptureError."""
    if source.kind is Kind.PACKETS:
        return FirmwareDemuxer(source, sleep, {} if positions is None else positions)
    return Demuxer(source, sleep)


def _has_variable_rate(stream: VideoStream) -> bool:
    """Returns whether H.264's parameter sets say so, which FFmpeg reveals only in a trace."""
    import av

    if stream.codec_context.name != "h264":
        return False
    with ffmpeg_log(True, av.logging.INFO, this_thread=True) as log:
        try:
            av.BitStreamFilterContext("trace_headers", stream)
        except av.error.FFmpegError:  # the sets are damaged, or this build lacks the filter
            return False
    return any(_VARIABLE_RATE_LINE.search(line) for *_, line in log)


def _with_recovery_points(
    packets: Iterator[Packet[Any]], codec: str, max_pixels: int
) -> Iterator[Packet[Any]]:
    """Marks the keyframes of intra refresh, of which FFmpeg finds only some."""
    import av

    finder = KeyframeFinder(codec, max_pixels)
    for packet in packets:
        is_key, data = False, None
        if packet.size:
            now_ns = time.monotonic_ns()
            is_key, data = finder.read(memoryview(packet), now_ns, is_key=packet.is_keyframe)
        if data is None:
            packet.is_keyframe = is_key
            yield packet
            continue

        marked: Packet[Any] = av.Packet(len(data))
        marked.update(data)
        marked.stream = packet.stream
        marked.time_base = packet.time_base
        marked.pts = packet.pts
        marked.dts = packet.dts
        marked.is_corrupt = packet.is_corrupt
        marked.is_keyframe = True
        yield marked


class Demuxer:
    """Opens *source*, and raises CaptureError if that fails. *sleep* waits for HLS frames, and
    between requests for TCP.

    Attributes:
        is_real_time: Whether the video is produced now. A file behind an HTTP URL is not.
        is_udp_fallback: Whether the video comes over UDP because the camera has refused TCP.
        damaged: How often the container was found damaged, or a device marked a frame as damaged.
        clock: Gives the capture times of live video.
    """

    advice: tuple[str, ...] = ()

    def __init__(self, source: Source, sleep: Callable[[float], None]) -> None:
        self.damaged = 0
        self.clock = ArrivalClock()
        self._sleep = sleep
        self._receiver: Receiver[Packet[Any]] | None = None
        self._hls: HlsFetcher | None = None
        if source.kind is Kind.HTTP and source.input_format == "hls":
            from edgesdk.capture.readers.hls import HlsFetcher

            self._hls = HlsFetcher(source)

        self._tcp_probe: TcpProbe | None = None
        self.container, self._source = open_with_udp_fallback(
            source, self._hls, sleep=sleep, on_doubt=partial(self._start_tcp_probe, source)
        )
        if source.kind is Kind.RTSP and (trust := trust_of(source)).has_new_key:
            self.advice = (trust.explain(),)
        self.is_udp_fallback = self._source.transport != source.transport
        if not self.is_udp_fallback:
            probed_locations.discard(source.location)
        self.is_real_time = source.live and not self._is_http_file()

    def _start_tcp_probe(self, source: Source) -> None:
        if source.location not in probed_locations:
            self._tcp_probe = TcpProbe(source)
            self._tcp_probe.start()

    def _is_http_file(self) -> bool:
        if self._source.kind is not Kind.HTTP:
            return False
        if self._hls is not None:
            return self._hls.has_ended

        container = self.container
        has_size = (container.size or 0) > 0  # unknown: None, or negative before PyAV 19
        has_duration = bool(container.duration)
        if "mp4" in container.format.name:
            # A live stream has the duration of its first fragment, but declares no frames.
            has_duration = any(stream.frames for stream in container.streams.video)
        return has_size or has_duration or "hls" in container.format.name

    def video_stream(self) -> VideoStream:
        """Returns the first video stream that can be decoded. Raises CaptureError."""
        for stream in self.container.streams.video:
            if stream.codec_context is not None:
                return stream

        if self.container.streams.video:
            message = "the video uses a codec that FFmpeg does not support"
            raise CaptureError(f"{self._source.redacted}: {message}", cause="codec")
        raise CaptureError(f"{self._source.redacted}: the source has no video stream")

    def frame_rate(self, stream: VideoStream) -> float:
        """Returns the rate that the user has set or *stream* declares, or 0."""
        if rate := self.raw_rate(stream):
            return rate.fps
        if self._source.fps:
            return self._source.fps
        fps = float(stream.average_rate or stream.guessed_rate or 0.0)
        return fps if 0.0 < fps < _MAX_PLAUSIBLE_FPS else 0.0

    def raw_rate(self, stream: VideoStream) -> RawRate | None:
        """Returns the rate of a file whose timestamps lack it, unless the user has set one."""
        if self.is_real_time or self._source.fps:
            return None
        if self._source.kind is Kind.FILE and self.container.format.name in _JPEG_FORMATS:
            return raw_rate(0.0, self._rate_remedy())
        if self.container.format.name not in RAW_FORMATS.values():
            stated = self.container.metadata.get("com.android.capture.fps", "")
            return filming_rate(stated, float(stream.average_rate or 0.0), self._rate_remedy())
        # For such a file, average_rate is always 25, and guessed_rate may count fields.
        stated_fps = float(stream.codec_context.framerate or 0.0)
        return raw_rate(stated_fps, self._rate_remedy(), is_variable=_has_variable_rate(stream))

    def _rate_remedy(self) -> str:
        if self._source.kind is Kind.FILE:
            return "add ?fps=N to its path (&fps=N after other options)"
        if has_raw_suffix(urlsplit(self._source.location).path):
            return "add ?edge.fps=N to its URL (&edge.fps=N after other options)"
        return "download it, and add ?fps=N to its path"

    def packets(
        self, stream: VideoStream, batch_ns: Callable[[], int] = lambda: 0
    ) -> Iterator[ReceivedPacket[Packet[Any]]]:
        """Yields the packets of *stream*; call it once. Raises FFmpeg's errors and CaptureError.
        For *batch_ns*, see :class:`Receiver`."""
        if not self.is_real_time:
            yield from self._demux(stream)
            return

        # FFmpeg enforces the timeout, except while it waits for a segment.
        timeout_s = None if self._hls is None else 2 * self._source.timeout
        # The buffer of a UDP socket may overflow, and HLS comes in segments anyway.
        can_batch = self._hls is None and self._source.transport == "tcp"
        self._receiver = Receiver(
            self._demux(stream),
            self.container.close,
            self._sleep,
            has_true_times=self._hls is not None,
            timeout_s=timeout_s,
            batch_ns=batch_ns if can_batch else lambda: 0,
        )
        try:
            yield from self._receiver
        except TimeoutError:
            if self._hls is None:
                raise
            raise Silent(f"{self._source.redacted}: no new segment for {timeout_s:g} s") from None

    def close(self) -> None:
        """Closes the file, connection or device. Idempotent."""
        if self._tcp_probe is not None:
            self._tcp_probe.stop()
        if self._hls is not None:
            self._hls.close()
        if self._receiver is None:
            self.container.close()
        else:
            self._receiver.close()

    def _demux(self, stream: VideoStream) -> Iterator[ReceivedPacket[Packet[Any]]]:
        import av

        packets = self.container.demux(stream)
        if self._source.kind is Kind.V4L2:
            packets = self._intact_buffers(packets)
        if self.is_real_time and ParameterSets.from_stream(stream, self._source.max_pixels):
            packets = _with_recovery_points(
                packets, stream.codec_context.name, self._source.max_pixels
            )
        is_rtsp = self._source.kind is Kind.RTSP
        # Capturing the log makes every trace message of FFmpeg take the GIL.
        may_lose_packets = is_rtsp and self._source.transport == "udp"
        is_first = True
        try:
            while True:
                with ffmpeg_log(may_lose_packets, av.logging.WARNING, this_thread=True) as log:
                    packet = next(packets, None)
                if packet is None:
                    return
                if self._tcp_probe is not None and self._tcp_probe.succeeded.is_set():
                    raise CaptureError(f"{self._source.redacted}: changing from UDP back to TCP")
                if is_rtsp and is_first and packet.pts is None:
                    packet.pts = 0  # FFmpeg's time origin, which it leaves unset
                is_first = False

                received = self._wrap(packet)
                received.follows_loss = any(line.startswith(_LOSS_MESSAGE) for *_, line in log)
                yield received
        except av.error.InvalidDataError:
            self.damaged += 1
            if self._source.live:
                raise
            # The file is damaged, but the frames that are buffered in the decoder are valid.
            yield self._wrap(av.Packet())

    def _intact_buffers(self, packets: Iterator[Packet[Any]]) -> Iterator[Packet[Any]]:
        """Leaves out a device's damaged frames. Raises CaptureError if there are no others.

        FFmpeg passes each on as an empty packet, which a decoder would take for the end.
        """
        intact_s = time.monotonic()
        consecutive_damaged = 0
        for packet in packets:
            if packet.size:
                yield packet
                intact_s = time.monotonic()
                consecutive_damaged = 0
                continue

            self.damaged += 1
            consecutive_damaged += 1
            damaged_s = time.monotonic() - intact_s
            if consecutive_damaged > 1 and damaged_s > 2 * self._source.timeout:
                raise only_damaged_frames(self._source, damaged_s)

    def _wrap(self, packet: Packet[Any]) -> ReceivedPacket[Packet[Any]]:
        stamp = packet.dts if packet.dts is not None else packet.pts
        stamp_ns = nanoseconds(stamp, packet.time_base)
        now_ns = time.monotonic_ns()
        received = ReceivedPacket(packet, packet.size, packet.is_keyframe, stamp_ns, now_ns)
        if self._hls is not None and self.is_real_time:
            received.arrived_ns, received.delay_ns = self._hls.playout.place(stamp_ns, now_ns)
        return received


def nanoseconds(timestamp: int | None, time_base: Any) -> int | None:
    """Converts a *timestamp* in units of *time_base*; returns None if either is unset."""
    if timestamp is None or not time_base:  # unset: None, or zero from PyAV 19 on
        return None
    # Use integers: multiplying Fractions would dominate the per-packet cost.
    return int(timestamp * time_base.numerator * SECOND // time_base.denominator)
