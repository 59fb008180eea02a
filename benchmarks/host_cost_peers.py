"""The plain programs that host_cost.py compares edgesdk with. Each prints one line per frame.

usage: python benchmarks/host_cost_peers.py ROLE ARGUMENT...
"""

from __future__ import annotations

import json
import queue
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import onnxruntime
import zmq

SIDE = 320


class Detector:
    """Runs a YOLOv8 file on one thread, with OpenCV's NMS."""

    def __init__(self, model: str) -> None:
        cv2.setNumThreads(1)
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        self._session = onnxruntime.InferenceSession(model, options, ["CPUExecutionProvider"])

    def __call__(self, tensor: Any) -> list[list[float]]:
        """Returns rows of class, score, x, y, width and height."""
        (predictions,) = self._session.run(None, {"images": tensor})[0]
        scores = predictions[4:].max(axis=0)
        likely = predictions[:, scores >= 0.5]
        scores, classes = scores[scores >= 0.5], likely[4:].argmax(axis=0)
        boxes = np.column_stack([*(likely[:2] - likely[2:4] / 2), *likely[2:4]])
        kept = cv2.dnn.NMSBoxesBatched(boxes, scores, classes, 0.5, 0.45)
        return np.column_stack([classes, scores, boxes])[list(kept)].tolist()


def frames(url: str, *, keyframes: bool = False) -> Iterator[av.VideoFrame]:
    with av.open(url, options={"rtsp_transport": "tcp"}) as container:
        video = container.streams.video[0]
        video.codec_context.thread_count = 1
        for packet in container.demux(video):
            if packet.is_keyframe or not keyframes:
                yield from packet.decode()


def decode_keyframes(url: str) -> None:
    for _ in frames(url, keyframes=True):
        print(flush=True)


def loop(model: str, *urls: str) -> None:
    """One thread per camera decodes and resizes the planes; the main thread detects."""
    images: queue.SimpleQueue[tuple[str, Any]] = queue.SimpleQueue()

    def camera(url: str) -> None:
        for frame in frames(url):
            planes = [
                cv2.resize(np.asarray(plane).reshape(plane.height, -1)[:, : plane.width], (n, n))
                for plane, n in zip(frame.planes, (SIDE, SIDE // 2, SIDE // 2), strict=True)
            ]
            packed = np.concatenate([plane.reshape(-1, SIDE) for plane in planes])
            images.put((url, cv2.cvtColor(packed, cv2.COLOR_YUV2RGB_I420)))

    detect, tensor = Detector(model), np.empty((1, 3, SIDE, SIDE), np.float32)
    for url in urls:
        threading.Thread(target=camera, args=(url,), daemon=True).start()
    while True:
        url, image = images.get()
        for index, channel in enumerate(cv2.split(image)):
            np.multiply(channel, np.float32(1 / 255), out=tensor[0, index])
        print(json.dumps({"camera": url, "detections": detect(tensor)}), flush=True)


def server(model: str, endpoint: str, service_ms: str = "0") -> None:
    """Answers Frigate's ``zmq`` detector, taking at least *service_ms* per inference."""
    detect, socket = Detector(model), zmq.Context().socket(zmq.REP)
    socket.bind(endpoint)
    while True:
        first, *rest = socket.recv_multipart(copy=False)
        header, ends = json.loads(first.bytes), time.monotonic() + float(service_ms) / 1000
        if "shape" not in header:
            socket.send_json({"model_available": True})
            continue
        found = detect(np.frombuffer(rest[0].buffer, header["dtype"]).reshape(header["shape"]))
        if (left := ends - time.monotonic()) > 0:
            time.sleep(left)
        rows = np.zeros((20, 6), np.float32)
        rows[: len(found)] = found
        socket.send(rows)


def client(model: str, dtype: str, per_second: str, *endpoints: str) -> None:
    """Asks each endpoint as one of Frigate's detectors does; 0 per second means without a pause."""
    grain = np.random.default_rng(0).integers(0, 12, (SIDE, SIDE), np.uint8)
    patches = np.random.default_rng(1).integers(170, 240, (3, 16, 16), np.uint8)
    tensor = np.stack([cv2.resize(plane, (SIDE, SIDE)) + grain for plane in patches])[None]
    data = (tensor if dtype == "uint8" else tensor.astype(dtype) / 255).tobytes()
    header = json.dumps({"shape": tensor.shape, "dtype": dtype, "model_type": "yologeneric"})
    period = 1 / float(per_second) if float(per_second) else 0.0

    def ask(endpoint: str) -> None:
        socket: Any = zmq.Context.instance().socket(zmq.REQ)
        name = Path(model).name
        socket.connect(endpoint)
        socket.send_json({"model_request": True, "model_name": name})
        if not json.loads(socket.recv())["model_available"]:
            upload = json.dumps({"model_data": True, "model_name": name}).encode()
            socket.send_multipart([upload, Path(model).read_bytes()])
            socket.recv()
        while True:
            if period:
                time.sleep(period - time.monotonic() % period)
            socket.send_multipart([header.encode(), data], copy=False)
            if np.frombuffer(socket.recv(), np.float32)[1] > 0:
                print(flush=True)

    for endpoint in endpoints:
        threading.Thread(target=ask, args=(endpoint,)).start()


if __name__ == "__main__":
    roles = {role.__name__: role for role in (decode_keyframes, loop, server, client)}
    roles[sys.argv[1]](*sys.argv[2:])
