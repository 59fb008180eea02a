"""Common parts of the accelerator mocks: a TFLite model that LiteRT runs, and injected faults."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import device_faults
import numpy as np
from ai_edge_litert.interpreter import Interpreter

Arrays = list[np.ndarray[Any, Any]]


class Model:
    """Raises ValueError if *data* is not a complete model."""

    def __init__(self, data: bytes) -> None:
        device_faults.build()
        self._interpreter = Interpreter(model_content=data, num_threads=1)
        self._interpreter.allocate_tensors()
        self.inputs = self._interpreter.get_input_details()
        self.outputs = self._interpreter.get_output_details()

    def run(self, arrays: Arrays) -> Arrays:
        for found, array in zip(self.inputs, arrays, strict=True):
            self._interpreter.set_tensor(found["index"], array)
        self._interpreter.invoke()
        outputs = [self._interpreter.get_tensor(output["index"]) for output in self.outputs]
        return [device_faults.computed(output) for output in outputs]


def fault() -> str:
    """Returns the fault named in the file CHIP_FAULT; ``abort`` takes effect at once."""
    told = os.environ.get("CHIP_FAULT", "")
    found = Path(told).read_text() if told and Path(told).exists() else ""
    if found == "abort":
        os.abort()
    return found
