"""Carries crossings over from frames that end without outputs."""

from __future__ import annotations

from typing import Any

from edgesdk.graph.operators import kinds_counting
from edgesdk.values import Measurement

_LINE_KINDS = kinds_counting("line")
_MAX_KEPT = 1000  # per output

_Values = dict[tuple[str, int], Any]


class UnreportedCrossings:
    """Holds the crossings of one application on one camera that no record has listed.

    A frame is dropped or fails if any of its outputs does, although its counters have counted it.
    Its crossings then appear in the next record, so that all records together match the totals.
    Values are keyed by output name and stage.
    """

    def __init__(self) -> None:
        self._crossings: dict[str, list[dict[str, Any]]] = {}

    def keep(self, values: _Values) -> None:
        """Takes the *values* of a frame whose record has no outputs."""
        for (name, _), value in values.items():
            if _is_line_count(value) and value.fields["crossings"]:
                self._crossings[name] = value.fields["crossings"][-_MAX_KEPT:]

    def added_to(self, values: _Values) -> _Values:
        """Returns the *values* of a frame with the crossings kept for them, which it forgets."""
        if not self._crossings:
            return values

        completed = dict(values)
        for (name, index), value in values.items():
            if name in self._crossings and _is_line_count(value):
                crossings = self._crossings.pop(name) + value.fields["crossings"]
                crossed = [crossing["track_id"] for crossing in crossings]
                fields = {**value.fields, "crossed": crossed, "crossings": crossings}
                completed[name, index] = Measurement(value.kind, fields)
        return completed


def _is_line_count(value: Any) -> bool:
    is_measurement = isinstance(value, Measurement) and value.kind in _LINE_KINDS
    return is_measurement and "crossings" in value.fields
