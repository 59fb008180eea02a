"""Prints when the files of a survey were filmed."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from datetime import datetime, timedelta

from edgesdk.cli.display import print_table
from edgesdk.node.survey.stretches import stretches_of
from edgesdk.node.survey.time_table import COLUMNS
from edgesdk.node.survey.timeline import DatedFile
from edgesdk.support.durations import format_count, format_seconds, format_time
from edgesdk.support.records import print_line
from edgesdk.support.time_units import MINUTE, SECOND
from edgesdk.support.web.spreadsheet import csv_chunks

_MAX_SUMMARY_LINES = 12
_MIN_SHOWN_STEP_NS = SECOND // 10


def print_timeline(files: Sequence[DatedFile], *, as_csv: bool, as_json: bool) -> None:
    """Prints a row for each file on standard output. The text has one for each part of a file."""
    _print_warnings(files)
    rows = [(one.file.name, _exact(one.start_ns), _exact(one.end_ns)) for one in files]
    if as_json:
        documents = [dict(zip((*COLUMNS, "end"), row, strict=True)) for row in rows]
        print_line({"schema": 1, "command": "survey", "files": documents})
        return
    if as_csv:
        sys.stdout.buffer.writelines(csv_chunks((*COLUMNS, "end"), rows))
        return

    parts = sorted(
        (one.start_ns + start_ns, one.start_ns + end_ns, one.file.name)
        for one in files
        for start_ns, end_ns in one.file.parts
    )
    table = []
    covered_ns = parts[0][0]
    for start_ns, end_ns, name in parts:
        step_ns = start_ns - covered_ns
        remark = ""
        if step_ns >= _MIN_SHOWN_STEP_NS:
            remark = f"after a gap of {_length(step_ns)}"
        elif step_ns <= -_MIN_SHOWN_STEP_NS:
            remark = f"repeats {_length(min(covered_ns, end_ns) - start_ns)}, which count once"
        table.append((name, format_time(start_ns), format_time(end_ns), remark))
        covered_ns = max(covered_ns, end_ns)
    print_table([*COLUMNS, "end", ""], table)


def print_timeline_summary(files: Sequence[DatedFile]) -> None:
    """Prints a line for each stretch without a gap on standard error."""
    stretches = stretches_of(files)
    filmed = f"from {format_time(stretches[0].start_ns)} to {format_time(stretches[-1].end_ns)}"
    if sum(one.evidence == "start" for one in files) > 1:
        filmed += ", if they follow one another without gaps"
    lines = [f"{format_count(len(files), 'video')}, filmed {filmed}"]

    for stretch in stretches[:_MAX_SUMMARY_LINES] if len(files) + len(stretches) > 2 else ():
        names = dict.fromkeys(stretch.parts[index].video.file.name for index in (0, -1))
        length = _length(stretch.end_ns - stretch.start_ns)
        lines.append(f"  {format_time(stretch.start_ns)}, {length}: {' to '.join(names)}")
    if len(stretches) > _MAX_SUMMARY_LINES:
        lines.append(f"  and {len(stretches) - _MAX_SUMMARY_LINES} more; --timeline lists all")
    print(*lines, sep="\n", file=sys.stderr)
    _print_warnings(files)


def _print_warnings(files: Sequence[DatedFile]) -> None:
    names_by_note: dict[str, list[str]] = {}
    for one in files:
        if one.file.note:
            names_by_note.setdefault(one.file.note, []).append(one.file.name)
    for note, (name, *others) in names_by_note.items():
        more = f" and {len(others)} more" if others else ""
        print(f"warning: {name}{more}: {note}", file=sys.stderr)


def _exact(utc_ns: int) -> str:
    return datetime.fromtimestamp(utc_ns / SECOND).astimezone().isoformat(" ", "milliseconds")


def _length(duration_ns: int) -> str:
    if duration_ns < MINUTE:
        return format_seconds(duration_ns / SECOND)
    return str(timedelta(seconds=round(duration_ns / SECOND)))
