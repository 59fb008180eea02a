"""Defines the symbolic graph that a user's function builds, before any model or camera is known."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

from edgesdk.graph.place import Place

if TYPE_CHECKING:
    from edgesdk.graph.custom import Operator

Role = Literal["source", "selector", "value", "inference", "stateful"]
"""How an operator is run. A *source* is a camera. A *selector*, such as a sample or a gate, decides
whether a frame passes. An *inference* runs a model. A *value* depends on the current frame only,
and a *stateful* operator also on earlier ones."""

MockClassifier = Callable[["GraphNode", "tuple[GraphNode, ...]"], "GraphNode"]

CAMERA_DETECTIONS = "camera_detections"
"""The kind of the inference that a camera has done itself. It has no model."""
SIGNAL = "signal"
"""The kind of a value from outside the video. It has no inputs."""
ANALYSED_BY_CAMERA = "analysed_by_camera"
"""The kind of the selector that precedes all others in an application with such an inference."""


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
    """Holds the state of one call of an application's function. Streams of two builds never mix.

    Attributes:
        call_stack: The applications whose functions are running, outermost first.
        pace: The factor that is applied to the rate of each ``sample()``.
        keyframes: Whether each ``sample()`` prefers keyframes.
        rates: The rates of the ``sample()`` calls as written, without *pace*.
        detectors: The model references of the ``detect()`` calls.
        asks_for_camera_detections: Whether a ``detect()`` has named the camera as its model.
        has_camera_detections: Whether the camera's stream has only the frames with its own
            detections. A second build sets it if the first has asked for them.
        samples: The parameters of each ``sample()``.
        asks_for_signals: Whether the application has called ``signal()``.
        signal_sample: The parameters of the sample that its signals follow. A second build sets it
            if the first has only equal samples.
        mock_signals: For tests, the nodes that replace signals, by name.
        mock_detectors: For tests, the nodes that replace the inference of ``detect()``, by model
            reference. The key None matches any model.
        mock_classifiers: Likewise for ``classify()`` on crops. Each takes the node of the boxes and
            its selectors.
    """

    application: str
    camera: str
    place: Place
    sinks: list[DeclaredSink] = field(default_factory=list)
    call_stack: list[str] = field(default_factory=list)
    pace: float = 1.0
    keyframes: bool = False
    rates: list[float] = field(default_factory=list)
    detectors: list[str] = field(default_factory=list)
    asks_for_camera_detections: bool = False
    has_camera_detections: bool = False
    samples: list[dict[str, Any]] = field(default_factory=list)
    asks_for_signals: bool = False
    signal_sample: dict[str, Any] | None = None
    mock_signals: dict[str, GraphNode] = field(default_factory=dict)
    mock_detectors: dict[str | None, GraphNode] = field(default_factory=dict)
    mock_classifiers: dict[str | None, MockClassifier] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"application {self.application!r} on camera {self.camera!r}"


@dataclass(frozen=True, eq=False)
class GraphNode:
    """Describes one operator as the user wrote it. Nodes compare by identity, and are merged by id
    during compilation.

    Attributes:
        output_kind: The name of its value type, such as ``detections``.
        inputs: The nodes whose values it takes.
        selectors: The selectors that must pass before it runs. Only selectors and operators with
            state have them, because they are part of their ids.
        params: The parameters that enter its id.
        model: The reference of its model, as written.
        written: The method that the user called, if that differs from *kind*.
        arguments: The keyword arguments with which a custom operator is called.
        overrides: Values that replace *params* without entering the id, because released ids are a
            stored format. None stands for the threshold of that name in the detector's card, if
            the card has one.
        better_models: For a detector with a list of models, the references before *model*.
        needs_whole_frame: Whether it is a detector with ``regions="frame"``, which has the id of
            one without ``regions``.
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
    written: str = ""
    arguments: Mapping[str, Any] = field(default_factory=dict)
    overrides: Mapping[str, float | None] = field(default_factory=dict)
    better_models: tuple[str, ...] = ()
    needs_whole_frame: bool = False


Box = tuple[float, float, float, float]
_WHOLE_FRAME: Box = (0.0, 0.0, 1.0, 1.0)


def box_of(node: GraphNode) -> Box | None:
    """Returns the box, in [0, 1] of the frame, that remains after the chain of crops and zones that
    ends at *node*; None if they do not overlap."""
    x1, y1, x2, y2 = _WHOLE_FRAME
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
    stack = [node]
    while stack:
        node = stack.pop()
        if node.role == "source":
            return node
        stack.extend(node.inputs)
    raise AssertionError("every stream begins at a camera")
