"""A mock MJPEG camera, and a detector that takes each bright cell of its frames for a person."""

import http.server
import threading
import time
from contextlib import suppress

import cv2
import numpy as np

from tests.conftest import CELLS_CARD, GRID, cells_model

SIDE = 160
PORCH, STREET = (1, 2), (3, 0)
"""Cells as column and row: inside and outside of the manual's zone."""


def write_detector(folder):
    """Returns the path of the detector's card. It leaves existing files alone, because a running
    node may be reading them."""
    model = folder / "mock-people.onnx"
    if not model.exists():
        model.write_bytes(cells_model(side=SIDE))

    card = folder / "mock-people.toml"
    if not card.exists():
        text = CELLS_CARD.format(name="mock-people", side=SIDE)
        card.write_text(text.replace('"bright"', '"person"'))
    return card


def people_in(jpeg):
    """Returns the bright cells of an image."""
    image = cv2.imdecode(np.frombuffer(jpeg, np.uint8), cv2.IMREAD_GRAYSCALE)
    rows, columns = np.nonzero(cv2.resize(image, (GRID, GRID), interpolation=cv2.INTER_AREA) > 128)
    return set(zip(columns.tolist(), rows.tolist(), strict=True))


class MockCamera(http.server.ThreadingHTTPServer):
    """Shows a person in each cell of *people*, while it *is_on*."""

    def __init__(self, host="127.0.0.1"):
        super().__init__((host, 0), _Stream)
        self.url = f"http://{host}:{self.server_port}/video"
        self.people, self.is_on = [], True
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def close(self):
        self.is_on = False
        self.shutdown()
        self.server_close()


class _Stream(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        with suppress(OSError):
            if self.server.is_on:
                kind = b"multipart/x-mixed-replace; boundary=b"
                self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: %s\r\n\r\n" % kind)
            while self.server.is_on:
                cells = np.zeros((GRID, GRID, 3), np.uint8)
                for column, row in self.server.people:
                    cells[row, column] = 255
                frame = cv2.resize(cells, (SIDE, SIDE), interpolation=cv2.INTER_NEAREST)
                jpeg = cv2.imencode(".jpg", frame)[1].tobytes()
                head = b"--b\r\nContent-Type: image/jpeg\r\nContent-Length: %d\r\n\r\n" % len(jpeg)
                self.wfile.write(head + jpeg + b"\r\n")
                time.sleep(0.1)
