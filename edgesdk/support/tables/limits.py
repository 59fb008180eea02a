"""Refuses files that are too large, or are no table, before they are parsed."""

from __future__ import annotations

import io
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager

from edgesdk.errors import UsageError

MAX_BYTES = 128 << 20
MAX_SHEET_ROWS = 1 << 20  # as in Excel
MAX_SHEET_COLUMNS = 1 << 14
_MAX_MEMBERS = 10_000
_ZIP_MEMBER_SIGNATURE = b"PK\x01\x02"  # begins each entry of the central directory
_OLE_MAGIC = b"\xd0\xcf\x11\xe0"
_ZIP_MAGIC = b"PK\x03\x04"


def check_count(count: int, noun: str, limit: int) -> None:
    """Raises UsageError if a file has more than *limit* of *noun*."""
    if count > limit:
        raise UsageError(f"the file has over {limit} {noun}: split it, or remove what is unused")


def is_archive(data: bytes) -> bool:
    """Returns whether *data* is a ZIP archive, as xlsx is. Raises UsageError for xls."""
    if data.startswith(_OLE_MAGIC):
        raise UsageError(
            "this is an xls file or an encrypted workbook: save the spreadsheet as CSV, or as xlsx "
            "without a password"
        )
    return data.startswith(_ZIP_MAGIC)


@contextmanager
def open_archive(data: bytes) -> Iterator[zipfile.ZipFile]:
    """Opens a ZIP archive of bounded size. Raises UsageError, also for damage found later."""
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
            if "META-INF/manifest.xml" in archive.namelist():
                raise UsageError(
                    "this is an OpenDocument file: save the spreadsheet as CSV or xlsx"
                )
            yield archive
    except (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError, ValueError) as error:
        raise UsageError(
            f"the file is damaged or encrypted ({str(error)[:80]}): save the spreadsheet as CSV, "
            "or as xlsx without a password"
        ) from None


def read_member(archive: zipfile.ZipFile, name: str) -> bytes:
    """Returns a file of *archive*, unpacking no more than its declared size."""
    with archive.open(name) as member:
        return member.read(archive.getinfo(name).file_size)
