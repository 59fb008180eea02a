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
# Packets in a row that give no picture before a stream counts as garbage. A GOP of a real camera
# has at most some hundred pictures, and those before the first key frame cannot be decoded.
GARBAGE_PACKETS = 600
# All that H.264's decoder says, and only in its log, where a whole picture is missing before this
# one. Streams whose numbers have gaps though their times have none are meant to be so.
_MISSING = "Frame num gap"
# Its errors. Pictures that are built on the damaged one and shown before it are not marked.
_ERRORS = ("Missing reference picture", "reference picture missing", "error while decoding MB")
# What it says of packets that were lost over UDP: H.265's decoder does not miss them.
_LOST = "RTP: missed"
# Decoders that tell of damage only where errors are to be raised; the others mark the frame.
_RAISE_DAMAGE = ("hevc", "mjpeg")
# A live source that gives nothing but damaged pictures is given up so long after its patience.
_DAMAGED_SECONDS = 5.0
_INTRA = 1  # AV_PICTURE_TYPE_I


class FFmpegReader:
    """Reads a file once, or one connection to an RTSP server or a V4L2 device.

    A picture's media time is its presentation time; in raw streams, which have none that can be
    trusted, and where the user gave ``fps``, it is index / rate. Video over HTTP that comes faster
    than it is to be seen (HLS, whose segments come at once, and files) has it too; other live
    pictures have the time at which they were taken.

    A picture of which the decoder says that data were lost or guessed is damaged, and so are those
    that are built on it, up to the next key frame: they are counted and left out.

    copy: give the packets to *recorder* and decode nothing. keys_only: give key frames alone.

    Raises:
        CaptureError: the source cannot be opened, holds no video, is not decodable, is larger than
            ``max_pixels``, or (live) gave nothing for twice its timeout.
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
        # Since when pictures are damaged (monotonic seconds); None while they are whole.
        self._damaged_since: float | None = None
        # Time and kind (a key frame?) of the last packet that the decoder complained of: H.265's
        # gives a picture for it all the same, later on and unmarked.
        self._broken: tuple[int | None, bool] | None = None
        # Packets of pictures that are not to be seen: a film that was shortened keeps them.
        self._cut = 0
        # Time stamp of the last packet, and its distance from the one before.
        self._stamp: int | None = None
        self._step: int | None = None
        # Without a key frame for so long the stream has none, or its decoder complains of what does
        # no harm.
        self._patience = 2 * source.timeout
        self._container = _open(source)
        try:
            self._stream = self._choose_stream()
            self._note_stream()
            # The quantisation of MJPEG is read from its headers, and its damage from the decoder.
            on_chip = source.decode == "auto" and self._codec != "mjpeg" and not copy
            interfaces = interfaces_here() if on_chip else []
            if recorder is not None:  # only FFmpeg's own decoders tell whose picture is whose
                interfaces = [one for one in interfaces if not one.suffix]
            context = self._stream.codec_context
            context = context if keys_only else _strict_decoder(context)
            # No method of this object: the two would keep each other, and with them all pictures.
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
        words = "its video is in a codec that FFmpeg does not know" if there else "it has no video"
        raise CaptureError(f"{self._source.redacted}: {words}")

    @property
    def codec(self) -> str:
        """Returns the codec, and behind it what decodes it, where the user said what may."""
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
        """Yields a picture without pixels for each that the recorder was given."""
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
                    packet.pts = 0  # the time that FFmpeg counts from, and does not tell
                if self._arrives and packet.pts is not None:
                    clock.arrived(_nanoseconds(packet.pts, packet.time_base) or 0, now)
                frames = self._decode(packet)
                self._cut += packet.is_discard
                barren = 0 if frames else barren + 1
                if barren > GARBAGE_PACKETS:
                    raise CaptureError(
                        f"{self._source.redacted}: {barren} packets in a row gave no picture; "
                        f"this is not {self._codec}, or it is damaged"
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
                                f"{self._source.redacted}: only damaged pictures for "
                                f"{time.monotonic() - whole:.0f} s; does the network lose data?"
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
                f"{self._source.redacted}: no picture could be decoded; this is not {self._codec}, "
                f"or damaged, or larger than max_pixels={self._source.max_pixels}"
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
            # The demuxer lost its way in a damaged file: what the decoder still holds is good.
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
        # The density that a JPEG's header tells is the printer's, not the camera's.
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
        """Says so if the container promised clearly more pictures than came."""
        promised = self._stream.frames - self._cut
        if promised > 0 and decoded + self.damaged < promised:
            return f"the file is damaged or cut off: {decoded} of {promised} pictures"
        if self.damaged:
            return f"{self.damaged} damaged pictures were left out"
        return None

    def close(self) -> None:
        """Closes the file, connection or device. Idempotent."""
        self._converter.close()
        self._container.close()


@contextlib.contextmanager
def _listening(wanted: bool, *, errors_only: bool = False) -> Iterator[list[tuple[int, str, str]]]:
    """Gives what FFmpeg's log says meanwhile, if that is *wanted*."""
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
    """Returns a decoder that tells of damage: FFmpeg's own for VP9 shows whatever it has."""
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
    # Frame threads keep as many pictures back, which a live source cannot afford.
    context.thread_type = "SLICE" if source.live else "AUTO"


