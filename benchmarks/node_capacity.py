"""Measures how many results a node delivers if neither decoding nor the accelerator is the limit.

usage: python node_capacity.py RUN...      for example: loops:4 node:64 node:128,input=bytes

node:N    N rings of 640x360 with walkers in view. Each has an application of its own, as ``init``
          writes it: ``watch`` with a line, at 5 FPS. Results are stored, and video is not.
loops:N   N processes analyse the same frames from memory as fast as they can, with supervision and
          ByteTrack. They have no motion gate, and store nothing.

The fields of ``Run`` are the options. The accelerator is a mock in a worker process, with the input
and output of YOLOX-Nano. Each run takes about 40 s, needs ``cc`` and an idle machine, and prints a
line of JSON:

per_s           The results in time per second.
least_share     Those of the worst camera, over the mean.
counted         The crossings over the true ones.
node_ms         The CPU time per result of the nodes' own processes; *all_ms* is that of all.
latency_ms      The median time from capture to result.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Literal

import capacity_scene as scene
import msgspec
import numpy as np
import psutil
import tomlkit

from edgesdk.cluster.pki.authority import Authority
from edgesdk.core.frames import FrameProperties, PixelFormat
from edgesdk.core.ring import RingWriter
from edgesdk.support.listen import free_port

SETTLING_S = 10
WINDOW_S = scene.LOOP_S
LINE = [[0.5, 0], [0.5, 1]]


class Run(msgspec.Struct, forbid_unknown_fields=True):
    side: Literal["node", "loops"]
    count: int
    nodes: int = 1  # over which the cameras are split by hand
    peer: bool = False  # joins the node to an idle one
    input: Literal["float", "bytes"] = "float"
    walkers: int = 5
    fps: int = 5  # of the cameras and of the analysis
    device_ms: float = 1


def publish(run: Run, prefix: str, stop: Any) -> None:
    """Plays the film into each camera's ring, with the cameras evenly out of phase."""
    frames = scene.film(run.walkers, run.fps)
    with ExitStack() as stack:
        rings = []
        for number in range(run.count):
            ring = RingWriter(f"{prefix}{number}", slot_bytes=frames[0].nbytes, slots=6)
            rings.append(stack.enter_context(ring))

        start_s = time.monotonic()
        tick = 0
        while not stop.value:
            time.sleep(max(0, start_s + tick / run.fps / run.count - time.monotonic()))
            number, camera = divmod(tick, run.count)
            properties = FrameProperties(
                *(scene.WIDTH, scene.HEIGHT, PixelFormat.NV12, scene.WIDTH),
                *(time.monotonic_ns(), time.time_ns()),
                frame_rate=run.fps,
            )
            rings[camera].publish(frames[(number + 7 * camera) % len(frames)], properties)
            tick += 1


def loop(run: Run) -> tuple[int, int, float]:
    """Returns the frames, crossings and CPU seconds of one loop."""
    import cv2
    import supervision as sv
    from trackers import ByteTrackTracker

    cv2.setNumThreads(1)
    frames = scene.film(run.walkers, run.fps)
    device = scene.MockDevice()
    tracker = ByteTrackTracker(frame_rate=run.fps)
    ends = sv.Point(scene.WIDTH / 2, 0), sv.Point(scene.WIDTH / 2, scene.HEIGHT)
    line = sv.LineZone(*ends, [sv.Position.BOTTOM_CENTER])
    image = np.full((scene.SIDE, scene.SIDE, 3), 114, np.uint8)
    rows = scene.SIDE * scene.HEIGHT // scene.WIDTH

    done = 0
    start_cpu_s = time.process_time()
    end_s = time.monotonic() + WINDOW_S
    while time.monotonic() < end_s:
        rgb = cv2.cvtColor(frames[done % len(frames)], cv2.COLOR_YUV2RGB_NV12)
        image[:rows] = cv2.resize(rgb, (scene.SIDE, rows))
        tensor = image
        if run.input == "float":
            tensor = np.ascontiguousarray(image.transpose(2, 0, 1), np.float32)
        (output,) = device.infer(tensor)

        found = output[output[:, 4] > 0.1]
        boxes = sv.xcycwh_to_xyxy(found[:, :4] * (scene.WIDTH / scene.SIDE))
        scores = found[:, 4] * found[:, 5:].max(axis=1)
        detections = sv.Detections(boxes, confidence=scores, class_id=np.zeros(len(found), int))
        tracks = tracker.update(detections.with_nms(0.45))
        line.trigger(tracks[tracks.tracker_id >= 0])
        done += 1
    return done, line.in_count + line.out_count, time.process_time() - start_cpu_s


def measure_loops(run: Run) -> dict[str, Any]:
    with multiprocessing.get_context("fork").Pool(run.count) as pool:
        done, crossings, cpu_s = np.sum(pool.map(loop, [run] * run.count, 1), axis=0)
    true_crossings = 2 * run.walkers * done / run.fps / scene.LOOP_S
    return {
        "per_s": round(done / WINDOW_S),
        "counted": round(crossings / true_crossings, 2),
        "all_ms": round(cpu_s / done * 1e3, 2),
    }


