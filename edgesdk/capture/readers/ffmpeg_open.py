"""Opens a source with FFmpeg, and translates FFmpeg's errors and log."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from edgesdk.capture.frames import CameraRefusal, SetupFailure, Silent, TcpRefusal
from edgesdk.capture.network.reachability import (
    NO_ROUTE_ERRORS,
    REDIRECTED_ADVICE,
    REFUSED,
    unreachable,
)
from edgesdk.capture.network.trust import trust_of
from edgesdk.capture.source import RAW_FORMATS, Kind, Source
from edgesdk.capture.status import WRONG_LOGIN
from edgesdk.capture.tls import system_ca_file
from edgesdk.capture.v4l2.formats import faster_formats, reaches
from edgesdk.errors import CaptureError
from edgesdk.support.durations import format_seconds
from edgesdk.support.model_references import WATCH_FPS
from edgesdk.support.redaction import split_url

if TYPE_CHECKING:
    from av.container import InputContainer

    from edgesdk.capture.readers.hls import HlsFetcher

__all__ = ["capture_error", "ffmpeg_log", "open_container", "open_with_udp_fallback"]

# Skip frame rate probing, which would cost a second of frames on every reconnect; the rate is
# reported or measured later. Also avoid buffering seven frames to guess the decoding order, because
# they would arrive together and their capture times would be lost.
_QUICK_START = {"fpsprobesize": "0", "analyzeduration": "1000000", "max_ts_probe": "0"}

# Lines of FFmpeg's log about an RTSP camera's responses.
_REDIRECT_LINE = re.compile(r"Status 3\d\d: Redirecting to (\S+)")
_FAILURE_LINE = re.compile(r"method (?P<method>\w+) failed: (?P<status>\d+) \(?(?P<reason>[^)\n]*)")
_CONNECTION_LINE = re.compile(r"(?P<attempt>Starting connection attempt)|Successfully connected")

# Begins its line about a V4L2 device's damaged frame.
_DAMAGED_BUFFER_LINE = "Dequeued v4l2 buffer contains"
DAMAGED_DEVICE_ADVICE = (
    "check the camera's cable and power, use another USB port, or lower its size or frame rate"
)
# uvcvideo fails with ENOSPC if it cannot reserve a stream's bandwidth.
USB_BUS_FULL = "the USB bus has too little bandwidth left for this camera (No space left on device)"
_USB_BUS_ADVICE = (
    "set format=mjpeg or a smaller width and height in the URI of each camera on that bus, as in "
    "v4l2:/dev/video0?format=mjpeg, or move one to another USB controller"
)

_UNSUPPORTED_TRANSPORT = 461
# Cameras refuse a transport with various statuses, but these have other causes.
_NOT_ABOUT_TRANSPORT = (401, 403, 404, 429, 453, 503)
# The pauses before TCP is requested again after a SetupFailure. They delay the start of a camera
# that refuses TCP in that way.
_SETUP_PAUSES_S = (0.25, 0.75)

_STATUS_BY_ERROR = {
    "HTTPBadRequestError": 400,
    "HTTPUnauthorizedError": 401,
    "HTTPForbiddenError": 403,
    "HTTPNotFoundError": 404,
}
_STATUS_MESSAGES = {
    400: "the camera rejected the URL as invalid (400)",
    401: WRONG_LOGIN,
    403: "access is denied for this user (403)",
    404: "there is no such stream (404)",
    453: "the camera has reached its client or bandwidth limit (453)",
    461: "the camera does not support transport over {transport} (461)",
    503: "the camera is busy (503)",
}
_NO_LOGIN = "authentication is required (401); add a user name and password to the URL"
_ERROR_MESSAGES = {
    "ConnectionRefusedError": REFUSED,
    "InvalidDataError": "the video is damaged or in a format that FFmpeg cannot read",
    "EOFError": "the server ended the connection",
}

# The H.264 decoder reports a missing frame only with this debug message. Gaps in frame numbers
# without gaps in timestamps are intentional.
GAP_MESSAGE = "Frame num gap"
# A step of the timestamps is a gap if it is this many times the previous one.
GAP_STEP_RATIO = 1.5

# FFmpeg has one log level per process, and a receiver and a decoder capture it at the same time.
_active_levels: list[int] = []
_levels_lock = threading.Lock()


@contextlib.contextmanager
def ffmpeg_log(
    enabled: bool, level: int, *, this_thread: bool = False
) -> Iterator[list[tuple[int, str, str]]]:
    """Captures FFmpeg's log within the block, if *enabled*, down to at least *level*.

    Each entry is a level, a component and a line. Unless *this_thread* is set, the log includes
    other threads that are not capturing their own.
    """
    import av

    if not enabled:
        yield []
        return

    av.logging.set_skip_repeated(False)
    with _levels_lock:
        _active_levels.append(level)
        av.logging.set_level(max(_active_levels))
    try:
        with av.logging.Capture(local=this_thread) as log:
            yield log
    finally:
        with _levels_lock:
            _active_levels.remove(level)
            av.logging.set_level(max(_active_levels, default=None))


def open_with_udp_fallback(
    source: Source,
    hls_fetcher: HlsFetcher | None = None,
    *,
    sleep: Callable[[float], None] = time.sleep,
    on_doubt: Callable[[], None] = lambda: None,
) -> tuple[InputContainer, Source]:
    """Like :func:`open_container`, and tries UDP if an RTSP camera refuses TCP. Also returns
    *source* with the transport in use.

    *on_doubt* is called if UDP is used although the failures of TCP may be passing ones.
    """
    try:
        return _open_with_setup_retries(source, hls_fetcher, sleep), source
    except TcpRefusal as error:
        if setting := _setting_that_requires_tcp(source):
            message = f"{error}; UDP is not tried, because {setting} requires TCP"
            raise TcpRefusal(message, error.status) from None
        tcp_refusal = CameraRefusal(str(error), error.status)
        is_doubtful = isinstance(error, SetupFailure)

    udp_source = msgspec.structs.replace(source, transport="udp")
    try:
        container = open_container(udp_source)
    except CameraRefusal as error:
        if error.status != _UNSUPPORTED_TRANSPORT:
            raise
        raise CameraRefusal(f"{tcp_refusal}; it refuses UDP too", tcp_refusal.status) from None

    if is_doubtful:
        on_doubt()
    return container, udp_source


def _open_with_setup_retries(
    source: Source, hls_fetcher: HlsFetcher | None, sleep: Callable[[float], None]
) -> InputContainer:
    may_fall_back = source.kind is Kind.RTSP and not _setting_that_requires_tcp(source)
    for pause_s in _SETUP_PAUSES_S if may_fall_back else ():
        with contextlib.suppress(SetupFailure):
            return open_container(source)
        sleep(pause_s)
    return open_container(source, hls_fetcher)


def _setting_that_requires_tcp(source: Source) -> str:
    if not source.private:
        return "private=0"
    if source.verify_rtsps:
        return "verify=1"
    if split_url(source.location).scheme == "rtsps":  # over UDP, the video would bypass TLS
        return "rtsps"
    return "" if source.udp_fallback else "transport=tcp"


def open_container(source: Source, hls_fetcher: HlsFetcher | None = None) -> InputContainer:
    """Opens *source* for demuxing, as HLS if it has a *hls_fetcher*. Raises CaptureError, including
    CameraRefusal and Silent."""
    if source.kind is Kind.RTSP and _needs_relay(source):
        from edgesdk.capture.readers.rtsp_relay import open_relayed_rtsp  # it loads httpx

        return open_relayed_rtsp(source, open_container)
    if hls_fetcher is not None:
        return _open_hls(source, hls_fetcher)

    source.check()
    options = {"max_pixels": str(source.max_pixels)} | _input_options(source)
    try:
        container = _open(source, options)
        if source.kind is Kind.V4L2 and source.fps and not source.input_format:
            return _at_requested_rate(container, source, options)
        return container
    except (OSError, ValueError) as error:
        raise CaptureError(f"{source.redacted}: {source.conceal(str(error))}") from None


def _needs_relay(source: Source) -> bool:
    url = split_url(source.location)
    return source.verify_rtsps or not source.private or url.scheme == "rtsps" or "@" in url.netloc


def _at_requested_rate(
    container: InputContainer, source: Source, options: dict[str, str]
) -> InputContainer:
    """Opens a device again if its driver has lowered the rate, and another format is faster."""
    stream = container.streams.video[0]
    fps = float(stream.average_rate or source.fps)
    # MJPEG is recorded as it is, and takes many times the space of encoded raw frames.
    is_usable = reaches(fps, WATCH_FPS)
    if reaches(fps, source.fps) or (is_usable and source.is_recorded):
        return container

    size = stream.codec_context.width, stream.codec_context.height
    if source.width and source.height:
        size = source.width, source.height
    rates = faster_formats(source.location, *size, fps)
    names = [name for name, highest_fps in rates.items() if reaches(highest_fps, source.fps)]
    if not names and not is_usable:
        names = sorted(rates, key=rates.__getitem__, reverse=True)
    if not names:
        return container

    container.close()
    with contextlib.suppress(CaptureError):  # a slow camera is better than none
        return _open(source, options | {"input_format": names[0]})
    return _open(source, options)


def _input_options(source: Source) -> dict[str, str]:
    """Returns FFmpeg's options for the kind of *source*."""
    if source.kind is Kind.FILE:
        # A playlist may name other files and hosts; a video file may not.
        return {"protocol_whitelist": "file"}

    if source.kind is Kind.RTSP:
        return _QUICK_START | {
            "rtsp_transport": source.transport,
            "rtsp_flags": "prefer_tcp" if source.transport == "tcp" else "0",
            "protocol_whitelist": "rtsp,rtsps,rtp,srtp,udp,tcp,tls,crypto",
            # The default from FFmpeg 9 on is 1. Verification is the relay's job.
            "tls_verify": "0",
            # Lost audio packets must not count as damage.
            "allowed_media_types": "video",
        }

    if source.kind is Kind.HTTP:
        options = _QUICK_START | {
            "protocol_whitelist": "http,https,tcp,tls,crypto",
            "tls_verify": "1" if source.verify else "0",
        }
        # The FFmpeg in PyAV's wheels looks for CAs only where Red Hat keeps them.
        if ca_file := system_ca_file():
            options["ca_file"] = ca_file
        return options

    return _v4l2_options(source)


