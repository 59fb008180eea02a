"""Distinguishes the files that edgesdk wrote in an hour's folder from all others.

The name is not sufficient: cameras and NVRs use the same layout, and users put copies beside the
originals. Each file is therefore also recognised by its content, and symbolic links never match.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.recording.files import (
    FRAME_ROW,
    FRAMES_FILE,
    HOUR_MS,
    hour_folder,
    video_ms,
    video_tag,
)
from edgesdk.history.store.frame_annotations import VERDICTS_FILE, Verdict
from edgesdk.history.store.hour_folders import day_start_ns, is_packed_name
from edgesdk.history.store.line_types import decode_json
from edgesdk.history.store.values import VALUES_FILE, is_value_store
from edgesdk.support.time_units import HOUR

EVENTS_SUFFIX = ".events"
EVENTS_TAG = b"edgesdk events "
"""The end of the name, and the first bytes, of a file of :mod:`~edgesdk.history.events.cache`."""

COUNTS_FILE = "counts.cache"
COUNTS_TAG = b"edgesdk counts "
"""The name and the first bytes of a day's file of :mod:`~edgesdk.history.counts.days`."""

COPIES_FILE = "copies.counts"
COPIES_TAG = b"edgesdk copies "
"""The name and the first bytes of an hour's file of :mod:`~edgesdk.history.counts.copies`."""

VECTORS_FILE = "edgesdk-search.vectors"
"""The name of an hour's file of :mod:`~edgesdk.history.store.vectors`. The name alone identifies
it, because a damaged one must not outlast its video either."""

_HEADER_BYTES = 1 << 16
_LINE_BYTES = 1 << 24
_CHECKED_ROWS = 16  # of an index
_PARQUET_TAIL_BYTES = 8  # the footer's length, and the magic bytes
_PARQUET = b"PAR1"


class HourFiles(NamedTuple):
    """Lists the entries of an hour's folder by kind; *videos* in the order of their names.

    *frames* (the index), *values* (with SQLite's side files) and *vectors* belong to the video.
    *results* has the JSON lines, the Parquet files, their event caches, the annotations, and the
    copies of other nodes' counts.
    """

    videos: list[Path]
    frames: list[Path]
    values: list[Path]
    results: list[Path]
    foreign: list[Path]
    vectors: list[Path]

    @property
    def recording(self) -> list[Path]:
        """Returns the files that ``keep`` applies to. The index is last, because it identifies
        older videos as edgesdk's.
        """
        return [*self.vectors, *self.videos, *self.values, *self.frames]


class _Captured(msgspec.Struct):
    utc_ns: int


class StoredResult(msgspec.Struct):
    """Holds the fields of a stored result that say which frame it is of."""

    app: str
    captured: _Captured
    incarnation: int = 0
    sequence: int = 0


def stored_result(line: bytes) -> StoredResult:
    """Decodes a line of results. Raises ValueError and msgspec.DecodeError."""
    return msgspec.convert(decode_json(line), StoredResult)


def hour_files(folder: Path) -> HourFiles:
    """Sorts the entries of *folder*. Raises HistoryError where its values are of a newer format,
    and OSError."""
    with os.scandir(folder) as entries:
        is_file_by_name = {entry.name: entry.is_file(follow_symlinks=False) for entry in entries}

    files = HourFiles([], [], [], [], [], [])
    indexed_ms: set[int] = set()
    if is_file_by_name.get(FRAMES_FILE):
        rows = read_rows(folder)
        if _is_index(rows, folder / FRAMES_FILE):
            files.frames.append(folder / FRAMES_FILE)
            indexed_ms = set(np.unique(rows["file_ms"]).tolist())
    has_values = is_file_by_name.get(VALUES_FILE) and is_value_store(folder / VALUES_FILE)

    for name, is_regular in sorted(is_file_by_name.items()):
        file = folder / name
        file_ms = video_ms(name)
        if file in files.frames:
            continue
        if not is_regular:
            files.foreign.append(file)
        elif file_ms is not None and (file_ms in indexed_ms or _is_tagged(file, file_ms)):
            files.videos.append(file)
        elif file_ms is not None and files.frames and _is_blank(file):
            files.videos.append(file)  # without an index beside it, it may be another program's
        elif has_values and re.fullmatch(rf"{VALUES_FILE}(-wal|-shm|-journal)?", name):
            files.values.append(file)
        elif name == VECTORS_FILE:
            files.vectors.append(file)
        elif is_results_file(file):
            files.results.append(file)
        else:
            files.foreign.append(file)
    return files


