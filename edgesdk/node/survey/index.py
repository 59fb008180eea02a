"""Enters the frames of a survey into a history, whose video files are links to the user's."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from fractions import Fraction
from itertools import chain, groupby
from pathlib import Path
from typing import Any, NamedTuple

import av
import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.recording.files import FRAME_ROW, FRAMES_FILE, hour_folder, video_name
from edgesdk.capture.recording.links import OPTIONS_SUFFIX, LinkOptions
from edgesdk.errors import CaptureError
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.hour_files import clean_up_hour
from edgesdk.history.store.values import VALUES_FILE, delete_values, stored_frames
from edgesdk.node.survey.stretches import FilePart, Stretch
from edgesdk.node.survey.video_file import FileFrames, ProbedFile
from edgesdk.support.files import write_atomically
from edgesdk.support.time_units import HOUR, MICROSECOND, MILLISECOND, SECOND

# A link has about as many frames as a recorded file, so that all readers of a history handle it.
_SEGMENT_NS = 20 * SECOND
_MAX_SEGMENT_NS = 30 * SECOND


class LinkTarget(NamedTuple):
    """Holds the *path* that has the frames of a file, and the *options* for reading it."""

    path: str
    options: LinkOptions


class _Segment(NamedTuple):
    hour_ns: int
    file: ProbedFile
    rows: NDArray[np.void]


def write_index(
    archive: Archive,
    camera: str,
    stretches: Sequence[Stretch],
    target_of: Callable[[ProbedFile], LinkTarget],
) -> None:
    """Gives the hours of *camera* the frames of *stretches*, and no others. Raises OSError."""
    unused = {hour.folder for hour in archive.hours(camera)}
    segments = chain.from_iterable(map(_segments_of, stretches))
    for hour_ns, of_hour in groupby(segments, key=lambda segment: segment.hour_ns):
        folder = hour_folder(archive.root / camera, hour_ns)
        unused.discard(folder)
        _write_hour(folder, list(of_hour), target_of)
    for folder in unused:
        _write_hour(folder, [], target_of)
        clean_up_hour(folder)


def _segments_of(stretch: Stretch) -> Iterator[_Segment]:
    for video, parts in groupby(stretch.parts, key=lambda part: part.video):
        frames = video.file.frames
        for part in parts:
            rows = _rows_of(part, frames)
            rows["incarnation"] = stretch.incarnation
            rows["origin_ns"] = stretch.start_ns
            while len(rows):
                segment, rows = np.split(rows, [_segment_length(rows)])
                first_ns = int(segment["utc_ns"][0])
                segment["file_ms"] = first_ns % HOUR // MILLISECOND
                yield _Segment(first_ns // HOUR * HOUR, video.file, segment)


def _rows_of(part: FilePart, frames: FileFrames) -> NDArray[np.void]:
    # Results and their packed form have microseconds.
    times_ns = (part.video.start_ns + frames.times_ns) // MICROSECOND * MICROSECOND
    bounds_ns = part.start_ns // MICROSECOND * MICROSECOND, part.end_ns // MICROSECOND * MICROSECOND
    selected = slice(*np.searchsorted(times_ns, bounds_ns))

    rows = np.zeros(len(times_ns[selected]), FRAME_ROW)
    rows["utc_ns"] = rows["mono_ns"] = times_ns[selected]
    rows["sequence"] = times_ns[selected] // MICROSECOND  # the same whenever it is indexed
    rows["file_us"] = frames.file_us[selected]
    rows["key"] = frames.is_key[selected]
    rows["width"], rows["height"] = part.video.file.options.size
    rows["rate"] = part.video.file.fps
    return rows


def _segment_length(rows: NDArray[np.void]) -> int:
    """Returns how many of *rows* share a link. It ends with its hour, and else at a keyframe."""
    first_ns = int(rows["utc_ns"][0])
    latest_ns = min(first_ns + _MAX_SEGMENT_NS, first_ns // HOUR * HOUR + HOUR)
    nearby = rows[: 1 + int(rows["rate"][0] * 4 * _MAX_SEGMENT_NS / SECOND)]
    is_due = nearby["key"] & (nearby["utc_ns"] >= first_ns + _SEGMENT_NS)
    ends = np.flatnonzero(is_due | (nearby["utc_ns"] >= latest_ns))
    return int(ends[0]) if len(ends) else len(nearby)


def _write_hour(
    folder: Path, segments: Sequence[_Segment], target_of: Callable[[ProbedFile], LinkTarget]
) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    unused = {link for link in folder.glob("*.mp4") if link.is_symlink()}
    for segment in segments:
        link = folder / video_name(int(segment.rows["file_ms"][0]))
        target = target_of(segment.file)
        _write_if_changed(link.with_suffix(OPTIONS_SUFFIX), msgspec.json.encode(target.options))
        if link not in unused or os.readlink(link) != target.path:
            link.unlink(missing_ok=True)
            link.symlink_to(target.path)
        unused.discard(link)

    for link in unused:
        link.with_suffix(OPTIONS_SUFFIX).unlink(missing_ok=True)
        link.unlink()
    if segments:
        _write_if_changed(folder / FRAMES_FILE, b"".join(one.rows.tobytes() for one in segments))
    else:
        for file in (folder / FRAMES_FILE, *folder.glob(f"{VALUES_FILE}*")):
            file.unlink(missing_ok=True)


def _write_if_changed(file: Path, data: bytes) -> None:
    with suppress(FileNotFoundError):
        if file.read_bytes() == data:
            return
    write_atomically(file, data)


def forget_values(camera: Path, parts: Sequence[FilePart]) -> None:
    """Deletes the model outputs of *parts*, since other frames may get their times.

    Raises HistoryError.
    """
    spans_by_hour: dict[int, list[range]] = {}
    for part in parts:
        for hour_ns in Stretch([part]).hours:
            span = range(part.start_ns // MICROSECOND, part.end_ns // MICROSECOND)
            spans_by_hour.setdefault(hour_ns, []).append(span)

    for hour_ns, spans in spans_by_hour.items():
        file = hour_folder(camera, hour_ns) / VALUES_FILE
        if file.exists():
            frames, _ = stored_frames(file)
            delete_values(file, [one for one in frames if any(one[1] in span for span in spans)])


def copy_with_times(file: ProbedFile, copy: Path) -> None:
    """Writes the packets of a *file* without usable timestamps to the MP4 file *copy*, at the times
    that its index has. Raises CaptureError and OSError."""
    file_us = file.frames.file_us.tolist()
    unfinished = copy.with_suffix(".part")
    copy.parent.mkdir(exist_ok=True)
    options = {"video_track_timescale": "1000000", "strict": "experimental"}
    try:
        positions = _display_positions(file, len(file_us))
        delay = max(index - position for index, position in enumerate(positions))
        step_us = round(1e6 / file.fps)
        with av.open(f"file:{file.path}") as video, av.open(unfinished, "w", "mp4", options) as out:
            stream = out.add_stream_from_template(video.streams.video[0], opaque=True)
            stream.time_base = Fraction(1, 1_000_000)
            for index, packet in zip(range(len(file_us)), _frame_packets(video), strict=False):
                packet.stream = stream
                packet.time_base = Fraction(1, 1_000_000)
                packet.pts = file_us[positions[index]]
                packet.dts = file_us[index - delay] if index >= delay else (index - delay) * step_us
                packet.duration = step_us
                out.mux_one(packet)
    except (av.error.FFmpegError, ValueError) as error:
        unfinished.unlink(missing_ok=True)
        raise CaptureError(
            f"{file.name} cannot be copied for the study's pages: {error}; convert it to MP4"
        ) from None
    unfinished.replace(copy)


def _frame_packets(video: Any) -> Iterator[Any]:
    """Yields the packets from the first keyframe on."""
    has_begun = False
    for packet in video.demux(video.streams.video[0]):
        has_begun |= packet.is_keyframe
        if has_begun and packet.size and not packet.is_discard:
            yield packet


def _display_positions(file: ProbedFile, count: int) -> list[int]:
    """Returns where each packet's frame is displayed. With B-frames, only a decoder knows that."""
    shown: list[int] = []
    with av.open(f"file:{file.path}") as video:
        decoder = video.streams.video[0].codec_context
        if not decoder.has_b_frames:
            return list(range(count))
        decoder.thread_type = "AUTO"
        decoder.options = {"skip_loop_filter": "all"}
        for index, packet in zip(range(count), _frame_packets(video), strict=False):
            packet.pts = index
            with suppress(av.error.InvalidDataError):
                shown += [frame.pts or 0 for frame in decoder.decode(packet)]
        shown += [frame.pts or 0 for frame in decoder.decode(None)]

    # A damaged packet gives no frame, and stays where it is.
    positions = list(range(count))
    for position, index in zip(sorted(shown), shown, strict=True):
        positions[index] = position
    return positions
