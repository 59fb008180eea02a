"""Cameras are read from real RTSP servers. Neither of them offers Digest with SHA-256."""

import time

import pytest

from edgesdk.capture.readers.synthetic import read_index
from edgesdk.errors import CaptureError
from tests.capture.conftest import cameras, decode, write_video  # noqa: F401
from tests.capture.test_tls import certificates  # noqa: F401

from .servers import GStreamer, MediaMtx

FRAMES = 500
# Cameras send no B-frames, and a keyframe every second or so.
ENCODERS = {
    "h264": ("libx264", {"x264-params": "bframes=0:keyint=10"}),
    "h265": ("libx265", {"x265-params": "bframes=0:keyint=10:open-gop=0:log-level=none"}),
}


@pytest.fixture(scope="module")
def videos(tmp_path_factory):
    folder = tmp_path_factory.mktemp("videos")
    for codec, (encoder, options) in ENCODERS.items():
        options = options | {"preset": "ultrafast"}
        write_video(folder / f"{codec}.mp4", encoder, frames=FRAMES, options=options)
    return folder


def assert_is_read(url):
    images, _ = decode(url, 5)
    indexes = [read_index(image) for image in images]
    assert len(set(indexes)) == 5
    assert all(0 <= index < FRAMES for index in indexes)


@pytest.mark.parametrize("scheme", ["basic", "digest"])
@pytest.mark.parametrize("kind", [MediaMtx, GStreamer])
def test_each_codec_is_read_over_each_transport(kind, scheme, videos, tmp_path):
    with kind(tmp_path, videos, scheme) as server:
        for codec in ENCODERS:
            for transport in "tcp", "udp":
                assert_is_read(f"{server.url(codec)}?edge.transport={transport}")
        with pytest.raises(CaptureError, match=r"wrong user name or password \(401\)"):
            decode(server.url(password="mistyped"), 1)


@pytest.mark.parametrize("scheme", ["basic", "digest"])
@pytest.mark.parametrize("kind", [MediaMtx, GStreamer])
def test_tls_is_pinned_or_verified(kind, scheme, videos, certificates, tmp_path, monkeypatch):  # noqa: F811
    with kind(tmp_path, videos, scheme, certificates["trusted"]) as server:
        assert_is_read(server.url("h264"))
        with pytest.raises(CaptureError, match="certificate is not trusted"):
            decode(f"{server.url()}?edge.verify=1", 1)
        monkeypatch.setenv("SSL_CERT_FILE", str(certificates["authority"]))
        assert_is_read(f"{server.url('h265')}?edge.verify=1")


@pytest.mark.parametrize("kind", [MediaMtx, GStreamer])
def test_a_camera_returns_after_a_restart_of_its_server(kind, videos, cameras, tmp_path):  # noqa: F811
    server = kind(tmp_path, videos, "digest")
    with server:
        name = cameras.add(server.url())
        cameras.wait_state(name, "streaming")
        stopped = time.monotonic()
    lost = cameras.wait_state(name, "reconnecting", since=stopped)
    restarted = time.monotonic()
    with server:
        assert cameras.wait_state(name, "streaming", since=restarted).frames > lost.frames
