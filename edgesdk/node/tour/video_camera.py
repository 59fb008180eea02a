"""Serves a video file on loopback as a live H.264 camera, which two nodes can share."""

from __future__ import annotations

import io
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from fractions import Fraction
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import av

_ENCODER_OPTIONS = {"preset": "superfast", "tune": "zerolatency", "crf": "25", "threads": "1"}
_SEND_TIMEOUT_S = 10.0
_MAX_LAG_S = 0.5


@contextmanager
def video_camera(video: Path, fps: int) -> Iterator[str]:
    """Yields the URL of a camera that plays *video* in a loop, at *fps* frames per second. All
    clients see the same moment."""
    started_s = time.monotonic()
    closed = threading.Event()

    class Handler(BaseHTTPRequestHandler):
        timeout = _SEND_TIMEOUT_S

        def do_GET(self) -> None:
            with suppress(OSError):  # the node has disconnected
                self.send_response(200)
                self.send_header("Content-Type", "video/mp2t")
                self.end_headers()
                for chunk in _live_stream(video, fps, started_s):
                    if closed.is_set():
                        break
                    self.wfile.write(chunk)

        def log_message(self, format: str, *args: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = False  # Python must not exit while a thread is in the encoder
        threading.Thread(target=server.serve_forever, name="camera", daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/live.ts"
        finally:
            closed.set()
            server.shutdown()


def _live_stream(video: Path, fps: int, started_s: float) -> Iterator[bytes]:
    """Yields each frame as MPEG-TS when it is due, for a loop that began at *started_s*."""
    buffer = io.BytesIO()
    with (
        av.open(str(video)) as source,
        av.open(buffer, "w", "mpegts", {"flush_packets": "1"}) as output,
    ):
        original = source.streams.video[0]
        stream = output.add_stream("libx264", fps, _ENCODER_OPTIONS | {"g": str(fps)})
        stream.codec_context.width = original.codec_context.width
        stream.codec_context.height = original.codec_context.height

        elapsed_frames = int((time.monotonic() - started_s) * fps)
        number = elapsed_frames - elapsed_frames % original.frames
        while True:
            source.seek(0)
            for frame in source.decode(original):
                number += 1
                wait_s = started_s + number / fps - time.monotonic()
                if wait_s < -_MAX_LAG_S:  # its moment has passed
                    continue
                time.sleep(max(0.0, wait_s))

                frame.pts = number
                frame.time_base = Fraction(1, fps)
                output.mux(stream.encode(frame))
                yield buffer.getvalue()
                buffer.seek(0)
                buffer.truncate()
