"""A real HTTP camera, honest and hostile."""

from __future__ import annotations

import subprocess
import time
from contextlib import closing
from pathlib import Path

import pytest

from edgesdk.capture import parse_source
from edgesdk.capture.frames import CameraRefusal
from edgesdk.capture.readers.synthetic import read_index
from edgesdk.capture.worker import open_reader
from edgesdk.core.ring import ColourRange, ColourSpace, RingReader
from edgesdk.errors import CaptureError

from .conftest import Cameras, Server, decode, local_worker, pictures

pytestmark = pytest.mark.slow


def uri(server: Server, path: str, credentials: str = "") -> str:
    return f"http://{credentials}127.0.0.1:{server.port}/{path}"


def test_frames_of_an_mjpeg_camera_arrive_in_order(
    lasting_server: Server, cameras: Cameras
) -> None:
    name = cameras.add(uri(lasting_server, "stream"), slots=32)
    seen = cameras.read(name, count=20, visit=lambda f: (read_index(f.pixels()), f.properties))
    indices = [index for index, _ in seen]
    assert indices == list(range(indices[0], indices[0] + 20))
    properties = seen[-1][1]
    assert (properties.width, properties.height) == (320, 240)
    assert (properties.colour_space, properties.colour_range) == (
        ColourSpace.BT601,
        ColourRange.FULL,
    )
    assert 1 <= properties.qp <= 255
    for path in ("stream?bare", "chunked"):
        assert {(p.width, p.height) for p in pictures(uri(lasting_server, path), 5)} == {(320, 240)}


class MockClock:
    """Replaces the module ``time``, and advances only by :meth:`sleep`."""

    def __init__(self) -> None:
        self._now_ns = 0

    def monotonic_ns(self) -> int:
        return self._now_ns

    def monotonic(self) -> float:
        return self._now_ns / 1e9

    def sleep(self, seconds: float) -> None:
        self._now_ns += round(seconds * 1e9)

    def __getattr__(self, name: str) -> object:
        return getattr(time, name)


