"""Measures what watch costs a camera's own CPU, with firmware's copying and a mock accelerator.

usage: python benchmarks/firmware_cost.py [--other PYTHON] [--seconds 20]

Mock firmware films five walkers, and then an empty scene, at 1080p and 30 FPS. Each set-up has its
own node, which analyses 5 FPS, and all run in the same seconds:

  two outputs    640x360 frames when they are wanted, beside H.264 at 4 Mbit/s, which is recorded
  recorded ring  every 1080p frame, which the node encodes and records
  ring           every 1080p frame, without recording
  supervision    the same ring and the loop of firmware_peer.py, if trackers is installed

In a set-up "with boxes", the firmware attaches the walkers' true boxes to each frame. Its node has
model = "camera", and its loop detects nothing.

With --other, both rings are also read by the nodes of that Python.

CPU time is that of the node's processes without the mock accelerator, and that of firmware's calls
of the library. Drawing, scaling and encoding stand for the chip's work, and are not counted.
For two outputs, it also counts the recorded frames, and compares each result with the recorded
frame of its time.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import av
import cv2
import firmware_scene as scene
import numpy as np
from host_cost import Program

from edgesdk import Detections
from edgesdk.core.packets import PacketWriter
from edgesdk.core.results import ResultReader
from edgesdk.core.ring import FrameProperties, PixelFormat, RingMissing, RingWriter
from edgesdk.history.store.archive import Archive
from edgesdk.history.video.frames import pixels_of

RATE = 5
SHRINK = 3
FRAME_NS = round(1e9 / scene.FPS)
EMPTY_LOOP_FRAMES = 2 * scene.FPS
SETTLING_S = 6
COMPARED_RESULTS = 20
WITH_BOXES = " with boxes"
CONFIGURATION = """schema = 1
[node]
state = "{name}.state"
[apps.watch]
app = "edgesdk.programs:watch"
params = {{ model = "{card}", fps = {rate}, lines = {{ line = [[0.5, 0], [0.5, 1]] }} }}
[cameras.own]
{camera}
"""


class Reading(NamedTuple):
    node_s: float
    firmware_s: float
    results: int


class Cost(NamedTuple):
    """Holds CPU times per result, and the share of a core that both take together."""

    node_ms: float
    firmware_ms: float
    core_percent: float


class SetUp:
    """One firmware's rings, and the node that reads them."""

    def __init__(self, stack: ExitStack, label: str, python: str, card: Path) -> None:
        self.label = label
        self.name = f"cost{os.getpid()}-{label.replace(' ', '-')}"
        self.results: list[Any] = []
        self.packets_sent = 0
        self._firmware_cpu_s = 0.0
        self._reader: ResultReader | None = None

        self._shrink = 1
        self._packets = None
        camera = f'uri = "ring:{self.name}"\n'
        self._has_boxes = label.endswith(WITH_BOXES)
        if label.startswith("two outputs"):
            self._shrink = SHRINK
            self._packets = stack.enter_context(PacketWriter(self.name, "h264"))
            camera = f'uri = "packets:{self.name}"\nsubstream = "ring:{self.name}"\n'
        if label.startswith(("two outputs", "recorded")):
            camera += f'keep = "1d"\n[history]\npath = "{self.name}.history"'
        slot_bytes = scene.WIDTH * scene.HEIGHT * 3 // 2 // self._shrink**2
        self._ring = stack.enter_context(RingWriter(self.name, slot_bytes=slot_bytes, slots=6))

        config = Path(f"{self.name}.toml")
        model = "camera" if self._has_boxes else card
        config.write_text(
            CONFIGURATION.format(name=self.name, card=model, rate=RATE, camera=camera)
        )
        command = [python, "-m", "edgesdk", "agent", "--config", str(config)]
        if label.startswith("supervision"):
            command = [python, "-m", "firmware_peer", self.name, str(RATE)]

        self._device_cpu_s = np.memmap(f"{self.name}.cpu", np.float64, "w+", shape=1)
        os.environ[scene.CPU_FILE_VARIABLE] = f"{self.name}.cpu"
        self.node = Program(command, Path(f"{self.name}.log"), None, ())
        stack.callback(self.node.stop)

    def publish(self, nv12: Any, packet: bytes | None, capture_ns: int, boxes: Any) -> None:
        """Hands over a frame of the sensor, and collects the results."""
        nv12 = shrunk(nv12, self._shrink)
        width = nv12.shape[1]
        size = width, scene.HEIGHT // self._shrink
        properties = FrameProperties(
            *size, PixelFormat.NV12, width, capture_ns, 0, frame_rate=scene.FPS
        )

        detections = None
        if self._has_boxes:
            scores, label_ids = np.full(len(boxes), 0.9, np.float32), np.zeros(len(boxes), np.int32)
            detections = Detections(
                boxes / self._shrink, scores, label_ids, ("person",) * len(boxes)
            )

        start_s = time.thread_time()
        if self._packets is None or self._ring.is_wanted(capture_ns):
            self._ring.publish(nv12, properties, detections=detections)
        if self._packets is not None and packet is not None:
            self._packets.publish(packet, capture_ns)
            self.packets_sent += 1
        self._firmware_cpu_s += time.thread_time() - start_s

        with suppress(RingMissing):
            self._reader = self._reader or ResultReader(self.name)
            self.results += [result for result in self._reader.take() if result.state == "ok"]

    def memory_mb(self) -> float:
        """Returns the resident memory of the node's processes, without the frames of the ring."""
        maps = [part for process in self.node.family() for part in process.memory_maps()]
        resident = {part.path: part.rss for part in maps if part.path.startswith("/")}
        anonymous = sum(part.pss for part in maps if not part.path.startswith("/"))
        files = sum(size for path, size in resident.items() if not path.startswith("/dev/shm"))
        return (anonymous + files) / 1e6

    def read(self) -> Reading:
        self.node.frames()  # which raises if it has ended
        node_s = self.node.cpu_seconds() - self._device_cpu_s[0]
        return Reading(node_s, self._firmware_cpu_s, len(self.results))


