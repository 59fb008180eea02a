"""Reads the rows of Excel workbooks (xlsx). Import it late, because openpyxl loads slowly."""

from __future__ import annotations

import io
import re
import warnings
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import openpyxl
from openpyxl.utils import coordinate_to_tuple

from edgesdk.errors import UsageError
from edgesdk.support.tables.limits import MAX_SHEET_ROWS, check_count, read_member

_MAX_CELLS = 50_000_000  # including the empty ones to the left of a filled cell
_MAX_PART_BYTES = 16 << 20  # of the parts that openpyxl loads whole, such as the styles
_MAX_ROW_ELEMENTS = 250_000  # Excel has 16,384 columns
_ELEMENTS_PER_BYTE = 16  # of the compressed file; a real list has about one
_ROW_ENDS = (b"row>", b"<row ", b"<row/", b"si>", b"hyperlink ", b"mergeCell ")
_CELL_DATA_NAME = re.compile(r"worksheets/.*\.xml\Z|sharedStrings")
_CELL_DATA_ROOT = re.compile(rb"<(?:\w+:)?(?:worksheet|sst|sheetData)[\s>]")
_MERGED = re.compile(rb'<(?:\w+:)?mergeCell ref="([A-Z]+\d+):[A-Z]+(\d+)"')


class _Span(NamedTuple):
    """A merged cell that covers several rows."""

    last_row: int
    text: str


def worksheets(data: bytes, archive: zipfile.ZipFile, max_rows: int) -> list[Any]:
    """Returns openpyxl's sheets of the workbook *data*, which is open as *archive*. Together, they
    may have *max_rows* with cells. Raises UsageError."""
    _check_size(archive, len(data), max_rows)
    with workbook_errors(), warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about styles and extensions, which are not needed
        book = openpyxl.load_workbook(
            io.BytesIO(data), read_only=True, data_only=True, keep_links=False
        )
        return list(book.worksheets)


def _check_size(archive: zipfile.ZipFile, file_bytes: int, max_rows: int) -> None:
    """Counts rows and XML elements without parsing them, and stops at the first excess. openpyxl
    builds a whole row in memory before it returns any of it."""
    row_count = 0
    element_count = 0
    max_elements = 1_000_000 + _ELEMENTS_PER_BYTE * file_bytes
    for member in archive.infolist():
        if member.filename.endswith(("styles.xml", "workbook.xml", "Types].xml")):
            check_count(member.file_size, "bytes of styles and names", _MAX_PART_BYTES)

        row_elements = 0
        row_bytes = 0
        sheet_rows = 0  # with those that have no cells
        for chunk in _cell_data(archive, member):
            row_count += chunk.count(b"row>")
            check_count(row_count, "rows", max_rows)
            sheet_rows += chunk.count(b"<row ") + chunk.count(b"<row/")
            check_count(sheet_rows, "rows", MAX_SHEET_ROWS)
            chunk_elements = chunk.count(b"<")
            element_count += chunk_elements
            check_count(element_count, "cells and formats in a file of this size", max_elements)

            row_elements += chunk_elements
            row_bytes += len(chunk)
            if row_elements > _MAX_ROW_ELEMENTS or row_bytes > _MAX_PART_BYTES:
                raise UsageError(
                    "a row of the workbook is larger than a spreadsheet program writes: save the "
                    "spreadsheet as CSV"
                )
            if any(end in chunk for end in _ROW_ENDS):
                row_elements = 0
                row_bytes = 0


def _cell_data(archive: zipfile.ZipFile, member: zipfile.ZipInfo) -> Iterator[bytes]:
    """Yields *member* in chunks if it is a worksheet or holds the cells' texts, under any name."""
    with archive.open(member) as stream:
        chunks = (part.replace(b"\0", b"") for part in iter(lambda: stream.read(1 << 18), b""))
        head = next(chunks, b"")  # without the zero bytes of UTF-16
        if _CELL_DATA_NAME.search(member.filename) or _CELL_DATA_ROOT.search(head):
            yield head
            yield from chunks


@contextmanager
def workbook_errors() -> Iterator[None]:
    """Turns the errors of openpyxl into UsageError."""
    try:
        yield
    except UsageError:
        raise
    except Exception as error:  # openpyxl raises many types for a damaged file
        raise UsageError(
            f"the workbook cannot be read ({type(error).__name__}): save the spreadsheet as CSV"
        ) from None


def sheet_xml(archive: zipfile.ZipFile, sheet: Any) -> bytes:
    """Returns the XML of *sheet*, for its hyperlinks and merged cells, which openpyxl omits when it
    streams a sheet."""
    return read_member(archive, sheet._worksheet_path)


def _merges(xml: bytes) -> dict[int, dict[int, int]]:
    """Returns the last row of each merged cell by its first row and its column."""
    merges: dict[int, dict[int, int]] = {}
    for cell, last_row in _MERGED.findall(xml):
        row, column = coordinate_to_tuple(cell.decode())
        if int(last_row) > row:
            merges.setdefault(row, {})[column] = int(last_row)
    return merges


def sheet_lines(archive: zipfile.ZipFile, sheet: Any) -> Iterator[tuple[int, list[str]]]:
    """Yields the number and the cells of each row that has any. A merged cell's text counts in each
    of its rows that has other cells. Raises UsageError."""
    sheet.reset_dimensions()  # some programs state wrong ones
    cell_count = 0
    spans: dict[int, _Span] = {}  # the merged cells that reach this row, by column
    with workbook_errors():
        merges = _merges(sheet_xml(archive, sheet))
        for number, values in enumerate(sheet.iter_rows(values_only=True), 1):
            check_count(number, "rows", MAX_SHEET_ROWS)
            if not values:
                continue
            cell_count += max(len(values), *spans, 0)
            check_count(cell_count, "cells", _MAX_CELLS)
            cells = ["" if value is None else str(value) for value in values]

            # Columns count from 1.
            spans = {column: span for column, span in spans.items() if span.last_row >= number}
            if spans and any(cells):
                cells += [""] * (max(spans) - len(cells))
                for column, span in spans.items():
                    cells[column - 1] = span.text
            for column, last_row in merges.get(number, {}).items():
                if column <= len(cells):
                    spans[column] = _Span(last_row, cells[column - 1])
            yield number, cells
