"""Describes which frames a node needs from a capture worker, and the ring that carries them.

A worker with a :class:`FrameDemand` publishes only those frames, as I420 where possible, in a ring
that is private to the node. The ring numbers only the frames that it carries, so each frame ends
with a :class:`FrameTag`.
"""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.core.limits import buffer_bytes
from edgesdk.core.sampling import RateSampler, keyframes_suffice, next_due_ns

__all__ = [
    "TAG_BYTES",
    "THUMBNAIL_SIZE",
    "WATCHED_SHAPE",
    "DecodeLimit",
    "DetailRequest",
    "FrameDemand",
    "FramePicker",
    "FrameTag",
    "Rate",
    "detail_ring",
    "private_ring",
    "ring_slots",
    "watched_pixels",
]

_TAG = struct.Struct("<QqqQQqII??I")
TAG_BYTES = _TAG.size
# Six 1080p frames in I420: three such rings fit into a container's default 64 MB of /dev/shm.
_RING_BYTES = 19_000_000
_USUAL_SLOTS = 6
_MIN_SLOTS = 3
_ROW_PADDING_PERCENT = 5

THUMBNAIL_SIZE = 160, 90
"""The width and height at which a worker compares frames, whatever their aspect ratio."""
WATCHED_SHAPE = THUMBNAIL_SIZE[1] // 2, THUMBNAIL_SIZE[0] // 2
"""The rows and columns of a demand's idle mask: half a thumbnail's, so that a demand fits into one
atomic write to a pipe."""


class Rate(msgspec.Struct, frozen=True):
    """The parameters of one ``sample`` operator that reads the camera directly."""

    fps: float
    keyframes: bool = False


class DecodeLimit(msgspec.Struct, frozen=True):
    """The CPU *cores* that a worker may use, on average, for decoding more than keyframes.

    Workers with a different *phase*, from 0 to 1, use their share at different times.
    """

    cores: float
    phase: float = 0.0


class FrameDemand(msgspec.Struct, frozen=True, kw_only=True):
    """The frames that a worker publishes: those that any of *rates* picks, or all if it is None.

    With *bgr*, every frame is also published as BGR in the camera's public ring. With a *limit*,
    the worker may leave out needed frames to save CPU time.

    Attributes:
        full_frames: Whether the main stream's pixels are needed, so that no sub-stream stands in.
            A worker that only records then publishes some frames for a preview.
        analysed_fps: The frame rate that a sub-stream must reach to stand in during motion; 0 for
            the main stream's rate.
        idle: None during motion. While nothing moves, a mask of the pixels in which a change counts
            as new motion: ``np.packbits`` of an array of :data:`WATCHED_SHAPE`.
        needs_detections: Whether a rate picks among the frames with the camera's own detections.
    """

    rates: tuple[Rate, ...] | None = None
    bgr: bool = False
    limit: DecodeLimit | None = None
    full_frames: bool = False
    analysed_fps: float = 0.0
    idle: bytes | None = None
    needs_detections: bool = False

    def next_due_ns(self, capture_ns: int, frame_rate: float) -> int:
        """Returns from when a frame of a live camera is needed again after one at *capture_ns*.
        *frame_rate* is the camera's, or 0."""
        due_times_ns = (next_due_ns(capture_ns, rate.fps, frame_rate) for rate in self.rates or ())
        return min(due_times_ns, default=capture_ns)


class DetailRequest(NamedTuple):
    """Asks for the main stream's pixels of the frame *sequence*. The scene has not changed for
    *still_ns* before it, so a keyframe of that time will do."""

    sequence: int
    still_ns: int = 0


