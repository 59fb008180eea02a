"""Reads the rows of CSV."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator, Sequence

from edgesdk.errors import UsageError

Line = tuple[int, Sequence[str]]
"""A row's number and its cells."""

SEPARATORS = ",;\t|"
_SEPARATOR_LINE = re.compile(r'\s*"?sep=(.)"?[,;\t]*(?:\r\n?|\n)', re.IGNORECASE)
_LINE = re.compile(r"[^\r\n]*(?:\r\n?|\n)|[^\r\n]+")


def stated_separator(text: str) -> tuple[str, int]:
    """Returns the separator of a first line ``sep=;``, if any, and where the rest begins."""
    match = _SEPARATOR_LINE.match(text)
    return (match[1], match.end()) if match else ("", 0)


def csv_lines(text: str, separator: str, start: int = 0) -> Iterator[Line]:
    """Yields the rows from the index *start* on. A quotation mark that is never closed ends with
    its line, so that it does not swallow the rows below. Raises UsageError."""
    number = text.count("\n", 0, start)
    has_run_out_of_lines = False

    def lines() -> Iterator[str]:
        nonlocal has_run_out_of_lines
        # io.StringIO would hold a copy of four bytes per character.
        yield from (match[0] for match in _LINE.finditer(text, start))
        has_run_out_of_lines = True

    try:
        for cells in csv.reader(lines(), delimiter=separator, skipinitialspace=True):
            # Only an open quotation mark makes the reader ask for more than the last line.
            swallowed = _LINE.findall(cells[-1]) if has_run_out_of_lines else []
            number += 1
            yield number, [*cells[:-1], swallowed[0]] if swallowed else cells
            for line in swallowed[1:]:
                number += 1
                yield number, next(csv.reader([line], delimiter=separator, skipinitialspace=True))
    except (csv.Error, ValueError) as error:
        raise UsageError(f"line {number + 1}: {error}; is a quotation mark not closed?") from None
