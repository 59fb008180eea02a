"""Converts a camera's own detections to and from an array of ``edge_detection``. Pure."""

from __future__ import annotations

import math
import struct
from typing import NamedTuple

import numpy as np

from edgesdk.core._native import lib
from edgesdk.values import Detections

MAX_ROWS: int = lib.EDGE_RING_DETECTIONS_MAX

_ROW = struct.Struct("=5fiQ32s")
ROW_BYTES = _ROW.size
_MAX_LABEL_BYTES = 31


class CheckedDetections(NamedTuple):
    """Holds the valid *detections* of a frame, and the *fault* of a row that was left out."""

    detections: Detections
    fault: str = ""


def pack_rows(detections: Detections) -> bytes:
    """Returns the rows of *detections*; of more than :data:`MAX_ROWS`, those with the best scores.

    Raises ValueError if its columns differ in length.
    """
    lengths = {len(detections.boxes), len(detections.label_ids), len(detections.labels)}
    if lengths != {len(detections)}:
        raise ValueError(
            f"the detections have {len(detections)} scores; give each one a box, a label id and a "
            "label"
        )
    if len(detections) > MAX_ROWS:
        detections = detections.select(np.argsort(-detections.scores, kind="stable")[:MAX_ROWS])

    with np.errstate(over="ignore"):  # such a row becomes infinite, and its reader leaves it out
        numbers = np.column_stack([detections.boxes, detections.scores]).astype(np.float32)
    label_ids = np.asarray(detections.label_ids).astype(np.int32)
    columns = zip(numbers.tolist(), label_ids.tolist(), detections.labels, strict=True)
    return b"".join(_ROW.pack(*row, id_, 0, _label_bytes(label)) for row, id_, label in columns)


def _label_bytes(label: str) -> bytes:
    if not isinstance(label, str) or not label.isprintable():
        return b""
    return label.encode()[:_MAX_LABEL_BYTES].decode(errors="ignore").encode()


def unpack_rows(rows: bytes, width: float, height: float) -> CheckedDetections:
    """Returns the valid ones of any *rows*, with their boxes clipped to a frame of that size."""
    boxes = []
    scores = []
    label_ids = []
    labels = []
    fault = ""
    whole_rows = rows[: min(len(rows) // ROW_BYTES, MAX_ROWS) * ROW_BYTES]
    for x1, y1, x2, y2, score, label_id, _, text in _ROW.iter_unpack(whole_rows):
        box = max(x1, 0.0), max(y1, 0.0), min(x2, width), min(y2, height)
        label = text.partition(b"\0")[0].decode(errors="surrogateescape").strip()
        if not (math.isfinite(x1 + y1 + x2 + y2) and box[2] - box[0] >= 1 and box[3] - box[1] >= 1):
            fault = (
                f"the box ({x1:g}, {y1:g}, {x2:g}, {y2:g}) covers no pixel of the frame; expected "
                f"left, top, right and bottom, in pixels of {width:g}x{height:g}"
            )
        elif not 0 <= score <= 1:
            fault = f"the score {score:g} is not from 0 to 1"
        elif not label or not label.isprintable():
            fault = f"the label {label!a} is not a class name in UTF-8"
        else:
            boxes.append(box)
            scores.append(score)
            label_ids.append(max(label_id, 0))
            labels.append(label)

    detections = Detections(
        np.array(boxes, np.float32).reshape(-1, 4),
        np.array(scores, np.float32),
        np.array(label_ids, np.int32),
        tuple(labels),
    )
    return CheckedDetections(detections, fault)
