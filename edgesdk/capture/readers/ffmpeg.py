"""Reads files, RTSP, V4L2, and video over HTTP, through FFmpeg (PyAV).

The reader handles each packet in one of three modes:

- *Decoding*: the packet is decoded at once.
- *Deferring*: the packet is held in a backlog, and its frame is decoded only by its ``load``. This
  begins at a keyframe, and ends when a frame other than a keyframe is loaded.
- *Skipping*: the decoder is too far behind a live source, so the frame is only counted.

A file that is read as fast as possible goes through ``sampled_gops`` instead, where that works.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import chain, compress
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from edgesdk.capture.clock import PacketClock
from edgesdk.capture.colours.conversion import FrameConverter
from edgesdk.capture.colours.device import apply_device_colours
from edgesdk.capture.firmware.demuxer import PacketPositions
from edgesdk.capture.frames import DEFAULT_FPS, DecodedFrame, write_nothing
from edgesdk.capture.jpeg import DamagedJpeg, JpegCheck, read_header
from edgesdk.capture.on_demand import sampled_gops
from edgesdk.capture.on_demand.sampled_gops import ClosedGops, Foresight, Gop, GopDecoder
from edgesdk.capture.policies.arrivals import ReceivedPacket
from edgesdk.capture.readers.backlog import Backlog, HeldPacket
from edgesdk.capture.readers.decoder import (
    SOFTWARE,
    VideoDecoder,
    configure_decoder,
    interfaces_here,
    obstacle_to_recording,
)
from edgesdk.capture.readers.demuxer import nanoseconds, open_demuxer
from edgesdk.capture.readers.ffmpeg_open import (
    GAP_MESSAGE,
    GAP_STEP_RATIO,
    capture_error,
    ffmpeg_log,
    only_damaged_frames,
)
from edgesdk.capture.readers.geometry import stated_pixel_aspect
from edgesdk.capture.recording.intra_refresh import refresh_frames
from edgesdk.capture.recording.lead_in import is_independent, needed_packets
from edgesdk.capture.recording.links import seek_before
from edgesdk.capture.recording.recorder import FramePlace, Recorder
from edgesdk.capture.recording.stored_geometry import recorded_geometry
from edgesdk.capture.source import RAW_FORMATS, Kind, Source
from edgesdk.errors import CaptureError
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from av import Packet, VideoCodecContext, VideoFrame

__all__ = ["FFmpegReader"]

# Consecutive packets without a frame after which a stream is considered invalid. A real camera's
# GOP has at most a few hundred frames, and those before the first keyframe cannot be decoded.
_MAX_PACKETS_WITHOUT_FRAME = 600
# The H.264 decoder's messages about damage. They are needed because frames that reference the
# damaged one but are displayed earlier are not flagged.
_DAMAGE_MESSAGES = (
    GAP_MESSAGE,
    "Missing reference picture",
    "reference picture missing",
    "error while decoding MB",
)
# A live source with only damaged frames is reconnected this long after its timeout.
_DAMAGED_SECONDS = 5.0
_AV_PICTURE_TYPE_I = 1
# Codecs whose frames can be counted without decoding them.
_DEFERRABLE_CODECS = ("h264", "hevc", "mjpeg")


class FFmpegReader:
    """Reads a file once, or one connection to an RTSP server or a V4L2 device.

    A frame's media time is its presentation time. It is index / rate for raw streams, whose
    timestamps are unreliable, and if the user set ``fps``. A file behind an HTTP URL also uses
    media time; other live frames use their capture time. *sleep* waits for the frames of HLS.
    Firmware's packets continue at their *positions*.

    A frame is damaged if the decoder reports lost or concealed data, and so are the frames that
    depend on it, up to the next keyframe. Damaged frames are counted and skipped.

    With *copy*, packets go to *recorder* without decoding. With *keys_only*, only keyframes are
    returned. *qp* selects whether quantisation parameters are measured. A file that *is_recording*
    has the geometry of its tag, and not that of *source*. A file is decoded from its last keyframe
    at or before the media time *start_ns*.

    *defer* is asked at each keyframe whether only keyframes are likely to be needed. From then on
    every frame is still yielded, but is decoded only by its ``load``. Loading any other frame
    decodes the packets since the last keyframe and resumes full decoding.

    With *foresee*, the frames of a file that are unlikely to be needed have only a ``load``.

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
        is_recording: bool = False,
        start_ns: int = 0,
        qp: bool = True,
        defer: Callable[[], bool] = lambda: False,
        foresee: Foresight | None = None,
        sleep: Callable[[float], None] = time.sleep,
        positions: PacketPositions | None = None,
    ) -> None:
        self.note: str | None = None
        """After the end of a file: a description of its missing or damaged frames, if any."""
        self._source = source
        self._recorder = recorder
        self._is_copying = copy
        self._start_ns = start_ns
        self._is_recording = is_recording
        self._measures_qp = qp
        self._defer = defer
        self._foresee = foresee

        self.converter = FrameConverter(source.geometry)
        self._frame_count = 0  # decoded, deferred or skipped
        self._frame_size = 0, 0  # of the last decoded frame
        self._delay_ns = 0  # of the newest packet
        # Packets of frames that must not be displayed, as left in a trimmed video.
        self._discarded_packets = 0

        # Deferring. The backlog exists while it lasts.
        self._backlog: Backlog | None = None
        # The GOP before deferring begins, to which the leading frames of an open GOP refer.
        self._lead_in: Backlog | None = None
        # Packets minus frames since the last keyframe; None before the first.
        self._decoder_lag: int | None = None
        # After catching up: frames still to be yielded, and the timestamp before which all were.
        self._caught_up_frames: list[VideoFrame] = []
        self._resume_pts: int | None = None
        self._last_released = 0  # see _pts_of

        # Skipping. This backlog exists while it lasts, and puts the packets into display order.
        self._skip_backlog: Backlog | None = None
        self._newest_pts: int | None = None  # since the last keyframe

        # Damage. Times are monotonic seconds.
        self._damaged_frames = 0
        self._jpeg_check = JpegCheck(source.max_pixels)
        self._last_intact_s = time.monotonic()
        self._damaged_since_s: float | None = None  # None while frames are intact
        self._frames_to_refresh = 0  # until intra refresh has repaired the damage
        # After this long without a keyframe, either the stream has none or the decoder's errors are
        # harmless.
        self._max_damage_s = 2 * source.timeout
        # Timestamp and keyframe flag of the last packet that caused a decoder error. The H.265
        # decoder still outputs a frame for it later, without a flag.
        self._broken_packet: tuple[int | None, bool] | None = None
        # The timestamp of the last decoded packet, and its distance from the one before.
        self._last_stamp: int | None = None
        self._last_step: int | None = None

        self._demuxer = open_demuxer(source, sleep, positions)
        self._clock = self._demuxer.clock
        self.is_udp_fallback = self._demuxer.is_udp_fallback
        try:
            self._stream = self._demuxer.video_stream()
            if is_recording:
                self.converter.geometry = recorded_geometry(self._demuxer.container)
            self._read_stream_properties()
            if source.is_raw(self._codec):  # the node records it from the ring
                self._recorder = None
                self._is_copying = False
                apply_device_colours(source.location, self._stream.codec_context)
            self._decoder = self._create_decoder(keys_only=keys_only)
        except BaseException:
            self._demuxer.close()
            raise

    @property
    def codec(self) -> str:
        """The codec name, followed by the decoder if the user configured decoding."""
        show_decoder = self._source.decode and not self._is_copying
        return f"{self._codec} ({self._decoder.name})" if show_decoder else self._codec

    @property
    def advice(self) -> tuple[str, ...]:
        """What the owner should correct in the source."""
        return self._demuxer.advice

    @property
    def damaged(self) -> int:
        """The frames and packets that were skipped because they were damaged."""
        return self._damaged_frames + self._demuxer.damaged

    @property
    def length(self) -> int:
        """The number of frames that the container declares or implies, or 0."""
        duration_s = (self._demuxer.container.duration or 0) / 1e6
        return self._stream.frames or round(duration_s * self._fps)

    def _read_stream_properties(self) -> None:
        source = self._source
        context = self._stream.codec_context
        self._codec = context.name
        self._time_base = self._stream.time_base
        source.refuse_bomb(context.width, context.height)
        self._fps = self._demuxer.frame_rate(self._stream)
        self.raw_rate = self._demuxer.raw_rate(self._stream)

        is_raw = os.path.splitext(source.location)[1].lower() in RAW_FORMATS
        self._is_timed_by_index = source.kind is Kind.FILE and (is_raw or source.fps > 0.0)
        # The index of a linked slow motion refers to the file's own timestamps.
        self._is_timed_by_index |= self.raw_rate is not None and not self._is_recording
        self._is_real_time = self._demuxer.is_real_time
        is_avi = self._demuxer.container.format.name == "avi"
        self._lacks_presentation_times = is_avi and bool(context.has_b_frames)

    def _create_decoder(self, *, keys_only: bool) -> VideoDecoder:
        is_recorded = self._recorder is not None
        # The quantisation of MJPEG is read from its headers, and its damage from the decoder.
        may_use_hardware = self._codec != "mjpeg" and not self._is_copying
        interfaces = interfaces_here() if self._source.decode == "auto" and may_use_hardware else []
        if is_recorded:
            interfaces = [one for one in interfaces if not obstacle_to_recording(one)]

        context = self._stream.codec_context
        if not keys_only:
            context = _strict_decoder(context)
        # A bound method would create a reference cycle that keeps all frames alive.
        prepare = partial(
            configure_decoder,
            source=self._source,
            codec=self._codec,
            is_recorded=is_recorded,
            measures_qp=self._measures_qp,
        )
        decoder = VideoDecoder(context, prepare, interfaces)
        if keys_only:
            context.skip_frame = "NONKEY"
        return decoder

    def __iter__(self) -> Iterator[DecodedFrame]:
        return self._copy_packets() if self._is_copying else self._decode_frames()

    def _copy_packets(self) -> Iterator[DecodedFrame]:
        """Yields a frame without pixels for each frame passed to the recorder."""
        import av

        last_packet_s = time.monotonic()
        clock = PacketClock()
        try:
            for received in self._demuxer.packets(self._stream):
                last_packet_s = time.monotonic()
                if received.data.size:
                    yield self._copy_packet(received, clock)
        except av.error.FFmpegError as error:
            raise capture_error(self._source, error, last_packet_s) from None

    def _copy_packet(
        self, received: ReceivedPacket[Packet[Any]], clock: PacketClock
    ) -> DecodedFrame:
        assert self._recorder is not None
        packet = received.data
        self._place_in_recording(received)
        decoding_ns = nanoseconds(packet.dts, packet.time_base)
        presentation_ns = nanoseconds(packet.pts, packet.time_base)
        capture_ns = clock.capture_time(presentation_ns, decoding_ns, received.arrived_ns)

        place = packet.opaque
        self._recorder.write(packet)
        return DecodedFrame(
            *self._recorder.size,
            write_nothing,
            media_ns=None if self._is_real_time else decoding_ns,
            taken_ns=capture_ns if self._is_real_time else 0,
            frame_rate=self._fps,
            recorded=place,
        )

    def _decode_frames(self) -> Iterator[DecodedFrame]:
        import av

        packets_without_frame = 0
        last_packet_s = time.monotonic()
        try:
            packets = self._packets_from_start()
            if self._can_sample_gops():
                gops = ClosedGops(packets, self._stream)
                yield from self._frames_of_gops(gops)
                packets = gops.rest()
            for received in packets:
                last_packet_s = time.monotonic()
                frames_before = self._frame_count
                yield from self._frames_of(received)

                has_new_frame = self._frame_count > frames_before
                packets_without_frame = 0 if has_new_frame else packets_without_frame + 1
                if packets_without_frame > _MAX_PACKETS_WITHOUT_FRAME:
                    raise CaptureError(
                        f"{self._source.redacted}: {packets_without_frame} consecutive packets "
                        f"produced no frame; the stream is damaged or is not {self._codec}, or "
                        "its keyframe interval is too long"
                    )
        except av.error.FFmpegError as error:
            raise capture_error(self._source, error, last_packet_s) from None

        if self._frame_count == 0:
            raise CaptureError(
                f"{self._source.redacted}: no frame could be decoded; the stream is not "
                f"{self._codec}, is damaged, or exceeds max_pixels={self._source.max_pixels}"
            )
        self.note = self._describe_missing_frames()

    def _packets_from_start(self) -> Iterator[ReceivedPacket[Packet[Any]]]:
        packets = self._demuxer.packets(self._stream)
        if self._is_recording and self._is_timed_by_index:
            return packets  # a frame's index is known only from the start
        if self._start_ns <= 0 and not self._is_recording:
            return packets

        if self._is_recording:
            seek_before(self._demuxer.container, self._stream, self._start_ns // 1000)
        since_keyframe: list[ReceivedPacket[Packet[Any]]] = []
        for received in packets:
            presentation_ns = nanoseconds(received.data.pts, self._time_base) or 0
            if presentation_ns <= self._start_ns and is_independent(received.data, self._stream):
                since_keyframe.clear()
            since_keyframe.append(received)
            if presentation_ns >= self._start_ns:
                break

        since = [received.data for received in since_keyframe]
        needed = needed_packets(since, self._stream, Path(self._source.location))
        now_ns = time.monotonic_ns()
        return chain(
            (ReceivedPacket(data, data.size, data.is_keyframe, None, now_ns) for data in needed),
            packets,
        )

    def _can_sample_gops(self) -> bool:
        source = self._source
        has_own_times = not self._is_timed_by_index and not self._lacks_presentation_times
        is_plain = self._codec in sampled_gops.CODECS and has_own_times
        is_in_software = source.decode != "auto" or not interfaces_here()
        is_wanted = self._foresee is not None and self._recorder is None
        return is_wanted and is_plain and is_in_software and os.path.isfile(source.location)

    def _frames_of_gops(self, gops: ClosedGops) -> Iterator[DecodedFrame]:
        # Only a demuxer gives a decoder the container's rotation and colours.
        with closing(open_demuxer(self._source, time.sleep, None)) as second_demuxer:
            context = second_demuxer.video_stream().codec_context
            configure_decoder(
                context, self._source, self._codec, is_recorded=False, measures_qp=self._measures_qp
            )
            decoder = GopDecoder(context, self._source.threads)
            last_pts = None  # of the last GOP, if each of its packets gave a frame
            for gop in gops:
                is_reordered = bool(self._stream.codec_context.has_b_frames)
                order = sampled_gops.display_order(gop, is_reordered=is_reordered)
                full_count = self._frame_count + len(order)
                if order and last_pts is not None:
                    yield from self._sampled_frames(decoder, gop, order, last_pts)
                if not order or self._frame_count < full_count:
                    yield from self._all_frames(gop)
                for received in gop[-2:]:  # for the detection of gaps, should the next GOP need it
                    self._last_step = self._step_to(received.data)
                last_pts = order[-1].pts if order and self._frame_count == full_count else None

    def _sampled_frames(
        self, decoder: GopDecoder, gop: Gop, order: list[Packet[Any]], last_pts: int
    ) -> Iterator[DecodedFrame]:
        """Yields the frames of *gop* in their *order*, up to damage or a change of size."""
        assert self._foresee is not None
        stamps = [packet.pts or 0 for packet in order]
        keys = [packet.is_keyframe for packet in order]
        offsets_ns = [nanoseconds(pts - last_pts, self._time_base) or 0 for pts in stamps]
        foreseen = self._foresee(list(zip(offsets_ns, keys, strict=True)), self._fps)
        wanted = {*compress(stamps, foreseen), *compress(stamps, keys)}

        def load(pts: int) -> DecodedFrame | None:
            frame = decoder.frame_at(pts)
            return None if frame is None else self._wrap_frame(frame, -1)

        decoder.begin(gop, wanted)
        try:
            for pts in stamps:
                frame: DecodedFrame | None
                size = self._frame_size
                if pts in wanted:
                    frame = load(pts)
                else:
                    frame = DecodedFrame(*self._frame_size, write_nothing, key=False)
                    frame.load = partial(load, pts)
                # New parameter sets may come only once, so both decoders must get them.
                if frame is None or frame.size != size:
                    self._resume_pts = pts
                    return
                self._frame_count += 1
                yield self._with_timestamps(frame, pts, 0)
        finally:
            decoder.end()

    def _all_frames(self, gop: Gop) -> Iterator[DecodedFrame]:
        """Decodes *gop* on one thread, and leaves the decoder empty."""
        for received in gop:
            yield from self._decode_now(received.data, received.follows_loss, received.arrived_ns)
        yield from self._intact_frames(self._decoder.drain(), 0)
        self._resume_pts = None

    def _frames_of(self, received: ReceivedPacket[Packet[Any]]) -> Iterator[DecodedFrame]:
        """Records a packet, and decodes, defers or skips it."""
        packet = received.data
        arrival_ns = received.arrived_ns
        self._delay_ns = received.delay_ns
        if self._is_real_time and packet.pts is not None:
            presentation_ns = nanoseconds(packet.pts, self._time_base) or 0
            decoding_ns = nanoseconds(packet.dts, self._time_base)
            self._clock.arrived(presentation_ns, arrival_ns, decoding_ns)
        self._place_in_recording(received)

        yield from self._switch_skipping(received)
        if self._skip_backlog is not None:
            yield from self._skip_packet(self._skip_backlog, packet, arrival_ns)
            return

        # A keyframe of intra refresh needs the frames before it, so these cannot be deferred.
        is_refresh = refresh_frames(packet, self._stream) > 0
        if packet.is_keyframe and not is_refresh and self._backlog is None:
            yield from self._start_gop(arrival_ns)
        if self._backlog is not None and not is_refresh and _can_hold(self._backlog, packet):
            yield from self._defer_packet(self._backlog, packet, received.follows_loss, arrival_ns)
        else:
            yield from self._decode_now(packet, received.follows_loss, arrival_ns)

    def _place_in_recording(self, received: ReceivedPacket[Packet[Any]]) -> None:
        if self._recorder is not None and received.size:
            age_ns = time.monotonic_ns() - received.arrived_ns
            self._recorder.place(received.data, self._stream, age_ns)

    def _switch_skipping(self, received: ReceivedPacket[Packet[Any]]) -> Iterator[DecodedFrame]:
        """Starts or ends skipping as *received* requires, and yields the frames that precede it."""
        pts = received.data.pts
        is_b_frame = False
        if pts is not None and self._newest_pts is not None and not received.is_key:
            is_b_frame = pts < self._newest_pts
        if not is_b_frame:
            self._newest_pts = pts

        # A skipped frame has the size of the last decoded one, so there must be one.
        must_skip = received.is_skipped and received.size > 0 and self._frame_size != (0, 0)
        if must_skip and self._skip_backlog is None and not is_b_frame:
            yield from self._start_skipping(received.arrived_ns)
        elif not must_skip and self._skip_backlog is not None:
            yield from self._stop_skipping(self._skip_backlog, received)

    def _start_skipping(self, arrival_ns: int) -> Iterator[DecodedFrame]:
        if self._backlog is None and self._decoder.name == SOFTWARE:
            yield from self._intact_frames(self._decoder.drain(), arrival_ns)

        depth = getattr(self._stream.codec_context, "reorder_depth", 0)
        self._skip_backlog = self._backlog or Backlog(depth)
        self._backlog = None

    def _stop_skipping(
        self, skip_backlog: Backlog, received: ReceivedPacket[Packet[Any]]
    ) -> Iterator[DecodedFrame]:
        for held_packet in skip_backlog.undisplayed_packets():
            yield self._skipped_frame(held_packet, received.arrived_ns)

        self._skip_backlog = None
        self._lead_in = Backlog(skip_backlog.depth) if skip_backlog.depth else None
        self._last_stamp = None  # the step from the last decoded packet must not count as a gap
        if self._decoder.name != SOFTWARE:  # it still holds frames from before
            self._resume_pts = received.data.pts

    def _skip_packet(
        self, skip_backlog: Backlog, packet: Packet[Any], arrival_ns: int
    ) -> Iterator[DecodedFrame]:
        held_packet = HeldPacket(
            packet, packet.pts, packet.is_keyframe, follows_loss=False, place=packet.opaque
        )
        if self._recorder is not None:
            self._recorder.write(packet)

        next_packet = skip_backlog.reorder(held_packet)
        if next_packet is not None:
            yield self._skipped_frame(next_packet, arrival_ns)

    def _skipped_frame(self, held_packet: HeldPacket, arrival_ns: int) -> DecodedFrame:
        decoded_frame = self._undecoded_frame(held_packet, arrival_ns)
        decoded_frame.is_skipped = True
        return decoded_frame

    def _undecoded_frame(self, held_packet: HeldPacket, arrival_ns: int) -> DecodedFrame:
        self._frame_count += 1
        self._last_intact_s = time.monotonic()
        decoded_frame = DecodedFrame(
            *self._frame_size, write_nothing, key=held_packet.is_key, recorded=held_packet.place
        )
        return self._with_timestamps(decoded_frame, held_packet.pts, arrival_ns)

    def _decode_now(
        self, packet: Packet[Any], follows_loss: bool, arrival_ns: int
    ) -> Iterator[DecodedFrame]:
        if self._backlog is not None:  # it cannot hold this packet
            yield from self._intact_frames(
                self._catch_up(self._backlog, self._backlog.next_displayed), arrival_ns
            )
        if self._lead_in is not None and _can_hold(self._lead_in, packet):
            self._lead_in.keep(self._hold_packet(packet, follows_loss))
        else:
            self._lead_in = None

        frames = self._decode(packet, follows_loss)
        if packet.is_discard:
            self._discarded_packets += 1
        if self._decoder_lag is not None:
            self._decoder_lag += 1 - len(frames)

        jpeg_qp = self._jpeg_qp(packet) if frames else -1
        if self._recorder is not None and packet.size:
            self._recorder.write(packet)
        yield from self._intact_frames(frames, arrival_ns, jpeg_qp)

    def _intact_frames(
        self, frames: list[VideoFrame], arrival_ns: int, jpeg_qp: int = -1
    ) -> Iterator[DecodedFrame]:
        """Yields the intact ones of *frames*, whose packet arrived at *arrival_ns*."""
        for frame in frames:
            if self._resume_pts is not None:
                if frame.pts is not None and frame.pts < self._resume_pts:
                    continue
                self._resume_pts = None

            self._frame_count += 1
            decoded_frame = self._wrap_frame(frame, jpeg_qp)
            if decoded_frame is not None:
                yield self._with_timestamps(decoded_frame, self._pts_of(frame), arrival_ns)

    def _pts_of(self, frame: VideoFrame) -> int | None:
        """AVI has only decoding times, which B-frames put out of order. The time of the packet
        that has released a frame follows the order of display, up to the file's last packet."""
        if not self._lacks_presentation_times:
            return frame.pts
        if frame.dts is None:
            self._last_released += frame.duration or 1
        else:
            self._last_released = frame.dts
        return self._last_released

    def _start_gop(self, arrival_ns: int) -> Iterator[DecodedFrame]:
        """Starts deferring at a keyframe, if that is wanted and the last GOP showed it to be safe:
        one packet per frame, and no decoder delay beyond the stream's reordering."""
        last_gop_lag, self._decoder_lag = self._decoder_lag, 0
        lead_in, self._lead_in = self._lead_in, None
        if last_gop_lag is None or self._codec not in _DEFERRABLE_CODECS or not self._defer():
            return

        depth: int = getattr(self._stream.codec_context, "reorder_depth", -1)
        uses_frame_threads = not self._source.live and self._source.threads != 1
        delays_frames = self._decoder.name != SOFTWARE or uses_frame_threads
        if delays_frames or last_gop_lag > depth or self._frame_size == (0, 0):
            return

        if depth and lead_in is None:
            self._lead_in = Backlog(depth)  # and defer from the next keyframe on
        else:
            yield from self._intact_frames(self._decoder.drain(), arrival_ns)
            self._backlog = lead_in or Backlog(depth)

    def _hold_packet(self, packet: Packet[Any], follows_loss: bool) -> HeldPacket:
        if self._recorder is None:
            return HeldPacket(packet, packet.pts, packet.is_keyframe, follows_loss, None)
        return HeldPacket(
            _copy(packet), packet.pts, packet.is_keyframe, follows_loss, packet.opaque
        )

    def _defer_packet(
        self, backlog: Backlog, packet: Packet[Any], follows_loss: bool, arrival_ns: int
    ) -> Iterator[DecodedFrame]:
        next_packet = backlog.add(self._hold_packet(packet, follows_loss))
        if self._recorder is not None:
            self._recorder.write(packet)
        if next_packet is None:
            return

        decoded_frame = self._undecoded_frame(next_packet, arrival_ns)
        decoded_frame.load = partial(self._load, backlog, next_packet)
        yield decoded_frame

        if self._caught_up_frames:  # the consumer has loaded that frame, which decoded later ones
            frames, self._caught_up_frames = self._caught_up_frames, []
            yield from self._intact_frames(frames, arrival_ns)

    def _load(self, backlog: Backlog, held_packet: HeldPacket) -> DecodedFrame | None:
        """Decodes the deferred frame that was yielded last. Returns None if it is damaged."""
        import av

        try:
            if held_packet.is_key:
                # The step from the last decoded packet must not count as a gap.
                self._last_step = None
                frames = self._decode(held_packet.packet, held_packet.follows_loss)
                frames = frames + self._decoder.drain()
            else:
                frames = self._catch_up(backlog, held_packet)
                self._caught_up_frames = frames[1:]
        except av.error.FFmpegError as error:
            raise capture_error(self._source, error, time.monotonic()) from None

        if not frames:
            return None
        return self._wrap_frame(frames[0], self._jpeg_qp(held_packet.packet))

    def _catch_up(self, backlog: Backlog, first_packet: HeldPacket | None) -> list[VideoFrame]:
        """Resumes full decoding. Returns the frames that are displayed from *first_packet* on."""
        self._backlog = None
        self._last_stamp = None
        self._last_step = None
        self._decoder_lag = 0

        # Without reordering, each packet gives its own frame, and timestamps are not needed.
        first_pts = first_packet.pts if first_packet is not None and backlog.depth else None
        frames = []
        for held_packet in backlog.packets():
            for frame in self._decode(held_packet.packet, held_packet.follows_loss):
                if first_pts is None:
                    is_due = held_packet is first_packet
                else:
                    is_due = (frame.pts or 0) >= first_pts

                if is_due:
                    frames.append(frame)
                else:
                    self._check_intact(frame)  # its damage affects the frames that follow

        self._resume_pts = first_pts
        return frames

    def _decode(self, packet: Packet[Any], follows_loss: bool) -> list[VideoFrame]:
        """Returns the frames that *packet* completes, and notes any damage."""
        import av

        if follows_loss:
            self._note_broken(packet)
        if packet.is_corrupt:
            self._note_damage()

        step = self._step_to(packet)
        if self._codec == "mjpeg" and packet.size and not self._jpeg_check.is_whole(bytes(packet)):
            self._note_broken(packet)
            self._require_recent_intact_frame()
            return []

        log_level = av.logging.DEBUG if self._may_be_gap(step) else av.logging.ERROR
        try:
            with ffmpeg_log(self._codec == "h264", log_level) as log:
                frames = self._decoder.decode(packet)
        except av.error.EOFError:
            return []
        except av.error.InvalidDataError:
            self._note_broken(packet)
            return []

        if any(line.startswith(_DAMAGE_MESSAGES) for *_, line in log):
            self._note_damage()
        elif packet.is_keyframe and self._codec == "vp9":  # its decoder marks no keyframes
            self._damaged_since_s = None
        self._follow_refresh(packet)
        self._last_step = step
        return frames

    def _follow_refresh(self, packet: Packet[Any]) -> None:
        """Ends the damage once a whole refresh has been decoded after it."""
        if self._frames_to_refresh:
            self._frames_to_refresh -= 1
            if not self._frames_to_refresh:
                self._damaged_since_s = None
        elif self._damaged_since_s is not None:
            self._frames_to_refresh = refresh_frames(packet, self._stream)

    def _step_to(self, packet: Packet[Any]) -> int | None:
        """Notes the timestamp of *packet*, and returns its distance from the last one, if known."""
        previous_stamp = self._last_stamp
        self._last_stamp = packet.dts if packet.dts is not None else packet.pts
        if self._last_stamp is None or previous_stamp is None:
            return None
        return self._last_stamp - previous_stamp

    def _may_be_gap(self, step: int | None) -> bool:
        """Returns whether a frame may be missing within this *step* of the timestamps."""
        if self._is_timed_by_index:  # the timestamps are unreliable
            return True
        if not step or not self._last_step:
            return False
        return step > GAP_STEP_RATIO * self._last_step

    def _note_broken(self, packet: Packet[Any]) -> None:
        self._damaged_frames += 1
        self._note_damage()
        self._broken_packet = packet.pts, packet.is_keyframe

    def _note_damage(self) -> None:
        self._frames_to_refresh = 0
        if self._damaged_since_s is None:
            self._damaged_since_s = time.monotonic()

    def _check_intact(self, frame: VideoFrame) -> bool:
        """Returns whether *frame* and those that it refers to are intact.

        A corrupt frame begins a run of damaged frames, and a keyframe ends it.
        """
        if frame.is_corrupt:
            self._note_damage()
            return False
        if self._damaged_since_s is None:
            return True

        has_timed_out = time.monotonic() - self._damaged_since_s > self._max_damage_s
        if frame.key_frame or frame.pict_type == _AV_PICTURE_TYPE_I or has_timed_out:
            self._damaged_since_s = None
        return self._damaged_since_s is None

    def _wrap_frame(self, frame: VideoFrame, qp: int) -> DecodedFrame | None:
        """Wraps *frame*, or counts it and returns None if it is damaged."""
        if (frame.pts, bool(frame.key_frame)) == self._broken_packet:
            self._broken_packet = None  # it was counted with its packet
            return None
        if not self._check_intact(frame):
            self._damaged_frames += 1
            self._require_recent_intact_frame()
            return None

        self._last_intact_s = time.monotonic()
        self._source.refuse_bomb(frame.width, frame.height)
        aspect = stated_pixel_aspect(self._stream)
        decoded_frame = self.converter.wrap(frame, aspect=aspect, qp=qp)
        self._frame_size = decoded_frame.size

        place: Any = frame.opaque
        decoded_frame.recorded = place
        # Reprocessing reads the recording's flag, and must pick the same frames.
        decoded_frame.key = bool(frame.key_frame if place is None else place.key)
        return decoded_frame

    def _require_recent_intact_frame(self) -> None:
        """Raises CaptureError if a live source has long had no intact frame."""
        damaged_s = time.monotonic() - self._last_intact_s
        if self._source.live and damaged_s > self._max_damage_s + _DAMAGED_SECONDS:
            raise only_damaged_frames(self._source, damaged_s)

    def _with_timestamps(
        self, decoded_frame: DecodedFrame, pts: int | None, arrival_ns: int
    ) -> DecodedFrame:
        """Sets the times of the newest frame."""
        presentation_ns = nanoseconds(pts, self._time_base)
        decoded_frame.frame_rate = self._fps
        if self._is_real_time:
            decoded_frame.taken_ns = self._clock.capture_time(presentation_ns, arrival_ns)
            decoded_frame.delay_ns = self._delay_ns
        elif presentation_ns is None or self._is_timed_by_index:
            index = self._frame_count - 1
            decoded_frame.media_ns = round(index * SECOND / (self._fps or DEFAULT_FPS))
            rate = self.raw_rate
            decoded_frame.has_assumed_rate = rate.is_assumed if rate else not self._fps
        else:
            decoded_frame.media_ns = presentation_ns
        return decoded_frame

    def _jpeg_qp(self, packet: Packet[Any]) -> int:
        if not self._measures_qp or self._codec != "mjpeg" or not packet.size:
            return -1
        try:
            return read_header(memoryview(packet)).qp
        except DamagedJpeg:
            return -1

    def _describe_missing_frames(self) -> str | None:
        """Describes the frames that the container declared but lacked, or that were damaged."""
        declared_frames = self._stream.frames - self._discarded_packets
        if declared_frames > 0 and self._frame_count + self.damaged < declared_frames:
            return (
                f"the file is damaged or truncated: decoded {self._frame_count} of "
                f"{declared_frames} frames"
            )
        if self.damaged:
            return f"{self.damaged} damaged frames were skipped"
        return None

    def close(self) -> None:
        """Closes the file, connection or device. Idempotent."""
        self.converter.close()
        self._demuxer.close()


def _can_hold(backlog: Backlog, packet: Packet[Any]) -> bool:
    """Returns whether *packet* is one displayed frame whose place in *backlog* is known."""
    is_displayed_frame = bool(packet.size) and not packet.is_discard
    can_be_ordered = not backlog.depth or packet.pts is not None
    return is_displayed_frame and can_be_ordered and not backlog.is_full


def _copy(packet: Packet[Any]) -> Packet[Any]:
    """Returns a copy of *packet*, whose timestamps the recorder is about to change."""
    import av

    copy: Packet[Any] = av.Packet(packet.size)
    copy.update(bytes(packet))
    copy.pts = packet.pts
    copy.dts = packet.dts
    # PyAV 17 registers the object by identity, and forgets it when either packet is freed.
    copy.opaque = replace(cast("FramePlace", packet.opaque))
    copy.is_keyframe = packet.is_keyframe
    copy.is_corrupt = packet.is_corrupt
    return copy


def _strict_decoder(context: VideoCodecContext) -> VideoCodecContext:
    """Returns a decoder that reports damage, which FFmpeg's native VP9 decoder does not."""
    import av

    if context.name != "vp9":
        return context
    try:
        libvpx_context: Any = av.CodecContext.create("libvpx-vp9", "r")
    except ValueError:  # this FFmpeg was built without it
        return context
    libvpx_context.extradata = context.extradata
    return cast("VideoCodecContext", libvpx_context)
