"""Cuts an MP4 clip from a camera's recordings, by stream copy where possible."""

from __future__ import annotations

import math
import os
import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from fractions import Fraction
from pathlib import Path
from typing import Any, NamedTuple

import av
import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.readers.geometry import TAG_KEY
from edgesdk.capture.recording.files import FRAME_ROW, video_name
from edgesdk.capture.recording.lead_in import (
    has_intra_refresh,
    is_independent,
    needed_packets,
)
from edgesdk.capture.recording.links import seek_before
from edgesdk.capture.recording.stored_geometry import recorded_geometry
from edgesdk.errors import CaptureError, HistoryError, UsageError
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.marks import read_mark
from edgesdk.history.video.clip_encoder import CLOCK, ClipEncoder
from edgesdk.history.video.copied_stream import CopiedStream
from edgesdk.history.video.frame_times import FrameTimes
from edgesdk.history.video.frames import displayed_size
from edgesdk.history.video.open_gop import preceding_gop
from edgesdk.history.video.overlay import Overlay
from edgesdk.history.video.reader import open_video
from edgesdk.support.durations import format_time
from edgesdk.support.time_units import SECOND

PLAYABLE = ("h264", "hevc", "av1", "vp9")
"""The codecs that ordinary players accept in MP4."""

_GAP_US = 2_000_000
_MIN_FPS = 0.1  # a rate outside these limits is not trusted
_MAX_FPS = 1000
_USUAL_STEP_US = 100_000
_CONTEXT_NS = 60 * SECOND  # of the index around a clip, which may begin at an earlier key frame
_MP4 = {"movflags": "faststart", "video_track_timescale": str(CLOCK.denominator)}


class VideoSegment(NamedTuple):
    """Describes the part of a recorded file that a clip needs, from *first_us* up to *end_us*.

    Those are times in the file, as is *step_us*, its usual frame interval; *times* converts them to
    real time. *size* is the width and height in the index.
    """

    path: Path
    times: FrameTimes
    first_us: int
    end_us: int
    step_us: int
    size: tuple[int, int]

    @property
    def real_step_us(self) -> int:
        """Returns the usual frame interval in real time."""
        return max(1, round(self.step_us * self.times.rate))

    def is_followed_by(self, later: VideoSegment) -> bool:
        """Returns whether *later* continues this segment without a gap."""
        apart_us = later.times.shown_us(later.first_us) - self.times.shown_us(self.end_us)
        return abs(apart_us) <= max(_GAP_US, self.real_step_us)


class ClipFacts(NamedTuple):
    """Describes a written clip.

    *marks* pairs seconds in the clip with capture times in UTC milliseconds: at each segment's
    start, and wherever their difference changes.
    *reencoded* is why it is no stream copy, or empty. *gaps* counts the periods without video,
    which are left out. *damaged* names files that could not be read completely.
    """

    marks: list[tuple[float, float]]
    end_ms: float
    seconds: float
    codec: str
    reencoded: str
    gaps: int
    damaged: list[str]


def find_segments(archive: Archive, camera: str, start_ns: int, end_ns: int) -> list[VideoSegment]:
    """Returns the recorded video of *camera* in a period, in order. Raises UsageError if there is
    none."""
    if camera not in archive.cameras():
        camera_list = ", ".join(archive.cameras()) or "none"
        raise UsageError(
            f"there are no recordings of camera {camera!r}; recorded cameras: {camera_list}"
        )

    segments = []
    previous_times: FrameTimes | None = None
    for hour, rows in archive.indexes(camera, start_ns - _CONTEXT_NS, end_ns + _CONTEXT_NS):
        rows = rows[np.lexsort((rows["file_us"], rows["file_ms"]))]
        for file_rows in np.split(rows, np.flatnonzero(np.diff(rows["file_ms"])) + 1):
            frame_times = FrameTimes(file_rows)
            if previous_times is not None:
                previous_times.end_before(frame_times)
            previous_times = frame_times

            is_in_period = (file_rows["utc_ns"] >= start_ns) & (file_rows["utc_ns"] < end_ns)
            if is_in_period.any() and not _is_just_begun(hour.folder, file_rows):
                segments.append(_segment(hour.folder, file_rows[is_in_period], frame_times))

    if not segments:
        nearest = archive.nearest(camera, start_ns)
        if nearest is None:
            hint = _reason_for_no_video(archive.root / camera)
        else:
            hint = f"the nearest is at {format_time(nearest - nearest % SECOND)}"
        raise UsageError(
            f"camera {camera} has no video from {format_time(start_ns)} to "
            f"{format_time(end_ns)}: {hint}"
        )
    return sorted(segments, key=lambda segment: segment.times.captured_us(segment.first_us))


