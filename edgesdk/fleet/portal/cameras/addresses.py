"""Decides which camera addresses an account may import, and what it may see of them. Pure."""

from __future__ import annotations

import re
from typing import NamedTuple

from edgesdk.errors import EdgeError
from edgesdk.support.redaction import redact_url, split_url

__all__ = [
    "AddressFault",
    "address_error",
    "address_fault",
    "public_name",
    "public_origin",
    "public_text",
]

_ADMIN_SCHEMES = ("file", "gst", "v4l2", "ring", "synthetic")
_NETWORK_SCHEMES = ("rtsp", "rtsps", "http", "https")
_HOST_AND_PORT = re.compile(r"(?:\[[^\]]+\]|[\w.-]+)(?::\d+)?")
_URL_TO_END = re.compile(r"\b(?:[a-z][a-z0-9]{1,9}://|gst:).*", re.IGNORECASE | re.DOTALL)
# Credentials (``user:password@``) or a query, in text that has no scheme.
_SECRET_WITHOUT_SCHEME = re.compile(r"[^\s:]{1,100}:\S{1,200}@|\?[\w.-]{1,50}=\S*")
_MEDIA_SUFFIX = re.compile(r"/[^@?]*(\.(?:jpe?g|png|m3u8|mjpe?g|mp4|html?))(?:$|\?)", re.IGNORECASE)
# Fast path for ordinary URLs, because a list may have 100,000 rows.
_PLAIN_ADDRESS = re.compile(r"(?:https?|rtsps?)://[a-z0-9][a-z0-9.-]*(?::\d{1,4})?/[\w./%+~-]*")
# Literal addresses only. Host names are checked when a camera is opened.
_PRIVATE_ADDRESS = re.compile(
    r"[a-z]+://(?:[^/@]*@)?(?:localhost\b|(?:127|10)\.\d|192\.168\.|172\.(?:1[6-9]|2\d|3[01])\.|"
    r"169\.254\.|\[(?:::1\]|f[cd]|fe80))",
    re.IGNORECASE,
)


class AddressFault(NamedTuple):
    """Says why an address cannot be imported, without its password."""

    message: str
    needs_admin: bool = False


def address_fault(uri: str, *, local: bool) -> AddressFault | None:
    """Returns why *uri* is not the address of a camera, or None if it is.

    local: allow private networks, files, devices and pipelines, as for an admin.
    """
    from edgesdk.capture import parse_source

    if not local and _PRIVATE_ADDRESS.match(uri):
        message = "its address is in a private network: only admins may import cameras there"
        return AddressFault(message, needs_admin=True)
    if _PLAIN_ADDRESS.fullmatch(uri):
        return None
    if not uri:
        return AddressFault("it has no address: expected one such as http://host/image.jpg")
    if not uri.isprintable():
        return AddressFault("its address has control characters")

    scheme = uri.partition(":")[0].lower()
    if scheme not in _NETWORK_SCHEMES and not (local and scheme in _ADMIN_SCHEMES):
        needs_admin = scheme in _ADMIN_SCHEMES
        hint = "; files, devices and pipelines are for admins" if needs_admin else ""
        message = (
            f"its address is {public_text(uri)[:80]!r}: expected one that begins with rtsp://, "
            f"rtsps://, http:// or https://{hint}"
        )
        return AddressFault(message, needs_admin)
    try:
        parse_source(uri)
    except EdgeError as error:
        return AddressFault(str(error))
    return None


def address_error(uri: str, *, local: bool) -> str:
    """Returns the message of :func:`address_fault`, or an empty one. Releases export this name."""
    fault = address_fault(uri, local=local)
    return fault.message if fault else ""


def public_origin(uri: str) -> str:
    """Returns what every viewer may see of *uri*: scheme, host and port of a network camera, and
    only the scheme of a file, device or pipeline."""
    scheme = uri.partition(":")[0].lower()
    if scheme not in _NETWORK_SCHEMES:
        return scheme if scheme in _ADMIN_SCHEMES else ""
    try:
        host_and_port = _HOST_AND_PORT.match(split_url(uri).netloc.rpartition("@")[2])
    except ValueError:
        host_and_port = None
    return f"{scheme}://{host_and_port[0]}" if host_and_port else scheme


def public_name(name: str, uri: str) -> str:
    """Returns *name*, or the host of *uri* if the name is empty or shows more of the address, as in
    lists that use the address as their id."""
    if name and not re.search(r"[:/?;=]", name):  # the usual case, in lists of up to 100,000
        return name
    host = public_origin(uri).partition("://")[2]
    quotes_query = re.search(r"[?;=]", name) and name in redact_url(uri)
    quotes_path = host and re.search(r"^[/?;]\S", name.partition(host)[2])
    if name and uri not in name and not quotes_query and not quotes_path:
        return name
    return host or "camera"


def public_text(text: str) -> str:
    """Returns a cell of a list with any address in it reduced to its origin and file type, because
    a password can be in any other part."""
    if ":" not in text and "?" not in text:
        return text

    def shorten(match: re.Match[str]) -> str:
        suffix = _MEDIA_SUFFIX.search(match[0][-200:])
        origin = public_origin(match[0]) or f"{match[0].partition(':')[0]}:/"
        return f"{origin}/…{suffix[1] if suffix else ''}"

    return _SECRET_WITHOUT_SCHEME.sub("…", _URL_TO_END.sub(shorten, text))
