"""Decodes a file whose character encoding is not known."""

from __future__ import annotations

import codecs
import re

from edgesdk.errors import UsageError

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

_DETECTED_ENCODINGS = [*ENCODINGS, "ascii", "utf-8-sig", "utf-16-le", "utf-16-be", "utf-32"]
# Addresses and numbers would outweigh the few names in the statistics. XML's declaration stays.
_ASCII_CELLS = re.compile(
    rb'(\A<\?xml[^>]*>)|(?<![^,;\t\r\n"<>])[\x01-\x7f]{0,9999}[,;\t\r\n"<>\x1a]'
)


def decode(data: bytes, encoding: str = "") -> tuple[str, str, bool]:
    """Returns the text, its encoding, and whether that is a guess. Raises UsageError."""
    import chardet

    is_chosen = bool(encoding)
    if not is_chosen:
        sample = _ASCII_CELLS.sub(rb"\1", data)
        candidates = None if sample.startswith(b"<?xml") else _DETECTED_ENCODINGS
        found = chardet.detect(sample, include_encodings=candidates, compat_names=False)
        encoding = found["encoding"] or "utf-8"  # it is binary, which is refused below
    try:
        text = data.decode(encoding, errors="replace").lstrip("\ufeff").rstrip("\0\x1a")
    except (LookupError, ValueError):
        valid_names = ", ".join(ENCODINGS)
        raise UsageError(
            f"unknown encoding {encoding[:30]!r}: expected one of {valid_names}"
        ) from None
    if "\0" in text:
        raise UsageError("this is not a text file: save a spreadsheet as CSV or xlsx")

    name = "utf-8" if encoding in ("ascii", "utf-8-sig") else codecs.lookup(encoding).name
    return text, name, not is_chosen and not name.startswith("utf")
