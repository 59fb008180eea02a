"""Finds the operator that lost an object that is visible in a recorded frame.

The object is traced from the detector through all downstream operators, until one has it in its
input but not in its output. If the detector found it with a low score, both the detector and the
threshold are reported, because scores alone do not show which is at fault.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.node import CAMERA_DETECTIONS
from edgesdk.graph.operators.geometry import anchors_in, ignored, inside
from edgesdk.graph.plan import ExecutionPlan, PlannedOperator
from edgesdk.history.replay.answer_findings import answers_text
from edgesdk.history.replay.evaluation import EvaluatedFrame
from edgesdk.runtime.pipeline.regions import MAX_DOWNSCALE, downscale
from edgesdk.values import Detections

# Prefer boxes that have the point this close to their centre, in half widths and half heights:
# users point at faces, and neighbouring boxes overlap at their sides.
_CENTRAL_AREA = (0.75, 0.97)
_SAME_OBJECT_IOU = 0.5  # the IoU from which two boxes are the same object
_EDGE_PENALTY = 0.9  # the share of its score that a box loses if the point is on its edge
_OFF_CENTRE_WEIGHT = 0.01  # of a box that has the point outside its central area
_SAME_BOX_IOU = 0.99
_TYPICAL_SCORE_RATIO = 1.5  # other objects' scores are mentioned if they are this much higher


class Finding(NamedTuple):
    """Describes what one operator did with the object. *passed* says whether it output the object,
    and is None if it is one of several suspects. A line or a zone says whether the object
    *is_counted*; one that it has not come near has not lost it.
    """

    operator: str
    where: str
    passed: bool | None
    reason: str
    is_counted: bool | None = None

    def to_json(self) -> dict[str, object]:
        """Returns the document of ``POST /past/why``, whose keys are released."""
        document = {
            "operator": self.operator,
            "where": self.where,
            "kept": self.passed,
            "why": self.reason,
        }
        return {**document} if self.is_counted is None else {**document, "counted": self.is_counted}


class _Chain(NamedTuple):
    """The findings along one branch of operators, in order. It *is_for_other_classes* if it ends at
    a filter that does not take the object's class."""

    findings: tuple[Finding, ...]
    is_for_other_classes: bool = False


class _DetectedObject(NamedTuple):
    label: str
    score: float
    box: Any
    row: int = 0

    def __str__(self) -> str:
        return f"{self.label} with score {self.score:.2f}"


def explain(
    plan: ExecutionPlan, frame: EvaluatedFrame, point: tuple[float, float], label: str = ""
) -> list[Finding]:
    """Traces the object at *point*, (x, y) in [0, 1] of the frame, through the operators of *plan*,
    up to those that lost it. *label* selects among several objects there.
    """
    if frame.holding_gate is not None:
        reason = "the gate held the frame: too little motion"
        return [Finding(frame.holding_gate.name, frame.holding_gate.location, False, reason)]
    findings = _Walk(plan, frame, point, label).findings()

    # What an update has removed is not stored, so it can only be a suspect.
    if not all(finding.passed for finding in findings):
        for index, update in frame.updates.items():
            detector = plan.operators[index]
            reason = f"or the update {update} has removed it; mark it as Missing, and learn again"
            findings.append(Finding(detector.name, detector.location, None, reason))
    return findings


