"""Parses a camera's URI and options, and redacts its credentials for display."""

from __future__ import annotations

import math
import os
import re
import stat
from collections.abc import Callable, Mapping
from enum import Enum
from typing import Any, Literal
from urllib.parse import parse_qsl, unquote

import msgspec

from edgesdk.errors import CaptureError, UsageError
from edgesdk.support.durations import parse_duration
from edgesdk.support.redaction import HIDDEN, credentials, redact, split_url

__all__ = ["Kind", "Source", "parse_source"]

RAW_FORMATS = {".264": "h264", ".h264": "h264", ".265": "hevc", ".h265": "hevc"}

_RING_NAME = re.compile(r"[a-z0-9._-]{1,63}")
_CLIENT_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_SCHEME = re.compile(r"([a-zA-Z][a-zA-Z0-9+.-]*):")
_LOGIN = re.compile(r"([^/]*//)?[^/@\s]+:[^@]*@[\w.-]")
_OPTIONS = re.compile(r"[a-z_]+=[^&]*(&[a-z_]+=[^&]*)*")
_EXPECTED = (
    "a file, rtsp://, rtsps://, http://, https://, v4l2:/dev/video0, gst:PIPELINE, ring:NAME, "
    "client:NAME or synthetic:"
)


class Kind(str, Enum):
    """The type of a source, which selects its reader."""

    FILE = "file"
    RTSP = "rtsp"
    HTTP = "http"
    V4L2 = "v4l2"
    GST = "gst"
    RING = "ring"
    SYNTHETIC = "synthetic"
    RECORDING = "recording"
    """Frames recorded by this node. Created by :mod:`edgesdk.history`; it has no URI form."""
    PIPE = "pipe"
    """Arrays and images that :func:`edgesdk.run` writes to a FIFO."""
    CLIENT = "client"
    """Frames that a client of the C library sends to any node of the cluster."""


