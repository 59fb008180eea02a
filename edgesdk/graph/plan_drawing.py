"""Renders an execution plan as text, Mermaid or JSON."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from edgesdk.graph.arguments import EXACT_CONTENT
from edgesdk.graph.plan import ExecutionPlan, PlannedOperator, PlannedSink
from edgesdk.support.durations import format_count, format_duration
from edgesdk.support.redaction import redact, redact_url

# The brackets around the label of a Mermaid node, by the operator's role.
_MERMAID_SHAPES = {
    "source": ("([", "])"),
    "selector": ("{{", "}}"),
    "value": ("[", "]"),
    "inference": ("[[", "]]"),
    "stateful": ("[(", ")]"),
}


def _count_operators(plan: ExecutionPlan) -> dict[str, int]:
    """Counts operators (without cameras) with merging, and how many there would be without."""
    operators = [operator for operator in plan.operators if operator.role != "source"]
    inferences = [operator for operator in operators if operator.role == "inference"]
    return {
        "operators": len(operators),
        "without_sharing": sum(len(operator.applications) for operator in operators),
        "inferences": len(inferences),
        "inferences_without_sharing": sum(len(operator.applications) for operator in inferences),
    }


def as_document(plan: ExecutionPlan) -> dict[str, Any]:
    """Returns the document that ``edgesdk graph --json`` prints. Inputs, selectors and outputs are
    indices of operators; sinks are without credentials."""
    return {
        "schema": 1,
        "command": "graph",
        "applications": [_application_entry(plan, name, camera) for name, camera in plan.outputs],
        "operators": [_operator_entry(operator) for operator in plan.operators],
        "sinks": [_sink_entry(sink) for sink in plan.sinks],
        "sharing": _count_operators(plan),
    }


def _application_entry(plan: ExecutionPlan, name: str, camera: str) -> dict[str, Any]:
    application = plan.applications[name]
    return {
        "name": name,
        "camera": camera,
        "deadline_ns": application.deadline_ns,
        "weight": application.weight,
        "place": str(application.place),
        "outputs": dict(plan.outputs[name, camera]),
    }


def _operator_entry(operator: PlannedOperator) -> dict[str, Any]:
    return {
        "index": operator.index,
        "id": operator.id,
        "operator": operator.name,
        "role": operator.role,
        "camera": operator.camera,
        "gives": operator.gives,
        "inputs": operator.inputs,
        "selectors": sorted(operator.selectors),
        "params": dict(operator.params),
        "model": None if operator.model is None else operator.model.name,
        "card_digest": operator.card_digest,
        "applications": sorted(operator.applications),
        "shared": len(operator.applications) > 1,
        "unhashed": list(operator.unhashed),
        "places": [str(place) for place in operator.places],
    }


def _sink_entry(sink: PlannedSink) -> dict[str, Any]:
    return {
        "application": sink.application,
        "camera": sink.camera,
        "kind": sink.kind,
        "to": _destination(sink),
        "output": sink.output,
        "operator": sink.operator,
    }


def _destination(sink: PlannedSink) -> str:
    """Describes where *sink* delivers its records, without credentials."""
    params = sink.params
    if "custom" in params:
        return redact(f"{params['custom'].kind}:{params['custom'].target}")
    function = params.get("function")
    if function is not None:
        return str(getattr(function, "__name__", type(function).__name__))

    target = redact_url(params["url"]) if "url" in params else redact(str(params.get("path", "")))
    return f"{target} {params['topic']}" if "topic" in params else target


def _parameter_text(operator: PlannedOperator) -> str:
    """Formats parameters as they were written, omitting unset ones."""
    has_unset_zone = "zone" in operator.params and operator.params["zone"] is None
    parts = []
    for key, value in operator.params.items():
        if value is None or key == EXACT_CONTENT:
            continue
        if key == "anchor" and has_unset_zone:
            continue
        if key == "score" and operator.role == "inference":
            continue  # the inference's score floor; the user's threshold is a later filter

        if key == "nanoseconds":
            parts.append(f"seconds={value / 1e9:g}")
        elif key.endswith("_ns"):
            parts.append(f"{key.removesuffix('_ns')}={format_duration(value)}")
        else:
            parts.append(f"{key}={_format_value(value)}")
    return ", ".join(parts)


def _format_value(value: object) -> str:
    if isinstance(value, float):
        return f"{value:g}"
    if isinstance(value, tuple):
        return "(" + ", ".join(_format_value(item) for item in value) + ")"
    return value if isinstance(value, str) else repr(value)


def _title(operator: PlannedOperator) -> str:
    model = "" if operator.model is None else f" {operator.model.name}"
    crops = " each crop" if operator.role == "inference" and len(operator.inputs) > 1 else ""
    return f"{operator.name}{crops}{model}"


def as_text(plan: ExecutionPlan) -> str:
    """Draws one tree per camera, with each operator below its last dependency."""
    lines = []
    for (name, camera), outputs in plan.outputs.items():
        app = plan.applications[name]
        lines.append(
            f"{name} on {camera}: deadline {format_duration(app.deadline_ns)}, weight "
            f"{app.weight:g}, outputs {', '.join(outputs)} ({app.place})"
        )

    for camera in plan.cameras:
        lines += ["", f"camera {camera}"]
        camera_operators = [operator for operator in plan.operators if operator.camera == camera]
        root = next(operator.index for operator in camera_operators if operator.role == "source")
        lines += _branches(plan, camera_operators, root, "")

    counts = _count_operators(plan)
    lines += [
        "",
        f"{format_count(counts['operators'], 'operator')}, {counts['without_sharing']} without "
        f"sharing; inferences {counts['inferences']}, "
        f"{counts['inferences_without_sharing']} without sharing",
    ]
    return "\n".join(lines)


def _branches(
    plan: ExecutionPlan, camera_operators: list[PlannedOperator], parent: int, indent: str
) -> Iterator[str]:
    """Yields the lines of the tree below the operator with the index *parent*."""
    children = [
        operator
        for operator in camera_operators
        if operator.role != "source" and _parent(operator) == parent
    ]
    for child in children:
        is_last = child is children[-1]
        branch = "└─" if is_last else "├─"
        child_indent = indent + ("   " if is_last else "│  ")
        yield f"{indent}{branch} {_line(plan, child)}"
        yield from _branches(plan, camera_operators, child.index, child_indent)


def _parent(operator: PlannedOperator) -> int:
    if operator.role == "selector" and operator.selectors:
        return max(operator.selectors)
    return max(operator.inputs)


def _line(plan: ExecutionPlan, operator: PlannedOperator) -> str:
    """Describes *operator* in one line of the tree."""
    parameters = _parameter_text(operator)
    parts = [_title(operator) + (f" ({parameters})" if parameters else "")]

    input_selectors = [plan.operators[index].selectors for index in operator.inputs]
    has_own_selectors = bool(operator.selectors) and operator.selectors not in input_selectors
    if operator.role == "stateful" and has_own_selectors:
        chains = [_selector_chain(plan, index) for index in sorted(operator.selectors)]
        parts.append(f"after {' and '.join(chains)}")

    parts.append(operator.id[:8])
    if len(operator.applications) > 1:
        parts.append("SHARED by " + ", ".join(sorted(operator.applications)))
    else:
        parts.append(next(iter(operator.applications)))
    if operator.unhashed:
        parts.append(f"LOCAL: reads {'; '.join(operator.unhashed)}")
    if consumers := _outputs_and_sinks(plan, operator):
        parts.append(f"=> {', '.join(consumers)}")
    return "  ".join(parts)


def _outputs_and_sinks(plan: ExecutionPlan, operator: PlannedOperator) -> list[str]:
    """Names the application outputs and the sinks that receive the value of *operator*."""
    names = []
    for (app, camera), outputs in plan.outputs.items():
        if camera == operator.camera:
            names += [f"{app}.{name}" for name, index in outputs.items() if index == operator.index]
    for sink in plan.sinks:
        if sink.operator == operator.index:
            names.append(f"{sink.kind} {_destination(sink)}")
    return names


def _selector_chain(plan: ExecutionPlan, index: int) -> str:
    """Names the selector at *index*, after those that precede it."""
    selector = plan.operators[index]
    preceding = [_selector_chain(plan, earlier) for earlier in sorted(selector.selectors)]
    return " and ".join([*preceding, f"{selector.name} {selector.id[:4]}"])


def as_mermaid(plan: ExecutionPlan) -> str:
    """Draws a Mermaid flowchart: solid arrows carry values, dotted ones selections; shared
    operators are filled.

    Selectors are hexagons, inferences have double borders, and stateful operators are cylinders.
    """
    lines = ["flowchart TD"]
    for camera in plan.cameras:
        subgraph = _mermaid_id("camera", camera)
        lines.append(f'  subgraph {subgraph}["camera {_escape_label(camera)}"]')
        for operator in plan.operators:
            if operator.camera == camera:
                lines.append(f"    {_mermaid_node(operator)}")
        lines.append("  end")

    lines += _mermaid_arrows(plan)

    shared_nodes = [f"n{operator.index}" for operator in plan.operators if _is_shared(operator)]
    if shared_nodes:
        lines.append("  classDef shared fill:#cfe8cf,stroke:#2e7d32,stroke-width:2px,color:#000")
        lines.append(f"  class {','.join(shared_nodes)} shared")
    return "\n".join(lines)


def _mermaid_node(operator: PlannedOperator) -> str:
    label = _escape_label(_title(operator))
    parameters = "" if operator.role == "source" else _parameter_text(operator)
    if parameters:
        label += f"<br/><small>{_escape_label(parameters)}</small>"
    if _is_shared(operator):
        label += _escape_label("<br/>shared by " + ", ".join(sorted(operator.applications)))

    opening, closing = _MERMAID_SHAPES[operator.role]
    return f'n{operator.index}{opening}"{label}"{closing}'


def _mermaid_arrows(plan: ExecutionPlan) -> list[str]:
    """Returns the lines that connect operators with each other, with outputs and with sinks."""
    lines = []
    for operator in plan.operators:
        lines += [f"  n{index} --> n{operator.index}" for index in operator.inputs]
        lines += [f"  n{index} -.-> n{operator.index}" for index in sorted(operator.selectors)]

    for (app, camera), outputs in plan.outputs.items():
        for name, index in outputs.items():
            node = _mermaid_id("out", f"{app}.{camera}.{name}")
            label = _escape_label(f"{app}: {name}")
            lines.append(f'  n{index} --> {node}(["{label}"])')

    for number, sink in enumerate(plan.sinks):
        label = _escape_label(f"{sink.kind} {_destination(sink)}")
        lines.append(f'  n{sink.operator} --> sink{number}[/"{label}"/]')
    return lines


def _is_shared(operator: PlannedOperator) -> bool:
    return len(operator.applications) > 1 and operator.role != "source"


def _mermaid_id(kind: str, name: str) -> str:
    """Returns a valid Mermaid identifier that is unique to *name*."""
    return kind + "_" + name.encode().hex()


def _escape_label(text: str) -> str:
    """Escapes Mermaid's special characters, except in the line break ``<br/>``."""
    escapes = {'"': "#quot;", "<": "#lt;", ">": "#gt;"}
    protected = text.replace("<br/>", "\0")
    for char, escape in escapes.items():
        protected = protected.replace(char, escape)
    return protected.replace("\0", "<br/>")