class _Walk:
    def __init__(
        self, plan: ExecutionPlan, frame: EvaluatedFrame, point: tuple[float, float], label: str
    ) -> None:
        self._plan = plan
        self._frame = frame
        self._info = frame.info
        self._point = point
        self._label = label
        self._values = frame.detections

    def findings(self) -> list[Finding]:
        chains = []
        for index in self._values:
            if self._plan.operators[index].role == "inference":
                chains += self._from_detector(index)

        # Where one detector or branch has it, others that are for other classes did not lose it.
        if any(chain.findings[0].passed for chain in chains):
            chains = [chain for chain in chains if chain.findings[0].passed]
        if not all(chain.is_for_other_classes for chain in chains):
            chains = [chain for chain in chains if not chain.is_for_other_classes]

        chains.sort(key=lambda chain: not chain.findings[-1].passed)
        return list(dict.fromkeys(finding for chain in chains for finding in chain.findings))

    def _from_detector(self, index: int) -> list[_Chain]:
        planned = self._plan.operators[index]
        detected = self._pointed_at(self._values[index])
        if detected is None:
            finding = self._find_hiding_region(planned) or self._undetected_finding(planned)
            return [_Chain((finding,))]

        detection_finding = Finding(
            planned.name, planned.location, True, f"{detected}{self._describe_region(index)}"
        )
        return self._follow(index, detected, (detection_finding,))

    def _follow(
        self, index: int, detected: _DetectedObject, findings: tuple[Finding, ...]
    ) -> list[_Chain]:
        """Follows *detected* from operator *index*, which produced it, to the ends of all
        branches."""
        chains: list[_Chain] = []
        for planned in self._plan.operators:
            if index not in planned.inputs or planned.gives not in ("detections", "tracks"):
                continue
            if planned.kind in ("track_sample", "crop_sample"):  # they only choose crops
                continue
            value = self._values.get(planned.index)
            if value is None:
                if reason := self._why_unknown(planned):
                    unknown = Finding(planned.name, planned.location, None, reason)
                    chains.append(_Chain((*findings, unknown)))
                continue

            match = _find_match(value, detected)
            if match is None and planned.custom is not None:
                match = _find_match(value, detected, may_be_relabelled=True)
            if match is not None:
                reason = f"{match}{answers_text(planned, self._frame, match.row)}"
                passed = Finding(planned.name, planned.location, True, reason)
                chains += self._follow(planned.index, match, (*findings, passed))
                continue

            reason = self._reason(planned, detected)
            losses = [Finding(planned.name, planned.location, False, reason)]
            if planned.kind in ("filter", "track") and _is_weak(planned, detected):
                losses.append(self._inconclusive_finding(findings[0], detected))
            is_for_other_classes = planned.kind == "filter" and _has_other_class(
                planned.params, detected
            )
            chains.append(_Chain((*findings, *losses), is_for_other_classes))
        return chains or [_Chain(findings)]

    def _why_unknown(self, planned: PlannedOperator) -> str:
        """Returns why *planned* has no value, if it would have processed the object."""
        if planned.custom is not None:
            return "its output is not stored, because it reads pixels"
        for index in planned.inputs:
            source = self._plan.operators[index]
            if source.role == "inference" and not source.is_private and index not in self._values:
                return (
                    "its outputs for these boxes are not stored; edgesdk run --from TIME adds them"
                )
        return ""

    def _pointed_at(self, detections: Detections) -> _DetectedObject | None:
        """Returns the detection that the user means: strong, and with the point near its middle."""
        if not len(detections):
            return None

        boxes = detections.boxes.astype(np.float64)
        centres = (boxes[:, :2] + boxes[:, 2:]) / 2
        half_sides = (boxes[:, 2:] - boxes[:, :2]) / 2
        point_px = np.array(self._point) * (self._info.width, self._info.height)
        distance = np.abs(point_px - centres) / np.maximum(half_sides, 1e-6)
        weight = detections.scores * (1 - _EDGE_PENALTY * np.square(distance).max(axis=1))
        weight[(distance > _CENTRAL_AREA).any(axis=1)] *= _OFF_CENTRE_WEIGHT
        weight[(distance > 1).any(axis=1)] = 0.0

        classes = {self._label.casefold()} if self._label else self._filtered_classes()
        if classes:
            has_class = np.array([label.casefold() in classes for label in detections.labels])
            if self._label or weight[has_class].any():
                weight[~has_class] = 0.0

        best = int(weight.argmax())
        return _object_in_row(detections, best) if weight[best] > 0 else None

    def _filtered_classes(self) -> set[str]:
        classes: set[str] = set()
        for planned in self._plan.operators:
            if planned.kind == "filter":
                classes.update(name.casefold() for name in planned.params["classes"] or ())
        return classes

    def _find_hiding_region(self, planned: PlannedOperator) -> Finding | None:
        """Returns the crop or zone before a detector that hides the place, if one does."""
        unvisited = list(planned.inputs)
        while unvisited:
            upstream = self._plan.operators[unvisited.pop()]
            unvisited += upstream.inputs
            if upstream.kind == "crop":
                x1, y1, x2, y2 = upstream.params["box"]
                is_visible = x1 <= self._point[0] <= x2 and y1 <= self._point[1] <= y2
            elif upstream.kind == "zone":
                is_visible = bool(inside(np.array([self._point]), upstream.params["polygon"])[0])
            else:
                continue
            if not is_visible:
                return Finding(
                    upstream.name, upstream.location, False, "the point is outside its region"
                )
        return None

    def _regions_here(self, index: int) -> list[tuple[int, int, str]]:
        """Returns width, height and kind of the detector's regions that contain the point,
        smallest first."""
        regions = self._frame.regions[index]
        x = self._point[0] * self._info.width
        y = self._point[1] * self._info.height
        return sorted(
            (int(x2 - x1), int(y2 - y1), kind)
            for (x1, y1, x2, y2), kind in zip(regions.boxes.tolist(), regions.labels, strict=True)
            if x1 <= x <= x2 and y1 <= y <= y2
        )

    def _describe_region(self, index: int) -> str:
        """Names the smallest region that contains the point; empty without regions."""
        regions = self._regions_here(index) if index in self._frame.regions else []
        return " (in a {}x{} {} region)".format(*regions[0]) if regions else ""

    def _undetected_finding(self, planned: PlannedOperator) -> Finding:
        if planned.kind == CAMERA_DETECTIONS:
            reason = "the camera sent no detection at that point"
            return Finding(planned.name, planned.location, False, reason)

        min_score = float(planned.params.get("score") or 0.0)
        reason = f"no detection at that point with a score of at least {min_score:g}"
        mode = planned.params.get("regions")
        is_scaled_too_far = downscale(planned, self._info.width, self._info.height) > MAX_DOWNSCALE

        if mode is None:
            if is_scaled_too_far and planned.implies_regions:
                reason += '; regions="tiles" covers every place in every frame'
            elif is_scaled_too_far:
                reason += '; the frame is scaled down too far for small objects: try regions="auto"'
        elif not (regions := self._regions_here(planned.index)):
            other_mode = "tiles" if mode == "auto" else "auto"
            reason = (
                "no region covered that point, because little or nothing moved there; "
                f'regions="{other_mode}" finds more still objects'
            )
        elif regions[0][2] == "frame" and is_scaled_too_far:
            reason += (
                f'; regions="{mode}" placed no crop there, so only the scaled-down whole frame '
                'covered it; regions="tiles" covers every place in every frame'
            )
        else:
            reason += self._describe_region(planned.index)
        return Finding(planned.name, planned.location, False, reason)

    def _inconclusive_finding(self, detector: Finding, detected: _DetectedObject) -> Finding:
        typical_score = self._frame.typical_scores.get(detected.label, 0.0)
        reason = f"or the model has low confidence: {detected}"
        if typical_score > _TYPICAL_SCORE_RATIO * detected.score:
            reason += f", while others score {typical_score:.2f}"
        return Finding(detector.operator, detector.where, None, reason)

    def _reason(self, planned: PlannedOperator, detected: _DetectedObject) -> str:
        """Explains why an operator that received *detected* did not output it."""
        params = planned.params
        if planned.kind == "filter":
            return f"{detected} {_explain_filter(params, detected, self._info)}"
        if planned.kind == "track":
            if detected.score < params["start"]:
                threshold_name = "start" if detected.score >= params["low"] else "low"
                return (
                    f"{detected} is too weak to start a track: the threshold is "
                    f"{params[threshold_name]:g} ({threshold_name}=)"
                )
            frames = params["confirm"]
            return (
                f"{detected} is not a confirmed track yet: it must be detected in {frames} "
                "consecutive frames"
            )
        return f"{detected} was removed"


