"""Reads what the metadata of MediaPipe's object detectors states about their input and outputs.

The field numbers are those of ``metadata_schema.fbs`` and ``object_detector_metadata_schema.fbs``
in github.com/google-ai-edge/mediapipe. Its ``detection_postprocessing_graph.cc`` and
``image_preprocessing_graph.cc`` show what the values mean.
"""

from __future__ import annotations

import hashlib
import math
import zipfile
import zlib
from dataclasses import dataclass, field
from pathlib import Path

from edgesdk.errors import ModelInvalid
from edgesdk.inference.flatbuffer import READ_ERRORS, Table
from edgesdk.models.card_schema import MAX_LABELS
from edgesdk.models.drafting.label_files import is_background, without_background
from edgesdk.models.drafting.output_format import OutputFormat
from edgesdk.models.labels import label_problem
from edgesdk.models.signature import TensorShape, tflite_signature

_MODEL_METADATA_NAME = "TFLITE_METADATA"
_DETECTOR_METADATA_NAME = "DETECTOR_METADATA"
_IOU = 0.3  # MediaPipe's default, which it applies across classes
_MAX_ANCHORS = 250_000  # their text stays below MAX_ANCHOR_FILE; EfficientDet-Lite4 has 76,725
_MAX_ENTRIES = 64  # of any other list
_MAX_LABEL_BYTES = 1 << 20
_READ_ERRORS = (*READ_ERRORS, ValueError, ModelInvalid)
_ZIP_ERRORS = (KeyError, OSError, EOFError, RuntimeError, zipfile.BadZipFile, zlib.error)

# Field numbers, by table.
_NAME = 0  # of each table that has one
_MODEL_BUFFERS = 4
_MODEL_METADATA = 6
_ENTRY_BUFFER = 1
_BUFFER_DATA = 0
_METADATA_SUBGRAPHS = 3
_SUBGRAPH_INPUTS = 2
_SUBGRAPH_OUTPUTS = 3
_SUBGRAPH_CUSTOM = 9
_CUSTOM_DATA = 1
_TENSOR_UNITS = 4
_TENSOR_FILES = 6
_UNIT_TYPE = 0
_UNIT_OPTIONS = 1
_NORMALISATION_MEAN = 0
_NORMALISATION_STD = 1
_FILE_TYPE = 2
_DETECTOR_ANCHOR_OPTIONS = 1
_DETECTOR_DECODING = 2
_ANCHOR_OPTIONS_SCHEMA = 0
_SCHEMA_ANCHORS = 0
_ANCHOR_Y_X_HEIGHT_WIDTH = (1, 0, 3, 2)
_DECODING_CLASSES = 0
_DECODING_COORDINATES = 2
_DECODING_SCALES = (6, 7, 8, 9)  # of x, y, width and height
_DECODING_EXPONENTIAL = 10
_DECODING_SIGMOID = 11

# Values of a unit's type and of a file's type.
_NORMALISATION = 1
_SCORE_CALIBRATION = 2
_LABEL_FILES = (2, 3)


@dataclass(slots=True)
class Statement:
    """Holds what a file states; nothing for a file that is not such a detector.

    *metadata* has the keys that :func:`~edgesdk.models.metadata.facts_of` reads. *output_format* is
    None for a model with built-in NMS. *files* has the text of the anchors by the name that the
    format gives it, and *doubtful* lists what the card leaves out.
    """

    metadata: dict[str, str] = field(default_factory=dict)
    output_format: OutputFormat | None = None
    files: dict[str, str] = field(default_factory=dict)
    doubtful: list[str] = field(default_factory=list)


def read_statement(path: Path, nms_classes: int) -> Statement:
    """Reads the model at *path*. If its metadata is damaged, a model without NMS becomes raw.

    *nms_classes* is the class count of the model's post-processing operator, or 0 without one.
    """
    if path.suffix.lower() != ".tflite":
        return Statement()

    data = path.read_bytes()
    if not nms_classes and _DETECTOR_METADATA_NAME.encode() not in data:
        return Statement()

    try:
        return _statement_in(data, path, nms_classes)
    except _READ_ERRORS as error:
        reason = str(error) if isinstance(error, ValueError) else "it is damaged"
        note = f"decode (the file's metadata is not used, because {reason}; export the model again)"
        output_format = None if nms_classes else OutputFormat("raw")
        return Statement(output_format=output_format, doubtful=[note])


