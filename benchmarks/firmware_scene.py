"""A generated 1080p camera with five walkers, and a mock accelerator that finds them.

The accelerator is a backend of its own, so that a node of another release can load it too.
"""

from __future__ import annotations

import json
import os
import time
from fractions import Fraction
from pathlib import Path
from typing import Any

import cv2
import numpy as np

from edgesdk.inference import BaseBackend, CheckedSession, Device, IOSpec, Probe, TensorSpec

WIDTH = 1920
HEIGHT = 1080
FPS = 30
LOOP_FRAMES = 20 * FPS  # in which each walker goes to and fro
WAY_PIXELS = 1500
STEP_PIXELS = 2 * WAY_PIXELS / LOOP_FRAMES
WALKERS = 5
WALKER_LEVEL = 225
MIN_WALKER_LEVEL = 190  # nothing else is as bright
NOISY_BACKGROUNDS = 5

INPUT_SIDE = 416
OUTPUT_SHAPE = 1, 3549, 85  # as YOLOX-Nano's
DEVICE_S = 0.005
CANDIDATES = 4  # per object, for the suppression
CPU_FILE_VARIABLE = "MOCK_ACCELERATOR_CPU_FILE"


def walker_boxes(number: int) -> list[tuple[int, int, int, int]]:
    """Returns x1, y1, x2 and y2 of each walker in frame *number*."""
    boxes = []
    for walker in range(WALKERS):
        phase = (number / LOOP_FRAMES + walker / (2 * WALKERS) + 0.03) % 1
        centre = 210 + round(WAY_PIXELS * (1 - abs(1 - 2 * phase)))
        height = 130 + 16 * walker
        top = 60 + 195 * walker
        boxes.append((centre - height // 5, top, centre + height // 5, top + height))
    return boxes


def backgrounds() -> list[Any]:
    """Returns NV12 frames of the empty scene, which differ by sensor noise."""
    random = np.random.default_rng(1)
    scene = np.full((HEIGHT, WIDTH), 20, np.uint8)
    for grain in 3, 10, 40:
        pattern = random.integers(0, 45, (HEIGHT // grain, WIDTH // grain), np.uint8)
        scene += cv2.resize(pattern, (WIDTH, HEIGHT))

    chroma = np.full((HEIGHT // 2, WIDTH), 128, np.uint8)
    noises = random.integers(0, 6, (NOISY_BACKGROUNDS, HEIGHT, WIDTH), np.uint8)
    return [np.vstack([scene + noise, chroma]) for noise in noises]


def draw(empty_frames: list[Any], number: int, *, is_empty: bool) -> Any:
    """Returns the NV12 frame *number*."""
    frame = empty_frames[number % len(empty_frames)]
    if is_empty:
        return frame

    frame = frame.copy()
    for x1, y1, x2, y2 in walker_boxes(number):
        frame[y1:y2, x1:x2] = WALKER_LEVEL
        frame[y1:y2:12, x1:x2] -= 15  # so that its inside moves too
    return frame


def encode(empty_frames: list[Any], frames: int, *, is_empty: bool) -> list[bytes]:
    """Returns H.264 access units at 4 Mbit/s, with a keyframe every 2 s."""
    import av

    encoder: Any = av.CodecContext.create("libx264", "w")
    encoder.width = WIDTH
    encoder.height = HEIGHT
    encoder.pix_fmt = "nv12"
    encoder.time_base = Fraction(1, FPS)
    encoder.bit_rate = 4_000_000
    encoder.options = {"preset": "ultrafast", "tune": "zerolatency", "g": str(2 * FPS)}

    packets = []
    for number in range(frames):
        frame = av.VideoFrame.from_ndarray(draw(empty_frames, number, is_empty=is_empty), "nv12")
        frame.pts = number
        packets += encoder.encode(frame)
    return [bytes(packet) for packet in packets + encoder.encode(None)]


def bright_boxes(grey: Any) -> Any:
    """Returns x, y, width and height of each walker in an image."""
    _, _, statistics, _ = cv2.connectedComponentsWithStats(
        (grey > MIN_WALKER_LEVEL).astype(np.uint8)
    )
    return statistics[1:, :4]


def install_accelerator(folder: Path) -> Path:
    """Makes the backend known to programs with *folder* and this one on their PYTHONPATH. Returns
    the card of its model."""
    metadata = folder / "mock_accelerator-1.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(
        "Metadata-Version: 2.1\nName: mock_accelerator\nVersion: 1\n"
    )
    (metadata / "entry_points.txt").write_text(
        f"[edgesdk.backends]\nmock = {__name__}:MockAccelerator\n"
    )

    labels = ["person", *(f"class{number}" for number in range(OUTPUT_SHAPE[2] - 6))]
    (folder / "walkers.mock").write_text("mock")
    card = folder / "walkers.toml"
    card.write_text(
        f'schema = 1\nname = "walkers"\ntask = "detect"\nlabels = {json.dumps(labels)}\n'
        'variants = [{ file = "walkers.mock", backend = "mock" }]\n'
        f'inputs = [{{ name = "images", shape = [1, {INPUT_SIDE}, {INPUT_SIDE}, 3], '
        'dtype = "uint8", resize = "letterbox" }]\n'
        'decode = { kind = "yolo-v5", normalised = false }\n'
    )
    return card


class MockDevice:
    """Answers as a YOLO model does, after 5 ms. Adds up its own CPU seconds in a file, whose path
    is in the environment."""

    def __init__(self) -> None:
        self._cpu_s = np.memmap(os.environ[CPU_FILE_VARIABLE], np.float64, "r+", shape=1)
        self._outputs = [np.zeros(OUTPUT_SHAPE, np.float32) for _ in range(4)]
        self._calls = 0

    def infer(self, image: Any) -> Any:
        """Takes uint8 ``[416, 416, 3]``. The result stays valid for three more calls."""
        start_s = time.monotonic()
        start_cpu_s = time.thread_time()
        self._calls += 1
        output = self._outputs[self._calls % len(self._outputs)]
        output[0, :, 4] = 0

        for index, (x, y, width, height) in enumerate(bright_boxes(image[..., 1])[:64].tolist()):
            score = 0.85 if height >= 22 else 0.3 if height >= 12 else 0.05
            score -= 0.01 * (self._calls % 7)
            for candidate in range(CANDIDATES):
                centre = x + width / 2 + 0.2 * candidate, y + height / 2
                row = *centre, width, height, score - 0.01 * candidate, 1
                output[0, 13 * (CANDIDATES * index + candidate), :6] = row

        time.sleep(max(0.0, start_s + DEVICE_S - time.monotonic()))
        self._cpu_s[0] += time.thread_time() - start_cpu_s
        return output


class MockSession(CheckedSession):
    def __init__(self) -> None:
        images = TensorSpec("images", (1, INPUT_SIDE, INPUT_SIDE, 3), "uint8")
        output = TensorSpec("output", OUTPUT_SHAPE, "float32")
        names = "mock", "1", "NPU", "NPU", "int8"
        super().__init__(IOSpec((images,), (output,), (1,), *names, 0, evidence="stand-in"))
        self._device = MockDevice()

    def _run(self, inputs: Any, batch: int) -> dict[str, Any]:
        return {"output": self._device.infer(inputs["images"][0])}

    def _release(self) -> None:
        """Does nothing: there is no device."""


class MockAccelerator(BaseBackend):
    name = "mock"
    suffixes = (".mock",)

    def probe(self) -> Probe:
        return Probe(True, "1")

    def devices(self) -> list[Device]:
        return [Device("NPU", "npu")]

    def load(self, artifact: Any, device: Any, options: Any) -> MockSession:
        return MockSession()
