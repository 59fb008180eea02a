"""Reads a live stream through FFmpeg without decoding it, until a frame's pixels are needed.

A packet goes to the recorder and then to the PacketBuffer, which keeps it for decoding. Both write
their own timestamps into it, since a copy of each packet would cost time. So the camera's times are
read first, and go through the DisplayOrder in a _PendingFrame.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from edgesdk.capture.colours.conversion import FrameConverter
from edgesdk.capture.firmware.demuxer import PacketPositions
from edgesdk.capture.frames import DecodedFrame, write_nothing
from edgesdk.capture.policies.arrivals import ReceivedPacket
from edgesdk.capture.readers.backlog import DisplayOrder
from edgesdk.capture.readers.decoder import configure_decoder
from edgesdk.capture.readers.demuxer import nanoseconds, open_demuxer
from edgesdk.capture.readers.ffmpeg_open import capture_error
from edgesdk.capture.readers.geometry import stated_pixel_aspect
from edgesdk.capture.readers.packet_buffer import BufferedPacket, PacketBuffer
from edgesdk.capture.recording.intra_refresh import refresh_frames
from edgesdk.capture.recording.parameter_sets import ParameterSets
from edgesdk.capture.recording.recorder import FramePlace, Recorder
from edgesdk.capture.source import Source
from edgesdk.errors import CaptureError
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from av import Packet, VideoCodecContext, VideoFrame

__all__ = ["BufferedReader"]

# Consecutive packets without a decodable keyframe after which a stream is considered invalid.
_MAX_PACKETS_WITHOUT_FRAME = 600
# How long packets collect in the socket while the scene is still.
_BATCH_NS = SECOND // 2


class _PendingFrame(NamedTuple):
    """Describes a frame until it is displayed. *place* is None without a recorder."""

    buffered: BufferedPacket
    presentation_ns: int | None
    is_key: bool
    place: FramePlace | None


class BufferedReader:
    """Reads one connection, and passes its packets to *recorder*.

    Every frame has a ``load``, which stays valid for ``RETENTION_NS`` and after :meth:`close`.
    Frames may be loaded in any order, by one other thread at a time. Decoding is in software.

    While the scene *is_still*, packets are handled and written in batches. Most of their cost is
    otherwise in waking threads. *on_keyframe_wait* is called for each packet that gives no frame.
    Firmware's packets continue at their *positions*.

    Raises:
        CaptureError: the source cannot be opened or decoded, is not live, or fell silent.
    """

    def __init__(
        self,
        source: Source,
        recorder: Recorder | None,
        sleep: Callable[[float], None],
        is_still: Callable[[], bool],
        on_keyframe_wait: Callable[[], None] = lambda: None,
        positions: PacketPositions | None = None,
    ) -> None:
        self._on_keyframe_wait = on_keyframe_wait
        self._is_still = is_still
        self._source = source
        self._recorder = recorder
        self._demuxer = open_demuxer(source, sleep, positions)
        self.is_udp_fallback = self._demuxer.is_udp_fallback
        try:
            if not self._demuxer.is_real_time:
                raise CaptureError(
                    f"{source.redacted}: this is a file; substream and idle need a live camera"
                )
            self._stream = self._demuxer.video_stream()
        except BaseException:
            self._demuxer.close()
            raise

        context = self._stream.codec_context
        self.codec: str = context.name
        # A bound method would create a reference cycle that keeps all packets alive.
        self._new_decoder = partial(_new_decoder, source, self.codec, context.extradata)
        self._fps = self._demuxer.frame_rate(self._stream)
        self._aspect = stated_pixel_aspect(self._stream)
        self._parameter_sets = ParameterSets.from_stream(self._stream, source.max_pixels)
        self._size = 0, 0
        self._size_version = -1  # the version of the parameter sets that gave the size; -1 for none

        self._clock = self._demuxer.clock
        self.converter = FrameConverter(source.geometry)
        self._buffer = PacketBuffer(self._new_decoder(), self._new_decoder)
        reorder_depth = getattr(context, "reorder_depth", 0)
        self._display_order: DisplayOrder[_PendingFrame] = DisplayOrder(reorder_depth)
        self._keyframe_pts: int | None = None

    @property
    def advice(self) -> tuple[str, ...]:
        """What the owner should correct in the source."""
        return self._demuxer.advice

    @property
    def damaged(self) -> int:
        """The requested frames, and the packets, that were damaged."""
        return self._buffer.damaged + self._demuxer.damaged

    def __iter__(self) -> Iterator[DecodedFrame]:
        import av

        packets_without_frame = 0
        last_packet_s = time.monotonic()
        try:
            for received in self._demuxer.packets(self._stream, self._batch_ns):
                last_packet_s = time.monotonic()
                frame = self._take(received) if received.size else None
                if frame is not None:
                    packets_without_frame = 0
                    yield frame
                    continue

                if received.size:
                    self._on_keyframe_wait()
                packets_without_frame += 1
                if packets_without_frame > _MAX_PACKETS_WITHOUT_FRAME:
                    raise CaptureError(
                        f"{self._source.redacted}: {packets_without_frame} consecutive packets had "
                        f"no intact keyframe; the stream is damaged or is not {self.codec}, or "
                        "the camera's keyframe interval is too long"
                    )
        except av.error.FFmpegError as error:
            raise capture_error(self._source, error, last_packet_s) from None

    def close(self) -> None:
        """Closes the connection. Idempotent."""
        self._demuxer.close()

    def _batch_ns(self) -> int:
        """Returns how long packets may collect now, and makes the recorder batch accordingly."""
        is_still = self._is_still()
        if self._recorder is not None:
            self._recorder.write_in_batches(is_still)
        return _BATCH_NS if is_still else 0

    def _take(self, received: ReceivedPacket[Packet[Any]]) -> DecodedFrame | None:
        """Records and buffers a packet. Returns the frame that is displayed next, if known."""
        packet = received.data
        time_base = self._stream.time_base
        pts = packet.pts
        presentation_ns = nanoseconds(pts, time_base)
        if presentation_ns is not None:
            decoding_ns = nanoseconds(packet.dts, time_base)
            self._clock.arrived(presentation_ns, received.arrived_ns, decoding_ns)
        if received.is_key:
            self._keyframe_pts = pts
            self._measure_size(packet)
        is_leading = pts is not None and self._keyframe_pts is not None and pts < self._keyframe_pts
        refresh = refresh_frames(packet, self._stream)

        # From here on, the packet no longer has the camera's timestamps.
        place = None
        if self._recorder is not None:
            age_ns = time.monotonic_ns() - received.arrived_ns
            place = self._recorder.append(packet, self._stream, age_ns)
        if self._size == (0, 0):
            return None
        buffered = self._buffer.add(
            packet,
            received.arrived_ns,
            is_leading=is_leading,
            follows_loss=received.follows_loss,
            refresh_frames=refresh,
        )
        if buffered is None:
            return None

        self._display_order.depth = max(self._display_order.depth, self._buffer.reorder_depth)
        pending = _PendingFrame(buffered, presentation_ns, received.is_key, place)
        due = self._display_order.add(pending, pts)
        return None if due is None else self._frame_of(due, received)

    def _frame_of(self, due: _PendingFrame, newest: ReceivedPacket[Packet[Any]]) -> DecodedFrame:
        """Returns the undecoded frame that is *due* now that the packet *newest* has come."""
        return DecodedFrame(
            *self._size,
            write_nothing,
            taken_ns=self._clock.capture_time(due.presentation_ns, newest.arrived_ns),
            delay_ns=newest.delay_ns,
            is_skipped=newest.is_skipped,
            frame_rate=self._fps,
            recorded=due.place,
            key=due.is_key,
            load=partial(self._load, due.buffered),
            packet_bytes=due.buffered.packet.size,
        )

    def _measure_size(self, keyframe: Packet[Any]) -> None:
        """Decodes the first keyframe, and each one with new parameter sets, for its size."""
        import av

        version = 0
        data = bytes(keyframe) if self._size_version < 0 else b""
        if self._parameter_sets is not None:
            self._parameter_sets.read(memoryview(keyframe))
            version = self._parameter_sets.version
            if version != self._size_version:
                data = self._parameter_sets.prepend_to(memoryview(keyframe))
        if not data:
            return

        decoder = self._new_decoder()
        decoder.options = {**decoder.options, "flags2": "+showall"}  # also the start of a refresh
        try:
            frames = decoder.decode(av.Packet(data)) + decoder.decode(None)
        except av.error.FFmpegError:
            return
        if frames:
            if self._aspect in (0.0, 1.0) and self.codec != "mjpeg":
                self._aspect = float(decoder.sample_aspect_ratio or self._aspect)
            self._size = self._wrap(frames[0]).size
            self._size_version = version

    def _load(self, buffered: BufferedPacket) -> DecodedFrame | None:
        frame = self._buffer.decode(buffered)
        return None if frame is None else self._wrap(frame)

    def _wrap(self, frame: VideoFrame) -> DecodedFrame:
        self._source.refuse_bomb(frame.width, frame.height)
        return self.converter.wrap(frame, aspect=self._aspect)


def _new_decoder(source: Source, codec: str, extradata: bytes | None) -> VideoCodecContext:
    import av

    decoder = cast("VideoCodecContext", av.CodecContext.create(codec, "r"))
    decoder.extradata = extradata
    configure_decoder(decoder, source, codec, is_recorded=False, measures_qp=source.qp)
    return decoder
