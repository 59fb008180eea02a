"""Turns the frames of a ring into views, and keeps held frames from filling a small ring."""

from __future__ import annotations

import weakref

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.jpeg import read_header
from edgesdk.core.frames import Frame, PixelFormat
from edgesdk.core.yuv import YuvImage
from edgesdk.errors import CaptureError, RingInvalid
from edgesdk.graph.frames import Colour, FrameView

_COLOURS: dict[PixelFormat, Colour] = {
    PixelFormat.BGR: "BGR",
    PixelFormat.RGB: "RGB",
    PixelFormat.GRAY: "GRAY",
}


class HeldFrames:
    """Lets a pipeline hold up to *limit* frames of a ring that has fewer slots.

    Frames stay in the ring while it has room. Beyond that they are copied, so /dev/shm holds what a
    camera usually needs, and bursts use ordinary memory. Owned by the dispatcher.

    Attributes:
        is_shared_with_code: Set once custom operators may hold frames, which they may do for ever.
            The limit then no longer applies, because it would let them stop the camera; each
            application's backlog is bounded instead.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.is_shared_with_code = False
        self._max_holds = limit
        self._in_ring_max: int | None = None
        self._in_ring: list[weakref.ref[NDArray[np.uint8]]] = []
        self._copies: list[weakref.ref[NDArray[np.uint8]]] = []

    def fit(self, max_holds: int, *, private: bool = True) -> None:
        """Adapts to a ring that allows *max_holds*. Unless the ring is *private*, frames are copied
        only because of custom operators."""
        self._max_holds = max_holds
        # One hold stays free, to take the next frame.
        self._in_ring_max = max_holds - 1 if private and max_holds < self._limit else None

    @property
    def is_full(self) -> bool:
        """Returns whether the limit was reached when :meth:`room` was last called."""
        held_count = len(self._in_ring) + len(self._copies)
        return held_count >= self._limit and not self.is_shared_with_code

    def room(self) -> int:
        """Returns how many more frames may be held."""
        if self._in_ring or self._copies:
            self._in_ring = [reference for reference in self._in_ring if reference() is not None]
            self._copies = [reference for reference in self._copies if reference() is not None]
        held_count = len(self._in_ring) + len(self._copies)
        return self._limit if self.is_shared_with_code else self._limit - held_count

    def keep(self, frame: Frame) -> Frame:
        """Returns *frame*, after moving it out of the ring if the ring has no room for it."""
        if self.is_shared_with_code:
            if len(self._in_ring) < self._max_holds - 1:
                self._in_ring.append(weakref.ref(frame.data))
            else:
                frame.detach()
        elif self._in_ring_max is not None:
            if len(self._in_ring) < self._in_ring_max:
                self._in_ring.append(weakref.ref(frame.data))
            else:
                frame.detach()
                self._copies.append(weakref.ref(frame.data))
        return frame


def view_of(frame: Frame, max_pixels: int) -> FrameView:
    """Returns a view of *frame*. Only JPEG is decoded at once; YUV is converted on demand.

    Raises RingInvalid if its properties do not match its data, and CaptureError for a JPEG that is
    damaged or has more than *max_pixels*.
    """
    properties = frame.properties
    if properties.format in _COLOURS:
        return FrameView(frame.pixels(), _COLOURS[properties.format])
    if properties.format is PixelFormat.JPEG:
        return FrameView(_decode_image(frame.data, max_pixels))
    try:
        if not (0 < properties.width <= properties.stride and properties.height):
            raise ValueError("no pixels, or overlapping rows")
        planes = YuvImage.from_buffer(
            frame.data,
            properties.width,
            properties.height,
            properties.stride,
            nv12=properties.format is PixelFormat.NV12,
            colour_space=properties.colour_space,
            colour_range=properties.colour_range,
        )
    except (ValueError, TypeError):
        raise RingInvalid(
            f"frame {frame.sequence}: {frame.data.nbytes} bytes do not match {properties.width}x"
            f"{properties.height} {properties.format.name} with {properties.stride} bytes per row"
        ) from None
    return FrameView.of_planes(planes)


def _decode_image(data: NDArray[np.uint8], max_pixels: int) -> NDArray[np.uint8]:
    import cv2

    header = read_header(data.tobytes())
    if header.width * header.height > max_pixels:
        raise CaptureError(f"a JPEG of {header.width}x{header.height} is larger than allowed")
    decoded = cv2.imdecode(data, cv2.IMREAD_COLOR)
    if decoded is None:
        raise CaptureError("the JPEG cannot be decoded")
    return np.asarray(decoded, np.uint8)
