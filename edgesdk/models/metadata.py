"""Reads the metadata that exporters store with a model.

A runtime returns it as strings by key. Ultralytics writes ``names``, ``imgsz``, ``stride`` and
``task``. OpenVINO's ModelAPI writes ``labels``, ``mean_values``, ``resize_type`` and more. TFLite
files have an appended zip with label files. Hugging Face's exporters write two files beside the
model, Ultralytics one beside an OpenVINO IR, and ``rfdetr`` one beside every format but ONNX.
"""

from __future__ import annotations

import ast
import json
import logging
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from edgesdk.errors import CardError
from edgesdk.models.card_schema import MAX_KEYPOINTS
from edgesdk.models.labels import parse_labels

log = logging.getLogger(__name__)

MASK_COEFFICIENTS = 32  # per box of a YOLO that segments
COCO_KEYPOINTS = (17, 3)
RT_DETR_HEAD = "RTDETRDecoder"  # Ultralytics' value of "head"
RFDETR_SUFFIX = ".rfdetr.json"  # follows the whole name of the model's file

_ULTRALYTICS_SIDECAR = "metadata.yaml"
_ULTRALYTICS_KEYS = (
    *("author", "description", "task", "head", "end2end", "args"),
    *("names", "imgsz", "stride", "kpt_shape"),
)
_YES = ("yes", "true", "1")
_MAX_TEXT = 8 << 20
_RESIZE = {
    "standard": "stretch",
    "fit_to_window": "letterbox",
    "fit_to_window_letterbox": "letterbox",
    "crop": "crop",
}
_TASKS = dict.fromkeys(
    ("ssd", "yolov5", "yolov8", "yolox", "ctpn", "faceboxes", "centernet"), "detect"
)
_TASKS["classification"] = "classify"
# mAP 50-95 on COCO val2017 as published for YOLOv8 to 26, which differ by 0.02 at a size
_QUALITY = {"n": 0.39, "t": 0.38, "s": 0.46, "m": 0.51, "l": 0.53, "x": 0.54}


@dataclass(frozen=True, slots=True)
class ExportedFacts:
    """Holds the card values found in a model's metadata; None or empty where it has none.

    *yolo* is set for Ultralytics' exporter. *size* is height and width. *extra* counts the numbers
    after each box's class scores. *crop_fraction*, *quality* and *keypoints* are as in the card.
    """

    labels: Mapping[int, str]
    yolo: bool
    task: str
    size: tuple[int, int] | None
    mean: tuple[float, ...]
    scale: tuple[float, ...]
    colour: str
    resize: str
    crop_fraction: float | None
    score: float | None
    iou: float | None
    extra: int
    quality: float | None
    keypoints: tuple[int, int] | None = None


def facts_of(metadata: Mapping[str, str]) -> ExportedFacts:
    """Reads *metadata* as Ultralytics' exporters and OpenVINO's ModelAPI write it."""
    kind = metadata.get("model_type", "").lower()
    task = metadata.get("task", "").lower()
    extra = 0
    keypoints = None
    if task == "obb":  # the angle of an oriented box
        extra = 1
    elif task == "segment":
        extra = MASK_COEFFICIENTS
    elif task == "pose":
        shape = _numbers(metadata.get("kpt_shape", ""))
        is_valid = len(shape) == 2 and 1 <= shape[0] <= MAX_KEYPOINTS and shape[1] in (2, 3)
        keypoints = (int(shape[0]), int(shape[1])) if is_valid else COCO_KEYPOINTS
        extra = keypoints[0] * keypoints[1]

    size = tuple(int(n) for n in _numbers(metadata.get("imgsz", "")))
    colour = ""
    reverse = metadata.get("reverse_input_channels")
    if reverse is not None:  # ModelAPI feeds BGR, and RGB where channels are to be reversed
        colour = "RGB" if reverse.lower() in _YES else "BGR"

    return ExportedFacts(
        labels=labels_of(metadata),
        yolo="stride" in metadata or kind.startswith("yolo"),
        task="detect" if extra else task or _TASKS.get(kind, ""),
        size=(size[0], size[-1]) if size and min(size) > 0 else None,
        mean=_numbers(metadata.get("mean_values", "")),
        scale=_numbers(metadata.get("scale_values", "")),
        colour=colour,
        resize=_RESIZE.get(metadata.get("resize_type", ""), ""),
        crop_fraction=_fraction(metadata.get("crop_fraction", "")),
        score=_fraction(metadata.get("confidence_threshold", "")),
        iou=_fraction(metadata.get("iou_threshold", "")),
        extra=extra,
        quality=_published_quality(metadata.get("description", "")),
        keypoints=keypoints,
    )


def labels_of(metadata: Mapping[str, str]) -> dict[int, str]:
    """Returns class names by id, from a dict or list in ``names``, or from ``labels``, which
    ModelAPI separates by spaces and label files by lines.
    """
    with suppress(ValueError, SyntaxError, MemoryError, RecursionError):
        names = ast.literal_eval(metadata.get("names", "")[:_MAX_TEXT])
        if isinstance(names, list | tuple):
            return {i: str(name) for i, name in enumerate(names)}
        if isinstance(names, dict):
            return {i: str(name) for i, name in sorted((int(i), n) for i, n in names.items())}
    text = metadata.get("labels", "")
    if "\n" in text.strip():
        with suppress(CardError):
            return parse_labels(text)
    # spaces separate labels, so ModelAPI writes those within a label as underscores
    return {i: name.replace("_", " ") for i, name in enumerate(text.split())}


