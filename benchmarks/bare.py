"""The loops one writes without edgesdk: decode, resize, infer. The references of pipeline.py.

One process, OpenVINO with a given thread count: frames one after another, as a script on the
runtime's own examples would do it, or pipelined, as a careful author would.
"""

from __future__ import annotations

import queue
import threading
import time
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np


class SsdliteLoop:
    """The person detector of the demo on every frame of a video.

    Not thread-safe. *run* returns (frames, seconds, detections per frame) after *warm_up* frames
    that are not counted.
    """

    def __init__(self, model: Path, threads: int) -> None:
        compiled = compile_ssdlite(model, threads, "LATENCY")
        self.request = compiled.create_infer_request()

    def run(self, video: Path, frames: int, warm_up: int = 20) -> tuple[int, float, list[int]]:
        found: list[int] = []
        began = time.perf_counter()
        for number, image in enumerate(looped(video, frames + warm_up)):
            if number == warm_up:
                began = time.perf_counter()
            found.append(len(self.detect(image)))
        return len(found) - warm_up, time.perf_counter() - began, found[warm_up:]

    def detect(self, image: np.ndarray, score: float = 0.5) -> np.ndarray:
        """Rows ``x1, y1, x2, y2, score, label id`` in pixels of *image* (RGB)."""
        self.request.infer({0: cv2.resize(image, (300, 300))[None]})
        return detections(self.request, image.shape, score)


class PipelinedLoop:
    """The same with a thread that decodes, and two inferences at once: see SsdliteLoop.run."""

    def __init__(self, model: Path, threads: int) -> None:
        import openvino

        compiled = compile_ssdlite(model, threads, "THROUGHPUT", NUM_STREAMS=2)
        self.requests = openvino.AsyncInferQueue(compiled, 2)

    def run(self, video: Path, frames: int, warm_up: int = 20) -> tuple[int, float, list[int]]:
        decoded: queue.Queue[Any] = queue.Queue(4)
        found = [0] * (frames + warm_up)

        def decode() -> None:
            for image in looped(video, frames + warm_up):
                decoded.put((cv2.resize(image, (300, 300))[None], image.shape))

        def finish(request: Any, said: tuple[int, tuple[int, ...]]) -> None:
            number, shape = said
            found[number] = len(detections(request, shape))

        self.requests.set_callback(finish)
        threading.Thread(target=decode, daemon=True).start()
        began = time.perf_counter()
        for number in range(frames + warm_up):
            image, shape = decoded.get()
            if number == warm_up:
                began = time.perf_counter()
            self.requests.start_async({0: image}, (number, shape))
        self.requests.wait_all()
        return frames, time.perf_counter() - began, found[warm_up:]


def compile_ssdlite(model: Path, threads: int, hint: str, **settings: int) -> Any:
    import openvino
    from edgesdk.backends.openvino_file import skip_needless_resizing

    core = openvino.Core()
    network = core.read_model(model)
    network.reshape({network.input(0).any_name: [1, 300, 300, 3]})
    # The node removes this loop from the graph, so the comparison must too.
    skip_needless_resizing(network, core)
    settings |= {"INFERENCE_NUM_THREADS": threads}
    return core.compile_model(network, "CPU", {"PERFORMANCE_HINT": hint, **settings})


def detections(request: Any, shape: tuple[int, ...], score: float = 0.5) -> np.ndarray:
    """Rows ``x1, y1, x2, y2, score, label id`` in pixels of an image of *shape*."""
    height, width = shape[:2]
    scores = request.get_tensor("detection_scores:0").data[0]
    keep = scores >= score
    boxes = request.get_tensor("detection_boxes:0").data[0][keep][:, [1, 0, 3, 2]]
    labels = request.get_tensor("detection_classes:0").data[0][keep]
    boxes = boxes * np.array([width, height, width, height], np.float32)
    return np.column_stack([boxes, scores[keep], labels])


def looped(video: Path, frames: int):  # type: ignore[no-untyped-def]
    """RGB frames of *video*, from the start again where it ends, *frames* in all."""
    count = 0
    while count < frames:
        with av.open(str(video)) as container:
            stream = container.streams.video[0]
            stream.codec_context.thread_type = "AUTO"
            for frame in container.decode(stream):
                yield frame.to_ndarray(format="rgb24")
                count += 1
                if count == frames:
                    return