def test_the_rate_of_an_mjpeg_camera_is_measured(
    lasting_server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = MockClock()
    monkeypatch.setattr("edgesdk.capture.publisher.time", clock)
    with (
        local_worker(uri(lasting_server, "stream")) as (config, _, publisher),
        closing(open_reader(config.source, time.sleep)) as reader,
    ):
        decoded = next(iter(reader))
        for _ in range(5):
            clock.sleep(1 / 8)
            publisher.publish(decoded)
        with RingReader(config.ring) as ring:
            assert ring.take(1, latest=True)[0].properties.frame_rate == 8


def test_a_snapshot_is_fetched_at_each_interval(
    camera_server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = MockClock()
    monkeypatch.setattr("edgesdk.capture.readers.http.time", clock)
    url = uri(camera_server.start(), "shot?edge.interval=200ms")
    taken_ms = []
    with closing(open_reader(parse_source(url), clock.sleep)) as reader:
        for work_s, frame in zip((0.05, 0.15, 0.5, 0.05, 0), reader, strict=False):
            taken_ms.append(round(frame.taken_ns / 1e6))
            clock.sleep(work_s)

    # The schedule does not drift, and the snapshot at 600 ms is not made up for.
    assert taken_ms == [0, 200, 400, 900, 1000]
    next_images, _ = decode(url, 1)
    assert read_index(next_images[0]) == len(taken_ms), "one request per frame"


@pytest.mark.parametrize("kind", ["basic", "digest"])
def test_a_password_opens_the_camera_and_a_wrong_one_is_reported(
    kind: str, camera_server: Server
) -> None:
    options = ["--user", "admin", "--password", "p@ss:word"]
    camera_server.start(*options, *(["--digest"] if kind == "digest" else []))
    right = uri(camera_server, "shot?edge.interval=50ms", "admin:p%40ss%3Aword@")
    assert len(pictures(right, 4)) == 4
    with pytest.raises(CameraRefusal, match="wrong user name or password") as refused:
        pictures(uri(camera_server, "stream", "admin:wr0ng-word@"), 1)
    assert "wr0ng-word" not in str(refused.value)


def test_a_camera_that_restarts_with_another_resolution_comes_back(
    camera_server: Server, cameras: Cameras
) -> None:
    camera_server.start()
    name = cameras.add(uri(camera_server, "stream?edge.timeout=1s"))
    before = cameras.read(name, count=3, visit=lambda f: (f.properties.width, f.epoch))
    assert before[-1][0] == 320
    stopped = time.monotonic()
    camera_server.kill()
    cameras.wait_state(name, "reconnecting", since=stopped)
    camera_server.start("--width", "640", "--height", "480")
    seen = cameras.read(
        name, until=lambda f: f.properties.width == 640, visit=lambda f: (f.sequence, f.epoch)
    )
    assert seen[-1][1] > before[-1][1]
    assert cameras.wait(name, lambda s: s.width == 640).restarts == 0


def test_a_short_interruption_begins_no_new_incarnation(
    camera_server: Server, cameras: Cameras
) -> None:
    camera_server.start()
    name = cameras.add(uri(camera_server, "stream"))
    cameras.read(name, count=3)
    stopped = time.monotonic()
    camera_server.kill()
    cameras.wait_state(name, "reconnecting", since=stopped)
    back = time.monotonic()
    camera_server.start()
    again = cameras.wait_state(name, "streaming", since=back)
    assert again.incarnation == 1


def test_a_frozen_camera_is_stalled_then_reconnected(
    camera_server: Server, cameras: Cameras
) -> None:
    camera_server.start()
    name = cameras.add(uri(camera_server, "stream?edge.timeout=500ms"))
    cameras.read(name, count=3)
    frozen = time.monotonic()
    camera_server.freeze()
    cameras.wait_state(name, "stalled", since=frozen)
    cameras.wait_state(name, "reconnecting", since=frozen)
    back = time.monotonic()
    camera_server.thaw()
    cameras.wait_state(name, "streaming", since=back)


@pytest.mark.parametrize(
    ("path", "said"),
    [
        ("bomb", "60000x60000 frame is over the limit"),
        ("garbage", "30 consecutive frames were damaged"),
        ("page", "'text/html'; expected JPEGs"),
        ("missing", "(404)"),
        ("huge-part", "silent for 1 s"),
        ("silence", "silent for 0.5 s"),
        ("headers", "invalid HTTP response"),
        ("drip", "silent for 0.5 s"),
        ("half", "silent for 1 s"),
    ],
)
def test_a_hostile_server_is_left_with_a_reason(
    path: str, said: str, lasting_server: Server
) -> None:
    with pytest.raises(CaptureError) as caught:
        pictures(uri(lasting_server, f"{path}?edge.timeout=500ms"), 1000)
    assert said in str(caught.value)


def test_a_refused_connection_and_an_unknown_host_are_reported(
    camera_server: Server, cameras: Cameras
) -> None:
    refused = cameras.add(uri(camera_server, "stream"))
    # The resolver rejects a leading hyphen without asking a name server.
    unknown = [cameras.add(f"{kind}://-no-such-host.invalid/stream") for kind in ("http", "rtsp")]
    assert "refused" in (cameras.wait_state(refused, "reconnecting").reason or "")
    for name in unknown:
        status = cameras.wait_state(name, "reconnecting")
        assert "the host name is not known" in (status.reason or "")
        assert status.restarts == 0, "the worker lives on"


def test_an_untrusted_certificate_is_refused_until_the_user_accepts_it(
    camera_server: Server, cameras: Cameras, tmp_path: Path
) -> None:
    pem = tmp_path / "camera.pem"
    subprocess.run(
        [
            "openssl",
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:prime256v1",
            "-nodes",
            "-keyout",
            str(pem),
            "-out",
            str(tmp_path / "cert"),
            "-subj",
            "/CN=camera",
        ],
        check=True,
        capture_output=True,
    )
    pem.write_text(pem.read_text() + (tmp_path / "cert").read_text())
    camera_server.start("--certificate", str(pem))
    secure = f"https://127.0.0.1:{camera_server.port}/stream"
    refused = cameras.wait_state(cameras.add(secure), "reconnecting")
    assert "edge.verify=0 to accept it" in (refused.reason or "")
    assert cameras.read(cameras.add(f"{secure}?edge.verify=0"), count=3)
