"""Stores user annotations of recorded frames (right, wrong, missing) and exports them as COCO."""

from __future__ import annotations

import json
import zipfile
from collections.abc import Iterable
from datetime import datetime, timezone
from pathlib import Path
from typing import IO, Annotated, Any, Literal

import msgspec

from edgesdk.capture.recording.files import hour_folder, locked_folder
from edgesdk.errors import CaptureError

VERDICTS_FILE = "verdicts"
_Name = Annotated[str, msgspec.Meta(max_length=100)]
_Share = Annotated[float, msgspec.Meta(ge=0, le=1)]


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """Annotates a detection as right or wrong, or marks a missing one.

    *box* is x1, y1, x2, y2 in [0, 1] of the frame. *operator* is the detector, or empty for a
    missing detection. The frame is identified as in results.
    """

    camera: _Name
    utc_ns: int
    incarnation: int
    sequence: int
    verdict: Literal["right", "wrong", "missing"]
    label: Annotated[str, msgspec.Meta(min_length=1, max_length=100)]
    box: tuple[_Share, _Share, _Share, _Share]
    operator: _Name = ""


def keep_verdict(root: Path, verdict: Verdict) -> None:
    """Appends *verdict* to its hour's annotations; a later one on the same box overrides it. Raises
    OSError.
    """
    folder = hour_folder(root / verdict.camera, verdict.utc_ns)
    with locked_folder(folder), (folder / VERDICTS_FILE).open("ab") as file:
        file.write(msgspec.json.encode(verdict) + b"\n")


def read_verdicts(files: Iterable[Path]) -> list[Verdict]:
    """Returns the latest annotation of each box in *files*."""
    found: dict[Any, Verdict] = {}
    for file in files:
        for line in file.read_bytes().splitlines():
            try:
                one = msgspec.json.decode(line, type=Verdict)
            except msgspec.MsgspecError:
                continue  # half a line of a killed process
            found[one.camera, one.incarnation, one.sequence, one.box] = one
    return list(found.values())


def export_coco(root: Path, verdicts: Iterable[Verdict], out: IO[bytes]) -> int:
    """Writes the annotated frames with their right and missing boxes as a COCO ZIP archive, and
    returns the number of frames.

    A frame whose detections were all wrong is included without boxes. Frames that are no longer
    recorded are omitted.
    """
    from edgesdk.history.store.archive import Archive
    from edgesdk.history.video.frames import jpeg_of

    by_frame: dict[tuple[str, int], list[Verdict]] = {}
    for one in verdicts:
        by_frame.setdefault((one.camera, one.utc_ns), []).append(one)
    labels = {one.label for found in by_frame.values() for one in found}
    spelling = {label.casefold(): label for label in sorted(labels)}  # one category for Car and car
    categories = {label: number for number, label in enumerate(sorted(spelling.values()), 1)}
    images: list[dict[str, Any]] = []
    annotations: list[dict[str, Any]] = []
    archive = Archive(root)
    with zipfile.ZipFile(out, "w") as made:
        for (camera, utc_ns), found in sorted(by_frame.items()):
            rows = archive.pictures(camera, utc_ns, utc_ns + 1)
            if not len(rows):
                continue
            try:
                jpeg = jpeg_of(root / camera, rows[0], quality=95)
            except CaptureError:
                continue
            at = datetime.fromtimestamp(utc_ns / 1e9, timezone.utc)
            name = f"{camera}_{at:%Y-%m-%dT%H-%M-%S}.{utc_ns // 1_000_000 % 1000:03}Z.jpg"
            made.writestr(f"images/default/{name}", jpeg)
            width, height = int(rows[0]["width"]), int(rows[0]["height"])
            image = {"id": len(images) + 1, "file_name": name, "width": width, "height": height}
            images.append(image)
            for one in found:
                if one.verdict == "wrong":
                    continue
                x1, x2 = (one.box[i] * width for i in (0, 2))
                y1, y2 = (one.box[i] * height for i in (1, 3))
                annotations.append(
                    {
                        "id": len(annotations) + 1,
                        "image_id": image["id"],
                        "category_id": categories[spelling[one.label.casefold()]],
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
        made.writestr("annotations/instances_default.json", json.dumps(coco))
    return len(images)