def read_rows(folder: Path) -> NDArray[np.void]:
    """Returns the index of an hour's *folder*, as rows of FRAME_ROW."""
    try:
        data = (folder / FRAMES_FILE).read_bytes()
    except OSError:
        return np.zeros(0, FRAME_ROW)
    # A killed process may have left half a row.
    return np.frombuffer(data[: len(data) // FRAME_ROW.itemsize * FRAME_ROW.itemsize], FRAME_ROW)


def is_results_file(file: Path) -> bool:
    """Returns whether *file*, in an hour's folder, holds results or annotations of edgesdk."""
    with suppress(OSError):
        if file.is_symlink() or not file.is_file():
            return False
        if file.name == VERDICTS_FILE:
            return _begins_with(file, lambda line: bool(msgspec.json.decode(line, type=Verdict)))
        if file.suffix == ".jsonl":
            return _begins_with(file, lambda line: stored_result(line).app == file.stem)
        if is_packed_name(file):
            return _has_result_columns(file)
        if file.suffix == EVENTS_SUFFIX:
            return is_cache_file(file, EVENTS_TAG)
        if file.name == COPIES_FILE:
            with file.open("rb") as stream:  # a power cut may have emptied it
                return COPIES_TAG.startswith(stream.read(len(COPIES_TAG)))
        if file.suffix == ".packing":  # of a process that was killed
            with file.open("rb") as stream:
                return stream.read(len(_PARQUET)) == _PARQUET
    return False


def delete_files(files: Iterable[Path]) -> int:
    """Deletes *files*; returns their size in bytes. Raises OSError."""
    size = 0
    for file in files:
        with suppress(FileNotFoundError):
            file_size = file.lstat().st_size
            file.unlink()
            size += file_size
    return size


def is_cache_file(file: Path, tag: bytes) -> bool:
    """Returns whether *file* is a cache that begins with *tag*, or did so before it was cut short,
    zeroed or had one byte changed. Otherwise such a cache could never be replaced or deleted."""
    with suppress(OSError):
        if file.is_file() and not file.is_symlink():
            with file.open("rb") as stream:
                start = stream.read(len(tag))
            equal_bytes = sum(found == due for found, due in zip(start, tag, strict=False))
            return tag.startswith(start) or equal_bytes >= len(tag) - 1 or _is_blank(file)
    return False


def other_hour(hour: Path, offset_ns: int) -> Path:
    """Returns the camera's folder for the time *offset_ns* after the beginning of *hour*."""
    start_ns = day_start_ns(hour.parent.name) + int(hour.name) * HOUR
    return hour_folder(hour.parent.parent, start_ns + offset_ns)


def clean_up_hour(hour: Path) -> None:
    """Follows a deletion in an *hour*: removes its day's cached counts, and then the folders of the
    hour and of the day, if nothing is left in them."""
    with suppress(OSError):
        if is_cache_file(hour.parent / COUNTS_FILE, COUNTS_TAG):
            (hour.parent / COUNTS_FILE).unlink()
    with suppress(OSError):
        hour.rmdir()
        hour.parent.rmdir()


def _is_index(rows: NDArray[np.void], file: Path) -> bool:
    if _is_blank(file):
        return True
    # A power cut may leave garbage at the end, and zeros before the rows of the next start.
    first_rows = rows[rows["utc_ns"] != 0][:_CHECKED_ROWS]
    key_bytes = np.frombuffer(first_rows["key"].tobytes(), np.uint8)
    has_boolean_keys = (key_bytes <= 1).all()
    has_valid_files = (first_rows["file_ms"] < HOUR_MS).all()
    return bool(has_boolean_keys and has_valid_files and len(first_rows))


def _is_blank(file: Path) -> bool:
    """Returns whether *file* has only zeros, or nothing, as a power cut leaves a new one."""
    with suppress(OSError), file.open("rb") as stream:
        blocks = iter(lambda: stream.read(_HEADER_BYTES), b"")
        return not any(block.strip(b"\0") for block in blocks)
    return False


def _is_tagged(file: Path, file_ms: int) -> bool:
    with suppress(OSError), file.open("rb") as stream:
        return video_tag(file_ms).encode() in stream.read(_HEADER_BYTES)
    return False


def _begins_with(file: Path, is_ours: Callable[[bytes], bool]) -> bool:
    """Returns whether one of the first lines of *file* is ours; the very first may be torn."""
    with file.open("rb") as stream:
        for line in islice(iter(lambda: stream.readline(_LINE_BYTES), b""), 2):
            with suppress(msgspec.DecodeError, ValueError, RecursionError):
                return is_ours(line)
    return False


def _has_result_columns(file: Path) -> bool:
    """Looks for the columns of results in the schema, with which a Parquet footer begins."""
    with file.open("rb") as stream:
        stream.seek(-_PARQUET_TAIL_BYTES, os.SEEK_END)
        tail = stream.read(_PARQUET_TAIL_BYTES)
        if tail[4:] != _PARQUET:
            return False
        footer_bytes = int.from_bytes(tail[:4], "little")
        stream.seek(-_PARQUET_TAIL_BYTES - footer_bytes, os.SEEK_END)
        footer = stream.read(_HEADER_BYTES)
    return b"incarnation" in footer and b"timings_ns" in footer
