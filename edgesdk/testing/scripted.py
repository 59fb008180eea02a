"""A mock detector, classifier and signal, for testing an application without models or a broker."""

from __future__ import annotations

import copy
import functools
from collections.abc import Iterable, Sequence
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import UsageError
from edgesdk.graph import Application, Camera, FrameInfo, FrameView, Stream, operator
from edgesdk.graph import parameters as check
from edgesdk.graph.node import GraphNode
from edgesdk.graph.regions.merging import iou
from edgesdk.support.durations import format_count
from edgesdk.values import Classification, Detections

Returned = TypeVar("Returned")
_Object = tuple[str, tuple[float, ...], float]  # label, box and score

_DEFAULT_SCORE = 0.9


class ScriptedDetector:
    """Returns given objects instead of running a model.

    *script* has one list per frame of the source. Each object is ``(label, box)`` or ``(label, box,
    score)``, with the box as ``x1, y1, x2, y2`` in pixels and a default score of 0.9. Raises
    UsageError for anything else.

    Examples:
        >>> from edgesdk.testing import ScriptedDetector
        >>> detector = ScriptedDetector([[("person", (x, 50, x + 40, 150))] for x in (10, 20)])
        >>> results = edge.run(detector.replace_in(people), detector.frames(320, 240))
        >>> [result["tracks"].track_ids.tolist() for result in results]
        [[1], [1]]
    """

    def __init__(self, script: Iterable[Iterable[Sequence[Any]]]) -> None:
        self._script = _read_script(self, script)

    def replace_in(
        self, app: Application[Returned], model: check.Model | None = None
    ) -> Application[Returned]:
        """Returns a copy of *app* in which this script replaces the *model* of ``detect``, or else
        every detector's model.

        ``classes`` and ``score`` still apply; crops, masks and ``regions`` do not. A frame beyond
        the script's end fails.
        """
        labels = sorted({label for objects in self._script for label, _, _ in objects})
        reference = None if model is None else check.model("replace_in", "model", model)

        @functools.wraps(app.function)  # keeps its parameters
        def build_graph(camera: Camera, **params: Any) -> Returned:
            frames: Stream[Any] = camera
            node = frames.apply(scripted_detections, script=self._script, labels=labels)._node
            build = node.build
            build.mock_detectors[reference] = node
            outputs = app.function(camera, **params)
            if reference is not None and reference not in build.detectors:
                raise UsageError(
                    f"application {app.name!r} does not detect with {reference!r}; it "
                    f"uses {', '.join(build.detectors) or 'no detector'}"
                )
            return outputs

        scripted = copy.copy(app)
        scripted.function = build_graph
        return scripted

    def frames(self, width: int = 640, height: int = 480) -> list[NDArray[np.uint8]]:
        """Returns a BGR frame for each entry of the script, with its objects as white boxes on
        grey, so that a motion gate passes the frames in which they move."""
        frames = []
        for objects in self._script:
            frame = np.full((height, width, 3), 64, np.uint8)
            for _, box, _ in objects:
                x1, y1, x2, y2 = (max(0, round(coordinate)) for coordinate in box)
                frame[y1:y2, x1:x2] = 255
            frames.append(frame)
        return frames


class ScriptedClassifier:
    """Returns given answers instead of running a model on crops.

    *script* is like that of :class:`ScriptedDetector`, with the classifier's labels. A crop gets
    the label and the score of the box that overlaps it most, and no answer if none does.

    Examples:
        >>> from edgesdk.testing import ScriptedClassifier, ScriptedDetector
        >>> @edge.app
        ... def colours(camera):
        ...     return camera.detect("cars").track().classify("paint", name="colour", settle=True)
        >>> detector = ScriptedDetector([[("car", (50, 50, 150, 100))]] * 10)
        >>> classifier = ScriptedClassifier([[("red", (50, 50, 150, 100))]] * 10)
        >>> app = classifier.replace_in(detector.replace_in(colours))
        >>> list(edge.run(app, detector.frames(), fps=5))[-1]["output"].attributes["attributes"]
        ({'colour': 'red'},)
    """

    def __init__(self, script: Iterable[Iterable[Sequence[Any]]]) -> None:
        self._script = _read_script(self, script)

    def replace_in(
        self, app: Application[Returned], model: check.Model | None = None
    ) -> Application[Returned]:
        """Returns a copy of *app* in which this script replaces the *model* of ``classify`` on
        detections or tracks, or else every such model. A frame beyond the script's end fails."""
        reference = None if model is None else check.model("replace_in", "model", model)

        @functools.wraps(app.function)  # keeps its parameters
        def build_graph(camera: Camera, **params: Any) -> Returned:
            mocks = []

            def mock(boxes: GraphNode, selectors: tuple[GraphNode, ...]) -> GraphNode:
                crops: Stream[Any] = Stream(boxes, selectors)
                mocks.append(crops.apply(scripted_answers, script=self._script))
                return mocks[-1]._node

            camera._node.build.mock_classifiers[reference] = mock
            outputs = app.function(camera, **params)
            if not mocks:
                named = "" if reference is None else f" with {reference!r}"
                raise UsageError(f"application {app.name!r} does not classify crops{named}")
            return outputs

        scripted = copy.copy(app)
        scripted.function = build_graph
        return scripted


