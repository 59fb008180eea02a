"""Exports annotated frames as a COCO dataset."""

from __future__ import annotations

import json
import zipfile
from collections.abc import Iterable
from datetime import datetime, timezone
from pathlib import Path
from typing import IO, Any

from edgesdk.errors import CaptureError
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.frame_annotations import Verdict
from edgesdk.history.video.frames import jpeg_of
from edgesdk.support.time_units import MILLISECOND, SECOND

_JPEG_QUALITY = 95


def export_coco(root: Path, verdicts: Iterable[Verdict], out: IO[bytes]) -> int:
    """Writes the annotated frames with their right and missing boxes as a COCO ZIP archive, and
    returns the number of frames.

    A wrong box with a correct label is written with that class. A frame with only other wrong boxes
    is included without them. Frames that are no longer recorded are omitted.
    """
    annotations_by_frame: dict[tuple[str, int], list[Verdict]] = {}
    labels = set()
    for annotation in verdicts:
        frame_key = annotation.camera, annotation.utc_ns
        annotations_by_frame.setdefault(frame_key, []).append(annotation)
        labels.add(annotation.correct_label or annotation.label)

    dataset = _CocoDataset(labels)
    archive = Archive(root)
    with zipfile.ZipFile(out, "w") as zip_file:
        for (camera, utc_ns), frame_annotations in sorted(annotations_by_frame.items()):
            rows = archive.frame_rows(camera, utc_ns, utc_ns + 1)
            if not len(rows):
                continue
            row = rows[0]
            try:
                jpeg = jpeg_of(root / camera, row, quality=_JPEG_QUALITY)
            except CaptureError:
                continue

            name = _image_name(camera, utc_ns)
            zip_file.writestr(f"images/default/{name}", jpeg)
            dataset.add_image(name, int(row["width"]), int(row["height"]), frame_annotations)

        zip_file.writestr("annotations/instances_default.json", dataset.to_json())
    return len(dataset.images)


def _image_name(camera: str, utc_ns: int) -> str:
    capture_time = datetime.fromtimestamp(utc_ns / SECOND, timezone.utc)
    milliseconds = utc_ns % SECOND // MILLISECOND
    return f"{camera}_{capture_time:%Y-%m-%dT%H-%M-%S}.{milliseconds:03}Z.jpg"


class _CocoDataset:
    """Collects images and their boxes. *labels* that differ only in case form one category."""

    def __init__(self, labels: Iterable[str]) -> None:
        self._category_names = {label.casefold(): label for label in sorted(labels)}
        names = sorted(self._category_names.values())
        self._category_ids = {name: number for number, name in enumerate(names, start=1)}
        self.images: list[dict[str, Any]] = []
        self._objects: list[dict[str, Any]] = []

    def add_image(self, name: str, width: int, height: int, verdicts: Iterable[Verdict]) -> None:
        image_id = len(self.images) + 1
        self.images.append({"id": image_id, "file_name": name, "width": width, "height": height})

        for annotation in verdicts:
            if annotation.verdict == "wrong" and not annotation.correct_label:
                continue
            x1, y1, x2, y2 = annotation.box
            left = x1 * width
            top = y1 * height
            box_width = x2 * width - left
            box_height = y2 * height - top
            label = annotation.correct_label or annotation.label
            category_name = self._category_names[label.casefold()]
            self._objects.append(
                {
                    "id": len(self._objects) + 1,
                    "image_id": image_id,
                    "category_id": self._category_ids[category_name],
                    "bbox": [round(pixels, 2) for pixels in (left, top, box_width, box_height)],
                    "area": round(box_width * box_height, 2),
                    "iscrowd": 0,
                }
            )

    def to_json(self) -> str:
        categories = [{"id": number, "name": name} for name, number in self._category_ids.items()]
        document = {
            "info": {"description": "judged with edgesdk"},
            "images": self.images,
            "annotations": self._objects,
            "categories": categories,
        }
        return json.dumps(document)
