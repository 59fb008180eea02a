"""Writes CSV that opens correctly in Excel and other spreadsheet programs. Pure."""

from __future__ import annotations

import codecs
import csv
import io
import itertools
import math
import re
from collections.abc import Iterable, Iterator

__all__ = ["CSV_MEDIA_TYPE", "csv_chunks"]

CSV_MEDIA_TYPE = "text/csv; charset=utf-8"

_CHUNK = 256 << 10
# Excel splits at the list separator of the user's locale. Where that is a semicolon, it does not
# see our quotation marks, so a cell also begins after each semicolon and line break in a text.
_FORMULA = re.compile(r'\A(?=[\t\r])|(?:\A|(?<=[;\r\n]))(?=[ \t"]*[=+\-@])')


def csv_chunks(header: Iterable[object], rows: Iterable[Iterable[object]]) -> Iterator[bytes]:
    """Yields a comma-separated table in chunks: UTF-8 with a byte order mark, and CRLF line ends.

    *rows* is consumed lazily. Python's ints and floats stay numbers; None, NaN and infinities
    become empty cells. Any other value is text, in which an apostrophe is inserted wherever a
    spreadsheet could begin a formula, whether it splits the file at commas or at semicolons.
    """
    text = io.StringIO(newline="")
    text.write(codecs.BOM_UTF8.decode())  # without it, Excel assumes the system's code page
    table = csv.writer(text)
    for row in itertools.chain([header], rows):
        table.writerow(map(_cell, row))
        if text.tell() > _CHUNK:
            yield text.getvalue().encode(errors="replace")
            text.seek(0)
            text.truncate()
    yield text.getvalue().encode(errors="replace")


def _cell(value: object) -> object:
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if value is None or isinstance(value, int):
        return value
    # Python 3.10 cannot write NUL.
    return _FORMULA.sub("'", str(value).replace("\0", ""))
