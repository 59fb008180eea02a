"""The cameras and the mock accelerator of node_capacity.py.

The accelerator is a backend of its own that runs in a worker, so that a node of another release can
load it too. It finds its files in the working directory.
"""

from __future__ import annotations

import ctypes
import json
import subprocess
from pathlib import Path
from typing import Any

import numpy as np

from edgesdk.inference import CheckedSession, IOSpec, TensorSpec
from edgesdk.inference.worker import WorkerBackend

WIDTH = 640
HEIGHT = 360
LOOP_S = 20  # in which each walker crosses the middle once in each direction
COLOURS = (220, 40, 40), (40, 220, 40), (40, 40, 220), (220, 220, 40), (220, 40, 220)

SIDE = 416
OUTPUT_SHAPE = 1, 3549, 85  # as YOLOX-Nano's
INPUTS = {"float": ((1, 3, SIDE, SIDE), "float32"), "bytes": ((1, SIDE, SIDE, 3), "uint8")}
_SETTINGS_FILE = "device.json"


def film(walkers: int, fps: int) -> list[Any]:
    """Returns a loop of NV12 frames. Walkers in one lane have different colours."""
    import cv2

    random = np.random.default_rng(1)
    scene = np.full((HEIGHT, WIDTH), 30, np.uint8)
    for grain in 3, 9, 30:
        pattern = random.integers(0, 40, (HEIGHT // grain, WIDTH // grain), np.uint8)
        scene += cv2.resize(pattern, (WIDTH, HEIGHT))

    frames = []
    for number in range(LOOP_S * fps):
        noise = random.integers(0, 4, scene.shape, np.uint8)
        image = cv2.cvtColor(scene + noise, cv2.COLOR_GRAY2BGR)
        for walker in range(walkers):
            rank, lane = divmod(walker, len(COLOURS))
            phase = (number / (LOOP_S * fps) + 0.13 * lane + 0.23 * rank) % 1
            left = 60 + round(500 * abs(2 * phase - 1))
            top = 12 + 68 * lane
            colour = np.array(COLOURS[(lane + rank) % len(COLOURS)])
            image[top : top + 60, left : left + 24] = colour
            image[top + 10 : top + 60 : 20, left : left + 24] = colour * 2 // 3

        planes = cv2.cvtColor(image, cv2.COLOR_BGR2YUV_I420)
        chroma = planes[HEIGHT:].reshape(2, -1).T.reshape(-1, WIDTH)
        frames.append(np.vstack([planes[:HEIGHT], chroma]))
    return frames


def install_accelerator(kind: str, device_ms: float) -> None:
    """Builds the device with an input of this *kind*, and writes the card ``mock.toml``. Programs
    find the backend with the working directory and this one on their PYTHONPATH."""
    source = Path(__file__).with_name("capacity_device.c")
    subprocess.run(["cc", "-O3", "-shared", "-fPIC", "-o", "device.so", source], check=True)
    Path(_SETTINGS_FILE).write_text(json.dumps([kind, round(device_ms * 1e6)]))

    metadata = Path("mock_npu-1.dist-info")
    metadata.mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: mock_npu\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text(f"[edgesdk.backends]\nmock = {__name__}:Mock\n")

    shape, dtype = INPUTS[kind]
    labels = ["person", *(f"class{number}" for number in range(OUTPUT_SHAPE[2] - 6))]
    Path("mock.npu").write_text("mock")
    Path("mock.toml").write_text(
        f'schema = 1\nname = "mock"\ntask = "detect"\nlabels = {json.dumps(labels)}\n'
        'variants = [{ file = "mock.npu", backend = "mock" }]\n'
        f'inputs = [{{ name = "images", shape = {list(shape)}, dtype = "{dtype}", '
        'resize = "letterbox" }]\n'
        'decode = { kind = "yolo-v5", normalised = false }\n'
    )


class MockDevice:
    """Calls capacity_device.c."""

    def __init__(self) -> None:
        self.kind, self._duration_ns = json.loads(Path(_SETTINGS_FILE).read_text())
        self._library = ctypes.CDLL(str(Path("device.so").absolute()))
        self._output = np.zeros(OUTPUT_SHAPE, np.float32)

    def infer(self, tensor: Any) -> Any:
        """Returns the model's output, which is valid until the next call."""
        self._library.mock_infer(
            ctypes.c_void_p(tensor.ctypes.data),
            int(self.kind == "float"),
            ctypes.c_void_p(self._output.ctypes.data),
            ctypes.c_long(self._duration_ns),
        )
        return self._output


class MockSession(CheckedSession):
    def __init__(self) -> None:
        self._device = MockDevice()
        inputs = (TensorSpec("images", *INPUTS[self._device.kind]),)
        outputs = (TensorSpec("output", OUTPUT_SHAPE, "float32"),)
        super().__init__(
            IOSpec(inputs, outputs, (1,), "mock", "1", "NPU", "NPU", "fp16", 0, evidence="stand-in")
        )

    def _run(self, inputs: Any, batch: int) -> Any:
        return {"output": self._device.infer(inputs["images"])}

    def _release(self) -> None:
        pass


class Mock(WorkerBackend):
    name = "mock"
    suffixes = (".npu",)
    chip = "mock accelerator"
    install = ""


def versions() -> dict[str, str]:
    return {"mock": "1 stand-in"}


def listed() -> list[tuple[str, str, str]]:
    return [("NPU", "npu", "mock")]


def load_here(artifact: Any, device: str, options: Any) -> MockSession:
    return MockSession()
