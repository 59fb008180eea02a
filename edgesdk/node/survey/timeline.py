"""Finds when each file of a survey was filmed, from its name, its tags and its timestamps. Pure.

Times are nanoseconds since 1970, and texts without an offset are in the local time zone.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise, takewhile
from typing import Literal

import msgspec
from msgspec.structs import replace

from edgesdk.errors import UsageError
from edgesdk.node.survey.names import (
    chapter_of,
    doubtful_offset,
    series_of,
    times_in_names,
    wrapped_counter,
)
from edgesdk.node.survey.video_file import ProbedFile
from edgesdk.support.durations import format_seconds, format_time, parse_time
from edgesdk.support.time_units import DAY, MILLISECOND, MINUTE, SECOND

FRAME_TIME_TAG = "time of the first frame"
_APPLE_TAG = "com.apple.quicktime.creationdate"
_ANDROID_TAG = "com.android.version"
_CREATION_TAG = "creation_time"
TIME_TAGS = (_APPLE_TAG, _ANDROID_TAG, _CREATION_TAG)

TOLERANCE_NS = 2 * SECOND
"""Between the end of a file and the start of the next, whose times are in whole seconds."""

_ROUNDING_NS = 950 * MILLISECOND  # less than a lost or repeated second, by more than a frame
_ROUNDING_NEIGHBOURS = 4  # on each side of a join
_NAME_AND_TAG_NS = 5 * SECOND  # a phone takes a moment to begin and to close a file
_REPEATED_NS = 10 * SECOND  # a recorder repeats at most this much of its last file
_UNSET_CLOCK_NS = 2 * 365 * DAY
_ZONE_STEP_NS = 15 * MINUTE
_USE_TABLE = "give --start a table with each file's time"

Evidence = Literal["name", "metadata", "table", "start"]


class DatedFile(msgspec.Struct, frozen=True):
    """Holds a *file*, when its first frame was filmed, and the *evidence* for that."""

    file: ProbedFile
    start_ns: int
    evidence: Evidence

    @property
    def end_ns(self) -> int:
        return self.start_ns + self.file.duration_ns


def timeline(
    files: Sequence[ProbedFile],
    start: str | Mapping[str, str],
    now_ns: int,
    *,
    has_no_gaps: bool = False,
) -> list[DatedFile]:
    """Returns *files* in the order of their times. Raises UsageError if these are in doubt.

    *start* is ``name``, ``metadata``, each file's time by its path, or the time of the first file,
    which the others then follow in the given order. With *has_no_gaps*, the user vouches for that,
    so the times in their names, tags and timestamps are ignored.
    """
    if not isinstance(start, str):
        dated = [
            DatedFile(
                file, _parsed(start[file.path], f"the table has {file.name} at", remedy=""), "table"
            )
            for file in files
        ]
    elif start == "name":
        dated = _by_name(files)
    elif start == "metadata":
        dated = _by_metadata(files)
    else:
        start_ns = _parsed(start, "--start", now_ns, remedy="")
        _check_order(files)
        dated = _end_to_end(files, start_ns) if has_no_gaps else _in_a_row(files, start_ns)

    dated.sort(key=lambda one: one.start_ns)
    check_overlaps(dated)
    last = max(dated, key=lambda one: one.end_ns)
    if last.end_ns > now_ns + TOLERANCE_NS:
        raise UsageError(
            f"{last.file.name} would last until {format_time(last.end_ns)}, which is in the "
            "future; check --start and the time zone"
        )
    return _without_rounding(dated)


def _parsed(text: str, subject: str, now_ns: int = 0, remedy: str = f"; {_USE_TABLE}") -> int:
    try:
        time_ns = parse_time(text, now_ns)
    except ValueError as error:
        raise UsageError(f"{subject} {text!r}: {error}{remedy}") from None
    if time_ns < _UNSET_CLOCK_NS:
        raise UsageError(f"{subject} {text!r}: that clock was not set; give --start the true time")
    return time_ns


def _if_valid(text: str) -> int | None:
    """Returns the time in a name or a tag that only serves as a check; None if it is of no use."""
    try:
        return _parsed(text, "")
    except UsageError:
        return None


def _lacks_time(file: ProbedFile, place: str) -> UsageError:
    return UsageError(
        f"{file.name} has no date and time in its {place}; if the files have no gaps, give --start "
        f'the first one\'s time, such as "2027-01-03 07:00"; otherwise {_USE_TABLE}'
    )


def _named_texts(files: Sequence[ProbedFile]) -> list[str]:
    return times_in_names([file.path for file in files])


def _by_name(files: Sequence[ProbedFile]) -> list[DatedFile]:
    dated = []
    for file, text in zip(files, _named_texts(files), strict=True):
        if not text:
            raise _lacks_time(file, "name, such as 20270103_070000")
        dated.append(DatedFile(file, _parsed(text, f"the name of {file.name} has"), "name"))

    offset = doubtful_offset([file.path for file in files])
    if offset and _if_valid(_named_texts(files)[0] + offset) != dated[0].start_ns:
        raise UsageError(
            f"the time in the name of {files[0].name} may have the offset {offset} from UTC; if "
            f"so, set the camera's time_zone under [node]; otherwise {_USE_TABLE}"
        )
    return dated


def _tagged_text(file: ProbedFile) -> tuple[str, int]:
    """Returns the time in the tags of *file* or nothing, and how long after its start that is."""
    if text := file.tags.get(FRAME_TIME_TAG) or file.tags.get(_APPLE_TAG):
        return text, 0
    return file.tags.get(_CREATION_TAG, ""), file.duration_ns if _ANDROID_TAG in file.tags else 0


def _by_metadata(files: Sequence[ProbedFile]) -> list[DatedFile]:
    dated: list[DatedFile] = []
    chapters = {chapter_of(file.path): file for file in files}
    for file, named in zip(files, _named_texts(files), strict=True):
        text, delay_ns = _tagged_text(file)
        if not text:
            raise _lacks_time(file, "metadata")
        start_ns = _parsed(text, f"the metadata of {file.name} has") - delay_ns

        # The chapters of a recording may all have the time of its first.
        chapter = chapter_of(file.path)
        for number in range(1, chapter.number) if chapter else ():
            assert chapter is not None
            earlier = chapters.get(chapter._replace(number=number))
            if earlier is None:
                raise _lacks_chapter(file, number)
            if _tagged_text(earlier)[0] == text:
                start_ns += earlier.duration_ns

        named_ns = _if_valid(named)
        if named_ns is not None and abs(named_ns - start_ns) > _NAME_AND_TAG_NS:
            raise UsageError(
                f"{file.name} begins at {format_time(start_ns)} by its metadata, but at "
                f"{format_time(named_ns)} by its name; set the camera's time_zone under [node], "
                f"use --start name, or {_USE_TABLE}"
            )
        dated.append(DatedFile(file, start_ns, "metadata"))
    return dated


def _lacks_chapter(file: ProbedFile, number: int) -> UsageError:
    return UsageError(
        f"{file.name} is a later chapter of a recording whose chapter {number} is missing, so its "
        f"time is unknown; add that file, or {_USE_TABLE}"
    )


def _check_order(files: Sequence[ProbedFile]) -> None:
    if wrapped := wrapped_counter([file.path for file in files]):
        last, first = (file.name for path in wrapped for file in files if file.path == path)
        raise UsageError(
            f"the numbers may have begun again between {last} and {first}; list the files in the "
            "order of their filming"
        )
    for earlier, later in pairwise(files):
        before, after = chapter_of(earlier.path), chapter_of(later.path)
        if before and after and after[:2] == before[:2] and after.number > before.number + 1:
            raise _lacks_chapter(later, before.number + 1)


def _end_to_end(files: Sequence[ProbedFile], start_ns: int) -> list[DatedFile]:
    dated = [DatedFile(files[0], start_ns, "start")]
    for file in files[1:]:
        dated.append(DatedFile(file, dated[-1].end_ns, "start"))
    return dated


def _in_a_row(files: Sequence[ProbedFile], start_ns: int) -> list[DatedFile]:
    """Places *files* end to end, unless their own evidence contradicts that."""
    dated = [DatedFile(files[0], start_ns, "start")]
    for earlier, later in pairwise(files):
        pause_ns = _pause_by_stamps(earlier, later)
        if abs(pause_ns) > TOLERANCE_NS:
            raise _not_in_a_row(earlier, later, pause_ns, "timestamps", "name or metadata")
        dated.append(DatedFile(later, dated[-1].end_ns + pause_ns, "start"))

    named_ns = [_if_valid(text) for text in _named_texts(files)]
    named_pauses = _pauses(files, named_ns)
    for earlier, later, pause_ns in named_pauses:
        if abs(pause_ns) > TOLERANCE_NS:
            raise _not_in_a_row(
                earlier, later, pause_ns, "names", _if_right(named_ns, start_ns, "name")
            )
    if len(named_pauses) == len(files) - 1:  # an export keeps names, but not tags
        return _with_steps(files, named_ns, start_ns, "name") or dated

    tagged_ns = _tagged_starts(files)
    delay_ns = (tagged_ns[0] or 0) - start_ns
    is_confirmed = (delay_ns + _NAME_AND_TAG_NS) % _ZONE_STEP_NS <= 2 * _NAME_AND_TAG_NS
    may_be_exports = delay_ns > _ZONE_STEP_NS and not is_confirmed
    for earlier, later, pause_ns in _pauses(files, tagged_ns):
        is_overridden = pause_ns > 0 and not is_confirmed  # by the user's time; see doubts()
        is_export = may_be_exports and _is_of_one_export(earlier, pause_ns)
        if abs(pause_ns) > TOLERANCE_NS and not is_overridden and not is_export:
            other_start = _if_right(tagged_ns, start_ns, "metadata")
            raise _not_in_a_row(earlier, later, pause_ns, "metadata", other_start)
    return _with_steps(files, tagged_ns, start_ns, "metadata") or dated


def _if_right(starts_ns: Sequence[int | None], start_ns: int, evidence: Evidence) -> str:
    """Returns *evidence* if its clock agrees with the user's *start_ns*, and otherwise nothing."""
    return evidence if abs((starts_ns[0] or 0) - start_ns) < _ZONE_STEP_NS else ""


