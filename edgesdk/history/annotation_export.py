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


def export_coco(root: Path, verdicts: Iterable[Verdict], out: IO[bytes]) -> int:
    """Writes the annotated frames with their right and missing boxes as a COCO ZIP archive, and
    returns the number of frames.

    A frame whose detections were all wrong is included without boxes. Frames that are no longer
    recorded are omitted.
    """

    by_frame: dict[tuple[str, int], list[Verdict]] = {}
    for annotation in verdicts:
        by_frame.setdefault((annotation.camera, annotation.utc_ns), []).append(annotation)
    labels = {
        annotation.label
        for frame_annotations in by_frame.values()
        for annotation in frame_annotations
    }
    spelling = {label.casefold(): label for label in sorted(labels)}  # one category for Car and car
    categories = {label: number for number, label in enumerate(sorted(spelling.values()), 1)}
    images: list[dict[str, Any]] = []
    annotations: list[dict[str, Any]] = []
    archive = Archive(root)
    with zipfile.ZipFile(out, "w") as zip_file:
        for (camera, utc_ns), frame_annotations in sorted(by_frame.items()):
            rows = archive.frame_rows(camera, utc_ns, utc_ns + 1)
            if not len(rows):
                continue
            try:
                jpeg = jpeg_of(root / camera, rows[0], quality=95)
            except CaptureError:
                continue
            captured = datetime.fromtimestamp(utc_ns / 1e9, timezone.utc)
            name = f"{camera}_{captured:%Y-%m-%dT%H-%M-%S}.{utc_ns // 1_000_000 % 1000:03}Z.jpg"
            zip_file.writestr(f"images/default/{name}", jpeg)
            width, height = int(rows[0]["width"]), int(rows[0]["height"])
            image = {"id": len(images) + 1, "file_name": name, "width": width, "height": height}
            images.append(image)
            for annotation in frame_annotations:
                if annotation.verdict == "wrong":
                    continue
                x1, x2 = (annotation.box[i] * width for i in (0, 2))
                y1, y2 = (annotation.box[i] * height for i in (1, 3))
                annotations.append(
                    {
                        "id": len(annotations) + 1,
                        "image_id": image["id"],
                        "category_id": categories[spelling[annotation.label.casefold()]],
                        "bbox": [round(v, 2) for v in (x1, y1, x2 - x1, y2 - y1)],
                        "area": round((x2 - x1) * (y2 - y1), 2),
                        "iscrowd": 0,
                    }
                )
        coco = {
            "info": {"description": "judged with edgesdk"},
            "images": images,
            "annotations": annotations,
            "categories": [{"id": n, "name": label} for label, n in categories.items()],
        }
        zip_file.writestr("annotations/instances_default.json", json.dumps(coco))
    return len(images)
