"""A real RTSP server that is stopped, frozen, and restarted with another resolution."""

from __future__ import annotations

import contextlib
import re
import shutil
import socket
import threading
import time
from collections.abc import Callable
from pathlib import Path

import av
import pytest

from edgesdk.capture import parse_source
from edgesdk.capture.authentication import _messages
from edgesdk.capture.frames import CameraRefusal
from edgesdk.capture.readers.ffmpeg import FFmpegReader
from edgesdk.capture.readers.synthetic import read_index

from .conftest import Cameras, Server, decode, pictures
from .test_odd_cameras import DIGEST, answer, camera, has_basic, has_digest


@pytest.fixture
def uri(rtsp: Server, videos: dict[str, Path], tmp_path: Path) -> str:
    shutil.copy(videos["h264"], tmp_path / "stream.mp4")
    return f"rtsp://admin:s3cret-word@127.0.0.1:{rtsp.port}/stream.mp4?play_count=0&edge.timeout=1s"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["h264", "h265"])
def test_frames_of_an_rtsp_camera_arrive_in_order(
    kind: str, rtsp: Server, videos: dict[str, Path], cameras: Cameras, tmp_path: Path
) -> None:
    shutil.copy(videos[kind], tmp_path / "stream.mp4")
    rtsp.start()
    began = time.monotonic_ns()
    name = cameras.add(f"rtsp://127.0.0.1:{rtsp.port}/stream.mp4?play_count=0")
    seen = cameras.read(name, count=20, visit=lambda f: (read_index(f.pixels()), f.properties))
    indices = [index for index, _ in seen]
    assert indices == sorted(indices)
    captured = [properties.capture_mono_ns for _, properties in seen]
    assert captured == sorted(captured)
    assert began <= captured[0] <= captured[-1] <= time.monotonic_ns()
    status = cameras.wait_state(name, "streaming")
    assert (status.codec, status.width, status.height) == (
        {"h265": "hevc"}.get(kind, kind),
        320,
        240,
    )


@pytest.mark.slow
def test_the_first_frames_of_a_connection_have_increasing_times(
    rtsp: Server, make_video: Callable[..., Path], tmp_path: Path
) -> None:
    """Where FFmpeg keeps some back to learn about the stream, they come at once."""
    make_video(tmp_path / "stream.mp4", "libx264", options={"bf": "0"})
    rtsp.start()
    shown = pictures(f"rtsp://127.0.0.1:{rtsp.port}/stream.mp4?play_count=0", 7)
    assert shown[-1].taken_ns - shown[0].taken_ns > 150_000_000, "of 240 ms"


