"""Finds the camera list in an Excel workbook (xlsx)."""

from __future__ import annotations

import html
import itertools
import re
import zipfile
from collections.abc import Iterator
from typing import Any

from openpyxl.packaging.relationship import get_dependents
from openpyxl.utils import coordinate_to_tuple

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.lists.grid import read_grid
from edgesdk.fleet.portal.lists.table import MAX_ROWS, ListRow, ListTable
from edgesdk.fleet.portal.lists.values import address_of, is_address
from edgesdk.support.tables.text import Line
from edgesdk.support.tables.workbook import sheet_lines, sheet_xml, workbook_errors, worksheets

_SAMPLE_ROWS = 200  # in which a sheet's addresses are counted
_MAX_LINKED_COLUMNS = 20
_LINK = re.compile(rb"<(?:\w+:)?hyperlink\s([^<>]*)>")
_ATTRIBUTE = re.compile(rb'\b(ref|id)="([^":]*)')
_LINK_FORMULA = re.compile(
    rb'<c r="(\w+)"[^<>]*>\s*<f[^<>]*>HYPERLINK\((?:"|&quot;)([^"<]+?)(?:"|&quot;)\s*[,;)]'
)


def read_workbook(data: bytes, archive: zipfile.ZipFile, sheet: str = "") -> ListTable:
    """Reads the worksheet *sheet* of the workbook *data*, which is open as *archive*.

    By default, reads the visible sheet with the most addresses in its first rows, and all others
    that have its columns. Raises UsageError.
    """
    visible_sheets = {
        worksheet.title: worksheet
        for worksheet in worksheets(data, archive, MAX_ROWS)
        if worksheet.sheet_state == "visible"
    }
    if sheet and sheet not in visible_sheets:
        raise PortalError(f"there is no sheet {sheet[:40]!r}; sheets: {', '.join(visible_sheets)}")

    columns = {}  # these three are by the sheet's title
    rows = {}
    address_counts = {}
    for title in [sheet] if sheet else visible_sheets:
        columns[title], sheet_rows = read_grid(_lines(archive, visible_sheets[title]), title)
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


def _links(archive: zipfile.ZipFile, sheet: Any) -> dict[tuple[int, int], str]:
    """Returns the hyperlinks by row and column."""
    with workbook_errors():
        xml = sheet_xml(archive, sheet)
        formulas = _LINK_FORMULA.findall(xml) if b"HYPERLINK(" in xml else []
        links = {cell: html.unescape(url.decode()) for cell, url in formulas}

        relations_path = "/_rels/".join(sheet._worksheet_path.rsplit("/", 1)) + ".rels"
        if relations_path in archive.namelist():
            targets = {
                relation.Id: relation.Target for relation in get_dependents(archive, relations_path)
            }
            for attributes in _LINK.findall(xml):
                link = dict(_ATTRIBUTE.findall(attributes))
                links[link[b"ref"]] = targets.get(link.get(b"id", b"").decode(), "")

        return {coordinate_to_tuple(cell.decode()): url for cell, url in links.items() if url}


def _lines(archive: zipfile.ZipFile, sheet: Any) -> Iterator[Line]:
    """Yields the rows. The target of a hyperlink becomes a cell of its own, because the linked text
    may be the camera's name."""
    links = _links(archive, sheet)
    linked_columns = sorted({column for _, column in links})[:_MAX_LINKED_COLUMNS]
    for number, cells in sheet_lines(archive, sheet):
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