def _is_of_one_export(earlier: ProbedFile, pause_ns: int) -> bool:
    """Returns whether the next file's tag lies so far within *earlier* that no camera made both.
    They were exported in turn then, which is quicker than filming."""
    return -earlier.duration_ns <= pause_ns <= -min(_REPEATED_NS, earlier.duration_ns // 2)


def _with_steps(
    files: Sequence[ProbedFile], starts_ns: Sequence[int | None], start_ns: int, evidence: Evidence
) -> list[DatedFile]:
    """Returns *files* at their own *starts_ns*, moved to *start_ns*, if these show that the camera
    loses or repeats a second or two between its files. Otherwise it returns nothing."""
    steps_ns = [abs(pause_ns) for _, _, pause_ns in _pauses(files, starts_ns)]
    if (
        len(steps_ns) < len(files) - 1
        or not _ROUNDING_NS <= max(steps_ns, default=0) <= TOLERANCE_NS
    ):
        return []
    times_ns = [time_ns for time_ns in starts_ns if time_ns is not None]
    return [
        DatedFile(file, start_ns + time_ns - times_ns[0], evidence)
        for file, time_ns in zip(files, times_ns, strict=True)
    ]


def _pause_by_stamps(earlier: ProbedFile, later: ProbedFile) -> int:
    """Returns the time between two files if their timestamps go on, and otherwise 0."""
    if earlier.first_stamp_ns is None or later.first_stamp_ns is None:
        return 0
    advance_ns = later.first_stamp_ns - earlier.first_stamp_ns
    return advance_ns - earlier.duration_ns if advance_ns > earlier.duration_ns / 2 else 0


def _pauses(
    files: Sequence[ProbedFile], starts_ns: Sequence[int | None]
) -> list[tuple[ProbedFile, ProbedFile, int]]:
    """Returns each two neighbours that have different starts, with the time between them."""
    pauses = []
    for (earlier, earlier_ns), (later, later_ns) in pairwise(zip(files, starts_ns, strict=True)):
        if earlier_ns is not None and later_ns is not None and earlier_ns != later_ns:
            pauses.append((earlier, later, later_ns - earlier_ns - earlier.duration_ns))
    return pauses


def _tagged_starts(files: Sequence[ProbedFile]) -> list[int | None]:
    """Files that share a tag, as chapters do, follow one another."""
    starts_ns: list[int | None] = []
    for index, file in enumerate(files):
        text, delay_ns = _tagged_text(file)
        time_ns = _if_valid(text)
        if time_ns is not None and index and _tagged_text(files[index - 1])[0] == text:
            starts_ns.append((starts_ns[-1] or 0) + files[index - 1].duration_ns)
        else:
            starts_ns.append(None if time_ns is None else time_ns - delay_ns)
    return starts_ns


def doubts(dated: Sequence[DatedFile]) -> list[str]:
    """Returns a warning if files were placed end to end although their tags have a gap."""
    files = [one.file for one in dated if one.evidence == "start"]
    named_pauses = _pauses(files, [_if_valid(text) for text in _named_texts(files)])
    if len(named_pauses) == len(files) - 1:  # the names have shown that there is no gap
        return []
    for earlier, later, pause_ns in _pauses(files, _tagged_starts(files)):
        if pause_ns > TOLERANCE_NS:
            return [
                f"by their metadata, {later.name} begins {format_seconds(pause_ns / SECOND)} after "
                f"the end of {earlier.name}, but they are placed end to end; if that gap is real, "
                f"use --start metadata, or {_USE_TABLE}"
            ]
    return []


def _not_in_a_row(
    earlier: ProbedFile, later: ProbedFile, pause_ns: int, evidence: str, start: str
) -> UsageError:
    relation = "after" if pause_ns > 0 else "before"
    remedy = f"use --start {start}, or {_USE_TABLE}" if start else _USE_TABLE
    return UsageError(
        f"--start TIME places the files end to end, but by their {evidence}, {later.name} begins "
        f"{format_seconds(abs(pause_ns) / SECOND)} {relation} the end of {earlier.name}; {remedy}. "
        "If these are the times of an export, and the video has no gaps, add --no-gaps"
    )


def check_overlaps(dated: Sequence[DatedFile]) -> None:
    """Raises UsageError if two of the ordered files overlap, and may not show the same video."""
    earlier = dated[0]
    for later in dated[1:]:
        overlap_ns = earlier.end_ns - later.start_ns
        if earlier.start_ns == later.start_ns or not _is_repetition(earlier, later, overlap_ns):
            remedy = f"survey each camera by itself, leave one file out, or {_USE_TABLE}"
            if earlier.file.has_assumed_rate:
                remedy = "add the true rate to their paths, as in ?fps=30"
            raise UsageError(
                f"{later.file.name} begins at {format_time(later.start_ns)}, but "
                f"{earlier.file.name} lasts from {format_time(earlier.start_ns)} until "
                f"{format_time(earlier.end_ns)}; {remedy}"
            )
        earlier = max(earlier, later, key=lambda one: one.end_ns)


def _is_repetition(earlier: DatedFile, later: DatedFile, overlap_ns: int) -> bool:
    if overlap_ns <= TOLERANCE_NS:
        return True
    if earlier.file.has_assumed_rate:
        return False
    evidence = {earlier.evidence, later.evidence}
    is_one_series = series_of(earlier.file.path) == series_of(later.file.path)
    if evidence == {"table"} or (evidence == {"name"} and is_one_series):
        return True
    shortest_ns = min(earlier.file.duration_ns, later.file.duration_ns)
    return overlap_ns <= _REPEATED_NS and 2 * overlap_ns < shortest_ns


def _without_rounding(dated: Sequence[DatedFile]) -> list[DatedFile]:
    """Joins the files that seem to have a gap or an overlap only because times are whole seconds.

    Such errors never add up to a second over several files, unlike real gaps and overlaps.
    """
    pauses_ns = [later.start_ns - earlier.end_ns for earlier, later in pairwise(dated)]
    runs = [[(dated[0], 0)]]  # of joined files, each with its correction
    for index, later in enumerate(dated[1:]):
        if later.evidence != "start" and _is_rounding(pauses_ns, index):
            correction_ns = runs[-1][-1][1] - pauses_ns[index]
            runs[-1].append((later, min(max(correction_ns, -SECOND), SECOND)))  # clocks drift
        else:
            runs.append([(later, 0)])

    joined = []
    for run in runs:
        least_ns = min(correction_ns for _, correction_ns in run)  # the seconds were rounded down
        for one, correction_ns in run:
            joined.append(replace(one, start_ns=one.start_ns + correction_ns - least_ns))
    return joined


def _is_rounding(pauses_ns: Sequence[int], index: int) -> bool:
    def is_small(pause_ns: int) -> bool:
        return abs(pause_ns) < _ROUNDING_NS

    before = takewhile(is_small, reversed(pauses_ns[max(0, index - _ROUNDING_NEIGHBOURS) : index]))
    after = list(takewhile(is_small, pauses_ns[index : index + 1 + _ROUNDING_NEIGHBOURS]))
    sums_ns = list(accumulate([*reversed(list(before)), *after], initial=0))
    return bool(after) and max(sums_ns) - min(sums_ns) < SECOND
