"""A textured scene that a bright figure crosses, as frames and as a mock camera."""

import contextlib
import functools
import select
import time
from fractions import Fraction

import av
import cv2
import numpy as np

from edgesdk.capture.colours.conversion import FrameConverter
from edgesdk.capture.frames import DecodedFrame, write_nothing
from tests.capture.test_odd_cameras import OK, camera

SECOND = 10**9
MAIN_SIZE = 1280, 720
SPEED = 0.12  # frame widths per second
_TEXTURE = np.random.default_rng(0).integers(30, 130, (18, 32), np.uint8)


def figure_at(seconds, height):
    """Returns the box, in fractions of the frame, of a figure that has walked for *seconds*."""
    left = 0.1 + SPEED * seconds
    return left, 0.2, left + height / 3, 0.2 + height


def draw(size, box=None):
    pixels = cv2.resize(_TEXTURE, size, interpolation=cv2.INTER_CUBIC)
    if box is not None:
        x1, y1, x2, y2 = (np.array(box) * (size * 2)).round().astype(int)
        pixels[y1:y2, x1:x2] = 255
    return av.VideoFrame.from_ndarray(pixels, "gray").reformat(format="yuv420p")


def buffered_frame(size, box, taken_ns, loads, **fields):
    """Returns a frame as a buffered reader would. Each load appends its time to *loads*."""

    def load():
        loads.append(taken_ns)
        return FrameConverter().wrap(draw(size, box))

    return DecodedFrame(*size, write_nothing, taken_ns=taken_ns, load=load, **fields)


VISIT_SECONDS = 5


@functools.cache
def _encoded(size, fps, height):
    """Returns H.264 packets by second: first of the empty scene, then of a visit."""
    encoder = av.CodecContext.create("libx264", "w")
    encoder.width, encoder.height = size
    encoder.pix_fmt = "yuv420p"
    encoder.time_base = Fraction(1, fps)
    parameters = f"keyint={fps}:min-keyint={fps}:scenecut=0"
    encoder.options = {"preset": "ultrafast", "tune": "zerolatency", "x264-params": parameters}
    packets = []
    for index in range((1 + VISIT_SECONDS) * fps):
        frame = draw(size, figure_at(index / fps - 1, height) if index >= fps else None)
        frame.pts = index
        packets += map(bytes, encoder.encode(frame))
    return [packets[first : first + fps] for first in range(0, len(packets), fps)]


class MockTwoStreamCamera:
    """Serves ``/main`` and ``/sub``, which has another rate and aspect ratio, as MPEG-TS.

    *delays* has the seconds by which each is late. A stream that is in *failed* is refused, and
    one in *frozen* shows only the empty scene. It admits *max_viewers* connections.
    """

    def __init__(self, height, delays=(0, 0)):
        self.failed = set()
        self.failure = b"503 Busy"
        self.frozen = set()
        self._connections = {}
        self.max_viewers = 100
        self._streams = {
            "main": (MAIN_SIZE, 10, delays[0], _encoded(MAIN_SIZE, 10, height)),
            "sub": ((320, 240), 15, delays[1], _encoded((320, 240), 15, height)),
        }
        self._start_s = time.monotonic() - 2
        self._visit_seconds = []

    @property
    def viewers(self):
        """Returns the stream of each connection that its client has not closed."""
        names = []
        for connection, name in self._connections.copy().items():
            poller = select.poll()
            with contextlib.suppress(ValueError):  # it has just ended
                poller.register(connection, select.POLLRDHUP)
                if not poller.poll(0):
                    names.append(name)
        return names

    @contextlib.contextmanager
    def serving(self):
        """Yields the base URL."""
        with camera(self._answer) as address:
            yield f"http://user:hunter2@{address}"

    def visit(self):
        """Lets the figure cross soon. Returns the monotonic time at which both streams have shown
        all of that."""
        self._visit_seconds.append(int(time.monotonic() - self._start_s) + 1)
        return self._start_s + self._visit_seconds[-1] + VISIT_SECONDS + 1

    def _answer(self, connection, request, _):
        name = request.split()[1].decode().strip("/")
        if name in self.failed or len(self.viewers) >= self.max_viewers:
            connection.sendall(b"HTTP/1.1 %s\r\nContent-Length: 0\r\n\r\n" % self.failure)
            return

        self._connections[connection] = name
        try:
            self._play(connection, name)
        finally:
            del self._connections[connection]

    def _play(self, connection, name):
        size, fps, delay_s, seconds = self._streams[name]
        connection.sendall(OK + b"Content-Type: video/mp2t\r\n\r\n")
        file = connection.makefile("wb", buffering=0)
        with (
            contextlib.suppress(av.error.FFmpegError),  # the reader has gone
            av.open(file, "w", format="mpegts", options={"flush_packets": "1"}) as container,
        ):
            stream = container.add_mux_stream("h264", width=size[0], height=size[1])
            index = int(time.monotonic() - self._start_s - delay_s) * fps
            while name not in self.failed:
                time.sleep(max(0, self._start_s + delay_s + index / fps - time.monotonic()))
                second = 0 if name in self.frozen else self._second_shown(index // fps)
                packet = av.Packet(seconds[second][index % fps])
                packet.stream = stream
                packet.time_base = Fraction(1, fps)
                packet.pts = packet.dts = index
                packet.is_keyframe = index % fps == 0
                container.mux_one(packet)
                index += 1

    def _second_shown(self, second):
        for first in self._visit_seconds:
            if first <= second < first + VISIT_SECONDS:
                return 1 + second - first
        return 0
