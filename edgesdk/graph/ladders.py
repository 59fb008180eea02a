"""Builds the ladders with which an application degrades gracefully under load.

A *ladder* lists cheaper, less accurate ways to run an inference: another model, fewer frames, or
both. Each is a *rung*. :func:`comparison` makes the application with which rungs are measured, and
:func:`add_ladders` adds the measured rungs to a plan. A list of models is an explicit ladder, which
needs no measurement; :func:`add_model_lists` adds those.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import replace
from types import MappingProxyType
from typing import Any

import msgspec
import numpy as np

from edgesdk.errors import ModelError
from edgesdk.graph.application import Application
from edgesdk.graph.compiler import operator_id
from edgesdk.graph.model_lists import score_scale
from edgesdk.graph.node import GraphNode
from edgesdk.graph.operators import version_of
from edgesdk.graph.place import graph_error
from edgesdk.graph.plan import Card, ExecutionPlan, PlannedLadder, PlannedOperator, PlannedRung
from edgesdk.graph.regions import keeps_state
from edgesdk.graph.streams import Camera, DetectionStream, Stream
from edgesdk.values import Detections

log = logging.getLogger(__name__)

JITTER = 0.3
"""The fraction by which the frame interval may differ from that of a ladder's measurement."""

BURST = 4
"""The number of consecutive frames used to measure the effect of frame skipping."""

