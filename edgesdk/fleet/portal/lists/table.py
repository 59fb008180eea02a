"""The rows that the reader of every format produces, and the limits of a list."""

from __future__ import annotations

import io
import re
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

from edgesdk.errors import PortalError

MAX_BYTES = 128 << 20
MAX_ROWS = 1_000_000
MAX_COLUMNS = 1000
_MAX_MEMBERS = 10_000
_ZIP_MEMBER_SIGNATURE = b"PK\x01\x02"  # begins each entry of the central directory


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


def check_count(count: int, noun: str = "rows", limit: int = MAX_ROWS) -> None:
    """Raises PortalError if a list has more than *limit* of *noun*."""
    if count > limit:
        raise PortalError(f"the list has over {limit} {noun}: import it in parts")


def check_size(data: bytes) -> None:
    """Refuses an oversize text by counting bytes, before anything is decoded or parsed."""
    check_count(len(data), "bytes", MAX_BYTES)

    # The start of the text, without a byte order mark, blanks and the zeros of UTF-16.
    head = data[:200].replace(b"\0", b"").lstrip(b"\xef\xbb\xbf\xfe\xff \t\r\n")
    is_xml_or_json = re.match(rb'<|\{|\[\s*(?:[\[{"\d\]]|$)', head)
    if not is_xml_or_json:
        line_count = data.count(b"\n") or data.count(b"\r")
        check_count(line_count - 1)  # without the header
        return

    gap = b"\0" if b"\0" in data[:200] else b""  # between the ASCII characters of UTF-16
    # JSON may escape the slashes of a URL.
    address_count = data.count(b":" + gap + b"/") + data.count(b":" + gap + b"\\")
    object_count = data.count(b"<") // 2 if head.startswith(b"<") else data.count(b"{")
    check_count(address_count or object_count, "rows or addresses")
    # These bound the memory of the parsed document, whatever it contains.
    check_count(object_count + data.count(b"["), "nested elements", 4 * MAX_ROWS)
    check_count(data.count(b","), "values", 16 * MAX_ROWS)


@contextmanager
def open_archive(data: bytes) -> Iterator[zipfile.ZipFile]:
    """Opens a ZIP archive of bounded size. Raises PortalError, also for damage found later."""
    check_count(data.count(_ZIP_MEMBER_SIGNATURE), "files in its archive", _MAX_MEMBERS)
    try:
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            members = archive.infolist()
            # zipfile stops at a member's declared size, but bounds its buffers only for Deflate.
            check_count(
                sum(member.file_size for member in members), "bytes when unpacked", MAX_BYTES
            )
            if any(member.compress_type > zipfile.ZIP_DEFLATED for member in members):
                raise zipfile.BadZipFile("unsupported compression")
            yield archive
    except (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError, ValueError) as error:
        raise PortalError(
            f"the file is damaged or encrypted ({str(error)[:80]}): save the spreadsheet as CSV, "
            "or as xlsx without a password"
        ) from None


def read_member(archive: zipfile.ZipFile, name: str) -> bytes:
    """Returns a file of *archive*, unpacking no more than its declared size."""
    with archive.open(name) as member:
        return member.read(archive.getinfo(name).file_size)