def _nanoseconds(units: int | None, base: Any) -> int | None:
    # In integers: a product of fractions takes longer than all else that is done for a packet.
    if units is None or base is None:
        return None
    return int(units * base.numerator * SECOND // base.denominator)


# The frame rate is told or measured later; a second spent on it here would be a second without
# frames at each reconnect. Nor are seven pictures kept back to guess in which order they are
# decoded: they would come at once, and nobody could tell when each was taken.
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
            # Of HLS, what was filmed last.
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
            # What an RTSP camera answered is in FFmpeg's log and nowhere else.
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
# What FFmpeg answers; of several Digest challenges it takes the last.
_ANSWERED = re.compile(
    r"(?i:digest) (?!.*algorithm=)|(?i:digest) .*algorithm=\"?MD5|(?i:basic) +realm="
)


def _redirected(log: Sequence[str]) -> str | None:
    """Returns where the camera sent FFmpeg to, if it did."""
    found = [match[1] for line in log if (match := _REDIRECTED.match(line))]
    return found[-1] if found else None


def _login_again(source: Source, tried: str, log: Sequence[str]) -> str | None:
    """Returns the address at which a login that was refused may succeed: FFmpeg forgets it at a
    redirect, and does not know all ways of logging in. None if the login is wrong."""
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
    if asked and refused[-1] == "403":  # the login was offered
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
    400: "the camera does not understand the address (400)",
    401: "the login or password is wrong (401)",
    403: "this user may not see it (403)",
    404: "there is no such stream (404)",
    453: "it has no room for another viewer (453)",
    461: "it does not send over {transport} (461)",
    503: "it is busy (503)",
}
_NO_LOGIN = "it asks for a user name and password (401), and its URL has none"
_ELSEWHERE = (
    "it sends to {}, which refuses to show pictures without a login (401); if that is the camera, "
    "use its address there"
)
_FAILED = re.compile(r"method \w+ failed: (\d+) \(?([^)\n]*)")
_ADVICE = {
    "ConnectionRefusedError": "the connection was refused: nothing listens there",
    "InvalidDataError": "not a video that FFmpeg can read, or damaged",
    "EOFError": "the server ended the connection",
}


def _named(source: Source, error: Any, since: float, log: Sequence[str] = ()) -> CaptureError:
    """Converts FFmpeg's error to edgesdk's: its own text repeats the URL with its password.

    log: what FFmpeg said of an RTSP camera's answers.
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
        words = _REFUSALS.get(status) or f"the camera says: {refused[-1][1]} {refused[-1][2]}"
        if status == 401 and "@" not in source.redacted:
            words = _NO_LOGIN
        moved = _redirected(log) or source.location
        if status == 401 and split_url(moved).hostname != split_url(source.location).hostname:
            words = _ELSEWHERE.format(moved)
        words = words.replace("{transport}", source.transport.upper())
        return CameraRefusal(f"{source.redacted}: {source.conceal(words)}", status)
    if any(line.startswith("Failed reading RTSP data") for line in log):
        return CaptureError(f"{source.redacted}: the server does not answer in RTSP, and hangs up")
    if any(line.startswith("Failed to resolve hostname") for line in log):
        return CaptureError(f"{source.redacted}: its host name is not known")
    if getattr(error, "errno", 0) == errno.EIO and source.kind in (Kind.RTSP, Kind.HTTP):
        kind = "EOFError"
    said = _ADVICE.get(kind) or source.conceal(str(error.strerror or error))
    return CaptureError(f"{source.redacted}: {said}")
