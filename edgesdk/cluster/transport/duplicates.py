"""Detects two machines that use one bundle, such as a node and the clone of its SD card.

A peer that connects with a new incarnation has usually restarted. If the connection of its previous
incarnation still answers pings, both are running. That connection is then kept on standby, so that
its machine does not redial and displace the other one again and again.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from edgesdk.cluster.transport.connection import PING, PONG, Address, MessageLink
from edgesdk.support.time_units import SECOND

_PING_NS = 3 * SECOND
_SILENCE_NS = 20 * SECOND
_MAX_STANDBY = 64


class Duplicate(NamedTuple):
    """A second machine at *address* that runs as the member *node_id*."""

    node_id: str
    number: int
    address: Address


@dataclass(slots=True)
class _Standby:
    duplicate: Duplicate
    incarnation: int
    last_received_ns: int
    pinged_ns: int = 0
    answered: bool = False


class DuplicateWatch:
    """Holds the standby connections. Only :meth:`running` may be called outside the event loop."""

    def __init__(self) -> None:
        self._standby: dict[MessageLink, _Standby] = {}
        # Another machine with this node's own identity, and when it was last met.
        self._own: tuple[Duplicate, int] | None = None

    def running(self, now_ns: int) -> list[Duplicate]:
        """Returns the duplicates of this node and of its peers that are running."""
        duplicates = [
            standby.duplicate for standby in list(self._standby.values()) if standby.answered
        ]
        own = self._own
        if own is not None:
            duplicate, met_ns = own
            if now_ns - met_ns < _SILENCE_NS:
                duplicates.append(duplicate)
        return list(dict.fromkeys(duplicates))

    def met_own(self, duplicate: Duplicate, now_ns: int) -> None:
        """Notes a handshake with another process that has this node's identity."""
        self._own = duplicate, now_ns

    def hold(self, link: MessageLink, address: Address, now_ns: int) -> None:
        """Puts *link*, whose node listens at *address*, on standby."""
        subject = link.connection.subject
        hello = link.connection.hello
        duplicate = Duplicate(subject.node_id, subject.number, address)
        self._standby[link] = _Standby(duplicate, hello.incarnation, now_ns, pinged_ns=now_ns)
        link.write(bytes([PING]))

    def holds(self, number: int, incarnation: int) -> bool:
        """Returns whether that process of member *number* is on standby."""
        standbys = self._standby.values()
        return any(
            (standby.duplicate.number, standby.incarnation) == (number, incarnation)
            for standby in standbys
        )

    def take(self, link: MessageLink, message: bytes, now_ns: int) -> Duplicate | None:
        """Handles a message on an ignored link. Returns the duplicate that it proves, if any."""
        standby = self._standby.get(link)
        if standby is None:
            return None
        if message[0] == PING:
            link.write(bytes([PONG]))
        if message[0] != PONG:
            return None  # a process that has exited may have sent it
        standby.last_received_ns = now_ns
        standby.answered = True
        return standby.duplicate

    def poll(self, now_ns: int) -> list[MessageLink]:
        """Pings the standby links, and returns those to close."""
        for link, standby in self._standby.items():
            if now_ns - standby.pinged_ns > _PING_NS:
                standby.pinged_ns = now_ns
                link.write(bytes([PING]))
        excess_links = list(self._standby)[:-_MAX_STANDBY]
        silent_links = (
            link
            for link, standby in self._standby.items()
            if now_ns - standby.last_received_ns > _SILENCE_NS
        )
        return list({*excess_links, *silent_links})

    def links_of(self, number: int) -> list[MessageLink]:
        return [
            link for link, standby in self._standby.items() if standby.duplicate.number == number
        ]

    def forget(self, link: MessageLink) -> None:
        self._standby.pop(link, None)
