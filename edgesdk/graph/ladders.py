"""Builds cheaper, less accurate variants of an inference, for measurement and as a
plan's ladder.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from types import MappingProxyType
from typing import Any

import msgspec
import numpy as np

from edgesdk.errors import ModelError
from edgesdk.graph.application import Application
from edgesdk.graph.compiler import operator_id
from edgesdk.graph.node import GraphNode
from edgesdk.graph.operators import version_of
from edgesdk.graph.place import graph_error
from edgesdk.graph.plan import Card, ExecutionPlan, PlannedLadder, PlannedOperator, PlannedRung
from edgesdk.graph.regions import keeps_state
from edgesdk.graph.streams import Camera, DetectionStream, Stream
from edgesdk.values import Detections

log = logging.getLogger(__name__)

JITTER = 0.3
"""The fraction by which the frame interval may differ from the one at which a ladder
was measured.
"""


class MeasuredRung(msgspec.Struct, frozen=True, kw_only=True):
    """Describes one degradation level of an inference, as measured on one camera.

    *model* is the card's name. *frames* is the fraction of frames processed; the others repeat the
    previous result. *accuracy* is the F1 score against the best rung, at an IoU of 0.5. *work_ms*
    is this machine's mean time per frame, including skipped frames.
    """

    model: str
    frames: float = 1.0
    accuracy: float
    work_ms: float


class SceneSummary(msgspec.Struct, frozen=True, kw_only=True):
    """Summarises a camera's scene: class frequencies, object height (mean and deviation of the
    logarithm of its fraction of the frame), how height grows from top to bottom (which indicates
    the camera angle), and brightness from 0 to 1.
    """

    labels: dict[str, float]
    size: float
    sizes: float
    slope: float
    light: float

    def unlike(self, other: SceneSummary) -> float:
        """Returns the distance between two scenes. 1 is large: different classes, or objects half
        the size.
        """
        own_shares, other_shares = (
            {n.casefold(): s for n, s in scene.labels.items()} for scene in (self, other)
        )
        labels = (
            sum(
                abs(own_shares.get(n, 0) - other_shares.get(n, 0))
                for n in own_shares | other_shares
            )
            / 2
        )
        size = abs(self.size - other.size) + abs(self.sizes - other.sizes)
        angle, light = abs(self.slope - other.slope) / 4, abs(self.light - other.light)
        return labels + size / 0.7 + angle + 2 * light


class Ladder(msgspec.Struct, frozen=True, kw_only=True):
    """Lists the rungs of an inference on one camera, most accurate first.

    Attributes:
        pictures: The number of frames measured.
        things: The number of objects that the best rung detected in them.
        learnt_from: The camera that the ladder came from, if these frames only confirmed it.
        interval_ns: The interval between the measured frames.
        head: The digest of the best rung's score head.
    """

    rungs: tuple[MeasuredRung, ...]
    pictures: int
    things: int
    scene: SceneSummary | None = None
    learnt_from: str = ""
    interval_ns: int = 0
    head: str = ""


def with_model(plan: ExecutionPlan, index: int, card: Card) -> PlannedOperator:
    """Returns inference *index* of *plan* as it would be with *card*; it has no index yet."""
    original = plan.operators[index]
    identity = operator_id(
        name=original.kind,
        version=version_of(original.kind, original.params),
        parameters=dict(original.params),
        model=card.digest,
        inputs=[plan.operators[i].id for i in original.inputs],
        selectors=[plan.operators[i].id for i in original.selectors],
    )
    return replace(original, index=-1, id=identity, model=card)


def in_classes_of(detections: Detections, labels: Mapping[int, str]) -> Detections:
    """Returns a rung's detections with the ids and spelling of *labels*, those of the first
    rung's model, so that trackers and sinks see no change of class. Other classes are dropped."""
    if not labels:
        return detections
    ids = {name.casefold(): number for number, name in reversed(list(labels.items()))}
    detections = detections.select([label.casefold() in ids for label in detections.labels])
    numbers = [ids[label.casefold()] for label in detections.labels]
    names = tuple(labels[number] for number in numbers)
    return replace(detections, label_ids=np.array(numbers, np.int32), labels=names)


