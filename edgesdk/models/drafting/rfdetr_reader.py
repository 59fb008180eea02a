"""Reads what an export of the ``rfdetr`` package states about its input and outputs.

An ONNX file has the statement in its metadata. Other formats have it in ``FILE.rfdetr.json``.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Annotated, Any, Literal

import msgspec
from numpy.typing import NDArray

from edgesdk.inference import ModelFile
from edgesdk.models.card_schema import MAX_DETECTIONS, MAX_IGNORED
from edgesdk.models.drafting.output_format import OutputFormat
from edgesdk.models.metadata import RFDETR_SUFFIX, read_json

_KEY = "rfdetr_inference"


class _Statement(msgspec.Struct):
    """*outputs* has the name or the position of each output, by role. The pixels are multiplied by
    *pixel_scale* before *means* and *stds* apply."""

    input_shape: tuple[int, int, int, int]  # always batch, channels, height, width
    outputs: dict[str, str | Annotated[int, msgspec.Meta(ge=0)]]
    means: list[float]
    stds: list[float]
    class_names: list[str] = []
    class_id_to_name: dict[int, str] = {}
    pixel_scale: Annotated[float, msgspec.Meta(gt=0)] = 1 / 255
    channel_order: Literal["RGB", "BGR"] = "RGB"
    box_format: Literal["cxcywh_normalized"] = "cxcywh_normalized"
    num_select: int = 300

    @property
    def labels(self) -> dict[int, str]:
        return self.class_id_to_name or dict(enumerate(self.class_names))


def read_metadata(file: ModelFile, embedded: Mapping[str, str]) -> dict[str, str]:
    """Returns the *embedded* metadata, with the statement's facts under the keys that
    :func:`~edgesdk.models.metadata.facts_of` reads."""
    metadata = dict(embedded)
    sidecar = read_json(file.path.with_name(file.path.name + RFDETR_SUFFIX))
    if sidecar.get("artifact_sha256") == file.sha256:  # or it is left from an earlier export
        metadata.setdefault(_KEY, msgspec.json.encode(sidecar.get("metadata")).decode())

    statement = _statement_in(metadata)
    if statement is None:
        return metadata
    return metadata | {
        "names": repr(statement.labels),
        "imgsz": str(statement.input_shape[2:]),
        "mean_values": " ".join(f"{mean / statement.pixel_scale:.6g}" for mean in statement.means),
        "scale_values": " ".join(f"{std / statement.pixel_scale:.6g}" for std in statement.stds),
        "reverse_input_channels": str(statement.channel_order == "RGB"),
        "resize_type": "standard",
    }


def read_format(
    metadata: Mapping[str, str], arrays: Mapping[str, NDArray[Any]]
) -> OutputFormat | None:
    """Returns the format of *arrays*, the model's outputs in their order; None if *metadata* does
    not decide it."""
    statement = _statement_in(metadata)
    if statement is None:
        return None
    boxes = _name_of(statement.outputs.get("pred_boxes"), list(arrays))
    scores = _name_of(statement.outputs.get("pred_logits"), list(arrays))
    if boxes is None or scores is None or arrays[scores].ndim != 3:
        return None

    options: dict[str, object] = {
        "box_order": "centre",
        "normalised": True,
        "activation": "sigmoid",
        "multi_label": True,
        "iou": 1.0,  # it predicts one box per object
        "max_detections": min(max(statement.num_select, 1), MAX_DETECTIONS),
    }
    # The head has a spare column, and with COCO's ids also those that the dataset does not use.
    labels = statement.labels
    unnamed = [column for column in range(arrays[scores].shape[-1]) if column not in labels]
    if labels and unnamed:
        options["background"] = unnamed.pop()
        if unnamed:
            options["ignore"] = unnamed[:MAX_IGNORED]
    return OutputFormat("detect", "boxes-scores", {"boxes": boxes, "scores": scores}, options)


def _statement_in(metadata: Mapping[str, str]) -> _Statement | None:
    with suppress(msgspec.DecodeError, RecursionError):
        return msgspec.json.decode(metadata.get(_KEY, ""), type=_Statement)
    return None


def _name_of(output: str | int | None, names: list[str]) -> str | None:
    if isinstance(output, int):
        return names[output] if output < len(names) else None
    return output if output in names else None
