"""The sub-stream covers the wait for the main stream's keyframe."""

import os

import msgspec
import pytest

from edgesdk.capture import parse_source
from edgesdk.capture.demand import FrameDemand
from tests.capture.rtsp_camera import WIDTHS, MockRtspCamera
from tests.waiting import wait_for

WAITING = "the main stream waits for a keyframe; the sub-stream is analysed"


@pytest.mark.slow
@pytest.mark.parametrize("tcp_status", [None, 200], ids=["tcp", "udp"])
def test_the_sub_stream_is_analysed_until_the_keyframe_of_each_connection(cameras, tcp_status):
    def status():
        return cameras.supervisor.status("door")

    camera = MockRtspCamera(tcp_status)
    camera.without_keyframes = {"main"}
    with camera.serving() as url:
        main = parse_source(f"{url}/main?edge.timeout=3s")
        source = msgspec.structs.replace(main, substream=parse_source(f"{url}/sub"))
        cameras.supervisor.add("door", source, ring=f"test-{os.getpid()}-a", demand=FrameDemand())
        wait_for(lambda: status().reason == WAITING, "the sub-stream")

        camera.without_keyframes = set()
        wait_for(lambda: status().width == WIDTHS["main"] and not status().reason, "the keyframe")

        camera.without_keyframes = {"main"}
        camera.disconnect()
        wait_for(lambda: status().reason == WAITING, "the sub-stream after a reconnection")
