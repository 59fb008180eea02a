"""Recognises the exports of DeepStream-Yolo: each cell's box, best score and class, before NMS.

The layouts are those of ``utils/export_*.py`` in github.com/marcoslucianops/DeepStream-Yolo, and
the preprocessing is that of its ``config_infer_primary_*.txt``. The files have no metadata.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.inference import Tensors
from edgesdk.models.drafting.output_format import (
    CENTRE_COLUMNS,
    CORNER_COLUMNS,
    MAX_GRID_CODE,
    YOLO_PIXELS,
    YOLOX_PIXELS,
    OutputFormat,
)
from edgesdk.models.input_range import IMAGENET
from edgesdk.models.postprocess.detection import boxes_of_strides

_SEPARATE_OUTPUTS = ("boxes", "scores", "classes")  # in exports before November 2024
_IOU = 0.45
_TOLERANCE = 0.001  # by which an approximated sigmoid may leave [0, 1]
_MAX_ROWS_AFTER_NMS = 1000
_MIN_ORDERED_SHARE = 0.9  # a box's size exceeds its centre only near the image's top left corner
# An export is named after its checkpoint, which YOLOX's training calls best_ckpt.pth.
_PIXELS_BY_FILE_NAME: dict[str, dict[str, Any]] = {
    r"yolox|_ckpt\.pth": YOLOX_PIXELS,
    "damoyolo": {"resize": "stretch"},
    "ppyoloe_plus": {"resize": "stretch", "scale": 255.0},
    "ppyoloe": {"resize": "stretch", **IMAGENET._asdict()},
    "rtmdet": {"colour": "BGR", "mean": IMAGENET.mean[::-1], "scale": IMAGENET.scale[::-1]},
}
_PIXELS_ASSUMPTION = (
    "inputs.scale and colour (an export for DeepStream does not state them; by its configuration, "
    'scale is 1 / net-scale-factor, and colour is "BGR" if model-color-format is 1, as for YOLOX)'
)
_KIND_ASSUMPTION = (
    "decode.kind (the sixth number of a box is taken for a score; if the model was exported for "
    f'DeepStream, [decode] has only kind = "yolo-nmsfree", columns = "{CENTRE_COLUMNS}" and '
    f'iou = {_IOU}, and [[inputs]] usually has colour = "RGB" and scale = 255)'
)


def revise_format(
    guess: OutputFormat, arrays: Tensors, size: tuple[int, int], input_name: str, file_name: str
) -> OutputFormat:
    """Returns DeepStream's format if *arrays*, the outputs for noise, have it; else *guess*.

    A YOLOX or YOLOv5 with one class, and a transposed YOLOv8 with two, have the same shape. Their
    boxes are never corners, and their last column is a probability.
    """
    rows = _rows_before_nms(arrays, size)
    if rows is None:
        return guess

    boxes = rows[rows[:, :4].any(axis=1), :4]
    is_ordered = (boxes[:, 2:] >= boxes[:, :2]).all(axis=1)
    has_corners = is_ordered.sum() >= _MIN_ORDERED_SHARE * len(boxes)
    if not has_corners and boxes.max() <= MAX_GRID_CODE:
        return guess

    # Probabilities can be rounded to 0 or 1, so such classes need the exporter's names as evidence.
    classes = rows[:, 5]
    has_usual_names = input_name == "input" and "output" in arrays
    is_certain = len(arrays) > 1 or classes.max() > 1 or (has_corners and len(boxes) > 0)
    if not is_certain and (classes.all() or not has_usual_names):
        assumptions = filter(None, (guess.assumption, _KIND_ASSUMPTION))
        return replace(guess, assumption="; ".join(assumptions))

    if len(arrays) == 1:
        kind = "yolo-nmsfree"
        outputs = {"predictions": next(iter(arrays))}
        layout = {"columns": CORNER_COLUMNS if has_corners else CENTRE_COLUMNS}
    else:
        kind = "ssd-nms"
        outputs = {name: name for name in _SEPARATE_OUTPUTS}
        layout = {"box_order": "xyxy" if has_corners else "centre"}
    return OutputFormat(
        "detect",
        kind,
        outputs,
        {**layout, "iou": _IOU},
        _PIXELS_ASSUMPTION,
        classes=int(classes.max()) + 1,
        pixels=_pixels_of(file_name),
        has_label_file=True,
    )


def _rows_before_nms(arrays: Tensors, size: tuple[int, int]) -> NDArray[Any] | None:
    """Returns ``[boxes, 6]`` if *arrays* have a box, a score and a whole number for each cell."""
    names = _SEPARATE_OUTPUTS if set(arrays) == set(_SEPARATE_OUTPUTS) else tuple(arrays)
    parts = [np.atleast_3d(arrays[name]) for name in names]
    widths = [(4,), (1,), (1,)] if names == _SEPARATE_OUTPUTS else [(6,)]
    if [part.shape[2:] for part in parts] != widths:
        return None
    if len({part.shape[:2] for part in parts}) > 1 or not parts[0].size:
        return None

    rows: NDArray[Any] = np.concatenate(parts, axis=2)[0]
    scores = rows[:, 4]
    if rows[:, 4:].min() < -_TOLERANCE or scores.max() > 1 + _TOLERANCE or (rows[:, 5] % 1).any():
        return None

    # Other strides, as in a P6 model, give other counts. NMS leaves few rows, and sorts them.
    cells = boxes_of_strides(size)
    is_long_and_unsorted = len(rows) > _MAX_ROWS_AFTER_NMS and (np.diff(scores) > 0).any()
    has_other_strides = is_long_and_unsorted and 2 * len(rows) > cells
    return rows if len(rows) in (cells, 3 * cells) or has_other_strides else None


def _pixels_of(file_name: str) -> dict[str, Any]:
    for pattern, pixels in _PIXELS_BY_FILE_NAME.items():
        if re.search(pattern, file_name.lower()):
            return {"resize": "letterbox", **pixels}
    return YOLO_PIXELS