def _is_just_begun(folder: Path, file_rows: NDArray[np.void]) -> bool:
    """Returns whether the only frame of a file is still in the recorder's muxer."""
    with suppress(OSError):
        file = folder / video_name(int(file_rows[0]["file_ms"]))
        return len(file_rows) == 1 and not file.stat().st_size
    return False


def _reason_for_no_video(folder: Path) -> str:
    with suppress(HistoryError, OSError):
        mark = read_mark(folder)
        if mark is not None and mark.keep_ns:
            return (
                "its video has expired or was not recorded (synthetic scenes cannot be); "
                "see edgesdk agent --check and the node's log"
            )
    return "it has no video; set keep in its configuration to record it"


def _segment(folder: Path, rows: NDArray[np.void], frame_times: FrameTimes) -> VideoSegment:
    """Returns the segment of the index *rows*, which are of one file in an hour's *folder*."""
    first_row = rows[0]
    file_us = rows["file_us"].astype(np.int64)
    if len(rows) > 1:
        step_us = max(1, int(np.median(np.diff(file_us))))
    elif _MIN_FPS <= first_row["rate"] <= _MAX_FPS:
        step_us = int(1e6 / first_row["rate"])
    else:
        step_us = _USUAL_STEP_US

    return VideoSegment(
        path=folder / video_name(int(first_row["file_ms"])),
        times=frame_times,
        first_us=int(file_us[0]),
        end_us=int(file_us[-1]) + step_us,
        step_us=step_us,
        size=(int(first_row["width"]), int(first_row["height"])),
    )


def segment_of_clip(file: Path, marks: Sequence[tuple[float, float]]) -> VideoSegment:
    """Returns all of a clip that :func:`write_clip` wrote with these *marks*, as a part of another
    one. Raises HistoryError."""
    try:
        with open_video(file) as (video, stream):
            size = stream.codec_context.width, stream.codec_context.height
            stamps = [packet.pts for packet in video.demux(stream) if packet.pts is not None]
            file_us = np.sort([max(0, _microseconds(pts, stream.time_base)) for pts in stamps])
    except (CaptureError, av.error.FFmpegError) as error:
        raise HistoryError(f"a part of the clip cannot be read: {error}") from None
    if not len(file_us):
        raise HistoryError("a part of the clip has no frames")

    # Without its gaps, which the clip has closed up already.
    start_s, start_ms = marks[0]
    rows = np.zeros(len(file_us), FRAME_ROW)
    rows["file_us"] = file_us
    rows["utc_ns"] = 1000 * (file_us + round(start_ms * 1e3 - start_s * 1e6))
    rows["mono_ns"] = rows["utc_ns"]

    step_us = max(1, int(np.median(np.diff(file_us)))) if len(file_us) > 1 else _USUAL_STEP_US
    first_us = int(file_us[0])
    end_us = int(file_us[-1]) + step_us
    return VideoSegment(file, FrameTimes(rows), first_us, end_us, step_us, size)