def add_ladders(
    plan: ExecutionPlan,
    ladders: Mapping[tuple[str, str], Ladder],
    resolve: Callable[[str], Card],
) -> ExecutionPlan:
    """Returns *plan* with the rungs that its applications accept.

    *ladders* is keyed by camera and operator id. A shared operator meets the strictest
    application's accuracy. An application with several ladders splits its allowed loss among them.
    """
    inferences = [
        p for p in plan.operators if (p.camera, p.id) in ladders and p.role == "inference"
    ]
    operators = list(plan.operators)
    planned = {}
    for operator in inferences:
        floor = 0.0
        for name in operator.applications:
            app = plan.applications[name]
            own = [p for p in inferences if p.camera == operator.camera and name in p.applications]
            floor = max(floor, 1.0 if app.exact else app.accuracy ** (1 / len(own)))
        rungs: list[PlannedRung] = []
        ladder = ladders[operator.camera, operator.id]
        for number, rung in enumerate(ladder.rungs):
            if rung.accuracy < floor:
                continue
            index = operator.index
            if number and rung.model != operator.model.name:  # type: ignore[union-attr]
                try:
                    other = with_model(plan, operator.index, resolve(rung.model))
                except ModelError as error:
                    log.warning("the ladder of %s omits a rung: %s", operator.camera, error)
                    continue
                same = (p.index for p in operators[len(plan.operators) :] if p.id == other.id)
                index = next(same, len(operators))
                if index == len(operators):
                    operators.append(replace(other, index=index))
            age_ns = (1 / rung.frames - 1 + JITTER) * ladder.interval_ns or math.inf
            work_ns = rung.work_ms * 1e6
            rungs.append(PlannedRung(number, index, rung.frames, rung.accuracy, work_ns, age_ns))
        if len(rungs) > 1:
            weight = sum(plan.applications[name].weight for name in operator.applications)
            planned[operator.index] = PlannedLadder(tuple(rungs), weight)
    if not planned:
        return plan
    return replace(plan, operators=tuple(operators), ladders=MappingProxyType(planned))


BURST = 4
"""The number of consecutive frames used to measure the effect of frame skipping."""

Others = Callable[[str, "Sequence[str] | None"], Sequence[str]]
"""Returns the names of models that could replace another, given its reference and the required
classes.
"""


def comparison(application: Application[Any], others: Others, one_in: int = 1) -> Application[Any]:
    """Returns an application that runs the whole-frame detections of *application* with several
    models.

    It processes the same frames, or one in *one_in*, and has no sinks. Its outputs are named
    ``N/MODEL``, where N numbers the detectors. The outputs of the original model come first and are
    named ``N/``.
    """

    def compare(camera: Camera) -> dict[str, Stream[Any]]:
        returned = application.function(camera, **application._arguments)
        camera._node.build.sinks.clear()
        streams = list(returned.values()) if isinstance(returned, Mapping) else [returned]
        outputs: dict[str, Stream[Any]] = {}
        for number, (filtered, selectors) in enumerate(_detections(streams)):
            if one_in > 1:
                params = {"frames": BURST, "one_in": one_in}
                burst = camera._add("burst", "selector", "selection", params, selectors=selectors)
                selectors = (burst,)
            (inference,) = filtered.inputs
            if keeps_state(inference.params):
                inference = replace(inference, selectors=selectors)
            assert inference.model is not None
            reference = application._locate_model(inference.model)
            for model in ("", *others(reference, filtered.params["classes"])):
                node = replace(inference, model=model) if model else inference
                stream = DetectionStream(replace(filtered, inputs=(node,)), selectors)
                outputs[f"{number}/{model}"] = stream
        if not outputs:
            raise graph_error(
                application.name,
                "runs no detector on whole frames, so it has no ladder",
                application.place,
            )
        return outputs

    return Application(
        compare,
        name=application.name,
        deadline_ns=application.deadline_ns,
        weight=application.weight,
        cameras=application.cameras,
        place=application.place,
        rate=application.rate,
        keyframes=application.keyframes,
    )


def _detections(streams: Sequence[Any]) -> list[tuple[GraphNode, tuple[GraphNode, ...]]]:
    """Returns the filtered output of each whole-frame detector, with its selectors."""
    by_detector: dict[int, tuple[GraphNode, tuple[GraphNode, ...]]] = {}
    for stream in streams:
        waiting: list[GraphNode] = [stream._node]
        while waiting:
            node = waiting.pop()
            if node.kind == "filter" and node.inputs[0].kind == "detect":
                by_detector.setdefault(id(node.inputs[0]), (node, stream._selectors))
            waiting.extend(node.inputs)
    return list(by_detector.values())
