"""Filters detections, adds columns with a second model's results, and lists live tracks."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.geometry import Points, anchors_in, ignored
from edgesdk.graph.operators.track_context import TrackContext
from edgesdk.values import OWN_COLUMNS, Classification, Detections, Embedding, JsonValue


class Filter:
    """Keeps the rows that meet every condition, in their order."""

    def __init__(
        self,
        *,
        classes: tuple[str, ...] | None,
        score: float,
        zone: Points | None,
        anchor: str,
        min_size: tuple[float, float] | None,
        max_size: tuple[float, float] | None,
        ignore: Sequence[Points] = (),
    ) -> None:
        self._ignore = ignore
        self._classes = None if classes is None else frozenset(map(str.casefold, classes))
        self._score = score
        self._zone = zone
        self._anchor = anchor
        self._min_size = min_size
        self._max_size = max_size

    def step(self, detections: Detections, info: FrameInfo) -> Detections:
        keep = detections.scores >= np.float32(self._score)
        if self._classes is not None:
            keep &= np.fromiter(
                (label.casefold() in self._classes for label in detections.labels),
                np.bool_,
                len(detections),
            )
        if self._zone is not None:
            keep &= anchors_in(self._zone, detections, self._anchor, info)
        if self._ignore:
            keep &= ~ignored(self._ignore, detections, self._anchor, info)

        boxes = detections.boxes
        if self._min_size is not None:
            keep &= boxes[:, 2] - boxes[:, 0] >= self._min_size[0] * info.width
            keep &= boxes[:, 3] - boxes[:, 1] >= self._min_size[1] * info.height
        if self._max_size is not None:
            max_width = self._max_size[0] * info.width
            if max_width > 0:  # it is 0 if only a height was given
                keep &= boxes[:, 2] - boxes[:, 0] <= max_width
            keep &= boxes[:, 3] - boxes[:, 1] <= self._max_size[1] * info.height
        return detections if keep.all() else detections.select(keep)


class Top:
    """Keeps the best classes of a classification."""

    def __init__(self, *, top: int) -> None:
        self._top = top

    def step(self, classification: Classification, info: FrameInfo) -> Classification:
        heads = {name: self.step(head, info) for name, head in classification.heads.items()}
        return Classification(
            classification.label_ids[: self._top],
            classification.labels[: self._top],
            classification.scores[: self._top],
            heads,
        )


class Attach:
    """Adds a model's result for each detection's crop as a column.

    A classifier with several heads adds one column per head, named after the head. *name* is
    prefixed if that would clash with a built-in column.
    """

    def __init__(self, *, name: str, top: int | None) -> None:
        self._name = name
        self._top = top

    def step(
        self,
        detections: Detections,
        results: Sequence[Classification | Embedding],
        info: FrameInfo,
    ) -> Detections:
        heads = results[0].heads if results and isinstance(results[0], Classification) else {}
        if not heads:
            return detections.with_attribute(self._name, tuple(map(self._entry, results)))

        for head in heads:
            column = (self._entry(result.heads[head]) for result in results)  # type: ignore[union-attr]
            name = f"{self._name}_{head}" if head in OWN_COLUMNS else head
            detections = detections.with_attribute(name, tuple(column))
        return detections

    def _entry(self, result: Classification | Embedding) -> JsonValue:
        """Returns the column's value for one detection."""
        if isinstance(result, Embedding):
            return [round(float(component), 6) for component in result.vector]
        items = result.to_json()["items"][: self._top]
        if self._top == 1:
            return items[0] if items else None
        return items


class Alive:
    """Lists the tracks that the tracker still follows."""

    def step(self, tracks: Detections, info: FrameInfo, context: TrackContext) -> list[int]:
        return list(context.live_ids)