def configurations(run: Run, prefix: str) -> list[dict[str, Any]]:
    """Returns that of each node, and then that of the idle peer."""
    params = {"model": "mock.toml", "lines": {"middle": LINE}, "fps": run.fps}
    watch = {"app": "edgesdk.programs:watch", "params": params}
    configs = []
    for index in range(run.nodes):
        numbers = range(index, run.count, run.nodes)
        cameras = {f"c{number}": {"uri": f"ring:{prefix}{number}"} for number in numbers}
        apps = {name: {**watch, "cameras": [name]} for name in cameras}
        configs.append({"cameras": cameras, "apps": apps})
    if run.peer:
        configs.append({"apps": {"watch": watch}})

    authority = Authority.create(Path("site"))
    addresses = [f"127.0.0.1:{free_port()}" for _ in configs]
    for index, config in enumerate(configs):
        config["node"] = {"name": f"n{index}", "state": f"{index}.state"}
        config["history"] = {"path": f"{index}.history"}
        if run.peer:
            config["cluster"] = {
                "bundle": str(authority.add(f"n{index}").bundle),
                "listen": addresses[index],
                "seeds": addresses[:1] if index else [],
                "discovery": False,
            }
    return configs


def start_agent(index: int, config: dict[str, Any], stack: ExitStack) -> psutil.Popen:
    Path(f"{index}.toml").write_text(tomlkit.dumps(config))
    command = [sys.executable, "-m", "edgesdk", "agent", "--config", f"{index}.toml"]
    with Path(f"{index}.log").open("w") as log:
        agent = psutil.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    stack.callback(agent.wait)
    stack.callback(lambda: agent.terminate() if agent.poll() is None else None)
    return agent


def cpu_seconds(agents: list[psutil.Popen]) -> Any:
    """Returns that of the nodes' own processes, and that of all their processes."""
    own_s = 0.0
    all_s = 0.0
    for agent in agents:
        own_s += sum(agent.cpu_times()[:2])
        for process in (agent, *agent.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                all_s += sum(process.cpu_times()[:4])  # with that of its children that have ended
    return np.array([own_s, all_s])


def measure_nodes(run: Run) -> dict[str, Any]:
    prefix = f"capacity{os.getpid()}-"
    context = multiprocessing.get_context("fork")
    stop = context.RawValue("b", False)
    writer = context.Process(target=publish, args=(run, prefix, stop))
    with ExitStack() as stack:
        writer.start()
        stack.callback(writer.join)
        stack.callback(setattr, stop, "value", True)
        configs = configurations(run, prefix)
        agents = [start_agent(index, config, stack) for index, config in enumerate(configs)]
        while not any(Path().glob("0.history/*/*/*/*.jsonl")):
            if agents[0].poll() is not None:
                raise SystemExit(Path("0.log").read_text()[-1500:])
            time.sleep(0.5)
        time.sleep(SETTLING_S)

        start_ns = time.time_ns()
        before_s = cpu_seconds(agents)
        time.sleep(WINDOW_S)
        used_s = cpu_seconds(agents) - before_s
        time.sleep(2)  # for the frames in flight
    return summary(run, start_ns, *used_s)


def summary(run: Run, start_ns: int, own_s: float, all_s: float) -> dict[str, Any]:
    """Returns the figures of the stored results whose frames were captured in the window."""
    results: Counter[str] = Counter()
    latencies_ns = []
    crossings = 0
    for file in Path().glob("*.history/*/*/*/*.jsonl"):
        for record in map(json.loads, file.read_bytes().splitlines()):
            if not 0 <= record["captured"]["utc_ns"] - start_ns < WINDOW_S * 10**9:
                continue
            if record["outputs"]:
                crossings += len(record["outputs"]["middle"]["crossings"])
            if record["state"] == "ok":
                results[record["camera"]] += 1
                latencies_ns.append(record["timings_ns"]["total"])

    total = max(1, results.total())
    least = min(results[f"c{number}"] for number in range(run.count))
    return {
        "per_s": round(total / WINDOW_S),
        "least_share": round(least * run.count / total, 2),
        "counted": round(crossings / (2 * run.walkers * run.count), 2),
        "node_ms": round(own_s / total * 1e3, 2),
        "all_ms": round(all_s / total * 1e3, 2),
        "latency_ms": round(statistics.median(latencies_ns or [0]) / 1e6),
    }


def parse_run(text: str) -> Run:
    head, *options = text.split(",")
    side, _, count = head.partition(":")
    fields = {"side": side, "count": count}
    for option in options:
        name, _, fields[name] = option.partition("=")
    try:
        return msgspec.convert(fields, Run, strict=False)
    except msgspec.ValidationError as error:
        raise SystemExit(f"{text}: {error}\n\n{__doc__}") from None


def main(texts: list[str]) -> None:
    benchmarks = Path(__file__).absolute().parent
    for text, run in [(text, parse_run(text)) for text in texts]:
        with tempfile.TemporaryDirectory() as folder:
            os.chdir(folder)
            os.environ.update(EDGESDK_BACKENDS="mock", PYTHONPATH=f"{folder}:{benchmarks}")
            for kind in "CACHE", "STATE", "DATA":
                os.environ[f"XDG_{kind}_HOME"] = f"{folder}/{kind}"
            scene.install_accelerator(run.input, run.device_ms)
            figures = measure_nodes(run) if run.side == "node" else measure_loops(run)
            print(json.dumps({"run": text, **figures}), flush=True)


if __name__ == "__main__":
    main(sys.argv[1:] or sys.exit(__doc__))