def _statement_in(data: bytes, path: Path, nms_classes: int) -> Statement:
    statement = Statement()
    model = Table.root(data)
    entry = _named(model, _MODEL_METADATA, _MODEL_METADATA_NAME)
    if entry is None:
        return statement

    buffer = model.item(_MODEL_BUFFERS, entry.number(_ENTRY_BUFFER, "I"))
    graph = Table.root(buffer.content(_BUFFER_DATA)).item(_METADATA_SUBGRAPHS, 0)
    outputs = list(graph.tables(_SUBGRAPH_OUTPUTS, _MAX_ENTRIES))
    signature = tflite_signature(path)
    statement.metadata = _normalisation(graph.item(_SUBGRAPH_INPUTS, 0), signature.inputs[0])
    labels = _labels(path, outputs, statement.doubtful)

    if nms_classes:
        if labels and not labels[0].startswith("0 "):  # ids are left to the label parser
            if len(labels) >= nms_classes:  # the operator's ids skip a background
                labels = without_background(labels)
            statement.metadata["names"] = repr(labels)

        # MediaPipe calibrates the scores of no other model.
        if any(_unit(output, _SCORE_CALIBRATION) for output in outputs):
            statement.doubtful.append(
                "decode.score (the file's score calibration is not applied, so scores differ from "
                "MediaPipe's)"
            )
        return statement

    custom = _required(_named(graph, _SUBGRAPH_CUSTOM, _DETECTOR_METADATA_NAME), "anchors")
    detector = Table.root(custom.content(_CUSTOM_DATA))
    decoding = _required(detector.table(_DETECTOR_DECODING), "decoding options")
    anchor_options = _required(detector.table(_DETECTOR_ANCHOR_OPTIONS), "anchors")
    anchors = _required(anchor_options.table(_ANCHOR_OPTIONS_SCHEMA), "anchors")
    roles = _roles(outputs, signature.outputs, decoding, anchors.length(_SCHEMA_ANCHORS))

    # The name follows the content, so a retrained model never changes an earlier card's anchors.
    text = _anchor_text(anchors)
    name = f"anchors-{hashlib.sha256(text.encode()).hexdigest()[:8]}.txt"
    statement.files[name] = text
    options = {"anchors_file": name, **_decoding_options(decoding)}

    classes = decoding.number(_DECODING_CLASSES, "i")
    if labels and is_background(labels[0]) and classes > 1:
        options["background"] = 0
        del labels[0]
    if labels and max(labels) + 1 != classes:
        statement.doubtful.append(
            f"labels (those in the file are not used: they describe {max(labels) + 1} classes, but "
            f"the model has {classes})"
        )
        labels = {}
    if decoding.number(_DECODING_COORDINATES, "i") > len(_DECODING_SCALES):
        statement.doubtful.append("decode (key points are discarded, and only boxes are reported)")

    statement.metadata["names"] = repr(labels)
    statement.output_format = OutputFormat("detect", "ssd-anchors", roles, options, classes=classes)
    return statement


def _required(table: Table | None, content: str) -> Table:
    if table is None:
        raise ValueError(f"it has no {content}")
    return table


def _named(parent: Table, vector: int, name: str) -> Table | None:
    tables = parent.tables(vector, _MAX_ENTRIES)
    return next((table for table in tables if table.text(_NAME) == name), None)


def _unit(tensor: Table, unit_type: int) -> Table | None:
    """Returns the options of the processing step of *unit_type* that *tensor* has, if any."""
    for unit in tensor.tables(_TENSOR_UNITS, _MAX_ENTRIES):
        if unit.number(_UNIT_TYPE, "B") == unit_type:
            return unit.table(_UNIT_OPTIONS)
    return None


