"""Converts error messages into text that does not reveal a camera's address. Pure.

A URL can contain a password anywhere, and a server can echo it in a status line or a redirect. No
pattern finds every case, so all users except admins get a fixed phrase per type of error.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property
from typing import NamedTuple

from edgesdk.capture import parse_source
from edgesdk.capture.network.reachability import UNREACHABLE
from edgesdk.errors import EdgeError
from edgesdk.support.problems.script_errors import is_script_error
from edgesdk.support.redaction import redact

__all__ = ["LOCAL", "Reasons", "camera_error", "without_addresses"]

LOCAL = ("file:", "v4l2:", "gst:")
"""The schemes of the addresses that errors quote without their scheme."""

_URL = r"\b[a-z][a-z0-9+]*://"
# An address may contain blanks, commas and semicolons; in a message it ends at ": ".
_ADDRESS = re.compile(rf"{_URL}.*?(?=: |:?$)", re.IGNORECASE | re.MULTILINE)
# "the camera" is what stored messages have in place of an address, or of its first part.
_MENTION = re.compile(
    rf"{_URL}|\b(?:file|gst|v4l2|ring|synthetic):\S|\bthe camera(?:[;,]\S|[^:]*: )", re.IGNORECASE
)
# A script's sandbox knows no address, but its author may have written one into it. A string with a
# URL is hidden up to its end, because it may be a pipeline with a password of its own.
_SCRIPT_URL = re.compile(
    rf"""(?:(?<!\w)[rbf]{{0,2}}(?P<quote>["'])[^"']*?)?(?P<scheme>{_URL})"""
    r"""(?(quote).*?(?=(?P=quote)(?:[\s,)]|$)|$)|\S*)""",
    re.IGNORECASE,
)
# In a traceback's line of source, the arguments after a URL may be its credentials.
_AFTER_HIDDEN_URL = re.compile(r'(, line \d+, in \S+\s+.*?://…).*?(?= File "|$)', re.MULTILINE)
_STATUS = re.compile(
    r"the (?:server|camera) (?:says|responded): ([1-5]\d\d)\b|\(([45]\d\d)\)(?=$|[,;])"
)
_STATUSES = {
    "401": "the camera's credentials are missing or wrong (401)",
    "403": "the camera denies access (403)",
    "404": "there is no such stream (404)",
    "453": "the camera has reached its limit of viewers (453)",
    "503": "the camera is busy (503)",
}


class _ErrorKind(NamedTuple):
    """Holds the *phrase* that non-admins see for an error that contains one of the *fragments*."""

    phrase: str
    fragments: tuple[str, ...]


# An error arrives as text, from a job's node or from the database, and an earlier release may have
# worded it. So it has no type or code, and former wordings stay here. The first match counts.
# Without one, the error is hidden, so a new wording can cost detail, but never reveals an address.
_ERROR_KINDS = (
    _ErrorKind("only an admin's cameras may be in a private network", ("private network",)),
    _ErrorKind("the connection was refused: nothing listens there", ("connection was refused",)),
    _ErrorKind("its host name is not known", ("host name is not known",)),
    _ErrorKind("its certificate is not trusted", ("certificate is not trusted",)),
    _ErrorKind(UNREACHABLE, (UNREACHABLE,)),
    _ErrorKind("its network is unreachable", ("unreachable", "No route to host")),
    _ErrorKind(
        "the camera timed out",
        (
            "silent for",
            "timed out",
            "no RTSP answer",
            "no picture within",
            "no frame for",
            "no frame within",
        ),
    ),
    _ErrorKind("its node receives no frames from it", ("gets no pictures", "receives no frames")),
    _ErrorKind("the camera redirects to an address that cannot be opened", ("redirects",)),
    _ErrorKind(
        "the camera closed the connection",
        ("ended the", "hangs up", "connection broke", "reset by peer"),
    ),
    _ErrorKind("its frames are too large", ("over the limit",)),
    _ErrorKind("its file or device does not exist", ("No such file",)),
    _ErrorKind(
        "the camera sends no video that can be decoded",
        ("JPEG", "decoded", "damaged", "has no video", "no frame"),
    ),
)
_UNKNOWN = "an error occurred; only admins see its details"


def without_addresses(text: str) -> str:
    """Returns *text* without the URLs in it. For admins; others get :func:`camera_error`."""
    return _ADDRESS.sub("the camera", text)


def camera_error(text: str, *, admin: bool) -> str:
    """Returns the version of the camera error *text* that an account may see."""
    if admin or not text:
        return without_addresses(text)
    if match := _STATUS.search(text):
        status = match[1] or match[2]
        return _STATUSES.get(status, f"the camera answers with status {status}")
    for kind in _ERROR_KINDS:
        if any(fragment in text for fragment in kind.fragments):
            return kind.phrase
    return _UNKNOWN


class Reasons:
    """Filters the reasons of a job and its frames, which come from a camera or from the program.

    addresses: of the job's cameras; read only if a reason needs them. A reason that mentions no
        address passes unchanged, and a script's loses only the addresses in it.
    strict: treat every other reason as one that mentions an address.
    """

    def __init__(self, addresses: Iterable[str], *, admin: bool, strict: bool = False) -> None:
        self._strict = strict
        self._addresses = addresses
        self._admin = admin

    def __call__(self, text: str) -> str:
        if is_script_error(text):
            for address in [*self._own_addresses, *self._local_paths]:
                text = text.replace(address, "the camera")
            text = _SCRIPT_URL.sub(r"\g<quote>\g<scheme>…", redact(text))
            return _AFTER_HIDDEN_URL.sub(r"\1", text)
        if text and (
            self._strict or _MENTION.search(text) or any(path in text for path in self._local_paths)
        ):
            return camera_error(text, admin=self._admin)
        return text

    @cached_property
    def _own_addresses(self) -> list[str]:
        return sorted(filter(None, self._addresses), key=len, reverse=True)

    @cached_property
    def _local_paths(self) -> list[str]:
        """Returns the files, devices and pipelines, which errors name without a scheme."""
        paths = []
        for address in self._own_addresses:
            if address.lower().startswith(LOCAL):
                with suppress(EdgeError):
                    paths.append(parse_source(address).location)
        return paths
