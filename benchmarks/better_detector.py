"""Helps real_scenes.py to measure a list of models, whose first one may take a second per image."""

from __future__ import annotations

import hashlib
from contextlib import AbstractContextManager
from itertools import cycle
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np

from edgesdk.runtime.inference_service import InferenceService
from edgesdk.runtime.models.loaded_model import LoadedModel


def capacity_for_one_frame_in(period: int) -> AbstractContextManager[Any]:
    """Offers the better model to every *period*-th frame, and to no other."""
    answers = cycle([True] + [False] * (period - 1))
    return mock.patch.object(InferenceService, "is_loaded", side_effect=answers)


def cache_outputs(digest: str, folder: Path) -> None:
    """Keeps the outputs of the card *digest* in *folder*, for all later runs on equal images."""
    infer = LoadedModel.infer
    folder.mkdir(parents=True, exist_ok=True)

    def infer_once(model: LoadedModel, inputs: Any, ready_ns: int = 0) -> Any:
        if model.digest != digest or not isinstance(inputs, dict):
            return infer(model, inputs, ready_ns)

        content = digest.encode() + b"".join(tensor.tobytes() for tensor in inputs.values())
        file = folder / f"{hashlib.sha256(content).hexdigest()}.npz"
        if file.exists():
            return dict(np.load(file))
        outputs = infer(model, inputs, ready_ns)
        np.savez(file, **outputs)
        return outputs

    mock.patch.object(LoadedModel, "infer", infer_once).start()