# The differences between two scenes that each add 1 to their distance.
_LARGE_SIZE_DIFFERENCE = 0.7  # of logarithms: objects of half the size
_LARGE_SLOPE_DIFFERENCE = 4
_LARGE_LIGHT_DIFFERENCE = 0.5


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
    """Summarises a camera's scene, so that similar cameras can share a ladder.

    Attributes:
        labels: Each class's share of the detections.
        size: The mean logarithm of the objects' heights, as fractions of the frame's.
        sizes: The standard deviation of that logarithm.
        slope: How that logarithm grows from the top of the frame to the bottom, which indicates the
            camera angle.
        light: The brightness, from 0 to 1.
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
        own_shares = {name.casefold(): share for name, share in self.labels.items()}
        other_shares = {name.casefold(): share for name, share in other.labels.items()}
        share_differences = [
            abs(own_shares.get(name, 0) - other_shares.get(name, 0))
            for name in own_shares | other_shares
        ]
        label_distance = sum(share_differences) / 2  # 1 if they have no class in common

        size_difference = abs(self.size - other.size) + abs(self.sizes - other.sizes)
        size_distance = size_difference / _LARGE_SIZE_DIFFERENCE
        angle_distance = abs(self.slope - other.slope) / _LARGE_SLOPE_DIFFERENCE
        light_distance = abs(self.light - other.light) / _LARGE_LIGHT_DIFFERENCE
        return label_distance + size_distance + angle_distance + light_distance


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

    # Reversed, so that the first of several classes with one name wins.
    id_by_name = {name.casefold(): label_id for label_id, name in reversed(list(labels.items()))}
    detections = detections.select([label.casefold() in id_by_name for label in detections.labels])
    label_ids = [id_by_name[label.casefold()] for label in detections.labels]
    names = tuple(labels[label_id] for label_id in label_ids)
    return replace(detections, label_ids=np.array(label_ids, np.int32), labels=names)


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
        operator
        for operator in plan.operators
        if (operator.camera, operator.id) in ladders and operator.role == "inference"
    ]
    operators = list(plan.operators)
    planned_ladders = {}
    for inference in inferences:
        min_accuracy = _min_accuracy(plan, inference, inferences)
        ladder = ladders[inference.camera, inference.id]
        rungs = _plan_rungs(plan, inference, ladder, min_accuracy, resolve, operators)
        if len(rungs) > 1:
            weight = sum(plan.applications[name].weight for name in inference.applications)
            planned_ladders[inference.index] = PlannedLadder(tuple(rungs), weight)

    if not planned_ladders:
        return plan
    return replace(plan, operators=tuple(operators), ladders=MappingProxyType(planned_ladders))


def _min_accuracy(
    plan: ExecutionPlan, inference: PlannedOperator, with_ladders: Sequence[PlannedOperator]
) -> float:
    """Returns the accuracy that the strictest application requires of *inference*. *with_ladders*
    has all inferences that have a ladder."""
    on_camera = [operator for operator in with_ladders if operator.camera == inference.camera]
    min_accuracy = 0.0
    for name in inference.applications:
        application = plan.applications[name]
        ladder_count = len([operator for operator in on_camera if name in operator.applications])
        required = 1.0 if application.exact else application.accuracy ** (1 / ladder_count)
        min_accuracy = max(min_accuracy, required)
    return min_accuracy


def _plan_rungs(
    plan: ExecutionPlan,
    inference: PlannedOperator,
    ladder: Ladder,
    min_accuracy: float,
    resolve: Callable[[str], Card],
    operators: list[PlannedOperator],
) -> list[PlannedRung]:
    """Returns the rungs of *ladder* that reach *min_accuracy*. The inferences of their models are
    appended to *operators*, which begins with those of *plan*."""
    rungs = []
    for number, rung in enumerate(ladder.rungs):
        if rung.accuracy < min_accuracy:
            continue

        index = inference.index
        if number and rung.model != inference.model.name:  # type: ignore[union-attr]
            try:
                substitute = with_model(plan, inference.index, resolve(rung.model))
            except ModelError as error:
                log.warning("the ladder of %s omits a rung: %s", inference.camera, error)
                continue
            index = _append_once(operators, substitute, search_from=len(plan.operators))

        skipped_per_processed = 1 / rung.frames - 1
        # Without a measured interval, the age is not limited.
        age_ns = (skipped_per_processed + JITTER) * ladder.interval_ns or math.inf
        work_ns = rung.work_ms * 1e6
        rungs.append(PlannedRung(number, index, rung.frames, rung.accuracy, work_ns, age_ns))
    return rungs


def _append_once(
    operators: list[PlannedOperator], new: PlannedOperator, *, search_from: int
) -> int:
    """Returns the index of the operator with the camera and id of *new*, and appends *new* if
    there is none from the index *search_from* on."""
    for operator in operators[search_from:]:
        if operator.camera == new.camera and operator.id == new.id:
            return operator.index

    index = len(operators)
    operators.append(replace(new, index=index))
    return index


def add_model_lists(
    plan: ExecutionPlan,
    cameras: Container[str],
    resolve: Callable[[PlannedOperator, str], Card | None],
) -> ExecutionPlan:
    """Returns *plan* with a ladder for each detector on *cameras* that has a list of models.

    *resolve* returns the card for a detector and the reference of one of its better models, or None
    to omit that rung.
    """
    operators = list(plan.operators)
    ladders = dict(plan.ladders)
    for detector in plan.operators:
        if not detector.better_models or detector.camera not in cameras:
            continue

        rungs = []
        for number, reference in enumerate(detector.better_models):
            card = resolve(detector, reference)
            if card is None:
                continue
            rungs.append(PlannedRung(number, len(operators), model=card.name, is_optional=True))
            operators.append(_optional_inference(plan, detector, card, len(operators)))

        assert detector.model is not None
        last_number = len(detector.better_models)
        rungs.append(PlannedRung(last_number, detector.index, model=detector.model.name))
        weight = sum(plan.applications[name].weight for name in detector.applications)
        ladders[detector.index] = PlannedLadder(tuple(rungs), weight)
    return replace(plan, operators=tuple(operators), ladders=MappingProxyType(ladders))


def _optional_inference(
    plan: ExecutionPlan, detector: PlannedOperator, card: Card, index: int
) -> PlannedOperator:
    # The variant tells it from the detector of an application that names only this model.
    variant = f" for {detector.id} {score_scale(card)}"
    inference = with_model(plan, detector.index, card)
    return replace(inference, index=index, variant=variant, better_models=(), is_optional=True)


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
        for number, (filter_node, selectors) in enumerate(_detector_filters(streams)):
            if one_in > 1:
                params = {"frames": BURST, "one_in": one_in}
                burst = camera._add("burst", "selector", "selection", params, selectors=selectors)
                selectors = (burst,)
            (inference,) = filter_node.inputs
            if keeps_state(inference.params):
                inference = replace(inference, selectors=selectors)

            assert inference.model is not None
            reference = application._locate_model(inference.model)
            for model in ("", *others(reference, filter_node.params["classes"])):
                node = replace(inference, model=model) if model else inference
                stream = DetectionStream(replace(filter_node, inputs=(node,)), selectors)
                outputs[f"{number}/{model}"] = stream

        if not outputs:
            raise graph_error(
                application.name,
                "runs no detector on whole frames, so it has no ladder to measure; a list of "
                "models needs none",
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


def _detector_filters(streams: Sequence[Any]) -> list[tuple[GraphNode, tuple[GraphNode, ...]]]:
    """Returns the filter node that follows each whole-frame detector, with its selectors."""
    by_detector: dict[int, tuple[GraphNode, tuple[GraphNode, ...]]] = {}
    for stream in streams:
        stack: list[GraphNode] = [stream._node]
        while stack:
            node = stack.pop()
            follows_detector = node.kind == "filter" and node.inputs[0].kind == "detect"
            if follows_detector and not node.inputs[0].better_models:  # a list is its own ladder
                by_detector.setdefault(id(node.inputs[0]), (node, stream._selectors))
            stack.extend(node.inputs)
    return list(by_detector.values())
