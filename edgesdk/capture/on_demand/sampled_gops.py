"""Decodes the sampled frames of an intact H.264 or H.265 file, on several threads.

It leaves out the frames that no sampled one refers to: those at the end of a GOP, and
non-reference frames. Threads cannot tell which frame is damaged, so at any sign of damage it gives
the GOP back to the reader's own decoder.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Any, TypeAlias

from edgesdk.capture.policies.arrivals import ReceivedPacket
from edgesdk.capture.readers.backlog import MAX_BYTES, MAX_PACKETS
from edgesdk.capture.readers.ffmpeg_open import GAP_MESSAGE, GAP_STEP_RATIO, ffmpeg_log
from edgesdk.capture.recording.lead_in import is_independent

if TYPE_CHECKING:
    from av import Packet, VideoCodecContext, VideoFrame
    from av.video.stream import VideoStream

CODECS = "h264", "hevc"
_MAX_THREADS = 4

Gop: TypeAlias = "list[ReceivedPacket[Packet[Any]]]"
Foresight: TypeAlias = Callable[[Sequence[tuple[int, bool]], float], list[bool]]
"""Returns which of the next frames will probably be needed. It gets the nanoseconds from the last
frame to each, with whether it is a keyframe, and the frame rate."""


class ClosedGops:
    """Yields runs of the *packets* of *stream* that need no others.

    It ends before the last GOP of the file, or where a run would take too much memory.
    """

    def __init__(self, packets: Iterator[ReceivedPacket[Packet[Any]]], stream: VideoStream) -> None:
        self._held: Gop = []
        self._error: Exception | None = None
        self._packets = packets
        self._stream = stream

    def __iter__(self) -> Iterator[Gop]:
        import av

        try:
            yield from self._runs()
        except av.error.FFmpegError as error:
            self._error = error

    def rest(self) -> Iterator[ReceivedPacket[Packet[Any]]]:
        """Yields the packets after the last run. Raises the demuxer's error in its place."""
        yield from self._held
        self._held.clear()
        if self._error is not None:
            raise self._error
        yield from self._packets

    def _runs(self) -> Iterator[Gop]:
        held = self._held
        held_bytes = 0
        latest = 0  # the position of the last keyframe, unless frames after it need earlier ones
        for received in self._packets:
            packet = received.data
            if not packet.size or is_independent(packet, self._stream):  # the end has no size
                if latest:
                    yield held[:latest]
                    del held[:latest]
                    held_bytes = sum(each.size for each in held)
                latest = len(held)
            elif latest and (packet.pts or 0) <= (held[latest].data.pts or 0):
                latest = 0  # an open GOP

            held.append(received)
            held_bytes += received.size
            if len(held) > 2 * MAX_PACKETS or held_bytes > 2 * MAX_BYTES:
                return


def display_order(gop: Gop, *, is_reordered: bool) -> list[Packet[Any]]:
    """Returns the packets of *gop* by time; none unless each is a displayed frame of its own. The
    stream *is_reordered* if it may have B-frames."""
    by_time = {}
    for received in gop:
        packet = received.data
        if packet.pts is None or packet.is_discard or packet.is_corrupt or not packet.size:
            return []
        by_time[packet.pts] = packet
    times = sorted(by_time)
    may_be_decoding_times = is_reordered and times == list(by_time)  # as AVI has them
    if len(times) < len(gop) or may_be_decoding_times:
        return []
    return [by_time[pts] for pts in times]


class GopDecoder:
    """Decodes GOPs with a decoder's *context*, which is not open yet, on *threads*. With one, it
    takes a thread per core instead."""

    def __init__(self, context: VideoCodecContext, threads: int) -> None:
        cores = len(os.sched_getaffinity(0))
        context.thread_count = threads if threads > 1 else min(cores, _MAX_THREADS)
        self._context = context
        self._packets: list[Packet[Any]] = []
        self._wanted: Collection[int | None] = ()
        self._frames = self._decode()

    def begin(self, gop: Gop, wanted: Collection[int | None]) -> None:
        """Starts with *gop*, of which the frames with the *wanted* timestamps are expected."""
        self.end()
        self._packets = [received.data for received in gop]
        self._wanted = wanted
        self._frames = self._decode()

    def frame_at(self, pts: int) -> VideoFrame | None:
        """Returns a frame of the GOP that follows the last one; None from any sign of damage on."""
        if pts not in self._wanted:
            self.end()
            self._wanted = {packet.pts for packet in self._packets}
            self._frames = self._decode()
        return next((frame for frame in self._frames if frame.pts == pts), None)

    def end(self) -> None:
        """Waits until the threads are idle. Idempotent."""
        self._frames.close()

    def _decode(self) -> Generator[VideoFrame, None, None]:
        import av

        packets = self._packets
        last = max(index for index, packet in enumerate(packets) if packet.pts in self._wanted)
        steps = [b - a for a, b in pairwise(sorted(packet.pts or 0 for packet in packets))]
        may_have_gap = any(later > GAP_STEP_RATIO * min(steps) for later in steps)

        with ffmpeg_log(True, av.logging.DEBUG if may_have_gap else av.logging.ERROR) as log:
            try:
                for packet in (*packets[: last + 1], None):
                    is_wanted = packet is None or packet.pts in self._wanted
                    self._context.skip_frame = "DEFAULT" if is_wanted else "NONREF"
                    for frame in self._context.decode(packet):
                        if frame.is_corrupt or _reports_damage(log):
                            return
                        yield frame
            except av.error.FFmpegError:
                return
            finally:
                self._context.flush_buffers()


def _reports_damage(log: list[tuple[int, str, str]]) -> bool:
    """Returns whether FFmpeg's *log* has a sign of damage, and removes the entries that it read."""
    import av

    while log:
        level, _, line = log.pop()
        if level <= av.logging.ERROR or line.startswith(GAP_MESSAGE):
            return True
    return False
