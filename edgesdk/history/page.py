"""Implements the web UI's history requests; see :class:`edgesdk.snapshot.PastView`."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from edgesdk.errors import UsageError
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.history.archive import Archive
from edgesdk.history.evaluation import evaluate
from edgesdk.history.pictures import jpeg_of
from edgesdk.history.query import ask
from edgesdk.history.verdicts import Verdict, export_coco, keep_verdict, read_verdicts
from edgesdk.values import Detections

_STEPS = 240
# Trackers need the frames before the requested one.
_BEFORE_NS, _AFTER_NS = 10_000_000_000, 2_000_000_000


class PastPage:
    """Implements :class:`~edgesdk.snapshot.PastView` over a node's folder; *plan* returns what the
    node runs now. Any thread."""

    def __init__(self, root: Path, plan: Callable[[], ExecutionPlan | None]) -> None:
        self._archive = Archive(root)
        self._plan = plan

    has_history = True

    def call(self, operation: str, body: Mapping[str, Any], node: str = "") -> Any:
        raise UsageError(f"unknown operation {operation!r}")

    def timeline(self, start_ns: int, end_ns: int) -> Mapping[str, Any]:
        """Returns each camera's recorded periods, and its detection counts per time step."""
        step_ns = max(1, (end_ns - start_ns) // _STEPS)
        found: dict[str, list[list[int]]] = {}
        note = ""
        files = self._archive.results(start_ns, end_ns)
        if any(file.stat().st_size for file in files):
            try:
                for camera, step, *most in ask(files, start_ns=start_ns, step_ns=step_ns).rows:
                    if 0 <= step < _STEPS:
                        found.setdefault(camera, []).append([step, *most])
            except UsageError as error:
                note = str(error)
        cameras = {
            camera: {
                "video": [
                    [begin // 1_000_000, end // 1_000_000]
                    for begin, end in self._archive.recorded(camera, start_ns, end_ns)
                ],
                "found": found.get(camera, []),
            }
            for camera in self._archive.cameras()
        }
        return {"step_ms": step_ns / 1e6, "cameras": cameras, "note": note}

    def picture(self, camera: str, utc_ns: int) -> bytes | None:
        """Returns the frame nearest to *utc_ns* as a JPEG. Raises CaptureError."""
        rows = self._near(camera, utc_ns)
        if not len(rows):
            return None
        row = rows[abs(rows["utc_ns"] - utc_ns).argmin()]
        return jpeg_of(self._archive.root / camera, row)

    def moment(self, camera: str, utc_ns: int) -> Mapping[str, Any] | None:
        """Returns the operators' outputs for the processed frame nearest to *utc_ns*."""
        rows = self._near(camera, utc_ns)
        if not len(rows):
            return None
        plan = self._plan()
        operators: list[dict[str, Any]] = []
        if plan is not None and camera in plan.cameras:
            folder = self._archive.root / camera
            looked = evaluate(plan, camera, folder, rows, utc_ns)
            info = looked.info
            frame = info.capture_utc_ns, info.incarnation, info.sequence
            width, height = info.width, info.height
            for index, value in looked.detections.items():
                planned = plan.operators[index]
                regions = looked.regions.get(index, Detections.empty())
                operators.append(
                    {
                        "name": planned.name,
                        "where": planned.location,
                        "applications": sorted(planned.applications),
                        "items": _items(value, width, height),
                        "regions": _items(regions, width, height),
                    }
                )
        else:
            row = rows[abs(rows["utc_ns"] - utc_ns).argmin()]
            frame = int(row["utc_ns"]), int(row["incarnation"]), int(row["sequence"])
            width, height = int(row["width"]), int(row["height"])
        verdicts = [v for v in read_verdicts(self._archive.verdicts()) if v.utc_ns == frame[0]]
        return {
            # A browser's numbers are exact up to 2^53.
            "utc_ns": str(frame[0]),
            "incarnation": frame[1],
            "sequence": frame[2],
            "width": width,
            "height": height,
            "operators": operators,
            "verdicts": [msgspec.to_builtins(v) for v in verdicts if v.camera == camera],
        }

    def judge(self, said: bytes) -> None:
        """Stores an annotation, given as JSON of :class:`~edgesdk.history.verdicts.Verdict`. Raises
        UsageError.
        """
        try:
            verdict = msgspec.json.decode(said, type=Verdict, strict=False)
        except msgspec.MsgspecError as error:
            raise UsageError(f"invalid annotation: {error}") from None
        there = verdict.camera in self._archive.cameras()
        at = verdict.utc_ns
        if not there or not len(self._archive.pictures(verdict.camera, at, at + 1)):
            raise UsageError("no such frame is recorded")
        keep_verdict(self._archive.root, verdict)

    def export(self) -> bytes:
        """Returns all annotations and their images as a ZIP archive in COCO format."""
        with tempfile.TemporaryFile() as made:
            export_coco(self._archive.root, read_verdicts(self._archive.verdicts()), made)
            made.seek(0)
            return made.read()

    def query(self, sql: str) -> Mapping[str, Any]:
        """Returns ``columns`` and ``rows`` of one SELECT. Raises UsageError."""
        found = ask(self._archive.results(), sql)
        return {"columns": found.columns, "rows": found.rows}

    def _near(self, camera: str, utc_ns: int) -> Any:
        """Returns the frames around the one nearest to *utc_ns*, at any distance."""
        there = camera in self._archive.cameras()
        at = self._archive.nearest(camera, utc_ns) if there else None
        if at is None:
            return ()
        return self._archive.pictures(camera, at - _BEFORE_NS, at + _AFTER_NS)


def _items(found: Detections, width: int, height: int) -> list[dict[str, Any]]:
    """Returns *found* as JSON items, with boxes as fractions of the frame."""
    items: list[dict[str, Any]] = found.to_json()["items"]
    for item in items:
        x1, y1, x2, y2 = item["box"]
        item["box"] = [x1 / width, y1 / height, x2 / width, y2 / height]
    return items
