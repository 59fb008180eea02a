"""Measures for how long tracked objects were at each place of the frame. Pure.

This *heat* is what a heat map shows. The frame is divided into 64 by 36 cells, which are numbered
row by row. An object is in the cell that has the middle of its box's lower edge.

Heat is stored as :class:`~edgesdk.history.counts.histograms.Histograms`, with one histogram for
each class and each quarter of an hour of the UTC day. Its bins are the cells, and it counts
hundredths of a second. So a person who stands in the third cell of the second row for 2 s, at 00:20
UTC, adds 200 to bin 66 in row 1 of the series ``person``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import numpy as np

from edgesdk.history.counts.histograms import (
    Histograms,
    added,
    split_keys,
    summed_cells,
    weighted_histogram,
)
from edgesdk.history.counts.logs import (
    MAX_NAME_LENGTH,
    SECOND_US,
    SLOT_US,
    SLOTS_PER_DAY,
    is_continued_between,
)
from edgesdk.history.events.summary import Column, ResultColumns, Sightings

COLUMNS = 64
ROWS = 36
_TICKS_PER_S = 100
_MAX_UNSEEN_US = SECOND_US
_MAX_MISSED_FRAMES = 10
_FRAMES_BEFORE = np.arange(1, 4)  # their median interval ignores one short or long one


def heat_of(results: ResultColumns) -> Histograms | None:
    """Returns the heat of *results*, in which a frame lasts until the next; None without tracks."""
    frames = np.arange(len(results.utc_us))
    lengths_us = np.append(np.diff(results.utc_us) * is_continued_between(results, frames), 0)

    # Several outputs may show the same objects, so each class is taken from the fullest.
    fullest: dict[str, tuple[Sightings, Column]] = {}
    for sightings in results.tracks.values():
        for code, label in enumerate(sightings.labels):
            rows = np.flatnonzero(sightings.label == code)
            if label not in fullest or len(rows) > len(fullest[label][1]):
                fullest[label] = sightings, rows

    parts = []
    for label, (sightings, rows) in fullest.items():
        frame = sightings.frame[rows]
        left, _, right, bottom = np.nan_to_num(sightings.box.take(rows, axis=0), copy=False).T
        column = _cell((left + right) / 2, results.width[frame], COLUMNS)
        cells = _cell(bottom, results.height[frame], ROWS) * COLUMNS + column
        slots = results.utc_us[frame] // SLOT_US % SLOTS_PER_DAY
        ticks = _seen_us(sightings, lengths_us)[rows] * _TICKS_PER_S / SECOND_US
        parts.append(weighted_histogram((label[:MAX_NAME_LENGTH], None), slots, cells, ticks))
    return joined_heat(parts)


def _seen_us(sightings: Sightings, lengths_us: Column) -> Column:
    """Returns for how long each sighting lasts, given the *lengths_us* of the frames. A pause after
    a track's last one counts only as long as the frames before, since some may be missing."""
    seen_us = lengths_us[sightings.frame]
    if (seen_us > _MAX_UNSEEN_US).any():
        order = np.lexsort((sightings.frame, sightings.track))
        is_other_track = np.diff(sightings.track[order]) != 0
        is_much_later = np.diff(sightings.frame[order]) > _MAX_MISSED_FRAMES  # ids are used again
        last = order[np.append(is_other_track | is_much_later, True)]

        earlier = (sightings.frame[last, None] - _FRAMES_BEFORE).clip(0)
        usual_us = np.median(lengths_us[earlier], axis=1)
        seen_us[last] = np.minimum(seen_us[last], usual_us.clip(_MAX_UNSEEN_US))
    return seen_us


def _cell(pixels: Column, frame_side: Column, cell_count: int) -> Column:
    places = pixels * cell_count / np.maximum(frame_side, 1)
    return np.asarray(places.clip(0, cell_count - 1), np.int64)


def joined_heat(parts: Iterable[Histograms | None]) -> Histograms | None:
    return added((part, None) for part in parts if part is not None)


def grids_of(heat: Histograms) -> Iterator[tuple[int, str, Column]]:
    """Yields each slot and class of *heat*, with its seconds as ``[ROWS * COLUMNS]``."""
    cells = summed_cells([(heat, None)])
    series, slots, bins = split_keys(cells.keys)
    firsts = np.flatnonzero(np.diff(cells.keys - bins, prepend=-1)).tolist()
    for first, end in zip(firsts, [*firsts[1:], len(bins)], strict=False):
        ticks = np.bincount(bins[first:end], cells.counts[first:end], ROWS * COLUMNS)
        label, _ = cells.series[series[first]]
        yield int(slots[first]), label, ticks[: ROWS * COLUMNS] / _TICKS_PER_S
