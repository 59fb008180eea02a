"""Reads the cameras that a user gives to ``edgesdk init``: titles, URLs and bare addresses."""

from __future__ import annotations

import mimetypes
import os
import re
import unicodedata
from collections.abc import Collection, Sequence
from typing import NamedTuple
from urllib.parse import unquote

from edgesdk.errors import UsageError
from edgesdk.node.host.settings import possible_name

_SCHEME = r"(?:[A-Za-z][A-Za-z0-9+.-]*://|(?:file|gst|ring|synthetic|v4l2):(?!\s))"
_QUOTES = "'\"\u2018\u2019\u201c\u201d\u201e"
_ADDRESS = re.compile(
    r"(?P<scheme>onvif://)?"
    r"(?:(?P<user>[^:=\s]+)(?::(?P<password>.*))?@)?"
    r"(?P<host>[A-Za-z0-9][A-Za-z0-9._-]*|\[[0-9A-Fa-f:]+\])"
    r"(?::(?P<port>[0-9]{1,5}))?/?"
    r"(?:#(?P<channels>all|[0-9][0-9, -]*))?"
)
_IP_ADDRESS = r"[0-9]{1,3}(?:\.[0-9]{1,3}){3}"
_NAME_STEM_LENGTH = 60  # leaves room for a number
_MAX_PORT = 65535
MAX_CHANNEL = 512
ALL_CHANNELS = range(1, MAX_CHANNEL + 1)


class CameraAddress(NamedTuple):
    """Names a camera whose streams are not known yet. *user* is None if it was not given.

    Unless it *is_certain*, the text may also mean a file that does not exist. *channels* are the
    numbers of the chosen inputs of a recorder, or None if there was no choice.
    """

    host: str
    port: int | None = None
    user: str | None = None
    password: str | None = None
    is_certain: bool = True
    channels: Sequence[int] | None = None


def split_title(text: str) -> tuple[str, str]:
    """Splits ``TITLE=SOURCE``. The title is empty if *text* is only a source."""
    text = _unquoted(text)
    title, equals, source = text.partition("=")
    is_option = re.search(r"\?[a-z_.]+\Z", title) is not None  # as in "a.mp4?loop=1"
    is_source = re.match(_SCHEME, text) or _ADDRESS.fullmatch(text) or os.path.exists(text)
    if not equals or is_option or is_source:
        title = ""
        source = text
    elif before_url := re.fullmatch(rf"(.*?)=\s*([{_QUOTES}]?{_SCHEME}.*)", text, re.DOTALL):
        title, source = before_url.groups()

    source = _unquoted(source)
    if re.match(rf"{_IP_ADDRESS}(:[0-9]+)?/.", source) and not os.path.exists(source):
        source = f"rtsp://{source}"
    return _unquoted(title), source


def _unquoted(text: str) -> str:
    """Removes the quotation marks around *text*, which no shell has done at a prompt."""
    text = text.strip()
    inner = text[1:-1]
    is_quoted = len(text) > 1 and text[0] in _QUOTES and text[-1] in _QUOTES
    return inner if is_quoted and text[0] not in inner and text[-1] not in inner else text


def read_address(source: str) -> CameraAddress | None:
    """Returns ``[USER:PASSWORD@]HOST[:PORT][#CHANNELS]``; None for a URL or a file.

    Raises UsageError.
    """
    match = _ADDRESS.fullmatch(source)
    has_scheme = re.match(_SCHEME, source) is not None
    if match is None or (has_scheme and not match["scheme"]) or os.path.exists(source):
        return None

    host = match["host"].strip("[]")
    is_numeric = ":" in host or re.fullmatch(_IP_ADDRESS, host) is not None
    is_certain = bool(is_numeric or match["scheme"] or match["password"] or match["port"])
    media_type = mimetypes.guess_type(host)[0] or ""
    if not is_certain and media_type.startswith(("video/", "image/")):
        return None

    port = None if match["port"] is None else int(match["port"])
    if port is not None and not 0 < port <= _MAX_PORT:
        raise UsageError(f"{host}: the port is {port}; expected 1 to {_MAX_PORT}")
    user = match["user"] and unquote(match["user"])
    password = match["password"] and unquote(match["password"])
    channels = None if match["channels"] is None else read_numbers(match["channels"], MAX_CHANNEL)
    if match["channels"] and not channels:
        raise UsageError(
            f"{host}: the channels are {match['channels']!r}; expected all, or numbers from 1, "
            "such as 1,3-5"
        )
    return CameraAddress(host, port, user, password, is_certain, channels)


def read_numbers(text: str, highest: int) -> Sequence[int] | None:
    """Returns the numbers from 1 to *highest* in ``1,3-5`` or ``all``; None for other text."""
    if text.strip().lower() == "all":
        return range(1, highest + 1)

    numbers: list[int] = []
    for part in text.replace(",", " ").split():
        match = re.fullmatch(r"([0-9]{1,4})(?:-([0-9]{1,4}))?", part)
        if match is None:
            return None
        first = int(match[1])
        last = int(match[2] or first)
        if not 1 <= first <= last <= highest:
            return None
        numbers += range(first, last + 1)
    return list(dict.fromkeys(numbers))


def name_for(title: str, taken: Collection[str]) -> str:
    """Returns a camera's name that is not *taken*: from its *title*, or else a numbered one."""
    letters = [
        character for character in unicodedata.normalize("NFKD", title) if character.isalnum()
    ]
    is_latin = all(letter.isascii() or letter == "ß" for letter in letters)
    if not letters or not is_latin:
        number = len(taken) + 1
        while f"camera{number}" in taken:
            number += 1
        return f"camera{number}"

    name = possible_name(title)
    if name != title:
        name = name.lower()
    stem = name[:_NAME_STEM_LENGTH]
    number = 2
    while name in taken:
        name = f"{stem}-{number}"
        number += 1
    return name
