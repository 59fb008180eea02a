"""Recognises the objects that were in view before a restart, so that they cause no new events."""

from __future__ import annotations

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.count import CountedBefore
from edgesdk.graph.operators.geometry import MAX_RESTING_MOVE, displacement
from edgesdk.graph.operators.state import track_ids
from edgesdk.graph.operators.track_context import Box, TrackContext
from edgesdk.values import Detections


class PresentBefore:
    """Follows the output of a new tracker, whose predecessor last had *objects* in view.

    Only their number is known. If there were any, all tracks of the first frame are taken for them,
    and then those that a counter would not count again.
    """

    def __init__(self, objects: int) -> None:
        self._objects = objects
        self._exemptions = CountedBefore()
        self._first_boxes: dict[int, Box] = {}

    def resting_tracks(
        self, tracks: Detections, info: FrameInfo, context: TrackContext
    ) -> frozenset[int]:
        """Takes the next frame's *tracks*. Returns those that were present and have not moved."""
        if not self._objects:
            return frozenset()

        boxes = dict(zip(track_ids(tracks), tracks.boxes.tolist(), strict=True))
        self._exemptions.expect(max(self._objects, len(boxes)))
        candidates = [track for track in boxes if track not in self._first_boxes]
        arrivals = self._exemptions.remove_from(candidates, info, context)

        for track, box in boxes.items():
            if track not in arrivals:
                first_box = self._first_boxes.setdefault(track, box)
                if displacement(first_box, box) > MAX_RESTING_MOVE:
                    del self._first_boxes[track]
        return frozenset(self._first_boxes)
