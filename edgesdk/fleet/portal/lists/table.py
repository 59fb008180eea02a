"""The rows that the reader of every format produces, and the limits of a list."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from edgesdk.support.tables.limits import MAX_BYTES, check_count

MAX_ROWS = 1_000_000
MAX_COLUMNS = 1000


class ListRow(NamedTuple):
    """One camera of a list, as text by column name.

    number: the row in a table, or the position among the records of a document, from 1.
    sheet: the worksheet, if several are read.
    view: distinguishes the views of one site.
    error: why the row cannot be read.
    """

    number: int
    cells: dict[str, str]
    sheet: str = ""
    view: str = ""
    error: str = ""

    @property
    def label(self) -> str:
        """Returns how messages refer to the row."""
        return f"row {self.number} of {self.sheet}" if self.sheet else f"row {self.number}"


@dataclass
class ListTable:
    """A list's rows, which are read lazily, with *notes* for the user on how they are read."""

    format: str
    rows: Iterator[ListRow]
    notes: list[str] = field(default_factory=list)
    sheets: list[str] = field(default_factory=list)


def check_size(data: bytes) -> None:
    """Refuses an oversize text by counting bytes, before anything is decoded or parsed."""
    check_count(len(data), "bytes", MAX_BYTES)

    # The start of the text, without a byte order mark, blanks and the zeros of UTF-16.
    head = data[:200].replace(b"\0", b"").lstrip(b"\xef\xbb\xbf\xfe\xff \t\r\n")
    is_xml_or_json = re.match(rb'<|\{|\[\s*(?:[\[{"\d\]]|$)', head)
    if not is_xml_or_json:
        line_count = data.count(b"\n") or data.count(b"\r")
        check_count(line_count - 1, "rows", MAX_ROWS)  # without the header
        return

    gap = b"\0" if b"\0" in data[:200] else b""  # between the ASCII characters of UTF-16
    # JSON may escape the slashes of a URL.
    address_count = data.count(b":" + gap + b"/") + data.count(b":" + gap + b"\\")
    object_count = data.count(b"<") // 2 if head.startswith(b"<") else data.count(b"{")
    check_count(address_count or object_count, "rows or addresses", MAX_ROWS)
    # These bound the memory of the parsed document, whatever it contains.
    check_count(object_count + data.count(b"["), "nested elements", 4 * MAX_ROWS)
    check_count(data.count(b","), "values", 16 * MAX_ROWS)
