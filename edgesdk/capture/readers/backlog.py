"""Holds the packets of a stream whose frames are decoded only on request."""

from __future__ import annotations

import heapq
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from edgesdk.core.limits import buffer_bytes

if TYPE_CHECKING:
    from av import Packet

__all__ = ["Backlog", "DisplayOrder", "HeldPacket"]

T = TypeVar("T")

# These bound the memory, and the time to catch up, if a keyframe does not come.
MAX_PACKETS = 600
MAX_BYTES = buffer_bytes() // 2


@dataclass(slots=True, eq=False)
class HeldPacket:
    """An undecoded packet. *place* is its ``FramePlace`` in a recording, or None."""

    packet: Packet[Any]
    pts: int | None
    is_key: bool
    follows_loss: bool
    place: Any


class DisplayOrder(Generic[T]):
    """Puts frames from decoding order into display order, by holding *depth* of them back."""

    def __init__(self, depth: int) -> None:
        self.depth = depth
        self._heap: list[tuple[int, int, T]] = []  # by timestamp and then by arrival
        self._arrival_number = 0

    def add(self, frame: T, pts: int | None) -> T | None:
        """Adds a *frame*. Returns the one that is displayed next, if known."""
        if not self.depth:
            return frame

        self._arrival_number += 1
        heapq.heappush(self._heap, (pts or 0, self._arrival_number, frame))
        if len(self._heap) <= self.depth:
            return None
        _, _, next_frame = heapq.heappop(self._heap)
        return next_frame

    def waiting(self) -> list[T]:
        """Returns the frames that are still to be displayed, in that order."""
        return [frame for _, _, frame in sorted(self._heap)]


class Backlog:
    """Puts packets into display order, and keeps those needed to decode the frames still to come.

    *depth* is the number of frames by which the stream is reordered; if it is not 0, every packet
    needs a timestamp. The first packet must be a keyframe.
    """

    def __init__(self, depth: int) -> None:
        self.depth = depth
        self._packets: list[HeldPacket] = []  # in decoding order
        self._bytes = 0
        self._order: DisplayOrder[HeldPacket] = DisplayOrder(depth)

    @property
    def is_full(self) -> bool:
        return len(self._packets) >= MAX_PACKETS or self._bytes >= MAX_BYTES

    @property
    def next_displayed(self) -> HeldPacket | None:
        """The first packet in display order that :meth:`add` has not returned yet."""
        return next(iter(self._order.waiting()), None)

    def keep(self, held_packet: HeldPacket) -> None:
        """Adds a packet whose frame is decoded anyway, because later frames may refer to it."""
        self._packets.append(held_packet)
        self._bytes += held_packet.packet.size

    def add(self, held_packet: HeldPacket) -> HeldPacket | None:
        """Adds a packet in decoding order. Returns the one that is displayed next, if known."""
        self.keep(held_packet)
        next_packet = self.reorder(held_packet)
        if next_packet is not None and next_packet.is_key and next_packet in self._packets:
            # No frame that is still to be displayed needs the packets before this keyframe.
            del self._packets[: self._packets.index(next_packet)]
            self._bytes = sum(entry.packet.size for entry in self._packets)
        return next_packet

    def reorder(self, held_packet: HeldPacket) -> HeldPacket | None:
        """Like :meth:`add`, but does not keep the packet for decoding."""
        return self._order.add(held_packet, held_packet.pts)

    def undisplayed_packets(self) -> list[HeldPacket]:
        """Returns the packets that are still to be displayed, in that order."""
        return self._order.waiting()

    def packets(self) -> list[HeldPacket]:
        """Returns the packets since the last displayed keyframe, in decoding order.

        The leading frames of an open GOP are left out: they refer to the GOP before.
        """
        if not self.depth or not self._packets:
            return list(self._packets)
        keyframe_pts = self._packets[0].pts or 0
        return [entry for entry in self._packets if (entry.pts or 0) >= keyframe_pts]
