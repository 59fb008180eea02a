"""Finds the videos of a survey, and when each was filmed. Times are nanoseconds since 1970."""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Sequence
from contextlib import closing, suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from av.error import FFmpegError
from msgspec.structs import replace

from edgesdk.capture.frames import DEFAULT_FPS
from edgesdk.capture.readers.ffmpeg import FFmpegReader
from edgesdk.capture.readers.ffmpeg_open import open_container
from edgesdk.capture.source import Kind, Source, has_raw_suffix, parse_source
from edgesdk.errors import CaptureError, UsageError
from edgesdk.node.loop.sources import is_video, natural_order
from edgesdk.support.durations import format_time, parse_time
from edgesdk.support.time_units import DAY, SECOND

OWN_TIMES = ("name", "metadata")
"""The values of ``--start`` with which each file states its own time."""
TOLERANCE_NS = 2 * SECOND
"""Between the end of a file and the start of the next, whose times are in whole seconds."""

_UNSET_CLOCK_NS = 2 * 365 * DAY
_TIME_IN_NAME = re.compile(
    r"(?<!\d)(20\d\d)[-_.]?(\d\d)[-_.]?(\d\d)[-_T ]?(\d\d)[-_.:]?(\d\d)[-_.:]?(\d\d)"
    r"(?:\d{3})?(?!\d)(Z\b)?"
)


class SurveyVideo(NamedTuple):
    """Holds a file with the options for reading it, its times, and its frames per second."""

    source: Source
    start_ns: int
    end_ns: int
    fps: float

    @property
    def options(self) -> str:
        """Returns the options that correct its frames, as in a URI."""
        rotate, aspect = self.source.geometry
        return f"rotate={rotate}&aspect={aspect}"


def find_videos(arguments: Sequence[str], camera: Source | None) -> list[Source]:
    """Returns each video of the files, folders and wildcards in *arguments* once, in natural order.

    They have the rotation and aspect of *camera*, unless an argument has its own. Raises EdgeError.
    """
    found: dict[str, Source] = {}
    for argument in arguments:
        source = Source(kind=Kind.FILE, location=argument, redacted=argument)
        if not os.path.exists(argument):
            source = parse_source(argument)
        if source.kind is not Kind.FILE or source.loop:
            raise UsageError(f"{source.redacted}: expected a video file or a folder, without loop")
        if camera is not None:
            rotate = camera.rotate if source.rotate is None else source.rotate
            source = replace(source, rotate=rotate, aspect=source.aspect or camera.aspect)

        paths = _paths_at(os.path.expanduser(source.location))
        if not paths:
            raise CaptureError(
                f"{source.redacted}: no video is there; expected files such as .mp4, or "
                "'FOLDER/**' for subfolders"
            )
        for path in paths:
            found[os.path.realpath(path)] = replace(source, location=path, redacted=path)
    return sorted(found.values(), key=lambda source: natural_order(Path(source.location)))


def _paths_at(location: str) -> list[str]:
    if os.path.isfile(location):
        return [location]
    pattern = os.path.join(glob.escape(location), "*") if os.path.isdir(location) else location
    paths = glob.glob(pattern, recursive=True)
    return [path for path in paths if is_video(path) and os.path.isfile(path)]


def dated_videos(sources: Sequence[Source], start: str, now_ns: int) -> list[SurveyVideo]:
    """Returns *sources* in the order of their times. Raises EdgeError.

    *start* is one of :data:`OWN_TIMES`, or the time of the first, which the others then follow.
    """
    videos: list[SurveyVideo] = []
    for source in sources:
        duration_ns, fps, creation_time = _probe(source)
        if start in OWN_TIMES:
            start_ns = _own_start(source.location, start, creation_time, now_ns)
        elif videos:
            start_ns = videos[-1].end_ns
        else:
            start_ns = _parsed_time(start, now_ns, "--start")
        videos.append(SurveyVideo(source, start_ns, start_ns + duration_ns, fps))
    videos.sort(key=lambda video: video.start_ns)

    for earlier, later in pairwise(videos):
        overlap_ns = earlier.end_ns - later.start_ns
        if overlap_ns > TOLERANCE_NS or earlier.start_ns == later.start_ns:
            raise UsageError(
                f"{later.source.location} begins at {format_time(later.start_ns)}, but "
                f"{earlier.source.location} lasts until {format_time(earlier.end_ns)}; leave one "
                "out, or give --start the first file's time if they follow one another"
            )
    last = videos[-1]
    if last.end_ns > now_ns + TOLERANCE_NS:
        raise UsageError(
            f"{last.source.location} would last until {format_time(last.end_ns)}, which is in the "
            "future; check --start and the time zone"
        )
    return videos


def _probe(source: Source) -> tuple[int, float, str]:
    """Returns a video's duration, its frame rate, and its container's creation time or ""."""
    with closing(FFmpegReader(source, qp=False)) as reader:
        frame = next(iter(reader), None)
        has_own_rate = reader.raw_rate is not None
    if frame is None:
        raise CaptureError(f"{source.location}: no frame can be decoded; leave this file out")
    fps = frame.frame_rate or DEFAULT_FPS
    counts_frames = bool(source.fps) or has_own_rate or has_raw_suffix(source.location)

    with open_container(source) as container:
        stream = container.streams.best("video")
        assert stream is not None
        # A container's own duration may be that of the sound, or the time of its end.
        if stream.duration and stream.time_base and not counts_frames:
            duration_ns = round(stream.duration * stream.time_base * SECOND)
        else:
            times: list[int | None] = []
            with suppress(FFmpegError):  # the analysis reports a damaged end
                times += (packet.pts for packet in container.demux(stream) if packet.size)
            known = [time for time in times if time is not None]
            seconds = len(times) / fps
            if known and stream.time_base and not counts_frames:
                seconds = float((max(known) - min(known)) * stream.time_base) + 1 / fps
            duration_ns = round(seconds * SECOND)
        return duration_ns, fps, container.metadata.get("creation_time", "")


def _own_start(path: str, kind: str, creation_time: str, now_ns: int) -> int:
    text = creation_time
    if kind == "name":
        match = _TIME_IN_NAME.search(Path(path).name)
        text = match.expand(r"\1-\2-\3 \4:\5:\6\7") if match else ""
        if text and Path(path).name.startswith("PXL_"):  # Pixel phones name their files in UTC
            text = text.removesuffix("Z") + "Z"
    if not text:
        example = ", such as 20270103_070000" if kind == "name" else ""
        raise UsageError(
            f"{path} has no date and time in its {kind}{example}; give --start the first file's "
            'time, such as "2027-01-03 07:00"'
        )
    return _parsed_time(text, now_ns, f"the {kind} of {path} has")


def _parsed_time(text: str, now_ns: int, subject: str) -> int:
    try:
        time_ns = parse_time(text, now_ns)
    except ValueError as error:
        raise UsageError(f"{subject} {text!r}: {error}") from None
    if time_ns < _UNSET_CLOCK_NS:
        raise UsageError(f"{subject} {text!r}: that clock was not set; give --start the true time")
    return time_ns


def without_gaps(videos: Sequence[SurveyVideo]) -> list[list[SurveyVideo]]:
    """Divides *videos* into the stretches that can be played as one."""
    stretches = [[videos[0]]]
    for earlier, later in pairwise(videos):
        is_alike = (earlier.options, earlier.source.fps) == (later.options, later.source.fps)
        is_listable = is_video(earlier.source.location) and is_video(later.source.location)
        if not is_alike or not is_listable or later.start_ns - earlier.end_ns > TOLERANCE_NS:
            stretches.append([])
        stretches[-1].append(later)
    return stretches
