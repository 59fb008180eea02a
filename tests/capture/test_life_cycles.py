"""A connection that ends leaves nothing behind in its camera's worker."""

import contextlib
import os
import shutil
import socket
import threading
import time
from functools import partial

import msgspec
import pytest

from edgesdk.capture import parse_source, worker
from edgesdk.capture.demand import FrameDemand, private_ring
from edgesdk.capture.on_demand.stream_pair import StreamPair
from edgesdk.capture.publisher import Publisher
from edgesdk.capture.status import WorkerConfig
from edgesdk.capture.worker_control import WorkerControl, WorkerStopped
from edgesdk.core.ring import RingMissing, unlink
from edgesdk.errors import CaptureError
from tests.capture.live_camera import LiveCamera
from tests.capture.on_demand.scenes import MockTwoStreamCamera
from tests.capture.test_files import turn_clockwise
from tests.capture.test_odd_cameras import camera
from tests.leaks import assert_leaves_nothing
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

FRAMES_PER_CONNECTION = 4


class Link:
    """Forwards TCP connections to *port* while it *is_up*."""

    def __init__(self, port):
        self.is_up = True
        self._port = port
        self._connections = set()

    def forward(self, client, request, _):
        if not self.is_up:
            return
        with socket.create_connection(("127.0.0.1", self._port)) as server:
            self._connections.add(client)
            server.sendall(request)
            threading.Thread(target=self._copy, args=(client, server), daemon=True).start()
            self._copy(server, client)
            self._connections.discard(client)

    def cut(self):
        self.is_up = False
        for connection in list(self._connections):
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    @staticmethod
    def _copy(source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


@contextlib.contextmanager
def worker_parts(source, folder, **options):
    """Yields a recording worker's configuration, control and publisher, in this process."""
    config = WorkerConfig(
        name="door",
        source=source,
        ring=f"pytest.life.{os.getpid()}",
        parent=os.getppid(),
        record=str(folder / "door"),
        demand=FrameDemand(),
        **options,
    )
    with open(os.devnull, "r+b") as pipe:
        control = WorkerControl(pipe.fileno(), pipe.fileno(), config, b"")
        publisher = Publisher(config, control)
        try:
            yield config, control, publisher
        finally:
            publisher.abandon()
            with contextlib.suppress(RingMissing):  # a file's ring is left for the next worker
                unlink(private_ring(config.ring))


def assert_reconnections_leave_nothing(source, folder, end_connection, prepare=None, **options):
    with worker_parts(source, folder, **options) as (config, control, publisher):
        publish = publisher.publish
        published = []

        def publish_and_count(frame):
            publish(frame)
            published.append(frame.size)
            if len(published) >= FRAMES_PER_CONNECTION:
                end_connection()

        def connect():
            if prepare is not None:
                prepare()
            open_stream = partial(worker._connect, config, control, publisher, {})
            error = worker._connect_once(config, control, publisher, open_stream)
            # The caller holds the error while it waits, and during the next connection.
            assert error.__traceback__ is None
            return len(published) >= FRAMES_PER_CONNECTION

        def reconnect():
            published.clear()
            wait_for(connect, "a connection with frames")  # a busy machine may time out first

        publisher.publish = publish_and_count
        assert_leaves_nothing(reconnect)


@pytest.fixture
def ports(rtsp, lasting_server, videos, tmp_path):
    """Returns the port of each server, which starts when it is asked for."""
    with contextlib.ExitStack() as stack:

        def port_of(server):
            if server == "rtsp":
                shutil.copy(videos["h264"], tmp_path / "stream.mp4")
                return rtsp.start().port
            if server == "images":
                return lasting_server.port
            return int(stack.enter_context(LiveCamera().serving()).rpartition(":")[2])

        yield port_of


RTSP = "rtsp://{}/stream.mp4?play_count=0&edge.timeout=2s"
NETWORK_SOURCES = {
    "RTSP": ("rtsp", RTSP, {}, {}),
    "RTSP, buffered": ("rtsp", RTSP, {"idle": True}, {}),
    "RTSP, only recorded": ("rtsp", RTSP, {}, {"copy": True}),
    "RTSP, relayed": ("rtsp", RTSP, {"verify_rtsps": True}, {}),
    "MJPEG": ("images", "http://{}/stream", {}, {}),
    "MJPEG, buffered": ("images", "http://{}/stream", {"idle": True}, {}),
    "snapshots": ("images", "http://{}/shot?edge.interval=50ms&edge.timeout=300ms", {}, {}),
    "MPEG-TS": ("video", "http://{}/video.ts", {}, {}),
    "HLS": ("video", "http://{}/live.m3u8?edge.timeout=700ms", {}, {}),
}


@pytest.mark.parametrize("kind", NETWORK_SOURCES)
def test_a_lost_connection_leaves_nothing(kind, ports, tmp_path):
    server, uri, source_fields, options = NETWORK_SOURCES[kind]
    link = Link(ports(server))
    with camera(link.forward) as address:
        source = msgspec.structs.replace(parse_source(uri.format(address)), **source_fields)
        restore = partial(setattr, link, "is_up", True)
        assert_reconnections_leave_nothing(source, tmp_path, link.cut, restore, **options)


def fail():
    raise CaptureError("mock fault")


@pytest.mark.parametrize("kind", ["file", "rotated file", "synthetic", "MPEG-TS", "MJPEG"])
def test_a_connection_that_the_worker_ends_leaves_nothing(kind, videos, ports, tmp_path):
    if kind in NETWORK_SOURCES:
        server, uri, *_ = NETWORK_SOURCES[kind]
        uri = uri.format(f"127.0.0.1:{ports(server)}")
    elif kind == "synthetic":
        uri = "synthetic:?fps=100"
    else:
        uri = shutil.copy(videos["h264"], tmp_path / "video.mp4")
        if kind == "rotated file":
            turn_clockwise(uri)
    assert_reconnections_leave_nothing(parse_source(str(uri)), tmp_path, fail)


@pytest.mark.parametrize("stream", ["main", "sub"])
def test_the_failure_of_one_of_two_streams_leaves_nothing(stream, tmp_path):
    mock = MockTwoStreamCamera(0.3)
    with contextlib.ExitStack() as stack:
        url = stack.enter_context(mock.serving())
        source = msgspec.structs.replace(
            parse_source(f"{url}/main"), substream=parse_source(f"{url}/sub")
        )
        config, control, publisher = stack.enter_context(worker_parts(source, tmp_path))
        connect = partial(worker.open_reader, sleep=time.sleep, is_still=control.is_still)

        def run():
            with contextlib.suppress(WorkerStopped):
                StreamPair(config, control, publisher, connect).run()

        thread = threading.Thread(target=run)
        thread.start()
        stack.callback(thread.join)
        stack.callback(control.stop)

        def fail_and_recover():
            wait_for(lambda: publisher.frames and not control.status.reason, "both streams")
            mock.failed.add(stream)
            wait_for(lambda: "has failed" in (control.status.reason or ""), "the failure")
            mock.failed.clear()
            wait_for(lambda: not control.status.reason, "the recovery")

        # Frames stay available for some seconds, and hold their connection's decoder.
        assert_leaves_nothing(fail_and_recover, varying=("packet", "buffer", "frame"))
