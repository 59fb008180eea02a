"""Estimates the memory that a configuration needs, and compares it with the machine's."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from edgesdk.core.limits import memory_bytes
from edgesdk.models.memory import model_bytes
from edgesdk.support.durations import format_count
from edgesdk.support.records import Check

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.models import ModelCard

# Estimates for x86-64. They exclude the smaller inputs, which are optional.
_MB = 1_000_000
_NODE_BYTES = 160 * _MB
_RUNTIME_BYTES = 70 * _MB  # ONNX Runtime takes less, and OpenVINO more
_CLUSTER_BYTES = 20 * _MB
_CAMERA_BYTES = 70 * _MB  # while 1080p video is decoded, or a raw camera's is encoded
_SMALL_MODEL_BYTES = 35 * _MB


def needed_bytes(config: Config, cards: Collection[ModelCard]) -> int:
    """Estimates the memory of a node's processes with *config*, which runs the models *cards*."""
    needed = _NODE_BYTES + _CAMERA_BYTES * len(config.cameras)
    if cards:
        needed += _RUNTIME_BYTES + sum(map(model_bytes, cards))
    if config.cluster is not None:
        needed += _CLUSTER_BYTES
    return needed


def check_memory(needed: int | None = None) -> Check:
    """Compares the machine's memory, within a cgroup's limit, with the *needed* bytes of a
    configuration. Without those, it reports how many cameras fit."""
    memory = memory_bytes()
    remedy = "use fewer cameras or a smaller model, or raise the memory limit"
    if needed is None:
        spare = memory - _NODE_BYTES - _RUNTIME_BYTES - _SMALL_MODEL_BYTES
        camera_count = max(0, spare // _CAMERA_BYTES)
        fits = camera_count > 0
        detail = (
            f"{memory // _MB} MB, for a small model and {format_count(camera_count, 'camera')} at "
            "1080p"
        )
        remedy = "raise the memory limit, or leave the inference to another node"
    else:
        fits = needed <= memory
        detail = (
            f"this configuration needs about {needed // _MB} MB of memory with 1080p cameras, and "
            f"the node may use {memory // _MB} MB"
        )

    if fits:
        return Check("memory", "ok", detail, area="machine")
    return Check("memory", "limited", detail, remedy, area="machine")
