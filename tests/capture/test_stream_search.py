"""Finds a camera's streams from its address. ONVIF is a mock; the RTSP server is real."""

import io
import re
import shutil
from contextlib import contextmanager

import pytest

from edgesdk.capture import onvif, onvif_discovery
from edgesdk.capture.network.http_client import NotJpeg
from edgesdk.capture.onvif_discovery import OnvifDevice
from edgesdk.cli.init_cameras import CameraCollector
from edgesdk.errors import CaptureError
from edgesdk.node.diagnostics import vendors
from edgesdk.node.diagnostics.camera import diagnose_camera
from edgesdk.node.diagnostics.probing import StreamProbe
from edgesdk.node.diagnostics.stream_search import (
    CameraAccount,
    LoginRejected,
    find_streams,
    search_device,
)
from edgesdk.node.diagnostics.vendors import VendorPaths
from edgesdk.support.listen import free_port
from tests.capture.conftest import write_video
from tests.capture.on_demand.scenes import MockTwoStreamCamera
from tests.capture.onvif_camera import Profile, onvif_camera
from tests.capture.test_odd_cameras import camera
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

ACCOUNT = CameraAccount("admin", "p@ss:/#")
LOGIN = "admin:p%40ss%3A%2F%23@"


@pytest.fixture(autouse=True)
def only_own_ports(monkeypatch):
    """No other server of this machine is contacted."""
    monkeypatch.setattr(onvif, "PORTS", ())
    monkeypatch.setattr(onvif.ask_onvif, "__kwdefaults__", {"timeout": 2.0, "ports": ()})
    monkeypatch.setattr(vendors, "PORTS", {"rtsp": [free_port()], "http": [free_port()]})
    monkeypatch.setattr("edgesdk.node.diagnostics.camera.WATCH_SECONDS", 0.2)
    monkeypatch.setattr("edgesdk.node.diagnostics.probing._GUESS_TIMEOUT", "60s")


@pytest.fixture
def streams(rtsp, tmp_path, monkeypatch):
    """Returns the place of a server with main.mp4, a smaller sub.mp4, and its copy copy.mp4."""
    write_video(tmp_path / "main.mp4", "libx264", width=320, height=240)
    write_video(tmp_path / "sub.mp4", "libx264", width=160, height=120)
    shutil.copy(tmp_path / "sub.mp4", tmp_path / "copy.mp4")
    paths = {
        "Absent": VendorPaths("/none.mp4"),
        "Same size": VendorPaths("/copy.mp4", "/sub.mp4"),
        "Known": VendorPaths("/main.mp4", "/sub.mp4"),
    }
    monkeypatch.setattr(vendors, "PATHS", {"rtsp": paths, "http": {}})
    vendors.PORTS["rtsp"].append(rtsp.start().port)
    return f"127.0.0.1:{rtsp.port}"


def both(place):
    return f"rtsp://{LOGIN}{place}/main.mp4", f"rtsp://{LOGIN}{place}/sub.mp4"


def test_onvif_names_the_streams_of_each_channel(streams):
    elsewhere = streams.replace("127.0.0.1", "camera.invalid")
    profiles = [
        Profile("sub", f"rtsp://{elsewhere}/sub.mp4", width=720),
        Profile("off", f"rtsp://{elsewhere}/none.mp4", width=640),
        Profile("main", f"rtsp://{elsewhere}/main.mp4"),
        Profile("second", f"rtsp://{elsewhere}/copy.mp4", source="lens2"),
    ]
    with onvif_camera(*ACCOUNT, profiles) as port:
        channels = find_streams("127.0.0.1", ACCOUNT, port)
    assert channels == [both(streams), (f"rtsp://{LOGIN}{streams}/copy.mp4", "")]


def test_without_onvif_the_usual_paths_are_tried(streams):
    assert find_streams("127.0.0.1", ACCOUNT) == [both(streams)]


@pytest.mark.parametrize("wrong", ["port", "path"])
def test_init_corrects_a_url(streams, wrong, tmp_path):
    options = {"user": None, "password": None, "connects": True, "is_quiet": True}
    cameras = CameraCollector(tmp_path / "node.toml", lambda camera: None, **options)
    main, substream = both(streams)
    closed = f"127.0.0.1:{free_port()}"
    url = main.replace(streams, closed) if wrong == "port" else main.replace("main", "wrong")
    if wrong == "path":
        del vendors.PATHS["rtsp"]["Same size"]
    cameras.add(f"Door={url}")
    assert cameras.cameras == [("Door", "Door", main, substream if wrong == "path" else "")]


def test_doctor_lists_the_urls_at_another_port(streams):
    report = diagnose_camera(f"rtsp://{LOGIN}127.0.0.1:{free_port()}/wrong")
    assert f"rtsp://{streams}/main.mp4" in report.working


