"""Describes single recorded frames for the web UI: image, operator outputs and explanation."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import Any

import cv2
import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.recording.files import hour_folder
from edgesdk.errors import HistoryError, UsageError
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.history.counts.line_versions import CameraLines, placed_at
from edgesdk.history.events.summary import Box
from edgesdk.history.operation_body import MissQuery
from edgesdk.history.replay.diagnosis import Finding, explain
from edgesdk.history.replay.evaluation import EvaluatedFrame, evaluate, evaluate_all
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.frame_annotations import VERDICTS_FILE, read_verdicts
from edgesdk.history.video.frames import jpeg_of, pixels_of, written_frame_ns
from edgesdk.history.video.overlay import (
    Overlay,
    OverlayBox,
    boxes_at,
    results_between,
    stored_overlay,
)
from edgesdk.support.time_units import MICROSECOND, MILLISECOND, SECOND
from edgesdk.values import Detections

# Trackers need the frames before the requested one.
_BEFORE_NS = 10 * SECOND
_AFTER_NS = 2 * SECOND
_CONCURRENT_DECODERS = 2

_THUMBNAIL_SIZE = 320, 240
_THUMBNAIL_MARGIN = 1.5  # the size of a crop, relative to its box
_MIN_THUMBNAIL_SCALE = 0.5  # frame pixels per thumbnail pixel: it enlarges at most twofold
_OUTLINE_BGR = (74, 210, 255)
_FRAME_FACTS = ("incarnation", "sequence", "width", "height")  # in both the index and FrameInfo


class FrameDetails:
    """Reads frames of *archive*. *plan* returns what the node runs now, and *line_versions* its
    present and former lines by camera. Thread-safe.

    *utc_ns* selects the nearest recorded frame: within a second for :meth:`thumbnail`, and
    otherwise at any distance. :meth:`overlay` covers a period instead.
    """

    def __init__(
        self,
        archive: Archive,
        plan: Callable[[], ExecutionPlan | None],
        line_versions: Callable[[], dict[str, CameraLines]] = dict,
    ) -> None:
        self._archive = archive
        self._line_versions = line_versions
        self._plan = plan
        self._decoders = threading.Semaphore(_CONCURRENT_DECODERS)

    def image(self, camera: str, utc_ns: int) -> bytes | None:
        """Returns the frame as a JPEG; None without recordings. Raises CaptureError."""
        nearest_ns = self._archive.nearest(camera, utc_ns)
        if nearest_ns is None:
            return None
        frame_ns = written_frame_ns(self._archive, camera, nearest_ns)
        rows = self._archive.video_rows(camera, frame_ns, frame_ns + 1)
        with self._decoders:
            return jpeg_of(self._archive.root / camera, rows[0]) if len(rows) else None

    def thumbnail(
        self, camera: str, utc_ns: int, box: Box | None, outlines: Sequence[Box] = ()
    ) -> bytes | None:
        """Returns a small JPEG of *box* and its surroundings; None if that time is not recorded.
        Beside a client's lists, the nearest image within a minute serves. *outlines* are drawn in
        place of *box*. Raises CaptureError."""
        rows = self._archive.video_rows(camera, utc_ns - SECOND, utc_ns + SECOND)
        if not len(rows):
            rows = self._archive.images_for_lists(camera, utc_ns)
        if not len(rows):
            return None
        with self._decoders:
            pixels = pixels_of(self._archive.root / camera, _nearest(rows, utc_ns))
        if box and not outlines:
            outlines = [box]
        _, jpeg = cv2.imencode(".jpg", _crop_around(pixels, box, outlines))
        return jpeg.tobytes()

    def frame_outputs(self, camera: str, utc_ns: int) -> dict[str, Any] | None:
        """Returns the operators' outputs for the nearest processed frame, and its annotations.

        ``note`` says why stored outputs cannot be read. Returns None without recordings.
        """
        rows = self._nearby_frames(camera, utc_ns)
        if not len(rows):
            return None

        row = _nearest(rows, utc_ns)
        frame_ns = int(row["utc_ns"])
        facts = {name: int(row[name]) for name in _FRAME_FACTS}
        operators: list[dict[str, Any]] = []
        note = ""

        plan = self._plan()
        has_applications = plan is not None and camera in plan.cameras
        if plan is not None and has_applications:
            try:
                frame = self._evaluate(plan, camera, rows, utc_ns)
            except HistoryError as error:
                note = f"Model outputs cannot be shown: {error}"
            else:
                operators = _operators(plan, frame)
                frame_ns = frame.info.capture_utc_ns
                facts = {name: getattr(frame.info, name) for name in _FRAME_FACTS}

        lines = _lines(plan, camera) if plan is not None and has_applications else {}
        versions = self._line_versions().get(camera, {})
        return {
            "utc_ns": str(frame_ns),  # a browser's numbers are exact up to 2^53
            **facts,
            "operators": operators or self._stored_outputs(camera, frame_ns),
            "verdicts": self._annotations(camera, frame_ns),
            "lines": lines,
            "lines_since_ms": {name: 1000 * placed_at(versions.get(name, ())) for name in lines},
            "classes": _classes(plan, camera) if plan is not None and has_applications else [],
            "note": note,
            "explainable": has_applications and not note,
        }

    def _annotations(self, camera: str, utc_ns: int) -> Any:
        file = hour_folder(self._archive.root / camera, utc_ns) / VERDICTS_FILE
        verdicts = read_verdicts([file] if file.exists() else [])
        return msgspec.to_builtins([verdict for verdict in verdicts if verdict.utc_ns == utc_ns])

    def trace(self, camera: str, utc_ns: int, place: tuple[float, float]) -> list[dict[str, Any]]:
        """Traces the object at *place* as ``edgesdk why`` does, from stored outputs alone.

        Raises UsageError and HistoryError.
        """
        from edgesdk.history.replay.counter_findings import counter_findings  # loads the recount

        plan = self._plan()
        rows = self._nearby_frames(camera, utc_ns)
        if plan is None or camera not in plan.cameras or not len(rows):
            raise UsageError(f"no application runs on {camera}; use edgesdk why with --app")

        frame = self._evaluate(plan, camera, rows, utc_ns)
        findings = explain(plan, frame, place)
        if all(finding.passed is not False for finding in findings):
            findings += self._live_failures(camera, frame.info.capture_utc_ns)
        findings += counter_findings(self._archive, plan, camera, frame.info, place)
        return [finding.to_json() for finding in findings]

    def miss_reason(self, miss: MissQuery) -> str:
        """Returns why a line has not counted a true crossing. Raises HistoryError."""
        from edgesdk.history.replay.counter_findings import miss_reason
        from edgesdk.history.replay.trails import StoredTrail

        plan = self._plan()
        index = (
            None if plan is None else plan.outputs.get((miss.app, miss.camera), {}).get(miss.line)
        )
        if plan is None or index is None or plan.operators[index].counts != "line":
            return "unknown, because the node that has this video does not run the line now"
        trail = StoredTrail(self._archive, plan, miss.camera, miss.app, miss.line)
        counted_ns = [round(at_ms * MILLISECOND) for at_ms in miss.counted]
        return miss_reason(trail, miss.direction, miss.at_ns, counted_ns)

    def _live_failures(self, camera: str, utc_ns: int) -> list[Finding]:
        """Reports the applications whose live result for this frame was not ``ok``."""
        start_ns = utc_ns // MICROSECOND * MICROSECOND  # packed results have microseconds
        results = results_between(self._archive.root / camera, start_ns, start_ns + MICROSECOND)

        findings = []
        for app, app_results in results.items():
            for result in app_results:
                if result.state != "ok":
                    reason = result.reason or "after its deadline"
                    message = f"in the live run, this frame was {result.state} ({reason})"
                    findings.append(Finding("the node", app, False, message))
        return findings

    def overlay(self, camera: str, start_ns: int, end_ns: int) -> Overlay:
        """Returns the boxes of a short period. Raises HistoryError.

        If the applications output only counts, the boxes are recomputed from stored model outputs.
        """
        folder = self._archive.root / camera
        plan = self._plan()
        stored = stored_overlay(folder, start_ns, end_ns)
        if stored or plan is None or camera not in plan.cameras:
            return stored

        frames = []
        rows = self._archive.frame_rows(camera, start_ns - _BEFORE_NS, end_ns)
        for frame in evaluate_all(plan, camera, folder, rows):
            if frame.detections:
                last_detections = frame.detections[max(frame.detections)]
                items = _items(last_detections, frame)
                boxes = [
                    OverlayBox._make((*item["box"], item["label"], item["score"], item["track_id"]))
                    for item in items
                ]
                frames.append((frame.info.capture_utc_ns / MILLISECOND, boxes))
        return {"": frames} if frames else {}

    def _stored_outputs(self, camera: str, utc_ns: int) -> list[dict[str, Any]]:
        """Returns each application's boxes as an operator's, for a frame without model outputs."""
        try:
            overlay = stored_overlay(self._archive.root / camera, utc_ns, utc_ns + 2 * SECOND)
        except HistoryError:
            return []

        operators = []
        for app, frames in overlay.items():
            items = [
                {"box": box[:4], "label": box.label, "score": box.score, "track_id": box.track}
                for box in boxes_at({app: frames}, utc_ns / MILLISECOND)
            ]
            operators.append(
                {
                    "name": app,
                    "where": "stored results",
                    "applications": [app],
                    "items": items,
                    "regions": [],
                }
            )
        return operators

    def _evaluate(self, plan: ExecutionPlan, camera: str, rows: Any, utc_ns: int) -> EvaluatedFrame:
        frame = evaluate(plan, camera, self._archive.root / camera, rows, utc_ns)
        if frame.damage:
            raise HistoryError(
                f"{frame.damage}. Move the file away; edgesdk run --from recomputes its content"
            )
        return frame

    def _nearby_frames(self, camera: str, utc_ns: int) -> Any:
        """Returns the index rows of the frames around the nearest one."""
        nearest_ns = self._archive.nearest(camera, utc_ns)
        if nearest_ns is None:
            return ()
        return self._archive.frame_rows(camera, nearest_ns - _BEFORE_NS, nearest_ns + _AFTER_NS)


def _nearest(rows: Any, utc_ns: int) -> Any:
    return rows[abs(rows["utc_ns"] - utc_ns).argmin()]


def _crop_around(pixels: NDArray[np.uint8], box: Box | None, outlines: Sequence[Box]) -> Any:
    """Returns a crop in the thumbnail's shape in which *box* has a margin, with the *outlines*."""
    # All sizes and points are arrays of x and y, in pixels of the frame.
    frame_size = np.array(pixels.shape[1::-1])
    corners = np.nan_to_num(np.array(box or (0, 0, 1, 1))).clip(0, 1).reshape(2, 2) * frame_size
    box_size = corners[1] - corners[0]

    scale = max(_MIN_THUMBNAIL_SCALE, *(_THUMBNAIL_MARGIN * box_size / _THUMBNAIL_SIZE))
    crop_size = np.clip(np.array(_THUMBNAIL_SIZE) * scale, 1, frame_size).astype(int)
    origin = np.clip(corners.mean(axis=0) - crop_size / 2, 0, frame_size - crop_size).astype(int)
    left, top = origin
    right, bottom = origin + crop_size

    zoom = min(_THUMBNAIL_SIZE / crop_size)
    thumbnail_size = np.maximum(1, (crop_size * zoom).round()).astype(int).tolist()
    crop = cv2.resize(pixels[top:bottom, left:right], thumbnail_size, interpolation=cv2.INTER_AREA)
    for outline in outlines:
        corners = np.nan_to_num(np.array(outline)).clip(0, 1).reshape(2, 2) * frame_size
        top_left, bottom_right = ((corners - origin) * zoom).round().astype(int).tolist()
        cv2.rectangle(crop, top_left, bottom_right, _OUTLINE_BGR, 2)
    return crop


def _lines(plan: ExecutionPlan, camera: str) -> dict[str, Any]:
    """Returns the end points of the counting lines of *camera*, by ``application.output``."""
    lines = {}
    for app in plan.applications_on(camera):
        for name, index in plan.outputs[app, camera].items():
            if plan.operators[index].counts == "line":
                lines[f"{app}.{name}"] = plan.operators[index].params["line"]
    return lines


def _classes(plan: ExecutionPlan, camera: str) -> list[str]:
    """Returns the classes that the operators on *camera* name."""
    operators = (operator for operator in plan.operators if operator.camera == camera)
    return sorted({name for one in operators for name in one.params.get("classes") or ()})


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
    width = frame.info.width
    height = frame.info.height
    items: list[dict[str, Any]] = detections.to_json()["items"]
    for item in items:
        x1, y1, x2, y2 = item["box"]
        item["box"] = [x1 / width, y1 / height, x2 / width, y2 / height]
    return items
