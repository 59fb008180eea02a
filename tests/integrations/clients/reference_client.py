"""A client written from docs/reference/peer-protocol.md alone. It shares no code with the node."""

import io
import socket
import ssl
import struct
from dataclasses import dataclass

import cv2
import numpy as np

from tests.waiting import PATIENCE

WELCOME, REVOCATIONS, NODES, PING, PONG, REQUEST, ANSWER = range(1, 8)
REQUEST_WITH_OPTIONS, MEASUREMENTS, FEATURES, CHANGES = 8, 9, 10, 11
NO_IMAGE, NV12, JPEG = 0, 4, 6
STATUSES = (
    "ok",
    "busy",
    "late",
    "limited",
    "no model",
    "loading",
    "invalid",
    "failed",
    "no camera",
)


@dataclass
class Answer:
    id: int
    status: str
    message: str
    total: int
    results: list  # label, score, box
    size: tuple


@dataclass
class Measurements:
    capture_ns: int
    application: str
    camera: str
    values: dict  # the integer of each name


class Fields(io.BytesIO):
    def take(self, layout):
        return struct.unpack(layout, self.read(struct.calcsize(layout)))

    def text(self):
        return self.read(self.take("B")[0]).decode()


def read_measurements(fields):
    _, capture_ns, _, _ = fields.take("!QQIB")
    record = Measurements(capture_ns, fields.text(), fields.text(), {})
    for _ in range(fields.take("!IB")[1]):
        name = fields.text()
        record.values[name] = fields.take("!BBqd")[2]
        fields.text()
    return record


def one_bright_cell(row, column, width=640, height=480):
    """Returns a BGR image in which the model `cells` detects that cell of a 4 x 4 grid."""
    image = np.zeros((height, width, 3), np.uint8)
    x, y = width // 4, height // 4
    image[row * y : (row + 1) * y, column * x : (column + 1) * x] = 255
    return image


def jpeg_of(image):
    return cv2.imencode(".jpg", image)[1].tobytes()


def nv12_of(image):
    planar = cv2.cvtColor(image, cv2.COLOR_BGR2YUV_I420).ravel()
    luma, chroma = np.split(planar, [image.shape[0] * image.shape[1]])
    return luma.tobytes() + chroma.reshape(2, -1).T.tobytes()


def pack_options(capture_ns=1, tiles=False, rectangles=(), detections=None, frame=(0, 0)):
    fields = struct.pack("!QIBB", capture_ns, 0, tiles, len(rectangles))
    fields += b"".join(struct.pack("!4H", *box) for box in rectangles)
    if detections is not None:
        fields += struct.pack("!3H", *frame, len(detections))
        for label, score, box in detections:
            fields += struct.pack("!5fHB", score, *box, 0, len(label.encode())) + label.encode()
    return struct.pack("!H", len(fields)) + fields


class ReferenceClient:
    def __init__(self, bundle, address):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.load_cert_chain(bundle)
        context.load_verify_locations(bundle)
        self.socket = context.wrap_socket(socket.create_connection(address, PATIENCE))
        self._reader = self.socket.makefile("rb")
        self._next_id = 1
        self._record = bytearray()
        self.measurements = []

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._reader.close()
        self.socket.close()

    def send(self, kind, fields=b""):
        self.socket.sendall(struct.pack("!IB", 1 + len(fields), kind) + fields)

    def receive(self, kind):
        """Returns the fields of the next message of *kind*. Raises OSError once the node closes."""
        while prefix := self._reader.read(5):
            length, received_kind = struct.unpack("!IB", prefix)
            fields = self._reader.read(length - 1)
            if received_kind == kind:
                return fields
            if received_kind == MEASUREMENTS:
                self._record = bytearray(fields)
            if received_kind == CHANGES:
                for offset, byte in struct.iter_unpack("!HB", fields):
                    self._record[offset] = byte
            if received_kind in (MEASUREMENTS, CHANGES):
                self.measurements.append(read_measurements(Fields(self._record)))
        raise ConnectionResetError("the node closed the connection")

    def submit(
        self,
        model,
        image,
        *,
        form=JPEG,
        size=(0, 0),
        budget_s=60,
        limit=100,
        threshold=0.5,
        **options,
    ):
        self._next_id += 1
        name = model if isinstance(model, bytes) else model.encode()
        fields = self._next_id, round(budget_s * 1e6), form, 0, 0, *size, limit, threshold
        request = struct.pack("!QIBBBHHHfB", *fields, len(name)) + name + image
        if options:
            self.send(REQUEST_WITH_OPTIONS, pack_options(**options) + request)
        else:
            self.send(REQUEST, request)
        return self._next_id

    def answer(self):
        fields = Fields(self.receive(ANSWER))
        request_id, status, _ = fields.take("!QBI")
        message, (total, count) = fields.text(), fields.take("!HH")
        results = []
        for _ in range(count):
            score, *box, _ = fields.take("!5fH")
            results.append((fields.text(), score, box))
        size = fields.read()
        return Answer(
            request_id,
            STATUSES[status],
            message,
            total,
            results,
            size and struct.unpack("!HH", size),
        )

    def ask(self, model, image, **options):
        self.submit(model, image, **options)
        return self.answer()
