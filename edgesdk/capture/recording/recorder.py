"""Records a camera's stream without re-encoding it.

Packets are muxed in memory, and :mod:`~edgesdk.capture.recording.writer` writes them to the files
defined in :mod:`~edgesdk.capture.recording.files`. MP4 is written in single-frame fragments, so a
killed process loses only one frame. Timestamps follow the camera's clock unless it stalls or jumps.
"""

from __future__ import annotations

import struct
import time
from collections.abc import Callable
from dataclasses import dataclass
from fractions import Fraction
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from edgesdk.capture.recording.files import (
    FRAME_ROW,
    FRAMES_FILE,
    HOUR_MS,
    hour_folder,
    video_name,
    video_tag,
)
from edgesdk.capture.recording.parameter_sets import ParameterSets
from edgesdk.capture.recording.writer import RecordingWriter, VideoFile
from edgesdk.core.ring import FrameProperties

if TYPE_CHECKING:
    from av import Packet
    from av.container import OutputContainer
    from av.video.stream import VideoStream

__all__ = ["FRAMES_FILE", "FRAME_ROW", "FramePlace", "Recorder", "hour_folder", "video_name"]

_ROW = struct.Struct("<HHQQQqqqd?")  # a FRAME_ROW after file_ms; ten times faster to pack

FILE_SECONDS = 20.0
_STEP_MAX_US = 2_000_000
_MICROSECONDS = Fraction(1, 1_000_000)
_MAX_PIXELS = 1 << 26
# One fragment per frame, flushed immediately, after a header that does not depend on the frames.
_MP4 = {
    "movflags": "frag_every_frame+empty_moov+default_base_moof+delay_moov",
    "flush_packets": "1",
    "use_editlist": "0",  # it would shift the times of a file that begins within a stream
}


@dataclass(slots=True)
class FramePlace:
    """The location of a frame: its *file* (None if not recorded) and its time in that file."""

    file: VideoFile | None
    file_us: int
    key: bool


class _Chunks(list[bytes]):
    """Collects what the muxer writes."""

    is_hevc_header = False

    def write(self, data: bytes) -> int:
        if self.is_hevc_header and b"hev1" in data:
            # Apple's players need the tag hvc1. If the muxer set it, it would also remove the
            # parameter sets from the frames, and a camera may change those within a file.
            data, self.is_hevc_header = data.replace(b"hev1", b"hvc1", 1), False
        self.append(data)
        return len(data)

    def take(self) -> bytes:
        data = b"".join(self)
        self.clear()
        return data


def _microseconds(units: int | None, base: Fraction | None) -> int | None:
    if units is None or not base:
        return None
    # Use integers: multiplying Fractions would dominate the per-packet cost.
    return (2 * units * base.numerator * 1_000_000 + base.denominator) // (2 * base.denominator)


