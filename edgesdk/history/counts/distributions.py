"""Turns a counter's histograms into the origins, percentiles and classes of a report. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec
import numpy as np

from edgesdk.history.counts.histograms import Cells, attribute_of, split_keys, values_of
from edgesdk.history.counts.logs import DIRECTIONS
from edgesdk.history.events.summary import Column
from edgesdk.support.speeds import METRES_PER_SECOND, SpeedUnit

SPEED_STEP = 5
_SPEED_STARTS = {"km/h": range(0, 201, SPEED_STEP), "mph": range(0, 126, SPEED_STEP)}
# Walkers would fill one or two of those ranges. So a class whose median is below this speed, in the
# report's unit, has ranges of 1 up to it.
_SLOW_SPEED = 10
_MAX_LISTED_VALUES = 30  # of one attribute and class; the rarer ones are added up
_OTHER_VALUES = "(other)"
_STAY_STARTS = (0, 5, 10, 20, 30, 45, 60, 120, 180, 300, 600, 900, 1800, 3600, 7200, 14_400)

Origins = dict[str, tuple[int, int]]
"""``in`` and ``out`` by the line that was crossed before. The empty name is for the others."""
AttributeCounts = dict[str, dict[str, tuple[int, int]]]
"""``in`` and ``out`` by attribute and value. The empty value is for the objects without one."""
ClassCounts = Mapping[str, tuple[int, int]]


class Distribution(msgspec.Struct):
    """Describes the *count* speeds or stays of a class, in the report's unit or in seconds.

    *without_value* counts the crossings without a speed, or the stays that have ended without a
    length and the entries from before stays were timed. *p85* is the 85th percentile. *histogram*
    has the lower limit and the count of each range, up to the highest one that is occupied in the
    report's time.
    """

    count: int
    without_value: int
    median: float | None
    p85: float | None
    histogram: list[tuple[int, int]]


def step_values(
    cells: Cells, counts: Sequence[ClassCounts], speed_unit: SpeedUnit | None
) -> tuple[list[dict[str, Origins]], list[dict[str, Distribution]]]:
    """Returns origins and distributions by class, for each step and then for the total, like
    *counts*. Either list is empty if there are none. Without *speed_unit*, the values are stays."""
    step_count = len(counts) - 1
    origins: list[dict[str, Origins]] = [{} for _ in counts]
    distributions: list[dict[str, Distribution]] = [{} for _ in counts]

    all_series, all_steps, all_bins = split_keys(cells.keys)
    bounds = np.searchsorted(all_series, np.arange(len(cells.series) + 1))
    for number, (label, origin) in enumerate(cells.series):
        own = np.arange(bounds[number], bounds[number + 1])
        own = own[all_steps[own] < step_count]
        steps, bins, numbers = all_steps[own], all_bins[own], cells.counts[own]
        if not len(own) or attribute_of((label, origin)):
            continue
        if origin is None:
            by_step = _distributions(steps, bins, numbers, step_count, speed_unit)
            for by_class, distribution in zip(distributions, by_step, strict=True):
                if distribution.count:
                    by_class[label] = distribution
            continue

        table = _table(steps, bins % len(DIRECTIONS), numbers, (step_count, len(DIRECTIONS)))
        for index in np.flatnonzero(table.any(axis=1)).tolist():
            inward, outward = table[index].tolist()
            origins[index].setdefault(label, {})[origin] = inward, outward

    if speed_unit is None:
        for stays, timed, classes in zip(distributions, origins, counts, strict=True):
            _add_unmeasured(stays, timed, classes)
        return [], distributions

    has_distributions = any(distributions)
    for index, classes in enumerate(counts):
        if origins[index]:
            origins[index] = _with_remainder(origins[index], classes)
        for label, (inward, outward) in classes.items() if has_distributions else ():
            speeds = distributions[index].setdefault(label, Distribution(0, 0, None, None, []))
            speeds.without_value = max(0, inward + outward - speeds.count)
    return origins if any(origins) else [], distributions if has_distributions else []


def step_attributes(
    cells: Cells, counts: Sequence[ClassCounts]
) -> list[dict[str, AttributeCounts]]:
    """Returns the attributes by class, for each step and then for the total, like *counts*."""
    shape = len(counts) - 1, len(DIRECTIONS)
    all_series, steps, bins = split_keys(cells.keys)
    numbers = np.where(steps < shape[0], cells.counts, 0)
    sums = np.bincount(all_series, numbers, len(cells.series))
    bounds = np.searchsorted(all_series, np.arange(len(cells.series) + 1))

    listed: dict[tuple[str, str], dict[str, list[int]]] = {}  # the cells of each value
    for number in np.argsort(-sums, kind="stable").tolist():
        name, value = attribute_of(cells.series[number]) or ("", "")
        if name and sums[number]:
            by_value = listed.setdefault((cells.series[number][0], name), {})
            key = value if len(by_value) < _MAX_LISTED_VALUES else _OTHER_VALUES
            by_value.setdefault(key, []).extend(range(bounds[number], bounds[number + 1]))

    attributes: list[dict[str, AttributeCounts]] = [{} for _ in counts]
    for (label, name), by_value in sorted(listed.items()):
        for value, indices in sorted(by_value.items()):
            own = np.array(indices)[steps[indices] < shape[0]]
            table = _table(steps[own], bins[own] % len(DIRECTIONS), cells.counts[own], shape)
            for index in np.flatnonzero(table.any(axis=1)).tolist():
                inward, outward = table[index].tolist()
                by_name = attributes[index].setdefault(label, {})
                by_name.setdefault(name, {})[value] = inward, outward

    for by_class, classes in zip(attributes, counts, strict=True):
        for label, by_name in attributes[-1].items():
            for name in by_name if label in classes else ():
                values = {label: by_class.setdefault(label, {}).get(name, {})}
                by_class[label][name] = _with_remainder(values, {label: classes[label]})[label]
    return attributes


def step_unknown(cells: Cells, step_count: int) -> list[int]:
    """Returns how many objects had an unknown condition, in each step and then in total."""
    all_series, steps, _ = split_keys(cells.keys)
    is_unknown = np.array([attribute_of(series) == ("", "") for series in cells.series], np.bool_)
    own = is_unknown[all_series] & (steps < step_count)
    counts = np.bincount(steps[own], cells.counts[own], step_count).astype(np.int64).tolist()
    return [*counts, sum(counts)]


def _add_unmeasured(
    stays: dict[str, Distribution], timed: Mapping[str, Origins], classes: ClassCounts
) -> None:
    """Sets ``without_value`` in a zone's *stays*. An object that is still inside does not count,
    because its stay belongs to a later period."""
    for label in [*classes, *timed]:
        timed_entries, unmeasured = timed.get(label, {}).get("", (0, 0))
        entries, _ = classes.get(label, (0, 0))
        distribution = stays.setdefault(label, Distribution(0, 0, None, None, []))
        distribution.without_value = unmeasured + max(0, entries - timed_entries)


def _with_remainder(origins: Mapping[str, Origins], classes: ClassCounts) -> dict[str, Origins]:
    """Returns *origins* in order, with all crossings that name none, such as those of old results,
    under the empty name."""
    completed = {}
    for label, (inward, outward) in classes.items():
        named = {line: pair for line, pair in sorted(origins.get(label, {}).items()) if line}
        inward -= sum(pair[0] for pair in named.values())
        outward -= sum(pair[1] for pair in named.values())
        completed[label] = {**named, "": (max(inward, 0), max(outward, 0))}
    return completed


def _table(steps: Column, columns: Column, counts: Column, shape: tuple[int, int]) -> Column:
    """Returns the sums of *counts* in a table of *shape*, with the total as another row."""
    sums = np.bincount(steps * shape[1] + columns, counts, shape[0] * shape[1])
    table = sums.astype(np.int64).reshape(shape)
    return np.vstack([table, table.sum(axis=0)])


def _distributions(
    steps: Column, bins: Column, counts: Column, step_count: int, speed_unit: SpeedUnit | None
) -> list[Distribution]:
    """Returns the distribution of each step and of the total. The cells are in ascending order."""
    values = values_of(np.arange(bins.max() + 1))
    starts: Sequence[int] = _STAY_STARTS
    if speed_unit is not None:
        values = values * (METRES_PER_SECOND["km/h"] / METRES_PER_SECOND[speed_unit])
        starts = _SPEED_STARTS[speed_unit]
        if 2 * counts[values[bins] < _SLOW_SPEED].sum() > counts.sum():
            starts = sorted({*range(_SLOW_SPEED), *starts})

    range_of_bin = np.searchsorted(starts, values.round(1), "right") - 1
    table = _table(steps, range_of_bin[bins], counts, (step_count, range_of_bin[-1] + 1))
    sizes = table.sum(axis=1)

    # The total's cells follow those of the steps, so that one search finds all percentiles.
    ordered_values = np.concatenate([values[bins], values])
    ends = np.concatenate([counts, np.bincount(bins, counts).astype(np.int64)]).cumsum()
    percentiles = []
    for share in (0.5, 0.85):
        ranks = sizes.cumsum() - sizes + share * np.maximum(sizes - 1, 0)
        below = ordered_values[np.searchsorted(ends, np.floor(ranks), "right")]
        above = ordered_values[np.searchsorted(ends, np.ceil(ranks), "right")]
        percentiles.append((below + (above - below) * (ranks % 1)).round(1).tolist())

    return [
        Distribution(size, 0, median, p85, list(zip(starts, row, strict=False)))
        for size, median, p85, row in zip(sizes.tolist(), *percentiles, table.tolist(), strict=True)
    ]
