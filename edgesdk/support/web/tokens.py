"""Stores a node's access token, and checks the token that a request presents."""

from __future__ import annotations

import hmac
import re
import secrets
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from edgesdk.errors import UsageError
from edgesdk.support.files import write_atomically

if TYPE_CHECKING:
    from starlette.requests import HTTPConnection

__all__ = ["TOKEN_FILE", "bearer_token", "ensure_token", "is_token", "read_token"]

TOKEN_FILE = "web.token"  # noqa: S105 (a file name)
"""The token's file in a node's state directory."""

_FORM = re.compile(r"[A-Za-z0-9._~+/=-]{16,256}")


def ensure_token(file: Path) -> str:
    """Returns the token in *file*; creates one, readable by this user only, if there is none.

    Raises UsageError if the file cannot be written or read, or holds no usable token.
    """
    try:
        if not file.exists():
            file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with suppress(FileExistsError):  # another process with this directory was faster
                token_line = f"{secrets.token_urlsafe(32)}\n".encode()
                write_atomically(file, token_line, mode=0o600, durable=True, replace=False)
    except OSError as error:
        raise UsageError(f"{file}: {error.strerror}; choose a writable state directory") from None
    token = read_token(file)
    if not token:
        raise UsageError(
            f"{file}: expected a readable token of 16 to 256 letters and digits; delete the file "
            "to get a new one"
        )
    return token


def read_token(file: Path) -> str:
    """Returns the token in *file*; empty if it cannot be read or holds none."""
    with suppress(OSError, UnicodeError), file.open(encoding="utf-8-sig") as text:
        token = text.read(1024).strip()
        return token if _FORM.fullmatch(token) else ""
    return ""


def bearer_token(request: HTTPConnection) -> str | None:
    """Returns the token of an ``Authorization: Bearer`` header; None without such a header."""
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else None


def is_token(presented: str | None, token: str) -> bool:
    """Compares in constant time; an empty *token* matches nothing."""
    presented_bytes = (presented or "").encode(errors="replace")
    return bool(token) and hmac.compare_digest(presented_bytes, token.encode())
