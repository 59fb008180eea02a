"""A mock camera that captures numbered frames on the clock, whether or not anybody reads them."""

from __future__ import annotations

import contextlib
import functools
import io
import itertools
import re
import time

import av
import cv2
import numpy as np

from edgesdk.capture.readers.synthetic import scene
from tests.capture.test_odd_cameras import MULTIPART, OK, camera

FPS = 10
GOP = 10
FRAMES = 1200
SIZE = 128, 96
SECOND = 10**9
_KEYFRAMES = f"keyint={GOP}:min-keyint={GOP}:scenecut=0"
ENCODINGS = {
    "h264": ("libx264", {"x264-params": f"{_KEYFRAMES}:bframes=0", "preset": "veryfast"}),
    "h264 B-frames": ("libx264", {"x264-params": f"{_KEYFRAMES}:b-adapt=0", "preset": "veryfast"}),
    "mpeg4": ("mpeg4", {"g": str(GOP), "qmin": "2", "qmax": "2", "sc_threshold": "1000000000"}),
}
_SCENE = scene(1, *SIZE)


def image(index):
    pixels = np.empty((SIZE[1], SIZE[0], 3), np.uint8)
    _SCENE.draw(index, pixels)
    return pixels


@functools.cache
def transport_stream(encoding):
    """Returns the MPEG-TS bytes of each frame, in decoding order."""
    codec, options = ENCODINGS[encoding]
    output = io.BytesIO()
    ends = [0]
    with av.open(output, "w", format="mpegts", options={"flush_packets": "1"}) as container:
        stream = container.add_stream(codec, rate=FPS, options=options)
        stream.codec_context.width, stream.codec_context.height = SIZE
        for index in range(FRAMES):
            for packet in stream.encode(av.VideoFrame.from_ndarray(image(index), "bgr24")):
                container.mux_one(packet)
                ends.append(output.tell())
    data = output.getvalue()
    return [data[start:end] for start, end in itertools.pairwise(ends)]


class LiveCamera:
    """Serves ``/mjpeg``, ``/video.ts``, and ``/live.m3u8`` with one segment per keyframe."""

    def __init__(self, encoding="h264"):
        self._chunks = transport_stream(encoding)
        self._start_ns = time.monotonic_ns() - 3 * SECOND
        self._stalled_until_ns = 0

    @contextlib.contextmanager
    def serving(self):
        """Yields the base URL."""
        with camera(self._answer) as address:
            yield f"http://{address}"

    def taken_ns(self, index):
        return self._start_ns + index * SECOND // FPS

    def stall_network(self, seconds):
        """Delays all bytes until *seconds* from now."""
        self._stalled_until_ns = time.monotonic_ns() + seconds * SECOND

    def _newest_index(self):
        return (time.monotonic_ns() - self._start_ns) * FPS // SECOND

    def _wait_for(self, index):
        due_ns = max(self.taken_ns(index), self._stalled_until_ns)
        time.sleep(max(0, due_ns - time.monotonic_ns()) / SECOND)

    def _answer(self, connection, request, _):
        path = request.split()[1].decode()
        self._wait_for(0)
        if path == "/live.m3u8":
            connection.sendall(OK + b"\r\n" + self._playlist())
        elif match := re.fullmatch(r"/(\d+)\.ts", path):
            first = int(match[1]) * GOP
            connection.sendall(OK + b"\r\n" + b"".join(self._chunks[first : first + GOP]))
        elif path == "/mjpeg":
            connection.sendall(OK + MULTIPART)
            for index in range(self._newest_index() + 1, FRAMES):
                self._wait_for(index)
                jpeg = cv2.imencode(".jpg", image(index))[1].tobytes()
                connection.sendall(b"--frame\r\n\r\n" + jpeg + b"\r\n")
        else:
            # Like many servers, it begins with old video: that of the last three keyframes.
            connection.sendall(OK + b"Content-Type: video/mp2t\r\n\r\n")
            for index in range((self._newest_index() // GOP - 2) * GOP, len(self._chunks)):
                self._wait_for(index)
                connection.sendall(self._chunks[index])

    def _playlist(self):
        complete_count = self._newest_index() // GOP
        first = max(0, complete_count - 10)
        lines = ["#EXTM3U", "#EXT-X-TARGETDURATION:1", f"#EXT-X-MEDIA-SEQUENCE:{first}"]
        for number in range(first, complete_count):
            lines += [f"#EXTINF:{GOP / FPS},", f"{number}.ts"]
        return "\n".join([*lines, ""]).encode()
