"""Answers a search from the unread end of result files, without summarising whole hours."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress

from edgesdk.history.events.cache import ResultFiles
from edgesdk.history.events.result_columns import ResultLine, columns_of, decode_lines
from edgesdk.history.events.summary import HIDDEN_FRAMES, HIDDEN_US, StoredEvent, summarise

_BLOCK_BYTES, _MOST_BYTES = 32 << 10, 4 << 20
_SCAN_BYTES = 1 << 20
_UNESCAPED = re.compile(r"[a-z0-9 _-]+")


def newest_us(files: ResultFiles) -> int:
    """Returns the capture time of the newest JSON line of *files*; 0 if there is none."""
    with suppress(OSError):
        for block in _blocks_backwards(files):
            if block:
                return max(result.captured.utc_ns for result in block) // 1000
    return 0


def events_since(hours: Sequence[ResultFiles], since_us: int) -> list[StoredEvent] | None:
    """Returns the events that begin from *since_us* on in an application's *hours*, which are
    consecutive and newest first. Returns None if that needs packed results, or too many lines.
    """
    results: list[ResultLine] = []
    # Enough earlier frames to recognise the tracks that only continue.
    earlier, before_ns = 0, (since_us - HIDDEN_US) * 1000
    try:
        for files in hours:
            if files.packed:
                return None
            for number, block in enumerate(_blocks_backwards(files)):
                if number * _BLOCK_BYTES > _MOST_BYTES:
                    return None
                results += block
                earlier += sum(one.captured.utc_ns < before_ns for one in block if one.outputs)
                if earlier > HIDDEN_FRAMES:
                    break
            if earlier > HIDDEN_FRAMES:
                break
    except OSError:  # packed or deleted meanwhile
        return None
    return [one for one in summarise(columns_of(results)).events if one.start_us >= since_us]


def may_mention(files: ResultFiles, offset: int, label: str) -> bool:
    """Returns False if the JSON lines of *files* certainly lack the case-folded *label* from byte
    *offset* on. This is far quicker than decoding them."""
    if not _UNESCAPED.fullmatch(label):
        return True
    wanted = f'"{label}"'.encode()
    with suppress(OSError), open(files.path(".jsonl"), "rb") as stream:
        starts = range(offset, files.lines, _SCAN_BYTES)
        parts = (os.pread(stream.fileno(), _SCAN_BYTES + len(wanted), at) for at in starts)
        return any(wanted in part.lower() for part in parts)
    return True


def _blocks_backwards(files: ResultFiles) -> Iterator[list[ResultLine]]:
    with open(files.path(".jsonl"), "rb") as stream:
        rest = b""
        for end in range(files.lines, 0, -_BLOCK_BYTES):
            start = stream.seek(max(0, end - _BLOCK_BYTES))
            lines = (stream.read(end - start) + rest).split(b"\n")
            rest = lines.pop(0)[:_MOST_BYTES] if start else b""
            yield list(decode_lines(lines))
