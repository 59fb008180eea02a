"""Reads Excel workbooks (xlsx)."""

from __future__ import annotations

import html
import io
import itertools
import re
import warnings
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import openpyxl
from openpyxl.packaging.relationship import get_dependents
from openpyxl.utils import coordinate_to_tuple

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.lists.grid import Line, read_grid
from edgesdk.fleet.portal.lists.table import MAX_ROWS, ListRow, ListTable, check_count, read_member
from edgesdk.fleet.portal.lists.values import address_of, is_address

_MAX_CELLS = 50 * MAX_ROWS  # including the empty ones to the left of a filled cell
_MAX_PART_BYTES = 16 << 20  # of the parts that openpyxl loads whole, such as the styles
_MAX_ROW_ELEMENTS = 250_000  # Excel has 16,384 columns
_ELEMENTS_PER_BYTE = 16  # of the compressed file; a real list has about one
_MAX_SHEET_ROWS = 1 << 20  # as in Excel
_SAMPLE_ROWS = 200  # in which a sheet's addresses are counted
_MAX_LINKED_COLUMNS = 20
_ROW_ENDS = (b"row>", b"si>", b"hyperlink ", b"mergeCell ")
_CELL_DATA_NAME = re.compile(r"worksheets/.*\.xml\Z|sharedStrings")
_CELL_DATA_ROOT = re.compile(rb"<(?:\w+:)?(?:worksheet|sst|sheetData)[\s>]")
_LINK = re.compile(rb"<(?:\w+:)?hyperlink\s([^<>]*)>")
_MERGED = re.compile(rb'<(?:\w+:)?mergeCell ref="([A-Z]+\d+):[A-Z]+(\d+)"')
_ATTRIBUTE = re.compile(rb'\b(ref|id)="([^":]*)')
_LINK_FORMULA = re.compile(
    rb'<c r="(\w+)"[^<>]*>\s*<f[^<>]*>HYPERLINK\((?:"|&quot;)([^"<]+?)(?:"|&quot;)\s*[,;)]'
)


class _Span(NamedTuple):
    """A merged cell that covers several rows."""

    last_row: int
    text: str


def read_workbook(data: bytes, archive: zipfile.ZipFile, sheet: str = "") -> ListTable:
    """Reads the worksheet *sheet* of the workbook *data*, which is open as *archive*.

    By default, reads the visible sheet with the most addresses in its first rows, and all others
    that have its columns. Raises PortalError.
    """
    _check_size(archive, len(data))
    with _translate_errors(), warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about styles and extensions, which are not needed
        book = openpyxl.load_workbook(
            io.BytesIO(data), read_only=True, data_only=True, keep_links=False
        )
        visible_sheets = {
            worksheet.title: worksheet
            for worksheet in book.worksheets
            if worksheet.sheet_state == "visible"
        }
    if sheet and sheet not in visible_sheets:
        raise PortalError(f"there is no sheet {sheet[:40]!r}; sheets: {', '.join(visible_sheets)}")

    columns = {}  # these three are by the sheet's title
    rows = {}
    address_counts = {}
    for title in [sheet] if sheet else visible_sheets:
        links, merges = _links_and_merges(archive, visible_sheets[title])
        columns[title], sheet_rows = read_grid(_lines(visible_sheets[title], links, merges), title)
        first_rows = list(itertools.islice(sheet_rows, _SAMPLE_ROWS))
        address_counts[title] = sum(any(map(address_of, row.cells.values())) for row in first_rows)
        rows[title] = itertools.chain(first_rows, sheet_rows)

    main = max(address_counts, key=address_counts.__getitem__, default="")
    chosen = [title for title in columns if set(columns[title]) == set(columns[main])]
    notes = [
        f"The sheet {title!r} has other columns than {main!r}: import it as a separate list."
        for title in columns
        if title not in chosen and address_counts[title]
    ]
    all_rows: Iterator[ListRow] = itertools.chain.from_iterable(rows[title] for title in chosen)
    if len(chosen) == 1:
        all_rows = (row._replace(sheet="") for row in all_rows)
    return ListTable("xlsx", all_rows, notes, list(visible_sheets))


def _check_size(archive: zipfile.ZipFile, file_bytes: int) -> None:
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
        for chunk in _cell_data(archive, member):
            row_count += chunk.count(b"row>")
            check_count(row_count)
            chunk_elements = chunk.count(b"<")
            element_count += chunk_elements
            check_count(element_count, "cells and formats in a file of this size", max_elements)

            row_elements += chunk_elements
            row_bytes += len(chunk)
            if row_elements > _MAX_ROW_ELEMENTS or row_bytes > _MAX_PART_BYTES:
                raise PortalError(
                    "a row of the workbook is larger than a spreadsheet program writes: save the "
                    "list as CSV, with one camera per row"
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
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except PortalError:
        raise
    except Exception as error:  # openpyxl raises many types for a damaged file
        raise PortalError(
            f"the workbook cannot be read ({type(error).__name__}): save the spreadsheet as CSV"
        ) from None


def _links_and_merges(
    archive: zipfile.ZipFile, sheet: Any
) -> tuple[dict[tuple[int, int], str], dict[int, dict[int, int]]]:
    """Returns the hyperlinks by row and column, and the last row of each merged cell by its first
    row and its column. openpyxl omits both when it streams a sheet."""
    with _translate_errors():
        path = sheet._worksheet_path
        xml = read_member(archive, path)
        formulas = _LINK_FORMULA.findall(xml) if b"HYPERLINK(" in xml else []
        links = {cell: html.unescape(url.decode()) for cell, url in formulas}

        relations_path = "/_rels/".join(path.rsplit("/", 1)) + ".rels"
        if relations_path in archive.namelist():
            targets = {
                relation.Id: relation.Target for relation in get_dependents(archive, relations_path)
            }
            for attributes in _LINK.findall(xml):
                link = dict(_ATTRIBUTE.findall(attributes))
                links[link[b"ref"]] = targets.get(link.get(b"id", b"").decode(), "")

        merges: dict[int, dict[int, int]] = {}
        for cell, last_row in _MERGED.findall(xml):
            row, column = coordinate_to_tuple(cell.decode())
            if int(last_row) > row:
                merges.setdefault(row, {})[column] = int(last_row)
        urls = {coordinate_to_tuple(cell.decode()): url for cell, url in links.items() if url}
        return urls, merges


def _lines(
    sheet: Any, links: dict[tuple[int, int], str], merges: dict[int, dict[int, int]]
) -> Iterator[Line]:
    """Yields the rows. The target of a hyperlink becomes a cell of its own, because the linked text
    may be the camera's name. A merged cell's text counts in each of its rows that has other
    cells."""
    linked_columns = sorted({column for _, column in links})[:_MAX_LINKED_COLUMNS]
    sheet.reset_dimensions()  # some programs state wrong ones
    cell_count = 0
    spans: dict[int, _Span] = {}  # the merged cells that reach this row, by column
    with _translate_errors():
        for number, values in enumerate(sheet.iter_rows(values_only=True), 1):
            cell_count += max(len(values), *spans, 0)
            check_count(number, limit=_MAX_SHEET_ROWS)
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

            # From the right, because each link inserts a cell.
            for column in reversed(linked_columns):
                if column <= len(cells):
                    link = links.get((number, column), "")
                    cells[column - 1 : column] = _text_and_link(cells[column - 1], link)
            yield number, cells


def _text_and_link(text: str, link: str) -> list[str]:
    # Excel keeps a cell's old link when its text is edited, so a visible address wins.
    is_whole_address = is_address(text) and "…" not in text and "..." not in text
    return [text, "" if is_whole_address else link]
