"""Divides a survey's timeline into stretches, within which tracks continue. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from edgesdk.node.survey.timeline import TOLERANCE_NS, DatedFile
from edgesdk.node.survey.video_file import ProbedFile
from edgesdk.support.time_units import HOUR, MILLISECOND


class FilePart(NamedTuple):
    """Holds the time in which the frames of a *video* are analysed, in nanoseconds since 1970."""

    video: DatedFile
    start_ns: int
    end_ns: int


class Stretch(NamedTuple):
    """Holds *parts* that follow one another, and whose frames are alike."""

    parts: list[FilePart]

    @property
    def start_ns(self) -> int:
        return self.parts[0].start_ns

    @property
    def end_ns(self) -> int:
        return self.parts[-1].end_ns

    @property
    def first_file(self) -> ProbedFile:
        return self.parts[0].video.file

    @property
    def frame_bytes(self) -> int:
        """Returns the size of a decoded frame, as I420."""
        width, height = self.first_file.options.size
        return width * height * 3 // 2

    @property
    def incarnation(self) -> int:
        """Returns a number that increases with time, and stays when other stretches are added."""
        return self.start_ns // MILLISECOND

    @property
    def hours(self) -> range:
        """Returns the start of each hour of UTC that it reaches into."""
        return range(self.start_ns // HOUR * HOUR, self.end_ns, HOUR)

    def identity_of(self, part: FilePart) -> tuple[object, ...]:
        """Returns all that the ids and the pixels of the frames of *part* depend on."""
        file = part.video.file
        content = file.digest, file.options, file.fps
        return *content, part.video.start_ns, part.start_ns, part.end_ns, self.incarnation


def stretches_of(dated: Iterable[DatedFile]) -> list[Stretch]:
    """Returns the stretches of *dated* in order. Of an overlap, they have the earlier file."""
    parts = [
        FilePart(video, video.start_ns + start_ns, video.start_ns + end_ns)
        for video in dated
        for start_ns, end_ns in video.file.parts
    ]
    stretches: list[Stretch] = []
    for part in sorted(parts, key=lambda part: part.start_ns):
        if stretches and part.end_ns <= stretches[-1].end_ns:
            continue
        if stretches and part.start_ns < stretches[-1].end_ns:
            part = part._replace(start_ns=stretches[-1].end_ns)
        if not stretches or not _continues(stretches[-1].parts[-1], part):
            stretches.append(Stretch([]))
        stretches[-1].parts.append(part)
    return stretches


def _continues(earlier: FilePart, later: FilePart) -> bool:
    before, after = earlier.video.file, later.video.file
    is_alike = (before.options.size, before.options.rotate, before.has_assumed_rate) == (
        after.options.size,
        after.options.rotate,
        after.has_assumed_rate,
    )
    # A pause within a file is a jump, during which an object may have come or gone.
    return is_alike and before is not after and later.start_ns - earlier.end_ns <= TOLERANCE_NS
