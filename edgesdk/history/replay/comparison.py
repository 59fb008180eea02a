"""Compares the outputs of two configurations of an application on the same frames."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

_MAX_DIFFERENCES = 20


class Difference(msgspec.Struct, frozen=True):
    """Holds a time at which the difference between two settings changed, and both outputs then."""

    utc_ns: int
    output: str
    values: tuple[float, float]


class CameraComparison(msgspec.Struct):
    """Holds the outputs of two settings on one camera.

    *outputs* has each setting's last value by output and field (None if it lacks that output); for
    detections it is the mean count per frame. *differing* counts the frames with any difference,
    and *differences* lists the first twenty times at which the difference changed.
    """

    frames: int = 0
    differing: int = 0
    outputs: dict[str, tuple[float | None, float | None]] = {}
    differences: list[Difference] = []


def compare_results(file: Path, apps: tuple[str, str]) -> dict[str, CameraComparison]:
    """Returns by camera how the results of two *apps* in *file* (JSON lines) differ."""
    comparisons: dict[str, CameraComparison] = {}
    sums: dict[tuple[str, str, int], float] = {}
    distance: dict[tuple[str, str], float] = {}
    for camera, utc_ns, sides in _pairs(file, apps):
        comparison = comparisons.setdefault(camera, CameraComparison(outputs={}, differences=[]))
        comparison.frames += 1
        comparison.differing += sides[0] != sides[1]
        numbers = [_numbers(outputs) for outputs in sides]
        for name in dict.fromkeys((*numbers[0], *numbers[1])):
            values = numbers[0].get(name), numbers[1].get(name)
            if name.endswith(_A_FRAME):
                for side, value in enumerate(values):
                    key = camera, name, side
                    sums[key] = sums.get(key, 0.0) + (value or 0.0)
                means = tuple(
                    round(sums[camera, name, side] / comparison.frames, 3) for side in (0, 1)
                )
                comparison.outputs[name] = means[0], means[1]
            else:
                comparison.outputs[name] = values
            if values[0] is None or values[1] is None:
                continue
            difference = values[0] - values[1]
            changed = difference != distance.get((camera, name), 0.0)
            if changed and difference and len(comparison.differences) < _MAX_DIFFERENCES:
                comparison.differences.append(Difference(utc_ns, name, (values[0], values[1])))
            distance[camera, name] = difference
    return comparisons


_A_FRAME = " per frame"


def _numbers(outputs: Mapping[str, Any]) -> dict[str, float]:
    """Returns the numbers in a record's outputs: ``people total``, ``tracks per frame``."""
    numbers: dict[str, float] = {}
    for name, value in outputs.items():
        if not isinstance(value, Mapping):
            continue
        if isinstance(value.get("items"), list):
            numbers[f"{name}{_A_FRAME}"] = len(value["items"])
            continue
        for field, number in value.items():
            if isinstance(number, int | float) and not isinstance(number, bool):
                numbers[f"{name} {field}"] = number
    return numbers


def _pairs(
    file: Path, apps: tuple[str, str]
) -> Iterator[tuple[str, int, tuple[dict[str, Any], dict[str, Any]]]]:
    """Yields camera, time and both outputs of each frame; where one has no record of a frame that
    the other has, its outputs are empty."""
    waiting: dict[tuple[str, int, int], tuple[int, int, dict[str, Any]]] = {}
    for record in _records(file):
        key = record["camera"], record["incarnation"], record["sequence"]
        side = apps.index(record["app"])
        utc_ns, outputs = record["captured"]["utc_ns"], record["outputs"] or {}
        before = waiting.pop(key, None)
        if before is None:
            waiting[key] = side, utc_ns, outputs
        elif side:
            yield key[0], utc_ns, (before[2], outputs)
        else:
            yield key[0], utc_ns, (outputs, before[2])
    for (camera, _, _), (side, utc_ns, outputs) in waiting.items():
        yield camera, utc_ns, ({}, outputs) if side else (outputs, {})


def _records(file: Path) -> Iterable[dict[str, Any]]:
    with file.open("rb") as lines:
        for line in lines:
            yield msgspec.json.decode(line)
