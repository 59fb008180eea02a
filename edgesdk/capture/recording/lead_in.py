"""Finds the packets that recorded frames depend on, which may be in the previous file.

With intra refresh, all frames up to the end of a refresh depend on those before its keyframe.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime, timezone
from itertools import islice
from pathlib import Path
from typing import Any

from edgesdk.capture.recording.files import HOUR_MS, hour_folder, video_ms
from edgesdk.capture.recording.intra_refresh import refresh_frames

_GAP_MS = 2000
_REFRESHES = 2  # the image after one may be approximate
_EXAMINED_PACKETS = 3000  # more than a recorded file has; a linked one may last for hours
_LOCAL_FILE = {"protocol_whitelist": "file"}


def is_independent(packet: Any, stream: Any) -> bool:
    """Returns whether *packet* is a keyframe that decodes on its own."""
    return bool(packet.is_keyframe) and not refresh_frames(packet, stream)


def has_intra_refresh(file: Path) -> bool:
    """Returns whether a keyframe of *file* depends on other frames; False if it is unreadable."""
    import av

    with (
        suppress(av.error.FFmpegError, IndexError, OSError),
        av.open(str(file), options=_LOCAL_FILE) as container,
    ):
        stream = container.streams.video[0]
        packets = islice(container.demux(stream), _EXAMINED_PACKETS)
        return any(refresh_frames(packet, stream) for packet in packets)
    return False


def needed_packets(packets: list[Any], stream: Any, file: Path) -> list[Any]:
    """Returns what must be decoded for the last of *packets*, which begin at an independent
    keyframe or at the start of *file*. Packets of the previous file get times before the first."""
    if not packets or not any(refresh_frames(packet, stream) for packet in packets):
        return packets
    if (start := _last_start(packets, stream)) is not None:
        return packets[start:]

    earlier = preceding_packets(file)
    earlier = earlier[_last_start(earlier + packets, stream) or 0 :]
    if earlier:
        step = (earlier[-1].dts - earlier[0].dts) // max(1, len(earlier) - 1) or 1
        shift = earlier[-1].dts + step - packets[0].dts
        for packet in earlier:
            packet.pts -= shift
            packet.dts -= shift
    return earlier + packets


def _last_start(packets: list[Any], stream: Any) -> int | None:
    for index in reversed(range(len(packets))):
        packet = packets[index]
        if packet.is_keyframe and index + _REFRESHES * refresh_frames(packet, stream) < len(
            packets
        ):
            return index
    return None


def preceding_packets(file: Path) -> list[Any]:
    """Returns the end of the file that *file* continues, from its last independent keyframe or its
    start; nothing if there is no such file."""
    import av

    with suppress(av.error.FFmpegError, IndexError, OSError, ValueError):
        name = f"{file.parent.parent.name} {file.parent.name}"
        hour = datetime.strptime(name, "%Y-%m-%d %H").replace(tzinfo=timezone.utc)
        hour_ms = int(hour.timestamp()) * 1000
        starts = {
            start_of_hour_ms + ms: path
            for start_of_hour_ms in (hour_ms - HOUR_MS, hour_ms)
            for path in hour_folder(file.parents[2], start_of_hour_ms * 1_000_000).glob("*.mp4")
            if (ms := video_ms(path.name)) is not None
        }
        start_ms = hour_ms + (video_ms(file.name) or 0)
        before_ms = max(ms for ms in starts if ms < start_ms)
        with av.open(str(starts[before_ms]), options=_LOCAL_FILE) as container:
            stream = container.streams.video[0]
            packets: list[Any] = []
            for packet in container.demux(stream):
                if is_independent(packet, stream):
                    packets.clear()
                if packet.size and packet.pts is not None:
                    packets.append(packet)
            end_ms = before_ms + float(1000 * packets[-1].pts * packets[-1].time_base)
            if abs(start_ms - end_ms) <= _GAP_MS:
                return packets
    return []
