"""Reads the end of an hour's JSON lines, to answer a search before their event cache is built."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress

from msgspec.structs import replace

from edgesdk.history.events.cache import ResultFiles
from edgesdk.history.events.crossing_tracks import CrossingTracks
from edgesdk.history.events.result_columns import ResultLine, columns_of, decode_lines
from edgesdk.history.events.summary import HIDDEN_FRAMES, HIDDEN_US, StoredEvent, summarise
from edgesdk.support.time_units import MICROSECOND

_BLOCK_BYTES = 32 << 10
_MAX_TAIL_BYTES = 4 << 20
_SCAN_BYTES = 1 << 20
_UNESCAPED = re.compile(r"[a-z0-9 _-]+")  # labels that JSON writes as they are


def newest_us(files: ResultFiles) -> int:
    """Returns the capture time of the newest JSON line of *files*; 0 if there is none."""
    with suppress(OSError):
        for block in _blocks_backwards(files):
            if block:
                return max(result.captured.utc_ns for result in block) // MICROSECOND
    return 0


def events_since(hours: Sequence[ResultFiles], since_us: int) -> list[StoredEvent] | None:
    """Returns the events that begin from *since_us* on in an application's *hours*, which are
    consecutive and newest first. Returns None if that needs packed results, or too many lines.
    """
    try:
        results = _results_since(hours, (since_us - HIDDEN_US) * MICROSECOND)
    except OSError:  # packed or deleted meanwhile
        return None
    if results is None:
        return None

    events = summarise(columns_of(results)).events
    tracks = CrossingTracks(events)
    recent_events = []
    for event in events:
        if event.start_us >= since_us:
            track = tracks.track_of(event) or event
            recent_events.append(replace(event, identity=track.identity))
    return recent_events


def _results_since(hours: Sequence[ResultFiles], since_ns: int) -> list[ResultLine] | None:
    """Also returns enough earlier frames to recognise the tracks that only continue."""
    results: list[ResultLine] = []
    earlier_frames = 0
    for files in hours:
        if files.packed:
            return None
        for number, block in enumerate(_blocks_backwards(files)):
            if number * _BLOCK_BYTES > _MAX_TAIL_BYTES:
                return None

            results += block
            earlier_frames += sum(line.captured.utc_ns < since_ns for line in block if line.outputs)
            if earlier_frames > HIDDEN_FRAMES:
                return results
    return results


def may_mention(files: ResultFiles, offset: int, label: str) -> bool:
    """Returns False if the JSON lines of *files* certainly lack the case-folded *label* from byte
    *offset* on. This is far quicker than decoding them."""
    if not _UNESCAPED.fullmatch(label):
        return True

    quoted_label = f'"{label}"'.encode()
    with suppress(OSError), open(files.path(".jsonl"), "rb") as stream:
        for start in range(offset, files.lines, _SCAN_BYTES):
            # Parts overlap, so that none cuts the label in two.
            part = os.pread(stream.fileno(), _SCAN_BYTES + len(quoted_label), start)
            if quoted_label in part.lower():
                return True
        return False
    return True


def _blocks_backwards(files: ResultFiles) -> Iterator[list[ResultLine]]:
    with open(files.path(".jsonl"), "rb") as stream:
        line_end = b""  # of the line that began before the previous block
        for end in range(files.lines, 0, -_BLOCK_BYTES):
            start = stream.seek(max(0, end - _BLOCK_BYTES))
            lines = (stream.read(end - start) + line_end).split(b"\n")
            line_end = lines.pop(0)[:_MAX_TAIL_BYTES] if start else b""
            yield list(decode_lines(lines))
