"""Finds the rows of a tally in a CSV file or a workbook."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from edgesdk.errors import UsageError
from edgesdk.support.tables.encoding import decode
from edgesdk.support.tables.limits import (
    MAX_SHEET_COLUMNS,
    MAX_SHEET_ROWS,
    check_count,
    is_archive,
    open_archive,
)
from edgesdk.support.tables.text import SEPARATORS, Line, csv_lines, stated_separator

log = logging.getLogger(__name__)

COLUMNS = ("time", "line", "direction", "class", "camera")
_REQUIRED = COLUMNS[:3]
_SYNONYMS = {"timestamp": "time", "label": "class", "day": "date"}
_MAX_BYTES = 8 << 20
_FORMULA_GUARD = re.compile(r"^'(?=[=+\-@])")  # as in a downloaded tally
_ROW_IN_CELL = re.compile(r"(?im)^(?=.*\d:\d\d:\d\d)(.*[,;\t|])? *(in|out|start|end)([,;\t|\r]|$)")
_NO_HEADER = f"it has no header with the columns {', '.join(_REQUIRED)}"


class TallyRow(NamedTuple):
    """Holds the *cells* of a row by column. *place* is how messages refer to the row."""

    place: str
    cells: dict[str, str]


def tally_rows(file: Path) -> Iterator[TallyRow]:
    """Yields the filled rows below the header, which may follow a title. Raises UsageError."""
    try:
        with file.open("rb") as stream:
            data = stream.read(_MAX_BYTES + 1)
        check_count(len(data), "bytes", _MAX_BYTES)
        yield from _workbook_rows(data) if is_archive(data) else _text_rows(data)
    except OSError as error:
        raise UsageError(f"{file} cannot be read: {error.strerror}") from None
    except ImportError:
        raise UsageError(f'{file}: save it as "CSV UTF-8", or install edgesdk[web]') from None
    except UsageError as error:
        raise UsageError(f"{file}: {error}") from None


def _text_rows(data: bytes) -> Iterator[TallyRow]:
    check_count(max(data.count(b"\n"), data.count(b"\r")), "rows", MAX_SHEET_ROWS)
    try:
        text = data.decode("utf-8-sig").rstrip("\x1a")
    except UnicodeError:
        text, *_ = decode(data)

    stated, start = stated_separator(text)
    for separator in stated + SEPARATORS:
        lines = csv_lines(text, separator, start)
        if header := _find_header(lines):
            return _below(header, lines)
    raise UsageError(_NO_HEADER)


def _workbook_rows(data: bytes) -> Iterator[TallyRow]:
    """Yields the rows of the first sheet with a tally; visible ones come first."""
    from edgesdk.support.tables.workbook import sheet_lines, worksheets

    has_tally = False
    with open_archive(data) as archive:
        sheets = worksheets(data, archive, MAX_SHEET_ROWS)
        for sheet in sorted(sheets, key=lambda sheet: sheet.sheet_state != "visible"):
            lines = sheet_lines(archive, sheet)
            header = _find_header(lines)
            if header and not has_tally:
                for row in _below(header, lines):
                    has_tally = True
                    yield row
            elif header and sheet.sheet_state == "visible" and any(any(row) for _, row in lines):
                # It may continue the first, or be a draft or another observer's.
                log.warning(
                    "the sheet %r is left out, because only the first tally of a workbook is read; "
                    "copy its rows there, or save it as a file of its own",
                    sheet.title[:40],
                )
    if not has_tally:
        raise UsageError(f"{_NO_HEADER}, or no crossings below it")


def _find_header(lines: Iterator[Line]) -> list[str]:
    return next(filter(None, (_header(cells) for _, cells in lines)), [])


def _header(cells: Sequence[str]) -> list[str]:
    """Returns the column names if the row is a header."""
    check_count(len(cells), "columns", MAX_SHEET_COLUMNS)
    names = [_SYNONYMS.get(name, name) for name in (cell.strip().casefold() for cell in cells)]
    if not set(_REQUIRED) <= set(names):
        return []
    for name in (*COLUMNS, "date"):
        if names.count(name) > 1:
            raise UsageError(f"it has two columns {name}")
    return names


def _below(header: list[str], lines: Iterable[Line]) -> Iterator[TallyRow]:
    for number, texts in lines:
        if not any(texts):
            continue
        if next_header := _header(texts):
            header = next_header
            continue

        cells = dict.fromkeys((*COLUMNS, "date"), "")
        for name, text in zip(header, texts, strict=False):
            if name in cells:
                cells[name] = _FORMULA_GUARD.sub("", text.strip())
            if "\n" in text and _ROW_IN_CELL.search(text.partition("\n")[2]):
                raise UsageError(
                    f"row {number} has further rows in one cell; remove its quotation marks"
                )
        if any(cells[name] for name in _REQUIRED):
            yield TallyRow(f"row {number}", cells)