class FrameTag(NamedTuple):
    """Follows the pixels of a frame in a private ring. The fields are those of FrameInfo.

    *epoch* is the ring's, but keeps increasing if the ring is lost and created again. *shed* counts
    the worker's frames so far that were needed, but not decoded for lack of CPU time.
    *delay_ns*, *has_detail* and *has_assumed_rate* are as in DecodedFrame. *full_width* and
    *full_height* are the main stream's if the pixels are a sub-stream's, and otherwise 0. *cuts*
    counts the jumps of several seconds that were removed from a file's timestamps so far.
    """

    sequence: int
    keyframe_interval_ns: int
    origin_ns: int
    epoch: int = 0
    shed: int = 0
    delay_ns: int = 0
    full_width: int = 0
    full_height: int = 0
    has_detail: bool = False
    has_assumed_rate: bool = False
    cuts: int = 0

    def write(self, slot: NDArray[np.uint8], offset: int) -> None:
        _TAG.pack_into(slot.data, offset, *self)

    @classmethod
    def read(cls, data: NDArray[np.uint8]) -> FrameTag:
        """Returns the tag at the end of a frame's *data*."""
        return cls(*_TAG.unpack_from(data.data, len(data) - TAG_BYTES))


def private_ring(ring: str) -> str:
    """Returns the name of the private ring that belongs to the public ring *ring*."""
    return f"{ring}.node"


def detail_ring(ring: str) -> str:
    """Returns the name of the ring in which the worker of *ring* answers detail requests."""
    return f"{ring}.detail"


@lru_cache(maxsize=1)
def watched_pixels(idle: bytes) -> NDArray[np.bool_]:
    """Returns the mask of a demand's *idle* at the size of a thumbnail. Do not write to it."""
    rows, columns = WATCHED_SHAPE
    mask = np.unpackbits(np.frombuffer(idle, np.uint8), count=rows * columns).reshape(rows, columns)
    return np.asarray(mask.repeat(2, axis=0).repeat(2, axis=1), np.bool_)


def ring_slots(preferred: int, minimum: int, slot_bytes: int, pixels: int) -> int:
    """Returns the number of slots of a private ring whose frames have *pixels* pixels.

    That is *preferred*, reduced as far as *minimum* if the slots would take too much memory. The
    node copies the frames that it must hold beyond the ring's capacity.
    """
    usual_ring_bytes = _USUAL_SLOTS * pixels * 3 // 2  # I420 has 1.5 bytes per pixel
    padded_ring_bytes = usual_ring_bytes * (100 + _ROW_PADDING_PERCENT) // 100
    budget_bytes = max(_RING_BYTES, padded_ring_bytes)
    if buffer_bytes() < _RING_BYTES:
        budget_bytes = buffer_bytes()

    affordable_slots = max(minimum, budget_bytes // slot_bytes)
    return max(_MIN_SLOTS, min(preferred, affordable_slots))


class FramePicker:
    """Applies a :class:`FrameDemand` to the frames of one camera. Pure."""

    def __init__(self) -> None:
        self._demand = FrameDemand()
        self._samplers: dict[Rate, RateSampler] = {}

    def follow(self, demand: FrameDemand) -> None:
        """Switches to *demand*. Rates that remain keep their state, as their operators do."""
        if demand is self._demand:
            return

        self._demand = demand
        previous_samplers = self._samplers
        self._samplers = {
            rate: previous_samplers.get(rate) or RateSampler(rate.fps, keyframes=rate.keyframes)
            for rate in demand.rates or ()
        }

    def due(
        self, time_ns: int, incarnation: int, frame_rate: float, interval_ns: int
    ) -> list[RateSampler]:
        """Returns the samplers for which a frame is due; see :meth:`RateSampler.is_due`."""
        return [
            sampler
            for sampler in self._samplers.values()
            if sampler.is_due(time_ns, incarnation, frame_rate, interval_ns)
        ]

    def needs_keyframes_only(self, interval_ns: int) -> bool:
        """Returns whether keyframes that are *interval_ns* apart satisfy the whole demand."""
        rates = self._demand.rates
        if rates is None or self._demand.bgr:
            return False
        return all(rate.keyframes and keyframes_suffice(interval_ns, rate.fps) for rate in rates)
