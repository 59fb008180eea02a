"""The messages between a node and a client (docs/reference/peer-protocol.md). No I/O."""

from __future__ import annotations

import ipaddress
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from edgesdk.capture.client.lists import ClientList
from edgesdk.core.detection_rows import MAX_ROWS
from edgesdk.core.results import STATE_NUMBERS, measurement_items
from edgesdk.errors import MalformedMessage

if TYPE_CHECKING:
    from edgesdk.support.records import ResultRecord

VERSION = 1
MAX_IN_FLIGHT = 32
"""Requests per connection."""
MAX_IMAGE_BYTES = 16 << 20
MAX_MESSAGE_BYTES = 1 << 16
"""Of any message other than a request."""
MAX_RESULTS = 256
MAX_RECTANGLES = 64
MAX_NODES = 32
MAX_REVOCATIONS_BYTES = 48 << 10
MAX_BUDGET_US = 60_000_000
NO_IMAGE = 0
"""The format of a request that has only detections."""

PREFIX = struct.Struct("!IB")
"""A message's length, which includes its kind, and the kind."""
REQUEST = struct.Struct("!QIBBBHHHfB")
"""A request's fields up to the length of its model."""
OPTIONS_LENGTH = struct.Struct("!H")
_OPTIONS = struct.Struct("!QI?B")
_RECTANGLE = struct.Struct("!4H")
_LIST = struct.Struct("!HHH")
_LISTED = struct.Struct("!5fHB")
_DETECTION = struct.Struct("=5fi8x31sx")  # an edge_detection
_TAKES_OPTIONS_AND_LISTS = b"\x03"
_WELCOME = struct.Struct("!HHI")
_ADDRESS = struct.Struct("!4sH")
_ANSWER = struct.Struct("!QBI")
_COUNTS = struct.Struct("!HH")
_RESULT = struct.Struct("!5fH")
_SIZE = struct.Struct("!HH")
_FRAME = struct.Struct("!QQIB")
_VALUE_COUNTS = struct.Struct("!IB")
_VALUE = struct.Struct("!B?qd")
_CHANGE = struct.Struct("!HB")
_MAX_CHANGED_BYTES = 8192
_LABEL_BYTES = 63
_NAME_BYTES = 31
_U16 = 0xFFFF
_U32 = 0xFFFFFFFF


class MessageKind(IntEnum):
    WELCOME = 1
    REVOCATIONS = 2
    NODES = 3
    PING = 4
    PONG = 5
    REQUEST = 6
    ANSWER = 7
    REQUEST_WITH_OPTIONS = 8
    MEASUREMENTS = 9
    FEATURES = 10
    CHANGES = 11


class Status(IntEnum):
    OK = 0
    BUSY = 1
    LATE = 2
    LIMITED = 3
    NO_MODEL = 4
    LOADING = 5
    INVALID = 6
    FAILED = 7
    NO_CAMERA = 8


class Refusal(Exception):
    """Ends a request without results."""

    def __init__(self, status: Status, message: str) -> None:
        super().__init__(message)
        self.status = status


@dataclass(frozen=True, slots=True)
class RequestFields:
    """The fields of a request before its model, whose length is *model_bytes*. Not validated."""

    id: int
    budget_us: int
    format: int
    colour_space: int
    colour_range: int
    width: int
    height: int
    limit: int
    threshold: float
    model_bytes: int

    @classmethod
    def unpack(cls, data: bytes, size: int) -> RequestFields:
        """Reads the start of a request of *size* bytes. Raises MalformedMessage."""
        if len(data) != REQUEST.size or size < REQUEST.size + data[-1]:
            raise MalformedMessage(f"a request of {size} bytes is shorter than its fields")
        return cls(*REQUEST.unpack(data))


@dataclass(frozen=True, slots=True)
class RequestOptions:
    """The options of a request. *capture_ns* is on the client's clock, and *age_us* before the
    request's first bytes. *rectangles* are x1, y1, x2, y2 in pixels. Not validated."""

    capture_ns: int = 0
    age_us: int = 0
    has_tiles: bool = False
    rectangles: Sequence[tuple[int, int, int, int]] = ()
    detections: ClientList | None = None

    @property
    def has_regions(self) -> bool:
        return self.has_tiles or bool(self.rectangles)

    @classmethod
    def unpack(cls, data: bytes) -> RequestOptions:
        """Ignores what later versions append. Raises MalformedMessage."""
        if len(data) < _OPTIONS.size:
            raise MalformedMessage(f"options of {len(data)} bytes are shorter than their fields")
        capture_ns, age_us, has_tiles, count = _OPTIONS.unpack_from(data)
        end = _OPTIONS.size + count * _RECTANGLE.size
        if count > MAX_RECTANGLES or end > len(data):
            raise MalformedMessage(f"options of {len(data)} bytes announce {count} rectangles")
        rectangles = list(_RECTANGLE.iter_unpack(data[_OPTIONS.size : end]))
        detections = _unpack_list(data[end:]) if end < len(data) else None
        return cls(capture_ns, age_us, has_tiles, rectangles, detections)


