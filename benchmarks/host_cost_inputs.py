"""Generates the inputs of host_cost.py: videos, a detector that costs nothing, and applications."""

from __future__ import annotations

import json
from fractions import Fraction
from pathlib import Path
from typing import Any

import av
import numpy as np
from onnx.helper import make_node

from edgesdk.capture.readers.synthetic import scene
from edgesdk.testing.models import onnx_file

SIDE = 320
FPS = 25
KEY_INTERVAL = 50
_BIT_RATES = {180: 60_000, 360: 500_000, 1080: 4_000_000}

APPLICATIONS = """
import edgesdk as edge

@edge.operator(version=1)
def corner(frame) -> edge.Measurement:
    return edge.Measurement("corner", {"value": int(frame[0, 0, 0])})

@edge.app(deadline="1s")
def detect(camera):
    return camera.detect("free", score=0.5)

@edge.app(deadline="1s")
def count(camera):
    tracks = camera.detect("free", score=0.5).track()
    crossings = tracks.line_count(line=[(0.0, 0.5), (1.0, 0.5)])
    return {"tracks": tracks, "count": tracks.count(), "crossings": crossings}

@edge.app(deadline="1s")
def sampled(camera):
    return camera.sample(fps=5).detect("free", score=0.5)

@edge.app(deadline="3s")
def keyframes(camera):
    return camera.sample(fps=0.2, keyframes=True).detect("free", score=0.5)

@edge.app(deadline="1s")
def custom(camera):
    return camera.apply(corner)
"""

# A mock accelerator behind the real backend: each inference also holds a device for 4 ms.
DELAY = """
import threading, time, onnxruntime

class DelayedSession(onnxruntime.InferenceSession):
    device = threading.Lock()

    def run(self, *arguments, **keywords):
        with self.device:
            time.sleep(0.004)
        return super().run(*arguments, **keywords)

onnxruntime.InferenceSession = DelayedSession
"""
DEVICE_FPS = 250


def write_detector(folder: Path) -> Path:
    """Writes a model with YOLOv8's tensors that always finds five people; returns its card."""
    predictions = np.zeros((1, 84, 2100), np.float32)
    for person in range(5):
        for twin in range(4):  # overlapping candidates, for NMS
            column = 400 * person + twin
            predictions[0, :5, column] = 35 + 62 * person + twin, 150, 32, 96, 0.9 - twin / 50
    nodes = [
        make_node("Slice", ["images", "zeros", "ones"], ["pixel"]),
        make_node("Reshape", ["pixel", "scalar"], ["value"]),
        make_node("Mul", ["value", "little"], ["offset"]),
        make_node("Add", ["predictions", "offset"], ["output0"]),
    ]
    constants = {
        "predictions": predictions,
        "zeros": np.zeros(4, np.int64),
        "ones": np.ones(4, np.int64),
        "scalar": np.ones(1, np.int64),
        "little": np.full(1, 1e-5, np.float32),
    }
    shape = [1, 3, SIDE, SIDE]
    outputs = {"output0": ("float32", list(predictions.shape))}
    model = onnx_file(nodes, {"images": ("float32", shape)}, outputs, constants)
    (folder / "free.onnx").write_bytes(model)
    card = {
        "schema": 1,
        "name": "free",
        "task": "detect",
        "labels": ["person", *(f"class{n}" for n in range(1, 80))],
        "variants": [{"file": "free.onnx", "backend": "onnxruntime"}],
        "inputs": [{"name": "images", "shape": shape, "resize": "stretch", "scale": 255}],
        "decode": {"kind": "yolo-v8"},
    }
    (folder / "free.json").write_text(json.dumps(card))
    return folder / "free.json"


def write_video(folder: Path, height: int, codec: str = "h264", seconds: int = 4) -> Path:
    """Writes a noisy scene as a camera encodes it: a key frame every 2 s and no B-frames."""
    path = folder / f"{height}-{codec}-{seconds}.mp4"
    if path.exists():
        return path
    width = height * 16 // 9
    drawn, image = scene(1, width, height), np.empty((height, width, 3), np.uint8)
    grain = np.random.default_rng(0).integers(0, 8, (height + KEY_INTERVAL, width, 3), np.uint8)
    with av.open(str(path), "w") as container:
        encoder = {"h264": "libx264", "hevc": "libx265"}[codec]
        options = {"preset": "superfast", "tune": "zerolatency"}
        options["x265-params"] = f"log-level=error:keyint={KEY_INTERVAL}:scenecut=0:open-gop=0"
        options["x264-params"] = f"keyint={KEY_INTERVAL}:scenecut=0"
        stream: Any = container.add_stream(encoder, Fraction(FPS), options=options)
        stream.codec_context.width = width
        stream.codec_context.height = height
        stream.codec_context.bit_rate = _BIT_RATES[height]
        for index in range(seconds * FPS):
            drawn.draw(index, image)
            noisy = np.minimum(image, 247) + grain[index % KEY_INTERVAL :][:height]
            container.mux(stream.encode(av.VideoFrame.from_ndarray(noisy, "bgr24")))
        container.mux(stream.encode())
    return path
