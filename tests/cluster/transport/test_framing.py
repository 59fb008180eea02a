"""Calls and answers on the wire: what comes back, and what hostile bytes can and cannot do."""

from __future__ import annotations

import contextlib
import struct
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgesdk.cluster.transport.framing import (
    AnswerHeader,
    CallHeader,
    pack_frame,
    read_answer,
    read_call,
    take_answer,
)
from edgesdk.cluster.transport.group_format import MAX_HEADER_BYTES, EncodedImage, GroupHeader
from edgesdk.errors import MalformedMessage

TOKEN = bytes(range(16))
GROUP = GroupHeader(1, 2, 3, "jpeg-90", (EncodedImage(300, 300, 3, 999),) * 2, b"reading")


class Wire:
    """The bytes of a connection whose other end closes after *data*."""

    def __init__(self, data: bytes = b"") -> None:
        self.data = bytearray(data)

    def read(self, count: int, deadline: float) -> bytes:
        if count > len(self.data):
            raise ConnectionResetError
        found = bytes(self.data[:count])
        del self.data[:count]
        return found


def written(header: Any, *parts: bytes, time_ns: int = 0) -> Any:
    return Wire(b"".join(pack_frame(time_ns, TOKEN, header, parts)))


def frame(fields: Any, payload: bytes = b"") -> Any:
    packed = bytes(8) + TOKEN + msgspec.msgpack.encode(fields)
    return Wire(struct.pack("!II", len(packed), len(payload)) + packed + payload)


def called(wire: Any) -> Any:
    return read_call(wire, idle_seconds=1, header_seconds=1)


side = st.integers(1, 1 << 14)
pictures_of_any_kind = st.lists(
    st.builds(EncodedImage, side, side, st.integers(0, 4), st.integers(1, 1 << 20)),
    min_size=1,
    max_size=8,
).map(tuple)


@given(
    pictures=pictures_of_any_kind,
    group=st.integers(0, (1 << 64) - 1),
    left_ns=st.integers(0, 1 << 60),
    reading=st.binary(max_size=1000),
)
def test_a_call_comes_back_as_it_was(pictures, group, left_ns, reading):
    header = CallHeader("group", GroupHeader(group, (1 << 64) - 1, 7, "raw", pictures, reading))
    wire = written(header, b"ab", b"c", time_ns=left_ns)
    assert called(wire) == (left_ns // 1000, TOKEN, header, 3)
    assert wire.data == b"abc"


def test_a_header_is_small():
    pictures = (EncodedImage(300, 300, 3, 20_000),) * 4
    call = CallHeader("group", GroupHeader(1, (1 << 64) - 1, 0, "jpeg-90", pictures))
    assert len(written(call).data) < 120


def test_a_newer_versions_further_fields_are_ignored():
    fields = msgspec.msgpack.decode(msgspec.msgpack.encode(CallHeader("group", GROUP)))
    fields[1][4][0].append("a field of a picture")
    fields[1] += ["a field of the group", {"nested": [1, [2, [3]]]}]
    fields.append("a field of the call")
    assert called(frame(fields))[2] == CallHeader("group", GROUP)
    assert read_answer(frame(["", "", b"p", "new"]), TOKEN, 1, 0)[1].provenance == b"p"


def test_an_older_versions_missing_fields_have_their_defaults():
    group = called(frame(["group", [1, 2, 0, "raw", [[1, 1, 0, 1]]]]))[2].group
    assert (group.reading, group.arguments) == (b"", 0)
    assert read_answer(frame([]), TOKEN, 1, 0)[1] == AnswerHeader()


def test_a_peers_messages_are_made_printable():
    said = frame(["failed", "\x1b[2Jgone\nTraceback (most recent call last)"])
    message = read_answer(said, TOKEN, 1, 0)[1].message
    assert message == " [2Jgone Traceback (most recent call last)"


@given(st.binary(max_size=400))
def test_any_bytes_are_a_frame_or_refused(data):
    begun = struct.pack("!II", len(data), 1) + data + b"x"
    for given_bytes in (data, begun):
        wire: Any = Wire(given_bytes)
        with contextlib.suppress(MalformedMessage, OSError):
            called(wire)
        wire = Wire(given_bytes)
        with contextlib.suppress(MalformedMessage, OSError):
            read_answer(wire, TOKEN, 100, 0)
        with contextlib.suppress(MalformedMessage):
            take_answer(bytearray(given_bytes), 100)


@given(st.integers(1, 200))
def test_answers_are_taken_whole_however_their_bytes_arrive(step):
    bodies = [b"", b"one", bytes(300)]
    data = b"".join(written(AnswerHeader(), body).data for body in bodies)
    received, taken = bytearray(), []
    for at in range(0, len(data), step):
        received += data[at : at + step]
        while (answer := take_answer(received, 300)) is not None:
            taken.append(answer.body)
    assert (taken, received) == (bodies, b"")


@given(data=st.data())
def test_a_call_with_flipped_bytes_is_a_call_or_refused(data):
    wire = written(CallHeader("group", GROUP), bytes(1998))
    for _ in range(data.draw(st.integers(1, 4))):
        wire.data[data.draw(st.integers(0, 100))] = data.draw(st.integers(0, 255))
    with contextlib.suppress(MalformedMessage, OSError):
        found = called(wire)
        assert found is None or isinstance(found[2], CallHeader)


@pytest.mark.parametrize("size", [0, 24, MAX_HEADER_BYTES + 1, (1 << 32) - 1])
def test_a_header_of_a_wrong_size_is_not_even_read(size):
    wire: Any = Wire(struct.pack("!II", size, 0) + bytes(100))
    with pytest.raises(MalformedMessage, match="header of"):
        called(wire)
    assert len(wire.data) == 100


def test_deep_and_endless_headers_are_refused():
    for packed in (b"\x91" * 5000, b"\xdd\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff"):
        data = struct.pack("!II", 24 + len(packed), 0) + bytes(24) + packed
        wire: Any = Wire(data)
        with pytest.raises(MalformedMessage):
            called(wire)


def test_an_answer_to_another_call_or_too_long_a_one_is_not_read():
    for token, most in ((bytes(16), 100), (TOKEN, 2)):
        wire = written(AnswerHeader(), b"abc")
        with pytest.raises(MalformedMessage):
            read_answer(wire, token, most, 0)
        assert wire.data.endswith(b"abc")


def test_a_header_that_no_peer_would_read_is_not_sent():
    large = GroupHeader(1, 2, 3, "raw", (EncodedImage(1, 1, 0, 1),), bytes(9000))
    with pytest.raises(MalformedMessage, match="header of"):
        written(CallHeader("group", large))
