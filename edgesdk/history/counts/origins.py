"""Merges the nodes' figures of one line or zone by their origin and period. Pure.

The *origin* of a count is the node that has analysed its frame. Any node may hold any part of an
origin's counts. Since a copy only grows, the highest figure is the most complete one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from edgesdk.history.counts.histograms import Cells, summed_cells
from edgesdk.history.counts.logs import DIRECTIONS
from edgesdk.history.counts.node_counts import NodeCounter, PeriodFigures
from edgesdk.history.events.summary import Column

HeldCounter = tuple[str, NodeCounter]
"""A node, and a counter in its answer."""

_Tabulator = Callable[[PeriodFigures], Column]

TIME_COLUMNS = 2
"""A table begins with the analysed and the unreliable microseconds."""


class MergedCounter(NamedTuple):
    """Holds the figures of the camera of *node*, which is empty for a shared one.

    *table* has a row for each period: the two times, and ``in`` and ``out`` of each of *labels*.
    *values* has a row for each step. *parts* are the answers that it was made from.
    """

    node: str
    parts: Sequence[NodeCounter]
    labels: Sequence[str]
    table: Column
    values: Cells


def merged_counters(held: Sequence[HeldCounter]) -> Iterator[MergedCounter]:
    """Yields one counter for each distinct camera among *held*, which all have the same names."""
    labels = sorted({label for _, part in held for label in part.counts})
    copied = {origin for _, part in held for origin in part.origins if origin != part.source}

    related = []
    for node, part in held:
        if part.is_shared or part.has_copies or copied.intersection(part.origins):
            related.append((node, part))
        else:
            yield MergedCounter(node, [part], labels, _table(part, labels), _cells([part]))
    if not related:
        return

    parts = [part for _, part in related]
    all_cells = _cells([*parts, *(one for part in parts for one in part.origins.values() if one)])
    tables = _by_present_camera(related, partial(_table, labels=labels))
    cell_counts = _by_present_camera(related, partial(_counts_in, cells=all_cells))
    for (node, table), (_, counts) in zip(tables, cell_counts, strict=True):
        values = Cells(all_cells.series, all_cells.keys[counts > 0], counts[counts > 0])
        yield MergedCounter(node, parts, labels, table, values)


def _by_present_camera(
    held: Sequence[HeldCounter], table_of: _Tabulator
) -> Iterator[tuple[str, Column]]:
    """Yields one node and table, unless several nodes now run cameras of their own under the
    counter's name."""
    total, by_origin = _merged_table([part for _, part in held], table_of)
    sources = {"" if part.is_shared else node: part.source for node, part in held if part.is_active}

    first_node, *other_nodes = sorted(sources) or [""]
    for node in other_nodes:
        own_table = by_origin.pop(sources[node], np.zeros_like(total))
        total = total - own_table
        yield node, own_table
    yield first_node, np.maximum(total, 0)


def _merged_table(
    parts: Sequence[NodeCounter], table_of: _Tabulator
) -> tuple[Column, dict[str, Column]]:
    """Returns the table that has each object once, and the table of each origin."""
    nothing = np.zeros_like(table_of(parts[0]))
    by_origin: dict[str, Column] = {}
    repeats = nothing  # what several origins have counted, as far as one node can tell

    for part in parts:
        combined = table_of(part)
        with_repeats = nothing
        origins = part.origins or {part.source: None}  # a recount has only its own figures
        for origin, figures in origins.items():
            table = combined if figures is None else table_of(figures)
            by_origin[origin] = np.maximum(by_origin.get(origin, nothing), table)
            with_repeats = with_repeats + table
        repeats = np.maximum(repeats, with_repeats - combined)

    return np.maximum(sum(by_origin.values(), nothing) - repeats, 0), by_origin


def _table(figures: PeriodFigures, labels: Sequence[str]) -> Column:
    no_counts = np.zeros((len(figures.analysed_us), len(DIRECTIONS)), np.int64)
    columns = [np.array([figures.analysed_us, figures.unreliable_us], np.int64).T]
    columns += [np.asarray(figures.counts.get(label, no_counts), np.int64) for label in labels]
    return np.hstack(columns)


def _cells(figures: Sequence[PeriodFigures]) -> Cells:
    return summed_cells((one.values, None) for one in figures if one.values)


def _counts_in(figures: PeriodFigures, cells: Cells) -> Column:
    """Returns the count of *figures* in each of *cells*, which include all of its own."""
    counts = np.zeros_like(cells.counts)
    if figures.values:
        own = summed_cells([(figures.values, None)], cells.series)
        counts[np.searchsorted(cells.keys, own.keys)] = own.counts
    return counts
