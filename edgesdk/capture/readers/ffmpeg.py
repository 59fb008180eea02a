"""Reads files, RTSP, V4L2, and video over HTTP, through FFmpeg (PyAV)."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from edgesdk.capture.clock import ArrivalClock, PacketClock
from edgesdk.capture.frames import DecodedFrame, FrameConverter, write_nothing
from edgesdk.capture.jpeg import DamagedJpeg, JpegCheck, read_header
from edgesdk.capture.policies.arrivals import ReceivedPacket
from edgesdk.capture.readers.backlog import Backlog, HeldPacket
from edgesdk.capture.readers.decoder import (
    SOFTWARE,
    VideoDecoder,
    configure_decoder,
    interfaces_here,
)
from edgesdk.capture.readers.demuxer import Demuxer, nanoseconds
from edgesdk.capture.readers.ffmpeg_open import capture_error, listening
from edgesdk.capture.recording.recorder import FramePlace, Recorder
from edgesdk.capture.source import RAW_FORMATS, Kind, Source
from edgesdk.errors import CaptureError
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from av import Packet, VideoCodecContext, VideoFrame

__all__ = ["FFmpegReader"]

# Consecutive packets without a frame after which a stream is considered invalid. A real camera's
# GOP has at most a few hundred frames, and those before the first keyframe cannot be decoded.
GARBAGE_PACKETS = 600
# The H.264 decoder reports a missing frame only with this log message. Gaps in frame numbers
# without gaps in timestamps are intentional.
_MISSING = "Frame num gap"
# Its error messages. Frames that reference the damaged one but are displayed earlier are not
# flagged.
_ERRORS = ("Missing reference picture", "reference picture missing", "error while decoding MB")
# A live source with only damaged frames is reconnected this long after its timeout.
_DAMAGED_SECONDS = 5.0
_INTRA = 1  # AV_PICTURE_TYPE_I
# Codecs whose frames can be counted without decoding them.
_DEFERRABLE = ("h264", "hevc", "mjpeg")


class FFmpegReader:
    """Reads a file once, or one connection to an RTSP server or a V4L2 device.

    A frame's media time is its presentation time. It is index / rate for raw streams, whose
    timestamps are unreliable, and if the user set ``fps``. A file behind an HTTP URL also uses
    media time; other live frames use their capture time. *sleep* waits for the frames of HLS.

    A frame is damaged if the decoder reports lost or concealed data, and so are the frames that
    depend on it, up to the next keyframe. Damaged frames are counted and skipped.

    With *copy*, packets go to *recorder* without decoding. With *keys_only*, only keyframes are
    returned. *qp* selects whether quantisation parameters are measured.

    *defer* is asked at each keyframe whether only keyframes are likely to be needed. From then on
    every frame is still yielded, but is decoded only by its ``load``. Loading any other frame
    decodes the packets since the last keyframe and resumes full decoding.

    A decoder that falls behind a live source skips to the newest keyframe. The frames in between
    are recorded, and yielded with ``is_skipped``.

    Raises:
        CaptureError: the source cannot be opened, has no video, cannot be decoded, exceeds
            ``max_pixels``, or is live and delivered nothing for twice its timeout.
    """

    def __init__(
        self,
        source: Source,
        recorder: Recorder | None = None,
        *,
        copy: bool = False,
        keys_only: bool = False,
        qp: bool = True,
        defer: Callable[[], bool] = lambda: False,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._damaged_frames = 0
        self.note: str | None = None
        self._source = source
        self._recorder = recorder
        self._copy = copy
        self._qp, self._defer = qp, defer
        self._clock = ArrivalClock()
        self._frames = 0  # decoded or deferred
        self._whole_at = time.monotonic()
        self._size = 0, 0
        # Packets minus frames since the last keyframe; None before the first.
        self._lag: int | None = None
        self._backlog: Backlog | None = None
        # The GOP before deferring begins, to which the leading frames of an open GOP refer.
        self._lead_in: Backlog | None = None
        # After catching up: frames still to be yielded, and the timestamp before which all were.
        self._caught_up: list[VideoFrame] = []
        self._resume_pts: int | None = None
        # While packets are skipped: puts them into display order.
        self._skipped: Backlog | None = None
        self._newest_pts: int | None = None  # since the last keyframe
        self._delay_ns = 0  # of the newest packet
        self._converter = FrameConverter()
        self._jpegs = JpegCheck(source.max_pixels)
        # When the damage started (monotonic seconds), or None while frames are intact.
        self._damaged_since: float | None = None
        # Timestamp and keyframe flag of the last packet that caused a decoder error. The H.265
        # decoder still outputs a frame for it later, without a flag.
        self._broken: tuple[int | None, bool] | None = None
        # Packets of frames that must not be displayed, as left in a trimmed video.
        self._cut = 0
        # Time stamp of the last packet, and its distance from the one before.
        self._stamp: int | None = None
        self._step: int | None = None
        # After this long without a keyframe, either the stream has none or the decoder's errors are
        # harmless.
        self._stall_timeout_s = 2 * source.timeout
        self._demuxer = Demuxer(source, sleep)
        self._container = self._demuxer.container
        try:
            self._stream = self._demuxer.video_stream()
            self._note_stream()
            # The quantisation of MJPEG is read from its headers, and its damage from the decoder.
            use_hardware = source.decode == "auto" and self._codec != "mjpeg" and not copy
            interfaces = interfaces_here() if use_hardware else []
            if recorder is not None:  # only software decoders map frames to their packets
                interfaces = [interface for interface in interfaces if not interface.suffix]
            context = self._stream.codec_context
            context = context if keys_only else _strict_decoder(context)
            # A bound method would create a reference cycle that keeps all frames alive.
            prepare = partial(configure_decoder, source, self._codec, recorder is not None, qp)
            self._decoder = VideoDecoder(context, prepare, interfaces)
            if keys_only:
                context.skip_frame = "NONKEY"
        except BaseException:
            self._demuxer.close()
            raise

    @property
    def codec(self) -> str:
        """The codec name, followed by the decoder if the user configured decoding."""
        show_decoder = self._source.decode and not self._copy
        return f"{self._codec} ({self._decoder.name})" if show_decoder else self._codec

    @property
    def damaged(self) -> int:
        """The frames and packets that were skipped because they were damaged."""
        return self._damaged_frames + self._demuxer.damaged

    @property
    def length(self) -> int:
        """The number of frames that the container declares or implies, or 0."""
        seconds = (self._container.duration or 0) / 1e6
        return self._stream.frames or round(seconds * self._rate)

    def _note_stream(self) -> None:
        context = self._stream.codec_context
        self._codec = context.name
        self._time_base = self._stream.time_base
        self._source.refuse_bomb(context.width, context.height)
        self._rate = self._demuxer.frame_rate(self._stream)
        raw = os.path.splitext(self._source.location)[1].lower() in RAW_FORMATS
        self._by_index = self._source.kind is Kind.FILE and (raw or self._source.fps > 0.0)
        self._arrives = self._demuxer.is_real_time

    def __iter__(self) -> Iterator[DecodedFrame]:
        return self._copy_packets() if self._copy else self._decode_frames()

    def _copy_packets(self) -> Iterator[DecodedFrame]:
        """Yields a frame without pixels for each frame passed to the recorder."""
        import av

        assert self._recorder is not None
        last_frame_s, clock = time.monotonic(), PacketClock()
        try:
            for received in self._demuxer.packets(self._stream):
                last_frame_s = time.monotonic()
                packet = received.data
                if not packet.size:
                    continue
                self._place(received)
                media_ns = nanoseconds(packet.dts, packet.time_base)
                shown_ns = nanoseconds(packet.pts, packet.time_base)
                taken_ns = clock.capture_time(shown_ns, media_ns, received.arrived_ns)
                where = packet.opaque
                self._recorder.write(packet)
                decoded_frame = DecodedFrame(*self._recorder.size, write_nothing)
                decoded_frame.media_ns = None if self._arrives else media_ns
                decoded_frame.taken_ns = taken_ns if self._arrives else 0
                decoded_frame.frame_rate, decoded_frame.recorded = self._rate, where
                yield decoded_frame
        except av.error.FFmpegError as error:
            raise capture_error(self._source, error, last_frame_s) from None

    def _decode_frames(self) -> Iterator[DecodedFrame]:
        import av

        barren, last_frame_s = 0, time.monotonic()
        try:
            for received in self._demuxer.packets(self._stream):
                last_frame_s = time.monotonic()
                before = self._frames
                yield from self._frames_of(received)
                barren = 0 if self._frames > before else barren + 1
                if barren > GARBAGE_PACKETS:
                    raise CaptureError(
                        f"{self._source.redacted}: {barren} consecutive packets produced no "
                        f"frame; the stream is damaged or is not {self._codec}"
                    )
        except av.error.FFmpegError as error:
            raise capture_error(self._source, error, last_frame_s) from None
        if self._frames == 0:
            raise CaptureError(
                f"{self._source.redacted}: no frame could be decoded; the stream is not "
                f"{self._codec}, is damaged, or exceeds max_pixels={self._source.max_pixels}"
            )
        self.note = self._describe_missing_frames(self._frames)

    def _frames_of(self, received: ReceivedPacket[Packet[Any]]) -> Iterator[DecodedFrame]:
        """Records a packet, and decodes, holds or skips it."""
        packet = received.data
        now = received.arrived_ns
        self._delay_ns = received.delay_ns
        if self._arrives and packet.pts is not None:
            shown_ns = nanoseconds(packet.pts, self._time_base) or 0
            self._clock.arrived(shown_ns, now, nanoseconds(packet.dts, self._time_base))
        self._place(received)

        yield from self._switch_skipping(received)
        if self._skipped is not None:
            yield from self._skip(self._skipped, packet, now)
            return

        if packet.is_keyframe and self._backlog is None:
            yield from self._start_gop(now)
        if self._backlog is not None and _can_hold(self._backlog, packet):
            yield from self._hold(self._backlog, packet, received.follows_loss, now)
        else:
            yield from self._decode_now(packet, received.follows_loss, now)

    def _place(self, received: ReceivedPacket[Packet[Any]]) -> None:
        if self._recorder is not None and received.size:
            age_ns = time.monotonic_ns() - received.arrived_ns
            self._recorder.place(received.data, self._stream, age_ns)

    def _switch_skipping(self, received: ReceivedPacket[Packet[Any]]) -> Iterator[DecodedFrame]:
        """Starts or ends skipping as *received* says, and yields the frames that precede it."""
        pts = received.data.pts
        is_b_frame = False
        if pts is not None and self._newest_pts is not None and not received.is_key:
            is_b_frame = pts < self._newest_pts
        if not is_b_frame:
            self._newest_pts = pts

        # A skipped frame has the size of the last decoded one.
        skips = received.is_skipped and received.size > 0 and self._size != (0, 0)
        if skips and self._skipped is None and not is_b_frame:
            yield from self._start_skipping(received.arrived_ns)
        elif not skips and self._skipped is not None:
            yield from self._stop_skipping(self._skipped, received)

    def _start_skipping(self, now: int) -> Iterator[DecodedFrame]:
        if self._backlog is None and self._decoder.name == SOFTWARE:
            yield from self._intact_frames(self._decoder.drain(), now)
        depth = getattr(self._stream.codec_context, "reorder_depth", 0)
        self._skipped = self._backlog or Backlog(depth)
        self._backlog = None

    def _stop_skipping(
        self, skipped: Backlog, received: ReceivedPacket[Packet[Any]]
    ) -> Iterator[DecodedFrame]:
        for held_packet in skipped.waiting():
            yield self._skipped_frame(held_packet, received.arrived_ns)
        self._skipped = None
        self._lead_in = Backlog(skipped.depth) if skipped.depth else None
        self._stamp = None  # the step from the last decoded packet is no loss
        if self._decoder.name != SOFTWARE:  # it still holds frames from before
            self._resume_pts = received.data.pts

    def _skip(self, skipped: Backlog, packet: Packet[Any], now: int) -> Iterator[DecodedFrame]:
        held_packet = HeldPacket(packet, packet.pts, packet.is_keyframe, False, packet.opaque)
        if self._recorder is not None:
            self._recorder.write(packet)
        displayed = skipped.reorder(held_packet)
        if displayed is not None:
            yield self._skipped_frame(displayed, now)

    def _skipped_frame(self, held_packet: HeldPacket, now: int) -> DecodedFrame:
        decoded_frame = self._undecoded_frame(held_packet, now)
        decoded_frame.is_skipped = True
        return decoded_frame

    def _undecoded_frame(self, held_packet: HeldPacket, now: int) -> DecodedFrame:
        self._frames += 1
        self._whole_at = time.monotonic()
        decoded_frame = DecodedFrame(
            *self._size, write_nothing, key=held_packet.key, recorded=held_packet.place
        )
        return self._with_timestamps(decoded_frame, held_packet.pts, now)

    def _decode_now(self, packet: Packet[Any], lost: bool, now: int) -> Iterator[DecodedFrame]:
        if self._backlog is not None:
            yield from self._intact_frames(
                self._catch_up(self._backlog, self._backlog.upcoming), now
            )
        if self._lead_in is not None and _can_hold(self._lead_in, packet):
            self._lead_in.keep(self._hold_packet(packet, lost))
        else:
            self._lead_in = None
        frames = self._decode(packet, lost)
        self._cut += packet.is_discard
        if self._lag is not None:
            self._lag += 1 - len(frames)
        jpeg_qp = self._jpeg_qp(packet) if frames else -1
        if self._recorder is not None and packet.size:
            self._recorder.write(packet)
        yield from self._intact_frames(frames, now, jpeg_qp)

    def _intact_frames(
        self, frames: list[VideoFrame], now: int, jpeg_qp: int = -1
    ) -> Iterator[DecodedFrame]:
        """Yields the intact ones of *frames*, which came from a packet that arrived at *now*."""
        for frame in frames:
            if self._resume_pts is not None:
                if frame.pts is not None and frame.pts < self._resume_pts:
                    continue
                self._resume_pts = None
            self._frames += 1
            decoded_frame = self._wrap_frame(frame, jpeg_qp)
            if decoded_frame is not None:
                yield self._with_timestamps(decoded_frame, frame.pts, now)

    def _start_gop(self, now: int) -> Iterator[DecodedFrame]:
        """Starts deferring at a keyframe, if that is wanted and the last GOP showed it to be safe:
        one packet per frame, and no decoder delay beyond the stream's reordering."""
        lag, self._lag = self._lag, 0
        lead_in, self._lead_in = self._lead_in, None
        if lag is None or self._codec not in _DEFERRABLE or not self._defer():
            return
        depth: int = getattr(self._stream.codec_context, "reorder_depth", -1)
        prompt = self._decoder.name == SOFTWARE and (self._source.live or self._source.threads == 1)
        if not prompt or lag > depth or self._size == (0, 0):
            return
        if depth and lead_in is None:
            self._lead_in = Backlog(depth)
        else:
            yield from self._intact_frames(self._decoder.drain(), now)
            self._backlog = lead_in or Backlog(depth)

    def _hold_packet(self, packet: Packet[Any], lost: bool) -> HeldPacket:
        if self._recorder is None:
            return HeldPacket(packet, packet.pts, packet.is_keyframe, lost, None)
        return HeldPacket(_copy(packet), packet.pts, packet.is_keyframe, lost, packet.opaque)

    def _hold(
        self, backlog: Backlog, packet: Packet[Any], lost: bool, now: int
    ) -> Iterator[DecodedFrame]:
        displayed = backlog.add(self._hold_packet(packet, lost))
        if self._recorder is not None:
            self._recorder.write(packet)
        if displayed is None:
            return
        decoded_frame = self._undecoded_frame(displayed, now)
        decoded_frame.load = partial(self._load, backlog, displayed)
        yield decoded_frame
        if self._caught_up:
            frames, self._caught_up = self._caught_up, []
            yield from self._intact_frames(frames, now)

    def _load(self, backlog: Backlog, held_packet: HeldPacket) -> DecodedFrame | None:
        """Decodes the deferred frame that was yielded last. Returns None if it is damaged."""
        import av

        try:
            if held_packet.key:
                self._step = None  # the step from the last decoded packet is no loss
                frames = self._decode(held_packet.packet, held_packet.lost) + self._decoder.drain()
            else:
                frames = self._catch_up(backlog, held_packet)
                self._caught_up = frames[1:]
        except av.error.FFmpegError as error:
            raise capture_error(self._source, error, time.monotonic()) from None
        return self._wrap_frame(frames[0], self._jpeg_qp(held_packet.packet)) if frames else None

    def _catch_up(self, backlog: Backlog, first: HeldPacket | None) -> list[VideoFrame]:
        """Resumes full decoding. Returns the frames that are displayed from *first* on."""
        self._backlog = self._stamp = self._step = None
        self._lag = 0
        since = first.pts if first is not None and backlog.depth else None
        frames = []
        for held_packet in backlog.packets():
            for frame in self._decode(held_packet.packet, held_packet.lost):
                if held_packet is first if since is None else (frame.pts or 0) >= since:
                    frames.append(frame)
                else:
                    self._is_whole(frame)  # its damage affects the frames that follow
        self._resume_pts = since
        return frames

    def _decode(self, packet: Packet[Any], lost: bool) -> list[VideoFrame]:
        import av

        if lost:
            self._note_broken(packet)
        if packet.is_corrupt:
            self._note_damage()
        stamp = packet.dts if packet.dts is not None else packet.pts
        before, self._stamp = self._stamp, stamp
        step = None if stamp is None or before is None else stamp - before
        if self._codec == "mjpeg" and packet.size and not self._jpegs.is_whole(bytes(packet)):
            self._note_broken(packet)
            return []
        try:
            longer = self._by_index or bool(step and self._step and step > 1.5 * self._step)
            level = av.logging.DEBUG if longer else av.logging.ERROR
            with listening(self._codec == "h264", level) as log:
                frames = self._decoder.decode(packet)
            if any(line.startswith((_MISSING, *_ERRORS)) for *_, line in log):
                self._note_damage()
            elif packet.is_keyframe and self._codec == "vp9":  # whose decoder marks none
                self._damaged_since = None
            self._step = step
            return frames
        except av.error.EOFError:
            return []
        except av.error.InvalidDataError:
            self._note_broken(packet)
            return []

    def _note_broken(self, packet: Packet[Any]) -> None:
        self._damaged_frames += 1
        self._note_damage()
        self._broken = packet.pts, packet.is_keyframe

    def _note_damage(self) -> None:
        if self._damaged_since is None:
            self._damaged_since = time.monotonic()

    def _is_whole(self, frame: VideoFrame) -> bool:
        """Returns whether no part of *frame* was lost on the way."""
        if frame.is_corrupt:
            self._note_damage()
            return False
        if self._damaged_since is None:
            return True
        waited = time.monotonic() - self._damaged_since > self._stall_timeout_s
        if frame.key_frame or frame.pict_type == _INTRA or waited:
            self._damaged_since = None
        return self._damaged_since is None

    def _wrap_frame(self, frame: VideoFrame, qp: int) -> DecodedFrame | None:
        """Wraps *frame*, or counts it and returns None if it is damaged."""
        if (frame.pts, bool(frame.key_frame)) == self._broken:
            self._broken = None  # counted with its packet
            return None
        if not self._is_whole(frame):
            self._damaged_frames += 1
            waited = time.monotonic() - self._whole_at
            if self._source.live and waited > self._stall_timeout_s + _DAMAGED_SECONDS:
                raise CaptureError(
                    f"{self._source.redacted}: only damaged frames for {waited:.0f} s; check the "
                    "network for packet loss"
                )
            return None
        self._whole_at = time.monotonic()
        self._source.refuse_bomb(frame.width, frame.height)
        aspect = self._demuxer.pixel_aspect(self._stream)
        decoded_frame = self._converter.wrap(frame, aspect=aspect, qp=qp)
        self._size = decoded_frame.width, decoded_frame.height
        decoded_frame.recorded = frame.opaque
        place = decoded_frame.recorded
        # Reprocessing reads the recording's flag, and must pick the same frames.
        decoded_frame.key = bool(frame.key_frame if place is None else place.key)
        return decoded_frame

    def _with_timestamps(
        self, decoded_frame: DecodedFrame, pts: int | None, now: int
    ) -> DecodedFrame:
        """Sets the times of the newest frame."""
        presented = nanoseconds(pts, self._time_base)
        decoded_frame.frame_rate = self._rate
        if self._arrives:
            decoded_frame.taken_ns = self._clock.capture_time(presented, now)
            decoded_frame.delay_ns = self._delay_ns
        elif presented is None or self._by_index:
            decoded_frame.media_ns = round((self._frames - 1) * SECOND / (self._rate or 25.0))
        else:
            decoded_frame.media_ns = presented
        return decoded_frame

    def _jpeg_qp(self, packet: Packet[Any]) -> int:
        if not self._qp or self._codec != "mjpeg" or not packet.size:
            return -1
        try:
            return read_header(memoryview(packet)).qp
        except DamagedJpeg:
            return -1

    def _describe_missing_frames(self, decoded: int) -> str | None:
        """Describes the shortfall if the container declared clearly more frames than arrived."""
        promised = self._stream.frames - self._cut
        if promised > 0 and decoded + self.damaged < promised:
            return f"the file is damaged or truncated: decoded {decoded} of {promised} frames"
        if self.damaged:
            return f"{self.damaged} damaged frames were skipped"
        return None

    def close(self) -> None:
        """Closes the file, connection or device. Idempotent."""
        self._converter.close()
        self._demuxer.close()


