"""Counts origins, attributes, speeds and stays in sparse histograms, which add up. Pure.

A histogram belongs to a *series* and a *row*, which is a slot of a day or a step of a report. The
*bins* of a speed or a stay are tenths of a km/h or of a second up to 200, and then grow tenfold
with each power of ten. Those of an origin or an attribute are the directions.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Annotated, NamedTuple

import msgspec
import numpy as np
from msgspec import Meta

from edgesdk.graph.events import MAX_NAME_LENGTH, MAX_TEXT_LENGTH

if TYPE_CHECKING:
    from edgesdk.history.events.summary import Column

ROWS = 4096
BINS = 16_384

_TENTHS = 2000  # the bins of the finest resolution
_BINS_PER_DECADE = _TENTHS - _TENTHS // 10
_STORED = np.dtype("<u4")
_MAX_BYTES = 256 << 20

_Text = Annotated[str, Meta(max_length=1000)]
Series = tuple[_Text, _Text | None]
"""A class and an origin, which is empty for none; or a class and None, for its speeds or stays.
A zone's empty origin counts its timed entries and unmeasured stays; see ``ObjectValues``.
An attribute takes the place of the origin; see :func:`attribute_series`."""
_ATTRIBUTE_MARK = "\0"


class Histograms(msgspec.Struct, frozen=True, array_like=True):
    """Holds the occupied cells of its *series*, in the form that is stored and sent.

    *cells* has the differences between their ascending keys, and then their counts, as 32-bit
    integers compressed with zlib. A key is ``(series * ROWS + row) * BINS + bin``.
    """

    series: list[Series]
    cells: bytes


class Cells(NamedTuple):
    """Holds the *counts* of the cells with the ascending *keys*, which refer to *series*."""

    series: list[Series]
    keys: Column
    counts: Column


def attribute_series(label: str, name: str, value: str) -> Series:
    return label, _ATTRIBUTE_MARK.join(("", name[:MAX_NAME_LENGTH], value[:MAX_TEXT_LENGTH]))


def attribute_of(series: Series) -> tuple[str, str] | None:
    """Returns the name and the value in an :func:`attribute_series`; None for any other."""
    if not (series[1] or "").startswith(_ATTRIBUTE_MARK):
        return None
    name, _, value = (series[1] or "")[1:].partition(_ATTRIBUTE_MARK)
    return name, value


def without_attributes(histograms: Histograms) -> Histograms:
    cells = summed_cells([(histograms, None)])
    is_other = np.array([attribute_of(series) is None for series in cells.series], np.bool_)
    is_kept = is_other[split_keys(cells.keys)[0]]
    return _packed(Cells(cells.series, cells.keys[is_kept], cells.counts[is_kept]))


def bin_of(value: float) -> int:
    """Returns the bin of a speed in km/h, or of a stay in seconds."""
    tenths = round(round(max(value, 0), 1) * 10)
    decade = 0
    while tenths >= _TENTHS:
        tenths //= 10
        decade += 1
    return min(decade * _BINS_PER_DECADE + tenths, BINS - 1)


def values_of(bins: Column) -> Column:
    """Returns the value in the middle of each of *bins*."""
    decade = np.maximum(bins - _TENTHS // 10, 0) // _BINS_PER_DECADE
    tenths_per_bin = 10.0**decade
    return np.asarray(((bins - decade * _BINS_PER_DECADE + 0.5) * tenths_per_bin - 0.5) / 10)


def histograms_of(objects: Iterable[tuple[Series, int, int]]) -> Histograms:
    """Counts *objects*, each of which is a series, a row and a bin."""
    numbers: dict[Series, int] = {}
    keys = []
    for series, row, bin_number in objects:
        keys.append((numbers.setdefault(series, len(numbers)) * ROWS + row) * BINS + bin_number)
    return _packed(Cells(list(numbers), *np.unique(np.array(keys, np.int64), return_counts=True)))


def weighted_histogram(series: Series, rows: Column, bins: Column, weights: Column) -> Histograms:
    """Adds up the *weights* of objects in one *series*, and rounds each cell's sum."""
    keys, cell_of = np.unique(rows * BINS + bins, return_inverse=True)
    return _packed(Cells([series], keys, np.bincount(cell_of, weights).round().astype(np.int64)))


def added(parts: Iterable[tuple[Histograms, Column | None]]) -> Histograms | None:
    """Returns the sum of *parts*; None if that is empty. Each part comes with the new row of each
    of its rows, which is -1 to leave it out, or with None to keep them."""
    cells = summed_cells(parts)
    return _packed(cells) if len(cells.keys) else None


def summed_cells(
    parts: Iterable[tuple[Histograms, Column | None]], series: Sequence[Series] = ()
) -> Cells:
    """Returns the cells of :func:`added`. Their series begin with *series*."""
    numbers = {name: number for number, name in enumerate(series)}
    all_keys = [np.zeros(0, np.int64)]
    all_counts = [np.zeros(0, np.int64)]
    for histograms, new_rows in parts:
        keys, counts = _unpacked(histograms)
        own_series, rows, bins = split_keys(keys)
        new_series = [numbers.setdefault(name, len(numbers)) for name in histograms.series]
        if new_rows is not None:
            rows = new_rows.take(rows, mode="clip")
        keys = (np.array(new_series, np.int64)[own_series] * ROWS + rows) * BINS + bins
        all_keys.append(keys[rows >= 0])
        all_counts.append(counts[rows >= 0])

    keys = np.concatenate(all_keys)
    order = np.argsort(keys, kind="stable")  # which is fast for ordered parts
    firsts = np.flatnonzero(np.diff(keys[order], prepend=-1))
    counts = np.add.reduceat(np.concatenate(all_counts)[order], firsts)
    return Cells(list(numbers), keys[order[firsts]], counts)


def split_keys(keys: Column) -> tuple[Column, Column, Column]:
    """Returns the series, the row and the bin of each key."""
    histogram = keys // BINS
    series = histogram // ROWS
    return series, histogram - series * ROWS, keys - histogram * BINS


def _packed(cells: Cells) -> Histograms:
    # Without unused series, the difference between two keys fits 32 bits.
    series, rows, bins = split_keys(cells.keys)
    is_first = np.diff(series, prepend=-1) > 0
    keys = ((np.cumsum(is_first) - 1) * ROWS + rows) * BINS + bins
    numbers = np.concatenate([np.diff(keys, prepend=0), cells.counts]).astype(_STORED)
    used = [cells.series[number] for number in series[is_first]]
    return Histograms(used, zlib.compress(numbers.tobytes(), 1))


def _unpacked(histograms: Histograms) -> tuple[Column, Column]:
    """Returns the keys and the counts; none of a peer's invalid answer."""
    try:
        data = zlib.decompressobj().decompress(histograms.cells, _MAX_BYTES)
        differences, counts = np.frombuffer(data, _STORED).reshape(2, -1).astype(np.int64)
    except (zlib.error, ValueError):
        differences = counts = np.zeros(0, np.int64)
    keys = differences.cumsum()
    end = keys.searchsorted(len(histograms.series) * ROWS * BINS)
    return keys[:end], counts[:end]