def _explain_filter(params: Any, detected: _DetectedObject, info: FrameInfo) -> str:
    """Explains which condition of a filter *detected* does not meet."""
    if detected.score < params["score"]:
        return (
            f"is below the threshold of {params['score']:g}; a lower threshold would keep it, "
            "along with other weak detections"
        )
    if _has_other_class(params, detected):
        return f"is not among the classes {', '.join(params['classes'])}"

    single = Detections(
        np.array([detected.box], np.float32),
        np.array([detected.score], np.float32),
        np.zeros(1, np.int32),
        (detected.label,),
    )
    zone = params["zone"]
    anchor = params["anchor"]
    if zone is not None and not anchors_in(zone, single, anchor, info)[0]:
        where = "bottom centre" if anchor == "bottom" else "centre"
        return f"is outside the zone, measured at the {where} of its box"
    if ignored(params.get("ignore", ()), single, anchor, info)[0]:
        return "is in an ignored area"
    x1, y1, x2, y2 = detected.box
    size = f"{(x2 - x1) / info.width:.2f} x {(y2 - y1) / info.height:.2f} of the frame"
    return f"is outside the size limits: {size}"


def _is_weak(planned: PlannedOperator, detected: _DetectedObject) -> bool:
    threshold = planned.params["score" if planned.kind == "filter" else "start"]
    return detected.score < float(threshold)


def _has_other_class(params: Any, detected: _DetectedObject) -> bool:
    classes = params["classes"]
    return classes is not None and detected.label.casefold() not in map(str.casefold, classes)


def _object_in_row(detections: Detections, row: int) -> _DetectedObject:
    return _DetectedObject(
        detections.labels[row], float(detections.scores[row]), detections.boxes[row].tolist(), row
    )


def _find_match(
    detections: Detections, detected: _DetectedObject, *, may_be_relabelled: bool = False
) -> _DetectedObject | None:
    """Returns the detection in *detections* that matches *detected*, or None."""
    if not len(detections):
        return None
    boxes = detections.boxes.astype(np.float64)
    box = np.array(detected.box)
    common_sides = np.minimum(boxes[:, 2:], box[2:]) - np.maximum(boxes[:, :2], box[:2])
    intersections = np.clip(common_sides, 0, None).prod(axis=1)
    areas = (boxes[:, 2:] - boxes[:, :2]).prod(axis=1) + (box[2:] - box[:2]).prod()
    ious = intersections / np.maximum(areas - intersections, 1e-9)

    if may_be_relabelled:  # a similar box of another class is another object, such as a rider
        ious[ious < _SAME_BOX_IOU] = 0.0
    else:
        ious[[label != detected.label for label in detections.labels]] = 0.0
    best = int(ious.argmax())
    return _object_in_row(detections, best) if ious[best] >= _SAME_OBJECT_IOU else None
