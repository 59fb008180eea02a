"""Reads the files and the types of an ONNX model's weights, without a library or a runtime.

It follows the messages of ``onnx.proto`` that can lead to a tensor, and skips all other bytes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from edgesdk.inference.protobuf import read_fields

# By message: the numbers of its fields that can lead to a tensor, and their messages.
_NESTED = {
    "model": {7: "graph", 25: "function"},
    "function": {7: "node", 11: "attribute"},
    "graph": {1: "node", 5: "tensor", 15: "sparse"},
    "node": {5: "attribute"},
    "attribute": {5: "tensor", 6: "graph", 10: "tensor", 11: "graph", 22: "sparse", 23: "sparse"},
    "sparse": {1: "tensor", 2: "tensor"},
}
_OPERATOR_TYPE = 4
_DATA_TYPE = 2
_EXTERNAL_DATA = 13
_DATA_LOCATION = 14
_EXTERNAL = 1
_KEY = 1
_VALUE = 2
_MAX_ENTRY_BYTES = 4096


def external_locations(path: Path) -> list[str]:
    """Returns the sorted locations of the external tensors of the model at *path*, as written in
    it. Raises OSError, and ValueError if it is not a Protocol Buffers message."""
    locations: set[str] = set()
    with path.open("rb") as file:
        for message, span in _messages(file, path.stat().st_size):
            if message == "tensor":
                locations.update(_tensor_locations(file, span))
    return sorted(locations)


def graph_summary(path: Path) -> tuple[set[str], Counter[int]]:
    """Returns the operators of the model at *path*, and the bytes of that file's tensors by the
    number of their type. Raises as :func:`external_locations`."""
    operators = set()
    bytes_by_type: Counter[int] = Counter()
    with path.open("rb") as file:
        for message, span in _messages(file, path.stat().st_size):
            for number, value in read_fields(file, span):
                if (message, number) == ("node", _OPERATOR_TYPE):
                    operators.add(_text(file, value))
                elif (message, number) == ("tensor", _DATA_TYPE) and isinstance(value, int):
                    bytes_by_type[value] += len(span)
    return operators, bytes_by_type


def _messages(file: BinaryIO, size: int) -> Iterator[tuple[str, range]]:
    """Yields the name and the offsets of each tensor, and of each message that can lead to one."""
    waiting = [("model", range(size))]
    while waiting:
        message, span = waiting.pop()
        yield message, span
        if message == "tensor":
            continue
        for number, value in read_fields(file, span):
            if isinstance(value, range) and number in _NESTED[message]:
                waiting.append((_NESTED[message][number], value))


def _tensor_locations(file: BinaryIO, span: range) -> Iterator[str]:
    entries = []
    is_external = False
    for number, value in read_fields(file, span):
        if number == _DATA_LOCATION:
            is_external = value == _EXTERNAL
        elif number == _EXTERNAL_DATA and isinstance(value, range):
            entries.append(value)

    for entry in entries if is_external else ():
        texts = {number: _text(file, value) for number, value in read_fields(file, entry)}
        if texts.get(_KEY) == "location":
            yield texts.get(_VALUE, "")


def _text(file: BinaryIO, span: int | range) -> str:
    if not isinstance(span, range) or len(span) > _MAX_ENTRY_BYTES:
        raise ValueError("malformed entry of external data")
    file.seek(span.start)
    return file.read(len(span)).decode()
