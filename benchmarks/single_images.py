"""Compares the CPU time per image of edge.Analyser with that of a plain ONNX Runtime script.

usage: python benchmarks/single_images.py YOLOX.onnx IMAGE [--images N] [--runs N]

The model is a YOLOX of 416 x 416. The programs take turns, each in a new process, and get the image
as an array. CPU time covers all threads, but not the start. Prints the medians as JSON.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from typing import Any

import cv2
import numpy as np

import edgesdk as edge

SIDE = 416
SCORE = 0.3
IOU = 0.45
WARM_UP_IMAGES = 10

Detect = Callable[[Any], int]  # returns the number of objects in an image


def plain_script(model: str, threads: int) -> Detect:
    """*threads* is ONNX Runtime's setting, in which 0 stands for its default."""
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = threads
    session = onnxruntime.InferenceSession(model, options)
    cells = np.array(
        [
            (column, row, stride)
            for stride in (8, 16, 32)
            for row in range(SIDE // stride)
            for column in range(SIDE // stride)
        ]
    )

    def detect(image: Any) -> int:
        scale = SIDE / max(image.shape[:2])
        small = cv2.resize(image, None, fx=scale, fy=scale)
        padded = np.full((SIDE, SIDE, 3), 114, np.uint8)
        padded[: small.shape[0], : small.shape[1]] = small
        rows = session.run(None, {"images": cv2.dnn.blobFromImage(padded)})[0][0]

        scores = rows[:, 4] * rows[:, 5:].max(axis=1)
        kept = scores >= SCORE
        strides = cells[kept, 2:]
        sizes = np.exp(rows[kept, 2:4]) * strides
        corners = (rows[kept, :2] + cells[kept, :2]) * strides - sizes / 2
        boxes = np.hstack([corners, sizes]) / scale
        classes = rows[kept, 5:].argmax(axis=1)
        return len(cv2.dnn.NMSBoxesBatched(boxes, scores[kept], classes, SCORE, IOU))

    return detect


def analyser(model: str) -> Detect:
    @edge.app
    def objects(camera: edge.Camera) -> edge.DetectionStream:
        return camera.detect(model, score=SCORE)

    ready = edge.Analyser(objects, progress=False)
    return lambda image: len(ready.analyse(image)["output"])


# how to prepare it, and the number of threads that call it
PROGRAMS: dict[str, tuple[Callable[[str], Detect], int]] = {
    "ONNX Runtime, one thread": (lambda model: plain_script(model, 1), 1),
    "ONNX Runtime, default threads": (lambda model: plain_script(model, 0), 1),
    "Analyser": (analyser, 1),
    "Analyser, called from 4 threads": (analyser, 4),
}


def measure(program: str, model: str, image_file: str, count: int) -> tuple[float, float, int]:
    """Returns the CPU time and the wall time per image in ms, and the number of objects."""
    prepare, callers = PROGRAMS[program]
    detect = prepare(model)
    image = cv2.imread(image_file)
    with ThreadPoolExecutor(callers) as threads:
        objects, *_ = threads.map(detect, [image] * WARM_UP_IMAGES)
        cpu_start_s = time.process_time()
        wall_start_s = time.monotonic()
        list(threads.map(detect, [image] * count))
        cpu_s = time.process_time() - cpu_start_s
        wall_s = time.monotonic() - wall_start_s
    return 1000 * cpu_s / count, 1000 * wall_s / count, objects


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("model", type=os.path.abspath)
    parser.add_argument("image")
    parser.add_argument("--images", type=int, default=200)
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()

    samples: dict[str, list[tuple[float, float, int]]] = {name: [] for name in PROGRAMS}
    for _ in range(options.runs):
        for name, runs in samples.items():
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
                run = process.submit(measure, name, options.model, options.image, options.images)
                runs.append(run.result())

    for name, runs in samples.items():
        cpu_ms, wall_ms, objects = map(statistics.median, zip(*runs, strict=True))
        figures = {"cpu_ms": round(cpu_ms, 1), "wall_ms": round(wall_ms, 1), "objects": objects}
        print(json.dumps({"program": name, **figures}))


if __name__ == "__main__":
    main()
