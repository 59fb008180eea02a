"""Reads files, RTSP, V4L2, and video over HTTP, through FFmpeg (PyAV)."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import time
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from edgesdk.capture.clock import ArrivalClock
from edgesdk.capture.decoder import VideoDecoder, interfaces_here
from edgesdk.capture.jpeg import DamagedJpeg, JpegCheck, read_header
from edgesdk.capture.login import RtspLogin
from edgesdk.capture.picture import CameraRefusal, DecodedPicture, FrameConverter, Silent
from edgesdk.capture.recorder import Recorder
from edgesdk.capture.rtsp_relay import open_public_rtsp
from edgesdk.capture.source import RAW_FORMATS, Kind, Source
from edgesdk.errors import CaptureError
from edgesdk.redaction import split_url

if TYPE_CHECKING:
    from av import Packet, VideoCodecContext, VideoFrame
    from av.container import InputContainer
    from av.video.stream import VideoStream

__all__ = ["FFmpegReader"]

SECOND = 1_000_000_000
# Consecutive packets without a frame after which a stream is considered invalid. A real camera's
# GOP has at most a few hundred frames, and those before the first keyframe cannot be decoded.
GARBAGE_PACKETS = 600
# The H.264 decoder reports a missing frame only with this log message. Gaps in frame numbers
# without gaps in timestamps are intentional.
_MISSING = "Frame num gap"
# Its error messages. Frames that reference the damaged one but are displayed earlier are not
# flagged.
_ERRORS = ("Missing reference picture", "reference picture missing", "error while decoding MB")
# FFmpeg's message for packet loss over UDP, which the H.265 decoder does not detect.
_LOST = "RTP: missed"
# Decoders that report damage only if told to raise errors. The others flag the frame.
_RAISE_DAMAGE = ("hevc", "mjpeg")
# A live source with only damaged frames is reconnected this long after its timeout.
_DAMAGED_SECONDS = 5.0
_INTRA = 1  # AV_PICTURE_TYPE_I


class FFmpegReader:
    """Reads a file once, or one connection to an RTSP server or a V4L2 device.

    A frame's media time is its presentation time. It is index / rate for raw streams, whose
    timestamps are unreliable, and if the user set ``fps``. HTTP video that arrives faster than real
    time (HLS segments and files) also uses media time; other live frames use their capture time.

    A frame is damaged if the decoder reports lost or concealed data, and so are the frames that
    depend on it, up to the next keyframe. Damaged frames are counted and skipped.

    With *copy*, packets go to *recorder* without decoding. With *keys_only*, only keyframes are
    returned.

    Raises:
        CaptureError: the source cannot be opened, has no video, cannot be decoded, exceeds
            ``max_pixels``, or is live and delivered nothing for twice its timeout.
    """

    def __init__(
        self,
        source: Source,
        recorder: Recorder | None = None,
        *,
        copy: bool = False,
        keys_only: bool = False,
    ) -> None:
        self.damaged = 0
        self.note: str | None = None
        self._source = source
        self._recorder = recorder
        self._copy = copy
        self._converter = FrameConverter()
        self._jpegs = JpegCheck(source.max_pixels)
        # When the damage started (monotonic seconds), or None while frames are intact.
        self._damaged_since: float | None = None
        # Timestamp and keyframe flag of the last packet that caused a decoder error. The H.265
        # decoder still outputs a frame for it later, without a flag.
        self._broken: tuple[int | None, bool] | None = None
        # Packets of frames that must not be displayed, as left in a trimmed video.
        self._cut = 0
        # Time stamp of the last packet, and its distance from the one before.
        self._stamp: int | None = None
        self._step: int | None = None
        # After this long without a keyframe, either the stream has none or the decoder's errors are
        # harmless.
        self._patience = 2 * source.timeout
        self._container = _open(source)
        try:
            self._stream = self._choose_stream()
            self._note_stream()
            # The quantisation of MJPEG is read from its headers, and its damage from the decoder.
            on_chip = source.decode == "auto" and self._codec != "mjpeg" and not copy
            interfaces = interfaces_here() if on_chip else []
            if recorder is not None:  # only software decoders map frames to their packets
                interfaces = [one for one in interfaces if not one.suffix]
            context = self._stream.codec_context
            context = context if keys_only else _strict_decoder(context)
            # A bound method would create a reference cycle that keeps all frames alive.
            prepare = partial(_prepare, source, self._codec, recorder is not None)
            self._decoder = VideoDecoder(context, prepare, interfaces)
            if keys_only:
                context.skip_frame = "NONKEY"
        except BaseException:
            self._container.close()
            raise

    def _choose_stream(self) -> VideoStream:
        for stream in self._container.streams.video:
            if stream.codec_context is not None:
                return stream
        there = self._container.streams.video
        words = (
            ("the video uses a codec that FFmpeg does not support")
            if there
            else ("the source has no video stream")
        )
        raise CaptureError(f"{self._source.redacted}: {words}")

    @property
    def codec(self) -> str:
        """The codec name, followed by the decoder if the user configured decoding."""
        said = self._source.decode and not self._copy
        return f"{self._codec} ({self._decoder.name})" if said else self._codec

    def _note_stream(self) -> None:
        context = self._stream.codec_context
        self._codec = context.name
        self._source.refuse_bomb(context.width, context.height)
        rate = self._source.fps or float(
            self._stream.average_rate or self._stream.guessed_rate or 0.0
        )
        self._rate = rate if 0.0 < rate < 1000.0 else 0.0
        raw = os.path.splitext(self._source.location)[1].lower() in RAW_FORMATS
        self._by_index = self._source.kind is Kind.FILE and (raw or self._source.fps > 0.0)
        found = self._container
        ahead = bool("hls" in found.format.name or found.duration or found.size)
        self._arrives = self._source.live and not (self._source.kind is Kind.HTTP and ahead)

    def __iter__(self) -> Iterator[DecodedPicture]:
        return self._copied() if self._copy else self._decoded()

    def _copied(self) -> Iterator[DecodedPicture]:
        """Yields a frame without pixels for each frame passed to the recorder."""
        import av

        assert self._recorder is not None
        heard = time.monotonic()
        try:
            for packet in self._packets():
                heard = time.monotonic()
                if not packet.size:
                    continue
                self._recorder.place(packet, self._stream)
                media_ns = _nanoseconds(packet.dts, packet.time_base)
                where = packet.opaque
                self._recorder.write(packet)
                picture = DecodedPicture(*self._recorder.size, lambda slot, stride: None)
                picture.media_ns = None if self._arrives else media_ns
                picture.frame_rate, picture.recorded = self._rate, where
                yield picture
        except av.error.FFmpegError as error:
            raise _named(self._source, error, heard) from None

    def _decoded(self) -> Iterator[DecodedPicture]:
        import av

        clock, live = ArrivalClock(), self._source.live
        decoded = barren = 0
        heard = whole = time.monotonic()
        try:
            for packet in self._packets():
                now, heard = time.monotonic_ns(), time.monotonic()
                if self._source.kind is Kind.RTSP and self._stamp is None and packet.pts is None:
                    packet.pts = 0  # FFmpeg's time origin, which it leaves unset
                if self._arrives and packet.pts is not None:
                    clock.arrived(_nanoseconds(packet.pts, packet.time_base) or 0, now)
                frames = self._decode(packet)
                self._cut += packet.is_discard
                barren = 0 if frames else barren + 1
                if barren > GARBAGE_PACKETS:
                    raise CaptureError(
                        f"{self._source.redacted}: {barren} consecutive packets produced no "
                        f"frame; the stream is damaged or is not {self._codec}"
                    )
                jpeg_qp = self._jpeg_qp(packet) if frames else -1
                if self._recorder is not None and packet.size:
                    self._recorder.write(packet)
                for frame in frames:
                    decoded += 1
                    if (frame.pts, bool(frame.key_frame)) == self._broken:
                        self._broken = None  # counted with its packet
                        continue
                    if not self._is_whole(frame):
                        self.damaged += 1
                        if live and time.monotonic() - whole > self._patience + _DAMAGED_SECONDS:
                            raise CaptureError(
                                f"{self._source.redacted}: only damaged frames for "
                                f"{time.monotonic() - whole:.0f} s; check the network for packet "
                                "loss"
                            )
                        continue
                    whole = time.monotonic()
                    picture = self._picture(frame, decoded - 1, jpeg_qp)
                    if self._arrives:
                        presented = self._presented(frame)
                        picture.taken_ns = clock.taken(presented, now)
                    yield picture
        except av.error.FFmpegError as error:
            raise _named(self._source, error, heard) from None
        if decoded == 0:
            raise CaptureError(
                f"{self._source.redacted}: no frame could be decoded; the stream is not "
                f"{self._codec}, is damaged, or exceeds max_pixels={self._source.max_pixels}"
            )
        self.note = self._missing(decoded)

    def _packets(self) -> Iterator[Packet[Any]]:
        import av

        packets = self._container.demux(self._stream)
        try:
            while True:
                with _listening(self._source.kind is Kind.RTSP) as log:
                    packet = next(packets, None)
                if packet is None:
                    return
                if any(line.startswith(_LOST) for *_, line in log):
                    self._note_broken(packet)
                yield packet
        except av.error.InvalidDataError:
            # The demuxer failed on a damaged file, but the frames buffered in the decoder are
            # valid.
            self.damaged += 1
            if self._source.live:
                raise
            yield av.Packet()

    def _decode(self, packet: Packet[Any]) -> list[VideoFrame]:
        import av

        if packet.is_corrupt:
            self._note_damage()
        if self._recorder is not None and packet.size:
            self._recorder.place(packet, self._stream)
        stamp = packet.dts if packet.dts is not None else packet.pts
        before, self._stamp = self._stamp, stamp
        step = None if stamp is None or before is None else stamp - before
        if self._codec == "mjpeg" and packet.size and not self._jpegs.is_whole(bytes(packet)):
            self._note_broken(packet)
            return []
        try:
            longer = self._by_index or bool(step and self._step and step > 1.5 * self._step)
            with _listening(self._codec == "h264", errors_only=not longer) as log:
                frames = self._decoder.decode(packet)
            if any(line.startswith((_MISSING, *_ERRORS)) for *_, line in log):
                self._note_damage()
            elif packet.is_keyframe and self._codec == "vp9":  # whose decoder marks none
                self._damaged_since = None
            self._step = step
            return frames
        except av.error.EOFError:
            return []
        except av.error.InvalidDataError:
            self._note_broken(packet)
            return []

    def _note_broken(self, packet: Packet[Any]) -> None:
        self.damaged += 1
        self._note_damage()
        self._broken = packet.pts, packet.is_keyframe

    def _note_damage(self) -> None:
        if self._damaged_since is None:
            self._damaged_since = time.monotonic()

    def _is_whole(self, frame: VideoFrame) -> bool:
        """Returns whether no part of *frame* was lost on the way."""
        if frame.is_corrupt:
            self._note_damage()
            return False
        if self._damaged_since is None:
            return True
        waited = time.monotonic() - self._damaged_since > self._patience
        if frame.key_frame or frame.pict_type == _INTRA or waited:
            self._damaged_since = None
        return self._damaged_since is None

    def _picture(self, frame: VideoFrame, index: int, qp: int) -> DecodedPicture:
        self._source.refuse_bomb(frame.width, frame.height)
        picture = self._converter.picture(frame, aspect=self._pixel_aspect(), qp=qp)
        picture.media_ns = self._media_ns(frame, index)
        picture.frame_rate = self._rate
        picture.recorded = frame.opaque
        return picture

    def _pixel_aspect(self) -> float:
        # The pixel density in a JPEG header is meant for printing, not the pixel aspect ratio.
        if self._codec == "mjpeg":
            return 1.0
        context = self._stream.codec_context
        return float(self._stream.sample_aspect_ratio or context.sample_aspect_ratio or 1.0)

    def _presented(self, frame: VideoFrame) -> int | None:
        # PyAV 17 gives the last frames of a film no time base.
        return _nanoseconds(frame.pts, frame.time_base or self._stream.time_base)

    def _media_ns(self, frame: VideoFrame, index: int) -> int | None:
        if self._arrives:
            return None
        presented = None if self._by_index else self._presented(frame)
        if presented is not None:
            return presented
        return round(index * SECOND / (self._rate or 25.0))

    def _jpeg_qp(self, packet: Packet[Any]) -> int:
        if self._codec != "mjpeg" or not packet.size:
            return -1
        try:
            return read_header(memoryview(packet)).qp
        except DamagedJpeg:
            return -1

    def _missing(self, decoded: int) -> str | None:
        """Describes the shortfall if the container declared clearly more frames than arrived."""
        promised = self._stream.frames - self._cut
        if promised > 0 and decoded + self.damaged < promised:
            return f"the file is damaged or truncated: decoded {decoded} of {promised} frames"
        if self.damaged:
            return f"{self.damaged} damaged frames were skipped"
        return None

    def close(self) -> None:
        """Closes the file, connection or device. Idempotent."""
        self._converter.close()
        self._container.close()


@contextlib.contextmanager
def _listening(wanted: bool, *, errors_only: bool = False) -> Iterator[list[tuple[int, str, str]]]:
    """Captures FFmpeg's log within the block, if *wanted*."""
    import av

    if not wanted:
        yield []
        return
    av.logging.set_skip_repeated(False)
    av.logging.set_level(av.logging.ERROR if errors_only else av.logging.DEBUG)
    try:
        with av.logging.Capture(local=False) as log:
            yield log
    finally:
        av.logging.set_level(None)


