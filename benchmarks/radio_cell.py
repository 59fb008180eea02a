"""Measures cameras that offload over one shared link, beside the simulator's prediction.

usage: python benchmarks/radio_cell.py VIDEO [CELL ...] [--seconds 20] [--fetch MB] [--simulate]
                                       [--baselines]

A CELL is SCENE:MBIT:DEADLINE_MS, such as turns:4:2000. With two rates, as in turns:12~3:1000, the
link changes between them every 3 s. Both scenes have the capacity for every frame:

turns: four boards need 100 ms per frame. Each has 25 FPS for 5 s in turn, and otherwise 1 FPS.
helper: four boards need 200 ms and have 10 FPS. A fifth node needs 25 ms and has no camera.

Real agents with emulated accelerators run in network namespaces, and read VIDEO at 640x360 from
frame rings. It needs root, iproute2 and an idle machine, except with --simulate.
--baselines also runs each cell with a fixed JPEG quality, and with nodes that have no peers.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Any

import av
import numpy as np
import tomlkit
from onnx.helper import make_node

from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.requests import request
from edgesdk.core.ring import FrameProperties, PixelFormat, RingFull, RingWriter
from edgesdk.models.registry import ModelRegistry
from edgesdk.sim.balancer_policy import BalancerPolicy
from edgesdk.sim.report import figures
from edgesdk.sim.simulation import Simulation
from edgesdk.sim.workload import GroupArrival, case, draw, service_times
from edgesdk.testing.lan import Lan, lan_possible
from edgesdk.testing.models import onnx_file

CELLS = ("turns:12:2000", "turns:4:2000", "turns:12~3:1000", "helper:4:1000", "helper:2:1000")
BASELINES: dict[str, dict[str, Any]] = {"fixed": {"min_jpeg_quality": 95}, "alone": {"seeds": []}}
CAMERAS = 4
DEVICE_MS = {"turns": [100] * CAMERAS, "helper": [200] * CAMERAS + [25]}
WIDTH = 640
HEIGHT = 360
PORT = 7440
SETTLE_S = 10
TURN_S = 5
RATE_PERIOD_S = 3
CAMERA_OFFSET_S = 0.013
START_TIMEOUT_S = 120
SIMULATED_FRAME_BYTES = 50_000  # a frame of vtest.avi at full quality, with the packets' headers

APPLICATION = """
import edgesdk as edge

@edge.app(deadline="{deadline_ms}ms")
def app(camera):
    return camera.classify("corner")
"""
FETCH = """
import sys, threading, time
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from edgesdk.cluster.models.sync import ModelSync
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.requests import BulkClient
from edgesdk.models.registry import ModelRegistry

