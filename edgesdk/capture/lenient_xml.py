"""Reads the XML of cameras, whose firmware often inserts text without encoding or escaping it."""

from __future__ import annotations

import re
from contextlib import suppress
from xml.etree import ElementTree

__all__ = ["read_xml", "write_xml"]

# A byte that is not UTF-8 becomes a private character, so that a token can be sent back as it came.
_PRIVATE_BY_SURROGATE = {0xDC00 + byte: 0xF700 + byte for byte in range(0x80, 0x100)}
_SURROGATE_BY_PRIVATE = {private: other for other, private in _PRIVATE_BY_SURROGATE.items()}

_PROLOGUE = re.compile(r"\A[^<]*(<\?xml[^>]*>)?")
_FORBIDDEN = re.compile(
    r"[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]|&#(x0*1?[0-9a-fA-F]|0*([12]?[0-9]|3[01]));"
)
_BARE_AMPERSAND = re.compile(r"&(?!(amp|lt|gt|quot|apos|#[0-9]+|#x[0-9a-fA-F]+);)")


def read_xml(data: bytes) -> ElementTree.Element:
    """Returns the document in *data*. Raises ParseError if even its tags are invalid."""
    with suppress(ElementTree.ParseError, LookupError, ValueError):  # the last two: its encoding
        return ElementTree.fromstring(data)  # noqa: S314 (expat bounds entities)

    text = data.decode(errors="surrogateescape").translate(_PRIVATE_BY_SURROGATE)
    text = _PROLOGUE.sub("", text)
    text = _FORBIDDEN.sub("", text)
    text = _BARE_AMPERSAND.sub("&amp;", text)
    return ElementTree.fromstring(text[: text.rfind(">") + 1])  # noqa: S314


def write_xml(text: str) -> bytes:
    """Encodes a document that may contain text from :func:`read_xml`."""
    return text.translate(_SURROGATE_BY_PRIVATE).encode(errors="surrogateescape")
