"""Defines the messages between the agent and an application's worker.

A worker has one *control* socket, which carries its events and the agent's new channels, and one
*channel* per calling thread. Requests are pickled. Everything that a worker sends is outside
input: it is msgpack of a bounded size, and is validated.
"""

from __future__ import annotations

import socket
import struct
import time
from typing import Any, NamedTuple

import msgspec

MAX_REPLY_BYTES = 8 << 20
MAX_EVENT_BYTES = 64 << 10
MAX_TEXT = 8000
"""Characters of an error or a log message."""

_LENGTH = struct.Struct("<I")
_FIRST_READ = 16 << 10


class WorkerSettings(msgspec.Struct, frozen=True):
    """The first message on the control socket. *memory* is in bytes; *agent* is its process id."""

    memory: int
    agent: int


class WorkerStarted(msgspec.Struct, frozen=True, tag=True):
    """Announces the process that runs the application's code."""

    pid: int


class WorkerEnded(msgspec.Struct, frozen=True, tag=True):
    """Reports that the worker and all of its children are gone, and why."""

    reason: str


class WorkerLog(msgspec.Struct, frozen=True, tag=True):
    """Carries one formatted record of the ``logging`` module."""

    logger: str
    level: int
    message: str


WorkerEvent = WorkerStarted | WorkerEnded | WorkerLog


class WorkerReply(msgspec.Struct, frozen=True, array_like=True):
    """Answers a request with a *value*, or an *error*: its class name and message.

    *retained*: the application still refers to the channel's frame buffer, which therefore must not
    be written again.
    """

    value: Any = None
    error: tuple[str, str] | None = None
    retained: bool = False


class SharedFrame(NamedTuple):
    """Locates a frame in the channel's buffer.

    Attributes:
        token: Identifies a YUV frame; see ``FrameView.serial``.
        planes: The offset and shape of the image, or of its Y, U and V planes.
        yuv: The colour space and range of the planes.
    """

    token: int
    planes: tuple[tuple[int, tuple[int, ...]], ...]
    yuv: tuple[int, int]
    colour: Any
    box: tuple[int, int, int, int] | None


class ObjectHandle(NamedTuple):
    """Refers to a value that stayed in the worker."""

    number: int


def send_message(channel: socket.socket, body: bytes, descriptor: int | None = None) -> None:
    """Sends *body*, and with it a file *descriptor*. Raises OSError."""
    data = _LENGTH.pack(len(body)) + body
    sent = 0 if descriptor is None else socket.send_fds(channel, [data[:1]], [descriptor])
    channel.sendall(data[sent:], socket.MSG_NOSIGNAL)


def receive_message(
    channel: socket.socket, first: bytes = b"", *, limit: int = 1 << 32, until: float | None = None
) -> memoryview:
    """Returns the next message, of which *first* has been read already.

    Raises TimeoutError if it is still arriving at *until* (``time.monotonic``), ValueError unless
    there is exactly one message of at most *limit* bytes, EOFError and OSError.
    """
    data = bytearray(first)
    size = None
    while True:
        if size is None and len(data) >= _LENGTH.size:
            size = _LENGTH.size + _LENGTH.unpack_from(data)[0]
        if size is not None and (size > limit or len(data) > size):
            raise ValueError(f"a message of {size} bytes, of which {len(data)} arrived")
        if len(data) == size:
            return memoryview(data)[_LENGTH.size :]
        if data and until is not None and time.monotonic() > until:
            raise TimeoutError
        part = channel.recv(_FIRST_READ if size is None else min(size - len(data), 1 << 20))
        if not part:
            raise EOFError
        data += part
