"""A custom backend that runs ONNX models with OpenCV's DNN module.

edgesdk run examples/backend.py:colours --camera street=VIDEO --out results.jsonl

In a package, list it under [project.entry-points."edgesdk.backends"] instead of registering it. See
docs/backends.md.
"""

from pathlib import Path

import cv2
import numpy as np

import edgesdk as edge
from edgesdk.errors import ModelInvalid
from edgesdk.inference import (
    BaseBackend,
    CheckedSession,
    Device,
    IOSpec,
    Probe,
    TensorSpec,
    register_backend,
)


class OpenCvDnn(BaseBackend):
    name = "opencv"
    suffixes = (".onnx",)

    def probe(self):
        return Probe(True, cv2.__version__)

    def devices(self):
        return [Device("CPU", "cpu")]

    def load(self, artifact, device, options):
        self.require(device)
        try:
            return OpenCvSession(cv2.dnn.readNetFromONNX(str(artifact.model.path)), artifact)
        except cv2.error as error:
            raise ModelInvalid(f"OpenCV cannot read {artifact.model.path}: {error}") from error


class OpenCvSession(CheckedSession):
    def __init__(self, net, artifact):
        self._net = net
        self._names = net.getUnconnectedOutLayersNames()
        # OpenCV does not report a model's inputs, so use the card's
        shapes = artifact.model.inputs
        found = self._run({name: np.zeros(shape, np.float32) for name, shape in shapes.items()}, 1)
        super().__init__(
            IOSpec(
                inputs=tuple(TensorSpec(name, shape, "float32") for name, shape in shapes.items()),
                outputs=tuple(TensorSpec(name, a.shape, str(a.dtype)) for name, a in found.items()),
                batches=(1,),
                backend=artifact.backend,
                backend_version=artifact.backend_version,
                device="CPU",
                executed_on="CPU",
                precision="fp32",
                threads=0,
            )
        )

    def _run(self, inputs, batch):  # receives validated inputs by name; returns new arrays by name
        for name, array in inputs.items():
            self._net.setInput(array, name)
        return {
            name: array.copy()
            for name, array in zip(self._names, self._net.forward(self._names), strict=True)
        }

    def _release(self):
        self._net = None


register_backend(OpenCvDnn())

CARD = Path(__file__).parent / "models" / "colour_by_opencv.toml"


@edge.app(deadline="1s")
def colours(camera: edge.Camera):
    return {"colour": camera.sample(fps=5).classify(str(CARD))}
