"""With unchanged settings, a recount equals the stored counts, whatever has restarted meanwhile."""

import http.server
import json
import random
import re
import secrets
import shutil
import sqlite3
import threading
import time
from contextlib import ExitStack, closing, suppress
from datetime import date, timedelta
from fractions import Fraction

import av
import cv2
import numpy as np
import pytest
import typer
from typer.testing import CliRunner

from edgesdk import start_node
from edgesdk.capture.client.inlet import ClientFrame
from edgesdk.cli.counts import counts
from edgesdk.cluster.pki.authority import Authority
from edgesdk.core.ring import FrameProperties, PixelFormat, RingFull, RingWriter
from edgesdk.history.store import values
from edgesdk.runtime.pipeline.tracking import NO_TOTALS_KEY, RESTART_KEY
from edgesdk.support.listen import free_port
from tests.capture import rtsp_camera
from tests.capture.conftest import own_fork_server  # noqa: F401
from tests.capture.test_devices import gstreamer  # noqa: F401
from tests.history.corrections.yard import mock_yolox
from tests.history.scenes import SIZE
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow

FPS = 10
PERIOD = 40  # frames in which the walker goes there and back
BALL = "videotestsrc pattern=ball is-live=true ! video/x-raw,width=96,height=96,framerate=10/1"
CAMERA = """
[cameras.{name}]
uri = "{uri}"
keep = "1d"
queue = 8
{more}
"""
NODE = """
[node]
state = "state"
cache = "cache"
[history]
path = "history"
free = "0%"
[cluster]
bundle = "site/node.bundle"
listen = "127.0.0.1:PORT"
discovery = false
[apps.yard]
app = "edgesdk.programs:watch"
deadline = "100s"
[apps.yard.params]
model = "CARD"
fps = 10
regions = "frame"
moving_camera = true
lines = { gate = [[0.5, 0], [0.5, 1]] }
zones = { all = [[0, 0], [1, 0], [1, 1], [0, 1]], left = [[0, 0], [0.4, 0], [0.4, 1], [0, 1]] }
"""


def scene(number):
    """Returns a frame in which one person stands and another walks."""
    image = np.full((SIZE[1], SIZE[0], 3), 40, np.uint8)
    image[4:44, 10:30, 0] = 255
    left = 10 + 6 * abs(number % PERIOD - PERIOD // 2)
    image[60:110, left : left + 24, 1] = 255
    return image


def jpeg_of(image):
    return cv2.imencode(".jpg", image)[1].tobytes()


def frames_until(must_stop):
    while not must_stop():
        yield scene(round(time.monotonic() * FPS))
        time.sleep(1 / FPS)


def encoded_scene(width):
    """Returns the NAL units of each frame, as the mock RTSP camera sends them."""
    encoder = av.CodecContext.create("libx264", "w")
    encoder.width = width
    encoder.height = width * SIZE[1] // SIZE[0]
    encoder.pix_fmt = "yuv420p"
    encoder.time_base = Fraction(1, FPS)
    encoder.options = {"preset": "ultrafast", "tune": "zerolatency", "g": str(FPS)}
    frames = []
    for number in range(PERIOD):
        image = av.VideoFrame.from_ndarray(scene(number), "bgr24")
        image.pts = number
        (packet,) = encoder.encode(image)
        frames.append(re.split(b"\0{2,3}\1", bytes(packet))[1:])
    return frames


class MjpegStream(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        starts = self.server.cameras.starts
        with suppress(OSError):
            kind = b"multipart/x-mixed-replace; boundary=b"
            self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: %s\r\n\r\n" % kind)
            for image in frames_until(lambda: self.server.cameras.starts != starts):
                # Another size ends the incarnation, as a long outage does.
                jpeg = jpeg_of(image[: SIZE[1] - 2 * starts])
                head = b"--b\r\nContent-Type: image/jpeg\r\nContent-Length: %d\r\n\r\n" % len(jpeg)
                self.wfile.write(head + jpeg + b"\r\n")


class MockCameras:
    """Shows the scene to each kind of camera, and runs the node in *folder*."""

    RESTARTING = ("mjpeg", "ring")  # the brief outage of the others continues their incarnations

    def __init__(self, folder, stack):
        self.starts = 0
        self.node = None
        self._folder = folder
        self._is_closed = False
        self._ring = f"recount-{secrets.token_hex(6)}"
        self._rtsp = rtsp_camera.MockRtspCamera()

        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), MjpegStream)
        server.cameras = self
        stack.callback(server.server_close)
        stack.callback(server.shutdown)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        rtsp_url = stack.enter_context(self._rtsp.serving())
        writer = threading.Thread(target=self._publish)
        writer.start()
        stack.callback(writer.join, PATIENCE)
        stack.callback(self._close)

        self._write_file()
        uris = {
            "mjpeg": f"http://127.0.0.1:{server.server_port}/video",
            "rtsp": f"{rtsp_url}/main",
            "two-streams": f"{rtsp_url}/main",
            "ring": f"ring:{self._ring}",
            "client": "client:door",
            "file": "file:scene.mp4?loop=1",
            "gst": f"gst:{BALL}",
        }
        text = NODE.replace("PORT", str(free_port())).replace("CARD", str(mock_yolox(folder)))
        for name, uri in uris.items():
            more = f'substream = "{rtsp_url}/sub"' if name == "two-streams" else ""
            text += CAMERA.format(name=name, uri=uri, more=more)
        Authority.create(folder / "site", "site").add("node")
        (folder / "node.toml").write_text(text)

    def _write_file(self):
        with av.open(str(self._folder / "scene.mp4"), "w") as out:
            options = {"g": str(FPS), "bf": "0"}
            video = out.add_stream("libx264", FPS, options, width=SIZE[0], height=SIZE[1])
            for number in range(PERIOD):
                out.mux(video.encode(av.VideoFrame.from_ndarray(scene(number), "bgr24")))
            out.mux(video.encode())

    def _publish(self):
        while not self._is_closed:
            starts = self.starts
            with RingWriter(self._ring, slot_bytes=scene(0).nbytes, slots=32) as writer:
                for image in frames_until(lambda starts=starts: self.starts != starts):
                    times_ns = time.monotonic_ns(), time.time_ns()
                    properties = FrameProperties(*SIZE, PixelFormat.BGR, 3 * SIZE[0], *times_ns)
                    with suppress(RingFull):
                        writer.publish(image, properties)
                    self._send_as_client(image)

    def _send_as_client(self, image):
        node = self.node
        inlet = None if node is None else node.node.supervisor.inlets.get("client")
        if inlet is not None:
            now_ns = time.monotonic_ns()
            fields = {"client": "door", "format": PixelFormat.JPEG, "data": jpeg_of(image)}
            fields |= {"width": SIZE[0], "height": SIZE[1]}
            inlet.put(ClientFrame(**fields, request_id=now_ns, capture_ns=now_ns, deadline_ns=0))

    def _close(self):
        self.stop_node()
        self._is_closed = True
        self.starts += 1

    def stop_node(self):
        node, self.node = self.node, None
        if node is not None:
            node.close()

    def restart_node(self):
        self.stop_node()
        self.node = start_node(self._folder / "node.toml")

    def reload_node(self):
        self.node.reload()

    def restart_sources(self):
        feeds = self.node.node.feeds
        before = {name: feeds[name].incarnation for name in self.RESTARTING}
        self.starts += 1
        self._rtsp.disconnect()
        for name in before:
            wait_for(lambda name=name: feeds[name].incarnation > before[name], f"{name} to return")

    def analyse(self, frames):
        channels = self.node.node.ledger.channels()
        goals = [(channel, channel.counts.ok + frames) for channel in channels]
        for channel, goal in goals:
            wait_for(lambda channel=channel, goal=goal: channel.counts.ok >= goal, "results")


