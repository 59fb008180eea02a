"""Determines when the segments of a MediaMTX recording begin.

MediaMTX names a segment by its own local time, which is UTC in its container image and need not be
this machine's. The formats are those of ``internal/recordstore`` in MediaMTX 1.20.
"""

from __future__ import annotations

import os
import re
import struct
from collections.abc import Sequence
from datetime import datetime, timezone
from pathlib import Path
from typing import NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from edgesdk.errors import CaptureError, UsageError
from edgesdk.history.video.reader import open_video
from edgesdk.support.time_units import SECOND

__all__ = ["MAX_OFFSET_NS", "ZONE_VARIABLE", "Segment", "parse_name", "start_times"]

ZONE_VARIABLE = "EDGESDK_RECORDINGS_TZ"
MAX_OFFSET_NS = 14 * 3600 * SECOND
"""The largest difference between a time zone and UTC."""

_ZONE_STEP_NS = 900 * SECOND
_TOLERANCE_NS = 60 * SECOND
_NAME = re.compile(
    r"(?P<camera>.+?)[/_-](?:(?P<unix>\d{10})|(?P<date>\d{4}[-/]?\d\d[-/]?\d\d)[_/T-]"
    r"(?P<time>\d\d[-/:]?\d\d[-:]?\d\d))(?:[-._](?P<micro>\d{6}))?"
    r"(?:[-_ ]?(?P<zone>Z|[+-]\d{4}))?\.(?:mp4|ts)"
)
# After the box's type: version and flags, stream id, segment number, DTS, and the UTC time in ns.
_MTXI = struct.Struct(">4s4x16x8x8xq")
_HEADER_BYTES = 16 << 10


class Segment(NamedTuple):
    """One file. *named_ns* is the time in its name: UTC if *exact*, else read as if it were UTC."""

    camera: str
    path: Path
    named_ns: int
    exact: bool


def parse_name(root: Path, path: Path) -> Segment | None:
    """Returns the segment that *path*, below *root*, is named as; None for another file."""
    match = _NAME.fullmatch(str(path.relative_to(root)))
    if match is None:
        return None
    if match["unix"]:
        seconds = int(match["unix"])
    else:
        digits = re.sub(r"\D", "", match["date"] + match["time"])
        try:
            start_time = datetime.strptime(digits + (match["zone"] or "Z"), "%Y%m%d%H%M%S%z")
        except ValueError:
            return None
        seconds = int(start_time.timestamp())
    named_ns = seconds * SECOND + int(match["micro"] or 0) * 1000
    return Segment(match["camera"], path, named_ns, bool(match["unix"] or match["zone"]))


def start_times(segments: Sequence[Segment]) -> list[int]:
    """Returns the UTC start of each of *segments*, in nanoseconds.

    A name without a zone is read in the zone that ``EDGESDK_RECORDINGS_TZ`` names. Otherwise the
    zone comes from the file's header, from its modification time, or from the nearest segment that
    has either. Raises UsageError without any evidence, and for an unknown zone.
    """
    unzoned_segments = [segment for segment in segments if not segment.exact]
    zone = _stated_zone()
    known_offsets_ns = {} if zone else _evidence(unzoned_segments)
    if unzoned_segments and not known_offsets_ns and not zone:
        raise UsageError(
            f"the time zone of recordings such as {unzoned_segments[0].path} is unknown, as "
            f"happens if they are copied without their times; set {ZONE_VARIABLE} to MediaMTX's "
            "zone, such as Europe/Berlin, or UTC for its container"
        )

    def offset_ns(segment: Segment) -> int:
        if segment.exact:
            return 0
        if segment in known_offsets_ns:
            return known_offsets_ns[segment]
        if known_offsets_ns:
            nearest = min(
                known_offsets_ns, key=lambda other: abs(other.named_ns - segment.named_ns)
            )
            return known_offsets_ns[nearest]

        seconds = segment.named_ns // SECOND
        wall = datetime.fromtimestamp(seconds, timezone.utc).replace(tzinfo=zone)
        return (seconds - int(wall.timestamp())) * SECOND

    return [segment.named_ns - offset_ns(segment) for segment in segments]


def _stated_zone() -> ZoneInfo | timezone | None:
    name = os.environ.get(ZONE_VARIABLE, "").strip()
    if name.upper() in ("", "UTC"):
        return timezone.utc if name else None
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError):
        raise UsageError(
            f"{ZONE_VARIABLE} is {name!r}: expected UTC or a zone such as Europe/Berlin"
        ) from None


def _evidence(segments: Sequence[Segment]) -> dict[Segment, int]:
    """Returns the offset from UTC of those *segments* whose files show it."""
    from_headers = {}
    from_file_times = {}
    for segment in segments:
        if (offset := _zone_offset(segment, _header_ns(segment.path))) is not None:
            from_headers[segment] = offset
        elif (offset := _zone_offset(segment, _written_from_ns(segment.path))) is not None:
            from_file_times[segment] = offset
    # Copies have about one modification time, which suggests another zone for every hour. A real
    # zone has two offsets at most.
    return from_headers | (from_file_times if len(set(from_file_times.values())) <= 2 else {})


def _zone_offset(segment: Segment, start_ns: int | None) -> int | None:
    """Returns the zone offset that makes *segment* begin at about *start_ns*, if there is one."""
    if start_ns is None:
        return None
    difference = segment.named_ns - start_ns
    offset = round(difference / _ZONE_STEP_NS) * _ZONE_STEP_NS
    fits = abs(offset) <= MAX_OFFSET_NS and abs(difference - offset) <= _TOLERANCE_NS
    return offset if fits else None


def _header_ns(path: Path) -> int | None:
    """Returns the start time in the ``mtxi`` box, which MediaMTX has written since October 2025."""
    try:
        with path.open("rb") as file:
            header = file.read(_HEADER_BYTES)
    except OSError:
        return None
    offset = header.find(b"mtxi")
    if not 0 <= offset <= len(header) - _MTXI.size:
        return None
    _, start_ns = _MTXI.unpack_from(header, offset)
    return int(start_ns)


def _written_from_ns(path: Path) -> int | None:
    """Returns the file's modification time minus its duration."""
    try:
        with open_video(path) as (container, _):
            microseconds = container.duration
        return None if microseconds is None else path.stat().st_mtime_ns - microseconds * 1000
    except (CaptureError, OSError):
        return None
