"""Settles one answer of a classifier for each track, from a few good crops.

The choice of crops does not depend on the answers, which arrive sooner or later with the load. A
replay therefore takes the same crops, and settles the same answers in the same frames.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from edgesdk.graph.events import ATTRIBUTES, MAX_TEXT_LENGTH, valid_attributes
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.identity.crop_schedule import CropPace, CropSchedule
from edgesdk.graph.operators.geometry import BORDER_PIXELS
from edgesdk.graph.operators.identify import SKIPPED
from edgesdk.graph.operators.objects.classes import Ballot
from edgesdk.graph.operators.state import TrackMemory, track_ids
from edgesdk.graph.operators.track_context import Box
from edgesdk.support.time_units import MILLISECOND, SECOND
from edgesdk.values import Classification, Detections, JsonValue

# A fast car is in view for little more than a second.
_PACE = CropPace(
    token_interval_ns=100 * MILLISECOND,
    min_gain=0.25,
    first_ns=0,
    spacing_ns=SECOND,
    per_track=4,
)
_MIN_SIDE = 16  # of the longer one, in pixels
_ENTERING_NS = SECOND  # a box that the frame cuts off for longer will not get better
_CLOSER_AREA = 6  # an object whose box has grown this much gets further crops, once
_CLOSER_CROPS = 2
_MIN_CROPS = 3
# A crop's vote is the lead of its best score over the next. No single crop can give this much.
_MIN_LEAD = 1.1


@dataclass(slots=True)
class _Sampled:
    """Holds a track's crops so far, and the *area* of the last one."""

    entered_ns: int = 0
    sample_times_ns: list[int] = field(default_factory=list)
    area: float = 0.0
    has_come_closer: bool = False


class CropSample:
    """Selects the tracks to classify in this frame."""

    def __init__(self, *, classes: Sequence[str] | None) -> None:
        self._classes = {name.casefold() for name in classes or ()}
        self._schedule = CropSchedule(_PACE)
        self._memory: TrackMemory[_Sampled] = TrackMemory(_Sampled)

    def step(self, tracks: Detections, info: FrameInfo) -> Detections:
        now_ns = info.capture_mono_ns
        boxes = tracks.boxes.tolist()
        good: dict[int, _Sampled] = {}  # by row
        for row, sighting in enumerate(self._memory.observe(track_ids(tracks), now_ns)):
            track = sighting.entry
            times_ns = track.sample_times_ns
            if sighting.is_new or now_ns < max(times_ns, default=track.entered_ns):  # a new clock
                track.entered_ns = now_ns
                times_ns.clear()
            may_get_more = len(times_ns) == _PACE.per_track and not track.has_come_closer
            if may_get_more and _area(boxes[row]) > _CLOSER_AREA * track.area:
                track.has_come_closer = True
                del times_ns[:_CLOSER_CROPS]
            is_wanted = not self._classes or tracks.labels[row].casefold() in self._classes
            if is_wanted and _is_good(boxes[row], now_ns - track.entered_ns, info):
                good[row] = track

        rows = list(good)
        chosen = [rows[index] for index in self._schedule.choose(list(good.values()), now_ns)]
        for row in chosen:
            good[row].area = _area(boxes[row])
        return tracks.select(np.array(chosen, np.int64))

    def skip(self, sample: Detections, info: FrameInfo) -> None:
        """Records that the classifier had no time for *sample*, whose tracks stay due."""
        tracks = [self._memory[track] for track in track_ids(sample) if track in self._memory]
        self._schedule.skip(tracks, info.capture_mono_ns)


@dataclass(slots=True)
class _Vote:
    """Holds the *scores* of one head's crops by label, and its final *answer*."""

    ballot: Ballot = field(default_factory=Ballot)
    scores: list[tuple[str, float]] = field(default_factory=list)
    answer: dict[str, Any] | None = None

    def add(self, result: Classification, box: Box) -> None:
        if self.answer is not None or not result.labels:
            return
        best, *others = result.scores
        margin = max(best - (others[0] if others else 1 - best), 0)
        label, label_id = self.ballot.add(result.labels[0], result.label_ids[0], margin, box)
        self.scores.append((result.labels[0], best))

        lead = 2 * self.ballot.votes[label, label_id] - sum(self.ballot.votes.values())
        if len(self.scores) >= _MIN_CROPS and lead >= _MIN_LEAD:
            mean = np.mean([score for voted, score in self.scores if voted == label])
            self.answer = {"label_id": label_id, "label": label, "score": round(float(mean), 5)}


class Settle:
    """Adds the column *name* with each track's answer or None, and adds it to ``attributes``.

    A classifier with several heads gives one attribute per head, named after the head. The column
    *name* then has the answer of the first.
    """

    def __init__(self, *, name: str) -> None:
        self._name = name
        self._memory: TrackMemory[dict[str, _Vote]] = TrackMemory(dict)

    def step(
        self, tracks: Detections, sample: Detections, results: Any, info: FrameInfo
    ) -> Detections:
        """*results* has the classifier's output for each track of *sample*, or is SKIPPED."""
        sightings = self._memory.observe(track_ids(tracks), info.capture_mono_ns)
        if results is not SKIPPED:
            crops = zip(track_ids(sample), sample.boxes.tolist(), results, strict=True)
            for track, box, result in crops:
                for name, head in (result.heads or {self._name: result}).items():
                    self._memory[track].setdefault(name, _Vote()).add(head, box)

        earlier = tracks.attributes.get(ATTRIBUTES, [None] * len(tracks))
        answers: list[JsonValue] = []
        attributes = []
        for sighting, known in zip(sightings, earlier, strict=True):
            votes = sighting.entry
            answers.append(next((vote.answer for vote in votes.values()), None))
            settled = {
                name: vote.answer["label"][:MAX_TEXT_LENGTH]
                for name, vote in votes.items()
                if vote.answer is not None
            }
            attributes.append(valid_attributes(known) | settled)
        tracks = tracks.with_attribute(self._name, tuple(answers))
        return tracks.with_attribute(ATTRIBUTES, tuple(attributes))

    def crop_answers(self, track: int) -> dict[str, list[tuple[str, float]]]:
        """Returns the label and score of each crop that has voted for *track*, by attribute."""
        return {name: vote.scores.copy() for name, vote in self._memory[track].items()}


def _area(box: Box) -> float:
    return (box[2] - box[0]) * (box[3] - box[1])


def _is_good(box: Box, age_ns: int, info: FrameInfo) -> bool:
    """Returns whether a crop is large enough, and shows all of its object that it ever will."""
    x1, y1, x2, y2 = box
    is_whole = min(x1, y1, info.width - x2, info.height - y2) > BORDER_PIXELS
    return max(x2 - x1, y2 - y1) >= _MIN_SIDE and (is_whole or age_ns >= _ENTERING_NS)
