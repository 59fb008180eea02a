"""Carries crossings, entries, exits and events over from frames that end without outputs."""

from __future__ import annotations

from typing import Any

from edgesdk.graph.counting.attributes import SETTLED
from edgesdk.graph.operators import OPERATORS
from edgesdk.graph.operators.objects.conditions import UNKNOWN
from edgesdk.values import Measurement

_CONDITIONAL_KINDS = {kind for kind, spec in OPERATORS.items() if spec.counts}
_LIST_TYPES = "crossings", "entries", "exits", "events"
_LIST_FIELDS = {
    kind: [field for field, field_type in spec.fields.items() if field_type in _LIST_TYPES]
    for kind, spec in OPERATORS.items()
}
_MAX_KEPT = 1000  # per output

_Values = dict[tuple[str, int], Any]


class UnreportedCrossings:
    """Holds the crossings and entries of one application and camera that no record has listed.

    A frame is dropped or fails if any of its outputs does, although its counters have counted it.
    Its crossings then appear in the next record, so that all records together match the totals.
    Values are keyed by output name and stage.
    """

    def __init__(self) -> None:
        self._crossings: dict[tuple[str, str], list[dict[str, Any]]] = {}

    def keep(self, values: _Values) -> None:
        """Takes the *values* of a frame whose record has no outputs."""
        for (name, _), value in values.items():
            for field in _list_fields(value):
                if value.fields.get(field):
                    self._crossings[name, field] = value.fields[field][-_MAX_KEPT:]

    def added_to(self, values: _Values) -> _Values:
        """Returns the *values* of a frame with the crossings kept for them, which it forgets."""
        if not self._crossings:
            return values

        completed = dict(values)
        for (name, index), value in values.items():
            for field in _list_fields(value):
                if (name, field) not in self._crossings:
                    continue
                counted = self._crossings.pop((name, field)) + value.fields.get(field, [])
                fields = {**completed[name, index].fields, field: counted}
                if field == "crossings":
                    fields["crossed"] = [crossing["track_id"] for crossing in counted]
                completed[name, index] = Measurement(value.kind, fields)
        return completed


def _list_fields(value: Any) -> list[str]:
    """Returns the fields in which *value* lists what it has counted."""
    fields = _LIST_FIELDS.get(value.kind, []) if isinstance(value, Measurement) else []
    present = [field for field in fields if field in value.fields]
    return [*present, SETTLED, UNKNOWN] if present else []


def unknown_count(value: Any) -> int:
    """Returns how many objects a counter's *value* lists as having an unknown condition."""
    is_counter = isinstance(value, Measurement) and value.kind in _CONDITIONAL_KINDS
    return len(value.fields.get(UNKNOWN, ())) if is_counter else 0
