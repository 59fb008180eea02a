"""Holds the packets of a stream whose frames are decoded only on request."""

from __future__ import annotations

import heapq
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from av import Packet

__all__ = ["Backlog", "HeldPacket"]

# These bound the memory, and the time to catch up, if a keyframe does not come.
_MAX_PACKETS, _MAX_BYTES = 600, 16 << 20


@dataclass(slots=True, eq=False)
class HeldPacket:
    """An undecoded packet. *lost*: data was lost before it. *place*: its place in a recording."""

    packet: Packet[Any]
    pts: int | None
    key: bool
    lost: bool
    place: Any


class Backlog:
    """Puts packets into display order, and keeps those needed to decode the frames still to come.

    *depth* is the number of frames by which the stream is reordered; if it is not 0, every packet
    needs a timestamp. The first packet must be a keyframe.
    """

    def __init__(self, depth: int) -> None:
        self.depth = depth
        self._packets_held: list[HeldPacket] = []
        self._waiting: list[tuple[int, int, HeldPacket]] = []
        self._added = self._bytes = 0

    @property
    def is_full(self) -> bool:
        return len(self._packets_held) >= _MAX_PACKETS or self._bytes >= _MAX_BYTES

    @property
    def upcoming(self) -> HeldPacket | None:
        """The first packet in display order that :meth:`add` has not returned yet."""
        return self._waiting[0][2] if self._waiting else None

    def keep(self, held_packet: HeldPacket) -> None:
        """Adds a packet whose frame is decoded anyway, because later frames may refer to it."""
        self._packets_held.append(held_packet)
        self._bytes += held_packet.packet.size

    def add(self, held_packet: HeldPacket) -> HeldPacket | None:
        """Adds a packet in decoding order. Returns the one that is displayed next, if known."""
        self.keep(held_packet)
        displayed = self.reorder(held_packet)
        if displayed is not None and displayed.key and displayed in self._packets_held:
            del self._packets_held[: self._packets_held.index(displayed)]
            self._bytes = sum(entry.packet.size for entry in self._packets_held)
        return displayed

    def reorder(self, held_packet: HeldPacket) -> HeldPacket | None:
        """Like :meth:`add`, for a packet that will never be decoded."""
        if not self.depth:
            return held_packet
        self._added += 1
        heapq.heappush(self._waiting, (held_packet.pts or 0, self._added, held_packet))
        return heapq.heappop(self._waiting)[2] if len(self._waiting) > self.depth else None

    def waiting(self) -> list[HeldPacket]:
        """Returns the packets that are still to be displayed, in that order."""
        return [held_packet for _, _, held_packet in sorted(self._waiting)]

    def packets(self) -> list[HeldPacket]:
        """Returns the packets since the last displayed keyframe, in decoding order.

        The leading frames of an open GOP are left out: they refer to the GOP before.
        """
        first = self._packets_held[0].pts or 0 if self._packets_held else 0
        return [
            entry for entry in self._packets_held if not self.depth or (entry.pts or 0) >= first
        ]
