"""Adds up a camera's heat over a period, one hour at a time."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Annotated

import msgspec
import numpy as np

from edgesdk.history.counts.histograms import Histograms
from edgesdk.history.counts.logs import HOUR_US, SLOT_US, SLOTS_PER_DAY, TimeSpan
from edgesdk.history.events.cache import (
    CachedEvents,
    ResultFiles,
    read_cache,
    result_files,
    save_cache,
    summarise_apart,
)
from edgesdk.history.events.heat import COLUMNS, ROWS, grids_of
from edgesdk.history.events.summary import Column
from edgesdk.history.store.archive import Archive
from edgesdk.support.time_units import MICROSECOND

_READING_S = 4.0  # for results without a cache; the next request goes on from there
_UNCACHED_S = 20.0  # the same if no cache can be written, so that no request can go on
_BATCH_FILES = 1000


class HeatMap(msgspec.Struct, kw_only=True):
    """Holds the *seconds* that objects spent in each cell of the frame, row by row from the top
    left, at the middle of their boxes' lower edges.

    *classes* are all that the period has. Until it is *complete*, stored results are still being
    read: ask again. *image_ms* is the time of a recorded frame to show it on, if there is one.
    """

    columns: int = COLUMNS
    seconds: Annotated[
        list[float], msgspec.Meta(min_length=ROWS * COLUMNS, max_length=ROWS * COLUMNS)
    ]
    classes: list[str] = []
    complete: bool = True
    notes: list[str] = []
    image_ms: int | None = None


def read_heat_map(
    archive: Archive, camera: str, period: TimeSpan, label: str, *, may_write: bool
) -> HeatMap:
    """Returns the heat of the class *label*, or of all, in the whole slots of *period*. Raises
    HistoryError."""
    start_us, end_us = period
    hours = {}
    for hour_ns, folder in archive.hour_paths(camera):
        if start_us - HOUR_US < hour_ns // MICROSECOND < end_us:
            hours[folder] = hour_ns // MICROSECOND
    by_hour = map(result_files, sorted(hours, reverse=True))

    heat_map = HeatMap(seconds=[])
    sums: dict[str, Column] = defaultdict(lambda: np.zeros(ROWS * COLUMNS))
    heats = _heat_of_each(by_hour, heat_map, may_write=may_write)
    for folder, of_hour in groupby(heats, key=lambda heat: heat[0].folder):
        day_slot = hours[folder] // SLOT_US // SLOTS_PER_DAY * SLOTS_PER_DAY
        longest: dict[tuple[int, str], Column] = {}
        for _, heat in of_hour:
            for slot, name, seconds in grids_of(heat):
                if start_us - SLOT_US < (day_slot + slot) * SLOT_US < end_us:
                    # Applications on one camera see the same objects, so their times do not add up.
                    longest[slot, name] = np.maximum(seconds, longest.get((slot, name), 0))
        for (_, name), seconds in longest.items():
            sums[name] += seconds

    selected = [seconds for name, seconds in sums.items() if label in ("", name)]
    heat_map.seconds = sum(selected, np.zeros(ROWS * COLUMNS)).round(2).tolist()
    heat_map.classes = sorted(sums)
    if image_ns := archive.nearest(camera, (start_us + end_us) // 2 * MICROSECOND):
        heat_map.image_ms = image_ns // MICROSECOND // 1000
    return heat_map


def _heat_of_each(
    by_hour: Iterable[list[ResultFiles]], heat_map: HeatMap, *, may_write: bool
) -> Iterator[tuple[ResultFiles, Histograms]]:
    """Yields the heat of those results that have tracks, with those of one hour together. Notes in
    *heat_map* what is missing."""

    def with_heat(
        all_files: Iterable[ResultFiles], caches: Iterable[CachedEvents | None]
    ) -> Iterator[tuple[ResultFiles, Histograms]]:
        for files, cached in zip(all_files, caches, strict=False):
            if cached is None:  # results were deleted since they were listed
                heat_map.complete = False
                continue
            if cached.header.error and not heat_map.notes:
                heat_map.notes.append(cached.header.error)
            if cached.heat is not None:
                yield files, cached.heat

    uncached = []
    for of_hour in by_hour:
        caches = [read_cache(files, only_heat=True) for files in of_hour]
        if all(map(_is_current, of_hour, caches)):
            yield from with_heat(of_hour, caches)
        else:
            uncached += of_hour

    started_s = time.monotonic()
    has_progress = False  # which the next request can build on
    while uncached:
        if time.monotonic() - started_s > (_READING_S if has_progress else _UNCACHED_S):
            if has_progress:
                heat_map.complete = False
            else:
                heat_map.notes.append("older hours are missing, as no cache can be written")
            return

        summaries = summarise_apart(uncached[:_BATCH_FILES], _READING_S, only_heat=True)
        for files, cached in zip(uncached, summaries, strict=False):
            with suppress(OSError):
                if may_write and cached is not None:
                    has_progress |= save_cache(files, cached)
        yield from with_heat(uncached, summaries)
        del uncached[: len(summaries)]


def _is_current(files: ResultFiles, cached: CachedEvents | None) -> bool:
    return cached is not None and cached.header.read >= files.lines


def summed_heat_maps(parts: Sequence[HeatMap]) -> HeatMap:
    """Returns the heat map of a shared camera, from at least one of its nodes' *parts*."""
    return HeatMap(
        seconds=np.sum([part.seconds for part in parts], axis=0).round(2).tolist(),
        classes=sorted({name for part in parts for name in part.classes}),
        complete=all(part.complete for part in parts),
        notes=[note for part in parts for note in part.notes],
        image_ms=next((part.image_ms for part in parts if part.image_ms), None),
    )
