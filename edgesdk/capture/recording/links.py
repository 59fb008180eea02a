"""Reads the videos that a history only links to.

Such a file may last for hours. Several links then point to it, each for about 20 s of its frames.
"""

from __future__ import annotations

import math
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

OPTIONS_SUFFIX = ".options"

_LEAD_S = 30  # covers the frames that a decoder needs before a keyframe of intra refresh
_FORMATS_WITHOUT_INDEX = "mpegts", "mpeg"  # a seek in these lands on any frame


class LinkOptions(msgspec.Struct, frozen=True):
    """Holds what a linked file cannot state itself, in a file beside the link.

    Its frames have the *size* after *aspect* and *rotate*. With *fps*, it lacks usable timestamps,
    and a frame's time in the file is its index at that rate.
    """

    size: tuple[int, int]
    rotate: int = 0
    aspect: str = "stated"
    fps: float = 0.0


def link_options(video: Path) -> LinkOptions | None:
    """Returns the options of a *video* in an hour's folder; None if it has none."""
    with suppress(OSError, ValueError):
        data = video.with_suffix(OPTIONS_SUFFIX).read_bytes()
        return msgspec.json.decode(data, type=LinkOptions)
    return None


def seek_before(container: Any, stream: Any, file_us: int) -> None:
    """Moves PyAV's *container* before the keyframe of *file_us*, unless that is near its start."""
    import av

    if not stream.time_base:
        return
    start_s = (stream.start_time or 0) * stream.time_base
    lead_s = _LEAD_S
    with suppress(av.error.FFmpegError):  # it is then read from the start
        while file_us / 1e6 - lead_s - start_s > _LEAD_S:
            position = int((file_us / 1e6 - lead_s) / stream.time_base)
            is_indexed = container.format.name not in _FORMATS_WITHOUT_INDEX
            if is_indexed or _keyframe_s(container.name, position) <= file_us / 1e6:
                container.seek(position, stream=stream)
                return
            lead_s *= 4


def _keyframe_s(path: str, position: int) -> float:
    """Returns the time of the first keyframe after a seek to *position*."""
    import av

    with av.open(path, options={"protocol_whitelist": "file"}) as container:
        stream = container.streams.video[0]
        container.seek(position, stream=stream)
        for packet in container.demux(stream):
            if packet.is_keyframe and packet.pts is not None and stream.time_base:
                return float(packet.pts * stream.time_base)
    return math.inf
