"""Recognises the image classifiers of Teachable Machine, whose files have no metadata.

The names and the normalisation are those of ``snippets/converter/image/api.py`` in
github.com/googlecreativelab/teachablemachine-community.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from edgesdk.errors import ConfigError
from edgesdk.inference import Tensors, TensorSpec
from edgesdk.models.drafting.output_format import OutputFormat
from edgesdk.models.labels import LABEL_FILE
from edgesdk.support.toml import read_text

_IMAGE_SHAPE = (224, 224, 3)
_PIXELS = {"resize": "crop", "mean": 127.5, "scale": 127.5}


def revise_format(
    guess: OutputFormat, arrays: Tensors, image: TensorSpec, model: Path
) -> OutputFormat:
    """Returns Teachable Machine's format if *model* is one of its exports; else *guess*."""
    if tuple(image.shape[1:]) != _IMAGE_SHAPE or [array.ndim for array in arrays.values()] != [2]:
        return guess
    ((output, scores),) = arrays.items()

    # Other Keras models have such an input, and Coral's have such labels, so it takes two signs.
    has_usual_input = re.search(r"sequential_\d+_input", image.name) is not None
    has_usual_name = model.name.startswith("model_unquant")
    if has_usual_input + has_usual_name + _has_numbered_labels(model) >= 2:
        return OutputFormat(
            "classify",
            "classify",
            {"scores": output},
            assumption='inputs.resize (the model seems to be Teachable Machine\'s, so "crop" gives '
            "it only the central square of an image)",
            classes=scores.shape[1],
            pixels=_PIXELS,
            has_label_file=True,
        )
    if has_usual_input and not guess.assumption:
        return replace(guess, assumption='inputs.resize (for Teachable Machine, write "crop")')
    return guess


def _has_numbered_labels(model: Path) -> bool:
    file = model.with_name(LABEL_FILE)
    with suppress(ConfigError):
        text = read_text(file, most_mib=8, expected="a label file") if file.is_file() else ""
        return re.search(r"^0\s.+\s+^1\s", text, re.MULTILINE) is not None
    return False