def _strict_decoder(context: VideoCodecContext) -> VideoCodecContext:
    """Returns a decoder that reports damage, which FFmpeg's native VP9 decoder does not."""
    import av

    if context.name != "vp9":
        return context
    try:
        strict: Any = av.CodecContext.create("libvpx-vp9", "r")
    except ValueError:  # this FFmpeg was built without it
        return context
    strict.extradata = context.extradata
    return cast("VideoCodecContext", strict)


def _prepare(source: Source, codec: str, recorded: bool, context: VideoCodecContext) -> None:
    """Sets a decoder of *source* up, before it is opened."""
    context.options = {
        "max_pixels": str(source.max_pixels),
        "export_side_data": "venc_params",
        "err_detect": "explode" if codec in _RAISE_DAMAGE else "0",
    }
    context.copy_opaque = recorded
    context.thread_count = source.threads
    # Frame threading adds one frame of latency per thread, too much for a live source.
    context.thread_type = "SLICE" if source.live else "AUTO"


def _nanoseconds(units: int | None, base: Any) -> int | None:
    # Use integers: multiplying Fractions would dominate the per-packet cost.
    if units is None or base is None:
        return None
    return int(units * base.numerator * SECOND // base.denominator)


# Skip frame rate probing, which would cost a second of frames on every reconnect; the rate is
# reported or measured later. Also avoid buffering seven frames to guess the decoding order, because
# they would arrive together and their capture times would be lost.
_QUICK = {"fpsprobesize": "0", "analyzeduration": "1000000", "max_ts_probe": "0"}


def _open(source: Source) -> InputContainer:
    import av

    if source.kind is Kind.RTSP and not source.private:
        return open_public_rtsp(source, _open)
    av.logging.set_level(None)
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
            # Lost sound is no damage.
            "allowed_media_types": "video",
        }
    elif source.kind is Kind.HTTP:
        options |= _QUICK | {
            "protocol_whitelist": "http,https,tcp,tls,crypto",
            "tls_verify": str(int(source.verify)),
            # start HLS at the newest segment
            "live_start_index": "-1",
        }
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
            began = time.monotonic()
            # An RTSP camera's responses are available only from FFmpeg's log.
            with _listening(source.kind is Kind.RTSP) as log:
                try:
                    container = av.open(name, format=form, options=options, timeout=limits)
                except av.error.FFmpegError as error:
                    lines = [line for *_, line in log]
                    again = _login_again(source, name, lines)
                    if again is None:
                        raise _named(source, error, began, lines) from None
                    name = again
                    continue
            return container
    except (OSError, ValueError) as error:
        raise CaptureError(f"{source.redacted}: {source.conceal(str(error))}") from None


