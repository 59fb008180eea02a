"""Describes an HTTP request that its service has not answered."""

from __future__ import annotations

from typing import Literal, NamedTuple
from urllib.parse import urlsplit

SilenceKind = Literal["closed", "timeout", "gateway"]


class Silence(NamedTuple):
    """Holds the server's *origin*, which has no secret, and whether the sender *verifies* TLS."""

    origin: str
    kind: SilenceKind
    verifies: bool = True


def origin_of(url: str) -> str:
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"
