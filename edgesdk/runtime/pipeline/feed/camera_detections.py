"""Takes the detections that a camera has made itself, and says what is wrong with them."""

from __future__ import annotations

import logging
from dataclasses import replace

import numpy as np

from edgesdk.core.detection_rows import CheckedDetections
from edgesdk.runtime.pipeline.stages import StageGraph
from edgesdk.support.time_units import SECOND
from edgesdk.values import Detections

log = logging.getLogger("edgesdk.runtime.pipeline.camera")  # with the feed's other messages

_ADVICE_DELAY_NS = 10 * SECOND
_FAULT_MEMORY_NS = 60 * SECOND
_MAX_LABELS = 1000
_MAX_LISTED_LABELS = 20
_FIRST_SPARE_ID = 1 << 20
_NO_LISTS = (
    'its frames have no detections, so nothing is analysed with model = "camera"; attach a list to '
    "each frame that the camera has analysed, also an empty one, or name a model"
)


class CameraDetections:
    """Follows the lists of one *camera*. Owned by the dispatcher.

    Attributes:
        advice: What its owner or the firmware's developer should correct.
    """

    def __init__(self, camera: str) -> None:
        self.advice: tuple[str, ...] = ()
        self._camera = camera
        self._id_by_label: dict[str, int] = {}
        self._unlisted_since_ns: int | None = None
        self._first_box_ns: int | None = None
        self._fault = ""
        self._fault_ns = 0
        self._class_advice: tuple[str, ...] = ()
        self._checked: tuple[object, int] | None = None  # the graph, and the number of labels

    def receive(
        self, received: CheckedDetections | None, graph: StageGraph, now_ns: int
    ) -> Detections | None:
        """Takes a frame's list, or None if it has none. Returns the detections for *graph*."""
        detections = None
        if received is None:
            self._unlisted_since_ns = self._unlisted_since_ns or now_ns
        else:
            self._unlisted_since_ns = None
            detections = self._with_distinct_ids(received.detections)
            if len(detections):
                self._first_box_ns = self._first_box_ns or now_ns
            if received.fault:
                self._fault = self._fault or f"some of its detections are ignored: {received.fault}"
                self._fault_ns = now_ns

        self._update_advice(graph, now_ns)
        return detections

    def _with_distinct_ids(self, detections: Detections) -> Detections:
        """Gives each label an id of its own. Firmware may leave them 0, but trackers use them."""
        given_ids = detections.label_ids.tolist()
        id_by_label = self._id_by_label
        for label, label_id in zip(detections.labels, given_ids, strict=True):
            if label not in id_by_label and len(id_by_label) < _MAX_LABELS:
                is_taken = label_id in id_by_label.values()
                id_by_label[label] = _FIRST_SPARE_ID + len(id_by_label) if is_taken else label_id

        label_ids = list(map(id_by_label.get, detections.labels, given_ids))
        if label_ids == given_ids:
            return detections
        return replace(detections, label_ids=np.array(label_ids, np.int32))

    def _update_advice(self, graph: StageGraph, now_ns: int) -> None:
        if now_ns - self._fault_ns > _FAULT_MEMORY_NS:
            self._fault = ""
        is_unlisted = now_ns - (self._unlisted_since_ns or now_ns) > _ADVICE_DELAY_NS
        has_had_time = now_ns - (self._first_box_ns or now_ns) > _ADVICE_DELAY_NS
        state = id(graph), len(self._id_by_label)
        if has_had_time and state != self._checked:
            self._checked = state
            self._class_advice = _unmet_classes(graph, list(self._id_by_label))

        texts = (_NO_LISTS if is_unlisted else "", self._fault, *self._class_advice)
        advice = tuple(filter(None, texts))
        for text in advice:
            if text not in self.advice:
                log.warning("camera %s: %s", self._camera, text)
        self.advice = advice


def _unmet_classes(graph: StageGraph, labels: list[str]) -> tuple[str, ...]:
    """Returns a text for each ``detect`` that keeps none of the camera's *labels* so far."""
    assert graph.camera_detector is not None
    seen = {label.casefold() for label in labels}
    texts = []
    for stage in graph.stages.values():
        if stage.planned.kind != "filter" or stage.inputs != (graph.camera_detector.index,):
            continue
        classes = stage.planned.params["classes"]
        if classes and seen.isdisjoint(map(str.casefold, classes)):
            texts.append(
                f"none of its detections has had the class {' or '.join(classes)}; their labels "
                f"were {', '.join(sorted(labels)[:_MAX_LISTED_LABELS])}. If one of these is meant, "
                "put it in classes"
            )
    return tuple(dict.fromkeys(texts))
