"""The numbers and zones that applications output, as far as their plan declares them. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

from edgesdk.graph.operators import OPERATORS, FieldType
from edgesdk.integrations.problems import StreamName
from edgesdk.support.speeds import SpeedUnit

if TYPE_CHECKING:
    from edgesdk.graph.plan import ExecutionPlan, PlannedOperator

Quantity = Literal["number", "total", "duration", "speed", "km/h", "mph"]
"""A total only grows until its counter restarts. A duration is in s, and a speed in m/s."""

LAST_SPEED = "last speed"
LAST_STAY = "last stay"
LONGEST_STAY = "longest stay"

_QUANTITY_OF_FIELD: dict[FieldType, Quantity] = {
    "int": "number",
    "float": "number",
    "total": "total",
    "duration": "duration",
    "period": "duration",
}


def output_name(stream: StreamName, output: str) -> str:
    """Returns a name such as ``door people porch``. Unique ids are made from it."""
    app, camera = stream
    return f"{camera} {app}" if output == app else f"{camera} {app} {output}"


def planned_numbers(plan: ExecutionPlan) -> dict[str, tuple[StreamName, Quantity]]:
    """Returns the numbers that built-in operators output, by names such as ``door people now``."""
    numbers = {}
    for stream, outputs in plan.outputs.items():
        for output, index in outputs.items():
            operator = plan.operators[index]
            fields = OPERATORS[operator.kind].fields if operator.kind in OPERATORS else {}
            for field, field_type in fields.items():
                if field_type in _QUANTITY_OF_FIELD:
                    name = f"{output_name(stream, output)} {field}"
                    numbers[name] = stream, _quantity(plan, operator, field)
    return numbers


def planned_measures(
    plan: ExecutionPlan, unit: SpeedUnit
) -> dict[str, tuple[StreamName, Quantity]]:
    """Returns the sensors for speeds and stays, by names such as ``road north last speed``."""
    measures: dict[str, tuple[StreamName, Quantity]] = {}
    for stream, outputs in plan.outputs.items():
        for output, index in outputs.items():
            operator = plan.operators[index]
            prefix = output_name(stream, output)
            if operator.counts == "line" and "ground" in operator.params:
                measures[f"{prefix} {LAST_SPEED}"] = stream, unit
            elif operator.counts == "zone" and "exits" in OPERATORS[operator.kind].fields:
                measures[f"{prefix} {LAST_STAY}"] = stream, "duration"
                measures[f"{prefix} {LONGEST_STAY}"] = stream, "duration"
    return measures


def custom_outputs(plan: ExecutionPlan) -> list[str]:
    """Returns the :func:`output_name` of each output of a custom operator, and of each state."""
    names = []
    for stream, outputs in plan.outputs.items():
        for output, index in outputs.items():
            operator = plan.operators[index]
            if operator.custom is not None or operator.gives == "value":
                names.append(output_name(stream, output))
    return names


def planned_zones(plan: ExecutionPlan) -> dict[str, StreamName]:
    """Returns the stream of each output that is a zone, by :func:`output_name`."""
    zones = {}
    for stream, outputs in plan.outputs.items():
        for output, index in outputs.items():
            if plan.operators[index].is_zone:
                zones[output_name(stream, output)] = stream
    return zones


def _quantity(plan: ExecutionPlan, operator: PlannedOperator, field: str) -> Quantity:
    if operator.kind == "window" and field in ("value", "running"):
        if operator.params["aggregate"] == "sum":  # over frames, so it has no physical unit
            return "number"
        return _quantity(plan, plan.operators[operator.inputs[0]], operator.params["field"])
    if operator.gives == "tracks" and operator.custom is None and operator.inputs:
        if operator.params.get("name") == field:
            return "speed" if operator.kind == "speed" else "number"
        return _quantity(plan, plan.operators[operator.inputs[0]], field)
    fields = OPERATORS[operator.kind].fields if operator.kind in OPERATORS else {}
    return _QUANTITY_OF_FIELD[fields[field]] if field in fields else "number"
