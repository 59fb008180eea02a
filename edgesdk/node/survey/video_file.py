"""Describes one video file of a survey. Times are nanoseconds from its first frame."""

from __future__ import annotations

import os
import zlib
from typing import NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.recording.links import LinkOptions


class FileFrames(NamedTuple):
    """Has an item for each frame, in the order of display. *file_us* finds it in the file."""

    times_ns: NDArray[np.int64]
    file_us: NDArray[np.int64]
    is_key: NDArray[np.int64]

    def packed(self) -> bytes:
        """Returns them compressed, which takes a few kB per hour at a constant rate."""
        return zlib.compress(np.diff(np.array(self, "<i8"), prepend=0).tobytes())


class ProbedFile(msgspec.Struct, frozen=True, kw_only=True):
    """Holds all that a survey needs to know of a file without opening it again.

    Attributes:
        path: Its absolute path.
        digest: Identifies its content, also after it has moved.
        options: How its frames are read.
        given_fps: The rate that the user has set for it, or 0.
        parts: The start and the end of each run of frames without a pause.
        first_stamp_ns: The timestamp of its first frame; None if its timestamps are not used.
        tags: Those of its container that concern its time.
        note: What the user should know about its rate or its damage.
        packed_frames: See :attr:`frames`.
    """

    path: str
    digest: str
    options: LinkOptions
    fps: float
    given_fps: float = 0.0
    has_assumed_rate: bool = False
    parts: tuple[tuple[int, int], ...]
    first_stamp_ns: int | None = None
    tags: dict[str, str] = {}
    note: str = ""
    packed_frames: bytes = b""

    @property
    def name(self) -> str:
        """Returns its path for messages: relative, if it is below the working directory."""
        return self.path.removeprefix(os.getcwd() + os.sep)

    @property
    def duration_ns(self) -> int:
        return self.parts[-1][1]

    @property
    def frames(self) -> FileFrames:
        steps = np.frombuffer(zlib.decompress(self.packed_frames), "<i8").reshape(3, -1)
        return FileFrames(*np.cumsum(steps, axis=1))
