"""Selects a working FFmpeg hardware decoder, and falls back to decoding on the CPU."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from fractions import Fraction
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from edgesdk.capture.source import Source

if TYPE_CHECKING:
    from av import Packet, VideoCodecContext, VideoFrame

__all__ = [
    "INTERFACES",
    "SOFTWARE",
    "Interface",
    "VideoDecoder",
    "configure_decoder",
    "interfaces_here",
    "obstacle_to_recording",
]

log = logging.getLogger(__name__)

SOFTWARE = "software"
# A hardware decoder buffers some frames. Without output after this many packets it has failed.
_MAX_UNDECODED_PACKETS = 32
# Decoders that report damage only if told to raise errors. The others flag the frame.
_RAISE_DAMAGE = ("hevc", "mjpeg")
# What a build of PyAV raises for an interface that it lacks.
_UNSUPPORTED = (AttributeError, ImportError, NotImplementedError, TypeError, ValueError)
# Earlier releases drop the `opaque` of a frame that they fetch from a GPU (PyAV issue 2321).
_PYAV_KEEPS_OPAQUE = 18
# FFmpeg converts timestamps to microseconds for a V4L2 device and back, and without a time base
# loses them. With this one, they return unchanged.
_V4L2_TIME_BASE = Fraction(1, 1_000_000)


class Interface(NamedTuple):
    """An FFmpeg hardware decoding interface, identified by its FFmpeg name.

    Attributes:
        device_glob: The device files that its driver creates under ``/dev``.
        suffix: The name suffix of its decoders. Without one it accelerates FFmpeg's own decoders.
        options: The options that stop it from buffering frames.
    """

    name: str
    device_glob: str
    suffix: str = ""
    options: Mapping[str, str] = MappingProxyType({})


INTERFACES = (
    Interface("cuda", "nvidia[0-9]*"),
    Interface("vaapi", "dri/renderD*"),
    Interface("qsv", "dri/renderD*", "_qsv", {"async_depth": "1"}),
    Interface("rkmpp", "mpp_service", "_rkmpp"),
    Interface("v4l2m2m", "video*", "_v4l2m2m"),
)


def interfaces_here(root: Path = Path("/")) -> list[Interface]:
    """Returns the interfaces whose driver is present. Only decoding shows whether one works."""
    devices = root / "dev"
    return [interface for interface in INTERFACES if any(devices.glob(interface.device_glob))]


def obstacle_to_recording(interface: Interface) -> str:
    """Returns why *interface* cannot decode a camera that is recorded; empty if it can."""
    import av

    if interface.suffix:  # only FFmpeg's own decoders map frames to their packets
        return "with keep, a decoder must tell each frame's place in the recording"
    if int(av.__version__.partition(".")[0]) < _PYAV_KEEPS_OPAQUE:
        return (
            f"with keep, PyAV {av.__version__} loses each frame's place in the recording; that "
            f"needs PyAV {_PYAV_KEEPS_OPAQUE} or later, and so Python 3.11 or later"
        )
    return ""


def warn_of_unused_decoders(camera: str, source: Source, *, is_recorded: bool) -> None:
    """Logs the hardware decoders that ``decode = "auto"`` does not try for *camera*."""
    needs_no_decoder = source.is_raw() and source.input_format not in ("h264", "hevc")
    if source.decode != "auto" or needs_no_decoder:
        return

    names_by_reason: dict[str, list[str]] = {}
    for interface in interfaces_here():
        reason = obstacle_to_recording(interface) if is_recorded else ""
        if source.substream is not None or source.idle:
            reason = "with substream or idle, frames are decoded only on demand"
        if reason:
            names_by_reason.setdefault(reason, []).append(interface.name)

    for reason, names in names_by_reason.items():
        unused = " or ".join(names)
        log.warning("camera %s: hardware decoding by %s is not used: %s", camera, unused, reason)


class VideoDecoder:
    """Decodes the packets of one stream. Not thread-safe.

    *software* is the stream's software decoder, and *prepare* configures a decoder before it is
    opened. *interfaces* are tried in order from the first keyframe. If a hardware decoder fails
    before its first frame, its packets are replayed to the next decoder and nothing is lost. A
    later failure loses the frames up to the next keyframe.
    """

    def __init__(
        self,
        software: VideoCodecContext,
        prepare: Callable[[VideoCodecContext], None],
        interfaces: Iterable[Interface] = (),
    ) -> None:
        self.name = SOFTWARE
        """The active decoder: an interface name, or ``software``."""
        self._software = software
        self._prepare = prepare
        self._untried_interfaces = iter(interfaces)
        self._saw_keyframe = False
        self._hardware_context: VideoCodecContext | None = None
        # Packets sent to the hardware decoder, kept for replay until its first frame.
        self._unconfirmed_packets: list[Packet[Any]] | None = None
        prepare(software)

    def decode(self, packet: Packet[Any]) -> list[VideoFrame]:
        """Returns the frames that *packet* completes. An empty packet ends the stream.

        Raises av.error.InvalidDataError for damaged data, av.error.EOFError after the end.
        """
        if not self._saw_keyframe and packet.is_keyframe:
            self._saw_keyframe = True
            self._switch_to_next_decoder()

        if self._hardware_context is None:
            return self._software.decode(packet if packet.size else None)
        return self._decode_in_hardware(packet)

    def _decode_in_hardware(self, packet: Packet[Any]) -> list[VideoFrame]:
        import av

        assert self._hardware_context is not None
        if self._unconfirmed_packets is not None:
            self._unconfirmed_packets.append(packet)

        try:
            frames = self._hardware_context.decode(packet if packet.size else None)
        except (av.error.InvalidDataError, av.error.EOFError) as error:
            if self._unconfirmed_packets is None:  # the decoder works, so the data is at fault
                raise
            return self._fall_back(str(error))
        except av.error.FFmpegError as error:
            return self._fall_back(str(error))

        if frames:
            self._unconfirmed_packets = None
        elif self._unconfirmed_packets is not None:
            is_end_of_stream = not packet.size
            if len(self._unconfirmed_packets) > _MAX_UNDECODED_PACKETS or is_end_of_stream:
                return self._fall_back("the decoder produced no frame")
        return frames

    def drain(self) -> list[VideoFrame]:
        """Returns the frames that the software decoder still holds, and resets it to start at any
        keyframe."""
        import av

        try:
            return self._software.decode(None)
        except (av.error.InvalidDataError, av.error.EOFError):
            return []
        finally:
            self._software.flush_buffers()

    def _fall_back(self, reason: str) -> list[VideoFrame]:
        """Switches to the next decoder and returns the frames of the replayed packets."""
        log.warning("%s cannot decode this stream: %s", self.name, reason)
        packets_to_replay = self._unconfirmed_packets or []
        self._switch_to_next_decoder()

        frames = []
        for packet in packets_to_replay:
            frames += self.decode(packet)
        return frames

    def _switch_to_next_decoder(self) -> None:
        """Opens the next hardware decoder that is available, or else selects software."""
        for interface in self._untried_interfaces:
            self._hardware_context = self._open_hardware_decoder(interface)
            if self._hardware_context is not None:
                self.name = interface.name
                self._unconfirmed_packets = []
                return

        self.name = SOFTWARE
        self._hardware_context = None
        self._unconfirmed_packets = None

    def _open_hardware_decoder(self, interface: Interface) -> VideoCodecContext | None:
        """Opens a hardware decoder. Returns None if FFmpeg, the driver or the device lacks it."""
        import av

        software = self._software
        codec = software.codec.canonical_name
        context: Any
        try:
            if interface.suffix:
                context = av.CodecContext.create(codec + interface.suffix, "r")
            else:
                from av.codec.hwaccel import HWAccel

                accelerator = HWAccel(interface.name, allow_software_fallback=False)
                context = av.CodecContext.create(codec, "r", accelerator)
                if not context.is_hwaccel:
                    return None

            context.extradata = software.extradata
            context.codec_tag = software.codec_tag
            context.width = software.width
            context.height = software.height
            if interface.name == "v4l2m2m":
                context.pkt_timebase = _V4L2_TIME_BASE  # PyAV 17 lacks it
            self._prepare(context)
            context.options = {**context.options, **interface.options}
            context.open()
        except (av.error.FFmpegError, *_UNSUPPORTED) as error:
            log.info("%s cannot decode %s on this machine: %s", interface.name, codec, error)
            return None
        return cast("VideoCodecContext", context)


def configure_decoder(
    context: VideoCodecContext, source: Source, codec: str, *, is_recorded: bool, measures_qp: bool
) -> None:
    """Configures a decoder for *source*, before it is opened.

    If the stream *is_recorded*, each frame inherits its packet's place in the recording.
    """
    context.options = {
        "max_pixels": str(source.max_pixels),
        "export_side_data": "venc_params" if measures_qp else "0",
        "err_detect": "explode" if codec in _RAISE_DAMAGE else "0",
    }
    context.copy_opaque = is_recorded
    context.thread_count = source.threads
    # Frame threading adds one frame of latency per thread, too much for a live source.
    context.thread_type = "SLICE" if source.live else "AUTO"
