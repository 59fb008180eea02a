"""Finds the applications in a file of JSON lines, and the types of their outputs.

It reads every line: a number plate may appear in one frame of an hour.
"""

from __future__ import annotations

import json
import os
import zlib
from contextlib import suppress
from typing import Annotated, Any, BinaryIO

import msgspec

from edgesdk.history.store.column_types import BUILT_IN, ColumnType, common_type, type_of_output

OutputTypes = dict[str, ColumnType]

# An extended attribute disappears with its file, and is unknown to retention and older releases.
_ATTRIBUTE = "user.edgesdk.types.1"
_CHECKED_BYTES = 4096


class LineTypes(msgspec.Struct):
    """Describes the first *size* bytes of a file: the output types by application, and the length
    of the *longest* line. *check* is the CRC-32 of the last of those bytes and of the rest."""

    apps: dict[str, OutputTypes] = {}
    longest: int = 0
    size: int = 0
    check: int = 0


class _Line(msgspec.Struct, gc=False):
    app: str
    outputs: dict[str, msgspec.Raw] | None = None


class _PlainItem(msgspec.Struct, gc=False, forbid_unknown_fields=True):
    box: list[Annotated[float, msgspec.Meta(ge=-1e15, le=1e15)]]
    score: Annotated[float, msgspec.Meta(ge=0, le=1)]
    label_id: Annotated[int, msgspec.Meta(ge=-1, lt=1 << 31)]
    label: str
    track_id: Annotated[int, msgspec.Meta(ge=0, lt=1 << 53)] | None


class _PlainDetections(
    msgspec.Struct, gc=False, forbid_unknown_fields=True, tag_field="type", tag="detections"
):
    items: list[_PlainItem]


_LINE = msgspec.json.Decoder(_Line)
_DETECTIONS = msgspec.json.Decoder(_PlainDetections)


def decode_json(data: bytes | str) -> Any:
    """Decodes as DuckDB does, which accepts NaN. Raises ValueError and RecursionError."""
    try:
        return msgspec.json.decode(data)
    except msgspec.DecodeError:
        return json.loads(data if isinstance(data, str) else data.decode())


def line_types(file: str, *, remember: bool = False) -> LineTypes:
    """Returns the types in *file*; damaged lines are skipped. Raises OSError.

    With *remember*, it stores them with the file if it can, and next time reads only new lines.
    """
    with open(file, "rb") as stream:
        types = (_read_cached_types(stream) if remember else None) or LineTypes()
        remembered_size = types.size
        stream.seek(remembered_size)

        previous: dict[tuple[str, str], msgspec.Raw] = {}
        for line in stream:
            _add_line(types, line, previous)
            types.longest = max(types.longest, len(line))
            if line.endswith(b"\n"):  # else it may still be written
                types.size += len(line)

        if remember and types.size > remembered_size:
            types.check = _check(stream, types)
            with suppress(OSError):
                os.setxattr(stream.fileno(), _ATTRIBUTE, msgspec.json.encode(types))
    return types


def _add_line(types: LineTypes, line: bytes, previous: dict[tuple[str, str], msgspec.Raw]) -> None:
    with suppress(ValueError, RecursionError, msgspec.DecodeError):
        record = _decode_line(line)
        outputs = types.apps.setdefault(record.app, {})
        for name, data in (record.outputs or {}).items():
            if data != previous.get((record.app, name)):  # most values repeat
                previous[record.app, name] = data
                outputs[name] = common_type(outputs.get(name), _type_of(bytes(data)))


def _decode_line(line: bytes) -> _Line:
    try:
        return _LINE.decode(line)
    except msgspec.DecodeError:
        record = decode_json(line)
        if isinstance(record, dict) and isinstance(outputs := record.get("outputs"), dict):
            encoded = {name: msgspec.Raw(json.dumps(output)) for name, output in outputs.items()}
            return _Line(msgspec.convert(record.get("app"), str), encoded)
        raise


def _type_of(data: bytes) -> ColumnType:
    if data.startswith(b'{"type":"detections"'):
        try:
            _DETECTIONS.decode(data)  # several times faster than inspecting each item
        except msgspec.DecodeError:
            pass
        else:
            return BUILT_IN["detections"]
    return type_of_output(decode_json(data))


def _read_cached_types(stream: BinaryIO) -> LineTypes | None:
    with suppress(OSError, ValueError, msgspec.DecodeError):
        types = msgspec.json.decode(os.getxattr(stream.fileno(), _ATTRIBUTE), type=LineTypes)
        if types.check == _check(stream, types):
            return types
    return None


def _check(stream: BinaryIO, types: LineTypes) -> int:
    start = stream.seek(max(0, types.size - _CHECKED_BYTES))
    described = msgspec.json.encode((types.apps, types.longest, types.size))
    return zlib.crc32(stream.read(types.size - start) + described)
