"""Estimates when the frames of a live HLS stream were captured, and when to play them. Pure.

A segment is published only once it is complete, so its frames are seconds old when they arrive.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple

from edgesdk.support.time_units import SECOND

__all__ = ["HlsSegment", "Playout", "SegmentTimes", "parse_segments"]

_DURATION = re.compile(r"#EXTINF:\s*(\d{1,5}(?:\.\d+)?)")
_DATE = re.compile(r"#EXT-X-PROGRAM-DATE-TIME:\s*([-\d]+T[:\d]+)(\.\d+)?(Z|[+-]\d\d:?\d\d)")
_BYTE_RANGE = re.compile(r"#EXT-X-BYTERANGE:\s*(\d{1,18})(?:@(\d{1,18}))?")
_MAX_SEGMENTS = 1000
# How long a server may take to publish a segment that has ended.
_PUBLISHING_NS = SECOND
# A frame waits for the end of its segment, for the next reload of the playlist, and for the server.
_MAX_DELAY_SEGMENTS = 2
_SERVER_DELAY_NS = 2 * SECOND
# The delay shrinks by this share of the time played, so that one late segment has no lasting cost.
_CATCH_UP_SHARE = 0.05


class HlsSegment(NamedTuple):
    """Describes a media segment. *location* is its URL and the offset of its first byte. *date_ns*
    is its start in UTC by the server's clock, or None."""

    location: tuple[str, int]
    duration_ns: int
    date_ns: int | None


def parse_segments(playlist: str) -> list[HlsSegment]:
    """Returns the newest segments of a media playlist, oldest first."""
    segments: list[HlsSegment] = []
    duration_ns: int | None = None
    date_ns: int | None = None
    offset = 0
    next_offset = 0
    for line in playlist.splitlines():
        if match := _DURATION.match(line):
            duration_ns = round(float(match[1]) * SECOND)
        elif match := _DATE.match(line):
            date_ns = _parse_date(match)
        elif match := _BYTE_RANGE.match(line):
            offset = int(match[2] or next_offset)
            next_offset = offset + int(match[1])
        elif line.strip() and not line.startswith("#") and duration_ns is not None:
            segments.append(HlsSegment((line.strip(), offset), duration_ns, date_ns))
            if date_ns is not None:
                date_ns += duration_ns
            duration_ns = None
            offset = 0
    return segments[-_MAX_SEGMENTS:]


def _parse_date(match: re.Match[str]) -> int | None:
    date_and_time, fraction, zone = match.groups()
    with suppress(ValueError):
        seconds = datetime.strptime(date_and_time + zone, "%Y-%m-%dT%H:%M:%S%z").timestamp()
        return round((seconds + float(fraction or 0)) * SECOND)
    return None


class SegmentTimes:
    """Estimates when each segment of one media playlist began, on CLOCK_MONOTONIC.

    The newest segment ended before the playlist was fetched, and at most one segment earlier.
    Within these bounds, the estimate follows the server's dates, or else the earlier playlists.
    """

    def __init__(self) -> None:
        self.spans_ns: dict[tuple[str, int], tuple[int, int]] = {}
        """The start and duration of each segment of the last playlist, by location."""

    def update(self, segments: list[HlsSegment], now_ns: int, utc_ns: int, age_ns: int = 0) -> None:
        """Takes a playlist that has just arrived, and is known to be at least *age_ns* old.

        *now_ns* and *utc_ns* are the current time on this machine's two clocks.
        """
        longest_ns = max(segment.duration_ns for segment in segments)
        earliest_end_ns = now_ns - longest_ns - _PUBLISHING_NS
        end_ns = min(now_ns - age_ns, self._known_end(segments, now_ns))

        newest = segments[-1]
        if newest.date_ns is not None:
            dated_end_ns = newest.date_ns + newest.duration_ns - utc_ns + now_ns
            if earliest_end_ns <= dated_end_ns <= now_ns:
                end_ns = dated_end_ns
        end_ns = max(earliest_end_ns, end_ns)

        self.spans_ns = {}
        for segment in reversed(segments):
            end_ns -= segment.duration_ns
            self.spans_ns[segment.location] = end_ns, segment.duration_ns

    def _known_end(self, segments: list[HlsSegment], default_ns: int) -> int:
        """Returns when *segments* end according to the previous playlist, if the two overlap."""
        remaining_ns = 0
        for segment in reversed(segments):
            remaining_ns += segment.duration_ns
            if segment.location in self.spans_ns:
                start_ns, _ = self.spans_ns[segment.location]
                return start_ns + remaining_ns
        return default_ns


class Playout:
    """Spreads the packets of each segment over its duration, after the shortest delay with which
    the stream does not stall."""

    def __init__(self) -> None:
        self._segment_start_ns = 0
        self._max_delay_ns = 0
        self._first_stamp_ns: int | None = None  # in the current segment
        self._captured_ns = 0  # of the last packet
        self._delay_ns = 0

    def begin_segment(self, start_ns: int, duration_ns: int) -> None:
        """Notes that the following packets belong to a segment that began at *start_ns*."""
        self._segment_start_ns = start_ns
        max_delay_ns = _MAX_DELAY_SEGMENTS * duration_ns + _SERVER_DELAY_NS
        self._max_delay_ns = max(self._max_delay_ns, max_delay_ns)
        self._first_stamp_ns = None

    def place(self, stamp_ns: int | None, now_ns: int) -> tuple[int, int]:
        """Returns the capture time and the delay of a packet that has arrived at *now_ns*."""
        if not self._max_delay_ns:  # no playlist has named a segment's duration
            return now_ns, 0
        if self._first_stamp_ns is None:
            self._first_stamp_ns = stamp_ns

        previous_ns = self._captured_ns
        captured_ns = self._segment_start_ns
        if stamp_ns is not None and self._first_stamp_ns is not None:
            offset_ns = stamp_ns - self._first_stamp_ns
            if 0 <= offset_ns <= self._max_delay_ns:
                captured_ns += offset_ns
            else:  # the timestamps have jumped
                self._first_stamp_ns = stamp_ns
        self._captured_ns = max(previous_ns, min(captured_ns, now_ns))

        needed_delay_ns = min(now_ns - self._captured_ns, self._max_delay_ns)
        catch_up_ns = round(_CATCH_UP_SHARE * (self._captured_ns - previous_ns))
        self._delay_ns = max(needed_delay_ns, self._delay_ns - catch_up_ns)
        return self._captured_ns, self._delay_ns
