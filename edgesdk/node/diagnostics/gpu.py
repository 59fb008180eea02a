"""Finds out whether this machine has a GPU that can run a better detector than the default."""

from __future__ import annotations

import json
from contextlib import suppress

from edgesdk.errors import EdgeError
from edgesdk.inference.discovery import discover
from edgesdk.inference.selftest import run_self_test
from edgesdk.inference.worker_process import call_once
from edgesdk.support.model_references import GPU_MODELS

_ONNX_BACKENDS = frozenset({"onnxruntime", "openvino"})
_PROBE_S = 120.0


def working_gpu() -> str:
    """Returns the name of a GPU that passes its self-test, or an empty text.

    A child process tests it, so that a driver can neither crash the caller nor stay in its memory.
    """
    try:
        return str(call_once("GPU test", f"{__name__}:probe_here", seconds=_PROBE_S))
    except EdgeError:
        return ""


def probe_here() -> str:
    for entry in discover():
        runs = {entry.name, *getattr(entry.backend, "runs_variants_of", ())}
        if entry.backend is None or not runs & _ONNX_BACKENDS or not entry.probe().available:
            continue
        with suppress(EdgeError):
            for device in entry.backend.devices():
                result = run_self_test(entry.backend, device.name) if device.kind == "gpu" else None
                if result is not None and result.outcome == "agrees":
                    return device.full_name or device.name
    return ""


def gpu_advice() -> list[str]:
    """Returns the lines that say how cameras can use this machine's GPU; none without one."""
    gpu = working_gpu()
    if not gpu:
        return []
    return [
        f"This machine has a GPU ({gpu}). For a more accurate detector while it is connected, add "
        "this to the params of each camera's watch:",
        f"  model = {json.dumps(GPU_MODELS)}",
    ]
