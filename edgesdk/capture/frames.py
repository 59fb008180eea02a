"""Defines what every reader shares: its interface, its errors, and the frames that it yields."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from edgesdk.core.ring import ColourRange, ColourSpace, FrameProperties, PixelFormat
from edgesdk.errors import CaptureError

SPARE_BYTES = 64
"""Padding after the last row, because FFmpeg's vectorized conversion writes past it."""

DEFAULT_FPS = 25.0
"""The frame rate that is assumed for a stream that declares none."""


def row_bytes(width: int) -> int:
    """Returns the stride of a BGR frame: 3 bytes per pixel, with *width* rounded up to 16.

    FFmpeg converts 8 or 16 pixels at a time. With a tighter stride it skips the last pixels or
    writes past the end of the row. Common widths are multiples of 16 and need no padding.
    """
    padded_width = (width + 15) // 16 * 16
    return padded_width * 3


def luma_row_bytes(width: int) -> int:
    """Returns the stride of an I420 frame, at which its chroma rows too are multiples of 16."""
    return (width + 31) // 32 * 32


def i420_bytes(width: int, height: int) -> int:
    """Returns the size of an I420 frame in a ring."""
    return height * luma_row_bytes(width) * 3 // 2


def write_nothing(slot: NDArray[np.uint8], stride: int) -> None:
    """The ``write`` of a frame without pixels."""


@dataclass(slots=True, eq=False)
class DecodedFrame:
    """A frame as a reader yields it: not copied yet, and if it has a ``load``, not decoded either.

    ``write(slot, stride)`` converts it to BGR in one pass into ``slot``, a one-dimensional uint8
    array of ``height * stride + SPARE_BYTES``. Call it before requesting the next frame.
    """

    width: int
    height: int
    write: Callable[[NDArray[np.uint8], int], None]
    media_ns: int | None = None
    """The media time in a file or in video that arrives faster than real time, or None."""
    taken_ns: int = 0
    """The estimated capture time of a live frame, in nanoseconds of CLOCK_MONOTONIC."""
    delay_ns: int = 0
    """How long after ``taken_ns`` it was buffered on purpose, as every frame of HLS is."""
    is_skipped: bool = False
    """Whether it has no pixels, because the decoder was too far behind."""
    colour_space: ColourSpace = ColourSpace.UNKNOWN
    """Refers to the encoded frame, before conversion to BGR."""
    colour_range: ColourRange = ColourRange.UNKNOWN
    frame_rate: float = 0.0
    has_assumed_rate: bool = False
    """Whether its time comes from a frame rate that neither the source nor the user has given."""
    qp: int = -1
    """The codec's mean quantisation parameter, or -1 if it is unknown."""
    recorded: Any = None
    """The frame's ``FramePlace`` in the recording, or None if it is not recorded."""
    key: bool = True
    """Whether it is a keyframe. Every frame of a source without inter-frame coding is one."""
    write_i420: Callable[[NDArray[np.uint8], int], None] | None = None
    """Like ``write``, for ``height * 3 / 2`` rows of I420. None if that would lose detail."""
    load: Callable[[], DecodedFrame | None] | None = None
    """Set if the frame is not decoded yet. It returns the frame with its pixels and true size but
    without times, or None if it is damaged. Call it at most once, before requesting the next frame,
    unless the frame ``is_buffered``.
    """
    resized: Callable[[tuple[int, int]], DecodedFrame] | None = None
    """Returns the frame at another width and height, without times."""
    packet_bytes: int = 0
    """The size of the encoded frame, or 0 if it is unknown."""
    is_buffered: bool = False
    """Whether ``load`` stays valid for some seconds, and the size is true without it."""
    is_idle: bool = False
    """Whether it is not needed whatever the demand, because nothing has moved."""
    reduced: DecodedFrame | None = None
    """The frame of a sub-stream whose pixels are published in place of this one's."""
    has_detail: bool = False
    """Whether the pixels that ``reduced`` stands in for can be requested."""
    is_snapshot: bool = False
    """Whether it was requested on its own, so that a server may have answered from a cache."""

    @property
    def size(self) -> tuple[int, int]:
        return self.width, self.height

    def loaded(self) -> DecodedFrame | None:
        """Returns the frame with its pixels, or None if it is damaged."""
        return self if self.load is None else self.load()

    def properties(self, capture_ns: int, rate: float, *, planar: bool) -> FrameProperties:
        """Returns its properties in a ring: I420 if *planar* and it has that form, or else BGR."""
        is_i420 = planar and self.write_i420 is not None
        return FrameProperties(
            width=self.width,
            height=self.height,
            format=PixelFormat.I420 if is_i420 else PixelFormat.BGR,
            stride=luma_row_bytes(self.width) if is_i420 else row_bytes(self.width),
            capture_mono_ns=capture_ns,
            capture_utc_ns=capture_ns + time.time_ns() - time.monotonic_ns(),
            colour_space=self.colour_space,
            colour_range=self.colour_range,
            frame_rate=rate,
            qp=self.qp,
        )

    def writer(
        self, properties: FrameProperties
    ) -> tuple[Callable[[NDArray[np.uint8], int], None], int]:
        """Returns its write function for the format of *properties*, and its size in bytes."""
        if properties.format is PixelFormat.I420 and self.write_i420 is not None:
            return self.write_i420, i420_bytes(self.width, self.height)
        return self.write, self.height * properties.stride


class Silent(CaptureError):
    """The source is connected, but delivers no data."""


class CameraRefusal(CaptureError):
    """The camera responded but refused the stream. *status* is the HTTP or RTSP status code.

    *logins* is 2 if it has refused the password both as Digest and as Basic credentials.
    """

    def __init__(self, message: str, status: int, logins: int = 1) -> None:
        super().__init__(message)
        self.status = status
        self.logins = logins


class TcpRefusal(CameraRefusal):
    """An RTSP camera has the stream, but refused to send it over TCP."""


class SetupFailure(TcpRefusal):
    """An RTSP camera has failed a request for TCP without giving the transport as the cause.

    Some cameras refuse TCP in that way, and others do it while they boot.
    """


class Reader(Protocol):
    """Reads one connection to a source."""

    @property
    def codec(self) -> str:
        """The source's codec, for display."""
        ...

    @property
    def damaged(self) -> int:
        """Frames and packets that were skipped because they were damaged."""
        ...

    def __iter__(self) -> Iterator[DecodedFrame]:
        """Yields frames until the source ends. Raises CaptureError, including Silent."""
        ...

    def close(self) -> None:
        """Closes the file, socket or device. Idempotent."""
        ...
