"""Reads the packets that firmware publishes, for the readers that otherwise demultiplex a URL."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from fractions import Fraction
from typing import TYPE_CHECKING, Any, TypeAlias, cast

from edgesdk.capture.clock import LocalClock
from edgesdk.capture.firmware.frame_joiner import FrameJoiner
from edgesdk.capture.firmware.packet_times import PacketTimes
from edgesdk.capture.frames import Silent
from edgesdk.capture.policies.arrivals import ReceivedPacket
from edgesdk.capture.policies.shedding import LagPolicy
from edgesdk.capture.recording.parameter_sets import ParameterSets
from edgesdk.capture.source import Source
from edgesdk.core.limits import buffer_bytes
from edgesdk.core.packets import EncodedFrame, PacketReader
from edgesdk.core.ring import RingMissing
from edgesdk.errors import CaptureError, RingError, RingStale
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from av import Packet
    from av.container import InputContainer
    from av.video.stream import VideoStream

_NANOSECONDS = Fraction(1, SECOND)
_POLL_S = 0.2
_SLICE_WAIT_NS = SECOND // 2  # for more of a frame that seems complete
_CODEC_NAMES = {"h264": "H.264", "hevc": "H.265"}
_MAX_TAKEN_BYTES = buffer_bytes() // 4
_TIMES_ADVICE = (
    "the capture times of its packets are not CLOCK_MONOTONIC in nanoseconds, so they are "
    "estimated, and boxes may be ahead of the video; correct them in the firmware"
)

PacketPositions: TypeAlias = dict[str, int]
"""When the last packet that was used was published, by ring, on CLOCK_MONOTONIC. A connection
continues there, so a restart of the firmware loses nothing, and nothing is recorded twice."""


class FirmwareDemuxer:
    """Has the interface of :class:`~edgesdk.capture.readers.demuxer.Demuxer` for a ``packets:``
    source. Its presentation times are the frames' capture times on CLOCK_MONOTONIC.

    It waits for the first keyframe, and raises CaptureError if none comes. *sleep* may raise to end
    a wait. It starts at its entry in *positions*, or else now, and keeps that entry up to date.

    Attributes:
        damaged: The number of packets that were lost or had invalid parameter sets.
    """

    is_real_time = True
    is_udp_fallback = False
    clock = LocalClock()

    def __init__(
        self, source: Source, sleep: Callable[[float], None], positions: PacketPositions
    ) -> None:
        self.damaged = 0
        self._source = source
        self._sleep = sleep
        self._reader: PacketReader | None = None
        self._frames: deque[EncodedFrame] = deque()  # taken, but not used yet
        self._joiner = FrameJoiner(source.max_pixels)
        self._has_unusable_data = False
        self._end_s = time.monotonic() + source.timeout  # of the wait for a packet
        self._positions = positions
        positions.setdefault(source.location, time.monotonic_ns())

        try:
            self._stream = self._first_stream()
        except BaseException:
            self.close()
            raise
        self._stream.time_base = _NANOSECONDS
        self.container = cast("InputContainer", self._stream.container)
        self._codec = self._frames[0].codec
        self._lag_policy = LagPolicy()
        self._times = PacketTimes(getattr(self._stream.codec_context, "reorder_depth", 0))

    @property
    def advice(self) -> tuple[str, ...]:
        """What the firmware's developer should correct."""
        return (_TIMES_ADVICE,) if self._times.are_estimated else ()

    def video_stream(self) -> VideoStream:
        return self._stream

    def frame_rate(self, stream: VideoStream) -> float:
        """Returns 0, so that the rate is measured: encoders state a nominal one, or none."""
        return 0.0

    def raw_rate(self, stream: VideoStream) -> None:
        """Returns None, because the packets have their own times."""

    def packets(
        self, stream: VideoStream, batch_ns: Callable[[], int] = lambda: 0
    ) -> Iterator[ReceivedPacket[Packet[Any]]]:
        """Yields the packets. *batch_ns* returns for how long they may collect in the ring.
        Raises CaptureError."""
        while True:
            try:
                if not self._frames:
                    self._sleep(batch_ns() / SECOND)
                self._wait_for_frames()
            except BaseException:  # a worker that is stopped still records what has collected
                self._take_from_ring()
                self._frames += self._joiner.flush()
                yield from self._taken_packets()
                raise
            yield from self._taken_packets()

    def close(self) -> None:
        """Closes the ring. Idempotent."""
        if self._reader is not None:
            self._reader.close()
            self._reader = None

    def _first_stream(self) -> VideoStream:
        """Describes the video by its first usable keyframe, which is then the next frame."""
        while True:
            self._wait_for_frames()
            frame = self._frames[0]
            if frame.is_keyframe:
                # The stream is valid only while its parameter sets exist.
                self._parameter_sets = ParameterSets(frame.codec, self._source.max_pixels)
                self._parameter_sets.read(memoryview(frame.data))
                if stream := self._parameter_sets.template(memoryview(frame.data)):
                    return stream

            self._use_frame()
            self.damaged += 1
            if time.monotonic() > self._end_s:
                raise CaptureError(
                    f"{self._source.redacted}: no keyframe can be decoded; check that the video is "
                    f"{frame.codec}, and that the firmware publishes its parameter sets"
                )

    def _taken_packets(self) -> Iterator[ReceivedPacket[Packet[Any]]]:
        waiting_keyframes = sum(frame.is_keyframe for frame in self._frames)
        while self._frames:
            if self._frames[0].codec != self._codec:
                raise CaptureError(f"{self._source.redacted}: the codec has changed")
            frame = self._use_frame()
            waiting_keyframes -= frame.is_keyframe

            received = self._wrap(frame)
            received.is_skipped = self._lag_policy.skips(
                time.monotonic_ns() - received.due_ns,
                is_key=received.is_key,
                has_newer_key=waiting_keyframes > 0,
            )
            yield received

        self._end_s = time.monotonic() + self._source.timeout
        self._has_unusable_data = False

    def _use_frame(self) -> EncodedFrame:
        frame = self._frames.popleft()
        self._positions[self._source.location] = frame.published_mono_ns
        return frame

    def _wrap(self, frame: EncodedFrame) -> ReceivedPacket[Packet[Any]]:
        import av

        published_ns = frame.published_mono_ns
        presentation_ns = self._times.presentation_time(frame.capture_mono_ns, published_ns)
        decoding_ns = self._times.decoding_time(presentation_ns, follows_gap=frame.follows_gap)

        # Unlike a packet that wraps the bytes, this one has the padding that decoders read.
        packet: Packet[Any] = av.Packet(len(frame.data))
        packet.update(frame.data)
        packet.time_base = _NANOSECONDS
        packet.pts = presentation_ns
        packet.dts = decoding_ns
        packet.is_keyframe = frame.is_keyframe

        delay_ns = max(0, published_ns - decoding_ns)
        return ReceivedPacket(
            packet, packet.size, frame.is_keyframe, decoding_ns, decoding_ns, delay_ns
        )

    def _wait_for_frames(self) -> None:
        """Returns once there are frames to use. Raises CaptureError."""
        while True:
            self._take_from_ring()
            if self._frames:
                return
            if time.monotonic() > self._end_s:
                raise Silent(f"{self._source.redacted}: {self._reason_for_silence()}")

            self._sleep(_POLL_S if self._reader is None else 0)
            with suppress(RingStale):  # the next take reports it
                if self._reader is not None and self._reader.wait(_POLL_S):
                    self._has_unusable_data = True  # unless it gives a frame

    def _take_from_ring(self) -> None:
        """Takes the packets that there are, unless some are still unused. Raises CaptureError."""
        if self._frames:
            return
        name = self._source.location
        try:
            self._reader = self._reader or PacketReader(
                name, after_mono_ns=self._positions[name], unfiltered=True
            )
            lost_before = self._reader.lost + self._joiner.dropped
            self._join_packets(self._reader)
            self.damaged += self._reader.lost + self._joiner.dropped - lost_before
        except (RingMissing, RingStale):
            self._frames += self._joiner.flush()
            self.close()
        except RingError as error:
            raise CaptureError(str(error)) from None

    def _join_packets(self, reader: PacketReader) -> None:
        now_ns = time.monotonic_ns()
        taken_bytes = 0
        while packet := reader.take():
            self._frames += self._joiner.add(packet)
            if self._joiner.is_codec_wrong:
                self._positions[self._source.location] = now_ns  # the firmware may be corrected
                [actual] = (name for codec, name in _CODEC_NAMES.items() if codec != packet.codec)
                raise CaptureError(
                    f"{self._source.redacted}: the video is {actual}, but the firmware declares "
                    f"the codec {_CODEC_NAMES[packet.codec]}; create its packet writer for {actual}"
                )
            taken_bytes += len(packet.data)
            if taken_bytes >= _MAX_TAKEN_BYTES:
                return
        self._frames += self._joiner.flush(now_ns - _SLICE_WAIT_NS)

    def _reason_for_silence(self) -> str:
        if self._reader is None or not self._reader.writer_alive:
            return "no program publishes these packets; start the firmware, as the node's user"
        if self._has_unusable_data:
            return "waiting for a keyframe; the firmware should make one when it is wanted"
        return (
            f"no packet for {self._source.timeout:g} s; check the firmware's encoder, and the "
            "codec that it declares"
        )