_REDIRECTED = re.compile(r"Status 3\d\d: Redirecting to (\S+)")
_CHALLENGE = re.compile(r"(?im)^www-authenticate:\s*(.*)$")
# The challenges that FFmpeg supports. Of several Digest challenges it uses the last.
_ANSWERED = re.compile(
    r"(?i:digest) (?!.*algorithm=)|(?i:digest) .*algorithm=\"?MD5|(?i:basic) +realm="
)


def _redirected(log: Sequence[str]) -> str | None:
    """Returns the redirect target, if the camera sent one."""
    found = [match[1] for line in log if (match := _REDIRECTED.match(line))]
    return found[-1] if found else None


def _login_again(source: Source, tried: str, log: Sequence[str]) -> str | None:
    """Returns an address at which rejected credentials may succeed, or None if they are wrong.

    FFmpeg drops credentials on a redirect and does not support every authentication scheme.
    """
    refused = [found[1] for line in log if (found := _FAILED.match(line))]
    if refused[-1:] not in (["401"], ["403"]) or "@" not in tried:
        return None
    home, moved = split_url(tried), split_url(_redirected(log) or tried)
    if moved.hostname != home.hostname:
        return None
    if "@" not in moved.netloc:
        login = home.netloc.rpartition("@")[0]
        return moved._replace(netloc=f"{login}@{moved.netloc}").geturl()
    asked = _CHALLENGE.findall("".join(line for line in log if line.startswith("CSeq:")))
    if asked and refused[-1] == "403":  # credentials were sent
        return None
    digests = [one for one in asked if one.lower().startswith("digest")]
    if len(asked) == 1 and _ANSWERED.match(asked[0]):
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
_ELSEWHERE = (
    "redirected to {}, which requires authentication (401); if that is the camera, use that "
    "address in the URL"
)
_FAILED = re.compile(r"method \w+ failed: (\d+) \(?([^)\n]*)")
_ADVICE = {
    "ConnectionRefusedError": "the connection was refused; check the host and port",
    "InvalidDataError": "the video is damaged or in a format that FFmpeg cannot read",
    "EOFError": "the server ended the connection",
}


