"""Counts how many of the CPU's objects a device finds in real images, and judges the count.

On photos and road scenes, correct INT8 variants of YOLOv5n and YOLOv8n find 90 to 98 % of the
objects by these rules, and a poorly quantised YOLOX-Nano finds 55 to 64 %.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from edgesdk.models.validation.probe import ProbeBox, same_object

Verdict = Literal["unchecked", "correct", "lossy", "wrong"]

# Quantisation rarely moves a score from above the first to below the second, and hardly ever to
# below the third.
CONFIDENT_SCORE = 0.5
_FOUND_SCORE = 0.35
TRACE_SCORE = 0.05

_MAX_OBJECTS_PER_IMAGE = 10  # a model's own NMS may return no more
_UNMOVED_OVERLAP = 0.8  # IoU; a parked car must not decide the verdict alone
# A device without a trace of any object is blind after this many, or this many in one image.
_BLIND_OBJECTS = 8
_BLIND_OBJECTS_IN_IMAGE = 3
_MAX_INVENTED_PER_OBJECT = 3  # with more false objects per real one, a device is wrong
# A device that finds no more of the CPU's objects is wrong, and not merely lossy.
_NEARLY_BLIND_SHARE = 0.15
MIN_SHARE = 0.7


class _Stage(NamedTuple):
    """From this many *objects*, a device's share of them decides unless it is between the two."""

    objects: int
    lossy_below: float
    correct_from: float


_FIRST_STAGE = _Stage(20, 0.5, 0.9)
_LAST_STAGE = _Stage(50, MIN_SHARE, MIN_SHARE)


class ObjectTally(msgspec.Struct, frozen=True, omit_defaults=True):
    """Holds the evidence about one model on one device. It is stored, and holds no pixels.

    Attributes:
        objects: The CPU's confident objects.
        found: How many of them the device finds.
        traced: For how many it has any score worth the name.
        invented: The number of its confident objects in the same images, of which the CPU has no
            trace. *invented_objects* has them, so that each counts once.
        most_in_image: The most *objects* in one image.
        has_output: Whether it has returned more than scores of zero, or one constant result.
        is_exempt: The test images have proved it correct, so real images are not needed.
        has_smaller_input: Its variant is meant to see less than the CPU's, and so is never lossy.
        is_like_for_like: The counts allow for the inputs' sizes. Those of release 0.10 do not.
    """

    objects: tuple[ProbeBox, ...] = ()
    found: int = 0
    traced: int = 0
    invented: int = 0
    most_in_image: int = 0
    has_output: bool = False
    is_exempt: bool = False
    has_smaller_input: bool = False
    invented_objects: tuple[ProbeBox, ...] = ()
    is_like_for_like: bool = False

    def new_objects(self, on_cpu: Sequence[ProbeBox]) -> list[ProbeBox]:
        """Returns those of one image's boxes, best first, that :meth:`add` would count."""
        objects = []
        for box in on_cpu[:_MAX_OBJECTS_PER_IMAGE]:
            is_known = any(same_object(box.box, old.box, _UNMOVED_OVERLAP) for old in self.objects)
            if box.score >= CONFIDENT_SCORE and not is_known:
                objects.append(box)
        return objects

    def add(
        self,
        on_cpu: Sequence[ProbeBox],
        on_device: Sequence[ProbeBox],
        *,
        has_nms: bool,
        has_smaller_input: bool = False,
        at_cpu_scale: Sequence[ProbeBox] | None = None,
    ) -> ObjectTally:
        """Returns the tally with one more image. A device that *has_nms* may return no box.

        A device with a larger input sees more than the CPU, so only its boxes *at_cpu_scale* can
        be invented.
        """
        objects = self.new_objects(on_cpu)
        if not objects:
            return self

        comparable = on_device if at_cpu_scale is None else at_cpu_scale
        scores = [max(score_in(on_device, box), score_in(comparable, box)) for box in objects]
        invented = []
        for box in comparable:
            is_invented = box.score >= CONFIDENT_SCORE and score_in(on_cpu, box) < TRACE_SCORE
            if is_invented and not any(same_object(box.box, b.box) for b in self.invented_objects):
                invented.append(box)
        return replace(
            self,
            objects=(*self.objects, *objects),
            found=self.found + sum(score >= _FOUND_SCORE for score in scores),
            has_smaller_input=has_smaller_input,
            traced=self.traced + sum(score >= TRACE_SCORE for score in scores),
            invented=self.invented + len(invented),
            invented_objects=(*self.invented_objects, *invented),
            is_like_for_like=True,
            most_in_image=max(self.most_in_image, len(objects)),
            has_output=self.has_output or has_nms or bool(on_device or comparable),
        )

    @property
    def is_outdated(self) -> bool:
        """Returns whether release 0.10 may have counted the inputs' sizes against the device."""
        is_doubtful = self.has_smaller_input or self.invented > 0
        return is_doubtful and not self.is_like_for_like and self.verdict != "correct"

    @property
    def share(self) -> float:
        return self.found / max(1, len(self.objects))

    @property
    def verdict(self) -> Verdict:
        count = len(self.objects)
        if self._is_blind or self._invents:
            return "wrong"
        if count < _FIRST_STAGE.objects:
            return "correct" if self.is_exempt else "unchecked"
        if self.has_smaller_input:
            return "wrong" if self.traced <= _NEARLY_BLIND_SHARE * count else "correct"
        if self.share <= _NEARLY_BLIND_SHARE:
            return "wrong"

        stage = _LAST_STAGE if count >= _LAST_STAGE.objects else _FIRST_STAGE
        if self.share < stage.lossy_below:
            return "lossy"
        return "correct" if self.share >= stage.correct_from else "unchecked"

    @property
    def _is_blind(self) -> bool:
        if self.traced or not self.objects:
            return False
        if self.most_in_image >= _BLIND_OBJECTS_IN_IMAGE and not self.has_smaller_input:
            return True
        return len(self.objects) >= _BLIND_OBJECTS or not self.has_output

    @property
    def _invents(self) -> bool:
        count = len(self.objects)
        return count >= _BLIND_OBJECTS and self.invented > _MAX_INVENTED_PER_OBJECT * count

    def __str__(self) -> str:
        count = len(self.objects)
        noun = "object" if count == 1 else "objects"
        text = f"it finds {self.found} of the {count} {noun} that the CPU finds in real images"
        if self.has_smaller_input:
            text += " with its larger input"
        if self._invents:
            return f"{text}, and {self.invented} that are not there"
        return text if self.has_output else f"{text}, because every score is zero"


def score_in(boxes: Sequence[ProbeBox], wanted: ProbeBox) -> float:
    """Returns the score of the object *wanted* among *boxes*, which are best first; or else 0."""
    for box in boxes:
        if box.label_id == wanted.label_id and same_object(box.box, wanted.box):
            return box.score
    return 0.0
