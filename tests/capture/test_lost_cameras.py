"""Cameras that are unreachable, or have another address."""

import socket
import time

import pytest
from msgspec.structs import replace

from edgesdk.capture import onvif_discovery, parse_source
from edgesdk.capture.network.moved_cameras import MovedCameras
from edgesdk.capture.network.reachability import REFUSED, unreachable
from edgesdk.capture.onvif_discovery import OnvifDevice
from edgesdk.capture.policies.address_search import SearchSchedule
from edgesdk.capture.status import NEXT_TRY, CameraState, CameraStatus
from edgesdk.capture.worker import open_reader
from edgesdk.errors import CaptureError


@pytest.mark.parametrize("scheme", ["rtsp", "rtsps", "http", "https"])
@pytest.mark.parametrize("verify", [0, 1])
def test_a_camera_that_drops_connections_is_unreachable(scheme, verify):
    # Linux drops further attempts while a listener's queue is full.
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server:
        host, port = server.getsockname()
        source = parse_source(f"{scheme}://{host}:{port}/?edge.timeout=0.2&edge.verify={verify}")
        with socket.create_connection((host, port)), pytest.raises(CaptureError) as error:
            open_reader(source, time.sleep)
    assert unreachable() in str(error.value)


def problem_of(moved_cameras, host, reason, onvif_id="door"):
    source = replace(parse_source(f"rtsp://{host}/live"), onvif_id=onvif_id)
    status = CameraStatus(state=CameraState.RECONNECTING, reason=f"{reason}{NEXT_TRY}1 s")
    return moved_cameras.explain(source, status).reason.partition(NEXT_TRY)[0]


@pytest.mark.parametrize(
    ("host", "reason", "names_dhcp"),
    [
        ("192.168.1.20", unreachable(), True),
        ("192.168.1.20", REFUSED, True),
        ("192.168.1.20", "there is no such stream (404)", False),
        ("127.0.0.1", REFUSED, False),
        ("camera.example", unreachable(), False),
    ],
)
def test_dhcp_is_named_only_where_it_can_be_the_cause(host, reason, names_dhcp):
    assert ("DHCP" in problem_of(MovedCameras(), host, reason)) == names_dhcp


def test_a_stopped_server_is_not_blamed_on_dhcp():
    assert problem_of(MovedCameras(), "192.168.1.20", REFUSED, onvif_id="") == REFUSED


@pytest.mark.parametrize(
    ("ids", "advice"),
    [
        ({21: "door", 22: "yard"}, "moved it to 192.168.1.21"),
        ({21: "urn:uuid:DOOR"}, "moved it to 192.168.1.21"),
        ({22: "yard"}, "may have changed"),
        ({21: "door", 22: "door"}, "may have changed"),
        ({20: "door"}, ""),
    ],
)
def test_only_the_same_camera_is_named(monkeypatch, ids, advice):
    devices = [OnvifDevice((f"http://192.168.1.{number}/",), "", ids[number]) for number in ids]
    monkeypatch.setattr(onvif_discovery, "discover_devices", lambda: devices)
    moved_cameras = MovedCameras()
    moved_cameras._search()

    problem = problem_of(moved_cameras, "192.168.1.20", REFUSED)
    assert advice in problem
    assert ("DHCP" in problem) == bool(advice)


def test_an_answer_from_before_the_outage_does_not_rule_out_dhcp(monkeypatch):
    devices = [OnvifDevice(("http://192.168.1.20/",), "", "door")]
    monkeypatch.setattr(onvif_discovery, "discover_devices", lambda: devices)
    source = replace(parse_source("rtsp://192.168.1.20/live"), onvif_id="door")
    moved_cameras = MovedCameras()
    moved_cameras._search()
    streaming = CameraStatus(state=CameraState.STREAMING)
    moved_cameras.note_status(source, streaming, CameraStatus(), time.monotonic())

    assert "DHCP" in problem_of(moved_cameras, "192.168.1.20", unreachable())


@pytest.mark.parametrize(
    ("lost_cameras_at", "expected_searches"),
    [
        (lambda second: [], [0]),
        (lambda second: ["restarting"] if second % 600 < 4 else [], [0]),
        (lambda second: ["battery"] if second % 120 > 10 else [], range(24, 33)),
        (lambda second: range(min(second, 10)), range(24, 34)),
    ],
)
def test_searches_in_a_day(lost_cameras_at, expected_searches):
    schedule = SearchSchedule()
    searches = [schedule.begins_search(lost_cameras_at(now), now) for now in range(0, 86400, 4)]
    assert sum(searches) in expected_searches
