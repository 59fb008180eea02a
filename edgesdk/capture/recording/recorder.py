"""Records a camera's stream without re-encoding it.

Packets are muxed in memory, and :mod:`~edgesdk.capture.recording.writer` writes them to the files
defined in :mod:`~edgesdk.capture.recording.files`. MP4 is written in single-frame fragments, so a
killed process loses only one frame. Timestamps follow the camera's clock unless it stalls or jumps.
"""

from __future__ import annotations

import struct
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from fractions import Fraction
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias, cast

from edgesdk.capture.readers.geometry import (
    AS_STATED,
    ROTATION_KEY,
    ROTATION_TAGS,
    TAG_KEY,
    CameraGeometry,
    stated_pixel_aspect,
)
from edgesdk.capture.recording.files import (
    FRAME_ROW,
    FRAMES_FILE,
    HOUR_MS,
    hour_folder,
    video_name,
    video_tag,
)
from edgesdk.capture.recording.mounts import MountGuard
from edgesdk.capture.recording.parameter_sets import ParameterSets
from edgesdk.capture.recording.writer import RecordingWriter, VideoFile
from edgesdk.core.ring import FrameProperties
from edgesdk.support.time_units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from av import AVRational, Packet
    from av.container import OutputContainer
    from av.video.stream import VideoStream

__all__ = ["FRAMES_FILE", "FRAME_ROW", "FramePlace", "Recorder", "hour_folder", "video_name"]

_ROW = struct.Struct("<HHQQQqqqd?")  # a FRAME_ROW after file_ms; ten times faster to pack

_Format: TypeAlias = "VideoStream | tuple[str, int, int]"
"""Describes a packet: its stream, or the codec, width and height of a standalone image."""

