"""Gives each track one class, although a detector's labels for it change from frame to frame."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace

import numpy as np

from edgesdk.graph.operators.state import TrackMemory, track_ids
from edgesdk.graph.operators.track_context import Box
from edgesdk.support.time_units import SECOND
from edgesdk.values import Detections

PEOPLE = frozenset({"person", "pedestrian", "rider", "cyclist"})
TWO_WHEELERS = {"bicycle": 1, "bike": 1, "motorcycle": 2, "motorbike": 2, "scooter": 2}
"""Has the number of seats of each class."""
_VEHICLES = "car", "truck", "bus", "van", "pickup", "suv", "lorry", "vehicle"
_ANIMALS = "cat", "dog", "horse", "sheep", "cow", "bear"

GROUP_IDS = {
    **dict.fromkeys(_VEHICLES, -101),  # native/kernels/src/association.c knows it
    **dict.fromkeys(TWO_WHEELERS, -102),
    **dict.fromkeys(_ANIMALS, -103),
}
"""Has a label id for each group of classes that detectors confuse. No model has negative ones."""

_FULL_VIEW_SHARE = 0.8  # of the largest area of a track; a smaller box has less weight
_MAX_VOTES = 25.0  # in scores, so that a long stay in a bad view does not decide for ever
_MAX_CLASSES = 8  # of one track; a custom operator may invent a label for each frame
_LASTING_NS = SECOND


@dataclass(slots=True)
class Ballot:
    """Holds the *votes* of one track by label and label id, and since when it has its *label*."""

    votes: dict[tuple[str, int], float] = field(default_factory=dict)
    largest_area: float = 1.0
    label: str = ""
    since_ns: int = 0

    def add(self, label: str, label_id: int, score: float, box: Box) -> tuple[str, int]:
        """Adds a detection, and returns the leading label and its id."""
        area = abs((box[2] - box[0]) * (box[3] - box[1]))
        fading = _MAX_VOTES / max(sum(self.votes.values()), _MAX_VOTES)
        if area > self.largest_area:
            fading *= math.sqrt(self.largest_area / area)
            self.largest_area = area
        for key in self.votes:
            self.votes[key] *= fading

        key = label, label_id
        if key in self.votes or len(self.votes) < _MAX_CLASSES:
            weight = min(area / (_FULL_VIEW_SHARE * self.largest_area), 1) ** 2
            self.votes[key] = self.votes.get(key, 0) + weight * score
        return max(self.votes, key=self.votes.__getitem__)

    def has_lasted(self, label: str, now_ns: int) -> bool:
        """Takes each frame's *label*. Returns whether it has not changed for a second."""
        if label != self.label:
            self.label = label
            self.since_ns = now_ns
        return now_ns - self.since_ns >= _LASTING_NS


class ClassVotes:
    """Sums the scores of each track by class.

    A small box counts less than a large one: in the distance, every bus looks like a car.
    """

    def __init__(self) -> None:
        self._memory: TrackMemory[Ballot] = TrackMemory(Ballot)

    def vote(self, tracks: Detections, now_ns: int) -> tuple[Detections, list[str]]:
        """Adds the *tracks* of a frame. Returns them, and the leading class of each.

        That class replaces a row's own if detectors confuse the two. Other changes may be real, as
        from ``standing`` to ``fallen``: the row keeps its class, which leads once it has lasted.
        """
        if len(tracks.labels) != len(tracks):  # a custom operator gave no labels
            return tracks, [""] * len(tracks)

        labels = list(tracks.labels)
        label_ids = tracks.label_ids.tolist()
        scores = tracks.scores.tolist()
        boxes = tracks.boxes.tolist()
        classes = []
        for row, sighting in enumerate(self._memory.observe(track_ids(tracks), now_ns)):
            ballot = sighting.entry
            label, label_id = ballot.add(labels[row], label_ids[row], scores[row], boxes[row])
            has_lasted = ballot.has_lasted(labels[row], now_ns)
            if label != labels[row] and _are_confused(label, labels[row]):
                labels[row] = label
                label_ids[row] = label_id
            classes.append(labels[row] if has_lasted else label)

        if tuple(labels) != tracks.labels:
            tracks = replace(tracks, labels=tuple(labels), label_ids=np.array(label_ids, np.int32))
        return tracks, classes


def _are_confused(label: str, other_label: str) -> bool:
    group = GROUP_IDS.get(label.lower())
    return group is not None and group == GROUP_IDS.get(other_label.lower())