def _unpack_list(data: bytes) -> ClientList:
    """Reads the first MAX_ROWS detections, whatever their values. Raises MalformedMessage."""
    rows = []
    try:
        width, height, count = _LIST.unpack_from(data)
        offset = _LIST.size
        for _ in range(min(count, MAX_ROWS)):
            score, *box, label_id, label_bytes = _LISTED.unpack_from(data, offset)
            [label] = struct.unpack_from(f"{label_bytes}s", data, offset + _LISTED.size)
            offset += _LISTED.size + label_bytes
            rows.append(_DETECTION.pack(*box, score, label_id, label))
    except struct.error:
        raise MalformedMessage(f"a list of {len(data)} bytes is shorter than its rows") from None
    return ClientList(width, height, b"".join(rows))


class AnswerItem(NamedTuple):
    """A detection or a class. *box* is x1, y1, x2, y2 in pixels."""

    score: float
    box: Sequence[float]
    label_id: int
    label: str


def pack_message(kind: MessageKind, fields: bytes = b"") -> bytes:
    return PREFIX.pack(1 + len(fields), kind) + fields


def pack_welcome(node_id: str) -> bytes:
    limits = _WELCOME.pack(VERSION, MAX_IN_FLIGHT, MAX_IMAGE_BYTES)
    return pack_message(MessageKind.WELCOME, limits + _text(node_id))


def pack_features() -> bytes:
    return pack_message(MessageKind.FEATURES, _TAKES_OPTIONS_AND_LISTS)


def pack_nodes(addresses: Sequence[tuple[ipaddress.IPv4Address, int]]) -> bytes:
    packed = [_ADDRESS.pack(host.packed, port) for host, port in addresses[:MAX_NODES]]
    return pack_message(MessageKind.NODES, bytes([len(packed)]) + b"".join(packed))


def pack_answer(
    request: RequestFields,
    status: Status,
    elapsed_ns: int,
    message: str = "",
    results: Sequence[AnswerItem] = (),
    size: tuple[int, int] | None = None,
) -> bytes:
    """Packs the best of *results*, as many as *request* asks for, and the image's *size*."""
    best = sorted(results, key=lambda result: -result.score)[: min(request.limit, MAX_RESULTS)]
    parts = [
        _ANSWER.pack(request.id, status, min(elapsed_ns // 1000, _U32)),
        _text(message),
        _COUNTS.pack(min(len(results), _U16), len(best)),
    ]
    for result in best:
        parts.append(_RESULT.pack(result.score, *result.box, min(max(result.label_id, 0), _U16)))
        parts.append(_text(result.label, _LABEL_BYTES))
    if size is not None:
        parts.append(_SIZE.pack(*size))
    return pack_message(MessageKind.ANSWER, b"".join(parts))


def pack_measurements(
    record: ResultRecord, client_capture_ns: int, measurements: Mapping[str, Any]
) -> bytes:
    """Returns the fields of the message with the *measurements* of a frame's *record*."""
    count, items = measurement_items(measurements)
    state = STATE_NUMBERS[record.state]
    parts = [
        _FRAME.pack(record.sequence, client_capture_ns, record.incarnation & _U32, state),
        _text(record.app, _NAME_BYTES),
        _text(record.camera, _NAME_BYTES),
        _VALUE_COUNTS.pack(min(count, _U32), len(items)),
    ]
    for item in items:
        numbers = item.get("integer", 0), item.get("number", 0)
        parts.append(_text(item["name"].decode()))
        parts.append(_VALUE.pack(item["type"], item.get("truncated", False), *numbers))
        parts.append(_text(item.get("text", b"").decode()))
    return b"".join(parts)


def pack_record(fields: bytes, previous: bytes) -> bytes:
    """Returns the message with the *fields* of measurements, or if that is shorter, the one with
    their changes since the *previous* fields."""
    if len(fields) == len(previous) <= _MAX_CHANGED_BYTES:
        changed = np.flatnonzero(
            np.frombuffer(fields, np.uint8) != np.frombuffer(previous, np.uint8)
        )
        if len(changed) * _CHANGE.size < len(fields):
            changes = (_CHANGE.pack(offset, fields[offset]) for offset in changed.tolist())
            return pack_message(MessageKind.CHANGES, b"".join(changes))
    return pack_message(MessageKind.MEASUREMENTS, fields)


def _text(text: str, limit: int = 255) -> bytes:
    """Cuts *text* to *limit* bytes, between characters."""
    data = text.encode(errors="replace")[:limit].decode(errors="ignore").encode()
    return bytes([len(data)]) + data
