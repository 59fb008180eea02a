"""The gaps in a shared 1080p RTSP camera's results when its node fails or stops.

usage: python benchmarks/failover.py VTEST.AVI [--model yolox-nano] [--repeats 5] [--substream]

Two nodes share one recorded camera with ``watch``. MediaMTX serves its H.264 live, so a new
connection waits for the next keyframe, which comes every 2 s. A gap is the longest time between the
captures of two consecutive results; without a failure it is the sampling interval, which is printed
first. It needs ``mediamtx``, ``ffmpeg`` and an idle machine.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import random
import shutil
import signal
import statistics
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import av
import psutil
from camera_cost import FIRST_FRAME, FPS, STREAMS, VIDEO_FPS, write_stream
from host_cost import Bench, Program
from serve import wait

from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.support.listen import free_port

SIGNALS = {"killed": signal.SIGKILL, "frozen": signal.SIGSTOP, "stopped": signal.SIGTERM}
SETTLING_S = 4.0
KEYFRAME_S = 2.0
MEDIAMTX = """
logLevel: error
rtspAddress: 127.0.0.1:{port}
rtspTransports: [tcp]
rtmp: false
hls: false
webrtc: false
srt: false
paths:
  all_others:
"""


def serve_live(bench: Bench, images: list[Any]) -> dict[str, str]:
    """Returns the addresses of the streams of a camera that shows *images* in a loop."""
    port = free_port()
    (bench.folder / "mediamtx.yml").write_text(MEDIAMTX.format(port=port))
    videos = {n: write_stream(bench.folder / f"{n}.mp4", images, *e) for n, e in STREAMS.items()}
    bench.start("mediamtx", str(bench.folder / "mediamtx.yml"))
    wait(lambda: any(port in connection.laddr for connection in psutil.net_connections()))

    uris = {name: f"rtsp://127.0.0.1:{port}/{name}" for name in videos}
    for name, video in videos.items():
        source = "-re", "-stream_loop", "-1", "-i", str(video)
        target = "-c", "copy", "-rtsp_transport", "tcp", "-f", "rtsp", uris[name]
        bench.start("ffmpeg", "-v", "error", *source, *target)
    return uris


def capture_times(node: Program) -> list[float]:
    """Returns the capture time of each of a node's results in time, as Unix time."""
    lines = node.output.read_text().split("\n")[:-1] if node.output.exists() else []
    return [r["captured"]["utc_ns"] / 1e9 for r in map(json.loads, lines) if r["state"] == "ok"]


def longest_gap(nodes: list[Program], since: float) -> float:
    times = sorted(t for node in nodes for t in capture_times(node) if t > since - 1)
    return max(later - earlier for earlier, later in itertools.pairwise(times))


def send(node: Program, number: signal.Signals) -> None:
    """Signals the agent; its workers too, unless it is to stop them itself."""
    for process in [node.process] if number is signal.SIGTERM else node.family():
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def measure(bench: Bench, model: str, camera: dict[str, Any], repeats: int) -> None:
    clusters = bench.cluster(2)
    clusters[0]["seeds"] = [clusters[1]["listen"]]
    names = [Credentials.load(cluster["bundle"]).node_id for cluster in clusters]

    def start(cluster: dict[str, Any]) -> Program:
        node = bench.agent(
            "edgesdk.programs:watch",
            [],
            cameras={"door": {**camera, "keep": "1d", "nodes": names}},
            apps={"watch": {"app": "edgesdk.programs:watch", "params": {"model": model}}},
            history={"path": tempfile.mkdtemp(dir=bench.folder)},
            cluster=cluster,
        )
        wait(lambda: "is up" in node.log.read_text())
        return node

    owner = start(clusters[0])
    wait(owner.frames)
    time.sleep(2 * SETTLING_S)
    print(f"no failure: {longest_gap([owner], time.time() - SETTLING_S):.1f} s", flush=True)
    for event, number in SIGNALS.items():
        gaps = []
        for _ in range(repeats):
            clusters.reverse()
            standby = start(clusters[0])
            time.sleep(SETTLING_S + random.uniform(0, KEYFRAME_S))
            failed_at = time.time()
            send(owner, number)
            wait(standby.frames)
            time.sleep(SETTLING_S)

            gaps.append(longest_gap([owner, standby], failed_at))
            if number is signal.SIGSTOP:
                send(owner, signal.SIGKILL)
            owner.process.wait()
            owner = standby
        print(
            f"{event}: median {statistics.median(gaps):.1f} s, longest {max(gaps):.1f} s",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("video", type=Path)
    parser.add_argument("--model", default="yolox-nano")
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--substream", action="store_true")
    arguments = parser.parse_args()
    if not (shutil.which("ffmpeg") and shutil.which("mediamtx")):
        parser.error("the camera needs ffmpeg and mediamtx; install them")

    with av.open(str(arguments.video)) as source:
        frames = itertools.islice(source.decode(video=0), FIRST_FRAME, FIRST_FRAME + 10 * VIDEO_FPS)
        images = [frame.to_ndarray(format="bgr24") for frame in frames]
    scene = [image for image in images for _ in range(FPS // VIDEO_FPS)]

    is_file = Path(arguments.model).exists()
    model = str(Path(arguments.model).resolve()) if is_file else arguments.model
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        bench = Bench(Path(folder), 0, stack)
        del os.environ["EDGESDK_MODEL_MIRROR"]  # a named model may be downloaded
        uris = serve_live(bench, scene)
        camera = {
            "uri": uris["main"],
            **({"substream": uris["sub"]} if arguments.substream else {}),
        }
        measure(bench, model, camera, arguments.repeats)


if __name__ == "__main__":
    main()
