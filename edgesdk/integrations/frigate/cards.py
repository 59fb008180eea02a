"""Generates the model card for a file that Frigate uploads. Pure.

A request names Frigate's ``model_type``, but one type covers several output layouts, so the file's
outputs select the decoder. The cards follow ``frigate/util/model.py`` and Frigate's detector
plugins.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Sequence
from pathlib import PurePosixPath
from typing import Any, NamedTuple

from edgesdk.errors import ModelInvalid
from edgesdk.models.drafting.file_format import BACKENDS, EDGE_TPU
from edgesdk.models.input_range import convention_of, input_range
from edgesdk.models.postprocess.detection import boxes_of_strides
from edgesdk.models.signature import Signature, TensorShape

_TOP_BOXES = {"score": 0.4, "max_detections": 20}
_NMS = {**_TOP_BOXES, "iou": 0.4, "agnostic": True}
MODEL_TYPES: dict[str, dict[str, Any]] = {
    "yologeneric": {"kind": "yolo-v8", **_NMS},
    "yolox": {"kind": "yolox", **_NMS},
    "yolonas": {"kind": "yolo-nmsfree", "columns": "image x1 y1 x2 y2 score class", **_TOP_BOXES},
    "rfdetr": {
        "kind": "boxes-scores",
        "box_order": "centre",
        "normalised": True,
        "activation": "softmax",
        "background": 0,
        "class_offset": -1,
        **_NMS,
    },
    # NMS follows when the response is encoded, so more than 20 boxes must remain.
    "dfine": {"kind": "ssd-nms", "box_order": "xyxy", "normalised": False, "score": 0.4},
    "ssd": {"kind": "tflite-postprocess", **_TOP_BOXES},
}
"""The ``[decode]`` table for the usual outputs of each of Frigate's model types."""

_DFL_WIDTH = 64  # four sides of 16 bins each
_DFL = {"kind": "anchor-free", "box_coding": "distances", "offset": 0.5, "bins": 16}
DEFAULT_SIDE = 320  # Frigate's
_COCO_COLUMNS = 84  # a box and 80 classes, without YOLOX's objectness
_MAX_CLASSES = 10_000


class InputForm(NamedTuple):
    """The tensor format that a client sends. *scale* is 255 for floats in [0, 1], else 1."""

    model_type: str
    height: int
    width: int
    channels_first: bool
    dtype: str
    scale: int


class VariantFile(NamedTuple):
    """One file of a model. *format* is a key of ``BACKENDS``; *signature* is None if unknown."""

    file: str
    format: str
    sha256: str
    signature: Signature | None


def card_document(name: str, files: Sequence[VariantFile], form: InputForm) -> dict[str, Any]:
    """Returns the card for requests of *form* to the upload *name*, which is the first of *files*.

    The card's name identifies its content. Raises ModelInvalid for an unknown or evidently wrong
    model type.
    """
    if form.model_type not in MODEL_TYPES:
        raise ModelInvalid(
            f"Frigate requested the unsupported model type {form.model_type!r}; supported "
            f"types: {', '.join(MODEL_TYPES)}"
        )

    # A runtime that returns finished boxes ignores the decoder, so the other files select it.
    undecoded = [file for file in files if not (file.signature is None or file.signature.decoded)]
    undecoded = undecoded or [file for file in files if file.format != ".hef"]
    outputs = undecoded[0].signature.outputs if undecoded and undecoded[0].signature else ()
    decode = (
        _decoder(form.model_type, undecoded[0].format, outputs) if undecoded else MODEL_TYPES["ssd"]
    )

    request_size = form.height, form.width
    size = next(filter(None, (input_size(file.signature) for file in files)), request_size)
    variants = [
        {
            "file": file.file,
            "backend": _backends(file.format, decode["kind"]),
            "sha256": file.sha256,
            "inputs": _inputs(file, form, size),
        }
        for file in files
    ]
    card: dict[str, Any] = {"schema": 1, "task": "detect", "variants": variants, "decode": decode}
    if decode["kind"] == "boxes-scores" and len(files) == 1:  # variants may name them differently
        card["outputs"] = _outputs(files[0])
    if decode["kind"] == "anchor-free":  # the count tells the scores from their maximum
        classes = max(t.shape[-1] for t in outputs if t.shape[-1] != _DFL_WIDTH)
        card["labels"] = [str(number) for number in range(min(classes, _MAX_CLASSES))]

    digest = hashlib.sha256(json.dumps(card, sort_keys=True).encode()).hexdigest()[:8]
    stem = re.sub(r"[^A-Za-z0-9._-]+", "-", PurePosixPath(name).stem)[:32].strip("-._") or "model"
    return {"name": f"frigate-{stem}-{digest}", "description": "Uploaded by Frigate.", **card}


def input_size(signature: Signature | None) -> tuple[int, int] | None:
    """Returns the height and width of a file's image input; None if they are dynamic or unknown."""
    image = _image_input(signature)
    if image is None:
        return None
    height, width = image.shape[2:] if _channels_first(image) else image.shape[1:3]
    return (height, width) if height and width else None


def likely_form(file: VariantFile, configured: InputForm | None = None) -> InputForm:
    """Predicts the requests for *file*, so that it can be loaded before the first one arrives.

    *configured* is what Frigate's configuration once stated for a file of that name. The file may
    have been replaced since, so it applies only if the file does not reveal its size.
    """
    if configured and input_size(file.signature) is None:
        return configured
    height, width = input_size(file.signature) or (DEFAULT_SIDE, DEFAULT_SIDE)
    kind = _likely_type(file, boxes_of_strides((width, height)))
    image = _image_input(file.signature)
    channels_first = file.format == ".onnx" if image is None else _channels_first(image)
    takes_floats = file.format == ".onnx" if image is None else image.dtype.startswith("float")
    dtype, scale = ("float32", usual_scale(kind)) if takes_floats else ("uint8", 1)
    return InputForm(kind, height, width, channels_first, dtype, scale)