class Source(msgspec.Struct, frozen=True, kw_only=True):
    """A parsed source URI. Immutable and thread-safe.

    ``location`` may contain credentials and must be passed only to the worker. For anything that
    users can see, use :attr:`redacted` or :meth:`conceal`. ``repr`` is redacted too.
    """

    kind: Kind
    location: str
    redacted: str
    pace: Literal["real", "fast"] = "real"
    loop: bool = False
    fps: float = 0.0
    """The frame rate set by the user, or 0 to use the source's own."""
    timeout: float = 5.0
    """Seconds without a frame until a live source is `stalled`. It is reconnected after twice as
    long.
    """
    interval: float = 1.0
    """Seconds between snapshots."""
    transport: Literal["tcp", "udp"] = "tcp"
    verify: bool = True
    """Whether the certificate of an HTTPS camera is verified."""
    verify_rtsps: bool = False
    """Whether that of an RTSPS camera is. Most of them are self-signed."""
    private: bool = True
    """Whether connections to private networks are allowed. False for untrusted sources."""
    max_pixels: int = 64_000_000
    """Frames with more pixels are rejected before decoding."""
    threads: int = 1
    """The number of decoder threads."""
    decode: Literal["", "software", "auto"] = ""
    """The decoder: CPU only, or a hardware decoder if one works (``auto``). Empty uses the
    ``[node]`` setting.
    """
    qp: bool = False
    """Whether a node measures the quantisation parameter of H.264 and MJPEG video."""
    width: int = 0
    height: int = 0
    frames: int = 0
    """The length of a synthetic scene, or 0 for no limit."""
    seed: int = 0
    input_format: str = ""
    """The format requested from a V4L2 device, such as ``mjpeg``; empty uses its default. For
    HTTP, ``hls`` once the server has responded with a playlist.
    """
    substream: Source | None = None
    """The same camera at a lower resolution. Only a node's worker uses it."""
    idle: bool = False
    """Whether a node's worker decodes only keyframes while nothing moves."""
    inlet: str = ""
    """For a client, the ring in which the supervisor passes its frames to the worker."""
    inlet_sequence: int = 0
    """The last frame in that ring that a previous worker may have read."""

    @property
    def live(self) -> bool:
        """Whether the source never ends and is reconnected after a failure."""
        return self.kind not in (Kind.FILE, Kind.SYNTHETIC, Kind.RECORDING, Kind.PIPE)

    @property
    def is_network_camera(self) -> bool:
        """Whether it delivers encoded video that can be buffered: RTSP or HTTP."""
        return self.kind in (Kind.RTSP, Kind.HTTP)

    @property
    def is_shareable(self) -> bool:
        """Whether another node of the cluster could run it too."""
        return self.is_network_camera or self.kind is Kind.CLIENT

    @property
    def lossless(self) -> bool:
        """Whether the worker waits for :meth:`CaptureSupervisor.acknowledge` (``pace=fast``)."""
        return self.pace == "fast"

    def conceal(self, text: str) -> str:
        """Replaces this source's user name, password and tokens in *text* with ``***``."""
        text = redact(text, credentials(self.location))
        return text if self.substream is None else self.substream.conceal(text)

    def describe(self, error: Exception) -> str:
        """Returns the message of an *error* in reading this source, without credentials."""
        text = self.conceal(str(error) or type(error).__name__)
        if isinstance(error, CaptureError):
            return text
        return f"{self.redacted}: {type(error).__name__}: {text}"

    def refuse_bomb(self, width: int, height: int) -> None:
        """Raises CaptureError if a frame of this size exceeds ``max_pixels``."""
        if width * height > self.max_pixels:
            prefix = "edge." if self.is_network_camera else ""
            raise CaptureError(
                f"{self.redacted}: a {width}x{height} frame is over the limit of "
                f"{self.max_pixels} pixels; set {prefix}max_pixels={width * height} to allow it"
            )

    def check(self) -> None:
        """Checks that a local source exists, without opening it.

        Raises:
            CaptureError: the file or device is missing, unreadable or of the wrong type.
        """
        if self.kind is Kind.FILE:
            missing = "expected a video file; cameras: rtsp://..., http://... or v4l2:/dev/video0"
            messages = missing, f"not a regular file; {missing}"
            _check(
                self.location,
                stat.S_ISREG,
                os.R_OK,
                *messages,
                "give this user read access to the file",
            )
        elif self.kind is Kind.V4L2:
            messages = "`ls /dev/video*` lists cameras", "not a device"
            allowed = "add this user to the group 'video'"
            _check(self.location, stat.S_ISCHR, os.R_OK | os.W_OK, *messages, allowed)

    def __repr__(self) -> str:
        return f"<Source {self.redacted}>"