def test_a_rejected_password_is_not_repeated():
    attempts = []

    def refuse(connection, request, number):
        while request:
            if b"Authorization:" in request:
                attempts.append(request)
            sequence = re.search(rb"CSeq: \d+\r\n", request)[0]
            challenge = b'WWW-Authenticate: Digest realm="r", nonce="n"\r\n\r\n'
            connection.sendall(b"RTSP/1.0 401 Unauthorized\r\n" + sequence + challenge)
            request = connection.recv(4096)

    with camera(refuse) as place, onvif_camera("admin", "other", "rtsp://unused/") as port:
        vendors.PORTS["rtsp"].append(int(place.partition(":")[2]))
        with pytest.raises(LoginRejected, match="rejects the user name or password"):
            find_streams("127.0.0.1", ACCOUNT, port)
    assert len(attempts) == 1


def test_the_cause_is_named_if_onvif_lists_no_working_stream(streams):
    del vendors.PORTS["rtsp"][1:]
    with (
        onvif_camera(*ACCOUNT, f"rtsp://127.0.0.1:{free_port()}/main") as port,
        pytest.raises(CaptureError, match=r"ONVIF lists rtsp://.*/main: .*refused") as raised,
    ):
        find_streams("127.0.0.1", ACCOUNT, port)
    assert "p%40ss" not in str(raised.value)

    with (
        onvif_camera(*ACCOUNT, [Profile("audio", codec="")]) as port,
        pytest.raises(CaptureError, match="GetStreamUri failed: IncompleteConfiguration"),
    ):
        find_streams("127.0.0.1", ACCOUNT, port)


def test_a_sub_stream_that_cannot_run_beside_the_main_stream_is_left_out(monkeypatch):
    mock = MockTwoStreamCamera(0.3)
    mock.max_viewers = 1
    original = StreamProbe.playing

    @contextmanager
    def playing_until_gone(probe, url, **options):
        viewers = len(mock.viewers)
        with original(probe, url, **options) as size:
            yield size
        wait_for(lambda: len(mock.viewers) <= viewers, "the end of the connection")

    monkeypatch.setattr(StreamProbe, "playing", playing_until_gone)
    monkeypatch.setattr("edgesdk.capture.readers.http.HttpReader.__init__", is_not_jpeg)
    with mock.serving() as url:
        profiles = [Profile("main", f"{url}/main"), Profile("sub", f"{url}/sub", width=640)]
        with onvif_camera(*ACCOUNT, profiles) as port:
            device = search_device("127.0.0.1", ACCOUNT, port)
    assert [channel.substream for channel in device.channels.values()] == [""]
    assert "does not admit it beside the main stream" in device.notes[0]


def is_not_jpeg(*_, **__):
    raise NotJpeg("the mock sends video")


@pytest.mark.parametrize(
    ("text", "answers", "added"),
    [
        ("Hall={}#3", b"", {"Hall": 3}),
        ("Hall={}#all", b"", {"Hall 1": 1, "Hall 3": 3}),
        ("Hall={}", b"2\n3\n", {"Hall": 3}),
        ("Hall={}", b"Yard=synthetic:\n", {"Hall": 1}),
        ("Hall={}#2-3", b"", "no frames on channel 2"),
        ("Hall={}#7", b"", "its channels are 1, 3"),
    ],
)
def test_the_owner_chooses_the_channels_of_a_recorder(
    streams, tmp_path, monkeypatch, text, answers, added
):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(answers)))
    options = {"user": ACCOUNT.user, "password": ACCOUNT.password, "is_quiet": True}
    cameras = CameraCollector(tmp_path / "node.toml", lambda camera: None, connects=True, **options)
    profiles = [
        Profile(
            f"{name}{number}",
            f"rtsp://{streams}/{name}.mp4?n={number}",
            "H264",
            width,
            f"in{number}",
        )
        for number in (1, 3)
        for name, width in (("main", 1920), ("sub", 640))
    ]
    with onvif_camera(*ACCOUNT, profiles, inputs=["in1", "in2", "in3"]) as port:
        argument = text.format(f"127.0.0.1:{port}")
        if isinstance(added, str):
            with pytest.raises(CaptureError, match=added):
                cameras.add(argument)
            return
        cameras.add(argument, may_ask=True)

    expected = [(title, *(f"{url}?n={n}" for url in both(streams))) for title, n in added.items()]
    assert [camera[1:] for camera in cameras.cameras] == expected


def test_discovery_asks_which_cameras_to_add(streams, tmp_path, monkeypatch, capsys):
    answers = b"7\n2\nadmin\np@ss:/#\nIn/Out\n"
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(answers)))
    options = {"user": None, "password": None, "connects": True, "is_quiet": True}
    cameras = CameraCollector(tmp_path / "node.toml", lambda camera: None, **options)
    with onvif_camera(*ACCOUNT, f"rtsp://{streams}/main.mp4") as port:
        devices = [
            OnvifDevice(("http://127.0.0.1:9/onvif/device_service",), "Other\x1b"),
            OnvifDevice((f"http://127.0.0.1:{port}/onvif/device_service",), "Mock"),
        ]
        monkeypatch.setattr(onvif_discovery, "discover_devices", lambda: devices)
        cameras.discover()

    assert cameras.cameras == [("in-out", "In/Out", both(streams)[0], "")]
    printed = capsys.readouterr().err
    assert "Other\n" in printed
    assert "p%40ss" not in printed