def sidecar_metadata(model: Path) -> dict[str, str]:
    """Returns the metadata in Hugging Face's ``config.json`` and ``preprocessor_config.json`` for a
    model beside them or in their ``onnx`` subfolder, under the keys that `facts_of` reads.
    """
    folder = model.parent.parent if model.parent.name == "onnx" else model.parent
    config = read_json(folder / "config.json")
    preprocessor = read_json(folder / "preprocessor_config.json")
    metadata = {}
    if isinstance(config.get("id2label"), dict):
        metadata["names"] = repr(config["id2label"])
    if timm := timm_settings(folder):
        names = {"image_mean": "mean", "image_std": "std", "crop_pct": "crop_pct"}
        preprocessor = {
            metadata_key: timm.get(timm_key) for metadata_key, timm_key in names.items()
        }

    pixel_scale = 255 if preprocessor.get("do_rescale", True) else 1
    for key, metadata_key in (("image_mean", "mean_values"), ("image_std", "scale_values")):
        numbers = preprocessor.get(key)
        if preprocessor.get("do_normalize", True) and isinstance(numbers, list):
            metadata[metadata_key] = " ".join(
                f"{n * pixel_scale:.6g}" for n in numbers if isinstance(n, int | float)
            )
    if preprocessor and "mean_values" not in metadata and pixel_scale == 255:
        metadata["scale_values"] = "255"

    size = preprocessor.get("crop_size") or preprocessor.get("size")
    size = {"shortest_edge": size} if isinstance(size, int) else size
    if isinstance(size, dict):  # a detector's input is as wide as its longest allowed edge
        shortest = size.get("shortest_edge")
        width = size.get("width", size.get("longest_edge", shortest))
        metadata["imgsz"] = f"{size.get('height', shortest)} {width}"
    if (fraction := _crop_of(preprocessor)) is not None:
        metadata |= {"resize_type": "crop", "crop_fraction": str(fraction)}
    return metadata


def exporter_sidecars(name: str) -> list[str]:
    """Returns the files that Ultralytics and ``rfdetr`` may write beside the model file *name*."""
    sidecars = [name + RFDETR_SUFFIX]
    if name.endswith(".xml"):
        sidecars.append(_ULTRALYTICS_SIDECAR)
    return sidecars


def ultralytics_sidecar(model: Path) -> dict[str, str]:
    """Returns the ``metadata.yaml`` beside an OpenVINO IR, in the form in which Ultralytics writes
    the same facts into an ONNX file; empty if there is none."""
    file = model.with_name(_ULTRALYTICS_SIDECAR)
    if model.suffix != ".xml" or not os.path.isfile(file):
        return {}
    import yaml

    document = None
    with suppress(OSError, ValueError, RecursionError, yaml.YAMLError), file.open("rb") as f:
        document = yaml.safe_load(f.read(_MAX_TEXT))
    if not isinstance(document, dict):
        log.warning("%s is not used, because it is damaged; export the model again", file)
        return {}
    return {key: str(document[key]) for key in _ULTRALYTICS_KEYS if _is_small(document.get(key))}


def _is_small(value: object) -> bool:
    """Returns whether *value* is present and has a bounded text. A short YAML file can expand to
    any size through its aliases."""
    if isinstance(value, dict):
        parts = [*value, *value.values()]
    else:
        parts = value if isinstance(value, list) else [value]
    if value is None or any(isinstance(part, dict | list | set | tuple) for part in parts):
        return False
    return sum(len(part) for part in parts if isinstance(part, str | bytes)) <= _MAX_TEXT


def timm_settings(folder: Path) -> dict[str, Any]:
    """Returns the input settings in the ``config.json`` of a timm model; empty for other models."""
    config = read_json(folder / "config.json")
    # Older repositories have them at the top level.
    settings = config.get("pretrained_cfg", config if "architecture" in config else None)
    return settings if isinstance(settings, dict) else {}


def _crop_of(preprocessor: Mapping[str, Any]) -> float | None:
    """Returns the fraction of the image that a classifier's centre crop keeps; None
    without a crop.
    """
    full_size = preprocessor.get("size")
    crop_size = preprocessor.get("crop_size")
    shortest = full_size.get("shortest_edge") if isinstance(full_size, dict) else full_size
    crop_side = crop_size.get("height") if isinstance(crop_size, dict) else crop_size
    if (
        preprocessor.get("do_center_crop")
        and isinstance(shortest, int)
        and isinstance(crop_side, int)
    ):
        return crop_side / max(shortest, crop_side, 1)
    fraction = preprocessor.get("crop_pct")
    # ConvNeXt's processor, which ResNet uses too, crops smaller images only
    is_small = not isinstance(shortest, int) or shortest < 384
    return float(fraction) if isinstance(fraction, int | float) and is_small else None


def read_json(file: Path) -> dict[str, Any]:
    """Returns the object in *file*; empty where there is none."""
    with suppress(OSError, ValueError, RecursionError), file.open("rb") as f:
        value = json.loads(f.read(_MAX_TEXT))
        return value if isinstance(value, dict) else {}
    return {}


def _published_quality(description: str) -> float | None:
    """Returns the published mAP for a *description* such as ``Ultralytics YOLO11n model trained on
    .../coco.yaml``."""
    match = re.search(r"YOLO\w{0,20}?(\d{1,3})([ntsmlx])u? .{0,4096}\bcoco\.yaml", description)
    return _QUALITY[match[2]] if match else None


def _numbers(text: str) -> tuple[float, ...]:
    """Parses numbers separated by spaces or commas, optionally in brackets. Empty if there is other
    text.
    """
    tokens = text[:1024].strip("[]() ").replace(",", " ").split()
    try:
        return tuple(float(w) for w in tokens)
    except ValueError:
        return ()


def _fraction(text: str) -> float | None:
    """Parses a number in [0, 1]; None for other text."""
    numbers = _numbers(text)
    return numbers[0] if numbers and 0 <= numbers[0] <= 1 else None