def parse_source(uri: str) -> Source:
    """Parses a source URI. docs/applications/sources.md lists the source types and their options.

    Does not access the file system or the network; see :meth:`Source.check`.

    Raises:
        UsageError: the URI is invalid, or an option is unknown or out of range. The message
            never contains credentials.
    """
    text = uri.strip()
    if not text or "\0" in text:
        raise UsageError(f"the source is empty; expected {_EXPECTED}")
    match = _SCHEME.match(text)
    scheme = match[1].lower() if match else ""
    rest = text[match.end() :] if match else text
    if scheme in ("rtsp", "rtsps", "http", "https"):
        return _network(scheme, text)
    if scheme == "gst":
        if not rest.strip():
            raise UsageError(
                "source 'gst:' has no pipeline; expected a pipeline, such as gst:videotestsrc"
            )
        return _build(Kind.GST, rest, "gst:" + redact(rest, credentials(rest)), {}, {})
    if scheme == "synthetic":
        query = rest.removeprefix("//")
        if query and not query.startswith("?"):
            raise UsageError(f"source {text!r}: options follow a '?', as in synthetic:?width=640")
        options = {"width": "640", "height": "360", "fps": "10"}
        options |= parse_qsl(query[1:], keep_blank_values=True)
        return _build(Kind.SYNTHETIC, "", text, options, _SYNTHETIC_OPTIONS)
    if scheme == "recording":
        return _build(Kind.RECORDING, rest, text, {"pace": "fast"}, {"pace": _PACE})
    if scheme == "file":
        return _file(unquote(_without_authority(rest)), text)
    path, options = _split_options(rest)
    if scheme == "pipe" and "fps" in options:
        options["pace"] = "fast"
        return _build(Kind.PIPE, unquote(path), "images", options, {"pace": _PACE, "fps": _rate})
    if scheme == "v4l2":
        if not path.startswith("/dev/"):
            raise UsageError(f"source {text!r}: expected a device, such as v4l2:/dev/video0")
        return _build(Kind.V4L2, path, text, options, _V4L2_OPTIONS)
    if scheme == "ring":
        if not _RING_NAME.fullmatch(path):
            raise UsageError(
                f"source {text!r}: a ring name must be 1 to 63 characters from a-z, 0-9, '.', "
                "'_', '-'"
            )
        return _build(Kind.RING, path, text, options, {"timeout": _TIMEOUT})
    if scheme == "client":
        if not _CLIENT_NAME.fullmatch(path):
            raise UsageError(
                f"source {redact(text, credentials(text))!r}: expected the name of a client's "
                "bundle, such as client:door"
            )
        return _build(Kind.CLIENT, path, text, options, {})
    if scheme == "rtspx":
        raise UsageError(
            "source rtspx://...: that is go2rtc's name for RTSP over TLS without a certificate "
            "check, as UniFi Protect needs; write rtsps:// instead, which does the same here"
        )
    if scheme and rest.startswith("//"):
        raise UsageError(f"source {scheme}://...: unknown scheme {scheme!r}; expected {_EXPECTED}")
    if _LOGIN.match(text):  # the error must not quote any of the text
        raise UsageError(
            "the source begins with a user name and password but has no scheme; prefix a camera "
            "address with rtsp:// or http://, or a file name with file:"
        )
    return _file(text, text)


def _without_authority(rest: str) -> str:
    if not rest.startswith("//"):
        return rest
    host, slash, path = rest[2:].partition("/")
    if host not in ("", "localhost"):
        raise UsageError(f"source file://{host}/...: only local files are supported; use file:PATH")
    return slash + path


def _file(text: str, redacted_uri: str) -> Source:
    path, options = _split_options(text)
    if not path:
        raise UsageError(f"source {redacted_uri!r} has no file name")
    return _build(Kind.FILE, path, redacted_uri, options, _FILE_OPTIONS)


def _network(scheme: str, text: str) -> Source:
    # Do not quote the text in an error until the password has been located.
    try:
        parts = split_url(text)
    except ValueError as error:
        raise UsageError(f"source {scheme}://...: {error}; expected {scheme}://HOST/PATH") from None
    camera_parameters, options = [], {}
    for pair in filter(None, parts.query.split("&")):
        key, _, value = pair.partition("=")
        if key.startswith("edge."):
            options[key[5:]] = unquote(value)
            continue
        camera_parameters.append(pair)
        # These two options are documented without the prefix. They are still sent to the camera,
        # which may use the same names.
        if key == "interval" and scheme.startswith("http") and re.search("m?s$", value):
            options.setdefault("interval", value)
        if key == "transport" and scheme.startswith("rtsp") and value in ("tcp", "udp"):
            options.setdefault("transport", value)
    location = parts._replace(
        scheme=scheme, query="&".join(camera_parameters), fragment=""
    ).geturl()
    user, _, place = parts.netloc.rpartition("@")
    hidden = f"{HIDDEN}@{place}" if user else place
    redacted_uri = redact(location.replace(parts.netloc, hidden, 1), credentials(location))
    if scheme.startswith("http"):
        return _build(Kind.HTTP, location, redacted_uri, options, _HTTP_OPTIONS, prefix="edge.")
    source = _build(Kind.RTSP, location, redacted_uri, options, _RTSP_OPTIONS, prefix="edge.")
    return msgspec.structs.replace(source, verify_rtsps="verify" in options and source.verify)


def _split_options(text: str) -> tuple[str, dict[str, str]]:
    path, mark, query = text.rpartition("?")
    # File names may contain '?', so treat the rest as options only if it is key=value pairs.
    if mark and _OPTIONS.fullmatch(query):
        return path, dict(parse_qsl(query, keep_blank_values=True))
    return text, {}