def _named(source: Source, error: Any, since: float, log: Sequence[str] = ()) -> CaptureError:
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
    refused = [found for line in log if (found := _FAILED.match(line))]
    status = int(refused[-1][1]) if refused else _STATUS.get(kind, 0)
    if status:
        words = _REFUSALS.get(status) or f"the camera responded: {refused[-1][1]} {refused[-1][2]}"
        if status == 401 and "@" not in source.redacted:
            words = _NO_LOGIN
        moved = _redirected(log) or source.location
        if status == 401 and split_url(moved).hostname != split_url(source.location).hostname:
            words = _ELSEWHERE.format(moved)
        words = words.replace("{transport}", source.transport.upper())
        return CameraRefusal(f"{source.redacted}: {source.conceal(words)}", status)
    if any(line.startswith("Failed reading RTSP data") for line in log):
        return CaptureError(
            f"{source.redacted}: the server did not answer in RTSP and ended the connection"
        )
    if any(line.startswith("Failed to resolve hostname") for line in log):
        return CaptureError(f"{source.redacted}: the host name is not known")
    if getattr(error, "errno", 0) == errno.EIO and source.kind in (Kind.RTSP, Kind.HTTP):
        kind = "EOFError"
    said = _ADVICE.get(kind) or source.conceal(str(error.strerror or error))
    return CaptureError(f"{source.redacted}: {said}")
