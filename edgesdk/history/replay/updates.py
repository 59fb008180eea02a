"""Reads a camera's stored values as its present update would have given them.

An *update* is a score head. A frame that had another one when it was live, or none, keeps its live
value, because marks and ``edgesdk why`` refer to that. Its new value gets a key of its own.
"""

from __future__ import annotations

import logging
import sqlite3
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.recording.files import hour_folder
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.history.store.values import (
    FrameKey,
    KeptValue,
    StoredValue,
    ValueReader,
    write_values,
)
from edgesdk.history.video.frames import decoded_rows
from edgesdk.models.score_head import ScoreHead
from edgesdk.runtime.models.rescoring import Rescoring, marked_provenance
from edgesdk.runtime.pipeline.score_heads import AdaptedModel, ScoreHeads, head_digest, is_rescored
from edgesdk.runtime.pipeline.stages import Stage, StageGraph
from edgesdk.runtime.pipeline.stored_values import BY_BOX, EXACT, box_names
from edgesdk.values import Detections

log = logging.getLogger(__name__)


class _AdaptedDetector(NamedTuple):
    stage: Stage
    model: AdaptedModel
    takes_whole_frames: bool

    @property
    def present_digest(self) -> str:
        return "" if self.model.head is None else self.model.head.digest

    def is_present(self, digest: str) -> bool:
        trial = self.model.trial
        return digest == self.present_digest or (trial is not None and digest == trial.digest)

    def can_correct(self) -> bool:
        """Returns whether some outdated detections may need no inference."""
        if self.stage.planned.better_models:
            return self.model.head is not None and self.takes_whole_frames
        return bool(self.correctable_digests())

    def correctable_digests(self) -> set[str]:
        """Returns the updates whose detections only lack the removal of false objects."""
        head = self.model.head
        if head is None or not self.takes_whole_frames:
            return set()
        digests = {old.digest for old in self.model.accepted if head.only_removes_more_than(old)}
        return digests | {""} if head.only_removes_more_than(None) else digests


