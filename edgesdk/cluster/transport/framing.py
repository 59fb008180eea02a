"""The framing of calls and their answers.

A frame is the header and payload lengths (u32 each), the header, and the payload. A header starts
with a time in microseconds (u64: the caller's remaining time, or the peer's processing time) and
the call's token (16 bytes), followed by a msgpack array. Elements that a newer version appends to
any of these arrays are ignored.
"""

from __future__ import annotations

import struct
import time
from collections.abc import Sequence
from typing import Annotated, NamedTuple, Protocol, TypeVar

import msgspec

from edgesdk.cluster.transport.group_format import MAX_HEADER_BYTES, TOKEN_BYTES, GroupHeader
from edgesdk.errors import MalformedMessage

NO_TOKEN = bytes(TOKEN_BYTES)
"""Used by requests, which need no token."""

_LENGTHS = struct.Struct("!II")
_FIXED = struct.Struct(f"!Q{TOKEN_BYTES}s")
# Smaller frames are sent in one piece, because copying costs less than another TLS record.
_JOINED_BYTES = 1 << 16

_Header = TypeVar("_Header")


class Readable(Protocol):
    def read(self, count: int, deadline: float) -> bytes:
        """Returns exactly *count* bytes by *deadline* (``time.monotonic()``); raises OSError."""


class CallHeader(msgspec.Struct, frozen=True, array_like=True):
    """Describes a call: *verb* is the name of a request, or "group" for a frame group."""

    verb: Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
    group: GroupHeader | None = None


class AnswerHeader(msgspec.Struct, frozen=True, array_like=True):
    """The header of a response. *reason* is empty on success, or a code that *message* explains.

    *provenance* describes what produced a group's values, packed by the node that ran it.
    """

    reason: Annotated[str, msgspec.Meta(max_length=32)] = ""
    message: Annotated[str, msgspec.Meta(max_length=1024)] = ""
    provenance: Annotated[bytes, msgspec.Meta(max_length=4 << 10)] = b""


class CallAnswer(NamedTuple):
    """A response to the call with *token*, for which the peer took *held_us* microseconds."""

    held_us: int
    token: bytes
    header: AnswerHeader
    body: bytes


_encoder = msgspec.msgpack.Encoder()
_calls = msgspec.msgpack.Decoder(CallHeader)
_answers = msgspec.msgpack.Decoder(AnswerHeader)


def pack_frame(
    time_ns: int, token: bytes, header: CallHeader | AnswerHeader, parts: Sequence[bytes]
) -> list[bytes]:
    """Returns the pieces of a call or an answer whose payload is *parts*, one after the other.

    Raises MalformedMessage if the header is too long.
    """
    packed = _FIXED.pack(max(0, time_ns) // 1000, token) + _encoder.encode(header)
    _check_header_size(len(packed))
    size = sum(map(len, parts))
    pieces = [_LENGTHS.pack(len(packed), size) + packed, *filter(None, parts)]
    return [b"".join(pieces)] if size <= _JOINED_BYTES else pieces


def read_call(
    connection: Readable, *, idle_seconds: float, header_seconds: float
) -> tuple[int, bytes, CallHeader, int] | None:
    """Returns a call's time left in microseconds, its token, its header and the payload's length.

    Waits *idle_seconds* for it to begin; None if the connection ends before. Raises
    MalformedMessage.
    """
    try:
        lengths = connection.read(_LENGTHS.size, time.monotonic() + idle_seconds)
    except OSError:
        return None
    header_size, size = _LENGTHS.unpack(lengths)
    _check_header_size(header_size)
    packed = connection.read(header_size, time.monotonic() + header_seconds)
    return (*_unpack_header(packed, _calls), size)


def read_answer(
    connection: Readable, token: bytes, max_bytes: int, deadline: float
) -> tuple[int, AnswerHeader, bytes]:
    """Returns the time in microseconds that the peer took, its header and its payload.

    max_bytes: bytes that the payload may have. Raises MalformedMessage.
    """
    header_size, size = _answer_lengths(connection.read(_LENGTHS.size, deadline), max_bytes)
    held_us, echoed, header = _unpack_answer_header(connection.read(header_size, deadline))
    if echoed != token:
        raise MalformedMessage("a response belongs to another call")
    return held_us, header, connection.read(size, deadline) if size else b""


def take_answer(received: bytearray, max_bytes: int) -> CallAnswer | None:
    """Removes the first answer from *received* and returns it; None while it is incomplete.

    max_bytes: bytes that the payload may have. Raises MalformedMessage.
    """
    if len(received) < _LENGTHS.size:
        return None
    header_size, size = _answer_lengths(received, max_bytes)
    body_at = _LENGTHS.size + header_size
    if len(received) < body_at + size:
        return None
    packed = received[_LENGTHS.size : body_at]
    body = received[body_at : body_at + size]
    del received[: body_at + size]
    return CallAnswer(*_unpack_answer_header(bytes(packed)), bytes(body))


def _check_header_size(size: int) -> None:
    if not _FIXED.size < size <= MAX_HEADER_BYTES:
        raise MalformedMessage(f"a header of {size} bytes exceeds the limit of {MAX_HEADER_BYTES}")


def _answer_lengths(data: bytes | bytearray, max_bytes: int) -> tuple[int, int]:
    header_size, size = _LENGTHS.unpack_from(data)
    _check_header_size(header_size)
    if size > max_bytes:
        raise MalformedMessage(f"a response of {size} bytes exceeds the limit of {max_bytes}")
    return header_size, size


def _unpack_header(
    data: bytes, decoder: msgspec.msgpack.Decoder[_Header]
) -> tuple[int, bytes, _Header]:
    time_us, token = _FIXED.unpack_from(data)
    try:
        return time_us, token, decoder.decode(memoryview(data)[_FIXED.size :])
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise MalformedMessage(f"malformed header: {error}") from None


def _unpack_answer_header(data: bytes) -> tuple[int, bytes, AnswerHeader]:
    held_us, token, header = _unpack_header(data, _answers)
    if header.message:
        # The peer's text ends up in results and terminals, so replace unprintable characters.
        message = "".join(c if c.isprintable() else " " for c in header.message)
        header = msgspec.structs.replace(header, message=message)
    if header.reason == "malformed" and token == NO_TOKEN:
        raise MalformedMessage(f"the peer could not parse the call: {header.message}")
    return held_us, token, header