Reader = Callable[[str], Any]


def _build(
    kind: Kind,
    location: str,
    redacted_uri: str,
    options: Mapping[str, str],
    readers: Mapping[str, Reader],
    prefix: str = "",
) -> Source:
    values: dict[str, Any] = {}
    for key, text in options.items():
        if key not in readers:
            names = ", ".join(sorted(prefix + name for name in readers)) or "none"
            raise UsageError(
                f"source {redacted_uri!r}: unknown option {prefix + key!r}; known: {names}"
            )
        try:
            values["input_format" if key == "format" else key] = readers[key](text)
        except ValueError as error:
            raise UsageError(f"source {redacted_uri!r}: {prefix}{key}={text!r}: {error}") from None
    return Source(kind=kind, location=location, redacted=redacted_uri, **values)


def _seconds(low: float, high: float) -> Reader:
    def read(text: str) -> float:
        try:
            value = parse_duration(f"{text}s" if text[-1:].isdigit() else text) / 1e9
        except ValueError:
            value = math.nan
        if not low <= value <= high:
            raise ValueError(f"expected a time of {low:g}s to {high:g}s, such as 500ms or 2s")
        return value

    return read


def _number(low: int, high: int) -> Reader:
    def read(text: str) -> int:
        value = int(text) if re.fullmatch(r"\d{1,12}", text) else -1
        if not low <= value <= high:
            raise ValueError(f"expected an integer from {low} to {high}")
        return value

    return read


def _rate(text: str) -> float:
    value = float(text) if re.fullmatch(r"\d*\.?\d+", text) else math.nan
    if not 0.01 <= value <= 1000:
        raise ValueError("expected frames per second, from 0.01 to 1000")
    return value


def _switch(text: str) -> bool:
    if text.lower() not in ("1", "0", "true", "false", "yes", "no"):
        raise ValueError("expected 1 or 0")
    return text.lower() in ("1", "true", "yes")


def _one_of(*choices: str) -> Reader:
    def read(text: str) -> str:
        if text not in choices:
            raise ValueError(f"expected {' or '.join(choices)}")
        return text

    return read


def _pixel_format_name(text: str) -> str:
    if not re.fullmatch(r"[a-z0-9_]{1,32}", text):
        raise ValueError("expected the name of a pixel format, such as mjpeg or yuyv422")
    return text


_TIMEOUT = _seconds(0.1, 3600)
_DECODER: dict[str, Reader] = {
    "timeout": _TIMEOUT,
    "max_pixels": _number(1, 1 << 30),
    "threads": _number(1, 4),
    "decode": _one_of("auto", "software"),
    "qp": _switch,
}
_PACE = _one_of("real", "fast")
_FILE_OPTIONS = {**_DECODER, "pace": _PACE, "loop": _switch, "fps": _rate}
_NETWORK_OPTIONS = {**_DECODER, "private": _switch, "verify": _switch}
_RTSP_OPTIONS = {**_NETWORK_OPTIONS, "transport": _one_of("tcp", "udp")}
_HTTP_OPTIONS = {**_NETWORK_OPTIONS, "interval": _seconds(0.01, 86400)}
_V4L2_OPTIONS = {
    **_DECODER,
    "width": _number(16, 16384),
    "height": _number(16, 16384),
    "fps": _rate,
    "format": _pixel_format_name,
}
_SYNTHETIC_OPTIONS = {
    "width": _number(64, 16384),
    "height": _number(64, 16384),
    "fps": _rate,
    "frames": _number(0, 1 << 40),
    "seed": _number(0, (1 << 32) - 1),
    "pace": _PACE,
}


def _check(
    path: str, is_kind: Callable[[int], bool], access: int, missing: str, other: str, denied: str
) -> None:
    try:
        mode = os.stat(path).st_mode
    except OSError as error:
        raise CaptureError(f"{path}: {error.strerror}; {missing}") from error
    if not is_kind(mode):
        raise CaptureError(f"{path}: {other}")
    if not os.access(path, access):
        raise CaptureError(f"{path}: Permission denied; {denied}")
