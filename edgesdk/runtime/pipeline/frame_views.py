"""Turns the frames of a ring into views, and keeps held frames from filling a small ring."""

from __future__ import annotations

import weakref

from edgesdk.capture.readers.ring_images import image_of
from edgesdk.core.frames import Frame, PixelFormat
from edgesdk.core.yuv import YuvImage
from edgesdk.graph.frames import Colour, FrameView

_COLOURS: dict[PixelFormat, Colour] = {
    PixelFormat.BGR: "BGR",
    PixelFormat.RGB: "RGB",
    PixelFormat.GRAY: "GRAY",
}


class FrameLease:
    """Entitles a pipeline to the pixels of one frame, until each holder has called :meth:`release`.

    The slot then returns to the ring even if stale references to the pixels remain, so that no slot
    waits for the garbage collector. It returns earlier if all references are gone, as when the
    frame has been resized for its only model. Owned by the dispatcher.
    """

    __slots__ = ("_holders", "_is_lent", "_pixels", "_slot")

    def __init__(self, frame: Frame, *, in_ring: bool) -> None:
        self._slot = frame.slot if in_ring else None
        self._pixels = weakref.ref(frame.data)
        self._holders = 1
        self._is_lent = False

    @property
    def is_open(self) -> bool:
        """Returns whether the pipeline still holds the pixels."""
        return self._holders > 0 and self._pixels() is not None

    @property
    def occupies_slot(self) -> bool:
        return self._slot is not None and self._pixels() is not None

    def retain(self) -> None:
        """Adds a holder."""
        self._holders += 1

    def lend(self) -> None:
        """Records that a custom operator gets the pixels.

        It may keep them, so the slot stays occupied for as long as it does. :class:`HeldFrames`
        copies later frames if the ring runs short of slots.
        """
        self._is_lent = True

    def release(self) -> None:
        """Removes a holder."""
        self._holders -= 1
        if not self._holders and not self._is_lent and self._slot is not None:
            self._slot.release()
            self._slot = None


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
        self._is_ring_small = False
        self._is_extended = False
        self._leases: list[FrameLease] = []

    def fit(self, max_holds: int, *, private: bool = True) -> None:
        """Adapts to a ring in which a reader may hold *max_holds* frames.

        Only a *private* ring, that of this node's capture worker or loop, is small on purpose.
        Frames of other rings are copied only because of custom operators or :meth:`extend`.
        """
        self._max_holds = max_holds
        self._is_ring_small = private and max_holds < self._limit

    def extend(self, limit: int) -> None:
        """Raises the limit to *limit*, in a ring of any kind."""
        self._limit = max(self._limit, limit)
        self._is_extended = True

    def room(self) -> int:
        """Returns how many more frames may be held."""
        if self.is_shared_with_code:
            return self._limit
        return self._limit - sum(lease.is_open for lease in self._leases)

    def keep(self, frame: Frame, *, copy: bool = False) -> FrameLease:
        """Returns the lease of *frame*. It leaves the ring if that is full, or with *copy*."""
        if not (copy or self.is_shared_with_code or self._is_ring_small or self._is_extended):
            return FrameLease(frame, in_ring=True)

        self._leases = [lease for lease in self._leases if lease.is_open or lease.occupies_slot]
        occupied_slots = sum(lease.occupies_slot for lease in self._leases)
        # One hold stays free, to take the next frame.
        stays_in_ring = not copy and occupied_slots < self._max_holds - 1
        if not stays_in_ring:
            frame.detach()

        lease = FrameLease(frame, in_ring=stays_in_ring)
        self._leases.append(lease)
        return lease


def view_of(frame: Frame, max_pixels: int) -> FrameView:
    """Returns a view of *frame*, which converts YUV on demand. Raises as :func:`image_of` does."""
    image = image_of(frame, max_pixels)
    if isinstance(image, YuvImage):
        return FrameView.of_planes(image)
    return FrameView(image, _COLOURS.get(frame.properties.format, "BGR"))
