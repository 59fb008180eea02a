"""Answers Digest challenges (RFC 7616) for HTTP and RTSP.

Texts have one character per byte, as Latin-1 decodes them. A camera's realm may be in any encoding,
and must return unchanged, whereas httpx would convert it to UTF-8.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Mapping

BYTE_ENCODING = "latin-1"

_PARAMETER = re.compile(r'(?<![\w-])([\w-]+)\s*=\s*(?:"((?:[^"\\]|\\.)*)"|([^\s,]+))')
_HASHES = {
    "MD5": "md5",
    "SHA": "sha1",
    "SHA-256": "sha256",
    "SHA-512": "sha512",
    "SHA-512-256": "sha512_256",
}


class DigestChallenge:
    """Holds the *fields* of a challenge, and counts the requests that have answered it."""

    def __init__(self, fields: Mapping[str, str]) -> None:
        self._fields = dict(fields)
        self._algorithm = (fields.get("algorithm") or "MD5").upper()
        self._requests = 0

    @classmethod
    def first_in(cls, header: str) -> DigestChallenge | None:
        """Returns the first usable challenge in a ``WWW-Authenticate`` *header*, if any."""
        for text in re.split(r"(?i)(?:^|,)\s*digest\s+", header)[1:]:
            fields = _fields_of(text)
            challenge = cls(fields)
            if "nonce" in fields and challenge._algorithm.removesuffix("-SESS") in _HASHES:
                return challenge
        return None

    def follow(self, header: str) -> None:
        """Takes the next nonce from an ``Authentication-Info`` *header*, if it has one."""
        if nonce := _fields_of(header).get("nextnonce"):
            self._fields["nonce"] = nonce

    def answer(self, user: str, password: str, method: str, uri: str, *, is_rtsp: bool) -> str:
        """Returns the ``Authorization`` header of the next request.

        Cameras are tested against FFmpeg over RTSP, and against browsers over HTTP. FFmpeg quotes
        ``algorithm`` and ``qop``, which the RFC and browsers do not.
        """
        realm, nonce = self._fields.get("realm", ""), self._fields["nonce"]
        self._requests += 1
        count, client_nonce = f"{self._requests:08x}", secrets.token_hex(8)
        has_qop = "auth" in re.split(r"[\s,]+", self._fields.get("qop", ""))

        secret = self._hash(user, re.sub(r"\\(.)", r"\1", realm), password)
        if self._algorithm.endswith("-SESS"):
            secret = self._hash(secret, nonce, client_nonce)
        protection = (count, client_nonce, "auth") if has_qop else ()
        response = self._hash(secret, nonce, *protection, self._hash(method, uri))

        header = (
            f'Digest username="{user}", realm="{realm}", nonce="{nonce}", uri="{uri}", '
            f'response="{response}"'
        )
        quote = '"' if is_rtsp else ""
        # LIVE555 refuses an unquoted algorithm, and some TP-Link cameras a quoted one, but their
        # challenges name none. Other cameras compare its spelling.
        if algorithm := self._fields.get("algorithm"):
            header += f", algorithm={quote}{algorithm}{quote}"
        if opaque := self._fields.get("opaque"):
            header += f', opaque="{opaque}"'
        if has_qop and is_rtsp:
            header += f', qop="auth", cnonce="{client_nonce}", nc={count}'
        elif has_qop:
            header += f', qop=auth, nc={count}, cnonce="{client_nonce}"'
        return header

    def _hash(self, *parts: str) -> str:
        name = _HASHES[self._algorithm.removesuffix("-SESS")]
        return hashlib.new(name, ":".join(parts).encode(BYTE_ENCODING)).hexdigest()


def _fields_of(text: str) -> dict[str, str]:
    fields: dict[str, str] = {}
    for key, quoted, bare in _PARAMETER.findall(text):
        fields.setdefault(key.lower(), quoted or bare)
    return fields
