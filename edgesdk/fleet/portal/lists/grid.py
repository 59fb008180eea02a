"""Reads tables: finds the header below any title rows, and the separator of CSV."""

from __future__ import annotations

import csv
import itertools
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.lists.names import is_known
from edgesdk.fleet.portal.lists.table import MAX_COLUMNS, ListRow, ListTable
from edgesdk.fleet.portal.lists.values import is_address

Line = tuple[int, Sequence[str]]
"""A row's number and its cells."""

_TOP = 50  # rows in which the header is searched
_SEPARATOR = re.compile(r'\s*"?sep=(.)"?[,;\t]*(?:\r\n?|\n)', re.IGNORECASE)
_LINE = re.compile(r"[^\r\n]*(?:\r\n?|\n)|[^\r\n]+")
_NUMERIC = re.compile(r"-?\d+[.,]\d+")
_NO_LIST = (
    "this is no list of cameras: expected CSV with a header line such as "
    "name,url,latitude,longitude, or xlsx, JSON, GeoJSON, KML or XML"
)


def read_csv(text: str) -> ListTable:
    """Reads text that is separated by commas, semicolons, tabs or bars. Raises PortalError."""
    stated = _SEPARATOR.match(text)
    start = stated.end() if stated else 0
    head = text[start : start + (64 << 10)]
    separator = (
        stated[1]
        if stated
        else max(",;\t|", key=lambda candidate: _separator_score(head, candidate))
    )
    if separator not in head and "://" not in head:
        raise PortalError(_NO_LIST)
    lines = _lines(text, start, separator)
    return ListTable("CSV", read_grid(lines)[1])


def _separator_score(head: str, separator: str) -> tuple[int, int, int]:
    """Rates a separator by the column names that it reveals, then by rows of equal width."""
    rows: list[list[str]] = []
    with suppress(csv.Error):
        reader = csv.reader(_LINE.findall(head), delimiter=separator, skipinitialspace=True)
        rows.extend(itertools.islice(reader, _TOP))
    rows = [row[:MAX_COLUMNS] for row in rows if len(row) > 1]
    if not rows:
        return 0, 0, 0
    ((width, count),) = Counter(map(len, rows)).most_common(1)
    return max(map(_known_names, rows)), count, width


def _lines(text: str, start: int, separator: str) -> Iterator[Line]:
    number = text.count("\n", 0, start)
    # io.StringIO would hold a copy of four bytes per character.
    lines = (match[0] for match in _LINE.finditer(text, start))
    try:
        for cells in csv.reader(lines, delimiter=separator, skipinitialspace=True):
            number += 1
            yield number, cells
    except (csv.Error, ValueError) as error:
        raise PortalError(f"line {number + 1}: {error}; is a quotation mark not closed?") from None


def read_grid(lines: Iterable[Line], sheet: str = "") -> tuple[list[str], Iterator[ListRow]]:
    """Returns the column names and the rows below them. Raises PortalError."""
    filled = (line for line in lines if any(map(str.strip, line[1])))
    top = list(itertools.islice(filled, _TOP))
    width = max((_width(cells) for _, cells in top), default=0)
    if width >= MAX_COLUMNS:
        count = max(len(cells) for _, cells in top)
        raise PortalError(
            f"the list has {count} columns, but the limit is {MAX_COLUMNS}: expected one row per "
            "camera"
        )
    header_index = _header_index([cells for _, cells in top])
    header = [""] * width if header_index < 0 else top[header_index][1][:MAX_COLUMNS]
    for upper in (header_index, header_index - 1):
        if 0 <= upper < len(top) - 1 and (joined := _two_row_header(top[upper], top[upper + 1])):
            header, header_index = joined, upper + 1
            break
    names: dict[str, None] = {}
    for index, cell in enumerate(header, 1):
        name = " ".join(cell.split())[:100] or f"column {index}"
        names[f"{name} ({index})" if name in names else name] = None
    below = itertools.chain(top[header_index + 1 :], filled)
    return list(names), _rows(list(names), header, below, sheet)


def _width(cells: Sequence[str]) -> int:
    return max(index for index, cell in enumerate(cells, 1) if cell.strip())


def _known_names(cells: Sequence[str]) -> int:
    return sum(is_known(cell) for cell in cells if len(cell) < 40)


def _header_index(top: Sequence[Sequence[str]]) -> int:
    """Returns the index of the header among the first rows; -1 if the table has none."""
    addressed = [any("://" in cell or is_address(cell.strip()) for cell in row) for row in top]
    candidates = {}
    for index, row in enumerate(top):
        recognised = _known_names(row)
        if addressed[index] or (recognised < 2 and sum(addressed[:index]) > 1):
            continue  # one address above the header may be the list's source
        if recognised or not any(_NUMERIC.fullmatch(cell) for cell in row):
            filled = sum(bool(cell.strip()) for cell in row)
            candidates[index] = (recognised if recognised > 1 else 0, filled, recognised)
    return max(candidates, key=candidates.__getitem__, default=-1)


def _two_row_header(upper: Line, lower: Line) -> list[str]:
    """Joins a header in which a heading such as "Position" spans "Latitude" and "Longitude" in the
    next row. Returns nothing for other rows."""
    pairs = list(itertools.zip_longest(upper[1], lower[1], fillvalue=""))[:MAX_COLUMNS]
    is_header = (
        lower[0] == upper[0] + 1
        and _known_names(upper[1]) > 0
        and _known_names(lower[1]) > 1
        and any(above and not below for above, below in pairs)
        and any(below and not above for above, below in pairs)
        and not any("://" in above + below for above, below in pairs)
    )
    return [below or above for above, below in pairs] if is_header else []


def _rows(
    names: Sequence[str], header: Sequence[str], lines: Iterable[Line], sheet: str
) -> Iterator[ListRow]:
    for number, cells in lines:
        if cells == header:
            continue  # repeated on each page of a report
        error = ""
        if any(map(str.strip, cells[len(names) :])):
            error = "it has more cells than there are columns: quote values that contain commas"
        elif len(cells) < len(names) and "\n" in cells[-1]:
            error = "it spans several lines: a quotation mark is not closed"
        cells_by_name = dict(zip(names, map(str.strip, cells), strict=False))
        yield ListRow(number, cells_by_name, sheet, error=error)
