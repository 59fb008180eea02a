"""Compares the outputs of two configurations of an application on the same frames."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

_MAX_DIFFERENCES = 20
_PER_FRAME = " per frame"  # ends the name of a number of detections

_Outputs = dict[str, Any]
_Pair = tuple[float | None, float | None]
"""One number of each of the two settings."""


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
    comparers: dict[str, _Comparer] = defaultdict(_Comparer)
    for camera, utc_ns, (first_outputs, second_outputs) in _pairs(file, apps):
        comparers[camera].add(utc_ns, first_outputs, second_outputs)
    return {camera: comparer.comparison for camera, comparer in comparers.items()}


class _Comparer:
    """Builds the comparison of one camera, frame by frame."""

    def __init__(self) -> None:
        self.comparison = CameraComparison(outputs={}, differences=[])
        self._sums: dict[str, tuple[float, float]] = {}
        self._last_differences: dict[str, float] = {}

    def add(self, utc_ns: int, first_outputs: _Outputs, second_outputs: _Outputs) -> None:
        self.comparison.frames += 1
        if first_outputs != second_outputs:
            self.comparison.differing += 1

        first_numbers = _numbers(first_outputs)
        second_numbers = _numbers(second_outputs)
        for name in first_numbers | second_numbers:
            first = first_numbers.get(name)
            second = second_numbers.get(name)
            if name.endswith(_PER_FRAME):
                self.comparison.outputs[name] = self._means(name, first or 0.0, second or 0.0)
            else:
                self.comparison.outputs[name] = first, second
            if first is not None and second is not None:
                self._note_difference(utc_ns, name, first, second)

    def _means(self, name: str, first: float, second: float) -> _Pair:
        first_sum, second_sum = self._sums.get(name, (0.0, 0.0))
        first_sum += first
        second_sum += second
        self._sums[name] = first_sum, second_sum

        frames = self.comparison.frames
        return round(first_sum / frames, 3), round(second_sum / frames, 3)

    def _note_difference(self, utc_ns: int, name: str, first: float, second: float) -> None:
        difference = first - second
        has_changed = difference != self._last_differences.get(name, 0.0)
        if has_changed and difference and len(self.comparison.differences) < _MAX_DIFFERENCES:
            self.comparison.differences.append(Difference(utc_ns, name, (first, second)))
        self._last_differences[name] = difference


def _numbers(outputs: Mapping[str, Any]) -> dict[str, float]:
    """Returns the numbers in a record's outputs: ``people total``, ``tracks per frame``."""
    numbers: dict[str, float] = {}
    for name, value in outputs.items():
        if not isinstance(value, Mapping):
            continue
        if isinstance(value.get("items"), list):
            numbers[f"{name}{_PER_FRAME}"] = len(value["items"])
            continue
        for field, number in value.items():
            if isinstance(number, int | float) and not isinstance(number, bool):
                numbers[f"{name} {field}"] = number
    return numbers


def _pairs(file: Path, apps: tuple[str, str]) -> Iterator[tuple[str, int, list[_Outputs]]]:
    """Yields camera, time and both outputs of each frame; where one has no record of a frame that
    the other has, its outputs are empty."""
    incomplete: dict[tuple[str, int, int], tuple[int, list[_Outputs]]] = {}
    for record in _records(file):
        camera = record["camera"]
        key = camera, record["incarnation"], record["sequence"]
        utc_ns = record["captured"]["utc_ns"]

        is_second_record = key in incomplete
        _, both_outputs = incomplete.setdefault(key, (utc_ns, [{}, {}]))
        both_outputs[apps.index(record["app"])] = record["outputs"] or {}
        if is_second_record:
            del incomplete[key]
            yield camera, utc_ns, both_outputs

    for (camera, _, _), (utc_ns, both_outputs) in incomplete.items():
        yield camera, utc_ns, both_outputs


def _records(file: Path) -> Iterable[dict[str, Any]]:
    with file.open("rb") as lines:
        for line in lines:
            yield msgspec.json.decode(line)
