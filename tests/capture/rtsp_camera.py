"""A mock RTSP camera that sends H.264 as single NAL units (RFC 2326, and RFC 6184, section 5.6)."""

import base64
import contextlib
import functools
import itertools
import re
import select
import socket
import struct
from fractions import Fraction

import av
import numpy as np

from tests.capture.test_odd_cameras import camera

FPS = 10
WIDTHS = {"main": 128, "sub": 64}
PAYLOAD_TYPE = 96
MARKER = 128
CLOCK_HZ = 90_000


@functools.cache
def encoded(width):
    """Returns the NAL units of each frame of one second, which begins with its only keyframe."""
    encoder = av.CodecContext.create("libx264", "w")
    encoder.width = encoder.height = width
    encoder.pix_fmt = "yuv420p"
    encoder.time_base = Fraction(1, FPS)
    encoder.options = {"preset": "ultrafast", "tune": "zerolatency"}
    frames = []
    for index in range(FPS):
        image = av.VideoFrame.from_ndarray(np.full((width, width), 90, np.uint8), "gray")
        image.pts = index
        (packet,) = encoder.encode(image)
        frames.append(re.split(b"\0{2,3}\1", bytes(packet))[1:])
    return frames


class MockRtspCamera:
    """Serves ``/main`` and ``/sub``.

    With *tcp_status*, it sends only over UDP, and answers a request for TCP with that status; with
    0 it closes the connection. The next requests for either transport get the statuses in
    *setup_failures*. The streams in *without_keyframes* send only their other frames.
    """

    def __init__(self, tcp_status=None):
        self.without_keyframes = set()
        self.requested_transports = []
        self.setup_failures = []
        self.tcp_status = tcp_status
        self._viewers = {}  # the name of each connection's stream

    @property
    def viewer_count(self):
        """Returns how many open connections get video. Only those can be disconnected."""
        return sum(connection.fileno() >= 0 for connection in list(self._viewers))

    @contextlib.contextmanager
    def serving(self):
        """Yields the base URL."""
        with camera(self._answer) as address:
            yield f"rtsp://{address}"

    def disconnect(self, names=WIDTHS):
        for connection, name in list(self._viewers.items()):
            if name in names:
                del self._viewers[connection]
                with contextlib.suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)

    def _answer(self, connection, request, _):
        udp_port = None
        while request:
            text = request.decode()
            name = "sub" if "/sub" in text else "main"
            status = 200
            headers = re.search(r"CSeq: \d+\r\n", text)[0] + "Session: 1\r\n"
            body = _description(name) if text.startswith("DESCRIBE") else ""
            if text.startswith("SETUP"):
                udp_port = re.search(r"client_port=(\d+)", text)
                self.requested_transports.append("udp" if udp_port else "tcp")
                if self.setup_failures:
                    status = self.setup_failures.pop(0)
                elif self.tcp_status is None and not udp_port:
                    headers += "Transport: RTP/AVP/TCP;interleaved=0-1\r\n"
                else:
                    headers += "Transport: RTP/AVP;unicast\r\n"
                    status = 200 if udp_port else self.tcp_status
            if not status:
                return

            response = f"RTSP/1.0 {status} Mock\r\n{headers}Content-Length: {len(body)}\r\n\r\n"
            connection.sendall((response + body).encode())
            if text.startswith("PLAY"):
                self._play(connection, name, udp_port and int(udp_port[1]))
                return
            request = connection.recv(4096)

    def _play(self, connection, name, udp_port):
        self._viewers[connection] = name
        sequences = itertools.count()
        with socket.socket(type=socket.SOCK_DGRAM) as udp_socket:
            for index, units in enumerate(itertools.cycle(encoded(WIDTHS[name]))):
                if index % FPS == 0 and name in self.without_keyframes:
                    continue
                for unit in units:
                    kind = PAYLOAD_TYPE + (MARKER if unit is units[-1] else 0)
                    stamp = (index + 1) * CLOCK_HZ // FPS
                    packet = struct.pack("!BBHII", 0x80, kind, next(sequences), stamp, 1) + unit
                    if udp_port:
                        udp_socket.sendto(packet, ("127.0.0.1", udp_port))
                    else:
                        connection.sendall(b"$\0" + struct.pack("!H", len(packet)) + packet)

                if select.select([connection], [], [], 1 / FPS)[0] and not connection.recv(4096):
                    return


def _description(name):
    parameter_sets = b",".join(map(base64.b64encode, encoded(WIDTHS[name])[0][:2])).decode()
    return (
        f"v=0\r\nm=video 0 RTP/AVP {PAYLOAD_TYPE}\r\na=rtpmap:{PAYLOAD_TYPE} H264/{CLOCK_HZ}\r\n"
        f"a=fmtp:{PAYLOAD_TYPE} sprop-parameter-sets={parameter_sets}\r\n"
    )
