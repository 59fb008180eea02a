"""Measures the memory of a node that records and watches 1080p cameras with sub-streams.

usage: python benchmarks/camera_memory.py VTEST.AVI [--model yolox-nano] [--cameras 1]
                                          [--seconds 30] [--used] [--launcher COMMAND]

The first camera is busy, and the others are still. Memory is the PSS of the process tree from the
first result on, at the second start. With --used, the web UI is open, and someone keeps saving a
zone, exporting, querying and restarting a camera. --launcher precedes the node's command, as in
"systemd-run --user --scope -p MemoryMax=400M -p MemorySwapMax=0".

If the model is YOLOX-Nano's ONNX file, the CPU time until the first result is compared with that of
a plain script, which decodes one frame of the main stream and runs the model.
"""

from __future__ import annotations

import argparse
import itertools
import os
import shlex
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from datetime import date, timedelta
from pathlib import Path

import host_cost
import httpx
import psutil
import serve as pool_benchmark
from camera_cost import model_argument, read_scenes, serve_scene, watch
from host_cost import Bench, Program

from edgesdk.support.listen import free_port

CAMERA = "camera0"
SAMPLE_INTERVAL_S = 1
ACTION_INTERVAL_S = 15
YEAR = timedelta(days=365)
HEAVY_QUERY = f"SELECT count(DISTINCT a.id || n) FROM {CAMERA} a, range(1000000) numbers(n)"
PLAIN_SCRIPT = """
import signal, sys
import av, cv2, onnxruntime

model, uri = sys.argv[1:]
detector = onnxruntime.InferenceSession(model)
camera = av.open(uri, options={"rtsp_transport": "tcp"})
image = next(camera.decode(video=0)).to_ndarray(format="bgr24")
detector.run(None, {"images": cv2.dnn.blobFromImage(image, size=(416, 416))})
print(flush=True)
signal.pause()
"""


class User:
    """Uses the web UI of *node*. Each action returns what came of it."""

    def __init__(self, node: Program, client: httpx.Client) -> None:
        self._node = node
        self._client = client
        self._zone_sizes = itertools.cycle([0.5, 0.6])

    def actions(self) -> list[Callable[[], str]]:
        exports = [self.export, self.export_with_boxes]
        return [self.save, *exports, self.query, self.heavy_query, self.counts, self.reconnect]

    def view(self) -> None:
        self._client.get(f"/preview/{CAMERA}.jpg")

    def save(self) -> str:
        path = f"/cameras/{CAMERA}/watch"
        size = next(self._zone_sizes)
        zones = {"yard": [[0, 0], [size, 0], [size, size]]}
        edit = {"revision": self._client.get(path).json()["revision"], "params": {"zones": zones}}
        return outcome(self._client.put(path, json=edit))

    def export(self, *, boxes: bool = False) -> str:
        now_ms = 1000 * time.time()
        request = {"camera": CAMERA, "at": now_ms - 15_000, "until": now_ms - 5000, "boxes": boxes}
        try:
            return outcome(self._client.post("/past/clips", json=request))
        except httpx.ReadTimeout:  # encoding yields to everything else on a busy machine
            return "timed out"

    def export_with_boxes(self) -> str:
        return self.export(boxes=True)

    def query(self, sql: str = f"SELECT state, count(*) FROM {CAMERA} GROUP BY state") -> str:
        return outcome(self._client.post("/past/query", json=sql))

    def heavy_query(self) -> str:
        return self.query(HEAVY_QUERY)

    def counts(self) -> str:
        today = date.today()
        period = {"from": str(today - YEAR), "to": str(today), "step": "day"}
        return outcome(self._client.get("/past/counts", params=period))

    def reconnect(self) -> str:
        """Kills a capture worker, which is a child of the fork server."""
        workers = [worker for child in self._node.process.children() for worker in child.children()]
        workers[0].kill()
        return "done"


def outcome(response: httpx.Response) -> str:
    return "done" if response.is_success else f"{response.status_code} {response.text.strip()}"


def megabytes(node: Program) -> tuple[float, float]:
    """Returns the PSS of the process tree, and the part of it that the kernel cannot evict."""
    kilobytes: Counter[str] = Counter()
    for process in node.family():
        with suppress(OSError, psutil.Error):  # it has just ended
            for line in Path(f"/proc/{process.pid}/smaps_rollup").read_text().splitlines()[1:]:
                name, amount, _ = line.split()
                kilobytes[name] += int(amount)
    return kilobytes["Pss:"] * 1.024e-3, (kilobytes["Pss:"] - kilobytes["Pss_File:"]) * 1.024e-3


def observe(node: Program, user: User | None, seconds: float) -> None:
    actions = itertools.cycle(user.actions() if user else ())
    outcomes: Counter[str] = Counter()
    samples = []
    start_s = time.monotonic()
    first_count = node.frames()
    while (elapsed_s := time.monotonic() - start_s) < seconds:
        time.sleep(SAMPLE_INTERVAL_S)
        samples.append(megabytes(node))
        if user is not None:
            user.view()
            if elapsed_s > ACTION_INTERVAL_S * (outcomes.total() + 1):
                action = next(actions)
                outcomes[f"{action.__name__}: {action()}"] += 1

    total, resident = samples[-1]
    print(f"{total:.0f} MB at the end, {resident:.0f} without files; peak {max(samples)[0]:.0f}")
    print(f"{(node.frames() - first_count) / elapsed_s:.1f} results per second")
    for text, count in outcomes.items():
        print(f"{count} x {text}")


def script_start_seconds(bench: Bench, model: str, uri: str) -> float:
    script = bench.start(sys.executable, "-c", PLAIN_SCRIPT, model, uri)
    pool_benchmark.wait(script.frames)
    seconds = script.cpu_seconds()
    script.stop()
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("video", type=Path)
    parser.add_argument("--model", default="yolox-nano", type=model_argument)
    parser.add_argument("--cameras", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=30)
    parser.add_argument("--used", action="store_true")
    parser.add_argument("--launcher", type=shlex.split, default=[])
    arguments = parser.parse_args()

    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        bench = Bench(Path(folder), 0, stack)
        del os.environ["EDGESDK_MODEL_MIRROR"]  # a named model may be downloaded
        cameras = {}
        for scene, images in read_scenes(arguments.video).items():
            uris = serve_scene(bench, scene, images)
            cameras[scene] = {"uri": uris["main"], "substream": uris["sub"]}
        site = [cameras["busy"], *[cameras["still"]] * (arguments.cameras - 1)]
        address = f"127.0.0.1:{free_port()}"
        host_cost.EDGESDK[:0] = arguments.launcher

        def start() -> Program:
            node = watch(bench, arguments.model, site, web={"listen": address})
            pool_benchmark.wait(node.frames)
            return node

        start().stop()  # it compares the runtimes, and compiles the model
        script_s = 0.0
        if arguments.model.endswith(".onnx"):
            script_s = script_start_seconds(bench, arguments.model, cameras["busy"]["uri"])
        node = start()
        comparison = f"; plain script {script_s:.2f} s" if script_s else ""
        print(f"{node.cpu_seconds():.2f} s of CPU time until the first result{comparison}")

        client = stack.enter_context(httpx.Client(base_url=f"http://{address}", timeout=120))
        observe(node, User(node, client) if arguments.used else None, arguments.seconds)


if __name__ == "__main__":
    main()
