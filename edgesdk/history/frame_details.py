"""Describes single recorded frames for the web UI: image, operator outputs and explanation."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from typing import Any

import cv2
import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.recording.files import hour_folder
from edgesdk.errors import HistoryError, UsageError
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.history.events.summary import Box
from edgesdk.history.replay.diagnosis import Finding, explain
from edgesdk.history.replay.evaluation import EvaluatedFrame, evaluate, evaluate_all
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.frame_annotations import VERDICTS_FILE, read_verdicts
from edgesdk.history.video.frames import jpeg_of, pixels_of
from edgesdk.history.video.overlay import (
    Overlay,
    OverlayBox,
    boxes_at,
    results_between,
    stored_overlay,
)
from edgesdk.support.time_units import SECOND
from edgesdk.values import Detections

# Trackers need the frames before the requested one.
_BEFORE_NS, _AFTER_NS = 10 * SECOND, 2 * SECOND
_THUMBNAIL = 320, 240
_DECODERS = 2


class FrameDetails:
    """Reads frames of *archive*; *plan* returns what the node runs now. Thread-safe.

    Each method takes the recorded frame that is nearest to *utc_ns*, at any distance.
    """

    def __init__(self, archive: Archive, plan: Callable[[], ExecutionPlan | None]) -> None:
        self._archive, self._plan = archive, plan
        self._decoders = threading.Semaphore(_DECODERS)

    def image(self, camera: str, utc_ns: int) -> bytes | None:
        """Returns the frame as a JPEG; None without recordings. Raises CaptureError."""
        rows = self._nearby_frames(camera, utc_ns)
        if not len(rows):
            return None
        with self._decoders:
            return jpeg_of(self._archive.root / camera, _nearest(rows, utc_ns))

    def thumbnail(self, camera: str, utc_ns: int, box: Box | None) -> bytes | None:
        """Returns a small JPEG of *box* and its surroundings; None if that time is not recorded.
        Raises CaptureError."""
        rows = self._archive.frame_rows(camera, utc_ns - SECOND, utc_ns + SECOND)
        if not len(rows):
            return None
        with self._decoders:
            pixels = pixels_of(self._archive.root / camera, _nearest(rows, utc_ns))
        return cv2.imencode(".jpg", _crop_around(pixels, box))[1].tobytes()

    def frame_outputs(self, camera: str, utc_ns: int) -> Mapping[str, Any] | None:
        """Returns the operators' outputs for the nearest processed frame, and its annotations.

        ``note`` says why stored outputs cannot be read. Returns None without recordings.
        """
        rows = self._nearby_frames(camera, utc_ns)
        if not len(rows):
            return None
        row = _nearest(rows, utc_ns)
        fields = ("utc_ns", "incarnation", "sequence", "width", "height")
        frame_ns, incarnation, sequence, width, height = (int(row[name]) for name in fields)
        operators: list[dict[str, Any]] = []
        plan, note = self._plan(), ""
        if plan is not None and camera in plan.cameras:
            try:
                frame = self._evaluate(plan, camera, rows, utc_ns)
            except HistoryError as error:
                note = f"Model outputs cannot be shown: {error}"
            else:
                info, operators = frame.info, _operators(plan, frame)
                frame_ns, incarnation, sequence = (
                    info.capture_utc_ns,
                    info.incarnation,
                    info.sequence,
                )
                width, height = info.width, info.height
        operators = operators or self._stored_outputs(camera, frame_ns)
        file = hour_folder(self._archive.root / camera, frame_ns) / VERDICTS_FILE
        verdicts = [
            v for v in read_verdicts([file] if file.exists() else []) if v.utc_ns == frame_ns
        ]
        return {
            "utc_ns": str(frame_ns),  # a browser's numbers are exact up to 2^53
            "incarnation": incarnation,
            "sequence": sequence,
            "width": width,
            "height": height,
            "operators": operators,
            "verdicts": msgspec.to_builtins(verdicts),
            "note": note,
            "explainable": plan is not None and camera in plan.cameras and not note,
        }

    def trace(self, camera: str, utc_ns: int, place: tuple[float, float]) -> list[dict[str, Any]]:
        """Traces the object at *place* as ``edgesdk why`` does, from stored outputs alone.

        Raises UsageError and HistoryError.
        """
        plan, rows = self._plan(), self._nearby_frames(camera, utc_ns)
        if plan is None or camera not in plan.cameras or not len(rows):
            raise UsageError(f"no application runs on {camera}; use edgesdk why with --app")
        frame = self._evaluate(plan, camera, rows, utc_ns)
        findings = explain(plan, frame, place)
        if all(finding.passed is not False for finding in findings):
            result_ns = frame.info.capture_utc_ns // 1000 * 1000
            for app, app_results in results_between(
                self._archive.root / camera, result_ns, result_ns + 1000
            ).items():
                for result in (candidate for candidate in app_results if candidate.state != "ok"):
                    reason = result.reason or "after its deadline"
                    message = f"in the live run, this frame was {result.state} ({reason})"
                    findings.append(Finding("the node", app, False, message))
        return [finding.to_json() for finding in findings]

    def overlay(self, camera: str, start_ns: int, end_ns: int) -> Overlay:
        """Returns the boxes of a short period. Raises HistoryError.

        If the applications output only counts, the boxes are recomputed from stored model outputs.
        """
        folder, plan = self._archive.root / camera, self._plan()
        stored = stored_overlay(folder, start_ns, end_ns)
        if stored or plan is None or camera not in plan.cameras:
            return stored
        frames = []
        rows = self._archive.frame_rows(camera, start_ns - _BEFORE_NS, end_ns)
        for frame in evaluate_all(plan, camera, folder, rows):
            if frame.detections:
                items = _items(frame.detections[max(frame.detections)], frame)
                boxes = [
                    OverlayBox._make((*item["box"], item["label"], item["score"], item["track_id"]))
                    for item in items
                ]
                frames.append((frame.info.capture_utc_ns / 1e6, boxes))
        return {"": frames} if frames else {}

    def _stored_outputs(self, camera: str, utc_ns: int) -> list[dict[str, Any]]:
        """Returns each application's boxes as an operator's, for a frame without model outputs."""
        try:
            overlay = stored_overlay(self._archive.root / camera, utc_ns, utc_ns + 2 * SECOND)
        except HistoryError:
            return []
        return [
            {
                "name": app,
                "where": "stored results",
                "applications": [app],
                "items": [
                    {"box": box[:4], "label": box.label, "score": box.score, "track_id": box.track}
                    for box in boxes_at({app: frames}, utc_ns / 1e6)
                ],
                "regions": [],
            }
            for app, frames in overlay.items()
        ]

    def _evaluate(self, plan: ExecutionPlan, camera: str, rows: Any, utc_ns: int) -> EvaluatedFrame:
        frame = evaluate(plan, camera, self._archive.root / camera, rows, utc_ns)
        if frame.damage:
            raise HistoryError(
                f"{frame.damage}. Move the file away; edgesdk run --from recomputes its content"
            )
        return frame

    def _nearby_frames(self, camera: str, utc_ns: int) -> Any:
        """Returns the frames around the nearest one."""
        nearest_ns = self._archive.nearest(camera, utc_ns)
        return (
            ()
            if nearest_ns is None
            else self._archive.frame_rows(camera, nearest_ns - _BEFORE_NS, nearest_ns + _AFTER_NS)
        )


def _nearest(rows: Any, utc_ns: int) -> Any:
    return rows[abs(rows["utc_ns"] - utc_ns).argmin()]


def _crop_around(pixels: NDArray[np.uint8], box: Box | None) -> Any:
    """Returns a crop in the thumbnail's shape in which *box* has a margin, and is outlined."""
    size = np.array(pixels.shape[1::-1])
    corners = np.nan_to_num(np.array(box or (0, 0, 1, 1))).clip(0, 1).reshape(2, 2) * size
    scale = max(0.5, *(1.5 * (corners[1] - corners[0]) / _THUMBNAIL))
    crop_size = np.clip(np.array(_THUMBNAIL) * scale, 1, size).astype(int)
    x, y = origin = np.clip(corners.mean(axis=0) - crop_size / 2, 0, size - crop_size).astype(int)
    factor = min(_THUMBNAIL / crop_size)
    target = np.maximum(1, (crop_size * factor).round()).astype(int).tolist()
    crop = cv2.resize(
        pixels[y : y + crop_size[1], x : x + crop_size[0]], target, interpolation=cv2.INTER_AREA
    )
    if box is not None:
        first, second = ((corners - origin) * factor).round().astype(int).tolist()
        cv2.rectangle(crop, first, second, (74, 210, 255), 2)
    return crop


def _operators(plan: ExecutionPlan, frame: EvaluatedFrame) -> list[dict[str, Any]]:
    return [
        {
            "name": plan.operators[index].name,
            "where": plan.operators[index].location,
            "applications": sorted(plan.operators[index].applications),
            "items": _items(value, frame),
            "regions": _items(frame.regions.get(index, Detections.empty()), frame),
        }
        for index, value in frame.detections.items()
    ]


def _items(detections: Detections, frame: EvaluatedFrame) -> list[dict[str, Any]]:
    """Returns *detections* as JSON items, with boxes as fractions of the frame."""
    width, height = frame.info.width, frame.info.height
    items: list[dict[str, Any]] = detections.to_json()["items"]
    for item in items:
        x1, y1, x2, y2 = item["box"]
        item["box"] = [x1 / width, y1 / height, x2 / width, y2 / height]
    return items
