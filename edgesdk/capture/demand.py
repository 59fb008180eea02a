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

from edgesdk.core.sampling import RateSampler, keyframes_suffice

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

_TAG = struct.Struct("<QqqQQqII?")
TAG_BYTES = _TAG.size
# Six 1080p frames in I420: three such rings fit into a container's default 64 MB of /dev/shm.
_RING_BYTES = 19_000_000
_USUAL_SLOTS, _MIN_SLOTS = 6, 3
THUMBNAIL_SIZE = 160, 90  # in which a worker looks for changes, whatever the aspect ratio
# Half of that, so that a demand fits into one atomic write to a pipe.
WATCHED_SHAPE = THUMBNAIL_SIZE[1] // 2, THUMBNAIL_SIZE[0] // 2


class Rate(msgspec.Struct, frozen=True):
    """The parameters of one ``sample`` operator that reads the camera directly."""

    fps: float
    keyframes: bool = False


class DecodeLimit(msgspec.Struct, frozen=True):
    """The *cores* that a worker may use for decoding more than keyframes. Workers that differ in
    *phase*, from 0 to 1, use theirs at different times."""

    cores: float
    phase: float = 0.0


class FrameDemand(msgspec.Struct, frozen=True, kw_only=True):
    """The frames that a worker publishes: those that any of *rates* picks, or all if it is None.

    With *bgr*, every frame is also published as BGR in the camera's public ring. A *limit* leaves
    out frames although they are needed.

    Attributes:
        full_frames: A sub-stream must not stand in for the main stream.
        analysed_fps: The rate that a sub-stream needs to stand in during motion; 0 for all frames.
        idle: Set while nothing moves: ``np.packbits`` of a mask of :data:`WATCHED_SHAPE` that marks
            where a change ends that.
    """

    rates: tuple[Rate, ...] | None = None
    bgr: bool = False
    limit: DecodeLimit | None = None
    full_frames: bool = False
    analysed_fps: float = 0.0
    idle: bytes | None = None


class DetailRequest(NamedTuple):
    """Asks for the main stream's pixels of the frame *sequence*. The scene has not changed for
    *still_ns* before it, so a keyframe of that time will do."""

    sequence: int
    still_ns: int = 0


class FrameTag(NamedTuple):
    """Follows the pixels of a frame in a private ring. The fields are those of FrameInfo.

    *epoch* is the ring's, but keeps increasing if the ring is lost and created again. *shed* counts
    the worker's frames so far that were needed, but not decoded for lack of CPU time.
    *delay_ns* and *has_detail* are as in DecodedFrame. *full_width* and *full_height* are the main
    stream's if the pixels are a sub-stream's, and otherwise 0.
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
    """Returns the slots of a private ring: *preferred*, or fewer for large frames, but *minimum*.

    The node copies the frames that it must hold beyond the ring's capacity.
    """
    budget = max(_RING_BYTES, _USUAL_SLOTS * pixels * 3 // 2 * 21 // 20)  # 5 % for row padding
    return max(_MIN_SLOTS, min(preferred, max(minimum, budget // slot_bytes)))


class FramePicker:
    """Applies a :class:`FrameDemand` to the frames of one camera. Pure."""

    def __init__(self) -> None:
        self._demand = FrameDemand()
        self._samplers: dict[Rate, RateSampler] = {}

    def follow(self, demand: FrameDemand) -> None:
        """Switches to *demand*. Rates that remain keep their state, as their operators do."""
        if demand is not self._demand:
            self._demand, previous_samplers = demand, self._samplers
            self._samplers = {
                rate: previous_samplers.get(rate) or RateSampler(rate.fps, keyframes=rate.keyframes)
                for rate in demand.rates or ()
            }

    def due(
        self, time_ns: int, incarnation: int, frame_rate: float, interval_ns: int
    ) -> list[RateSampler]:
        """Returns the samplers that want a frame; see :meth:`RateSampler.wants`."""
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
