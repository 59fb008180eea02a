"""Decodes a list whose character encoding is not known."""

from __future__ import annotations

import codecs
import itertools
import re

from edgesdk.errors import PortalError

ENCODINGS = {
    "utf-8": "Unicode (UTF-8)",
    "utf-16": "Unicode (UTF-16)",
    "cp1252": "Western European (Windows-1252)",
    "cp1250": "Central European (Windows-1250)",
    "cp1251": "Cyrillic (Windows-1251)",
    "cp1253": "Greek (Windows-1253)",
    "cp1254": "Turkish (Windows-1254)",
    "cp1255": "Hebrew (Windows-1255)",
    "cp1256": "Arabic (Windows-1256)",
    "cp1257": "Baltic (Windows-1257)",
    "cp1258": "Vietnamese (Windows-1258)",
    "cp874": "Thai (Windows-874)",
    "cp932": "Japanese (Shift JIS)",
    "gb18030": "Simplified Chinese (GB 18030)",
    "cp950": "Traditional Chinese (Big5)",
    "cp949": "Korean (Windows-949)",
    "cp850": "Western European (DOS)",
    "mac-roman": "Western European (Macintosh)",
}
"""The encodings that the import form offers, by Python's name."""

_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_XML_ENCODING = re.compile(rb"""\s*<\?xml[^>]{0,100}encoding=["']([\w-]{1,30})""")
_NOT_ASCII = re.compile(rb'[\x80-\xff][^,;\t\r\n"<]{0,80}')
_CELL_START = re.compile(rb'[^,;\t\r\n">\x80-\xff]*\Z')
_HEAD_BYTES = 400  # in which the zeros of UTF-16 are counted


def decode(data: bytes, encoding: str = "") -> tuple[str, str, bool]:
    """Returns the text, its encoding, and whether that is a guess. Raises PortalError."""
    is_guessed = False
    encoding = encoding or _declared_encoding(data)
    if not encoding:
        try:
            return _validate_text(data.decode()), "utf-8", False
        except UnicodeDecodeError:
            encoding = _guess(data)
            is_guessed = True
    try:
        text = data.decode(encoding, errors="replace")
    except (LookupError, ValueError):
        valid_names = ", ".join(ENCODINGS)
        raise PortalError(
            f"unknown encoding {encoding[:30]!r}: expected one of {valid_names}"
        ) from None
    return _validate_text(text), codecs.lookup(encoding).name, is_guessed


def _validate_text(text: str) -> str:
    text = text.lstrip("\ufeff").rstrip("\0\x1a")
    if "\0" in text:
        raise PortalError("this is not a text file: save a spreadsheet as CSV or xlsx")
    return text


def _declared_encoding(data: bytes) -> str:
    """Returns the encoding that a byte order mark, the zeros of UTF-16 or XML itself states."""
    for mark, encoding in _BYTE_ORDER_MARKS:
        if data.startswith(mark):
            return encoding

    head = data[:_HEAD_BYTES]
    even_zeros = head[::2].count(0)
    odd_zeros = head[1::2].count(0)
    if max(even_zeros, odd_zeros) > len(head) / 4:
        return "utf-16-le" if odd_zeros > even_zeros else "utf-16-be"

    declared = _XML_ENCODING.match(data)
    if declared and not declared[1].lower().startswith(b"utf"):
        return declared[1].decode()
    return ""


def _guess(data: bytes) -> str:
    import chardet

    # Only the cells that are not ASCII: addresses and numbers would dilute the statistics.
    cells = []
    for match in itertools.islice(_NOT_ASCII.finditer(data), 300):
        start = _CELL_START.search(data[max(0, match.start() - 30) : match.start()])
        cells.append((start[0] if start else b"") + match[0])
    legacy_encodings = [name for name in ENCODINGS if not name.startswith("utf")]
    guess = chardet.detect(
        b"\n".join(cells), include_encodings=legacy_encodings, no_match_encoding="cp1252"
    )
    return guess["encoding"] or "cp1252"
