"""Cameras, an application and a manager for tests with real pods.

Every client of a camera receives the same numbered frames, so the results show which frames were
missed or reported twice, whichever pod analysed them.
"""

import json
import subprocess
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise

import cv2
import numpy as np

from tests.kubernetes.cluster import NODE
from tests.waiting import PATIENCE, wait_for

FPS = 5
# A visitor arrives every 10 frames, and stays for 100.
APPLICATION = """
import socket
import numpy as np
import edgesdk as edge

def number_of(frame):
    return sum(1 << bit for bit in range(16) if frame[8, 16 * bit + 8, 1] > 127)

@edge.operator(version=1, state=dict)
def tally(state: dict, frame) -> edge.Measurement:
    state["analysed"] = state.get("analysed", 0) + 1
    machine = socket.gethostname().rpartition("-")[0]
    return edge.Measurement("tally", {"frame": number_of(frame), "machine": machine, **state})

@edge.operator(version=1)
def visitors(frame) -> edge.Detections:
    last = number_of(frame) // 10
    x = np.array([k % 400 * 50 for k in range(max(0, last - 9), last + 1)], np.float32)
    boxes, n = np.stack([x, x * 0 + 10, x + 40, x * 0 + 110], axis=1), len(x)
    return edge.Detections(boxes, np.ones(n, "f4"), np.ones(n, "i4"), ("person",) * n)

@edge.app(deadline="5s")
def walk(camera: edge.Camera):
    return {"tally": camera.apply(tally), "count": camera.apply(visitors).track(confirm=1).count()}
"""


def fleet_file(cameras, machine="", *, cpu=0.2, limit=3):
    """A plan in which each machine has room for one of *cameras*, unless *cpu* is lower."""
    return f"""
[streams.walk]
count = {len(cameras)}
fps = {2 * FPS}
app = "walk.py:walk"
needs = {{ cpu = {cpu}, memory = 0.1 }}
cameras = {{ {", ".join(f'{name} = "{uri}"' for name, uri in cameras.items())} }}
[machines.box]
existing = true
limit = {limit}
capacity = {{ cpu = 0.4, memory = 2 }}
{machine}
"""


class Cameras(ThreadingHTTPServer):
    """Serves numbered frames as MJPEG, on the node's address in the test cluster.

    It is also a webhook's receiver, which answers with *status* and keeps what it has *accepted*.
    """

    def __init__(self):
        super().__init__((NODE, 0), _Stream)
        self.began, self.status, self.accepted = time.monotonic(), 200, []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def uris(self, *names):
        return {name: f"http://{NODE}:{self.server_port}/{name}.mjpg" for name in names}

    def number(self):
        return int((time.monotonic() - self.began) * FPS)

    def close(self):
        self.shutdown()
        self.server_close()


class _Stream(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "multipart/x-mixed-replace; boundary=frame")
        self.end_headers()
        with suppress(OSError):
            while True:
                number = self.server.number() + 1
                time.sleep(max(0, self.server.began + number / FPS - time.monotonic()))
                bits = np.array([255 * (number >> bit & 1) for bit in range(16)], np.uint8)
                image = np.tile(np.repeat(bits, 16)[None, :, None], (16, 1, 3))
                data = cv2.imencode(".jpg", image)[1].tobytes()
                head = f"--frame\r\nContent-Type: image/jpeg\r\nContent-Length: {len(data)}\r\n\r\n"
                self.wfile.write(head.encode() + data + b"\r\n")

    def do_POST(self):
        body, status = self.rfile.read(int(self.headers["Content-Length"])), self.server.status
        if status == 200:
            self.server.accepted += json.loads(body)["records"]
        self.send_response(status)
        self.end_headers()

    def log_message(self, *_):
        pass


class Results:
    """The successful records in a manager's *folder*."""

    def __init__(self, folder):
        self.file = folder / "results.jsonl"

    def of(self, camera):
        lines = self.file.read_text().split("\n")[:-1] if self.file.exists() else []
        found = [r for r in map(json.loads, lines) if r["camera"] == camera and r["state"] == "ok"]
        return sorted(found, key=lambda record: record["captured"]["utc_ns"])

    def nodes(self, camera):
        return list(dict.fromkeys(self.tallies(camera, "machine")))

    def tallies(self, camera, name):
        return [record["outputs"]["tally"][name] for record in self.of(camera)]

    def wait_for_more(self, *cameras):
        """Waits for results of frames that are captured from now on."""
        now_ns = time.time_ns()
        for camera in cameras:
            wait_for(
                lambda c=camera: sum(r["captured"]["utc_ns"] > now_ns for r in self.of(c)) >= FPS,
                f"results of {camera}",
                every=0.3,
            )

    def longest_gap(self, camera):
        return max(b - a - 1 for a, b in pairwise(self.tallies(camera, "frame"))) / FPS

    def assert_unbroken(self, camera):
        """No frame was reported twice, no result was lost, and the state was never reset."""
        outputs = [record["outputs"] for record in self.of(camera)]  # once, since the file grows
        frames = [output["tally"]["frame"] for output in outputs]
        analysed = [output["tally"]["analysed"] for output in outputs]
        assert frames == sorted(set(frames))
        assert analysed == list(range(1, len(analysed) + 1))
        seen = {k for n in frames for k in range(max(0, n // 10 - 9), n // 10 + 1)}
        assert outputs[-1]["count"]["total"] == len(seen)


def wait_for_move(namespace, results, camera, machine):
    """Waits until *camera* runs elsewhere and *machine* is gone."""
    wait_for(lambda: results.nodes(camera)[-1] != machine, f"{camera} moving", every=0.3)
    wait_for(lambda: not any(machine in one for one in namespace.fleet_objects("pods")))
    results.wait_for_more(camera)


class Manager:
    """``edgesdk manage --provider kubernetes`` as a process, with its files in *folder*."""

    def __init__(self, folder, fleet, settings, *options):
        (folder / "walk.py").write_text(APPLICATION)
        (folder / "fleet.toml").write_text(fleet)
        (folder / "kubernetes.json").write_text(json.dumps(settings))
        self._log = folder / f"manager-{time.monotonic_ns()}.log"
        command = ["edgesdk", "manage", "fleet.toml", "--apply", "--provider", "kubernetes"]
        command += ["--kubernetes", "kubernetes.json", "--folder", "fleet", *options]
        with self._log.open("w") as log:
            self.process = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)

    def log(self):
        return self._log.read_text()

    def wait_for(self, words):
        wait_for(lambda: words in self.log() or self.process.poll() is not None, words, every=0.1)
        assert words in self.log()

    def wait(self):
        return self.process.wait(PATIENCE)

    def kill(self):
        self.process.kill()
        self.process.wait()
