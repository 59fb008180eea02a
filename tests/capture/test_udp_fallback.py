"""A camera that refuses TCP is read over UDP, unless its URI requires TCP."""

import pytest

from edgesdk.capture import private_network
from edgesdk.capture.frames import CameraRefusal
from tests.capture.conftest import pictures
from tests.capture.rtsp_camera import MockRtspCamera


@pytest.mark.parametrize("tcp_status", [200, 461, 400, 500, 0])
def test_udp_is_used_however_tcp_is_refused(tcp_status):
    camera = MockRtspCamera(tcp_status)
    with camera.serving() as url:
        assert pictures(f"{url}/main", 1)
    assert camera.requested_transports == ["tcp", "udp"]


@pytest.mark.parametrize("tcp_status", [200, 461])
@pytest.mark.parametrize("setting", ["private=0", "verify=1", "transport=tcp"])
def test_the_setting_that_requires_tcp_is_named(setting, tcp_status, monkeypatch):
    monkeypatch.setattr(private_network, "_is_public", lambda address: address == "127.0.0.1")
    camera = MockRtspCamera(tcp_status)
    with camera.serving() as url, pytest.raises(CameraRefusal, match=f"{setting} requires TCP"):
        pictures(f"{url}/main?edge.{setting}", 1)
    assert camera.requested_transports == ["tcp"]


@pytest.mark.parametrize("status", [403, 453, 503])
def test_other_refusals_are_not_repeated_over_udp(status):
    camera = MockRtspCamera(status)
    with camera.serving() as url, pytest.raises(CameraRefusal, match=rf"\({status}\)"):
        pictures(f"{url}/main", 1)
    assert "udp" not in camera.requested_transports
