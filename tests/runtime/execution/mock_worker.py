"""A mock accelerator that runs ONNX files on the CPU, in a worker process.

As real runtimes may, it works only on the thread that has loaded it, and writes all outputs to the
same arrays. The file ``fault`` beside the model makes its next inference crash, hang or give NaN.
"""

import os
import threading
import time

import numpy as np
import onnxruntime

from edgesdk.inference import CheckedSession, IOSpec, TensorSpec
from edgesdk.inference.worker import WorkerBackend


class MockWorker(WorkerBackend):
    name, suffixes, chip, install = "worker", (".onnx",), "mock accelerator", ""


class MockSession(CheckedSession):
    def __init__(self, path):
        self._fault = path.with_name("fault")
        self._loading_thread = threading.current_thread()
        self._runtime = onnxruntime.InferenceSession(path)
        (image,) = self._runtime.get_inputs()
        given = TensorSpec(image.name, (1, *image.shape[1:]), "uint8")
        self._outputs = self._computed({image.name: np.zeros(given.shape, np.uint8)})
        outputs = tuple(TensorSpec(name, a.shape, "float32") for name, a in self._outputs.items())
        super().__init__(IOSpec((given,), outputs, (1,), "worker", "1", "NPU", "NPU", "fp32", 0))

    def _computed(self, inputs):
        names = [output.name for output in self._runtime.get_outputs()]
        return dict(zip(names, self._runtime.run(names, inputs), strict=True))

    def _run(self, inputs, batch):
        assert threading.current_thread() is self._loading_thread
        fault = ""
        if self._fault.exists():
            fault = self._fault.read_text()
            self._fault.unlink()
        if fault == "crash":
            os.abort()
        if fault == "hang":
            time.sleep(3600)

        for name, array in self._computed(inputs).items():
            self._outputs[name][...] = np.nan if fault == "nan" else array
        return self._outputs

    def _release(self):
        pass


def versions():
    return {"worker": "1 stand-in"}


def listed():
    return [("NPU", "npu", "mock")]


def load_here(artifact, device, options):
    return MockSession(artifact.model.path)