def _v4l2_options(source: Source) -> dict[str, str]:
    options = {}
    if source.width and source.height:
        options["video_size"] = f"{source.width}x{source.height}"
    if source.fps:
        options["framerate"] = f"{source.fps:g}"
    if source.input_format:
        options["input_format"] = source.input_format
    return options


def _container_format(source: Source) -> str | None:
    """Returns the name of FFmpeg's input format, or None if FFmpeg detects it."""
    if source.kind is Kind.FILE:
        return RAW_FORMATS.get(os.path.splitext(source.location)[1].lower())
    return None if source.is_network_camera else "v4l2"


def _open(source: Source, options: dict[str, str]) -> InputContainer:
    import av

    target: Any = source.location
    # For opening and for reading. FFmpeg's RTSP tries once more after an interruption, which makes
    # it up to twice as long.
    timeouts: tuple[float | None, float | None] = (source.timeout, source.timeout)
    if source.kind is Kind.FILE:
        target = f"file:{target}"  # FFmpeg would take "12:30.mp4" for the protocol "12"
        timeouts = (None, None)
    elif source.kind is Kind.HTTP and not trust_of(source).allows_basic:
        from edgesdk.capture.network.http_client import ResponseFile, client_of  # it loads httpx

        target = ResponseFile(client_of(source))  # FFmpeg would answer a Basic challenge

    start_s = time.monotonic()
    # Only FFmpeg's log has an RTSP camera's responses and a device's first damaged frames.
    needs_log = source.kind in (Kind.RTSP, Kind.V4L2)
    with ffmpeg_log(needs_log, av.logging.DEBUG, this_thread=True) as log:
        try:
            container: InputContainer = av.open(
                target, "r", format=_container_format(source), options=options, timeout=timeouts
            )
        except av.error.FFmpegError as error:
            raise capture_error(source, error, start_s, [line for *_, line in log]) from None
    return container


