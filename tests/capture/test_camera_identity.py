"""Cameras whose address another device has, and the set-ups that only look like that."""

import time

import pytest
from msgspec.structs import replace

from edgesdk.capture import onvif_discovery, parse_source
from edgesdk.capture.network.moved_cameras import MovedCameras
from edgesdk.capture.onvif_discovery import OnvifDevice
from edgesdk.capture.policies.camera_identity import IdentityCheck, Lease
from edgesdk.capture.status import CameraState, CameraStatus

DOOR = Lease("door", "20")
CAMERAS = [DOOR, Lease("yard", "21")]


def found(devices):
    """Reads words such as ``door@20``. All but the device ``nvr`` are of one model."""
    leases = [Lease(*word.split("@")) for word in devices.split()]
    return {lease: "recorder" if lease.onvif_id == "nvr" else "model" for lease in leases}


@pytest.mark.parametrize(
    ("searches", "verdict"),
    [
        pytest.param(["yard@20 door@21"], ("yard", "21"), id="swapped"),
        pytest.param(["yard@20"], ("yard", ""), id="taken while off"),
        pytest.param(["door@20 nvr@22", "nvr@20 door@22"], ("nvr", "22"), id="by a neighbour"),
        pytest.param(["yard@20 door@22", "", "yard@20"], ("yard", ""), id="lost answers"),
        pytest.param(["new@20 door@22"], ("", "22"), id="taken by a stranger, or reused"),
        pytest.param(["door@20", "nvr@20 door@22"], ("", "22"), id="replaced and reused"),
        pytest.param(["door@20 new@20", "new@20 door@22"], ("", "22"), id="reused later"),
        pytest.param(["yard@20 door@21", "door@20"], ("", ""), id="mended"),
        pytest.param(["door@20", "new@20 yard@21"], ("", ""), id="replaced, or a new id"),
        pytest.param([""], ("", ""), id="no discovery"),
        pytest.param(["door@22"], ("", ""), id="two addresses, or a silent relay"),
        pytest.param(["nvr@20 door@22"], ("", ""), id="behind a recorder"),
        pytest.param(["door@20 door@22 new@20"], ("", ""), id="several ids and clones"),
        pytest.param(["yard@20 yard@21"], ("", ""), id="replaced by a clone"),
        pytest.param(["new@20 door@22 door@23"], ("", ""), id="a clone is replaced"),
    ],
)
def test_only_positive_evidence_makes_a_camera_the_wrong_one(searches, verdict):
    check = IdentityCheck(DOOR)
    for second, devices in enumerate(searches):
        check.note_return(second)
        check.note_search(second, found(devices), CAMERAS)
    assert (check.wrong_id, check.moved_to) == verdict


def test_a_search_from_before_the_return_confirms_nothing():
    check = IdentityCheck(DOOR)
    check.note_return(10)
    check.note_search(9, found("door@20"), CAMERAS)
    assert check.is_awaited(12)


@pytest.mark.parametrize(
    ("devices", "return_interval_s", "expected_searches"),
    [("door@20", 86400, [1]), ("", 86400, [5]), ("door@20", 60, range(140, 160))],
)
def test_searches_in_a_day(devices, return_interval_s, expected_searches):
    check = IdentityCheck(DOOR)
    searches = 0
    for second in range(0, 86400, 5):
        if second % return_interval_s == 0:
            check.note_return(second)
        if check.is_due(second):
            check.note_search(second, found(devices), CAMERAS)
            searches += 1
    assert searches in expected_searches


@pytest.mark.parametrize(
    "status",
    [
        CameraStatus(state=CameraState.STREAMING),
        CameraStatus(state=CameraState.RECONNECTING, reason="wrong user name or password (401)"),
    ],
)
def test_the_status_names_whose_address_it_is(monkeypatch, status):
    addresses = {"urn:uuid:YARD": "192.168.1.20", "urn:uuid:DOOR": "192.168.1.21"}
    devices = [OnvifDevice((f"http://{host}/",), "", name) for name, host in addresses.items()]
    monkeypatch.setattr(onvif_discovery, "discover_devices", lambda: devices)
    door = replace(parse_source("rtsp://192.168.1.20/live"), onvif_id="door")
    yard = replace(parse_source("rtsp://192.168.1.21/live"), onvif_id="yard")
    cameras = [("door", door, status), ("yard", yard, status)]

    moved_cameras = MovedCameras()
    moved_cameras.note_status(door, CameraStatus(), status, time.monotonic())
    assert moved_cameras.explain(door, status).is_unverified
    moved_cameras.search_if_due(cameras, time.monotonic())
    moved_cameras._thread.join()
    moved_cameras.search_if_due(cameras, time.monotonic())

    explained = moved_cameras.explain(door, status)
    assert "20 now belongs to camera yard, and this camera is at 192.168.1.21" in explained.reason
    assert explained.wrong_camera in explained.reason
    assert not explained.is_unverified
