"""Lists the days, hours and result files of a history by their names.

A query starts with this, so it imports no numerical library.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import date
from functools import lru_cache
from pathlib import Path
from typing import Any, TypeVar

from edgesdk.support.time_units import DAY, HOUR, SECOND

T = TypeVar("T")

HISTORY_VERSION = 1
"""The format of a history folder and of all that is in it, except ``values.sqlite``."""

_DAY = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")
_HOURS = {f"{hour:02}": hour * HOUR for hour in range(24)}
_PACKED = re.compile(r".+\.[0-9a-f]{8}\.parquet")
_TIME_RESOLUTION_NS = 2 * SECOND  # of the coarsest file system, FAT
_REMEMBERED_HOURS = 7 * 24 * 128  # a week of that many cameras, in about 12 MB


def names_in(folder: Path | str) -> list[str]:
    """Returns the entries of *folder*; none if it cannot be read."""
    try:
        return os.listdir(folder)
    except OSError:
        return []


def until_changed(read: Callable[..., T]) -> Callable[..., T]:
    """Makes *read*, whose first argument is a folder's path, remember its result for as long as the
    folder has the same entries. Callers must not change that result."""

    @lru_cache(maxsize=_REMEMBERED_HOURS)
    def remembered(_modified_ns: int, *arguments: Any) -> T:
        return read(*arguments)

    def lookup(folder: str, *arguments: Any) -> T:
        with suppress(OSError):
            modified_ns = os.stat(folder).st_mtime_ns
            # A further change within the resolution of that time would go unnoticed.
            if abs(time.time_ns() - modified_ns) > _TIME_RESOLUTION_NS:
                return remembered(modified_ns, folder, *arguments)
        return read(folder, *arguments)

    return lookup


def days_of(camera_folder: str) -> Iterator[tuple[int, str]]:
    """Yields start (nanoseconds since 1970) and path of each day of a camera, in any order."""
    for day in filter(_DAY.fullmatch, names_in(camera_folder)):
        with suppress(ValueError):  # not written by edgesdk
            yield day_start_ns(day), f"{camera_folder}/{day}"


def day_start_ns(day_folder: str) -> int:
    """Returns the start of a day in nanoseconds since 1970. Raises ValueError."""
    return (date.fromisoformat(os.path.basename(day_folder)) - date(1970, 1, 1)).days * DAY


def hours_of(day_ns: int, day_folder: str) -> Iterator[tuple[int, str]]:
    """Yields start and path of each hour of a day, in any order."""
    for name in _HOURS.keys() & names_in(day_folder):
        yield day_ns + _HOURS[name], f"{day_folder}/{name}"


def results_of(hour_folder: str) -> list[tuple[str, str]]:
    """Returns application and path of each file in an hour that is named as results are."""
    # Most entries are video files.
    names = sorted([name for name in names_in(hour_folder) if name[-1] in "lt"])
    return [(app, f"{hour_folder}/{name}") for name in names if (app := application_of(name))]


def application_of(name: str) -> str:
    """Returns the application whose results a file of this *name* holds; empty for other files."""
    if name.endswith(".jsonl"):
        return name.removesuffix(".jsonl")
    return name.rsplit(".", 2)[0] if _PACKED.fullmatch(name) else ""


def is_packed_name(file: Path | str) -> bool:
    """Returns whether *file* is named as packed results are: ``people.5b20a39a.parquet``."""
    return bool(_PACKED.fullmatch(os.path.basename(file)))
