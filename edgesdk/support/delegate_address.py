"""Parses the address of a LiteRT delegate: ``delegate:LIBRARY?KEY=VALUE&KEY=VALUE``."""

from __future__ import annotations

from typing import NamedTuple
from urllib.parse import unquote

DELEGATE = "delegate"
"""The name of the backend."""


class DelegateAddress(NamedTuple):
    """Holds a delegate's *library*, as an absolute path or a file name, and its *options*."""

    library: str
    options: dict[str, str]


def parse_delegate(address: str) -> DelegateAddress:
    """Parses what follows ``delegate:``. Raises ValueError, whose text is the expected form."""
    quoted_library, _, query = address.partition("?")
    library = unquote(quoted_library)
    if "," in address:  # it separates the devices in EDGESDK_DEVICES, which child processes get
        raise ValueError("%2C in the place of a comma")
    if "\0" in unquote(address):
        raise ValueError("no NUL character")
    # A relative path would load other code in another working directory.
    if not library or ("/" in library and not library.startswith("/")):
        raise ValueError('an absolute path or a file name, such as "delegate:libteflon.so"')

    options: dict[str, str] = {}
    for option in query.split("&") if query else ():
        key, separator, value = map(unquote, option.partition("="))
        if not key or not separator or key in options:
            raise ValueError("delegate:LIBRARY?KEY=VALUE&KEY=VALUE, with each key once")
        options[key] = value
    return DelegateAddress(library, options)
