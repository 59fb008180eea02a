"""Builds the mock of libedgetpu, and models for it."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

import numpy as np

from edgesdk.testing.conformance import ConformanceModels
from edgesdk.testing.models import TfliteWriter


def build(folder: Path, *, mismatched: bool = False) -> None:
    """Writes libedgetpu.so.1 into *folder*. A *mismatched* one is built for TensorFlow 2.5."""
    _compile(folder / "libedgetpu.so.1", *["-DMISMATCHED"] * mismatched)


def build_other_npu(folder: Path, *flags: str) -> Path:
    """Writes the mock of another vendor's delegate into *folder*, and returns its path."""
    library = folder / "libnpu-stand-in.so"
    _compile(library, "-DOTHER_NPU", *flags)
    return library


def _compile(library: Path, *flags: str) -> None:
    source = Path(__file__).with_name("edgetpu_stand_in.c")
    command = ["cc", "-std=gnu11", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-O1"]
    subprocess.run([*command, *flags, str(source), "-o", str(library)], check=True)


def inverting(operator: str = "edgetpu-custom-op") -> bytes:
    """``image`` [1, 8, 8, 3] -> ``scores``, by the mock's operator."""
    w = TfliteWriter()
    image, out = w.tensor("image", [1, 8, 8, 3]), w.tensor("scores", [1, 8, 8, 3])
    w.constant("parameters", np.ones(1 << 14, np.float32))  # a file of a usual size
    w.operator(operator, [image], [out])
    return w.finish([image], [out])


def models(directory: Path) -> ConformanceModels:
    path = directory / "inverting_edgetpu.tflite"
    path.write_bytes(inverting())
    return ConformanceModels(cnn=path, answer=answer)


def answer(image: np.ndarray[Any, Any]) -> dict[str, np.ndarray[Any, Any]]:
    return {"scores": 255 - image}