@pytest.mark.slow
def test_frames_that_depend_on_a_lost_packet_are_dropped(
    rtsp: Server,
    make_video: Callable[..., Path],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """H.265's decoder does not always notice that the end of a picture did not come."""
    coding = "log-level=none:keyint=10:min-keyint=10:scenecut=0:bframes=0:crf=8"
    options = {"preset": "ultrafast", "x265-params": coding}
    make_video(tmp_path / "stream.mp4", "libx265", options=options)
    rtsp.start()

    def relay(viewer: socket.socket, request: bytes, _: int) -> None:
        with socket.create_connection(("127.0.0.1", rtsp.port)) as server:

            def ask() -> None:
                with contextlib.suppress(OSError):
                    while said := viewer.recv(65536):
                        server.sendall(said)

            server.sendall(request)
            threading.Thread(target=ask, daemon=True).start()
            ends = 0
            for message in _messages(server.makefile("rb")):
                is_end = message[:2] == b"$\0" and message[5] >= 128  # the last of a picture
                ends += is_end
                if not is_end or ends != 11:
                    viewer.sendall(message)

    # The server has no UDP, over which FFmpeg counts packets by itself.
    count = {"reorder_queue_size": "2", "rtsp_transport": "tcp"}
    given = av.open
    monkeypatch.setattr(
        av, "open", lambda *a, options, **k: given(*a, options=options | count, **k)
    )
    with camera(relay) as place:
        images, reader = decode(f"rtsp://{place}/stream.mp4?play_count=0&edge.transport=udp", 24)
    assert [read_index(image) for image in images] == [*range(10), *range(20, 34)]
    assert reader.damaged == 10


@pytest.mark.slow
def test_a_camera_that_restarts_with_another_resolution_comes_back(
    rtsp: Server, uri: str, cameras: Cameras, make_video: Callable[..., Path], tmp_path: Path
) -> None:
    rtsp.start()
    name = cameras.add(uri)
    before = cameras.read(name, count=5, visit=lambda f: (f.pixels().shape[0], f.epoch))
    assert before[-1][0] == 240
    stopped = time.monotonic()
    rtsp.kill()
    gone = cameras.wait_state(name, "reconnecting", since=stopped)
    assert "next try in" in (gone.reason or "")
    assert "s3cret-word" not in repr(cameras.history)
    make_video(tmp_path / "stream.mp4", "libx264", width=640, height=480)
    rtsp.start()
    seen = cameras.read(
        name,
        until=lambda frame: frame.properties.height == 480,
        visit=lambda frame: (frame.sequence, frame.epoch),
    )
    assert seen[-1][1] > before[-1][1], "a new connection is a new incarnation"
    sequences = [sequence for sequence, _ in seen]
    assert sequences == sorted(set(sequences))
    status = cameras.wait(name, lambda s: s.height == 480 and s.state.value == "streaming")
    assert status.restarts == 0, "the worker itself reconnects"


@pytest.mark.slow
def test_a_frozen_camera_is_stalled_then_reconnected_and_no_other_camera_notices(
    rtsp: Server, uri: str, cameras: Cameras
) -> None:
    rtsp.start()
    other = cameras.add("synthetic:?fps=50")
    name = cameras.add(uri)
    cameras.read(name, count=5)
    frozen = time.monotonic()
    rtsp.freeze()
    stalled = cameras.wait_state(name, "stalled", since=frozen)
    assert stalled.reason == "no frame for 1 s"
    gone = cameras.wait_state(name, "reconnecting", since=frozen)
    # FFmpeg's own patience ends first where the process had no time.
    assert re.search("silent for|timed out", gone.reason or "")
    back = time.monotonic()
    frames = [s.frames for n, _, s in cameras.history if n == name and s.state.value == "streaming"]
    assert max(frames) < gone.frames, "the frame that FFmpeg had held back is no sign of life"
    rtsp.thaw()
    cameras.wait_state(name, "streaming", since=back)
    before = cameras.supervisor.status(other).sequence
    sequences = cameras.read(other, count=20)
    assert sequences[-1] > before
    assert {status.state.value for n, _, status in cameras.history if n == other} <= {
        "connecting",
        "streaming",
    }
    assert cameras.supervisor.status(other).fps > 40


@pytest.mark.slow
def test_a_refusal_or_end_of_stream_is_reported_and_retried(
    rtsp: Server, uri: str, cameras: Cameras
) -> None:
    rtsp.start()
    address = f"rtsp://admin:s3cret-word@127.0.0.1:{rtsp.port}/"
    for path, said in (
        ("none.mp4", r"no such stream \(404\)"),
        ("stream.mp4?edge.transport=udp", r"does not support transport over UDP \(461\)"),
    ):
        with pytest.raises(CameraRefusal, match=said) as refused:
            FFmpegReader(parse_source(address + path))
        assert "s3cret-word" not in str(refused.value)
    name = cameras.add(f"{address}stream.mp4?play_count=1")
    status = cameras.wait_state(name, "reconnecting")
    assert "the server ended the stream" in (status.reason or "")
    assert "s3cret-word" not in (status.reason or "")
    cameras.wait_state(name, "reconnecting", since=time.monotonic())


@pytest.mark.slow
def test_a_camera_that_is_not_there_yet_is_waited_for(
    rtsp: Server, uri: str, cameras: Cameras
) -> None:
    name = cameras.add(uri)
    status = cameras.wait_state(name, "reconnecting")
    assert "refused" in (status.reason or "")
    rtsp.start()
    assert cameras.read(name, count=3)


@pytest.mark.slow
def test_a_server_that_accepts_and_never_answers_is_reported_as_silent(cameras: Cameras) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        name = cameras.add(f"rtsp://127.0.0.1:{port}/x?edge.timeout=0.5s")
        status = cameras.wait_state(name, "reconnecting")
    assert "no RTSP answer within 0.5 s" in (status.reason or "")


@pytest.mark.parametrize(
    ("status", "said"),
    [
        ("453 Not Enough Bandwidth", r"client or bandwidth limit \(453\)"),
        ("455 Method Not Valid", "the camera responded: 455 Method Not Valid"),
        ("503 Service Unavailable", r"the camera is busy \(503\)"),
        (f"401 Unauthorized\r\nWWW-Authenticate: {DIGEST}", "wrong user name or password"),
        (
            f"401 Unauthorized\r\nWWW-Authenticate: {DIGEST}, algorithm=SHA-256",
            "wrong user name or password",
        ),
        ("401 Unauthorized", "wrong user name or password"),
    ],
)
def test_a_refusal_quotes_the_cameras_response(status: str, said: str) -> None:
    def talk(connection: socket.socket, request: bytes, _: int) -> None:
        while request:
            line = "200 OK" if request.startswith(b"OPTIONS") else status
            answer(connection, status=line, request=request)
            request = connection.recv(4096)

    with camera(talk) as place, pytest.raises(CameraRefusal, match=said) as refused:
        FFmpegReader(parse_source(f"rtsp://admin:s3cret-word@{place}/"))
    assert "s3cret-word" not in str(refused.value)


LOGINS = {
    "no scheme": [],
    "403": [],
    "Basic without a realm": ["Basic"],
    "a Digest that it does not mean, and Basic": [DIGEST, 'Basic realm="cam"'],
    "a newer one, likewise": [f"{DIGEST}, algorithm=SHA-256", 'Basic realm="cam"'],
    "Digest with SHA-256": [f"{DIGEST}, algorithm=SHA-256"],
    "Digest with MD5, then SHA-256": [DIGEST, f"{DIGEST}, algorithm=SHA-256"],
}


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "moved"), [*((x, False) for x in LOGINS), ("no scheme", True)])
def test_a_right_password_opens_a_camera_that_asks_with(
    kind: str, moved: bool, rtsp: Server, uri: str
) -> None:
    """Some are ways that FFmpeg does not know, and it forgets the password at a redirect."""
    rtsp.start()

    def is_right(request: bytes) -> bool:
        return has_digest(request, "abc") if kind.startswith("Digest") else has_basic(request)

    def talk(connection: socket.socket, request: bytes, _: int) -> None:
        with socket.create_connection(("127.0.0.1", rtsp.port)) as real:
            threading.Thread(target=copy, args=(real, connection), daemon=True).start()
            while request:
                if is_right(request) or request[:1] == b"$":
                    real.sendall(request)
                else:
                    status = "403 Forbidden" if kind == "403" else "401 Unauthorized"
                    answer(connection, *LOGINS[kind], status=status, request=request)
                request = connection.recv(4096)

    def redirect(connection: socket.socket, request: bytes, _: int) -> None:
        there = f"302 Found\r\nLocation: rtsp://{place}/stream.mp4?play_count=0"
        answer(connection, status=there, request=request)

    with camera(talk) as place, camera(redirect) as first:
        url = f"rtsp://j%C3%BCrgen:s3%3Acr%40t@{first if moved else place}/stream.mp4?play_count=0"
        assert len(pictures(url, 5)) == 5
        if moved:
            with pytest.raises(
                CameraRefusal, match=f"redirected to rtsp://{place}.* requires auth"
            ):
                pictures(url.replace("127.0.0.1", "localhost"), 1)


def copy(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)