FILE_SECONDS = 20.0
"""A file ends at the first keyframe after this time."""
# A longer step between timestamps is a jump of the camera's clock.
_STEP_MAX_US = 2_000_000
_MICROSECONDS = Fraction(1, 1_000_000)
_MAX_PIXELS = 1 << 26
_FULL_QUEUE_RETRY_S = 0.01
# One fragment per frame, flushed immediately, after a header that does not depend on the frames.
_MP4_OPTIONS = {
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


class _MuxerOutput(list[bytes]):
    """Collects what the muxer writes, as a file object."""

    awaits_hevc_header = False

    def write(self, data: bytes) -> int:
        if self.awaits_hevc_header and b"hev1" in data:
            # Apple's players need the tag hvc1. If the muxer set it, it would also remove the
            # parameter sets from the frames, and a camera may change those within a file.
            data = data.replace(b"hev1", b"hvc1", 1)
            self.awaits_hevc_header = False
        self.append(data)
        return len(data)

    def take(self) -> bytes:
        data = b"".join(self)
        self.clear()
        return data


def _microseconds(timestamp: int | None, time_base: Fraction | AVRational | None) -> int | None:
    """Converts a *timestamp* to the nearest microsecond; returns None if either is unset."""
    if timestamp is None or not time_base:
        return None
    # Use integers: multiplying Fractions would dominate the per-packet cost.
    numerator = timestamp * time_base.numerator * 1_000_000
    return (2 * numerator + time_base.denominator) // (2 * time_base.denominator)


class Recorder:
    """Records one camera's packets and indexes its frames. One thread records, and any may close.

    *folder* is the camera's directory. *incarnations_before* is added to the ring's epochs, as in
    results. Only :meth:`close` waits for the disk. If the disk fails, or hangs until the queue is
    full, the current file ends: :attr:`error` gives the reason, and :attr:`lost` counts the frames
    until a keyframe starts a new file. For sources that can wait, *wait* is called with a number of
    seconds while the queue is full. Files are tagged with *geometry* if it changes their frames.
    *rotated_by* is the clockwise degrees by which the frames were rotated before encoding.
    *mount_note* is the note of the history's :class:`~edgesdk.capture.recording.mounts.MountGuard`.
    """

    def __init__(
        self,
        folder: Path,
        incarnations_before: int = 0,
        *,
        max_pixels: int = _MAX_PIXELS,
        wait: Callable[[float], None] | None = None,
        geometry: CameraGeometry = AS_STATED,
        rotated_by: int = 0,
        mount_note: str = "",
    ) -> None:
        self.size = 0, 0
        """The width and height of the current file, with the geometry of its tag."""
        self._geometry = geometry
        self._rotation_tag = ROTATION_TAGS[geometry.rotate or rotated_by]
        self._folder = folder
        self._incarnations_before = incarnations_before
        self._max_pixels = max_pixels
        self._wait = wait
        mount = MountGuard(folder.parent, Path(mount_note)) if mount_note else None
        self._writer = RecordingWriter(mount)
        self._muxer_lock = threading.Lock()
        self._lost_frames = 0
        self._error: str | None = None

        # The input.
        self._input_format: _Format | None = None
        self._parameter_sets: ParameterSets | None = None

        # The current file.
        self._file: VideoFile | None = None
        self._file_sets_version = 0  # of the parameter sets, when the file began
        self._is_first_packet = False
        self._container: OutputContainer | None = None
        self._output_stream: Any = None
        self._muxer_output = _MuxerOutput()
        self._frames_in_muxer = 0

        # Times in microseconds count from the start of the file, and those in nanoseconds are UTC.
        self._last_decoding_us = -1  # -1 before the file's first packet
        self._last_decoding_ns = 0
        self._newest_presentation_ns = 0
        self._camera_to_file_us = 0  # the offset between the two clocks
        self._usual_step_us = 1
        self._substitute_dts_us: int | None = None  # on the camera's clock; see _decoding_time_us

    @property
    def lost(self) -> int:
        """The number of frames that should have been recorded and were not."""
        return self._lost_frames + self._writer.lost

    @property
    def written(self) -> int:
        """The number of frames that have reached the disk."""
        return self._writer.written

    @property
    def waiting(self) -> int:
        """The number of frames that wait in memory for the disk."""
        return self._writer.waiting

    @property
    def error(self) -> str | None:
        """Why frames are not reaching the disk now; None if they are."""
        return self._writer.error or self._error

    def write_in_batches(self, enabled: bool) -> None:
        """Lets frames wait up to half a second for the disk, which a killed process then loses."""
        self._writer.is_batching = enabled

    def append(self, packet: Packet[Any], stream: _Format, age_ns: int = 0) -> FramePlace:
        """Does :meth:`place` and :meth:`write` for a packet that is not decoded in between.

        Returns its location, for :meth:`note`. The packet's timestamps are overwritten.
        """
        place = self._place(packet, stream, age_ns)
        with self._muxer_lock:
            self._mux(packet, place)
        return place

    def place(self, packet: Packet[Any], stream: _Format, age_ns: int = 0) -> None:
        """Stores a :class:`FramePlace` in *packet*, which its decoded frame inherits (``opaque``).

        Call it before decoding the packet, and :meth:`write` afterwards. *stream* is the packet's
        stream, or the codec, width and height of a standalone image. *age_ns* is how long ago it
        arrived.
        """
        packet.opaque = self._place(packet, stream, age_ns)

    def _place(self, packet: Packet[Any], stream: _Format, age_ns: int) -> FramePlace:
        while self._wait is not None and self._writer.is_full:
            self._wait(_FULL_QUEUE_RETRY_S)
        with self._muxer_lock:
            return self._next_place(packet, stream, time.time_ns() - age_ns)

    def _next_place(self, packet: Packet[Any], stream: _Format, arrival_ns: int) -> FramePlace:
        self._follow_input(packet, stream)

        if self._writer.is_full:
            self._error = "not recorded: the disk is too slow"
            self._end_file()
        else:
            if self._file is not None and self._must_end(self._file, packet, arrival_ns):
                self._end_file()
            if self._file is None and packet.is_keyframe:
                self._begin_file(packet, stream, arrival_ns)

        file_us = 0 if self._file is None else self._advance_time(self._file, packet, arrival_ns)
        return FramePlace(self._file, file_us, packet.is_keyframe)

    def write(self, packet: Packet[Any]) -> None:
        """Appends *packet*, the last one placed, to the current file. Never raises.

        The packet's timestamps are overwritten.
        """
        with self._muxer_lock:
            self._mux(packet, cast("FramePlace", packet.opaque))

    def _mux(self, packet: Packet[Any], place: FramePlace) -> None:
        import av

        file = self._file
        if file is None or self._container is None:
            if self.error is not None:  # frames before the first keyframe do not count as lost
                self._lost_frames += 1
            return

        if self._is_first_packet and self._parameter_sets is not None:
            packet = av.Packet(self._parameter_sets.prepend_to(memoryview(packet)))
            packet.is_keyframe = True
        self._is_first_packet = False

        try:
            packet.stream = self._output_stream
            packet.time_base = _MICROSECONDS
            packet.dts = self._last_decoding_us
            packet.pts = place.file_us
            self._container.mux_one(packet)
        except (av.error.FFmpegError, ValueError) as error:
            place.file = None
            self._lost_frames += 1
            self._fail(error)
            return

        self._error = None
        self._frames_in_muxer += 1
        if self._muxer_output:
            # The muxer buffers each frame until the next one determines its duration.
            self._writer.add_video(file, self._muxer_output.take(), self._frames_in_muxer - 1)
            self._frames_in_muxer = 1

    def write_image(
        self, data: bytes, codec: str, size: tuple[int, int], age_ns: int = 0
    ) -> FramePlace:
        """Appends a standalone image, such as a JPEG, of *size* (width, height).

        Returns its location, for :meth:`note`.
        """
        import av

        packet = av.Packet(data)
        packet.is_keyframe = True
        return self.append(packet, (codec, *size), age_ns)

    def taken_ns(self, place: FramePlace) -> int:
        """Returns the UTC time of the frame at *place* according to its file."""
        if place.file is None:
            return time.time_ns()
        return place.file.start_ns + place.file_us * 1000

    def note(
        self,
        place: FramePlace | None,
        sequence: int,
        epoch: int,
        properties: FrameProperties,
        origin_ns: int,
    ) -> None:
        """Appends the index row of a frame that was committed to the ring. Never raises.

        *place* is that of its packet, and *origin_ns* is as in FrameInfo.
        """
        if place is None or place.file is None:
            return
        row = _ROW.pack(
            properties.width,
            properties.height,
            place.file_us,
            self._incarnations_before + epoch,
            sequence,
            properties.capture_utc_ns,
            properties.capture_mono_ns,
            origin_ns,
            properties.frame_rate,
            place.key,
        )
        self._writer.add_row(place.file, row)

    def pause(self) -> None:
        """Ends the current file, whose last frame would otherwise wait for the next one."""
        with self._muxer_lock:
            self._end_file()

    def close(self, timeout: float = 5.0) -> None:
        """Ends the current file, and waits up to *timeout* seconds for the disk.

        Idempotent; never raises.
        """
        self.pause()
        self._writer.close(timeout)

    def _follow_input(self, packet: Packet[Any], stream: _Format) -> None:
        """Reads the packet's parameter sets. Ends the file at a new connection or image format."""
        if isinstance(stream, tuple):
            is_new_input = stream != self._input_format
        else:
            is_new_input = stream is not self._input_format

        if is_new_input:
            self._end_file()
            self._input_format = stream
            self._parameter_sets = None
            if not isinstance(stream, tuple):
                self._parameter_sets = ParameterSets.from_stream(stream, self._max_pixels)

        if self._parameter_sets is not None:
            self._parameter_sets.read(memoryview(packet))

    def _must_end(self, file: VideoFile, packet: Packet[Any], arrival_ns: int) -> bool:
        """Returns whether *file* must end before *packet*."""
        if file.failed or not packet.is_keyframe:
            return file.failed

        sets = self._parameter_sets
        has_new_sets = sets is not None and sets.version != self._file_sets_version
        duration_ns = arrival_ns - file.start_ns  # negative if the clock was set back
        return has_new_sets or not 0 <= duration_ns < FILE_SECONDS * 1e9

    def _advance_time(self, file: VideoFile, packet: Packet[Any], arrival_ns: int) -> int:
        """Advances the decoding time to *packet*, and returns its presentation time in *file*."""
        pts_us = _microseconds(packet.pts, packet.time_base)
        dts_us = self._decoding_time_us(_microseconds(packet.dts, packet.time_base), pts_us)

        step_us = 0
        if dts_us is not None:
            step_us = dts_us + self._camera_to_file_us - self._last_decoding_us
        if not 0 < step_us <= _STEP_MAX_US or self._last_decoding_us < 0:
            # The camera's clock has stopped or jumped, or the file begins: use the arrival time.
            arrival_us = (arrival_ns - file.start_ns) // 1000
            # A file that is read fast is ahead of that time, and a replay needs its frames apart.
            is_read_fast = self._wait is not None and self._last_decoding_us >= 0
            min_step_us = self._usual_step_us if is_read_fast else 1
            step_us = max(min_step_us, arrival_us - self._last_decoding_us)
            self._camera_to_file_us = self._last_decoding_us + step_us - (dts_us or 0)
        else:
            self._usual_step_us = step_us
        self._last_decoding_us += step_us

        reorder_delay_us = 0
        if pts_us is not None and dts_us is not None:
            reorder_delay_us = max(0, pts_us - dts_us)
        self._last_decoding_ns = file.start_ns + self._last_decoding_us * 1000
        presentation_ns = self._last_decoding_ns + reorder_delay_us * 1000
        self._newest_presentation_ns = max(self._newest_presentation_ns, presentation_ns)
        return self._last_decoding_us + reorder_delay_us

    def _decoding_time_us(self, dts_us: int | None, pts_us: int | None) -> int | None:
        """Returns a packet's decoding time, also for the first ones of a stream with B-frames.

        FFmpeg cannot derive theirs from RTSP or Matroska. They get consecutive microseconds until
        the stream's own times take over, which keeps their frames in the order of display.
        """
        if self._last_decoding_us < 0:  # the file's first packet
            self._substitute_dts_us = pts_us if dts_us is None else None
        elif self._substitute_dts_us is not None:
            self._substitute_dts_us += 1
            is_near = pts_us is not None and abs(pts_us - self._substitute_dts_us) <= _STEP_MAX_US
            has_own_dts = dts_us is not None and dts_us > self._substitute_dts_us
            if not is_near or has_own_dts:
                self._substitute_dts_us = None
        return dts_us if self._substitute_dts_us is None else self._substitute_dts_us

    def _file_start_ns(self, keyframe: Packet[Any], arrival_ns: int) -> int:
        """Returns time 0 of a new file: *arrival_ns*, or up to a second later to keep the times
        increasing.

        With B-frames, *keyframe* is shown some time after that. Adding this delay again for every
        file would move the recording ahead of the clock.
        """
        reorder_delay_us = 0
        if keyframe.pts is not None and keyframe.dts is not None:
            difference_us = _microseconds(keyframe.pts - keyframe.dts, keyframe.time_base)
            reorder_delay_us = max(0, difference_us or 0)

        previous_end_ns = max(
            self._last_decoding_ns, self._newest_presentation_ns - reorder_delay_us * 1000
        )
        if 0 <= previous_end_ns - arrival_ns < SECOND:
            return previous_end_ns + MILLISECOND
        return arrival_ns

    def _begin_file(self, keyframe: Packet[Any], stream: _Format, arrival_ns: int) -> None:
        if self._parameter_sets is not None:
            template = self._parameter_sets.template(memoryview(keyframe))
            if template is None:
                self._error = "not recorded: the stream has not sent its parameter sets yet"
                return
            stream = template
            self._file_sets_version = self._parameter_sets.version

        start_ns = self._file_start_ns(keyframe, arrival_ns)
        file_ms = start_ns // MILLISECOND % HOUR_MS
        self._file = VideoFile(hour_folder(self._folder, start_ns), file_ms, start_ns)
        self._newest_presentation_ns = start_ns
        self._last_decoding_us = -1
        self._is_first_packet = True
        self._open_muxer(stream, file_ms)

    def _open_muxer(self, stream: _Format, file_ms: int) -> None:
        """Opens the muxer of the current file, or ends the file if that fails."""
        import av

        try:
            file_object = cast("Any", self._muxer_output)
            self._container = av.open(file_object, "w", format="mp4", options=_MP4_OPTIONS)
            self._container.metadata["comment"] = video_tag(file_ms)
            self._container.metadata[ROTATION_KEY] = self._rotation_tag
            if isinstance(stream, tuple):
                codec, width, height = stream
                self._output_stream = self._container.add_mux_stream(
                    codec, width=width, height=height
                )
            else:
                width = stream.codec_context.width
                height = stream.codec_context.height
                self._output_stream = self._container.add_stream_from_template(stream, opaque=True)
        except av.error.FFmpegError as error:
            self._fail(error)
            return
        except ValueError as error:  # MP4 cannot hold this codec
            self._fail(ValueError(f"{error}; use H.264, H.265 or MJPEG, or remove keep"))
            return

        self._muxer_output.awaits_hevc_header = (
            not isinstance(stream, tuple) and stream.codec_context.codec.canonical_name == "hevc"
        )
        self._output_stream.time_base = _MICROSECONDS

        pixel_aspect = 0.0 if isinstance(stream, tuple) else stated_pixel_aspect(stream)
        geometry = self._geometry.resolved(width, height, pixel_aspect)
        if geometry != AS_STATED:
            self._container.metadata[TAG_KEY] = geometry.tag
            width = geometry.scaled_width(width, height, pixel_aspect)
        self.size = (height, width) if geometry.rotate in (90, 270) else (width, height)

    def _fail(self, error: Exception) -> None:
        self._end_file()
        self._error = f"not recorded: {getattr(error, 'strerror', None) or error}"

    def _end_file(self) -> None:
        file, self._file = self._file, None
        container, self._container = self._container, None
        if file is None or container is None:
            return
        import av

        try:
            container.close()
        except (av.error.FFmpegError, ValueError) as error:
            self._lost_frames += self._frames_in_muxer
            self._frames_in_muxer = 0
            self._fail(error)

        self._writer.add_video(file, self._muxer_output.take(), self._frames_in_muxer, last=True)
        self._frames_in_muxer = 0
