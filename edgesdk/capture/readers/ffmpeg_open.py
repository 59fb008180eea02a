"""Opens a source with FFmpeg, and translates FFmpeg's errors and log."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import threading
import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from edgesdk.capture.authentication import RtspLogin
from edgesdk.capture.frames import CameraRefusal, Silent
from edgesdk.capture.readers.rtsp_relay import open_relayed_rtsp
from edgesdk.capture.source import RAW_FORMATS, Kind, Source
from edgesdk.capture.tls import system_ca_file
from edgesdk.errors import CaptureError
from edgesdk.support.redaction import split_url

if TYPE_CHECKING:
    from av.container import InputContainer

    from edgesdk.capture.readers.hls import HlsFetcher

__all__ = ["capture_error", "listening", "open_container"]


# FFmpeg has one log level per process, and a receiver and a decoder listen at the same time.
_wanted_levels: list[int] = []
_levels_lock = threading.Lock()


@contextlib.contextmanager
def listening(
    enabled: bool, level: int, *, this_thread: bool = False
) -> Iterator[list[tuple[int, str, str]]]:
    """Captures FFmpeg's log within the block, if *enabled*, down to at least *level*.

    Unless *this_thread* is set, it includes other threads that are not listening themselves.
    """
    import av

    if not enabled:
        yield []
        return
    av.logging.set_skip_repeated(False)
    with _levels_lock:
        _wanted_levels.append(level)
        av.logging.set_level(max(_wanted_levels))
    try:
        with av.logging.Capture(local=this_thread) as log:
            yield log
    finally:
        with _levels_lock:
            _wanted_levels.remove(level)
            av.logging.set_level(max(_wanted_levels, default=None))


# Skip frame rate probing, which would cost a second of frames on every reconnect; the rate is
# reported or measured later. Also avoid buffering seven frames to guess the decoding order, because
# they would arrive together and their capture times would be lost.
_QUICK = {"fpsprobesize": "0", "analyzeduration": "1000000", "max_ts_probe": "0"}


def open_container(source: Source, hls_fetcher: HlsFetcher | None = None) -> InputContainer:
    """Opens *source* for demuxing, as HLS if it has a *hls_fetcher*. Raises CaptureError, including
    CameraRefusal and Silent."""
    import av

    if source.kind is Kind.RTSP and (source.verify_rtsps or not source.private):
        return open_relayed_rtsp(source, open_container)
    if hls_fetcher is not None:
        return _open_hls(source, hls_fetcher)
    source.check()
    options = {"max_pixels": str(source.max_pixels)}
    form: str | None = None
    # FFmpeg's RTSP tries once more after an interruption, which makes it up to twice as long.
    limits: tuple[float | None, float | None] = (source.timeout, source.timeout)
    if source.kind is Kind.FILE:
        # A playlist may name other files and hosts; a video file may not.
        options["protocol_whitelist"] = "file"
        form = RAW_FORMATS.get(os.path.splitext(source.location)[1].lower())
        limits = (None, None)
    elif source.kind is Kind.RTSP:
        options |= _QUICK | {
            "rtsp_transport": source.transport,
            "rtsp_flags": "prefer_tcp" if source.transport == "tcp" else "0",
            "protocol_whitelist": "rtsp,rtsps,rtp,srtp,udp,tcp,tls,crypto",
            # The default from FFmpeg 9 on is 1. Verification is the relay's job.
            "tls_verify": "0",
            # Lost sound is no damage.
            "allowed_media_types": "video",
        }
    elif source.kind is Kind.HTTP:
        options |= _QUICK | {
            "protocol_whitelist": "http,https,tcp,tls,crypto",
            "tls_verify": str(int(source.verify)),
        }
        # The FFmpeg in PyAV's wheels looks for CAs only where Red Hat keeps them.
        if ca_file := system_ca_file():
            options["ca_file"] = ca_file
    else:
        form = "v4l2"
        if source.width and source.height:
            options["video_size"] = f"{source.width}x{source.height}"
        if source.fps:
            options["framerate"] = f"{source.fps:g}"
        if source.input_format:
            options["input_format"] = source.input_format
    # With its scheme: FFmpeg would take "12:30.mp4" for the protocol "12".
    name = f"file:{source.location}" if source.kind is Kind.FILE else source.location
    try:
        while True:
            start_s = time.monotonic()
            # An RTSP camera's responses are available only from FFmpeg's log.
            with listening(source.kind is Kind.RTSP, av.logging.DEBUG) as log:
                try:
                    container = av.open(name, format=form, options=options, timeout=limits)
                except av.error.FFmpegError as error:
                    lines = [line for *_, line in log]
                    retry_url = _login_again(source, name, lines)
                    if retry_url is None:
                        raise capture_error(source, error, start_s, lines) from None
                    name = retry_url
                    continue
            return container
    except (OSError, ValueError) as error:
        raise CaptureError(f"{source.redacted}: {source.conceal(str(error))}") from None


def _open_hls(source: Source, fetcher: HlsFetcher) -> InputContainer:
    import av

    options = _QUICK | {
        "max_pixels": str(source.max_pixels),
        # The fetcher opens every URL, so FFmpeg needs no protocol of its own.
        "protocol_whitelist": "none",
        "http_persistent": "0",
        "http_multiple": "0",
        "live_start_index": "-1",  # the newest segment
    }
    limits = (source.timeout, None)  # a read lasts until the next segment is published
    start_s = time.monotonic()
    try:
        return av.open(
            source.location, format="hls", options=options, timeout=limits, io_open=fetcher
        )
    except av.error.FFmpegError as error:
        if fetcher.failure is None:
            raise capture_error(source, error, start_s) from None
        raise CaptureError(f"{source.redacted}: {source.conceal(str(fetcher.failure))}") from None


_REDIRECTED = re.compile(r"Status 3\d\d: Redirecting to (\S+)")
_CHALLENGE = re.compile(r"(?im)^www-authenticate:\s*(.*)$")
# The challenges that FFmpeg supports. Of several Digest challenges it uses the last.
_ANSWERED = re.compile(
    r"(?i:digest) (?!.*algorithm=)|(?i:digest) .*algorithm=\"?MD5|(?i:basic) +realm="
)


def _redirect_target(log: Sequence[str]) -> str | None:
    """Returns the redirect target, if the camera sent one."""
    matches = [match[1] for line in log if (match := _REDIRECTED.match(line))]
    return matches[-1] if matches else None


def _login_again(source: Source, tried: str, log: Sequence[str]) -> str | None:
    """Returns an address at which rejected credentials may succeed, or None if they are wrong.

    FFmpeg drops credentials on a redirect and does not support every authentication scheme.
    """
    refused = [match[1] for line in log if (match := _FAILED.match(line))]
    if refused[-1:] not in (["401"], ["403"]) or "@" not in tried:
        return None
    home, moved = split_url(tried), split_url(_redirect_target(log) or tried)
    if moved.hostname != home.hostname:
        return None
    if "@" not in moved.netloc:
        login = home.netloc.rpartition("@")[0]
        return moved._replace(netloc=f"{login}@{moved.netloc}").geturl()
    challenges = _CHALLENGE.findall("".join(line for line in log if line.startswith("CSeq:")))
    if challenges and refused[-1] == "403":  # credentials were sent
        return None
    digests = [challenge for challenge in challenges if challenge.lower().startswith("digest")]
    if len(challenges) == 1 and _ANSWERED.match(challenges[0]):
        return None
    basic = not digests or bool(_ANSWERED.match(digests[-1]))
    return RtspLogin(tried, basic=basic, timeout=source.timeout).location


_STATUS = {
    "HTTPBadRequestError": 400,
    "HTTPUnauthorizedError": 401,
    "HTTPForbiddenError": 403,
    "HTTPNotFoundError": 404,
}
_REFUSALS = {
    400: "the camera rejected the URL as invalid (400)",
    401: "wrong user name or password (401)",
    403: "access is denied for this user (403)",
    404: "there is no such stream (404)",
    453: "the camera has reached its client or bandwidth limit (453)",
    461: "the camera does not support transport over {transport} (461)",
    503: "the camera is busy (503)",
}
_NO_LOGIN = "authentication is required (401); add a user name and password to the URL"
_REDIRECTED_ADVICE = (
    "redirected to {}, which requires authentication (401); if that is the camera, use that "
    "address in the URL"
)
_FAILED = re.compile(r"method \w+ failed: (\d+) \(?([^)\n]*)")
_ADVICE = {
    "ConnectionRefusedError": "the connection was refused; check the host and port",
    "InvalidDataError": "the video is damaged or in a format that FFmpeg cannot read",
    "EOFError": "the server ended the connection",
}


def capture_error(
    source: Source, error: Any, since: float, log: Sequence[str] = ()
) -> CaptureError:
    """Converts FFmpeg's error, whose text includes the URL and password, to an edgesdk error.

    *log* holds FFmpeg's log of an RTSP camera's responses.
    """
    kind = type(error).__name__
    silent = time.monotonic() - since
    if kind == "ExitError":
        return Silent(f"{source.redacted}: connected, but silent for {silent:.1f} s")
    if source.kind is Kind.RTSP and kind == "InvalidDataError" and silent >= source.timeout:
        # FFmpeg's own timeout, while it waited for the server's first words, ends as this too.
        return Silent(f"{source.redacted}: no RTSP answer within {source.timeout:g} s")
    refused = [match for line in log if (match := _FAILED.match(line))]
    status = int(refused[-1][1]) if refused else _STATUS.get(kind, 0)
    if status:
        message = (
            _REFUSALS.get(status) or f"the camera responded: {refused[-1][1]} {refused[-1][2]}"
        )
        if status == 401 and "@" not in source.redacted:
            message = _NO_LOGIN
        moved = _redirect_target(log) or source.location
        if status == 401 and split_url(moved).hostname != split_url(source.location).hostname:
            message = _REDIRECTED_ADVICE.format(moved)
        message = message.replace("{transport}", source.transport.upper())
        return CameraRefusal(f"{source.redacted}: {source.conceal(message)}", status)
    if any(line.startswith("Failed reading RTSP data") for line in log):
        return CaptureError(
            f"{source.redacted}: the server did not answer in RTSP and ended the connection"
        )
    if any(line.startswith("Failed to resolve hostname") for line in log):
        return CaptureError(f"{source.redacted}: the host name is not known")
    if getattr(error, "errno", 0) == errno.EIO and source.kind in (Kind.RTSP, Kind.HTTP):
        kind = "EOFError"
    message_text = _ADVICE.get(kind) or source.conceal(str(error.strerror or error))
    return CaptureError(f"{source.redacted}: {message_text}")
