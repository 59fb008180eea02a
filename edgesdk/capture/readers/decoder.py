"""Selects a working FFmpeg hardware decoder, and falls back to decoding on the CPU."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from av import Packet, VideoCodecContext, VideoFrame

    from edgesdk.capture.source import Source

__all__ = [
    "INTERFACES",
    "SOFTWARE",
    "Interface",
    "VideoDecoder",
    "configure_decoder",
    "interfaces_here",
]

log = logging.getLogger(__name__)

SOFTWARE = "software"
# A hardware decoder buffers some frames. Without output after this many packets it has failed.
_MAX_UNDECODED_PACKETS = 32
# Decoders that report damage only if told to raise errors. The others flag the frame.
_RAISE_DAMAGE = ("hevc", "mjpeg")


class Interface(NamedTuple):
    """An FFmpeg hardware decoding interface, identified by its FFmpeg name.

    node: the device node that its driver creates under ``/dev``.
    suffix: the name suffix of its decoders. Without one it accelerates FFmpeg's own decoders.
    options: the options that stop it from buffering frames.
    """

    name: str
    node: str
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
    return [interface for interface in INTERFACES if any((root / "dev").glob(interface.node))]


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
        self._untried = iter(interfaces)
        self._saw_keyframe = False
        self._hardware_context: VideoCodecContext | None = None
        # Packets sent to the hardware decoder, kept for replay until its first frame.
        self._unconfirmed_packets: list[Packet[Any]] | None = None
        prepare(software)

    def decode(self, packet: Packet[Any]) -> list[VideoFrame]:
        """Returns the frames that *packet* completes. An empty packet ends the stream.

        Raises av.error.InvalidDataError for damaged data, av.error.EOFError after the end.
        """
        import av

        if not self._saw_keyframe and packet.is_keyframe:
            self._saw_keyframe = True
            self._take_next()
        if self._hardware_context is None:
            return self._software.decode(packet if packet.size else None)
        if self._unconfirmed_packets is not None:
            self._unconfirmed_packets.append(packet)
        try:
            frames = self._hardware_context.decode(packet if packet.size else None)
        except (av.error.InvalidDataError, av.error.EOFError) as error:
            if self._unconfirmed_packets is None:
                raise
            return self._give_up(str(error))
        except av.error.FFmpegError as error:
            return self._give_up(str(error))
        if frames:
            self._unconfirmed_packets = None
        elif self._unconfirmed_packets is not None and (
            len(self._unconfirmed_packets) > _MAX_UNDECODED_PACKETS or not packet.size
        ):
            return self._give_up("the decoder produced no frame")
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

    def _give_up(self, reason: str) -> list[VideoFrame]:
        """Switches to the next decoder and returns the frames of the replayed packets."""
        log.warning("%s cannot decode this stream: %s", self.name, reason)
        replayed = self._unconfirmed_packets or []
        self._take_next()
        return [frame for packet in replayed for frame in self.decode(packet)]

    def _take_next(self) -> None:
        for interface in self._untried:
            self._hardware_context = self._open_hardware_decoder(interface)
            if self._hardware_context is not None:
                self.name, self._unconfirmed_packets = interface.name, []
                return
        self.name, self._hardware_context, self._unconfirmed_packets = SOFTWARE, None, None

    def _open_hardware_decoder(self, interface: Interface) -> VideoCodecContext | None:
        """Opens a hardware decoder. Returns None if FFmpeg, the driver or the device lacks it."""
        import av

        software, create = self._software, av.CodecContext.create
        name = software.codec.canonical_name
        context: Any
        try:
            if interface.suffix:
                context = create(name + interface.suffix, "r")
            else:
                from av.codec.hwaccel import HWAccel

                accelerator = HWAccel(interface.name, allow_software_fallback=False)
                context = create(name, "r", accelerator)
                if not context.is_hwaccel:
                    return None
            context.extradata, context.codec_tag = software.extradata, software.codec_tag
            context.width, context.height = software.width, software.height
            self._prepare(context)
            context.options = {**context.options, **interface.options}
            context.open()
        except (av.error.FFmpegError, ImportError, TypeError, ValueError, NotImplementedError) as e:
            log.info("%s cannot decode %s on this machine: %s", interface.name, name, e)
            return None
        opened: VideoCodecContext = context
        return opened


def configure_decoder(
    source: Source, codec: str, recorded: bool, qp: bool, context: VideoCodecContext
) -> None:
    """Sets a decoder of *source* up, before it is opened."""
    context.options = {
        "max_pixels": str(source.max_pixels),
        "export_side_data": "venc_params" if qp else "0",
        "err_detect": "explode" if codec in _RAISE_DAMAGE else "0",
    }
    context.copy_opaque = recorded
    context.thread_count = source.threads
    # Frame threading adds one frame of latency per thread, too much for a live source.
    context.thread_type = "SLICE" if source.live else "AUTO"
