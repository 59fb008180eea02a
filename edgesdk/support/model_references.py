"""Tells the forms of a model reference apart, by their text alone."""

from __future__ import annotations

import re

TASKS = ("detect", "classify", "embed", "raw")
CARD_SUFFIXES = (".toml", ".json")
MODEL_SUFFIXES = (".onnx", ".tflite", ".xml", ".pb", ".hef", ".rknn")
PYTORCH_SUFFIXES = (".pt", ".pth")
CAMERA_MODEL = "camera"
"""Stands for the detections that a camera makes itself, and sends with its frames."""
PINNED = "pinned:"
"""Begins the reference to a deployment's model: its pin and its backbones', joined by ``+``."""

DEFAULT_REQUIREMENT = "detect, has class person"  # that of watch, as init configures it
WATCH_FPS = 5  # the rate at which watch runs that model by default
GPU_MODELS = ("yolox-s", "yolox-nano")
"""The list of models for a site with a GPU."""

MODEL_LIST_HINT = (
    'name one model, or give an application a list with each name in quotes: model = ["a", "b"]'
)

SIZED = re.compile(r"(.+)@([1-9][0-9]{0,4})x([1-9][0-9]{0,4})")


def split_size(reference: str) -> tuple[str, str]:
    """Splits ``"a.onnx@320x320"`` into ``"a.onnx"`` and ``"@320x320"``, which may be empty."""
    sized = SIZED.fullmatch(reference)
    return (sized[1], reference[sized.end(1) :]) if sized else (reference, "")


def is_address(reference: str) -> bool:
    """Returns whether *reference* has a scheme, such as ``https://`` or ``hf://``."""
    return re.match(r"[A-Za-z][A-Za-z0-9+.-]*://", reference) is not None


def is_path(reference: str) -> bool:
    """Returns whether *reference*, without a size, has the form of a card's or a model's path."""
    if is_address(reference):
        return False
    suffixes = (*CARD_SUFFIXES, *MODEL_SUFFIXES, *PYTORCH_SUFFIXES, ".zip")
    has_suffix = reference.lower().endswith(suffixes)
    if has_suffix or reference.startswith(("/", "./", "../", "~/")):
        return True
    return "/" in reference and not _lists_requirements(reference)


def states_requirements(reference: str) -> bool:
    """Returns whether *reference* is meant as requirements, valid or not."""
    return _lists_requirements(reference) and not is_path(reference) and not is_address(reference)


def _lists_requirements(text: str) -> bool:
    return "," in text or text.strip() in TASKS or text.lstrip().startswith("has class ")
