"""Finds the operator that lost an object that is visible in a recorded frame.

The object is traced from the detector through all downstream operators, until one has it in its
input but not in its output. If the detector found it with a low score, both the detector and the
threshold are reported, because scores alone do not show which is at fault.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.geometry import anchors_in, inside
from edgesdk.graph.plan import ExecutionPlan, PlannedOperator
from edgesdk.history.replay.evaluation import EvaluatedFrame
from edgesdk.runtime.pipeline.regions import MAX_DOWNSCALE, downscale
from edgesdk.values import Detections

# Prefer boxes that have the point this close to their centre, in half widths and half heights:
# users point at faces, and neighbouring boxes overlap at their sides.
_NEAR = (0.75, 0.97)
_SAME = 0.5  # the IoU from which two boxes are the same object


class Finding(NamedTuple):
    """Describes what one operator did with the object. *kept* is None if it is one of several
    suspects.
    """

    operator: str
    where: str
    kept: bool | None
    why: str


class _Chain(NamedTuple):
    """Holds what one branch of operators did, in their order. *foreign*: it ends at a filter for
    other classes."""

    findings: tuple[Finding, ...]
    foreign: bool = False


class _Thing(NamedTuple):
    label: str
    score: float
    box: Any

    def __str__(self) -> str:
        return f"{self.label} with score {self.score:.2f}"


def explain(
    plan: ExecutionPlan, frame: EvaluatedFrame, at: tuple[float, float], label: str = ""
) -> list[Finding]:
    """Traces the object at *at*, (x, y) in [0, 1] of the frame, through the operators of *plan*, up
    to those that lost it. *label* selects among several objects there.
    """
    if frame.held is not None:
        why = "the gate held the frame: too little motion"
        return [Finding(frame.held.name, frame.held.location, False, why)]
    walk = _Walk(plan, frame, at, label)
    return walk.findings()


class _Walk:
    def __init__(
        self, plan: ExecutionPlan, frame: EvaluatedFrame, at: tuple[float, float], label: str
    ) -> None:
        self._plan, self._frame, self._info = plan, frame, frame.info
        self._at, self._label = at, label
        self._values = frame.detections

    def findings(self) -> list[Finding]:
        chains = [
            chain
            for index in self._values
            if self._plan.operators[index].role == "inference"
            for chain in self._from_detector(index)
        ]
        # Where one detector or branch has it, others that are for other classes did not lose it.
        if any(chain.findings[0].kept for chain in chains):
            chains = [chain for chain in chains if chain.findings[0].kept]
        if not all(chain.foreign for chain in chains):
            chains = [chain for chain in chains if not chain.foreign]
        chains.sort(key=lambda chain: not chain.findings[-1].kept)
        return list(dict.fromkeys(finding for chain in chains for finding in chain.findings))

    def _from_detector(self, index: int) -> list[_Chain]:
        planned = self._plan.operators[index]
        thing = self._pointed_at(self._values[index])
        if thing is None:
            return [_Chain((self._hidden(planned) or self._unseen(planned),))]
        seen = Finding(planned.name, planned.location, True, f"{thing}{self._examined(index)}")
        return self._behind(index, thing, (seen,))

    def _behind(self, index: int, thing: _Thing, so_far: tuple[Finding, ...]) -> list[_Chain]:
        """Follows *thing* from operator *index*, which produced it, to the ends of all branches."""
        found: list[_Chain] = []
        for planned in self._plan.operators:
            if index not in planned.inputs or planned.gives not in ("detections", "tracks"):
                continue
            value = self._values.get(planned.index)
            if value is None:
                if planned.custom is not None:
                    why = "its output is not stored, because it reads pixels"
                    unknown = Finding(planned.name, planned.location, None, why)
                    found.append(_Chain((*so_far, unknown)))
                continue
            same = _same(value, thing)
            if same is not None:
                kept = Finding(planned.name, planned.location, True, str(same))
                found += self._behind(planned.index, same, (*so_far, kept))
                continue
            why = self._reason(planned, thing)
            losses = [Finding(planned.name, planned.location, False, why)]
            if planned.kind in ("filter", "track") and _is_weak(planned, thing):
                losses.append(self._suspected(so_far[0], thing))
            foreign = planned.kind == "filter" and _is_foreign(planned.params, thing)
            found.append(_Chain((*so_far, *losses), foreign))
        return found or [_Chain(so_far)]

    def _pointed_at(self, found: Detections) -> _Thing | None:
        """Returns the detection that *at* means: strong, and with the point near its middle."""
        if not len(found):
            return None
        boxes = found.boxes.astype(np.float64)
        middle, half = (boxes[:, :2] + boxes[:, 2:]) / 2, (boxes[:, 2:] - boxes[:, :2]) / 2
        place = np.array(self._at) * (self._info.width, self._info.height)
        away = np.abs(place - middle) / np.maximum(half, 1e-6)
        weight = found.scores * (1 - 0.9 * np.square(away).max(axis=1))
        weight[(away > _NEAR).any(axis=1)] *= 0.01
        weight[(away > 1).any(axis=1)] = 0.0
        wanted = {self._label.casefold()} if self._label else self._wanted_classes()
        if wanted:
            named = np.array([label.casefold() in wanted for label in found.labels])
            if self._label or weight[named].any():
                weight[~named] = 0.0
        best = int(weight.argmax())
        return _thing(found, best) if weight[best] > 0 else None

    def _wanted_classes(self) -> set[str]:
        filters = (p.params["classes"] for p in self._plan.operators if p.kind == "filter")
        return {name.casefold() for classes in filters for name in classes or ()}

    def _hidden(self, planned: PlannedOperator) -> Finding | None:
        """Returns the crop or zone before a detector that hides the place, if one does."""
        waiting = list(planned.inputs)
        while waiting:
            before = self._plan.operators[waiting.pop()]
            waiting += before.inputs
            if before.kind == "crop":
                x1, y1, x2, y2 = before.params["box"]
                seen = x1 <= self._at[0] <= x2 and y1 <= self._at[1] <= y2
            elif before.kind == "zone":
                seen = bool(inside(np.array([self._at]), before.params["polygon"])[0])
            else:
                continue
            if not seen:
                return Finding(
                    before.name, before.location, False, "the point is outside its region"
                )
        return None

    def _regions_here(self, index: int) -> list[tuple[int, int, str]]:
        """Returns width, height and kind of the detector's regions that contain the point,
        smallest first."""
        regions = self._frame.regions[index]
        x, y = self._at[0] * self._info.width, self._at[1] * self._info.height
        return sorted(
            (int(x2 - x1), int(y2 - y1), kind)
            for (x1, y1, x2, y2), kind in zip(regions.boxes.tolist(), regions.labels, strict=True)
            if x1 <= x <= x2 and y1 <= y <= y2
        )

    def _examined(self, index: int) -> str:
        """Names the smallest region that contains the point; empty without regions."""
        here = self._regions_here(index) if index in self._frame.regions else []
        return " (in a {}x{} {} region)".format(*here[0]) if here else ""

    def _unseen(self, planned: PlannedOperator) -> Finding:
        floor = float(planned.params.get("score") or 0.0)
        why = f"no detection at that point with a score of at least {floor:g}"
        mode = planned.params.get("regions")
        scaled = downscale(planned, self._info.width, self._info.height) > MAX_DOWNSCALE
        if mode is None:
            if scaled:
                why += '; the frame is scaled down too far for small objects: try regions="auto"'
        elif not (here := self._regions_here(planned.index)):
            why = 'nothing moved, so no region was examined; regions="auto" keeps still objects'
        elif here[0][2] == "frame" and scaled:
            why += (
                f'; regions="{mode}" placed no crop there, so only the scaled-down whole frame '
                'covered it; regions="tiles" covers every place in every frame'
            )
        else:
            why += self._examined(planned.index)
        return Finding(planned.name, planned.location, False, why)

    def _suspected(self, detector: Finding, thing: _Thing) -> Finding:
        usual = self._frame.usual.get(thing.label, 0.0)
        why = f"or the model has low confidence: {thing}"
        if usual > 1.5 * thing.score:
            why += f", while others score {usual:.2f}"
        return Finding(detector.operator, detector.where, None, why)

    def _reason(self, planned: PlannedOperator, thing: _Thing) -> str:
        """Explains why an operator that received *thing* did not output it."""
        params = planned.params
        if planned.kind == "filter":
            return f"{thing} {_filtered(params, thing, self._info)}"
        if planned.kind == "track":
            if thing.score < params["start"]:
                least = "start" if thing.score >= params["low"] else "low"
                return (
                    f"{thing} is too weak to start a track: the threshold is {params[least]:g} "
                    f"({least}=)"
                )
            frames = params["confirm"]
            return (
                f"{thing} is not a confirmed track yet: it must be detected in {frames} "
                "consecutive frames"
            )
        return f"{thing} was removed"


def _filtered(params: Any, thing: _Thing, info: FrameInfo) -> str:
    """Explains which condition of a filter *thing* does not meet."""
    if thing.score < params["score"]:
        return (
            f"is below the threshold of {params['score']:g}; a lower threshold would keep it, "
            "along with other weak detections"
        )
    if _is_foreign(params, thing):
        return f"is not among the classes {', '.join(params['classes'])}"
    one = Detections(
        np.array([thing.box], np.float32),
        np.array([thing.score], np.float32),
        np.zeros(1, np.int32),
        (thing.label,),
    )
    zone, anchor = params["zone"], params["anchor"]
    if zone is not None and not anchors_in(zone, one, anchor, info)[0]:
        where = "bottom centre" if anchor == "bottom" else "centre"
        return f"is outside the zone, measured at the {where} of its box"
    x1, y1, x2, y2 = thing.box
    size = f"{(x2 - x1) / info.width:.2f} x {(y2 - y1) / info.height:.2f} of the frame"
    return f"is outside the size limits: {size}"


def _is_weak(planned: PlannedOperator, thing: _Thing) -> bool:
    least = planned.params["score" if planned.kind == "filter" else "start"]
    return thing.score < float(least)


def _is_foreign(params: Any, thing: _Thing) -> bool:
    classes = params["classes"]
    return classes is not None and thing.label.casefold() not in map(str.casefold, classes)


def _thing(found: Detections, row: int) -> _Thing:
    return _Thing(found.labels[row], float(found.scores[row]), found.boxes[row].tolist())


def _same(found: Detections, thing: _Thing) -> _Thing | None:
    """Returns the detection in *found* that matches *thing*, or None."""
    if not len(found):
        return None
    boxes, box = found.boxes.astype(np.float64), np.array(thing.box)
    sides = np.minimum(boxes[:, 2:], box[2:]) - np.maximum(boxes[:, :2], box[:2])
    common = np.clip(sides, 0, None).prod(axis=1)
    areas = (boxes[:, 2:] - boxes[:, :2]).prod(axis=1) + (box[2:] - box[:2]).prod()
    overlap = common / np.maximum(areas - common, 1e-9)
    overlap[[label != thing.label for label in found.labels]] = 0.0
    best = int(overlap.argmax())
    return _thing(found, best) if overlap[best] >= _SAME else None
