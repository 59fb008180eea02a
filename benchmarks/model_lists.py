"""Measures boards that count with a peer's better detector, and what they lose without that peer.

usage: python benchmarks/model_lists.py VIDEO [SCENE ...] [--seconds 60] [--height 360]

single: one board with its own model alone, for its memory.
steady: one board with a list, whose better model only the peer has.
killed, frozen, weak: as steady, but the peer is killed, stopped or limited to 1 Mbit/s.
shared: four boards with the weights 1, 1, 2 and 2, and a peer with the capacity for two.

Real agents run watch in network namespaces, and their emulated accelerators take 100 ms per image.
A bright box crosses a dim frame of VIDEO every 4 s. It needs root, iproute2 and an idle machine.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from typing import Any

import av
import numpy as np
import tomlkit
from onnx.helper import make_node
from radio_cell import remove_ring

from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.requests import request
from edgesdk.core.ring import FrameProperties, PixelFormat, RingFull, RingWriter
from edgesdk.errors import EdgeError
from edgesdk.models.registry import ModelRegistry
from edgesdk.testing.lan import Lan, lan_possible
from edgesdk.testing.models import onnx_file

SCENES = "single", "steady", "killed", "frozen", "weak", "shared"
SHARED_WEIGHTS = 1, 1, 2, 2
INPUT_SIDES = {"better": 640, "cheap": 416}
SERVICE_TIME = "100ms"
PEER = 0
PORT = 7440
FPS = 5
PASS_FRAMES = 20  # the box is in view for the first 16
DEADLINE_S = 2
SETTLE_S = 12
TIMEOUT_S = 120

Record = dict[str, Any]


def add_detector(cache: Path, name: str) -> None:
    """Registers a model that reports the box around all bright pixels as a person."""
    side = INPUT_SIDES[name]
    nodes = [make_node("Gather", ["image", "green"], ["plane"], axis=1)]
    for axis, reduced in (("x", 2), ("y", 3)):
        nodes += [
            make_node("ReduceMax", ["plane"], [f"{axis}_max"], axes=[reduced], keepdims=0),
            make_node("Greater", [f"{axis}_max", "level"], [f"{axis}_is_lit"]),
            make_node("Cast", [f"{axis}_is_lit"], [f"{axis}_lit"], to=1),
            make_node("MatMul", [f"{axis}_lit", "ones"], [f"{axis}_count"]),
            make_node("MatMul", [f"{axis}_lit", "centres"], [f"{axis}_sum"]),
            make_node("Max", [f"{axis}_count", "sure"], [f"{axis}_side"]),
            make_node("Div", [f"{axis}_sum", f"{axis}_side"], [axis]),
        ]
    nodes += [
        make_node("Min", ["x_count", "sure"], ["score"]),
        make_node("Concat", ["x", "y", "x_side", "y_side", "score", "score"], ["rows"], axis=2),
    ]
    constants = {
        "green": np.array([1]),
        "level": np.array(200, np.float32),
        "sure": np.array(0.95, np.float32),
        "ones": np.ones((side, 1), np.float32),
        "centres": np.arange(side, dtype=np.float32)[:, None] + 0.5,
    }
    shape = [1, 3, side, side]
    tensors = {"image": ("float32", shape)}, {"rows": ("float32", [1, 1, 6])}
    card = {
        "schema": 1,
        "name": name,
        "task": "detect",
        "labels": ["person"],
        "variants": [{"file": "model.onnx", "backend": "onnxruntime"}],
        "inputs": [{"name": "image", "shape": shape, "resize": "letterbox"}],
        "decode": {"kind": "yolox", "decoded": True},
    }

    cache.mkdir()
    (cache / "model.onnx").write_bytes(onnx_file(nodes, *tensors, constants))
    (cache / "card.json").write_text(json.dumps(card))
    ModelRegistry(cache).add(cache / "card.json")


def draw_pass(video: Path, height: int) -> list[Any]:
    """Returns the I420 frames of one crossing."""
    width = height * 16 // 9
    with av.open(str(video)) as container:
        first_frame = next(container.decode(video=0))
    background = first_frame.to_ndarray(format="yuv420p", width=width, height=height)
    background[:height] //= 2

    frames = [background.copy() for _ in range(PASS_FRAMES)]
    for number, frame in enumerate(frames):
        left = number * width // 16
        frame[height // 4 : 3 * height // 4, left : left + width // 8] = 235
    return frames


def wait_for(condition: Callable[[], object], subject: str) -> float:
    """Returns the seconds until *condition* held."""
    start_s = time.monotonic()
    while not condition():
        if time.monotonic() - start_s > TIMEOUT_S:
            raise SystemExit(f"{subject} did not happen within {TIMEOUT_S} s")
        time.sleep(0.2)
    return time.monotonic() - start_s


class Site:
    """Runs a peer and a board for each of *weights* until *stack* closes, and feeds the cameras."""

    def __init__(
        self, models: list[str], weights: Sequence[int], frames: list[Any], stack: ExitStack
    ) -> None:
        self.boards = range(1, len(weights) + 1)
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.lan = stack.enter_context(Lan(len(weights) + 1))
        self.agents: dict[int, subprocess.Popen[bytes]] = {}
        self.published = 0
        self._stack = stack
        self._authority = Authority.create(self.folder / "site")
        self._configure(PEER, "better", {})

        rings = []
        for board, weight in zip(self.boards, weights, strict=True):
            ring = f"lists-{os.getpid()}-{board}"
            stack.callback(remove_ring, ring)
            rings.append(stack.enter_context(RingWriter(ring, slot_bytes=frames[0].nbytes)))
            params = {"model": models, "lines": {"gate": [[0.5, 0], [0.5, 1]]}}
            app = {"app": "edgesdk.programs:watch", "weight": weight, "params": params}
            tables = {"cameras": {f"camera{board}": {"uri": f"ring:{ring}"}}, "apps": {"app": app}}
            self._configure(board, "cheap", tables)

        stop = threading.Event()
        camera = threading.Thread(target=self._publish, args=(rings, frames, stop))
        camera.start()
        stack.callback(camera.join)
        stack.callback(stop.set)
        for node in (PEER, *self.boards):
            self.start(node)

    def start(self, node: int) -> None:
        arguments = [sys.executable, "-m", "edgesdk.cli.entry", "agent", "--config", f"{node}.toml"]
        process = subprocess.Popen(
            self.lan.inside(node + 1, arguments),
            cwd=self.folder,
            env={**os.environ, "EDGESDK_BACKENDS": "onnxruntime"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
        )
        self.agents[node] = self._stack.enter_context(process)
        self._stack.callback(process.send_signal, signal.SIGCONT)
        self._stack.callback(process.terminate)

    def status(self, node: int) -> Record:
        operator = Credentials.load(self._authority.operator_bundle)
        with suppress(EdgeError):
            address = self.lan.address(node + 1), PORT
            return dict(self.lan.call(lambda: request(operator, address, "status")))
        return {}

    def records(self, board: int) -> list[Record]:
        file = self.folder / f"{board}.jsonl"
        whole_lines = file.read_text().split("\n")[:-1] if file.exists() else []
        return list(map(json.loads, whole_lines))

    def all_use_best(self) -> bool:
        """Returns whether each board has used its first model in its last second of results."""
        recent = (self.records(board)[-FPS:] for board in self.boards)
        return all(any(map(has_best_model, records)) for records in recent)

    def _configure(self, node: int, model: str, tables: Record) -> None:
        add_detector(self.folder / f"cache{node}", model)
        config = {
            "node": {"state": f"state{node}", "cache": f"cache{node}"},
            "results": {"out": f"{node}.jsonl"},
            "emulated": {"name": model, "models": {model: {"base": SERVICE_TIME, "overlap": 0.0}}},
            "cluster": {
                "bundle": str(self._authority.add(f"node{node}").bundle),
                "listen": f"{self.lan.address(node + 1)}:{PORT}",
                "seeds": [f"{self.lan.address(other + 1)}:{PORT}" for other in range(node)],
                "discovery": False,
            },
        }
        (self.folder / f"{node}.toml").write_text(tomlkit.dumps(config | tables))

    def _publish(self, rings: list[RingWriter], frames: list[Any], stop: threading.Event) -> None:
        rows, width = frames[0].shape
        start_ns = time.monotonic_ns()
        for number in count():
            capture_ns = start_ns + number * 10**9 // FPS
            if stop.wait(max(0, capture_ns - time.monotonic_ns()) / 1e9):
                return
            times_ns = capture_ns, time.time_ns()
            properties = FrameProperties(width, rows * 2 // 3, PixelFormat.I420, width, *times_ns)
            for ring in rings:
                with suppress(RingFull):
                    ring.publish(frames[number % PASS_FRAMES], properties)
            self.published = number + 1


def has_best_model(record: Record) -> bool:
    return bool(record["state"] == "ok" and record["rung"] == 0)


def describe(site: Site, board: int, sequences: range) -> str:
    records = [record for record in site.records(board) if record["sequence"] in sequences]
    timely_share = sum(record["state"] == "ok" for record in records) / len(sequences)
    best_share = sum(map(has_best_model, records)) / len(sequences)
    outputs = [record["outputs"] for record in records if record["outputs"]]
    crossings = sum(len(output["gate"]["crossings"]) for output in outputs)
    memory_mb = site.status(board)["machine"]["memory"] / 1e6
    return (
        f"board {board}: in time {timely_share:.3f}, first model {best_share:.3f}, crossings "
        f"{crossings} of {len(sequences) // PASS_FRAMES}, {memory_mb:.0f} MB"
    )


def measure(scene: str, site: Site, seconds: int) -> None:
    peer = site.agents[PEER]
    faults: dict[str, tuple[Callable[[], None], Callable[[], None]]] = {
        "killed": (peer.kill, lambda: site.start(PEER)),
        "frozen": (
            lambda: peer.send_signal(signal.SIGSTOP),
            lambda: peer.send_signal(signal.SIGCONT),
        ),
        "weak": (lambda: site.lan.limit(PEER + 1, 1), lambda: site.lan.limit(PEER + 1, 1000)),
    }
    wait_for(site.all_use_best, "the first model's use")
    first = (site.published + SETTLE_S * FPS) // PASS_FRAMES * PASS_FRAMES
    sequences = range(first, first + seconds * FPS // PASS_FRAMES * PASS_FRAMES)

    wait_for(lambda: site.published >= first + PASS_FRAMES // 3, "the box's approach to the line")
    if scene in faults:
        faults[scene][0]()
    loads = []
    while site.published < sequences.stop + DEADLINE_S * FPS:
        time.sleep(1)
        if scene not in faults:
            loads.append(site.status(PEER)["load"]["utilisation"])

    for board in site.boards:
        print(f"{scene:8}{describe(site, board, sequences)}", flush=True)
    if scene in faults:
        faults[scene][1]()
        wait_for(lambda: "better" in site.status(PEER).get("residents", ()), "the peer's return")
        return_s = wait_for(site.all_use_best, "the first model's return")
        print(f"{scene:8}the first model is in use {return_s:.1f} s after it is loaded", flush=True)
    else:
        print(f"{scene:8}the peer is {np.mean(loads):.0%} busy", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("video", type=Path)
    parser.add_argument("scenes", nargs="*", metavar="SCENE")
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--height", type=int, default=360, choices=(360, 720, 1080))
    arguments = parser.parse_args()
    for scene in set(arguments.scenes).difference(SCENES):
        parser.error(f"there is no scene {scene!r}; choose from {', '.join(SCENES)}")
    if not arguments.video.is_file():
        parser.error(f"{arguments.video} is not a file; check the path")
    if not lan_possible():
        parser.error("network namespaces are not available; run it as root, with iproute2")

    frames = draw_pass(arguments.video, arguments.height)
    for scene in arguments.scenes or SCENES:
        models = ["cheap"] if scene == "single" else ["better", "cheap"]
        weights = SHARED_WEIGHTS if scene == "shared" else (1,)
        with ExitStack() as stack:
            measure(scene, Site(models, weights, frames, stack), arguments.seconds)


if __name__ == "__main__":
    main()
