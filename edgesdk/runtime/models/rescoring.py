"""Applies a camera's score head to the detections of one frame."""

from __future__ import annotations

import logging
from functools import cache
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.compiler import operator_id
from edgesdk.graph.frames import FrameView
from edgesdk.graph.regions.mosaic_images import draw_thumbnail
from edgesdk.models.corrections.classes import MIN_CANDIDATE_SCORE, RAW_SCORES
from edgesdk.models.score_head import FLOOR, THUMBNAIL_WIDTH, ScoreHead, brightened, gain_of, glance
from edgesdk.support.records import Provenance
from edgesdk.values import Detections

log = logging.getLogger(__name__)

_NO_THUMBNAIL = np.zeros((0, 0, 3), np.uint8)


class Rescoring(NamedTuple):
    """Holds a small copy of a frame until its detections are available for rescoring.

    Attributes:
        width: The width of the full frame, and *height* its height.
        min_score: The detector's score threshold, which applies after rescoring.
        gain: The factor by which the frame is brightened.
        corrects_classes: Whether the head needs all class scores. Peers do not return them, so the
            frame must stay on this node.
    """

    head: ScoreHead
    thumbnail: NDArray[np.uint8]
    width: int
    min_score: float
    gain: float
    height: int = 0
    corrects_classes: bool = False

    @classmethod
    def of_frame(cls, head: ScoreHead, view: FrameView, min_score: float) -> Rescoring:
        """Copies what *head* needs of *view*, which may be released afterwards."""
        thumbnail = _NO_THUMBNAIL
        if head.weights or head.bright:  # they were trained on exactly these pixels
            thumbnail = glance(view.image, view.colour)
        elif head.examples.false_objects:
            needed_width = head.examples.false_object_matcher.thumbnail_width
            thumbnail = draw_thumbnail(view, min(needed_width, THUMBNAIL_WIDTH))

        gain = gain_of(thumbnail) if head.bright else 1.0
        width, height = view.size
        return cls(head, thumbnail, width, min_score, gain, height, bool(head.examples.classes))

    def without_classes(self, camera: str) -> Rescoring:
        """Returns the rescoring for a node that cannot run the model itself, and warns once."""
        _warn_of_remote_model(camera, self.head.digest)
        return self._replace(corrects_classes=False)

    def options(self, options: tuple[tuple[str, Any], ...]) -> tuple[tuple[str, Any], ...]:
        """Returns the decoder's *options* with a lower threshold, if the head may raise scores."""
        changed = dict(options, score=self._min_input_score)
        if self.corrects_classes:
            changed["score"] = min(self._min_input_score, MIN_CANDIDATE_SCORE)
            changed[RAW_SCORES] = True
        return tuple(changed.items())

    @property
    def _min_input_score(self) -> float:
        """The lowest score that :meth:`rescore` takes."""
        return min(self.min_score, FLOOR) if self.head.weights else self.min_score

    def adjust_light(self, view: FrameView) -> FrameView:
        """Returns *view* with the brightness that the detector should receive."""
        if self.gain == 1:
            return view
        return FrameView(brightened(view.image, self.gain), view.colour, view.box)

    def correct_classes(self, detections: Detections) -> Detections:
        """Returns the *detections* of one region with corrected classes.

        This precedes the merging of regions, which joins only boxes of the same class.
        """
        if not self.corrects_classes:
            return detections
        matcher = self.head.examples.class_matcher
        return matcher.corrected(detections, self.width, self._min_input_score)

    def rescore(self, detections: Detections) -> Detections:
        """Returns the frame's *detections* with the head's scores, and without false objects."""
        if self.head.weights:
            thumbnail = brightened(self.thumbnail, self.gain)
            detections = self.head.scored(detections, thumbnail, self.width, self.min_score)
        if self.head.examples.false_objects:
            matcher = self.head.examples.false_object_matcher
            detections = matcher.corrected(detections, self.thumbnail, (self.width, self.height))
        return detections

    def mark_provenance(self, provenance: Provenance) -> Provenance:
        """Returns *provenance* with the head's name and a different execution id."""
        return marked_provenance(provenance, self.head)


def marked_provenance(provenance: Provenance, head: ScoreHead) -> Provenance:
    """Returns the *provenance* of a value after *head* has been applied to it."""
    execution_id = operator_id(
        name="score head", version=head.digest, parameters={}, inputs=[provenance.execution_id]
    )
    return msgspec.structs.replace(
        provenance, card=f"{provenance.card}+{head.digest}", execution_id=execution_id
    )


@cache
def _warn_of_remote_model(camera: str, digest: str) -> None:
    log.warning(
        "camera %s: update %s corrects no classes on this node, because only its peers run the "
        "model. Install a runtime here, or move the camera to a node that has one",
        camera,
        digest,
    )