def _open_hls(source: Source, fetcher: HlsFetcher) -> InputContainer:
    import av

    options = _QUICK_START | {
        "max_pixels": str(source.max_pixels),
        # The fetcher opens every URL, so FFmpeg needs no protocol of its own.
        "protocol_whitelist": "none",
        "http_persistent": "0",
        "http_multiple": "0",
        "live_start_index": "-1",  # the newest segment
    }
    timeouts = (source.timeout, None)  # a read lasts until the next segment is published

    start_s = time.monotonic()
    try:
        return av.open(
            source.location, format="hls", options=options, timeout=timeouts, io_open=fetcher
        )
    except av.error.FFmpegError as error:
        if fetcher.failure is None:
            raise capture_error(source, error, start_s) from None
        raise CaptureError(f"{source.redacted}: {source.conceal(str(fetcher.failure))}") from None


def _last_match(pattern: re.Pattern[str], log: Sequence[str]) -> re.Match[str] | None:
    """Returns the match of the last line of *log* that begins with *pattern*."""
    for line in reversed(log):
        if match := pattern.match(line):
            return match
    return None


def _redirect_target(log: Sequence[str]) -> str | None:
    """Returns the redirect target, if the camera sent one."""
    redirect = _last_match(_REDIRECT_LINE, log)
    return redirect[1] if redirect else None


