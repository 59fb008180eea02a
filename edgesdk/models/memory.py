"""Decides whether the node has the memory for another compiled model."""

from __future__ import annotations

from contextlib import suppress

from edgesdk.core.limits import available_bytes, free_swap_bytes
from edgesdk.errors import OutOfMemory
from edgesdk.inference.model_file import ModelFile, model_files
from edgesdk.models.card import ModelCard

# OpenVINO's kernels and buffers for a small detector take this much, whatever the input's size.
_COMPILED_BYTES = 25_000_000
_COPIES_OF_WEIGHTS = 2  # a runtime also holds them in its own layout
# Left for the libraries' code, which the kernel would otherwise evict and read again and again, and
# for a query or an export.
_RESERVE_BYTES = 200_000_000
# TensorRT 10.3 logs about this much for its builder's kernel library on an Orin, whose CPU and GPU
# share their memory (ultralytics/ultralytics#22271).
_BUILDER_BYTES = 1_150_000_000


def model_bytes(card: ModelCard) -> int:
    """Estimates the memory of one compiled instance of *card*. A missing file counts as empty."""
    file_sizes = [0]
    for variant in card.variants:
        with suppress(OSError):
            files = model_files(card.file_of(variant))
            file_sizes.append(sum(file.stat().st_size for file in files))
    return _COMPILED_BYTES + _COPIES_OF_WEIGHTS * max(file_sizes)


def has_spare_memory(card: ModelCard, instances: int = 1) -> bool:
    """Returns whether *instances* more compiled copies of *card* would leave the reserve free."""
    return available_bytes() >= instances * model_bytes(card) + _RESERVE_BYTES


def require_builder_memory(model: ModelFile) -> None:
    """Raises OutOfMemory unless building a TensorRT engine would leave the reserve free."""
    file_bytes = sum(file.stat().st_size for file in model_files(model.path))
    needed_bytes = _BUILDER_BYTES + _COPIES_OF_WEIGHTS * file_bytes + _RESERVE_BYTES
    free_bytes = available_bytes() + free_swap_bytes()  # small Jetsons rely on swap for builds
    if free_bytes < needed_bytes:
        raise OutOfMemory(
            f"building an engine for {model.path.name} needs {needed_bytes / 1e9:.2f} GB of "
            f"memory, and {free_bytes / 1e9:.2f} GB is free; add swap, or stop the node and other "
            "programs, and build it with edgesdk models verify"
        )
