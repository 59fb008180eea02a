"""Reads the videos that a history only links to.

Such a file may last for hours. Several links then point to it, each for about 20 s of its frames.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

OPTIONS_SUFFIX = ".options"

_LEAD_S = 30  # covers the key frame before a frame, also where a seek is only approximate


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
    """Moves PyAV's *container* to some time before *file_us*, unless that is near its start."""
    import av

    lead_s = file_us / 1e6 - _LEAD_S
    if stream.time_base and lead_s - (stream.start_time or 0) * stream.time_base > _LEAD_S:
        with suppress(av.error.FFmpegError):  # it is then read from the start
            container.seek(int(lead_s / stream.time_base), stream=stream)