def stream_format(segment: VideoSegment) -> tuple[str, int, int, bytes, str] | None:
    """Returns codec, size, parameter sets and geometry tag of *segment*; None if unreadable."""
    with suppress(CaptureError), open_video(segment.path) as (video, stream):
        context = stream.codec_context
        codec = context.codec.canonical_name
        tag = video.metadata.get(TAG_KEY, "")
        return codec, context.width, context.height, context.extradata or b"", tag
    return None


def write_clip(
    segments: Sequence[VideoSegment],
    file: Path,
    *,
    codecs: Sequence[str] = PLAYABLE,
    overlay: Callable[[int, int], Overlay] | None = None,
    preview: int = 0,
    progress: Callable[[float], None] = lambda share: None,
) -> ClipFacts:
    """Writes *segments* to *file*, with the index first and timestamps from zero.

    A stream copy begins at the preceding key frame. The video is encoded as H.264 instead if its
    format changes, if it is not among *codecs*, or to draw boxes: *overlay* returns them for a
    period in UTC nanoseconds. *preview* limits the longest side of encoded video, and trades
    quality for speed. *progress* receives the share done, and may raise to abort. Raises
    HistoryError and OSError.
    """
    av.logging.set_level(None)
    formats = {segment: stream_format(segment) for segment in segments}
    readable = [segment for segment in segments if formats[segment]]
    damaged = [str(segment.path) for segment in segments if not formats[segment]]
    distinct_formats = {video_format for video_format in formats.values() if video_format}
    if not distinct_formats:
        raise HistoryError(f"{segments[0].path} is damaged or has just been deleted")

    codec, *_ = min(distinct_formats)
    reason = ""  # for encoding
    if overlay is not None:
        reason = "to draw boxes"
    elif len(distinct_formats) > 1:
        reason = "because the camera's resolution, rotation or encoder settings change"
    elif codec not in codecs and (preview or "libx264" in av.codecs_available):
        # Without an encoder, an export is copied, since desktop players support more codecs.
        reason = f"because players do not support {codec}"
    elif preview and codec == "hevc" and has_intra_refresh(readable[0].path):
        reason = "because browsers cannot start H.265 without an intra frame"

    try:
        with av.open(str(file), "w", format="mp4", options=_MP4) as output:
            encoder = None
            if reason:
                readable = _as_displayed(readable)
                size = max((segment.size for segment in readable), key=math.prod)
                step_us = readable[0].real_step_us
                encoder = ClipEncoder(output, size, step_us, overlay, preview=preview)
            clock = _write_segments(readable, output, encoder, damaged, progress)
    except av.error.FFmpegError as error:
        if isinstance(error, OSError):
            raise
        raise HistoryError(f"the clip cannot be written: {error}") from None
    if not clock.marks:
        raise HistoryError(f"{readable[0].path} is damaged: no frame of that period can be read")

    last_mark_s, last_mark_utc_ms = clock.marks[-1]
    return ClipFacts(
        marks=clock.marks,
        end_ms=last_mark_utc_ms + clock.end_us / 1000 - last_mark_s * 1000,
        seconds=clock.end_us / 1e6,
        codec="h264" if reason else codec,
        reencoded=reason,
        gaps=clock.gaps,
        damaged=list(dict.fromkeys(damaged)),
    )


def _write_segments(
    segments: Sequence[VideoSegment],
    output: Any,
    encoder: ClipEncoder | None,
    damaged: list[str],
    progress: Callable[[float], None],
) -> _ClipClock:
    """Copies *segments* to *output*, or passes them to *encoder*. Adds bad files to *damaged*."""
    clock = _ClipClock()
    copied_stream = CopiedStream(output, CLOCK)
    for number, segment in enumerate(segments):
        progress(number / len(segments))
        with _open_video(segment, damaged) as video:
            if encoder is None:
                _copy(video, segment, copied_stream, clock, damaged)
            else:
                _encode(video, segment, encoder, clock, damaged)

    if encoder is not None:
        encoder.close()
    return clock


