"""Renders an execution plan as text, Mermaid or JSON."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from edgesdk.graph.arguments import EXACT_CONTENT
from edgesdk.graph.plan import ExecutionPlan, PlannedOperator
from edgesdk.support.durations import format_duration
from edgesdk.support.redaction import redact, redact_url


def _count_operators(plan: ExecutionPlan) -> dict[str, int]:
    """Counts operators (without cameras) with merging, and how many there would be without."""
    counted = [p for p in plan.operators if p.role != "source"]
    models = [p for p in counted if p.role == "inference"]
    return {
        "operators": len(counted),
        "without_sharing": sum(len(p.applications) for p in counted),
        "inferences": len(models),
        "inferences_without_sharing": sum(len(p.applications) for p in models),
    }


def as_document(plan: ExecutionPlan) -> dict[str, Any]:
    """Returns what ``edgesdk graph --json`` prints. Inputs, selectors and outputs are indices of
    operators; sinks are without credentials."""
    applications = [
        {
            "name": name,
            "camera": camera,
            "deadline_ns": plan.applications[name].deadline_ns,
            "weight": plan.applications[name].weight,
            "place": str(plan.applications[name].place),
            "outputs": dict(outputs),
        }
        for (name, camera), outputs in plan.outputs.items()
    ]
    operators = [
        {
            "index": p.index,
            "id": p.id,
            "operator": p.name,
            "role": p.role,
            "camera": p.camera,
            "gives": p.gives,
            "inputs": p.inputs,
            "selectors": sorted(p.selectors),
            "params": dict(p.params),
            "model": None if p.model is None else p.model.name,
            "card_digest": p.card_digest,
            "applications": sorted(p.applications),
            "shared": len(p.applications) > 1,
            "unhashed": list(p.unhashed),
            "places": [str(place) for place in p.places],
        }
        for p in plan.operators
    ]
    sinks = [
        {
            **{name: getattr(s, name) for name in ("application", "camera", "kind")},
            "to": _target(s.params),
            **{name: getattr(s, name) for name in ("output", "operator")},
        }
        for s in plan.sinks
    ]
    return {
        "schema": 1,
        "command": "graph",
        "applications": applications,
        "operators": operators,
        "sinks": sinks,
        "sharing": _count_operators(plan),
    }


def _target(params: Mapping[str, Any]) -> str:
    if "custom" in params:
        return redact(f"{params['custom'].kind}:{params['custom'].target}")
    function = params.get("function")
    if function is not None:
        return str(getattr(function, "__name__", type(function).__name__))
    target = redact_url(params["url"]) if "url" in params else redact(str(params.get("path", "")))
    return target + (f" {params['topic']}" if "topic" in params else "")


def _parameter_text(p: PlannedOperator) -> str:
    """Formats parameters as they were written, omitting unset ones."""
    parts = []
    for key, value in p.params.items():
        if value is None or (key == "anchor" and p.params.get("zone", 0) is None):
            continue
        if key == EXACT_CONTENT:
            continue
        if key == "score" and p.role == "inference":
            continue  # the inference's score floor; the user's threshold is a later filter
        if key == "nanoseconds":
            parts.append(f"seconds={value / 1e9:g}")
        elif key.endswith("_ns"):
            parts.append(f"{key[:-3]}={format_duration(value)}")
        else:
            parts.append(f"{key}={_format_value(value)}")
    return ", ".join(parts)


def _format_value(value: object) -> str:
    if isinstance(value, float):
        return f"{value:g}"
    if isinstance(value, tuple):
        return "(" + ", ".join(_format_value(item) for item in value) + ")"
    return repr(value) if not isinstance(value, str) else value


def _title(p: PlannedOperator) -> str:
    model = "" if p.model is None else f" {p.model.name}"
    crops = " each crop" if p.role == "inference" and len(p.inputs) > 1 else ""
    return f"{p.name}{crops}{model}"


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
        camera_operators = [p for p in plan.operators if p.camera == camera]
        root = next(p.index for p in camera_operators if p.role == "source")
        lines += _branches(plan, camera_operators, root, "")
    operators, operators_unshared, inferences, inferences_apart = _count_operators(plan).values()
    lines += [
        "",
        f"{operators} operators, {operators_unshared} without sharing; "
        f"inferences {inferences}, {inferences_apart} without sharing",
    ]
    return "\n".join(lines)


def _branches(
    plan: ExecutionPlan, camera_operators: list[PlannedOperator], parent: int, indent: str
) -> Iterator[str]:
    below = [p for p in camera_operators if p.role != "source" and _parent(p) == parent]
    for i, p in enumerate(below):
        last = i == len(below) - 1
        yield f"{indent}{'└─' if last else '├─'} {_line(plan, p)}"
        yield from _branches(plan, camera_operators, p.index, indent + ("   " if last else "│  "))


def _parent(p: PlannedOperator) -> int:
    above = p.selectors if p.role == "selector" and p.selectors else p.inputs
    return max(above)


def _line(plan: ExecutionPlan, p: PlannedOperator) -> str:
    parameters = _parameter_text(p)
    parts = [_title(p) + (f" ({parameters})" if parameters else "")]
    above = [plan.operators[i].selectors for i in p.inputs]
    if p.role == "stateful" and p.selectors and p.selectors not in above:
        names = " and ".join(_chain(plan, i) for i in sorted(p.selectors))
        parts.append(f"after {names}")
    parts.append(p.id[:8])
    if len(p.applications) > 1:
        parts.append("SHARED by " + ", ".join(sorted(p.applications)))
    else:
        parts.append(next(iter(p.applications)))
    if p.unhashed:
        parts.append(f"LOCAL: reads {'; '.join(p.unhashed)}")
    output_names = [
        f"{app}.{name}"
        for (app, camera), outputs in plan.outputs.items()
        if camera == p.camera
        for name, index in outputs.items()
        if index == p.index
    ]
    output_names += [f"{s.kind} {_target(s.params)}" for s in plan.sinks if s.operator == p.index]
    return "  ".join(parts) + (f"  => {', '.join(output_names)}" if output_names else "")


def _chain(plan: ExecutionPlan, index: int) -> str:
    p = plan.operators[index]
    above = [_chain(plan, i) for i in sorted(p.selectors)]
    return " and ".join([*above, f"{p.name} {p.id[:4]}"])


_SHAPES = {
    "source": ("([", "])"),
    "selector": ("{{", "}}"),
    "value": ("[", "]"),
    "inference": ("[[", "]]"),
    "stateful": ("[(", ")]"),
}


def as_mermaid(plan: ExecutionPlan) -> str:
    """Draws a Mermaid flowchart: solid arrows carry values, dotted ones selections; shared
    operators are filled.

    Shapes: hexagons select, double frames infer, drums keep state.
    """
    lines = ["flowchart TD"]
    for camera in plan.cameras:
        lines.append(f'  subgraph {_name("camera", camera)}["camera {_escape_label(camera)}"]')
        for p in (p for p in plan.operators if p.camera == camera):
            before, after = _SHAPES[p.role]
            parameters = "" if p.role == "source" else _escape_label(_parameter_text(p))
            detail = f"<br/><small>{parameters}</small>" if parameters else ""
            shared = "<br/>shared by " + ", ".join(sorted(p.applications))
            label = (
                _escape_label(_title(p)) + detail + (_escape_label(shared) if _is_shared(p) else "")
            )
            lines.append(f'    n{p.index}{before}"{label}"{after}')
        lines.append("  end")
    for p in plan.operators:
        lines += [f"  n{i} --> n{p.index}" for i in p.inputs]
        lines += [f"  n{i} -.-> n{p.index}" for i in sorted(p.selectors)]
    for (app, camera), outputs in plan.outputs.items():
        for name, index in outputs.items():
            node = _name("out", f"{app}.{camera}.{name}")
            lines.append(f'  n{index} --> {node}(["{_escape_label(f"{app}: {name}")}"])')
    for number, sink in enumerate(plan.sinks):
        label = _escape_label(f"{sink.kind} {_target(sink.params)}")
        lines.append(f'  n{sink.operator} --> sink{number}[/"{label}"/]')
    filled = [f"n{p.index}" for p in plan.operators if _is_shared(p)]
    if filled:
        lines.append("  classDef shared fill:#cfe8cf,stroke:#2e7d32,stroke-width:2px,color:#000")
        lines.append(f"  class {','.join(filled)} shared")
    return "\n".join(lines)


def _is_shared(p: PlannedOperator) -> bool:
    return len(p.applications) > 1 and p.role != "source"


def _name(kind: str, name: str) -> str:
    """Returns a Mermaid identifier, one for each *name*."""
    return kind + "_" + name.encode().hex()


def _escape_label(text: str) -> str:
    escapes = {'"': "#quot;", "<": "#lt;", ">": "#gt;"}
    protected = text.replace("<br/>", "\0")
    for char, escape in escapes.items():
        protected = protected.replace(char, escape)
    return protected.replace("\0", "<br/>")
