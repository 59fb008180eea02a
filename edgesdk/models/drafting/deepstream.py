"""Recognises the exports of DeepStream-Yolo: each cell's box, best score and class, before NMS.

RT-DETR and D-FINE have a row for each query instead, and need no NMS.

The layouts are those of ``utils/export_*.py`` in github.com/marcoslucianops/DeepStream-Yolo, and
the preprocessing is that of its ``config_infer_primary_*.txt``. The files have no metadata.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.inference import Tensors
from edgesdk.models.drafting.output_format import (
    CENTRE_COLUMNS,
    CORNER_COLUMNS,
    MAX_GRID_CODE,
    RT_DETR_PIXELS,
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
_DETR_FILE_NAME = re.compile(  # but not "3d_finetuned" or "3d-fine-tuned"
    r"(?<![a-z])(rt[-_]?detr|dfine(?!tun)|d[-_]fine(?![-_]?tun))", re.IGNORECASE
)
_PADDLE_INPUT = "image"  # such an export has generated names for its outputs
_DETR_INPUTS = ("input", _PADDLE_INPUT)
_QUERY_COUNTS = (100, 200, 300)
_DETR_ASSUMPTION = (
    "inputs.resize and scale (an export for DeepStream does not state them; those of RT-DETR and "
    "D-FINE are assumed)"
)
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
    rows = _scored_rows(arrays)
    if rows is None:
        return guess
    has_cells = _are_cells(rows, size)
    if not has_cells and not _are_queries(rows, input_name, set(arrays), file_name):
        return guess

    boxes = rows[rows[:, :4].any(axis=1), :4]
    is_ordered = (boxes[:, 2:] >= boxes[:, :2]).all(axis=1)
    has_corners = int(is_ordered.sum()) >= _MIN_ORDERED_SHARE * len(boxes)
    if not has_corners and boxes.max() <= MAX_GRID_CODE:
        return guess

    if not has_cells:
        return _format_of(arrays, rows, has_corners, {}, _DETR_ASSUMPTION, RT_DETR_PIXELS)

    # Probabilities can be rounded to 0 or 1, so such classes need the exporter's names as evidence.
    classes = rows[:, 5]
    has_usual_names = input_name == "input" and "output" in arrays
    is_certain = len(arrays) > 1 or classes.max() > 1 or (has_corners and len(boxes) > 0)
    if not is_certain and (classes.all() or not has_usual_names):
        assumptions = filter(None, (guess.assumption, _KIND_ASSUMPTION))
        return replace(guess, assumption="; ".join(assumptions))

    pixels = _pixels_of(file_name)
    return _format_of(arrays, rows, has_corners, {"iou": _IOU}, _PIXELS_ASSUMPTION, pixels)


def _format_of(
    arrays: Tensors,
    rows: NDArray[Any],
    has_corners: bool,
    options: Mapping[str, object],
    assumption: str,
    pixels: Mapping[str, object],
) -> OutputFormat:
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
        {**layout, **options},
        assumption,
        classes=int(rows[:, 5].max()) + 1,
        pixels=pixels,
        has_label_file=True,
    )


def _scored_rows(arrays: Tensors) -> NDArray[Any] | None:
    """Returns ``[boxes, 6]`` if *arrays* have rows of a box, a score and a whole number."""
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
    return rows


def _are_cells(rows: NDArray[Any], size: tuple[int, int]) -> bool:
    # Other strides, as in a P6 model, give other counts. NMS leaves few rows, and sorts them.
    cells = boxes_of_strides(size)
    is_long_and_unsorted = len(rows) > _MAX_ROWS_AFTER_NMS and not _is_sorted(rows)
    has_other_strides = is_long_and_unsorted and 2 * len(rows) > cells
    return len(rows) in (cells, 3 * cells) or has_other_strides


def _are_queries(rows: NDArray[Any], input_name: str, outputs: set[str], file_name: str) -> bool:
    """Returns whether *rows* are a DETR's. A YOLO with as few rows has sorted them by score, and
    NMS leaves rows of zeros. The exports of Ultralytics itself have boxes in [0, 1]."""
    has_pixel_boxes = rows[:, :4].any(axis=1).all() and rows[:, :4].max() > MAX_GRID_CODE
    if input_name not in _DETR_INPUTS or not has_pixel_boxes or "yolo" in file_name.lower():
        return False
    if _DETR_FILE_NAME.search(file_name):
        return len(rows) <= _MAX_ROWS_AFTER_NMS

    has_usual_names = input_name == _PADDLE_INPUT or outputs in ({"output"}, set(_SEPARATE_OUTPUTS))
    return has_usual_names and len(rows) in _QUERY_COUNTS and not _is_each_class_sorted(rows)


def _is_each_class_sorted(rows: NDArray[Any]) -> bool:
    """Returns whether *rows* may come from NMS, which in ONNX sorts only within each class."""
    classes = rows[:, 5]
    return all(_is_sorted(rows[classes == class_id]) for class_id in np.unique(classes))


def _is_sorted(rows: NDArray[Any]) -> bool:
    return bool((np.diff(rows[:, 4]) <= 0).all())


def _pixels_of(file_name: str) -> dict[str, Any]:
    for pattern, pixels in _PIXELS_BY_FILE_NAME.items():
        if re.search(pattern, file_name.lower()):
            return {"resize": "letterbox", **pixels}
    return YOLO_PIXELS
