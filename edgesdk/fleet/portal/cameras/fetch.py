"""Downloads a snapshot or a camera list over HTTP."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager

import httpx

from edgesdk.capture.jpeg import JpegSplitter
from edgesdk.capture.network.http_client import CameraClient
from edgesdk.errors import CaptureError, PortalError

__all__ = ["fetch", "fetch_jpeg", "with_option"]

_MAX_JPEG_BYTES = 8 << 20
_TIMEOUT_S = 8.0


def fetch(url: str, *, trusted: bool, max_bytes: int) -> bytes:
    """Returns the body at *url*. trusted: allow addresses in a private network.

    Raises PortalError for an invalid URL, and CaptureError if the address is not allowed, does not
    respond, or sends more than *max_bytes*.
    """
    data = bytearray()
    with _response(url, trusted=trusted) as response:
        for chunk in response.iter_raw():
            data += chunk
            if len(data) > max_bytes:
                raise CaptureError(f"the response is larger than {max_bytes >> 20} MB")
    return bytes(data)


def fetch_jpeg(url: str, *, trusted: bool) -> bytes:
    """Returns the JPEG at *url*, or the first frame of an MJPEG stream. Raises like
    :func:`fetch`.
    """
    deadline_s = time.monotonic() + _TIMEOUT_S
    size = 0
    with _response(url, trusted=trusted) as response:
        splitter = JpegSplitter(_MAX_JPEG_BYTES)
        for chunk in response.iter_raw():
            for jpeg in splitter.feed(chunk):
                return bytes(jpeg)
            size += len(chunk)
            if size > _MAX_JPEG_BYTES or time.monotonic() > deadline_s:
                break
        for jpeg in splitter.finish():
            return bytes(jpeg)
    content_type = response.headers.get("content-type", "")[:60]
    message = f"the server responded, but not with a JPEG ({content_type or 'no content type'})"
    raise CaptureError(message, cause="no jpeg")


def with_option(uri: str, option: str) -> str:
    """Returns a camera's *uri* with one of edgesdk's own options, such as ``private=0``."""
    without_fragment = uri.partition("#")[0]
    separator = "&" if "?" in without_fragment else "?"
    return f"{without_fragment}{separator}edge.{option}"


@contextmanager
def _response(url: str, *, trusted: bool) -> Iterator[httpx.Response]:
    if not url.startswith(("http://", "https://")):
        raise PortalError("only http:// and https:// can be fetched")
    try:
        client = CameraClient(url, timeout=_TIMEOUT_S, private=trusted)
    except ValueError as error:
        raise PortalError(f"this URL cannot be fetched: {error}") from None
    with closing(client), closing(client.get()) as response:
        try:
            yield response
        except httpx.HTTPError as error:
            raise CaptureError(f"the connection broke ({type(error).__name__})") from None