def _can_hold(backlog: Backlog, packet: Packet[Any]) -> bool:
    """Returns whether *packet* is one displayed frame whose place in *backlog* is known."""
    placed = not backlog.depth or packet.pts is not None
    return bool(packet.size) and placed and not (packet.is_discard or backlog.is_full)


def _copy(packet: Packet[Any]) -> Packet[Any]:
    """Returns a copy of *packet*, whose timestamps the recorder is about to change."""
    import av

    copy: Packet[Any] = av.Packet(packet.size)
    copy.update(bytes(packet))
    copy.pts, copy.dts = packet.pts, packet.dts
    # PyAV 17 registers the object by identity, and forgets it when either packet is freed.
    copy.opaque = replace(cast("FramePlace", packet.opaque))
    copy.is_keyframe, copy.is_corrupt = packet.is_keyframe, packet.is_corrupt
    return copy


def _strict_decoder(context: VideoCodecContext) -> VideoCodecContext:
    """Returns a decoder that reports damage, which FFmpeg's native VP9 decoder does not."""
    import av

    if context.name != "vp9":
        return context
    try:
        strict: Any = av.CodecContext.create("libvpx-vp9", "r")
    except ValueError:  # this FFmpeg was built without it
        return context
    strict.extradata = context.extradata
    return cast("VideoCodecContext", strict)