def report(folder, *options):
    command = typer.Typer()
    command.command()(counts)
    days = ["--from", date.today() - timedelta(1), "--to", date.today()]
    words = map(str, ["--config", folder / "node.toml", "--json", *days, *options])
    return json.loads(CliRunner().invoke(command, list(words), catch_exceptions=False).stdout)


def totals(report):
    figures = {}
    for counter in report["counters"]:
        total = counter["total"]
        figures[counter["camera"], counter["name"]] = total["in"], total["out"]
    return figures


def edit_values(camera, *statements):
    for file in camera.rglob(values.VALUES_FILE):
        with closing(sqlite3.connect(file)) as database, database:
            for statement in statements:
                database.execute(statement)


@pytest.mark.usefixtures("gstreamer", "own_fork_server")
@pytest.mark.parametrize("seed", [1])
def test_every_kind_of_camera_gives_its_stored_counts(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(values, "_LIVE_BATCH_SECONDS", 0.1)
    monkeypatch.setattr(rtsp_camera, "WIDTHS", {"main": SIZE[0], "sub": SIZE[0] // 2})
    streams = {width: encoded_scene(width) for width in rtsp_camera.WIDTHS.values()}
    monkeypatch.setattr(rtsp_camera, "encoded", streams.get)
    luck = random.Random(seed)
    folder = tmp_path / "node"
    folder.mkdir()
    with ExitStack() as stack:
        cameras = MockCameras(folder, stack)
        events = [cameras.restart_node, cameras.restart_sources, cameras.reload_node]
        luck.shuffle(events)
        for event in (cameras.restart_node, *events):
            event()
            cameras.analyse(luck.randint(14, 20))

    stored = totals(report(folder))
    assert len(stored) == 21
    assert stored["ring", "all"][0] >= 3  # the walker is new after the restart of the writer
    recount = report(folder, "--recompute")
    assert (totals(recount), recount["notes"]) == (stored, [])

    # Releases up to 0.7 noted no restarts.
    earlier = shutil.copytree(folder, tmp_path / "earlier")
    keys = RESTART_KEY, NO_TOTALS_KEY
    edit_values(earlier / "history", f"DELETE FROM gates WHERE operator IN {keys}")
    recount = report(earlier, "--recompute")
    assert totals(recount) == stored
    (note,) = recount["notes"]
    assert note.startswith("the restarts of ring until")