class UpdatedValues(ValueReader):
    """Reads the values in the *folder* of a camera, and knows their keys once :meth:`follow` is
    called. Until then, each key is the operator's id."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._detectors: list[_AdaptedDetector] = []
        self._detector_before: dict[str, _AdaptedDetector] = {}  # by the id of each inference

    def follow(self, graph: StageGraph, heads: ScoreHeads) -> None:
        """Applies the present *heads* to the detectors of *graph*, and to what depends on them.

        The values of a model that *heads* does not know stay as they are, since it may be from the
        wrong state folder. A model whose updates were undone is known.
        """
        for stage in graph.inferences:
            planned = stage.planned
            if planned.kind != "detect" or planned.exact or stage.on_backbone:
                continue
            model = heads.adapted(graph.camera, planned)
            if model is None:
                continue

            detector = _AdaptedDetector(stage, model, stage.inputs == (graph.source,))
            self._detectors.append(detector)
            for inference in graph.inferences:
                if stage.index in graph.needed_by([inference.index]):
                    self._detector_before[inference.planned.id] = detector

    @property
    def has_updates(self) -> bool:
        """Returns whether any detector has an update, or has had one."""
        return bool(self._detectors)

    def copy(self) -> UpdatedValues:
        """Returns a reader of the same values for another thread."""
        reader = UpdatedValues(self._camera)
        reader._detectors = self._detectors
        reader._detector_before = self._detector_before
        return reader

    def key_of(self, operator: str, frame: FrameKey, utc_ns: int) -> str:
        """Returns the key under which the present value of *operator* is stored, or belongs."""
        detector = self._detector_before.get(operator)
        if detector is None:
            return operator
        provenance = self.provenance(detector.stage.planned.id, frame, utc_ns)
        if provenance is None or detector.is_present(head_digest(provenance)):
            return operator
        return f"{operator} update {detector.present_digest or 'none'}"

    def is_outdated(self, operator: str, frame: FrameKey, utc_ns: int) -> bool:
        """Returns whether *operator* has a value only from the time of another update."""
        key = self.key_of(operator, frame, utc_ns)
        return key != operator and not self.has_value(key, frame, utc_ns)

    def has_live_boxes(self, stage: Stage, frame: FrameKey, utc_ns: int) -> bool:
        """Returns whether the crops of *stage* are sure to be those of the run that stored their
        values."""
        are_crops_replayed = self.is_replayed(stage.planned.id, frame, utc_ns)
        for planned in stage.box_sources:
            if planned.kind != "detect":
                continue
            key = planned.id
            provenance = self.provenance(key, frame, utc_ns)
            if provenance is None or (
                self.is_replayed(key, frame, utc_ns) and not are_crops_replayed
            ):
                return False
            if self.key_of(key, frame, utc_ns) != key:
                return False
            if planned.exact and (
                is_rescored(provenance) or self.has_value(key + EXACT, frame, utc_ns)
            ):
                return False
        return not stage.boxes_depend_on_state

    def crop_values(
        self, operator: str, info: FrameInfo, boxes: Detections, *, by_order: bool
    ) -> StoredValue | None:
        """Returns the value of *operator* for each of *boxes*; None if any is missing. Values that
        were stored without their boxes count only *by_order*."""
        frame, utc_ns = (info.incarnation, info.sequence), info.capture_utc_ns
        if stored := self.value(operator + BY_BOX, frame, utc_ns, 1):
            with suppress(LookupError, TypeError):
                return stored._replace(values=[stored.values[0][name] for name in box_names(boxes)])
        if by_order:
            return self.value(self.key_of(operator, frame, utc_ns), frame, utc_ns, len(boxes))
        return None

    def stored_crops(self, operator: str, info: FrameInfo, boxes: Detections) -> dict[int, Any]:
        """Returns the values of *operator* for those of *boxes* that have one, by row."""
        frame = info.incarnation, info.sequence
        stored = self.value(operator + BY_BOX, frame, info.capture_utc_ns, 1)
        by_box = stored.values[0] if stored and isinstance(stored.values[0], dict) else {}
        return {row: by_box[name] for row, name in enumerate(box_names(boxes)) if name in by_box}

    def outdated(self, rows: NDArray[np.void]) -> NDArray[np.bool_]:
        """Returns for each of *rows* (SELECTED_ROW) whether any detections are outdated."""
        is_outdated = np.zeros(len(rows), np.bool_)
        for detector in self._detectors:
            is_outdated |= self._outdated(detector.stage.planned.id, rows)
        return is_outdated

    def _outdated(self, operator: str, rows: NDArray[np.void]) -> NDArray[np.bool_]:
        is_outdated = self.has_result(rows, operator)
        for index in np.flatnonzero(is_outdated):
            is_outdated[index] = self.is_outdated(operator, *_place_of(rows[index]))
        return is_outdated

    def remove_false_objects(self, rows: NDArray[np.void]) -> None:
        """Stores the present values of those outdated *rows* that need no inference for them.

        Only frames with a detection near a false object are decoded. A frame stays outdated if that
        fails, or if the history cannot be written.
        """
        try:
            for detector in filter(_AdaptedDetector.can_correct, self._detectors):
                outdated = rows[self._outdated(detector.stage.planned.id, rows)]
                files = outdated[["hour", "file_ms", "incarnation"]]
                for file_rows in np.split(outdated, np.flatnonzero(files[1:] != files[:-1]) + 1):
                    self.write(list(self._corrected(detector, file_rows)))
        except (OSError, sqlite3.Error) as error:
            log.warning("corrected detections cannot be stored: %s", error)

    def _corrected(self, detector: _AdaptedDetector, rows: NDArray[np.void]) -> Iterator[KeptValue]:
        """Yields the present values of the outdated *rows* of one file."""
        planned = detector.stage.planned
        head = detector.model.head
        assert head is not None
        matcher = head.examples.false_object_matcher
        digests = detector.correctable_digests()

        undecided: dict[FrameKey, StoredValue] = {}
        needs_pixels = np.zeros(len(rows), np.bool_)
        for index, row in enumerate(rows):
            frame, utc_ns = _place_of(row)
            stored = self.value(planned.id, frame, utc_ns, detector.stage.stored_count(1))
            if stored is None:
                continue
            # Of the last model's update, only the false objects apply to a list's other models.
            is_from_better_model = any(entry.id != planned.id for entry in stored.provenance)
            if head_digest(stored.provenance) not in digests and not is_from_better_model:
                continue
            if matcher.may_remove(stored.values[0], (int(row["width"]), int(row["height"]))):
                undecided[frame] = stored
                needs_pixels[index] = True
            else:
                yield self._entry(planned.id, head, row, stored)

        for row, pixels in decoded_rows(self._camera, rows[needs_pixels]):
            frame, _ = _place_of(row)
            (detections, *regions), provenance = undecided[frame]
            thumbnail = Rescoring.of_frame(head, FrameView(pixels), 0.0).thumbnail
            remaining = matcher.corrected(detections, thumbnail, (pixels.shape[1], pixels.shape[0]))
            yield self._entry(planned.id, head, row, StoredValue([remaining, *regions], provenance))

    def _entry(self, operator: str, head: ScoreHead, row: np.void, value: StoredValue) -> KeptValue:
        frame, utc_ns = _place_of(row)
        provenance = [marked_provenance(entry, head) for entry in value.provenance]
        key = self.key_of(operator, frame, utc_ns)
        return KeptValue(self._camera.name, utc_ns, *frame, key, (value.values, provenance))

    def write(self, entries: list[KeptValue]) -> None:
        """Stores *entries* as replayed values. Raises OSError, sqlite3.Error and HistoryError."""
        by_hour: dict[Path, list[KeptValue]] = {}
        for entry in entries:
            by_hour.setdefault(hour_folder(self._camera, entry.utc_ns), []).append(entry)
        for folder, hour_entries in by_hour.items():
            write_values(folder, hour_entries, live=False)


def _place_of(row: np.void) -> tuple[FrameKey, int]:
    """Returns the key and the capture time of the frame in *row*."""
    return (int(row["incarnation"]), int(row["sequence"])), int(row["utc_ns"])
