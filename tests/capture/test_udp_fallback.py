"""A camera that refuses TCP is read over UDP, unless its URI requires TCP."""

import itertools
import os
from contextlib import closing

import msgspec
import pytest

from edgesdk.capture import CameraState, CaptureSupervisor, parse_source, private_network
from edgesdk.capture.demand import FrameDemand
from edgesdk.capture.frames import CameraRefusal
from edgesdk.capture.worker import open_reader
from edgesdk.errors import CaptureError
from tests.capture.conftest import pictures
from tests.capture.rtsp_camera import MockRtspCamera
from tests.waiting import wait_for


def connect(url):
    """Opens the main stream without the pauses between requests."""
    return closing(open_reader(parse_source(f"{url}/main"), lambda seconds: None))


@pytest.mark.parametrize(
    ("tcp_status", "tcp_requests"), [(200, 1), (461, 1), (400, 3), (500, 3), (0, 3)]
)
def test_udp_is_used_however_tcp_is_refused(tcp_status, tcp_requests):
    camera = MockRtspCamera(tcp_status)
    with camera.serving() as url, connect(url) as reader:
        assert next(iter(reader))
    assert camera.requested_transports == ["tcp"] * tcp_requests + ["udp"]


@pytest.mark.parametrize("failures", [[500], [400], [0], [502, 0]], ids=str)
def test_a_passing_error_is_no_refusal_of_tcp(failures):
    camera = MockRtspCamera()
    camera.setup_failures = list(failures)
    with camera.serving() as url, connect(url) as reader:
        assert not reader.is_udp_fallback
    assert "udp" not in camera.requested_transports


def test_a_camera_that_fails_both_transports_while_it_boots_is_read_over_tcp():
    camera = MockRtspCamera()
    camera.setup_failures = [500] * 5
    with camera.serving() as url:
        with pytest.raises(CameraRefusal, match="500"):
            connect(url)
        with connect(url) as reader:
            assert not reader.is_udp_fallback


@pytest.mark.slow
def test_a_udp_connection_ends_only_when_tcp_works_again():
    camera = MockRtspCamera(500)
    with camera.serving() as url:
        with connect(url) as reader:
            frames = iter(reader)
            wait_for(lambda: camera.requested_transports[5:], "two probes", skip_s=10)
            assert len(list(itertools.islice(frames, 3))) == 3

            camera.tcp_status = None
            with pytest.raises(CaptureError, match="back to TCP"):
                wait_for(lambda: next(frames) is None, "the end of UDP", skip_s=600)

        camera.tcp_status = 500  # as if the probe had taken its only TCP session
        with connect(url) as reader:
            assert reader._demuxer._tcp_probe is None
        camera.tcp_status = None
        with connect(url) as reader:
            assert not reader.is_udp_fallback


@pytest.mark.slow
@pytest.mark.parametrize("streams", [["stream"], ["main stream", "sub-stream"]], ids=len)
def test_the_fallback_is_logged_once_and_tcp_is_tried_at_each_connection(streams, caplog):
    def has_connected(udp_requests):
        status = supervisor.status("door")
        is_streaming = status.state is CameraState.STREAMING
        has_requested = camera.requested_transports.count("udp") >= udp_requests
        is_playing = has_requested and camera.viewer_count == len(streams)
        return is_playing and is_streaming and list(status.udp_fallbacks) == streams

    camera = MockRtspCamera(461)
    with camera.serving() as url, CaptureSupervisor() as supervisor:
        substream = parse_source(f"{url}/sub") if "sub-stream" in streams else None
        source = msgspec.structs.replace(parse_source(f"{url}/main"), substream=substream)
        supervisor.add("door", source, ring=f"udp-fallback-{os.getpid()}", demand=FrameDemand())
        wait_for(lambda: has_connected(len(streams)), "the fallback")
        # If the main stream ended twice, the camera would seem to admit only one viewer.
        camera.disconnect(["sub" if substream else "main"])
        wait_for(lambda: has_connected(len(streams) + 1), "the next fallback")

        camera.tcp_status = None
        camera.disconnect()
        wait_for(lambda: not supervisor.status("door").udp_fallbacks, "TCP")
    for stream in streams:
        assert caplog.text.count(f"camera door: the {stream} is read over UDP") == 1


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
