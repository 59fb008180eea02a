"""Reads what an export of Ultralytics states about its outputs."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from numpy.typing import NDArray

from edgesdk.inference import ModelFile
from edgesdk.models.drafting.output_format import CENTRE_COLUMNS, RT_DETR_PIXELS, OutputFormat
from edgesdk.models.metadata import RT_DETR_HEAD, facts_of, labels_of, ultralytics_sidecar

_BOX_TASKS = ("detect", "segment", "pose", "obb")
_ROW_WIDTH = 6  # box, score and class


def read_metadata(file: ModelFile, embedded: Mapping[str, str]) -> dict[str, str]:
    """Returns the *embedded* metadata of an OpenVINO IR, completed from its ``metadata.yaml``."""
    metadata = dict(embedded)
    if metadata.get("model_type") == "YOLO":
        # Each IR claims a letterbox, also that of RT-DETR, so the output format has to decide.
        metadata.pop("resize_type", None)

    sidecar = ultralytics_sidecar(file.path)
    class_counts = {len(labels_of(embedded)), len(labels_of(sidecar))} - {0}
    describes_another_model = len(class_counts) > 1
    return metadata if describes_another_model else sidecar | metadata


def read_format(
    metadata: Mapping[str, str], arrays: Mapping[str, NDArray[Any]]
) -> OutputFormat | None:
    """Returns the format of *arrays*, the model's outputs; None if *metadata* does not decide it.

    The shapes identify a dense YOLO output reliably, so it is left to the heuristics.
    """
    task = metadata.get("task", "")
    if metadata.get("author") != "Ultralytics" or task in ("", "classify"):
        return None
    if task not in _BOX_TASKS:
        assumption = f'task (there is no decoder for {task!r:.40}; "raw" leaves the outputs as is)'
        return OutputFormat("raw", assumption=assumption)

    tables = {name: array for name, array in arrays.items() if array.ndim == 3}
    if len(tables) != 1:
        return None
    ((name, table),) = tables.items()

    if _is_rt_detr(metadata):
        return _rt_detr_format(name, table, len(labels_of(metadata)))
    if _has_final_boxes(metadata):
        return _final_boxes_format(name, table, metadata)
    return None


def has_ambiguous_labels(metadata: Mapping[str, str]) -> bool:
    """Returns whether only an IR's labels are known, in which an underscore may be a space."""
    is_bare_ir = metadata.get("model_type") == "YOLO" and "names" not in metadata
    return is_bare_ir and "_" in metadata.get("labels", "")


def _is_rt_detr(metadata: Mapping[str, str]) -> bool:
    if "head" in metadata:
        return metadata["head"] == RT_DETR_HEAD
    # Exports without that key name the architecture: "Ultralytics rtdetr-l model trained on ...".
    return bool(re.match(r"Ultralytics \S*rt-?detr", metadata.get("description", ""), re.I))


def _has_final_boxes(metadata: Mapping[str, str]) -> bool:
    return metadata.get("end2end") == "True" or "'nms': True" in metadata.get("args", "")


def _rt_detr_format(name: str, table: NDArray[Any], classes: int) -> OutputFormat | None:
    """A row has a box, and then either its score and class, or in older exports a score for each
    class. With two classes the widths are equal, but only class numbers are whole."""
    width = table.shape[-1]
    outputs = {"predictions": name}
    options: dict[str, object] = {"normalised": True}
    if width == _ROW_WIDTH and not (table[..., -1] % 1).any():
        options["columns"] = CENTRE_COLUMNS
        return OutputFormat("detect", "yolo-nmsfree", outputs, options, pixels=RT_DETR_PIXELS)
    if width == 4 + classes:
        options["iou"] = 1.0  # it predicts one box per object
        return OutputFormat("detect", "yolo-v8", outputs, options, pixels=RT_DETR_PIXELS)
    return None


def _final_boxes_format(
    name: str, table: NDArray[Any], metadata: Mapping[str, str]
) -> OutputFormat | None:
    facts = facts_of(metadata)
    if table.shape[-1] != _ROW_WIDTH + facts.extra:
        return None

    options: dict[str, object] = {}
    if metadata["task"] == "obb":
        options["columns"] = f"{CENTRE_COLUMNS} angle"
    if facts.keypoints:
        options["keypoints"] = facts.keypoints
    return OutputFormat("detect", "yolo-nmsfree", {"predictions": name}, options)
