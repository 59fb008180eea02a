"""A mock of an Intel GPU, which OpenVINO's CPU plugin runs with the faults of ``device_faults``.

As in OpenVINO's GPU plugin, float16 is the default, and INFERENCE_PRECISION_HINT changes it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import device_faults
from edgesdk.backends import openvino

FLOAT32 = {"INFERENCE_PRECISION_HINT": "f32"}


def install(assign: Callable[[Any, str, Any], None] = setattr) -> None:
    """Adds the GPU to this process, using *assign*."""
    real_core = openvino.OpenVino.core()
    real_run = openvino.Compiled.run

    def build(function: Any, source: Any, device: str, config: Any) -> Any:
        if device != "GPU":
            return function(source, device, config)
        is_float16 = "INFERENCE_PRECISION_HINT" not in config
        if not device_faults.build(is_float16):
            raise RuntimeError("[GPU] ProgramBuilder build failed!")
        model = function(source, "CPU", FLOAT32)
        model.is_float16 = is_float16
        return model

    class Core:
        available_devices = ("CPU", "GPU")
        read_model = real_core.read_model

        def get_property(self, device: str, name: str) -> Any:
            if (device, name) == ("GPU", "FULL_DEVICE_NAME"):
                return "Intel(R) UHD Graphics (iGPU)"
            return real_core.get_property("CPU", name)

        def compile_model(self, model: Any, device: str, config: Any = None) -> Any:
            return build(real_core.compile_model, model, device, config)

        def import_model(self, blob: Any, device: str, config: Any) -> Any:
            return build(real_core.import_model, blob, device, config)

    def run(compiled: Any, inputs: Any) -> Any:
        outputs = real_run(compiled, inputs)
        if hasattr(compiled.model, "is_float16"):
            for name, output in outputs.items():
                outputs[name] = device_faults.computed(output, compiled.model.is_float16)
        return outputs

    assign(openvino.OpenVino, "core", Core)
    assign(openvino.Compiled, "run", run)
