"""How much of its capacity each further node adds, with real agents on one host.

usage: python benchmarks/speedup.py real MODEL VIDEO [--loads 1.5,2.5] [--rounds 3]
       python benchmarks/speedup.py scale
       python benchmarks/speedup.py grid [CELL ...]

real: nothing is emulated. Two nodes have one core each and run the detector MODEL (a file for
    ``edgesdk models add``) on eight live cameras. A cluster with an idle peer is compared with one
    node, and with the cameras split by hand. A load is a multiple of one node's capacity.
scale: 2 to 8 nodes with emulated devices, of which one has all cameras.
grid: emulated devices, beside the simulator's prediction. A CELL is
    NODES,DEVICE_MS,OVERLAP,DEADLINE_MS,LOAD, with the load as a share of the cluster's capacity.

All parts need an idle machine.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import statistics
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from fractions import Fraction
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import av
from host_cost import EDGESDK, Bench, Program
from onnx.helper import make_node
from serve import wait

from edgesdk.sim.report import run_balancer
from edgesdk.sim.workload import case, draw
from edgesdk.testing.models import onnx_file

CAMERAS = 8
GRID = (
    "2,8,0,300,0.9", "2,8,0,1000,1.3", "2,8,0,3000,0.9", "2,8,0.5,1000,0.9",
    "2,25,0,300,0.9", "2,25,0,300,1.3", "2,25,0,3000,1.3", "2,25,0.5,1000,0.9",
    "2,25,0.5,300,1.3", "2,150,0,300,0.9", "2,150,0,1000,1.3", "2,150,0.5,3000,0.9",
    "4,8,0,1000,0.9", "4,25,0,300,0.9", "4,25,0,1000,1.3", "4,25,0.5,3000,0.9",
    "4,25,0.5,1000,1.3", "4,150,0,1000,0.9", "4,150,0,3000,1.3", "4,150,0.5,1000,1.3",
)  # fmt: skip
APPLICATION = """
import edgesdk as edge

@edge.app(deadline="{deadline_ms:g}ms")
def app(camera):
    return camera.{operators}
"""


class Outcome(NamedTuple):
    """What became of the frames that were captured during a measurement."""

    per_second: float
    goodput: float
    worst_camera: float
    latency_ms: float


def measure(bench: Bench, nodes: Sequence[Program], settle_s: float, deadline_s: float) -> Outcome:
    """Counts the results of *nodes*, of which the first has cameras, and stops them."""
    wait(lambda: nodes[0].frames() > 0)
    time.sleep(settle_s)
    begin_ns = time.time_ns()
    time.sleep(bench.seconds + deadline_s + 0.5)
    for node in nodes:
        node.process.terminate()
    sequences: dict[tuple[Path, str], list[int]] = {}
    in_time: Counter[tuple[Path, str]] = Counter()
    latencies_ns = []
    for node in nodes:
        node.process.wait()
        for line in node.output.read_text().splitlines() if node.output.exists() else ():
            record = json.loads(line)
            if 0 <= record["captured"]["utc_ns"] - begin_ns < bench.seconds * 1e9:
                camera = node.output, record["camera"]
                sequences.setdefault(camera, []).append(record["sequence"])
                if record["state"] == "ok":
                    in_time[camera] += 1
                    latencies_ns.append(record["timings_ns"]["total"])
    # A frame that was overwritten in the ring has no record, but leaves a gap in the numbers.
    frames = {camera: max(numbers) - min(numbers) + 1 for camera, numbers in sequences.items()}
    return Outcome(
        in_time.total() / bench.seconds,
        in_time.total() / sum(frames.values()),
        min(in_time[camera] / count for camera, count in frames.items()),
        statistics.median(latencies_ns or [0]) / 1e6,
    )


def start(bench: Bench, app: Path, uris: Sequence[str], **more: Any) -> Program:
    cameras = {f"camera{n}": {"uri": uri} for n, uri in enumerate(uris)}
    return bench.agent(f"{app}:app", uris, cameras=cameras, **more)


def write_clip(video: Path, path: Path, fps: float) -> str:
    """Writes 200 frames of *video* as a 640x360 camera at *fps* would; returns the source's URI."""
    with av.open(str(video)) as source, av.open(str(path), "w") as clip:
        options = {"preset": "veryfast", "bf": "0", "g": "20"}
        rate = Fraction(round(fps * 100), 100)
        stream = clip.add_stream("libx264", rate, options, width=640, height=360)
        for frame in islice(source.decode(video=0), 200):
            pixels = frame.to_ndarray(width=640, height=360, format="bgr24")
            clip.mux(stream.encode(av.VideoFrame.from_ndarray(pixels, "bgr24")))
        clip.mux(stream.encode())
    return f"file:{path}?loop=1"