bundle, host, port, digest = sys.argv[1:]
connect = partial(BulkClient, Credentials.load(bundle))
sync = ModelSync(ModelRegistry(Path(bundle).with_name("fetched")), None, connect)
sys.stdin.readline()
start_s = time.monotonic()
sync.fetch(digest, [SimpleNamespace(node_id="node0", address=(host, int(port)))])
print(f"the model has arrived after {time.monotonic() - start_s:.0f} s")
"""


@dataclass(frozen=True)
class Cell:
    name: str
    scene: str
    rates_mbit: tuple[float, ...]
    deadline_ms: int
    baseline: str = ""

    def rate_at(self, time_s: float) -> float:
        return self.rates_mbit[int(time_s / RATE_PERIOD_S) % len(self.rates_mbit)]

    def captures(self, duration_s: int) -> list[tuple[float, int]]:
        """Returns the time in seconds and the camera of each frame, in order."""
        captures = []
        for second in range(duration_s):
            for camera in range(CAMERAS):
                fps = 10
                if self.scene == "turns":
                    fps = 25 if second // TURN_S % CAMERAS == camera else 1
                start_s = second + camera * CAMERA_OFFSET_S
                captures += [(start_s + frame / fps, camera) for frame in range(fps)]
        return sorted(captures)


def parse_cell(text: str) -> Cell:
    match = re.fullmatch(r"(turns|helper):([\d.]+(?:~[\d.]+)?):(\d+)", text)
    if match is None:
        raise argparse.ArgumentTypeError(f"{text!r} is no cell; write one like {CELLS[0]}")
    return Cell(text, match[1], tuple(map(float, match[2].split("~"))), int(match[3]))


def describe(goodput: float, worst: float, latency_ms: float, qualities: Counter[int]) -> str:
    shares = [
        f"{quality}: {count / qualities.total():.0%}"
        for quality, count in sorted(qualities.items(), reverse=True)
    ]
    return (
        f"goodput {goodput:.3f}, worst camera {worst:.2f}, median latency {latency_ms:.0f} ms, "
        f"JPEG quality {', '.join(shares)}"
    )


def simulate(cell: Cell, seconds: int) -> str:
    devices_ms = DEVICE_MS[cell.scene]
    duration_s = SETTLE_S + seconds
    parameters = case(
        "site", nodes=len(devices_ms), senders=CAMERAS, cameras=1, device_ms=devices_ms[0],
        deadline_ms=cell.deadline_ms, frame_bytes=SIMULATED_FRAME_BYTES, behind_data=True,
        radio_mbps=1, warm_up_s=SETTLE_S, duration_s=duration_s,
    )  # fmt: skip
    workload = draw(parameters)
    workload.nodes[CAMERAS:] = [replace(helper, kind=1) for helper in workload.nodes[CAMERAS:]]
    workload.service.costs[1] = service_times(case("site", device_ms=devices_ms[-1]), 1).costs[1]
    workload.arrivals.clear()
    for time_s, camera in cell.captures(duration_s):
        time_ns = round(time_s * 1e9)
        arrival = GroupArrival.of_frames((time_ns,), at_ns=time_ns, node=camera, app=0, model=0)
        workload.arrivals.append(arrival)

    simulation = Simulation(workload, BalancerPolicy)
    policy: Any = simulation.policy

    def set_rate(time_s: int) -> None:
        # A frame crosses the simulator's cell twice, to the access point and from it.
        simulation.network.out[0].ns_per_byte = 8000 / (2 * cell.rate_at(time_s))

    set_rate(0)
    for time_s in range(0, duration_s, RATE_PERIOD_S):
        simulation.engine.call_at(time_s * 10**9, set_rate, time_s)
    simulation.engine.call_at(SETTLE_S * 10**9, policy.qualities.clear)
    simulation.run()

    outcome = figures("balancer", simulation)
    return describe(outcome.goodput, outcome.p10_camera, outcome.latency_p50_ms, policy.qualities)


def add_model(registry: ModelRegistry, folder: Path, name: str, padding_mb: int = 0) -> str:
    """Adds a model with a detector's input that costs the host little. Returns its digest."""
    shape = [1, 3, 416, 416]
    nodes = [
        make_node("Slice", ["image", "start", "end"], ["corner"]),
        make_node("Flatten", ["corner"], ["scores"]),
    ]
    constants = {
        "start": np.zeros(4, np.int64),
        "end": np.array([1, 3, 1, 1]),
        "padding": np.zeros(1 + padding_mb * 10**6, np.uint8),
    }
    tensors = {"image": ("float32", shape)}, {"scores": ("float32", [1, 3])}
    (folder / f"{name}.onnx").write_bytes(onnx_file(nodes, *tensors, constants))

    card = {
        "schema": 1,
        "name": name,
        "task": "classify",
        "labels": ["red", "green", "blue"],
        "variants": [{"file": f"{name}.onnx", "backend": "onnxruntime"}],
        "inputs": [{"name": "image", "shape": shape, "resize": "letterbox", "scale": 255}],
    }
    (folder / f"{name}.json").write_text(json.dumps(card))
    return registry.add(folder / f"{name}.json").digest


