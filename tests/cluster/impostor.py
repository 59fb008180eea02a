"""A member with a good certificate and bad manners: what a stolen camera could do."""

from __future__ import annotations

import secrets
import threading
from typing import Any

from edgesdk.balance.messages import (
    ACCEPT,
    Digest,
    DigestMessage,
    Offer,
    OfferReply,
    WatchMessage,
    unpack,
)
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import IncomingGroup, Peer, Transport

__all__ = ["Impostor"]


class Impostor:
    """Says that it is idle, accepts every offer, and answers no group, or each with *junk*; a
    context manager.

    It listens on a free port of loopback. *offers* and *groups* count what it was asked and sent.
    """

    def __init__(
        self,
        credentials: Credentials,
        model: int,
        peers: list[tuple[str, int]],
        *,
        junk: bytes | None = None,
    ) -> None:
        self._junk = junk
        self.offers = self.groups = 0
        self.answers: list[OfferReply] = []
        self.changed = threading.Event()
        self._model = model
        self._peers = peers
        self._groups: list[IncomingGroup] = []
        self.transport = Transport(
            credentials,
            ("127.0.0.1", 0),
            version="0.10.0",
            received=self._received,
            joined=self._joined,
            arrived=self._arrived,
        )

    def __enter__(self) -> Impostor:
        self.transport.start()
        for host, port in self._peers:
            self.transport.reach(host, port)
        return self

    def __exit__(self, *_: object) -> None:
        self.transport.close()

    def digest(self, sequence: int = 0) -> Digest:
        """The best that anybody could be."""
        key = self._model & 0xFFFF
        return Digest(7, sequence, 0, 0, 0, 1, 0.0, 0, 0.0, 1.0, 0, 0, (key,))

    def send(self, data: bytes) -> None:
        """*data* to every peer."""
        for peer in self.transport.peers():
            self.transport.send(peer.number, data)

    def _joined(self, peer: Peer) -> None:
        self.transport.send(peer.number, WatchMessage().pack())
        self.transport.send(peer.number, DigestMessage(self.digest()).pack())

    def _received(self, peer: Peer, data: bytes) -> None:
        message: Any = unpack(data)
        if isinstance(message, Offer):
            self.offers += 1
            token = secrets.token_bytes(16)
            good = OfferReply(message.number, ACCEPT, 1_000_000, 100_000, token, self.digest())
            self.transport.send(peer.number, good.pack())
        elif isinstance(message, WatchMessage):
            self.transport.send(peer.number, DigestMessage(self.digest(self.offers)).pack())
        elif isinstance(message, OfferReply):
            self.answers.append(message)
            self.changed.set()

    def _arrived(self, group: IncomingGroup) -> None:
        self.groups += 1
        if self._junk is not None:
            group.reply(self._junk, self._junk)
        self._groups = [*self._groups[-8:], group]