class Recorder:
    """Records one camera's packets and indexes its frames. Not thread-safe.

    *folder* is the camera's directory. *incarnations_before* is added to the ring's epochs, as in
    results. Only :meth:`close` waits for the disk. If the disk fails, or hangs until the queue is
    full, the current file ends: :attr:`error` gives the reason, and :attr:`lost` counts the frames
    until a keyframe starts a new file. For sources that can wait, *wait* is called with a number of
    seconds while the queue is full.
    """

    def __init__(
        self,
        folder: Path,
        incarnations_before: int = 0,
        *,
        max_pixels: int = _MAX_PIXELS,
        wait: Callable[[float], None] | None = None,
    ) -> None:
        self.size = 0, 0
        """Width and height of the present file."""
        self._folder, self._before = folder, incarnations_before
        self._max_pixels, self._wait = max_pixels, wait
        self._writer = RecordingWriter()
        self._lost = 0
        self._error: str | None = None
        self._source: VideoStream | tuple[str, int, int] | None = None
        self._sets: ParameterSets | None = None
        self._version = 0  # of the sets, when the file began
        self._file: VideoFile | None = None
        self._output: OutputContainer | None = None
        self._stream: Any = None
        self._chunks = _Chunks()
        self._muxed = 0  # frames still buffered in the muxer
        self._first = False
        self._last_us = -1
        self._newest_ns = 0  # when the latest frame is shown
        self._decoded_ns = 0  # when the latest packet is decoded
        self._undated_us: int | None = None  # see _decoding_time
        self._shift_us = 0  # from the camera's clock to the file's

    @property
    def lost(self) -> int:
        """Returns how many frames should have been recorded and were not."""
        return self._lost + self._writer.lost

    @property
    def waiting(self) -> int:
        """Returns how many frames wait in memory for the disk."""
        return self._writer.waiting

    @property
    def error(self) -> str | None:
        """Returns why frames are not reaching the disk now; None if they are."""
        return self._writer.error or self._error

    def write_in_batches(self, enabled: bool) -> None:
        """Lets frames wait up to half a second for the disk, which a killed process then loses."""
        self._writer.is_lazy = enabled

    def place(
        self, packet: Packet[Any], stream: VideoStream | tuple[str, int, int], age_ns: int = 0
    ) -> None:
        """Stores a :class:`FramePlace` in *packet*, which its decoded frame inherits (``opaque``).

        Call it before decoding the packet, and :meth:`write` afterwards. *stream* is the packet's
        stream, or the codec, width and height of a standalone image. *age_ns* is how long ago it
        arrived.
        """
        while self._wait is not None and self._writer.full:
            self._wait(0.01)
        now = time.time_ns() - age_ns
        self._follow(packet, stream)
        if self._writer.full:
            self._error = "not recorded: the disk is too slow"
            self._end_file()
        else:
            if self._file is not None and self._is_over(self._file, packet, now):
                self._end_file()
            if self._file is None and packet.is_keyframe:
                self._begin_file(packet, stream, now)
        shown_us = 0 if self._file is None else self._time_in(self._file, packet, now)
        packet.opaque = FramePlace(self._file, shown_us, packet.is_keyframe)

    def write(self, packet: Packet[Any]) -> None:
        """Appends *packet*, the last one placed, to the present file; its time stamps change. Never
        raises."""
        import av

        place, file = cast("FramePlace", packet.opaque), self._file
        if file is None or self._output is None:
            self._lost += self.error is not None  # frames before the first key frame are no loss
            return
        if self._first and self._sets is not None:
            packet = av.Packet(self._sets.before(memoryview(packet)))
            packet.is_keyframe = True
        self._first = False
        try:
            packet.stream, packet.time_base = self._stream, _MICROSECONDS
            packet.dts, packet.pts = self._last_us, place.file_us
            self._output.mux_one(packet)
        except (av.error.FFmpegError, ValueError) as error:
            place.file = None
            self._lost += 1
            self._fail(error)
            return
        self._error = None
        self._muxed += 1
        if self._chunks:
            # The muxer buffers each frame until the next one determines its duration.
            self._writer.add_video(file, self._chunks.take(), self._muxed - 1)
            self._muxed = 1

    def write_image(
        self, data: bytes, codec: str, size: tuple[int, int], age_ns: int = 0
    ) -> FramePlace:
        """Appends a standalone image, such as a JPEG, of *size* (width, height).

        Returns its location, for :meth:`note`.
        """
        import av

        packet = av.Packet(data)
        packet.is_keyframe = True
        self.place(packet, (codec, *size), age_ns)
        place = cast("FramePlace", packet.opaque)
        self.write(packet)
        return place

    def taken_ns(self, place: FramePlace) -> int:
        """Returns the UTC time of the frame at *place* according to its file."""
        return time.time_ns() if place.file is None else place.file.start_ns + place.file_us * 1000

    def note(
        self,
        place: FramePlace | None,
        sequence: int,
        epoch: int,
        properties: FrameProperties,
        origin_ns: int,
    ) -> None:
        """Appends the index row of a frame that was committed to the ring. Never raises.

        *place* is its packet's ``opaque``, and *origin_ns* is as in FrameInfo.
        """
        if place is None or place.file is None:
            return
        row = _ROW.pack(
            properties.width,
            properties.height,
            place.file_us,
            self._before + epoch,
            sequence,
            properties.capture_utc_ns,
            properties.capture_mono_ns,
            origin_ns,
            properties.frame_rate,
            place.key,
        )
        self._writer.add_row(place.file, row)

    def pause(self) -> None:
        """Ends the present file, whose last frame would otherwise wait for the next one."""
        self._end_file()

    def close(self, timeout: float = 5.0) -> None:
        """Ends the present file, and waits for the disk for *timeout* seconds at most. Idempotent;
        never raises."""
        self._end_file()
        self._writer.close(timeout)

    def _follow(self, packet: Packet[Any], stream: VideoStream | tuple[str, int, int]) -> None:
        """Ends the file if *packet* belongs to a new connection or sequence."""
        if stream is not self._source and (not isinstance(stream, tuple) or stream != self._source):
            self._end_file()
            self._source, self._sets = stream, None
            if not isinstance(stream, tuple):
                self._sets = ParameterSets.from_stream(stream, self._max_pixels)
        if self._sets is not None:
            self._sets.read(memoryview(packet))

    def _is_over(self, file: VideoFile, packet: Packet[Any], now_ns: int) -> bool:
        if file.failed or not packet.is_keyframe:
            return file.failed
        changed = self._sets is not None and self._sets.version != self._version
        return changed or not 0 <= now_ns - file.start_ns < FILE_SECONDS * 1e9

    def _time_in(self, file: VideoFile, packet: Packet[Any], now_ns: int) -> int:
        """Returns when *packet* is shown in *file*, in microseconds."""
        shown_us = _microseconds(packet.pts, packet.time_base)
        decoded_us = self._decoding_time(_microseconds(packet.dts, packet.time_base), shown_us)
        step = 0 if decoded_us is None else decoded_us + self._shift_us - self._last_us
        if not 0 < step <= _STEP_MAX_US or self._last_us < 0:
            # The first, or the camera's clock stands or jumps: the time of arrival counts.
            arrived_us = (now_ns - file.start_ns) // 1000
            step = max(1, arrived_us - self._last_us)
            self._shift_us = self._last_us + step - (decoded_us or 0)
        self._last_us += step
        late = 0 if shown_us is None or decoded_us is None else max(0, shown_us - decoded_us)
        self._decoded_ns = file.start_ns + self._last_us * 1000
        self._newest_ns = max(self._newest_ns, self._decoded_ns + late * 1000)
        return self._last_us + late

    def _decoding_time(self, decoded_us: int | None, shown_us: int | None) -> int | None:
        """Returns a packet's decoding time, also for the first ones of a stream with B-frames.

        FFmpeg cannot derive theirs from RTSP or Matroska. They get consecutive microseconds until
        the stream's own times take over, which keeps their frames in the order of display.
        """
        if self._last_us < 0:
            self._undated_us = shown_us if decoded_us is None else None
        elif self._undated_us is not None:
            self._undated_us += 1
            is_near = shown_us is not None and abs(shown_us - self._undated_us) <= _STEP_MAX_US
            if not is_near or (decoded_us is not None and decoded_us > self._undated_us):
                self._undated_us = None
        return decoded_us if self._undated_us is None else self._undated_us

    def _start_time(self, key_frame: Packet[Any], now_ns: int) -> int:
        """Returns time 0 of a new file: now, or up to a second later to keep the times increasing.

        With B-frames, *key_frame* is shown some time after that. Adding this delay again for every
        file would move the recording ahead of the clock.
        """
        delay_us = 0
        if key_frame.pts is not None and key_frame.dts is not None:
            delay_us = max(
                0, _microseconds(key_frame.pts - key_frame.dts, key_frame.time_base) or 0
            )
        latest_ns = max(self._decoded_ns, self._newest_ns - delay_us * 1000)
        return latest_ns + 1_000_000 if 0 <= latest_ns - now_ns < 1_000_000_000 else now_ns

    def _begin_file(
        self, key_frame: Packet[Any], stream: VideoStream | tuple[str, int, int], now_ns: int
    ) -> None:
        import av

        if self._sets is not None:
            template = self._sets.template(memoryview(key_frame))
            if template is None:
                self._error = "not recorded: the stream has not sent its parameter sets yet"
                return
            stream, self._version = template, self._sets.version
        now_ns = self._start_time(key_frame, now_ns)
        file = VideoFile(hour_folder(self._folder, now_ns), now_ns // 1_000_000 % HOUR_MS, now_ns)
        self._file, self._newest_ns, self._last_us, self._first = file, now_ns, -1, True
        try:
            self._output = av.open(cast("Any", self._chunks), "w", format="mp4", options=_MP4)
            self._output.metadata["comment"] = video_tag(file.file_ms)
            if isinstance(stream, tuple):
                codec, width, height = stream
                self._stream = self._output.add_mux_stream(codec, width=width, height=height)
            else:
                width, height = stream.codec_context.width, stream.codec_context.height
                self._stream = self._output.add_stream_from_template(stream, opaque=True)
        except (av.error.FFmpegError, ValueError) as error:
            self._fail(error)
            return
        is_hevc = (
            not isinstance(stream, tuple) and stream.codec_context.codec.canonical_name == "hevc"
        )
        self._chunks.is_hevc_header = is_hevc
        self._stream.time_base, self.size = _MICROSECONDS, (width, height)

    def _fail(self, error: Exception) -> None:
        self._end_file()
        self._error = f"not recorded: {getattr(error, 'strerror', None) or error}"

    def _end_file(self) -> None:
        file, output, self._file, self._output = self._file, self._output, None, None
        if file is None or output is None:
            return
        import av

        try:
            output.close()
        except (av.error.FFmpegError, ValueError) as error:
            self._lost, self._muxed = self._lost + self._muxed, 0
            self._fail(error)
        self._writer.add_video(file, self._chunks.take(), self._muxed, last=True)
        self._muxed = 0