def real(bench: Bench, model: Path, video: Path, loads: Sequence[float], rounds: int) -> None:
    copy = shutil.copy(model, bench.folder)
    subprocess.run([*EDGESDK, "models", "add", copy], check=True, capture_output=True)
    app = bench.folder / "people.py"
    operators = f"detect({model.stem!r}, classes=['person'], score=0.4).track()"
    app.write_text(APPLICATION.format(deadline_ms=1000, operators=operators))
    cores = sorted(os.sched_getaffinity(0))

    def run(uri: str, cameras: Sequence[int], *, clustered: bool = False) -> Outcome:
        tables = [{"cluster": one} for one in bench.cluster(2)] if clustered else [{}, {}]
        nodes = [
            start(bench, app, [uri] * count, core=core, **table)
            for count, core, table in zip(cameras, cores, tables, strict=False)
        ]
        return measure(bench, nodes, settle_s=8, deadline_s=1)

    def capacity_per_second(fps: int = 25) -> float:
        """Raises the rate of two cameras until one node cannot keep up."""
        done = run(write_clip(video, bench.folder / "probe.mp4", fps), [2]).per_second
        return done if done < 0.9 * 2 * fps else capacity_per_second(2 * fps)

    ratios: dict[float, list[float]] = {load: [] for load in loads}
    print("load  offered   alone   split  cluster  cluster/split  worst camera  latency, ms")
    for _ in range(rounds):
        capacity = capacity_per_second()
        for load in loads:
            uri = write_clip(video, bench.folder / "clip.mp4", load * capacity / CAMERAS)
            alone = run(uri, [CAMERAS])
            split = run(uri, [CAMERAS // 2] * 2)
            cluster = run(uri, [CAMERAS, 0], clustered=True)
            ratios[load].append(cluster.per_second / split.per_second)
            print(
                f"{load:4g}{load * capacity:9.1f}{alone.per_second:8.1f}{split.per_second:8.1f}"
                f"{cluster.per_second:9.1f}{ratios[load][-1]:15.2f}"
                f"{cluster.worst_camera / cluster.goodput:14.2f}{cluster.latency_ms:13.0f}",
                flush=True,
            )
    for load, each in ratios.items():
        print(f"load {load:g}: the median of cluster / split is {statistics.median(each):.2f}")


def add_classifier(folder: Path) -> None:
    """Registers ``tint``, a model that costs the host next to nothing."""
    shape = [1, 3, 32, 32]
    mean = make_node("ReduceMean", ["image"], ["scores"], axes=[2, 3], keepdims=0)
    model = onnx_file([mean], {"image": ("float32", shape)}, {"scores": ("float32", [1, 3])}, {})
    (folder / "tint.onnx").write_bytes(model)
    card = {
        "schema": 1,
        "name": "tint",
        "task": "classify",
        "labels": ["red", "green", "blue"],
        "variants": [{"file": "tint.onnx", "backend": "onnxruntime"}],
        "inputs": [{"name": "image", "shape": shape, "resize": "stretch", "scale": 255}],
    }
    (folder / "tint.json").write_text(json.dumps(card))
    command = [*EDGESDK, "models", "add", str(folder / "tint.json")]
    subprocess.run(command, check=True, capture_output=True)


def emulated(bench: Bench, cells: Sequence[str]) -> None:
    add_classifier(bench.folder)
    print("nodes  device  overlap  deadline  load  frames/s  goodput  simulated  worst  latency")
    for cell in cells:
        nodes, device_ms, overlap, deadline_ms, load = map(float, cell.split(","))
        settle_s = 5 + 4 * deadline_ms / 1000  # until an overloaded queue has reached its length
        parameters = case(
            "site", nodes=int(nodes), device_ms=device_ms, overlap=overlap, load=load,
            deadline_ms=deadline_ms, cameras=CAMERAS, frame_bytes=3 * 32 * 32,
            offload_cpu_ms=0.3, correlation=1.0,
            warm_up_s=settle_s, duration_s=settle_s + bench.seconds,
        )  # fmt: skip
        app = bench.folder / "tint.py"
        app.write_text(APPLICATION.format(deadline_ms=deadline_ms, operators="classify('tint')"))
        models = {"tint": {"base": f"{device_ms:g}ms", "overlap": overlap}}
        device = {"name": "device", "models": models}
        uris = [f"synthetic:?width=64&height=64&fps={parameters.site_fps / CAMERAS:.3f}"] * CAMERAS
        agents = [
            start(bench, app, [] if index else uris, cluster=table, emulated=device)
            for index, table in enumerate(bench.cluster(int(nodes)))
        ]
        outcome = measure(bench, agents, settle_s, deadline_ms / 1000)
        print(
            f"{nodes:5g}{device_ms:8g}{overlap:9g}{deadline_ms:10g}{load:6g}"
            f"{outcome.per_second:10.1f}{outcome.goodput:9.3f}"
            f"{run_balancer(draw(parameters)).goodput:11.3f}"
            f"{outcome.worst_camera:7.2f}{outcome.latency_ms:9.0f}",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=12.0, help="of each measurement")
    parts = parser.add_subparsers(dest="part", required=True)
    real_part = parts.add_parser("real")
    real_part.add_argument("model", type=Path)
    real_part.add_argument("video", type=Path)
    real_part.add_argument("--loads", default="1.5,2.5")
    real_part.add_argument("--rounds", type=int, default=3)
    parts.add_parser("scale")
    parts.add_parser("grid").add_argument("cells", nargs="*", default=GRID)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        bench = Bench(Path(folder), options.seconds, stack)
        if options.part == "real":
            loads = [float(load) for load in options.loads.split(",")]
            real(bench, options.model, options.video, loads, options.rounds)
        elif options.part == "scale":
            emulated(bench, [f"{n},50,0,1000,{load}" for n in (2, 4, 8) for load in (0.9, 1.3)])
        else:
            emulated(bench, options.cells)


if __name__ == "__main__":
    main()
