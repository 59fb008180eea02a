"""Finds the label file beside a model, and matches it to the model's classes."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from edgesdk.errors import CardError, ConfigError
from edgesdk.models.card import read_labels
from edgesdk.models.labels import LABEL_FILE, LABEL_FILES, label_problem
from edgesdk.support.durations import format_count
from edgesdk.support.toml import read_text

if TYPE_CHECKING:
    from edgesdk.models.drafting.output_format import OutputFormat

_BACKGROUND_NAMES = ("background", "???")
_OPERATOR_KINDS = ("tflite-postprocess", "openvino-detection-output")


def is_background(name: str) -> bool:
    """Returns whether *name*, as a first label, stands for the absence of an object."""
    return name.strip("_").casefold() in _BACKGROUND_NAMES


def without_background(labels: dict[int, str]) -> dict[int, str]:
    """Returns *labels* with the first object as 0, if they begin with a background or with 1."""
    return _shifted(labels, -1) if 0 not in labels or is_background(labels[0]) else labels


def labels_beside(
    model: Path, decoding: OutputFormat, nms_classes: int
) -> tuple[dict[int, str], list[str]]:
    """Returns the names in the first label file that fits *model*, and notes for the user.

    *nms_classes* is the class count of the model's post-processing operator, or 0 without one.
    """
    notes = []
    for file in map(model.with_name, LABEL_FILES):
        if not os.path.exists(file) and not (decoding.has_label_file and file.name == LABEL_FILE):
            continue  # only a file that the exporter writes is missed

        try:
            labels = _fitted(_read(file, decoding), decoding, nms_classes)
        except (CardError, ConfigError) as error:
            notes.append(f"labels_file ({file.name} is not used: {error})")
        else:
            return labels, [f"labels (read from {file.name} beside the model)"]
    return {}, notes


def _read(file: Path, decoding: OutputFormat) -> dict[int, str]:
    labels = read_labels(file.parent, file.name)

    # Names such as "30 kmh" begin with no id, nor do those that would then repeat.
    if decoding.has_label_file:
        has_ids = set(labels) == set(range(len(labels)))
    else:
        are_distinct = 2 * len(set(labels.values())) > len(labels)
        has_ids = min(labels) == 0 or (min(labels) == 1 and are_distinct)
    if not has_ids:
        text = read_text(file, most_mib=8, expected="labels")
        labels = dict(enumerate(line.strip() for line in text.splitlines() if line.strip()))

    if problem := label_problem(labels):
        raise CardError(problem)
    return labels


def _fitted(labels: dict[int, str], decoding: OutputFormat, nms_classes: int) -> dict[int, str]:
    """Returns *labels* by the model's class ids. Raises CardError if their number does not fit."""
    classes = nms_classes if decoding.kind in _OPERATOR_KINDS else decoding.classes
    if not classes:
        raise CardError(
            "the outputs do not show the number of classes; if the file is this model's, name it "
            "as labels_file"
        )

    objects = without_background(labels)
    if decoding.has_label_file:  # such a detector may have more classes than it has shown
        is_open_ended = decoding.task == "detect"
        candidates = [(labels, max(classes, len(labels)) if is_open_ended else classes)]
    elif decoding.kind == "tflite-postprocess":  # only its count may include a background
        candidates = [(objects, classes), (objects, classes - 1)]
    elif decoding.options.get("background") == 0:
        without_first = _shifted(labels, -1)
        candidates = [(_shifted(objects, 1), classes), (_shifted(without_first, 1), classes)]
    else:
        candidates = [(labels if 0 in labels else objects, classes), (objects, classes)]

    for candidate, count in candidates:
        if candidate and max(candidate) + 1 == count:
            return dict(sorted(candidate.items()))
    raise CardError(
        f"it has {format_count(len(labels), 'name')}, but the model reports "
        f"{format_count(classes, 'class', 'classes')}"
    )


def _shifted(labels: Mapping[int, str], offset: int) -> dict[int, str]:
    """Adds *offset* to each id, and drops the names whose ids become negative."""
    return {number + offset: name for number, name in labels.items() if number + offset >= 0}
