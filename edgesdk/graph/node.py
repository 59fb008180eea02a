"""Defines the symbolic graph that a user's function builds, before any model or camera is known."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

from edgesdk.graph.place import Place

if TYPE_CHECKING:
    from edgesdk.graph.custom import Operator

Role = Literal["source", "selector", "value", "inference", "stateful"]


@dataclass(frozen=True, eq=False)
class DeclaredSink:
    """Describes a destination of a stream's values, as the user declared it."""

    kind: str
    params: Mapping[str, Any]
    node: GraphNode
    selectors: tuple[GraphNode, ...]
    name: str | None  # the name that the user gave, if any
    place: Place


@dataclass(eq=False)
class Build:
    """Identifies one call of one application's function: streams of two builds never mix."""

    application: str
    camera: str
    place: Place
    sinks: list[DeclaredSink] = field(default_factory=list)
    entered: list[str] = field(default_factory=list)  # applications whose functions are running
    pace: float = 1.0  # the factor applied to each sample's rate
    keyframes: bool = False  # whether each sample prefers keyframes
    rates: list[float] = field(default_factory=list)  # the sample rates as written
    detectors: list[str] = field(default_factory=list)  # the model references of detect
    # Nodes that replace the inference of detect in tests, by model reference; None is any model.
    mock_detectors: dict[str | None, GraphNode] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"application {self.application!r} on camera {self.camera!r}"


@dataclass(frozen=True, eq=False)
class GraphNode:
    """Describes one operator as the user wrote it. Nodes compare by identity, and are merged by id
    during compilation.

    *inputs* are the nodes whose values it takes. *selectors* must pass before it runs; only
    selectors and stateful operators keep them, because they are part of their ids. *output_kind*
    names its value type. *params* enter its id; a custom operator is called with *arguments*.

    *overrides* replace *params* without entering the id, because released ids are a stored format.
    None stands for the threshold of that name in the detector's card, if it has one.
    """

    kind: str
    role: Role
    build: Build
    place: Place
    output_kind: str
    inputs: tuple[GraphNode, ...] = ()
    selectors: tuple[GraphNode, ...] = ()
    params: Mapping[str, Any] = field(default_factory=dict)
    model: str | None = None
    custom: Operator[Any, Any] | None = None
    written: str = ""  # the method that the user called, if it differs from the kind
    arguments: Mapping[str, Any] = field(default_factory=dict)
    overrides: Mapping[str, float | None] = field(default_factory=dict)


Box = tuple[float, float, float, float]


def box_of(node: GraphNode) -> Box | None:
    """Returns the part of the frame that *node* covers, in [0, 1]; None if nothing is left."""
    x1, y1, x2, y2 = 0.0, 0.0, 1.0, 1.0
    while node.inputs:
        if node.kind == "crop":
            corners = [node.params["box"][:2], node.params["box"][2:]]
        else:
            corners = list(node.params["polygon"])
        x1 = max(x1, min(x for x, _ in corners))
        y1 = max(y1, min(y for _, y in corners))
        x2 = min(x2, max(x for x, _ in corners))
        y2 = min(y2, max(y for _, y in corners))
        node = node.inputs[0]
    return (x1, y1, x2, y2) if x1 < x2 and y1 < y2 else None


def camera_of(node: GraphNode) -> GraphNode:
    """Returns the source node from which *node* derives."""
    waiting = [node]
    while waiting:
        node = waiting.pop()
        if node.role == "source":
            return node
        waiting.extend(node.inputs)
    raise AssertionError("every stream begins at a camera")
