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

from edgesdk.capture.readers.geometry import CameraGeometry, parse_aspect
from edgesdk.errors import CaptureError, UsageError
from edgesdk.support.durations import parse_duration
from edgesdk.support.redaction import HIDDEN, credentials, redact, split_url

__all__ = ["Kind", "Source", "parse_source"]

LOOP_RING_PREFIX = "live-loop-"
"""Begins the name of a ring that ``edge.run(live=True)`` writes."""

RAW_FORMATS = {".264": "h264", ".h264": "h264", ".265": "hevc", ".h265": "hevc"}
"""FFmpeg's format for the extension of each kind of video file without a container."""

# In a camera's URL, this marks the options that are for edgesdk and not for the camera.
_OPTION_PREFIX = "edge."

_RING_NAME = re.compile(r"[a-z0-9._-]{1,63}")
_PACKETS_NAME = re.compile(r"[a-z0-9._-]{1,55}")
_CLIENT_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_SCHEME = re.compile(r"([a-zA-Z][a-zA-Z0-9+.-]*):")
_LOGIN = re.compile(r"([^/]*//)?[^/\s][^/\s:]*:[^@]*@[\w.-]")
_FILE_ENDING = re.compile(r"(\.(?!sdp|cgi)\w{2,5}|\.mpegts|\*[^/:]*)$")  # a suffix or a wildcard
_OPTIONS = re.compile(r"(edge\.)?[a-z_]+=[^&]*(&(edge\.)?[a-z_]+=[^&]*)*")
_PHOTO_SUFFIXES = (".jpg", ".jpeg", ".png", ".webp", ".bmp", ".tif", ".tiff", ".avif", ".heic")
_EXPECTED = (
    "a file, rtsp://, rtsps://, http://, https://, v4l2:/dev/video0, gst:PIPELINE, ring:NAME, "
    "packets:NAME, client:NAME or synthetic:"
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
    PACKETS = "packets"
    """H.264 or H.265 video that firmware publishes in shared memory."""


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
    assumed: bool = False
    """Whether *fps* is only a default, for the arrays of a pipe."""
    timeout: float = 5.0
    """Seconds without a frame until a live source is `stalled`. It is reconnected after twice as
    long.
    """
    interval: float = 1.0
    """Seconds between snapshots."""
    transport: Literal["tcp", "udp"] = "tcp"
    udp_fallback: bool = True
    """Whether UDP may be tried if an RTSP camera refuses TCP. False if the URI sets a transport."""
    verify: bool = True
    """Whether the certificate of an HTTPS camera is verified."""
    verify_rtsps: bool = False
    """Whether the certificate of an RTSPS camera is verified. Most of them are self-signed."""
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
    is_recorded: bool = False
    """Whether the node records this V4L2 device, which therefore keeps a usable format."""
    substream: Source | None = None
    """The same camera at a lower resolution. Only a node's worker uses it."""
    main_stream: Source | None = None
    """For a ring that is a camera's sub-stream: the encoded video of that camera. It is recorded,
    and the ring is analysed.
    """
    idle: bool = False
    """Whether a node's worker decodes only keyframes while nothing moves."""
    inlet: str = ""
    """For a client, the ring in which the supervisor passes its frames to the worker."""
    inlet_sequence: int = 0
    """The last frame in that ring that a previous worker may have read."""
    rotate: int | None = None
    """The clockwise rotation in degrees, if the user has set one."""
    aspect: str = ""
    """The aspect of :attr:`geometry`, if the user has set one."""
    frozen: float | None = None
    """Seconds of one repeated image until the camera is reported, or 0 for never. None reports only
    streams in which that cannot be a still scene.
    """
    onvif_id: str = ""
    """The identity by which a search recognises the camera at another address."""
    trust_file: str = ""
    """The file with the camera's login scheme and TLS key, or its USB port. Empty keeps them in
    memory.
    """

    @property
    def geometry(self) -> CameraGeometry:
        """How frames are scaled and rotated."""
        is_video = self.kind is Kind.FILE and not self.location.lower().endswith(_PHOTO_SUFFIXES)
        may_be_nvr = is_video or self.is_network_camera
        return CameraGeometry(self.rotate or 0, self.aspect or ("auto" if may_be_nvr else "stated"))

    @property
    def live(self) -> bool:
        """Whether the source never ends and is reconnected after a failure."""
        return self.kind not in (Kind.FILE, Kind.SYNTHETIC, Kind.RECORDING, Kind.PIPE)

    @property
    def is_recordable(self) -> bool:
        """Whether ``keep`` records its video."""
        return self.kind not in (Kind.SYNTHETIC, Kind.RECORDING, Kind.PIPE)

    def is_raw(self, codec: str = "rawvideo") -> bool:
        """Returns whether it is a camera whose frames must be encoded to be recorded.

        For a V4L2 device that depends on the *codec* in its status; by default it may be one.
        """
        if self.kind is Kind.V4L2:
            return codec.startswith("rawvideo")
        return self.kind in (Kind.RING, Kind.GST) and self.main_stream is None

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
        other_stream = self.substream or self.main_stream
        return text if other_stream is None else other_stream.conceal(text)

    def describe(self, error: Exception) -> str:
        """Returns the message of an *error* in reading this source, without credentials."""
        text = self.conceal(str(error) or type(error).__name__)
        if isinstance(error, CaptureError):
            return text
        return f"{self.redacted}: {type(error).__name__}: {text}"

    def refuse_bomb(self, width: int, height: int) -> None:
        """Raises CaptureError if a frame of this size exceeds ``max_pixels``."""
        if self.aspect:
            width = max(width, self.geometry.scaled_width(width, height, 0.0))
        if width * height > self.max_pixels:
            prefix = _OPTION_PREFIX if self.is_network_camera else ""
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
            hint = "expected a video file; cameras: rtsp://..., http://... or v4l2:/dev/video0"
            _check_path(
                self.location,
                stat.S_ISREG,
                os.R_OK,
                if_missing=hint,
                if_wrong_type=f"not a regular file; {hint}",
                if_denied="give this user read access to the file",
            )
        elif self.kind is Kind.V4L2:
            hint = "`ls /dev/video*` lists cameras"
            if "/by-path/" in self.location:
                hint = "plug the camera into that port, or use another link of /dev/v4l/by-path"
            elif "/by-id/" in self.location:
                hint = "plug that camera in, or use another link of /dev/v4l/by-id"
            _check_path(
                self.location,
                stat.S_ISCHR,
                os.R_OK | os.W_OK,
                if_missing=hint,
                if_wrong_type="not a device",
                if_denied="add this user to the group 'video'",
            )

    def __repr__(self) -> str:
        return f"<Source {self.redacted}>"


def has_raw_suffix(path: str) -> bool:
    """Returns whether *path* is named as H.264 or H.265 without a container."""
    return path.lower().endswith((*RAW_FORMATS, ".hevc"))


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
    after_scheme = text[match.end() :] if match else text

    if scheme in ("rtsp", "rtsps", "http", "https"):
        return _network_source(scheme, text)
    if scheme == "gst":
        return _gstreamer_source(after_scheme)
    if scheme == "synthetic":
        return _synthetic_source(after_scheme, text)
    if scheme == "recording":
        return _build(Kind.RECORDING, after_scheme, text, {"pace": "fast"}, {"pace": _PACE})
    if scheme == "file":
        return _file_source(unquote(_without_authority(after_scheme)), text)

    path, options = _split_options(after_scheme)
    if scheme == "pipe" and "fps" in options:
        options["pace"] = "fast"
        # The geometry is for videos.
        parsers = {**_GEOMETRY_OPTIONS, "pace": _PACE, "fps": _rate, "assumed": _switch}
        return _build(Kind.PIPE, unquote(path), "images", options, parsers)
    if scheme == "v4l2":
        return _v4l2_source(path, options, text)
    if scheme == "ring":
        return _ring_source(path, options, text)
    if scheme == "packets":
        return _packets_source(path, options, text)
    if scheme == "client":
        return _client_source(path, options, text)

    _refuse_mistyped_url(scheme, after_scheme, text)
    return _file_source(text, text)


def _gstreamer_source(pipeline: str) -> Source:
    if not pipeline.strip():
        raise UsageError(
            "source 'gst:' has no pipeline; expected a pipeline, such as gst:videotestsrc"
        )
    last_word, options = _split_options(pipeline.split()[-1])
    if options.keys() & _GEOMETRY_OPTIONS and "://" not in last_word:
        raise UsageError(
            "source gst:...: a pipeline has no options rotate and aspect; end it with "
            "'! videoflip method=clockwise' or '! videoscale ! video/x-raw,width=1920,height=1080'"
        )
    return _build(Kind.GST, pipeline, "gst:" + redact(pipeline, credentials(pipeline)), {}, {})


def _synthetic_source(after_scheme: str, uri: str) -> Source:
    query = after_scheme.removeprefix("//")
    if query and not query.startswith("?"):
        raise UsageError(f"source {uri!r}: options follow a '?', as in synthetic:?width=640")

    options = {"width": "640", "height": "360", "fps": "10"}
    options |= parse_qsl(query.removeprefix("?"), keep_blank_values=True)
    return _build(Kind.SYNTHETIC, "", uri, options, _SYNTHETIC_OPTIONS)


def _v4l2_source(device: str, options: Mapping[str, str], uri: str) -> Source:
    if not device.startswith("/dev/"):
        raise UsageError(f"source {uri!r}: expected a device, such as v4l2:/dev/video0")
    return _build(Kind.V4L2, device, uri, options, _V4L2_OPTIONS)


def _ring_source(name: str, options: Mapping[str, str], uri: str) -> Source:
    if not _RING_NAME.fullmatch(name):
        raise UsageError(
            f"source {uri!r}: a ring name must be 1 to 63 characters from a-z, 0-9, '.', '_', '-'"
        )
    return _build(Kind.RING, name, uri, options, {"timeout": _TIMEOUT})


def _packets_source(name: str, options: Mapping[str, str], uri: str) -> Source:
    if not _PACKETS_NAME.fullmatch(name):
        raise UsageError(
            f"source {uri!r}: the name must be 1 to 55 characters from a-z, 0-9, '.', '_', '-'"
        )
    return _build(Kind.PACKETS, name, uri, options, _DECODER_OPTIONS)


def _client_source(name: str, options: Mapping[str, str], uri: str) -> Source:
    if not _CLIENT_NAME.fullmatch(name):
        raise UsageError(
            f"source {redact(uri, credentials(uri))!r}: expected the name of a client's "
            "bundle, such as client:door"
        )
    return _build(Kind.CLIENT, name, uri, options, _GEOMETRY_OPTIONS)


def _refuse_mistyped_url(scheme: str, after_scheme: str, uri: str) -> None:
    """Raises UsageError if *uri*, which has no known scheme, is not meant as a file name."""
    if scheme == "rtspx":
        raise UsageError(
            "source rtspx://...: that is go2rtc's name for RTSP over TLS without a certificate "
            "check, as UniFi Protect needs; write rtsps:// instead, which does the same here"
        )
    if scheme and after_scheme.startswith("//"):
        raise UsageError(f"source {scheme}://...: unknown scheme {scheme!r}; expected {_EXPECTED}")
    if _LOGIN.match(uri):  # the error must not quote any of it
        raise UsageError(
            "the source begins with a user name and password but has no scheme; prefix a camera "
            "address with rtsp:// or http://, or a file name with file:"
        )
    if _has_secret_of_an_address(uri):
        raise UsageError(
            "the source has a password or token but no scheme; prefix a camera address with "
            "rtsp:// or http://, or a file name with file:"
        )


def _has_secret_of_an_address(text: str) -> bool:
    """Folders may be named after a camera's address, so a file's ending marks a path."""
    path, _, query = text.partition("?")
    if credentials(f"?{query}"):
        return True
    if os.path.exists(path):
        return False

    is_address = path.removeprefix("//")[:1].isalnum() and not _FILE_ENDING.search(path)
    return bool(is_address and credentials("rtsp://" + path.split("//", 1)[-1]))


def _without_authority(after_scheme: str) -> str:
    """Removes ``//`` or ``//localhost`` from the rest of a ``file:`` URI."""
    if not after_scheme.startswith("//"):
        return after_scheme
    host, slash, path = after_scheme.removeprefix("//").partition("/")
    if host not in ("", "localhost"):
        raise UsageError(f"source file://{host}/...: only local files are supported; use file:PATH")
    return slash + path


def _file_source(text: str, redacted_uri: str) -> Source:
    path, options = _split_options(text)
    if not path:
        raise UsageError(f"source {redacted_uri!r} has no file name")
    return _build(Kind.FILE, path, redacted_uri, options, _FILE_OPTIONS)


def _network_source(scheme: str, text: str) -> Source:
    # Do not quote the text in an error until the password has been located.
    try:
        parts = split_url(text)
    except ValueError as error:
        raise UsageError(f"source {scheme}://...: {error}; expected {scheme}://HOST/PATH") from None

    camera_query, options = _split_camera_query(scheme, parts.query)
    location = parts._replace(scheme=scheme, query=camera_query, fragment="").geturl()

    login, _, host_and_port = parts.netloc.rpartition("@")
    redacted_netloc = f"{HIDDEN}@{host_and_port}" if login else host_and_port
    redacted_uri = redact(location.replace(parts.netloc, redacted_netloc, 1), credentials(location))

    # Only this option is checked, since URLs that misplace the older ones must keep working.
    if re.search(r"edge[._-]frozen\s*=", parts.path + camera_query + parts.fragment, re.IGNORECASE):
        raise UsageError(
            f"source {redacted_uri!r}: edge.frozen is misspelt or misplaced; end the URL with "
            "?edge.frozen=VALUE, or with &edge.frozen=VALUE if it has a '?' already"
        )

    if scheme.startswith("http"):
        parsers = _RAW_HTTP_OPTIONS if has_raw_suffix(parts.path) else _HTTP_OPTIONS
        return _build(Kind.HTTP, location, redacted_uri, options, parsers, _OPTION_PREFIX)
    source = _build(Kind.RTSP, location, redacted_uri, options, _RTSP_OPTIONS, _OPTION_PREFIX)
    return msgspec.structs.replace(
        source,
        verify_rtsps="verify" in options and source.verify,
        udp_fallback="transport" not in options,
    )


def _split_camera_query(scheme: str, query: str) -> tuple[str, dict[str, str]]:
    """Splits a URL's *query* into the query that the camera receives, and edgesdk's options."""
    camera_parameters = []
    options = {}
    for pair in filter(None, query.split("&")):
        key, _, value = pair.partition("=")
        if key.startswith(_OPTION_PREFIX):
            options[key.removeprefix(_OPTION_PREFIX).strip()] = unquote(value).strip()
            continue

        camera_parameters.append(pair)
        # These two options are documented without the prefix. They are still sent to the camera,
        # which may use the same names.
        if key == "interval" and scheme.startswith("http") and re.search("m?s$", value):
            options.setdefault("interval", value)
        if key == "transport" and scheme.startswith("rtsp") and value in ("tcp", "udp"):
            options.setdefault("transport", value)
    return "&".join(camera_parameters), options


def _split_options(text: str) -> tuple[str, dict[str, str]]:
    path, question_mark, query = text.rpartition("?")
    # File names may contain '?', so treat the rest as options only if it is key=value pairs.
    if question_mark and _OPTIONS.fullmatch(query):
        pairs = parse_qsl(query, keep_blank_values=True)
        return path, {key.removeprefix(_OPTION_PREFIX): value for key, value in pairs}
    return text, {}


_OptionParser = Callable[[str], Any]
"""Converts the text of an option to its value. Raises ValueError, with what it expected."""


def _build(
    kind: Kind,
    location: str,
    redacted_uri: str,
    options: Mapping[str, str],
    parsers: Mapping[str, _OptionParser],
    prefix: str = "",
) -> Source:
    """Returns a source with *options*, each of which must have a parser. Raises UsageError.

    *prefix* precedes the names of options in error messages.
    """
    values: dict[str, Any] = {}
    for key, text in options.items():
        if key not in parsers:
            names = ", ".join(sorted(prefix + name for name in parsers)) or "none"
            raise UsageError(
                f"source {redacted_uri!r}: unknown option {prefix + key!r}; known: {names}"
            )

        field = "input_format" if key == "format" else key
        try:
            values[field] = parsers[key](text)
        except ValueError as error:
            raise UsageError(f"source {redacted_uri!r}: {prefix}{key}={text!r}: {error}") from None
    return Source(kind=kind, location=location, redacted=redacted_uri, **values)


def _seconds(low: float, high: float) -> _OptionParser:
    def parse(text: str) -> float:
        text_with_unit = f"{text}s" if text[-1:].isdigit() else text
        try:
            value = parse_duration(text_with_unit) / 1e9
        except ValueError:
            value = math.nan
        if not low <= value <= high:
            raise ValueError(f"expected a time of {low:g}s to {high:g}s, such as 500ms or 2s")
        return value

    return parse


def _number(low: int, high: int) -> _OptionParser:
    def parse(text: str) -> int:
        value = int(text) if re.fullmatch(r"\d{1,12}", text) else -1
        if not low <= value <= high:
            raise ValueError(f"expected an integer from {low} to {high}")
        return value

    return parse


def _rate(text: str) -> float:
    value = float(text) if re.fullmatch(r"(?:\d*\.)?\d+", text) else math.nan
    if not 0.01 <= value <= 1000:
        raise ValueError("expected frames per second, from 0.01 to 1000")
    return value


def _switch(text: str) -> bool:
    if text.lower() not in ("1", "0", "true", "false", "yes", "no"):
        raise ValueError("expected 1 or 0")
    return text.lower() in ("1", "true", "yes")


def _one_of(*choices: str) -> _OptionParser:
    def parse(text: str) -> str:
        if text not in choices:
            raise ValueError(f"expected {' or '.join(choices)}")
        return text

    return parse


def _degrees(text: str) -> int:
    if text not in ("0", "90", "180", "270"):
        raise ValueError("expected 0, 90, 180 or 270 degrees clockwise")
    return int(text)


def _pixel_format_name(text: str) -> str:
    if not re.fullmatch(r"[a-z0-9_]{1,32}", text):
        raise ValueError("expected the name of a pixel format, such as mjpeg or yuyv422")
    return text


def _frozen_seconds(text: str) -> float:
    if text.lower() in ("off", "0", "0s", "false", "no", "never"):
        return 0.0
    try:
        return float(_seconds(1, 86400)(text.replace("+", " ")))
    except ValueError:
        raise ValueError("expected off, or a time of 1s to 24h, such as 5m") from None


_TIMEOUT = _seconds(0.1, 3600)
_GEOMETRY_OPTIONS: dict[str, _OptionParser] = {"rotate": _degrees, "aspect": parse_aspect}
_DECODER_OPTIONS: dict[str, _OptionParser] = {
    **_GEOMETRY_OPTIONS,
    "timeout": _TIMEOUT,
    "max_pixels": _number(1, 1 << 30),
    "threads": _number(1, 4),
    "decode": _one_of("auto", "software"),
    "qp": _switch,
}
_PACE = _one_of("real", "fast")
_FILE_OPTIONS = {**_DECODER_OPTIONS, "pace": _PACE, "loop": _switch, "fps": _rate}
_NETWORK_OPTIONS = {
    **_DECODER_OPTIONS,
    "private": _switch,
    "verify": _switch,
    "frozen": _frozen_seconds,
}
_RTSP_OPTIONS = {**_NETWORK_OPTIONS, "transport": _one_of("tcp", "udp")}
_HTTP_OPTIONS = {**_NETWORK_OPTIONS, "interval": _seconds(0.01, 86400)}
_RAW_HTTP_OPTIONS = {**_HTTP_OPTIONS, "fps": _rate}
_V4L2_OPTIONS = {
    **_DECODER_OPTIONS,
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


def _check_path(
    path: str,
    has_right_type: Callable[[int], bool],
    access: int,
    *,
    if_missing: str,
    if_wrong_type: str,
    if_denied: str,
) -> None:
    """Raises CaptureError, with the matching hint, unless *path* exists and allows *access*."""
    try:
        mode = os.stat(path).st_mode
    except OSError as error:
        raise CaptureError(f"{path}: {error.strerror}; {if_missing}") from error
    if not has_right_type(mode):
        raise CaptureError(f"{path}: {if_wrong_type}")
    if not os.access(path, access):
        raise CaptureError(f"{path}: Permission denied; {if_denied}")