class Site:
    """Runs the agents of *cell* until *stack* closes, and feeds their cameras with *frames*."""

    def __init__(self, cell: Cell, frames: list[Any], stack: ExitStack) -> None:
        self._cell = cell
        self._frames = frames
        self._stack = stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._authority = Authority.create(self._folder / "site")
        self._registry = ModelRegistry(self._folder / "cache")
        add_model(self._registry, self._folder, "corner")
        (self._folder / "app.py").write_text(APPLICATION.format(deadline_ms=cell.deadline_ms))

        self.lan = stack.enter_context(Lan(len(DEVICE_MS[cell.scene])))
        self.lan.share(cell.rate_at(0))
        self._rings: list[RingWriter] = []
        for node, device_ms in enumerate(DEVICE_MS[cell.scene]):
            self._start_agent(node, device_ms)

    def wait_for_results(self) -> None:
        for _ in range(START_TIMEOUT_S):
            for camera in range(CAMERAS):
                self.publish(camera, 0)
            time.sleep(1)  # the cameras run at 1 FPS while the agents start
            if all(map(self.records, range(CAMERAS))):
                return
        raise SystemExit(f"the agents gave no results:\n{(self._folder / 'log').read_text()}")

    def publish(self, camera: int, time_s: float) -> None:
        frame = self._frames[round(10 * time_s + 40 * camera) % len(self._frames)]
        times_ns = time.monotonic_ns(), time.time_ns()
        properties = FrameProperties(WIDTH, HEIGHT, PixelFormat.I420, WIDTH, *times_ns)
        with suppress(RingFull):
            self._rings[camera].publish(frame, properties)

    def records(self, camera: int) -> list[dict[str, Any]]:
        file = self._folder / f"{camera}.jsonl"
        whole_lines = file.read_text().split("\n")[:-1] if file.exists() else []
        return list(map(json.loads, whole_lines))

    def failures(self) -> tuple[Counter[str], int]:
        """Returns the groups that were sent in vain, by reason, and the number of all sent."""
        operator = Credentials.load(self._authority.operator_bundle)
        failures: Counter[str] = Counter()
        sent = 0
        for node in range(CAMERAS):
            address = self.lan.address(node + 1), PORT
            status = self.lan.call(lambda address=address: request(operator, address, "status"))
            for link in status["links"]:
                failures.update(link["failures"])
                sent += link["sent"]
        return failures, sent

    def prepare_fetch(self, megabytes: int) -> subprocess.Popen[bytes]:
        """Returns a process that fetches a model from the first node once its input closes."""
        digest = add_model(self._registry, self._folder, "large", megabytes)
        bundle = self._authority.add("fetcher").bundle
        arguments = [str(bundle), self.lan.address(1), str(PORT), digest]
        return self._start(self.lan.hosts - 1, ["-c", FETCH, *arguments], stdin=subprocess.PIPE)

    def _start_agent(self, node: int, device_ms: int) -> None:
        timing = {"base": f"{device_ms}ms", "overlap": 0.0}
        config: dict[str, Any] = {
            "node": {"state": f"state{node}", "cache": "cache"},
            "results": {"out": f"{node}.jsonl"},
            "apps": {"app": {"app": "app.py:app"}},
            "emulated": {"name": "board", "models": {"corner": timing}},
            "cluster": {
                "bundle": str(self._authority.add(f"node{node}").bundle),
                "listen": f"{self.lan.address(node + 1)}:{PORT}",
                "seeds": [f"{self.lan.address(other + 1)}:{PORT}" for other in range(node)],
                "discovery": False,
                **BASELINES.get(self._cell.baseline, {}),
            },
        }
        if node < CAMERAS:
            ring = f"radio-{os.getpid()}-{node}"
            writer = RingWriter(ring, slot_bytes=self._frames[0].nbytes, slots=32)
            self._stack.callback(remove_ring, ring)
            self._rings.append(self._stack.enter_context(writer))
            config["cameras"] = {f"camera{node}": {"uri": f"ring:{ring}"}}

        file = self._folder / f"{node}.toml"
        file.write_text(tomlkit.dumps(config))
        arguments = ["-m", "edgesdk.cli.entry", "agent", "--config", str(file)]
        with (self._folder / "log").open("ab") as log:
            self._start(node, arguments, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def _start(self, node: int, arguments: list[str], **streams: Any) -> subprocess.Popen[bytes]:
        command = self.lan.inside(node + 1, [sys.executable, *arguments])
        environment = {**os.environ, "EDGESDK_BACKENDS": "onnxruntime"}
        process = subprocess.Popen(command, cwd=self._folder, env=environment, **streams)
        self._stack.enter_context(process)
        self._stack.callback(process.terminate)
        return process


def remove_ring(name: str) -> None:
    for file in Path("/dev/shm").glob(f"*{name}"):
        file.unlink()


def play(site: Site, cell: Cell, captures: list[tuple[float, int]], start_s: float) -> None:
    """Publishes each of *captures* at its time after *start_s*, and sets the link's rate."""
    rate_mbit = None
    for time_s, camera in captures:
        time.sleep(max(0, start_s + time_s - time.monotonic()))
        site.publish(camera, time_s)
        if rate_mbit != cell.rate_at(time_s):
            rate_mbit = cell.rate_at(time_s)
            site.lan.share(rate_mbit)


def summarize(records: list[dict[str, Any]], published: Counter[int]) -> str:
    """Describes the *records* of the frames that were *published*, which are counted by camera."""
    timely = [record for record in records if record["state"] == "ok"]
    by_camera = Counter(record["camera"] for record in timely)
    worst = min(by_camera[f"camera{camera}"] / count for camera, count in published.items())
    latency_ms = statistics.median(record["timings_ns"]["total"] for record in timely) / 1e6

    qualities: Counter[int] = Counter()
    for record in timely:
        qualities.update(map(int, re.findall(r"jpeg-(\d+)", json.dumps(record["provenance"]))))
    return describe(len(timely) / published.total(), worst, latency_ms, qualities)


def measure(cell: Cell, frames: list[Any], seconds: int, fetch_mb: int) -> str:
    settling = cell.captures(SETTLE_S)
    measured = cell.captures(SETTLE_S + seconds)[len(settling) :]
    with ExitStack() as stack:
        site = Site(cell, frames, stack)
        fetcher = site.prepare_fetch(fetch_mb) if fetch_mb else None
        site.wait_for_results()
        start_s = time.monotonic()
        play(site, cell, settling, start_s)

        if fetcher is not None and fetcher.stdin is not None:
            fetcher.stdin.close()
        begin_ns = time.time_ns()
        bytes_before = site.lan.shared_bytes()
        play(site, cell, measured, start_s)
        mbit = (site.lan.shared_bytes() - bytes_before) * 8 / seconds / 1e6
        if fetcher is not None and fetcher.poll() is None:
            print("the model has not arrived; raise --seconds")

        time.sleep(cell.deadline_ms / 1000 + 1)  # a later result would not count
        failures, sent = site.failures()
        records = []
        for camera in range(CAMERAS):
            records += site.records(camera)

    records = [record for record in records if record["captured"]["utc_ns"] >= begin_ns]
    summary = summarize(records, Counter(camera for _, camera in measured))
    return f"{summary}; {mbit:.1f} Mbit/s; of {sent} groups failed: {dict(failures) or 'none'}"


def read_frames(video: Path) -> list[Any]:
    with av.open(str(video)) as container:
        frames = islice(container.decode(video=0), 200)
        size = {"width": WIDTH, "height": HEIGHT, "interpolation": "AREA"}
        return [frame.to_ndarray(format="yuv420p", **size) for frame in frames]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("video", type=Path)
    parser.add_argument("cells", nargs="*", type=parse_cell, metavar="CELL")
    parser.add_argument("--seconds", type=int, default=20)
    parser.add_argument("--fetch", type=int, default=0, metavar="MB", help="also fetch a model")
    parser.add_argument("--simulate", action="store_true", help="run only the simulator")
    parser.add_argument("--baselines", action="store_true")
    arguments = parser.parse_args()
    if not arguments.video.is_file():
        parser.error(f"{arguments.video} is not a file; check the path")
    if not arguments.simulate and not lan_possible():
        parser.error("network namespaces are not available; run it as root, with iproute2")

    frames = [] if arguments.simulate else read_frames(arguments.video)
    for cell in arguments.cells or map(parse_cell, CELLS):
        print(f"{cell.name:16} simulated: {simulate(cell, arguments.seconds)}", flush=True)
        if arguments.simulate:
            continue
        for baseline in ("", *BASELINES) if arguments.baselines else ("",):
            variant = replace(cell, baseline=baseline)
            outcome = measure(variant, frames, arguments.seconds, arguments.fetch)
            print(f"{cell.name:16} {baseline or 'real':>9}: {outcome}", flush=True)


if __name__ == "__main__":
    main()