@contextmanager
def clip_file(target: Path, *, overwrite: bool) -> Iterator[Path]:
    """Yields a temporary name that becomes *target* if the block succeeds. Raises UsageError."""
    if target.exists() and not target.is_file():
        raise UsageError(f"{target} is not a regular file; name the clip, such as clip.mp4")
    if os.path.lexists(target) and not overwrite:
        raise UsageError(f"{target} exists; choose another name, or replace it with --force")
    temporary = target.with_name(f".{secrets.token_hex(8)}.part").absolute()
    try:
        temporary.touch(exist_ok=False)
        yield temporary
        if os.path.lexists(target) and not overwrite:
            raise UsageError(f"{target} was created by another program meanwhile, and is kept")
        temporary.replace(target)
    except OSError as error:
        raise UsageError(f"{target} cannot be written: {error.strerror}") from None
    finally:
        with suppress(OSError):
            temporary.unlink()


def _as_displayed(segments: Sequence[VideoSegment]) -> list[VideoSegment]:
    """Applies rotation and pixel aspect, which the index of an undecoded camera lacks."""
    examples = {segment.size: segment.path for segment in reversed(segments)}
    sizes = {size: displayed_size(path) or size for size, path in examples.items()}
    return [segment._replace(size=sizes[segment.size]) for segment in segments]


class _ClipClock:
    """Places segments one after another: at their real distance, or closed up after a gap."""

    def __init__(self) -> None:
        self.marks: list[tuple[float, float]] = []
        self.shift_us = 0  # from UTC to the clip's time
        self.end_us = 0
        self.gaps = 0
        self.last_tick = -(1 << 62)
        self._segment: VideoSegment | None = None

    def continues(self, segment: VideoSegment) -> bool:
        return self._segment is not None and self._segment.is_followed_by(segment)

    def begin(self, segment: VideoSegment, first_us: int) -> None:
        """Begins *segment*, whose first frame is shown at *first_us* of its file."""
        utc_us = segment.times.shown_us(first_us)
        # Arrival times jitter, and the clock may have been set back.
        if not self.continues(segment) or utc_us + self.shift_us < self.end_us:
            self.shift_us = self.end_us - utc_us
        if self._segment is not None and not self.continues(segment):
            self.gaps += 1
        self._segment = segment
        for shown_us, captured_us in segment.times.marks(first_us, segment.end_us):
            self.marks.append(((shown_us + self.shift_us) / 1e6, captured_us / 1000))

    def ticks(self, file_us: int, *, is_displayed: bool = True) -> int:
        """Converts a time in the current file to the clip's time base."""
        assert self._segment is not None
        clip_us = self._segment.times.shown_us(file_us) + self.shift_us
        if is_displayed:
            self.end_us = max(self.end_us, clip_us + self._segment.real_step_us)
        return round(clip_us * CLOCK.denominator / 1e6)


@contextmanager
def _open_video(segment: VideoSegment, damaged: list[str]) -> Iterator[Any]:
    """Yields the open file, or None if retention has just deleted it."""
    try:
        # Not open_video: an error in the block may be the output's, such as a full disk.
        video = av.open(str(segment.path))
    except (av.error.FFmpegError, OSError):
        damaged.append(str(segment.path))
        yield None
        return
    with video:
        yield video


def _microseconds(units: int, base: Fraction) -> int:
    """Converts *units* of the time *base*, rounding to the nearest in integer arithmetic."""
    return (2 * units * base.numerator * 1_000_000 + base.denominator) // (2 * base.denominator)


