"""Finds the packets that the first frames of a recorded file depend on.

In an open GOP, x265's default, some frames follow their key frame but are shown before it, and
refer to the GOP before. At the start of a file, that GOP is in the previous file.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

import av

from edgesdk.capture.recording.files import HOUR_MS, hour_folder, video_ms
from edgesdk.errors import CaptureError
from edgesdk.history.video.reader import open_video

_GAP_MS = 2000


def preceding_gop(file: Path) -> list[Any]:
    """Returns the last GOP of the file that *file* continues; nothing if there is no such file.

    The packets have no timestamps, so neither have the frames that a decoder makes of them.
    """
    with suppress(CaptureError, IndexError, OSError, ValueError):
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
        with open_video(starts[before_ms]) as (container, stream):
            gop: list[Any] = []
            for packet in container.demux(stream):
                if packet.is_keyframe:
                    gop.clear()
                if packet.size and packet.pts is not None:
                    gop.append(packet)
            end_ms = before_ms + float(1000 * gop[-1].pts * gop[-1].time_base)
            if abs(start_ms - end_ms) <= _GAP_MS:
                return [av.Packet(bytes(packet)) for packet in gop]
    return []