def shrunk(nv12: Any, shrink: int) -> Any:
    if shrink == 1:
        return nv12
    size = scene.WIDTH // shrink, scene.HEIGHT // shrink
    luma = cv2.resize(nv12[: scene.HEIGHT], size, interpolation=cv2.INTER_LINEAR)
    return np.vstack([luma, np.full((size[1] // 2, size[0]), 128, np.uint8)])


class Camera:
    """Films the scene in real time for all *set_ups*."""

    def __init__(self) -> None:
        self.set_ups: list[SetUp] = []
        self._backgrounds = scene.backgrounds()
        self._busy_video = scene.encode(self._backgrounds, scene.LOOP_FRAMES, is_empty=False)
        self._empty_video = scene.encode(self._backgrounds, EMPTY_LOOP_FRAMES, is_empty=True)
        self._number = 0
        self._capture_ns = 0

    def film(self, seconds: float, *, is_empty: bool = False, encodes: bool = True) -> None:
        """Films whole GOPs for at least *seconds*."""
        video = self._empty_video if is_empty else self._busy_video
        self._capture_ns = self._capture_ns or time.monotonic_ns()
        for _ in range(-(-round(seconds * scene.FPS) // EMPTY_LOOP_FRAMES) * EMPTY_LOOP_FRAMES):
            nv12 = scene.draw(self._backgrounds, self._number, is_empty=is_empty)
            packet = video[self._number % len(video)] if encodes else None
            walkers = [] if is_empty else scene.walker_boxes(self._number)
            boxes = np.array(walkers, np.float32).reshape(-1, 4)
            self._number += 1
            self._capture_ns += FRAME_NS
            time.sleep(max(0.0, (self._capture_ns - time.monotonic_ns()) / 1e9))
            for set_up in self.set_ups:
                set_up.publish(nv12, packet, self._capture_ns, boxes)

    def measure(self, seconds: float, *, is_empty: bool) -> list[Cost]:
        self.film(SETTLING_S, is_empty=is_empty)
        start_s = time.monotonic()
        before = [set_up.read() for set_up in self.set_ups]
        self.film(seconds, is_empty=is_empty)
        elapsed_s = time.monotonic() - start_s

        costs = []
        for set_up, earlier in zip(self.set_ups, before, strict=True):
            node_s, firmware_s, results = np.subtract(set_up.read(), earlier)
            per_result_ms = 1000 / max(1, results)
            percent = 100 * (node_s + firmware_s) / elapsed_s
            costs.append(Cost(node_s * per_result_ms, firmware_s * per_result_ms, percent))
        return costs


def recorded_frames(history: Path) -> int:
    frames = 0
    for file in history.rglob("*.mp4"):
        with av.open(str(file)) as video:
            frames += sum(1 for packet in video.demux(video=0) if packet.size)
    return frames


def box_offset_frames(history: Path, result: Any) -> float:
    """Returns how far the boxes of *result* are from the walkers in its recorded frame, in steps
    of one frame. The median of the walkers counts."""
    rows = Archive(history).frame_rows("own", 0, time.time_ns())
    row = rows[np.abs(rows["mono_ns"] - result.capture_mono_ns).argmin()].copy()
    row["width"] = scene.WIDTH
    row["height"] = scene.HEIGHT
    walkers = scene.bright_boxes(pixels_of(history / "own", row)[..., 1])
    walker_centres = walkers[:, :2] + walkers[:, 2:] / 2

    boxes = result.detections.boxes * SHRINK
    distances = []
    for centre in (boxes[:, :2] + boxes[:, 2:]) / 2:
        nearest = np.linalg.norm(walker_centres - centre, axis=1).argmin()
        distances.append(abs(walker_centres[nearest, 0] - centre[0]))
    return float(np.median(distances)) / scene.STEP_PIXELS


def run(stack: ExitStack, folder: Path, other: str | None, seconds: float) -> None:
    card = scene.install_accelerator(folder)
    camera = Camera()
    pair = SetUp(stack, "two outputs", sys.executable, card)
    camera.set_ups.append(pair)
    for label in "recorded ring", "ring":
        camera.set_ups.append(SetUp(stack, label, sys.executable, card))
        if other:
            camera.set_ups.append(SetUp(stack, f"{label} of other", other, card))
    labels = ["two outputs" + WITH_BOXES, "ring" + WITH_BOXES]
    if find_spec("trackers"):
        labels += ["supervision", "supervision" + WITH_BOXES]
    camera.set_ups += [SetUp(stack, label, sys.executable, card) for label in labels]
    while min(set_up.read().results for set_up in camera.set_ups) < RATE:
        camera.film(1, encodes=False)

    first_result = len(pair.results) + RATE
    busy = camera.measure(seconds, is_empty=False)
    results = pair.results[first_result:]
    empty = camera.measure(seconds, is_empty=True)
    camera.film(1, is_empty=True, encodes=False)
    memories_mb = [set_up.memory_mb() for set_up in camera.set_ups]
    pair.node.stop()

    print(f"{'':24}{'node, ms':>10}{'firmware, ms':>14}{'empty, % of a core':>20}{'MB':>6}")
    rows = zip(camera.set_ups, busy, empty, memories_mb, strict=True)
    for set_up, cost, empty_cost, memory_mb in rows:
        figures = f"{cost.node_ms:10.2f}{cost.firmware_ms:14.1f}{empty_cost.core_percent:20.2f}"
        print(f"{set_up.label:24}{figures}{memory_mb:6.0f}")

    history = Path(f"{pair.name}.history")
    print(f"recorded frames: {recorded_frames(history)} of {pair.packets_sent}")
    compared = results[:: max(1, len(results) // COMPARED_RESULTS)]
    offsets = [box_offset_frames(history, result) for result in compared]
    print(f"boxes against the recording: at most {max(offsets):.2f} frames, of {len(offsets)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--other", type=os.path.abspath)
    parser.add_argument("--seconds", type=float, default=20)
    arguments = parser.parse_args()

    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        os.environ["PYTHONPATH"] = os.pathsep.join([folder, str(Path(__file__).resolve().parent)])
        os.environ["EDGESDK_BACKENDS"] = "mock"
        for kind in ("CACHE", "STATE", "DATA", "CONFIG"):
            os.environ[f"XDG_{kind}_HOME"] = f"{folder}/{kind.lower()}"
        os.chdir(folder)
        run(stack, Path(folder), arguments.other, arguments.seconds)


if __name__ == "__main__":
    main()
