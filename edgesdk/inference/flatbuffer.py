"""Reads FlatBuffers, the format of TensorFlow Lite's files and of their metadata."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Any, NamedTuple

READ_ERRORS = (struct.error, IndexError)
"""Raised for an offset or a length that lies outside the data."""

_OFFSET_BYTES = 4


class Table(NamedTuple):
    """Reads the table at *position* in *data*. A field is named by its number in the schema, and
    an absent one is zero, empty or None. Nothing is allocated by a length that the data states."""

    data: memoryview
    position: int

    @classmethod
    def root(cls, data: bytes | memoryview) -> Table:
        start = cls(memoryview(data), 0)
        return cls(start.data, start._follow(0))

    def number(self, field: int, code: str) -> Any:
        """Returns a scalar, whose type is the :mod:`struct` format *code*."""
        position = self._field(field)
        return self._read(position, code) if position else 0

    def numbers(self, field: int, code: str, most: int) -> list[Any]:
        """Returns the first *most* scalars of a vector."""
        positions = self._vector(field, struct.calcsize(code))
        return [self._read(position, code) for position in positions[:most]]

    def content(self, field: int) -> memoryview:
        """Returns a vector of bytes without copying it."""
        positions = self._vector(field, 1)
        return self.data[positions.start : positions.stop]

    def text(self, field: int, most_bytes: int = 256) -> str:
        return bytes(self.content(field)[:most_bytes]).decode(errors="replace")

    def table(self, field: int) -> Table | None:
        position = self._field(field)
        return Table(self.data, self._follow(position)) if position else None

    def length(self, field: int) -> int:
        """Returns the length of a vector of tables."""
        return len(self._vector(field, _OFFSET_BYTES))

    def item(self, field: int, index: int) -> Table:
        """Returns one of a vector of tables."""
        return Table(self.data, self._follow(self._vector(field, _OFFSET_BYTES)[index]))

    def tables(self, field: int, most: int) -> Iterator[Table]:
        """Yields the first *most* of a vector of tables."""
        for position in self._vector(field, _OFFSET_BYTES)[:most]:
            yield Table(self.data, self._follow(position))

    def _read(self, position: int, code: str) -> Any:
        return struct.unpack_from(f"<{code}", self.data, position)[0]

    def _follow(self, position: int) -> int:
        """Returns the position that the reference at *position* points to."""
        return position + int(self._read(position, "i"))

    def _field(self, field: int) -> int:
        """Returns the position of a field; 0 if it is absent."""
        vtable = self.position - self._read(self.position, "i")
        slot = 4 + 2 * field
        offset = self._read(vtable + slot, "H") if slot < self._read(vtable, "H") else 0
        return self.position + offset if offset else 0

    def _vector(self, field: int, width: int) -> range:
        """Returns the positions of a vector's elements, which have *width* bytes each."""
        if not (position := self._field(field)):
            return range(0)

        position = self._follow(position)
        start = position + _OFFSET_BYTES
        return range(start, start + width * self._read(position, "I"), width)