class ScriptedSignal:
    """Gives the signal *name* the *values*, one for each frame of the source. None is unknown.

    Examples:
        >>> from edgesdk.testing import ScriptedSignal
        >>> @edge.app
        ... def stop(camera):
        ...     return camera.signal("phase").equals("red")
        >>> app = ScriptedSignal("phase", [None, "green", "red"]).replace_in(stop)
        >>> [result["output"] for result in edge.run(app, [np.zeros((8, 8, 3), np.uint8)] * 3)]
        [None, False, True]
    """

    def __init__(self, name: str, values: Iterable[str | None]) -> None:
        self._name = name
        self._values = tuple(values)
        for value in self._values:
            if value is not None and not isinstance(value, str):
                raise UsageError(
                    f"ScriptedSignal: a value is {value!r:.60}; expected a text or None"
                )

    def replace_in(self, app: Application[Returned]) -> Application[Returned]:
        """Returns a copy of *app* that gets these values. A frame beyond their end fails."""

        @functools.wraps(app.function)  # keeps its parameters
        def build_graph(camera: Camera, **params: Any) -> Returned:
            frames: Stream[Any] = camera
            mock = frames.apply(scripted_signal, values=self._values)
            camera._node.build.mock_signals[self._name] = mock._node
            return app.function(camera, **params)

        scripted = copy.copy(app)
        scripted.function = build_graph
        return scripted


@operator(version=1)
def scripted_signal(frame: FrameView, info: FrameInfo, values: Sequence[str | None]) -> str | None:
    if info.sequence > len(values):
        raise ValueError(f"the signal's script ends after {format_count(len(values), 'frame')}")
    return values[info.sequence - 1]


@operator(version=1)
def scripted_answers(
    crops: Detections, info: FrameInfo, script: Sequence[Sequence[_Object]]
) -> list[Classification]:
    objects = _objects_at(script, info)
    labels = sorted({label for frame in script for label, _, _ in frame}) if len(crops) else []
    boxes = np.array([box for _, box, _ in objects], np.float32).reshape(-1, 4)
    answers = []
    for overlaps in iou(crops.boxes[:, None], boxes[None]):
        if overlaps.max(initial=0) > 0:
            label, _, score = objects[overlaps.argmax()]
            answers.append(Classification((labels.index(label),), (label,), (score,)))
        else:
            answers.append(Classification((), (), ()))
    return answers


@operator(version=1)
def scripted_detections(
    frame: FrameView, info: FrameInfo, script: Sequence[Sequence[_Object]], labels: Sequence[str]
) -> Detections:
    objects = _objects_at(script, info)
    return Detections(
        boxes=np.array([box for _, box, _ in objects], np.float32).reshape(-1, 4),
        scores=np.array([score for _, _, score in objects], np.float32),
        label_ids=np.array([labels.index(label) for label, _, _ in objects], np.int32),
        labels=tuple(label for label, _, _ in objects),
    )


def _objects_at(script: Sequence[Sequence[_Object]], info: FrameInfo) -> Sequence[_Object]:
    if info.sequence > len(script):
        raise ValueError(
            f"the script ends after {format_count(len(script), 'frame')}; add [] for an empty frame"
        )
    return script[info.sequence - 1]


def _read_script(
    mock: object, script: Iterable[Iterable[Sequence[Any]]]
) -> tuple[tuple[_Object, ...], ...]:
    name = type(mock).__name__
    return tuple(_read_frame(name, index, objects) for index, objects in enumerate(script))


def _read_frame(mock: str, index: int, objects: Iterable[Sequence[Any]]) -> tuple[_Object, ...]:
    try:
        return tuple(_read_object(*fields) for fields in objects)
    except (TypeError, ValueError):
        raise UsageError(
            f"{mock}: frame {index} is {objects!r:.80}; expected a list of objects, such "
            'as [("person", (x1, y1, x2, y2), 0.9)]'
        ) from None


def _read_object(label: str, box: Sequence[float], score: float = _DEFAULT_SCORE) -> _Object:
    x1, y1, x2, y2 = map(float, box)
    if not (isinstance(label, str) and x1 <= x2 and y1 <= y2 and 0 <= score <= 1):
        raise ValueError
    return label, (x1, y1, x2, y2), float(score)
