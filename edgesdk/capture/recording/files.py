"""The on-disk layout of recordings.

Each hour has a directory, such as ``CAMERA/2026-12-17/15`` (UTC). It contains video segments of
about 20 s, named by the minute and second of their first frame (``26-05.248.mp4``), and the index
``frames``, which has one row (:data:`FRAME_ROW`) per recorded frame.
"""

from __future__ import annotations

import re
import time
from functools import lru_cache
from pathlib import Path

import numpy as np

FRAMES_FILE = "frames"
FRAME_ROW = np.dtype(
    [
        ("file_ms", "<u4"),  # when its file begins, in milliseconds of the hour: see video_name()
        ("width", "<u2"),
        ("height", "<u2"),
        ("file_us", "<u8"),  # its time in that file
        ("incarnation", "<u8"),
        ("sequence", "<u8"),
        ("utc_ns", "<i8"),
        ("mono_ns", "<i8"),
        ("origin_ns", "<i8"),  # as FrameInfo has it
        ("rate", "<f8"),
        ("key", "?"),  # whether it can be decoded without those before it
    ]
)
"""A row of a ``frames`` index: a frame's location, and its original numbers and times."""

HOUR_MS = 3_600_000
_VIDEO_NAME = re.compile(r"([0-5][0-9])-([0-5][0-9])\.([0-9]{3})\.mp4")


def unpadded_size(row: np.void, width: int, height: int) -> tuple[int, int]:
    """Returns the size of the decoded frame of *row*, without the encoder's padding.

    A raw camera's frame of an odd size is recorded with one more column or row.
    """
    true_width = int(row["width"])
    true_height = int(row["height"])
    is_padded = (width, height) == (true_width + true_width % 2, true_height + true_height % 2)
    return (true_width, true_height) if is_padded else (width, height)


def hour_folder(camera: Path, utc_ns: int) -> Path:
    """Returns the folder of *camera* for the hour of *utc_ns*."""
    return _hour_folder(camera, utc_ns // (HOUR_MS * 1_000_000))


@lru_cache(maxsize=64)  # a replay asks several times for each frame
def _hour_folder(camera: Path, hour: int) -> Path:
    utc = time.gmtime(hour * 3600)
    return camera / time.strftime("%Y-%m-%d", utc) / f"{utc.tm_hour:02}"


def video_name(file_ms: int) -> str:
    """Returns the name of the file that begins *file_ms* after its hour."""
    seconds, ms = divmod(file_ms, 1000)
    return f"{seconds // 60:02}-{seconds % 60:02}.{ms:03}.mp4"


def video_ms(name: str) -> int | None:
    """Inverts :func:`video_name`; None for any other name."""
    match = _VIDEO_NAME.fullmatch(name)
    if match is None:
        return None
    minutes, seconds, ms = map(int, match.groups())
    return (minutes * 60 + seconds) * 1000 + ms


def video_tag(file_ms: int) -> str:
    """Returns the comment in a video file's header that proves that edgesdk wrote it under this
    name. Its length is constant."""
    return f"edgesdk {video_name(file_ms)}"