def _packets(
    video: Any, segment: VideoSegment, damaged: list[str], *, is_continued: bool = False
) -> Iterator[Any]:
    """Yields the packets that the frames of *segment* depend on, in decoding order. If the clip
    *is_continued*, it has those of the previous file already."""
    if video is None:
        return

    stream = video.streams.video[0]
    pending: list[Any] = []  # the packets since the last key frame that are not yielded yet
    # Half an interval: the times of other NVRs' frames are approximate.
    has_started = False
    last_us = segment.end_us - segment.step_us // 2
    seek_before(video, stream, segment.first_us)
    try:
        for packet in video.demux(stream):
            if not packet.size or packet.pts is None:
                continue
            if packet.is_corrupt:  # the end of a file that is being written, or was cut off
                return

            shown_us = _microseconds(packet.pts, stream.time_base)
            if not has_started and shown_us <= segment.first_us and is_independent(packet, stream):
                pending.clear()
            if has_started or pending or packet.is_keyframe:
                pending.append(packet)

            if segment.first_us <= shown_us <= last_us and pending:
                if not has_started and not is_continued:
                    pending = needed_packets(pending, stream, segment.path)
                # With B-frames this includes later frames, and then all frames before those.
                latest_pts = max(pending_packet.pts for pending_packet in pending)
                has_started = True
                last_us = max(last_us, _microseconds(latest_pts, stream.time_base))
                yield from pending
                pending.clear()
            elif _microseconds(packet.dts or 0, stream.time_base) > last_us:
                return
    except av.error.FFmpegError:
        damaged.append(str(segment.path))


def _copy(
    video: Any, segment: VideoSegment, stream: CopiedStream, clock: _ClipClock, damaged: list[str]
) -> None:
    first_us = None
    is_continued = clock.continues(segment)
    for packet in _packets(video, segment, damaged, is_continued=is_continued):
        source = video.streams.video[0]
        stream.begin(video, segment.path)

        shown_us = _microseconds(packet.pts, source.time_base)
        decoding_time = packet.pts if packet.dts is None else packet.dts
        if first_us is None:
            first_us = shown_us
            # In an open GOP, frames that follow the key frame are shown before it.
            clock.begin(segment, min(first_us, segment.first_us) if is_continued else first_us)
        elif shown_us < first_us and not is_continued:
            continue  # in an open GOP, it depends on frames that the clip lacks

        dts = clock.ticks(_microseconds(decoding_time, source.time_base), is_displayed=False)
        clock.last_tick = max(dts, clock.last_tick + 1)
        pts = max(clock.ticks(shown_us), clock.last_tick)
        duration = max(1, round(segment.real_step_us * CLOCK.denominator / 1e6))
        stream.write(packet, clock.last_tick, pts, duration)


def _encode(
    video: Any, segment: VideoSegment, encoder: ClipEncoder, clock: _ClipClock, damaged: list[str]
) -> None:
    has_started = False
    for frame in _frames(video, segment, damaged):
        shown_us = _microseconds(frame.pts, video.streams.video[0].time_base)
        if not segment.first_us <= shown_us <= segment.end_us - segment.step_us // 2:
            continue
        captured_us = segment.times.captured_us(shown_us)
        if not has_started:
            has_started = True
            clock.begin(segment, shown_us)
            end_us = segment.times.captured_us(segment.end_us)
            encoder.begin(segment.size, captured_us, end_us, recorded_geometry(video))
        clock.last_tick = max(clock.ticks(shown_us), clock.last_tick + 1)
        encoder.add(frame, clock.last_tick, captured_us)


def _frames(video: Any, segment: VideoSegment, damaged: list[str]) -> Iterator[Any]:
    if video is None:
        return
    context = video.streams.video[0].codec_context
    context.thread_type = "AUTO"
    context.thread_count = 2

    packets = list(_packets(video, segment, damaged))
    is_open_gop = any(packet.pts < packets[0].pts for packet in packets)
    if is_open_gop and _microseconds(packets[0].pts, packets[0].time_base) > segment.first_us:
        packets[:0] = preceding_gop(segment.path)
    for packet in (*packets, None):
        try:
            frames = context.decode(packet)
        except av.error.FFmpegError:  # noqa: PERF203
            damaged.append(str(segment.path))
        else:
            yield from (frame for frame in frames if frame.pts is not None)
