"""Reads tables: finds the header below any title rows, and the separator of CSV."""

from __future__ import annotations

import itertools
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

from edgesdk.errors import PortalError, UsageError
from edgesdk.fleet.portal.lists.names import is_known
from edgesdk.fleet.portal.lists.table import MAX_COLUMNS, ListRow, ListTable
from edgesdk.fleet.portal.lists.values import is_address
from edgesdk.support.tables.text import SEPARATORS, Line, csv_lines, stated_separator

_TOP_ROWS = 50  # in which the header is searched
_HEAD_CHARACTERS = 64 << 10  # in which the separator is searched
_SENTENCE_CHARACTERS = 40  # a cell of this length is prose, even if it contains a known name
_MAX_NAME_CHARACTERS = 100
_NUMERIC = re.compile(r"-?\d+[.,]\d+")
_NO_LIST = (
    "this is no list of cameras: expected CSV with a header line such as "
    "name,url,latitude,longitude, or xlsx, JSON, GeoJSON, KML or XML"
)


def read_csv(text: str) -> ListTable:
    """Reads text that is separated by commas, semicolons, tabs or bars. Raises UsageError."""
    separator, start = stated_separator(text)
    head = text[start : start + _HEAD_CHARACTERS]
    separator = separator or max(SEPARATORS, key=lambda mark: _separator_score(head, mark))
    if separator not in head and "://" not in head:
        raise PortalError(_NO_LIST)

    _, rows = read_grid(csv_lines(text, separator, start))
    return ListTable("CSV", rows)


def _separator_score(head: str, separator: str) -> tuple[int, int, int]:
    """Rates a separator by the column names that it reveals, then by rows of equal width."""
    rows: list[Sequence[str]] = []
    with suppress(UsageError):
        rows.extend(cells for _, cells in itertools.islice(csv_lines(head, separator), _TOP_ROWS))
    rows = [row[:MAX_COLUMNS] for row in rows if len(row) > 1]
    if not rows:
        return 0, 0, 0
    ((commonest_width, row_count),) = Counter(map(len, rows)).most_common(1)
    return max(map(_count_known_names, rows)), row_count, commonest_width


def read_grid(lines: Iterable[Line], sheet: str = "") -> tuple[list[str], Iterator[ListRow]]:
    """Returns the column names and the rows below them. Raises PortalError."""
    filled_lines = ((number, cells) for number, cells in lines if any(map(str.strip, cells)))
    top = list(itertools.islice(filled_lines, _TOP_ROWS))
    width = max((_width(cells) for _, cells in top), default=0)
    if width >= MAX_COLUMNS:
        count = max(len(cells) for _, cells in top)
        raise PortalError(
            f"the list has {count} columns, but the limit is {MAX_COLUMNS}: expected one row per "
            "camera"
        )

    header, header_index = _find_header(top, width)
    names = _column_names(header)
    data_lines = itertools.chain(top[header_index + 1 :], filled_lines)
    return list(names), _rows(names, header, data_lines, sheet)


def _find_header(top: Sequence[Line], width: int) -> tuple[Sequence[str], int]:
    """Returns the header's cells, and the index of its last line in *top*. A table without a header
    gets *width* empty cells, and the index -1."""
    index = _header_index([cells for _, cells in top])
    # That line may be the upper or the lower one of a header with two.
    for upper in (index, index - 1):
        if 0 <= upper < len(top) - 1 and (joined := _two_row_header(top[upper], top[upper + 1])):
            return joined, upper + 1
    if index < 0:
        return [""] * width, index
    _, cells = top[index]
    return cells[:MAX_COLUMNS], index


def _column_names(header: Sequence[str]) -> list[str]:
    """Returns a distinct name for each cell of *header*."""
    names: dict[str, None] = {}
    for number, cell in enumerate(header, 1):
        name = " ".join(cell.split())[:_MAX_NAME_CHARACTERS] or f"column {number}"
        if name in names:
            name = f"{name} ({number})"
        names[name] = None
    return list(names)


def _width(cells: Sequence[str]) -> int:
    return max(index for index, cell in enumerate(cells, 1) if cell.strip())


def _count_known_names(cells: Sequence[str]) -> int:
    return sum(is_known(cell) for cell in cells if len(cell) < _SENTENCE_CHARACTERS)


def _header_index(top: Sequence[Sequence[str]]) -> int:
    """Returns the index of the header among the first rows; -1 if the table has none."""
    has_address = [any("://" in cell or is_address(cell.strip()) for cell in row) for row in top]
    candidates = []
    for index, row in enumerate(top):
        known_count = _count_known_names(row)
        # One address above the header may be the list's source.
        is_among_data = known_count < 2 and sum(has_address[:index]) > 1
        if has_address[index] or is_among_data:
            continue
        if known_count or not any(_NUMERIC.fullmatch(cell) for cell in row):
            candidates.append(index)
    return max(candidates, key=lambda index: _header_score(top[index]), default=-1)


def _header_score(row: Sequence[str]) -> tuple[int, int, int]:
    """Rates a row as the header by its known column names, then by its filled cells."""
    known_count = _count_known_names(row)
    filled_count = sum(bool(cell.strip()) for cell in row)
    # A title may contain one known name too, so a single one only breaks a tie.
    convincing_count = known_count if known_count > 1 else 0
    return convincing_count, filled_count, known_count


def _two_row_header(upper: Line, lower: Line) -> list[str]:
    """Joins a header in which a heading such as "Position" spans "Latitude" and "Longitude" in the
    next row. Returns nothing for other rows."""
    upper_number, upper_cells = upper
    lower_number, lower_cells = lower
    pairs = list(itertools.zip_longest(upper_cells, lower_cells, fillvalue=""))[:MAX_COLUMNS]
    is_header = (
        lower_number == upper_number + 1
        and _count_known_names(upper_cells) > 0
        and _count_known_names(lower_cells) > 1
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
