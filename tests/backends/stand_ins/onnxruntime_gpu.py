"""A mock of onnxruntime-gpu 1.32.0, made by adding its CUDA provider to the CPU build.

It follows that wheel's ``onnxruntime/__init__.py`` and its observed behaviour: the provider finds
NVIDIA's wheels only after ``preload_dlls()``, and otherwise logs the reason and leaves the session
on the CPU. CUDA_WHEELS=missing removes those wheels. CUDA's errors come from the mock of libcudart,
and CHIP_FAULT's ``wrong`` spoils the results.
"""

from __future__ import annotations

import ctypes
import os
import sys
from collections.abc import Callable
from typing import Any

import device_faults
import onnxruntime as ort
import tflite_model

CUDA, CPU = "CUDAExecutionProvider", "CPUExecutionProvider"


def install(assign: Callable[[Any, str, Any], None] = setattr) -> None:
    """Changes the ``onnxruntime`` module of this process, using *assign*."""
    preloaded = []
    real = ort.InferenceSession

    class InferenceSession:
        def __init__(self, model: Any, options: Any = None, providers: Any = (), **more: Any):
            self._session = real(model, options, providers=[CPU], **more)
            self._on_gpu = CUDA in str(providers)
            if self._on_gpu and (not preloaded or os.environ.get("CUDA_WHEELS") == "missing"):
                reason = "libcublasLt.so.13: cannot open shared object file"
                print(f"[E:onnxruntime:Default] Failed to load library: {reason}", file=sys.stderr)
                self._on_gpu = False
            if self._on_gpu:
                device_faults.build()

        def __getattr__(self, name: str) -> Any:
            if name == "get_provider_graph_assignment_info":
                raise AttributeError(name)
            return getattr(self._session, name)

        def get_providers(self) -> list[str]:
            return [CUDA, CPU] if self._on_gpu else [CPU]

        def run(self, names: Any, inputs: Any) -> Any:
            outputs = self._session.run(names, inputs)
            if not self._on_gpu:
                return outputs
            if code := ctypes.CDLL("libcudart.so").cudaStreamSynchronize(1):
                raise RuntimeError(f"[ONNXRuntimeError] : 1 : FAIL : CUDA failure {code}")
            outputs = [device_faults.computed(output) for output in outputs]
            return [-one for one in outputs] if tflite_model.fault() == "wrong" else outputs

    assign(ort, "InferenceSession", InferenceSession)
    assign(ort, "get_available_providers", lambda: [CUDA, CPU])
    assign(ort, "preload_dlls", lambda: preloaded.append(True))
    assign(ort, "cuda_version", "13.0")