def usual_scale(model_type: str) -> int:
    """Returns the number by which a float model of *model_type* usually has its pixels divided."""
    return 1 if model_type in ("yolox", "yolonas") else 255


def _likely_type(file: VariantFile, cells: int) -> str:
    if file.signature is None:
        return "yologeneric"
    shapes = [tensor.shape for tensor in file.signature.outputs]
    if any(tensor.name == "orig_target_sizes" for tensor in file.signature.inputs):
        return "dfine"
    if len(shapes) == 1:
        shape = shapes[0]
        if len(shape) == 3:
            return "yolox" if shape[1] == cells and shape[2] != _COCO_COLUMNS else "yologeneric"
        return "ssd" if len(shape) == 4 else "yolonas"
    if all(len(shape) == 4 for shape in shapes):
        return "yolox" if file.format == ".rknn" and shapes[0][1] == 85 else "yologeneric"
    if len(shapes) == 2 and any(shape[-1:] == (4,) for shape in shapes):
        return "yolonas" if file.format == ".rknn" else "rfdetr"
    return "ssd" if len(shapes) >= 4 else "yologeneric"


def _decoder(model_type: str, file_format: str, outputs: Sequence[TensorShape]) -> dict[str, Any]:
    ranks = {len(tensor.shape) for tensor in outputs}
    # Without a signature, an .rknn file is taken for one of Frigate's presets.
    has_several_outputs = len(outputs) > 1 if outputs else file_format == ".rknn"
    if model_type == "yologeneric" and len(outputs) > 1:
        widths = {tensor.shape[-1] for tensor in outputs if tensor.shape}
        if ranks == {3} and _DFL_WIDTH in widths and len(widths) > 1:  # YOLOv9 for the Edge TPU
            return {**_DFL, "activation": "sigmoid", **_NMS}
        return {"kind": "yolo-anchors", "version": "v7", "activation": "none", **_NMS}
    if model_type == "yolox" and has_several_outputs:
        return {"kind": "yolo-anchors", "version": "x", "activation": "none", **_NMS}
    if model_type == "yolonas" and has_several_outputs:
        return {"kind": "boxes-scores", "normalised": False, **_NMS}
    if model_type == "ssd" and len(outputs) == 1:
        if outputs[0].shape[-1:] not in ((7,), (0,)):  # ssd is also Frigate's default
            raise ModelInvalid(
                f"Frigate's model_type is ssd, but its model's output has the shape "
                f"{list(outputs[0].shape)}; set model_type in its configuration, such as "
                "yolo-generic"
            )
        return {"kind": "openvino-detection-output", **_TOP_BOXES}
    return MODEL_TYPES[model_type]


def _backends(file_format: str, decoder: str) -> Sequence[str]:
    if (file_format, decoder) == (".tflite", "tflite-postprocess"):
        return ("litert",)  # OpenVINO lacks TensorFlow Lite's post-processing operator
    return BACKENDS[file_format]


def _inputs(file: VariantFile, form: InputForm, size: tuple[int, int]) -> list[dict[str, Any]]:
    """Describes the inputs of *file*. They may differ from the request, which is then converted."""
    tensor = _image_input(file.signature)
    if tensor is not None:
        channels_first = _channels_first(tensor)
        takes_floats = tensor.dtype.startswith("float")
    elif file.format in (".hef", ".rknn", EDGE_TPU):
        channels_first = False
        takes_floats = False
    else:
        channels_first = form.channels_first
        takes_floats = form.dtype == "float32"

    image: dict[str, Any] = {
        "shape": [1, 3, *size] if channels_first else [1, *size, 3],
        "dtype": "float32" if takes_floats else "uint8",
    }
    scale = form.scale if form.dtype == "float32" else usual_scale(form.model_type)
    if takes_floats and scale != 1:
        image["scale"] = scale
    elif tensor and tensor.quantisation and tensor.dtype in ("uint8", "int8"):
        convention = convention_of(MODEL_TYPES[form.model_type]["kind"])
        real_range = input_range(tensor.dtype, tensor.quantisation, convention)
        if convention and not real_range.is_plain:
            for key, numbers in real_range.normalisation._asdict().items():
                image[key] = list(numbers) if len(numbers) > 1 else numbers[0]

    if form.model_type != "dfine":
        return [image]
    sizes = {"name": "orig_target_sizes", "shape": [1, 2], "dtype": "int64", "constant": list(size)}
    return [{**image, "name": "images"}, sizes]


def _outputs(file: VariantFile) -> dict[str, str]:
    """Names the boxes and the scores, which shapes cannot tell apart if there are few classes."""
    outputs = file.signature.outputs if file.signature and not file.signature.decoded else ()
    if len(outputs) != 2:
        return {}
    boxes, scores = sorted(outputs, key=lambda tensor: tensor.shape[-1:] != (4,))
    return {"boxes": boxes.name, "scores": scores.name}


def _image_input(signature: Signature | None) -> TensorShape | None:
    tensors = signature.inputs if signature else ()
    return next((t for t in tensors if len(t.shape) == 4 and 3 in (t.shape[1], t.shape[3])), None)


def _channels_first(image: TensorShape) -> bool:
    return image.shape[1] == 3 and image.shape[3] != 3
