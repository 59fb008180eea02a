"""Recognises private keys by their content, also inside archives and Base64 text."""

from __future__ import annotations

import binascii
import bz2
import gzip
import io
import lzma
import re
import tarfile
import zipfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

# Windows keep memory bounded, and let other threads run between two searches.
_WINDOW_BYTES = 1 << 20
_OVERLAP_BYTES = 1 << 14
_MAX_DEPTH = 4
_MAX_UNPACKED_BYTES = 2 << 30

# A header alone is not a key: code that parses PEM contains one.
_TEXT_FORMATS = (
    rb"BEGIN [A-Z0-9 ]{0,30}PRIVATE KEY(?: BLOCK)? ?----"
    rb"(?:(?!END [A-Z0-9 ]{0,30}PRIVATE).){1,300}?[A-Za-z0-9+/]{40}",
    rb"PuTTY-User-Key-File-\d: .{1,8000}?Private-Lines: \d",
    rb"AGE-SECRET-KEY-1[A-Z0-9]{50}",
)
_BINARY_FORMATS = (
    # PKCS #8 (RFC 5958): the version, and an algorithm: RSA, EC, DSA, or X25519 to Ed448.
    rb"\x02\x01[\x00\x01]\x30(?:.|\x82..)\x06(?:\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01[\x01\x0a]"
    rb"(?:\x05\x00)?\x04|\x07\x2a\x86\x48\xce(?:\x3d\x02|\x38\x04)\x01|\x03\x2b\x65[\x6e-\x71]\x04)",
    rb"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x05\x0d\x30",  # encrypted PKCS #8: PBES2 (RFC 8018)
    rb"\x06\x0b\x2a\x86\x48\x86\xf7\x0d\x01\x0c\x0a\x01[\x01\x02]",  # PKCS #12 key bag (RFC 7292)
    rb"\x02\x01\x01\x04(?:\x20.{32}|\x30.{48}|\x42.{66})\xa0[\x07\x0a]\x06",  # EC (RFC 5915)
    rb"\x30\x82..\x02\x01\x00\x02(?:\x81\x81|\x82[\x01-\x04]\x01)\x00[\x80-\xff]",  # RSA (RFC 8017)
    rb"\x06\x0a\x2b\x06\x01\x04\x01\x2a\x02\x11\x01\x01",  # the key protector of a Java key store
    rb"openssh-key-v1\x00",
)
_FORMATS = [re.compile(pattern, re.DOTALL) for pattern in (*_TEXT_FORMATS, *_BINARY_FORMATS)]
_JWK_TYPE = re.compile(rb"""["']kty\\?["']""")
_JWK_SECRET = re.compile(rb"""["']d\\?["']\s*:\s*\\?["'][\w-]{40}""")
_BASE64 = re.compile(rb"(?<![A-Za-z0-9+/])(?:[A-Za-z0-9+/]{60,}\s*)+[A-Za-z0-9+/]*")
_BASE64_MASK = re.sub(rb"[A-Za-z0-9+/]", b"a", bytes(range(256)))
_DECOMPRESSORS: dict[bytes, Callable[[Any], Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\x00": lzma.open,
}
# RuntimeError: an encrypted member, or an unknown compression method.
_UNREADABLE = (
    *(OSError, EOFError, ValueError, RuntimeError),
    *(zlib.error, lzma.LZMAError, zipfile.BadZipFile, tarfile.TarError),
)


def holds_private_key(data: bytes) -> bool:
    """Returns whether *data* contains a private key, encrypted or not.

    It recognises PEM, DER, PKCS #12, OpenSSH, PuTTY, age, armoured OpenPGP, Java key stores and
    JSON Web Keys, also as Base64 or UTF-16, and inside zip, tar, gzip, bzip2 and xz files. Archives
    are read to a depth of four and up to 2 GiB; one that goes beyond that counts as holding a key.
    """
    remaining = _MAX_UNPACKED_BYTES
    try:
        for window in _windows(io.BytesIO(data), 0):
            remaining -= len(window)
            if remaining < 0 or _matches(window):
                return True
    except OverflowError:
        return True
    return False


def _windows(stream: Any, depth: int) -> Iterator[bytes]:
    """Yields overlapping parts of the seekable *stream*, and of all that is packed in it."""
    if depth > 2 * _MAX_DEPTH:  # a tar.gz file takes two levels
        raise OverflowError
    head = b""
    tail = b""
    with suppress(*_UNREADABLE):
        while part := stream.read(_WINDOW_BYTES):
            head = head or part[:512]
            yield tail + part
            tail = part[-_OVERLAP_BYTES:]
    with suppress(*_UNREADABLE):
        stream.seek(0)
        for member in _members(stream, head):
            yield from _windows(member, depth + 1)


def _members(stream: Any, head: bytes) -> Iterator[Any]:
    """Yields the files in *stream*, which begins with *head*, if it is an archive."""
    if head.startswith(b"PK\x03\x04"):
        with zipfile.ZipFile(stream) as archive:
            for entry in archive.infolist():
                with suppress(*_UNREADABLE), archive.open(entry) as member:
                    yield member
    elif head[257:262] == b"ustar":
        with tarfile.open(fileobj=stream, mode="r:") as tar:
            for info in tar:
                if info.isfile():
                    yield tar.extractfile(info)
    else:
        for magic, decompressor in _DECOMPRESSORS.items():
            if head.startswith(magic):
                with decompressor(stream) as member:
                    yield member


def _matches(data: bytes, encodings: int = 2) -> bool:
    """Searches *data*, and what up to *encodings* layers of Base64 in it decode to."""
    if any(pattern.search(data) for pattern in _FORMATS):
        return True
    if _JWK_TYPE.search(data) and _JWK_SECRET.search(data):
        return True
    if b"P\0R\0I\0V\0A\0T\0E" in data and _matches(data.replace(b"\0", b""), 0):  # UTF-16
        return True

    # Searching the masked data for a long run is far faster than the Base64 pattern.
    if not encodings or b"a" * 60 not in data.translate(_BASE64_MASK):
        return False
    for text in _BASE64.findall(data):
        compact = b"".join(text.split())
        if _matches(binascii.a2b_base64(compact[: len(compact) // 4 * 4]), encodings - 1):
            return True
    return False