def capture_error(
    source: Source, error: Any, silent_since_s: float, log: Sequence[str] = ()
) -> CaptureError:
    """Converts FFmpeg's error, whose text includes the URL and password, to an edgesdk error.

    *silent_since_s* is the monotonic time of the last packet, or of the attempt to connect. *log*
    holds FFmpeg's log of that attempt.
    """
    import av

    error_number = getattr(error, "errno", 0)
    if source.kind is Kind.V4L2 and error_number == errno.ENOSPC:
        return CaptureError(f"{source.redacted}: {USB_BUS_FULL}; {_USB_BUS_ADVICE}")
    if source.is_network_camera and error_number in NO_ROUTE_ERRORS:
        return CaptureError(f"{source.redacted}: {unreachable(error_number)}")

    error_name = type(error).__name__
    is_interrupted = isinstance(error, av.error.ExitError)  # by PyAV's timeout
    has_timed_out = is_interrupted or isinstance(error, av.error.TimeoutError)
    connection = _last_match(_CONNECTION_LINE, log)
    if has_timed_out and connection and connection["attempt"]:
        return CaptureError(f"{source.redacted}: {unreachable()}")

    silence_s = time.monotonic() - silent_since_s
    if is_interrupted:
        if any(line.startswith(_DAMAGED_BUFFER_LINE) for line in log):
            return only_damaged_frames(source, silence_s)
        # A camera that loses power leaves its connection open, so only a new one is evidence.
        state = "connected, but silent" if connection else "silent"
        return Silent(f"{source.redacted}: {state} for {format_seconds(silence_s)}")
    if (
        source.kind is Kind.RTSP
        and error_name == "InvalidDataError"
        and silence_s >= source.timeout
    ):
        # FFmpeg's own timeout raises this error too, if the server has not responded at all.
        return Silent(f"{source.redacted}: no RTSP answer within {source.timeout:g} s")

    refusal = _refusal_error(source, error_name, log)
    if source.transport == "tcp" and _refuses_transport(refusal, log):
        message = str(refusal or f"{source.redacted}: the camera does not send video over TCP")
        kind = TcpRefusal if _names_transport(refusal, log) else SetupFailure
        return kind(message, refusal.status if refusal else _UNSUPPORTED_TRANSPORT)
    if refusal is not None:
        return refusal

    if any(line.startswith("Failed reading RTSP data") for line in log):
        message = "the server did not answer in RTSP and ended the connection"
        return CaptureError(f"{source.redacted}: {message}", cause="not rtsp")

    if any(line.startswith("Failed to resolve hostname") for line in log):
        message = "the host name is not known"
    elif error_number == errno.EIO and source.is_network_camera:
        message = _ERROR_MESSAGES["EOFError"]
    else:
        message = _ERROR_MESSAGES.get(error_name) or source.conceal(str(error.strerror or error))
    return CaptureError(f"{source.redacted}: {message}")


def only_damaged_frames(source: Source, seconds: float) -> CaptureError:
    """Returns the error for a live *source* that has had no intact frame for *seconds*."""
    is_device = source.kind is Kind.V4L2
    advice = DAMAGED_DEVICE_ADVICE if is_device else "check the network for packet loss"
    return CaptureError(f"{source.redacted}: only damaged frames for {seconds:.0f} s; {advice}")


def _refuses_transport(refusal: CameraRefusal | None, log: Sequence[str]) -> bool:
    """Returns whether the camera has described its stream, and then answered the request for a
    transport with an error, with another transport, or by closing the connection."""
    if not any(line.startswith("SDP:") for line in log):
        return False
    if refusal is None:
        messages = ("Nonmatching transport", "Failed reading RTSP data")
        return any(line.startswith(messages) for line in log)

    failure = _last_match(_FAILURE_LINE, log)  # FFmpeg logs none for the status 400
    if failure is not None and failure["method"] != "SETUP":
        return refusal.status == _UNSUPPORTED_TRANSPORT
    return refusal.status not in _NOT_ABOUT_TRANSPORT


def _names_transport(refusal: CameraRefusal | None, log: Sequence[str]) -> bool:
    """Returns whether the camera's answer shows that the transport is the cause."""
    if refusal is not None:
        return refusal.status == _UNSUPPORTED_TRANSPORT
    return any(line.startswith("Nonmatching transport") for line in log)


def _refusal_error(source: Source, error_name: str, log: Sequence[str]) -> CameraRefusal | None:
    """Returns the error for the HTTP or RTSP status that the camera responded with, if any."""
    failure = _last_match(_FAILURE_LINE, log)
    status = int(failure["status"]) if failure else _STATUS_BY_ERROR.get(error_name, 0)
    if not status:
        return None

    message = _STATUS_MESSAGES.get(status)
    if message is None:
        assert failure is not None  # each status of _STATUS_BY_ERROR has a message
        message = f"the camera responded: {failure['status']} {failure['reason']}"

    if status == 401:
        target_url = _redirect_target(log) or source.location
        if split_url(target_url).hostname != split_url(source.location).hostname:
            message = REDIRECTED_ADVICE.format(target_url)
        elif "@" not in source.redacted:
            message = _NO_LOGIN

    message = message.replace("{transport}", source.transport.upper())
    return CameraRefusal(f"{source.redacted}: {source.conceal(message)}", status)