def _normalisation(tensor: Table, image: TensorShape) -> dict[str, str]:
    if image.dtype == "uint8" and image.quantisation:
        # MediaPipe passes such an input the pixels unchanged, whatever the metadata states.
        means = [float(image.quantisation.zero_point)]
        scales = [1 / image.quantisation.scale]
    elif options := _unit(tensor, _NORMALISATION):
        means = options.numbers(_NORMALISATION_MEAN, "f", _MAX_ENTRIES)
        scales = options.numbers(_NORMALISATION_STD, "f", _MAX_ENTRIES)
    else:
        return {}

    has_lengths = {len(means), len(scales)} <= {1, image.shape[-1]}
    if not has_lengths or 0 in scales or not all(map(math.isfinite, means + scales)):
        raise ValueError(f"its normalisation is invalid: mean {means[:4]}, std {scales[:4]}")
    return {"mean_values": str(means), "scale_values": str(scales)}


def _labels(path: Path, outputs: list[Table], doubtful: list[str]) -> dict[int, str]:
    """Returns the first label file of *outputs*, from the ZIP file that follows the model. Others
    are translations."""
    files = (file for output in outputs for file in output.tables(_TENSOR_FILES, _MAX_ENTRIES))
    file = next((file for file in files if file.number(_FILE_TYPE, "b") in _LABEL_FILES), None)
    if file is None:
        return {}

    try:
        with zipfile.ZipFile(path) as archive, archive.open(file.text(_NAME)) as member:
            content = member.read(_MAX_LABEL_BYTES + 1)
    except (*_ZIP_ERRORS, UnicodeError):
        doubtful.append("labels (those in the file are missing or damaged)")
        return {}

    # Each line is a name, also one that begins or ends with a number.
    lines = content.decode("utf-8-sig", "replace").rstrip().splitlines()
    labels = dict(enumerate(line.strip() for line in lines[:MAX_LABELS]))
    problem = "they are too long" if len(content) > _MAX_LABEL_BYTES else label_problem(labels)
    if problem:
        doubtful.append(f"labels (those in the file are not used: {problem})")
        return {}
    return labels


def _roles(
    outputs: list[Table], tensors: tuple[TensorShape, ...], decoding: Table, anchor_count: int
) -> dict[str, str]:
    """Returns the names of the box and score *tensors*, which *outputs* describe in the same order.

    With four classes their shapes are equal, so the shapes overrule only an impossible order.
    """
    if not 0 < anchor_count <= _MAX_ANCHORS:
        raise ValueError(f"it has {anchor_count} anchors, and the limit is {_MAX_ANCHORS}")

    coordinates = decoding.number(_DECODING_COORDINATES, "i")
    classes = decoding.number(_DECODING_CLASSES, "i")
    expected = [(anchor_count, coordinates), (anchor_count, classes)]
    is_reversed = [output.text(_NAME) for output in outputs] == ["score", "location"]
    stated = tensors[::-1] if is_reversed else tensors
    for ordered in (stated, stated[::-1]):
        if [tensor.shape[-2:] for tensor in ordered] == expected:
            return {"boxes": ordered[0].name, "scores": ordered[1].name}

    shapes = ", ".join(str(list(tensor.shape)) for tensor in tensors)
    raise ValueError(
        f"its {anchor_count} anchors and {classes} classes do not fit the outputs {shapes}"
    )


def _anchor_text(anchors: Table) -> str:
    """Returns the content of a card's ``anchors_file``."""
    lines: list[str] = []
    for anchor in anchors.tables(_SCHEMA_ANCHORS, _MAX_ANCHORS):
        values = [anchor.number(number, "f") for number in _ANCHOR_Y_X_HEIGHT_WIDTH]
        if not all(map(math.isfinite, values)):
            raise ValueError(f"its anchor {len(lines)} is not finite")
        lines.append(" ".join(f"{value:.7g}" for value in values) + "\n")
    return "".join(lines)


def _decoding_options(decoding: Table) -> dict[str, object]:
    scales = [decoding.number(number, "f") for number in _DECODING_SCALES]
    if not all(0 < scale < math.inf for scale in scales):
        raise ValueError(f"its box scales {scales} are not positive")

    unit = min(*scales, 1.0)  # a card's variances below 1 would multiply
    return {
        "variances": [scale / unit for scale in scales],
        **({"unit": unit} if unit < 1 else {}),
        "exponential": bool(decoding.number(_DECODING_EXPONENTIAL, "B")),
        "activation": "sigmoid" if decoding.number(_DECODING_SIGMOID, "B") else "none",
        "iou": _IOU,
        "agnostic": True,
    }
