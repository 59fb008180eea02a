"""Implements the deprecated ``ModelCard.facts_of`` with the description from a session."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from edgesdk.inference import ModelFile, TensorSpec
from edgesdk.models.bare_file import open_model_file
from edgesdk.models.metadata import facts_of


@dataclass(frozen=True, slots=True)
class FileFacts:
    """Describes a model's file; None or empty where the file does not say.

    Attributes:
        format: ``onnx``, ``tflite``, ``openvino`` or the file's suffix; ``absent`` without a file.
        inputs: The input tensors as loaded, with -1 for a dynamic size.
        outputs: The output tensors, likewise.
        classes: The class count of a built-in post-processing step.
        post_processing: The names of that step's outputs, by role.
        notes: All metadata.
    """

    format: str
    inputs: tuple[TensorSpec, ...] = ()
    outputs: tuple[TensorSpec, ...] = ()
    labels: Mapping[int, str] | None = None
    mean: tuple[float, ...] | None = None
    scale: tuple[float, ...] | None = None
    colour: str | None = None
    resize: str | None = None
    task: str | None = None
    score: float | None = None
    iou: float | None = None
    classes: int | None = None
    exporter: str = ""
    post_processing: Mapping[str, str] = field(default_factory=dict)
    notes: Mapping[str, str] = field(default_factory=dict)


def read_file_facts(path: Path) -> FileFacts:
    """Loads the model at *path* to describe it. Raises ModelInvalid and BackendUnavailable."""
    if not path.exists():
        return FileFacts("absent")
    session, _ = open_model_file(ModelFile.of(path))
    try:
        spec = session.describe()
    finally:
        session.unload()

    exported = facts_of(spec.metadata)
    suffix = path.suffix.lower().lstrip(".")
    return FileFacts(
        format="openvino" if suffix == "xml" else suffix,
        inputs=tuple(map(_without_none, spec.inputs)),
        outputs=tuple(map(_without_none, spec.outputs)),
        labels=exported.labels or None,
        mean=exported.mean or None,
        scale=exported.scale or None,
        colour=exported.colour or None,
        resize=exported.resize or None,
        task=exported.task or None,
        score=exported.score,
        iou=exported.iou,
        classes=int(spec.metadata.get("num_classes", 0)) or None,
        exporter="ultralytics" if exported.yolo else "",
        post_processing={tensor.role: tensor.name for tensor in spec.outputs if tensor.role},
        notes=spec.metadata,
    )


def _without_none(tensor: TensorSpec) -> TensorSpec:
    return replace(tensor, shape=tuple(-1 if size is None else size for size in tensor.shape))
