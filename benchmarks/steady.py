"""Measures whether two nodes that are left alone grow.

usage: python benchmarks/steady.py VIDEO [--model MODEL] [--minutes N]

VIDEO is OpenCV's vtest.avi. The first node records a 1080p camera with a sub-stream, runs `watch`
on it and serves the web UI. The scene is busy for 10 s of every 30. The second node takes the
frames that the first offloads. Each line has the PSS in MB, the descriptors and the threads of each
node's process tree.
"""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

import psutil
from camera_cost import model_argument, read_scenes, serve_scene, watch
from host_cost import Bench, Program

from edgesdk.support.listen import free_port

STILL_REPEATS = 5
SAMPLES_PER_MINUTE = 6
# Caches fill, and the batch sizes in use are compiled.
WARM_UP_MINUTES = 10


class Resources(NamedTuple):
    megabytes: float
    descriptors: int
    threads: int


def sample(node: Program) -> Resources:
    """Returns what the process tree of *node* holds now."""
    while True:
        with suppress(psutil.NoSuchProcess):  # a child has just ended
            family = node.family()
            return Resources(
                sum(process.memory_full_info().pss for process in family) / 1e6,
                sum(process.num_fds() for process in family),
                sum(process.num_threads() for process in family),
            )


def measure_minute(nodes: list[Program]) -> list[Resources]:
    """Returns each node's sample of median memory within the next minute."""
    samples: list[list[Resources]] = [[] for _ in nodes]
    for _ in range(SAMPLES_PER_MINUTE):
        time.sleep(60 / SAMPLES_PER_MINUTE)
        for node, node_samples in zip(nodes, samples, strict=True):
            node_samples.append(sample(node))
    return [sorted(node_samples)[SAMPLES_PER_MINUTE // 2] for node_samples in samples]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("video", type=Path)
    parser.add_argument("--model", default="yolox-nano", type=model_argument)
    parser.add_argument("--minutes", type=int, default=60)
    arguments = parser.parse_args()
    if arguments.minutes < WARM_UP_MINUTES + 2:
        parser.error(f"--minutes must be at least {WARM_UP_MINUTES + 2}")

    scenes = read_scenes(arguments.video)
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        bench = Bench(Path(folder), 0, stack)
        del os.environ["EDGESDK_MODEL_MIRROR"]  # a named model may be downloaded
        uris = serve_scene(bench, "mixed", scenes["busy"] + scenes["still"] * STILL_REPEATS)
        camera = {"uri": uris["main"], "substream": uris["sub"]}
        web = {"listen": f"127.0.0.1:{free_port()}"}
        first, second = bench.cluster(2)
        nodes = [
            watch(bench, arguments.model, [camera], cluster=first, web=web),
            watch(bench, arguments.model, [], cluster=second),
        ]

        minutes = []
        for minute in range(1, arguments.minutes + 1):
            minutes.append(measure_minute(nodes))
            columns = [f"{mb:7.1f}{fds:5}{threads:4}" for mb, fds, threads in minutes[-1]]
            print(f"{minute:4} min", *columns, f"{nodes[0].frames():8} results", flush=True)

    settled = minutes[WARM_UP_MINUTES:]
    for index, name in enumerate(("camera node", "peer")):
        megabytes = [resources[index].megabytes for resources in settled]
        slope, _ = statistics.linear_regression(range(len(megabytes)), megabytes)
        print(f"{name}: {60 * slope:+.1f} MB per hour after {WARM_UP_MINUTES} minutes")


if __name__ == "__main__":
    main()
