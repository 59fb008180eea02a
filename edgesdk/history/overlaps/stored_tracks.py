"""Reads a bounded amount of a camera's stored tracks, and writes nothing."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path

import msgspec
import numpy as np

from edgesdk.capture.recording.files import hour_folder
from edgesdk.errors import HistoryError
from edgesdk.history.events.cache import ResultFiles, applies_to, read_header, result_files
from edgesdk.history.events.result_columns import ResultLine, decode_lines
from edgesdk.history.overlaps.messages import MAX_HOUR_BYTES, MAX_LISTED_HOURS
from edgesdk.history.overlaps.steps import TICKS_PER_S, moving_points
from edgesdk.history.store.archive import Archive
from edgesdk.support.time_units import HOUR, SECOND

_BATCH_RESULTS = 1000
_PACKED_BATCH_NS = 600 * SECOND
_LINE_BYTES_PER_TRACK = 50_000
_PACKED_BYTES_PER_TRACK = 6_000
# The lower edge of a long object's box is another point of it in each view.
_VEHICLES = frozenset({"car", "truck", "bus", "train", "boat", "airplane"})

_TrackKey = tuple[str, int, int]  # output, incarnation and track id


def traffic_by_hour(folder: Path) -> list[tuple[int, float]]:
    """Returns a camera's latest hours that may have tracks, each with an estimate of how many."""
    hours: list[tuple[int, float]] = []
    for start_ns, path in sorted(Archive(folder.parent).hour_paths(folder.name), reverse=True):
        if tracks := max(map(_estimated_tracks, result_files(path)), default=0):
            hours.append((start_ns // HOUR, tracks))
        if len(hours) == MAX_LISTED_HOURS:
            break
    return hours


def _estimated_tracks(files: ResultFiles) -> float:
    header = read_header(files)
    if header is None or header.error or not applies_to(header, files):
        packed_bytes = sum(size for _, size, _ in files.packed)
        return files.lines / _LINE_BYTES_PER_TRACK + packed_bytes / _PACKED_BYTES_PER_TRACK

    tracks = header.tracks if header.labels - _VEHICLES else 0
    return tracks + max(0, files.lines - header.read) / _LINE_BYTES_PER_TRACK


def read_points(folder: Path, hour: int) -> bytes:
    """Returns the first POINTs of a camera's *hour*. Raises EdgeError.

    They are of the one output that has the most, because several may track the same objects.
    """
    path = hour_folder(folder, hour * HOUR)
    try:
        by_application = [_points_of(files, hour * HOUR) for files in result_files(str(path))]
    except OSError as error:
        raise HistoryError(f"the results in {path} cannot be read: {error.strerror}") from None
    return max(by_application, key=len, default=b"")


def read_in_child(request: bytes) -> bytes:
    """Runs :func:`read_points` for a node, which must not load DuckDB itself."""
    folder, hour = msgspec.json.decode(request, type=tuple[str, int])
    return msgspec.json.encode(read_points(Path(folder), hour))


def _points_of(files: ResultFiles, start_ns: int) -> bytes:
    by_output: dict[str, bytearray] = defaultdict(bytearray)
    numbers: dict[_TrackKey, int] = {}
    results = _results(files, start_ns)
    while batch := list(islice(results, _BATCH_RESULTS)):
        for key, sightings in _sightings(batch, start_ns).items():
            output, _, _ = key
            number = numbers.setdefault(key, len(numbers))
            by_output[output] += moving_points(number, np.array(sightings)).tobytes()
        if any(len(points) >= MAX_HOUR_BYTES for points in by_output.values()):
            break
    return max(map(bytes, by_output.values()), key=len, default=b"")[:MAX_HOUR_BYTES]


def _results(files: ResultFiles, start_ns: int) -> Iterator[ResultLine]:
    for name, _, _ in files.packed:
        from edgesdk.history.events.packed_results import PackedResults

        packed = PackedResults(Path(files.folder, name))
        for batch_ns in range(start_ns, start_ns + HOUR, _PACKED_BATCH_NS):
            yield from packed.results(batch_ns, batch_ns + _PACKED_BATCH_NS)

    if files.lines:
        with open(files.path(".jsonl"), "rb") as lines:
            yield from decode_lines(lines)


def _sightings(results: Iterable[ResultLine], start_ns: int) -> dict[_TrackKey, list[list[float]]]:
    """Returns the rows for :func:`moving_points`, by track."""
    tracks = defaultdict(list)
    for result in results:
        if result.height <= 0:
            continue
        tick = (result.captured.utc_ns - start_ns) * TICKS_PER_S / SECOND
        for name, output in result.decoded_outputs():
            for item in output.items or ():
                if item.box and item.track_id is not None and item.label not in _VEHICLES:
                    box = [edge / result.height for edge in item.box]
                    tracks[name, result.incarnation, item.track_id].append([tick, *box])
    return tracks
