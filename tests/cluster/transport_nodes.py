"""Transports that remember what they were told, and calls that can be waited for."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from typing import Any

from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import (
    CallFailure,
    GroupCall,
    IncomingGroup,
    Peer,
    Reply,
    Transport,
)
from edgesdk.cluster.transport.group_format import EncodedImage, GroupHeader
from tests.waiting import PATIENCE

SECOND = 1_000_000_000


class Recorder:
    """A transport, and everything that its callbacks were told."""

    def __init__(
        self,
        credentials: Credentials,
        listen: tuple[str, int] = ("127.0.0.1", 0),
        **options: Any,
    ) -> None:
        self.said: list[tuple[str, bytes]] = []
        self.joined: list[Peer] = []
        self.left: list[tuple[str, str]] = []
        self.late: list[int] = []
        self.groups: list[IncomingGroup] = []
        self.changed = threading.Condition()
        told: dict[str, Any] = {
            "version": "0.10.0",
            "received": lambda peer, data: self._note(self.said, (peer.node_id, data)),
            "joined": lambda peer: self._note(self.joined, peer),
            "on_left": lambda peer, reason: self._note(self.left, (peer.node_id, reason)),
            "arrived": lambda group: self._note(self.groups, group),
            "timer": lambda now, late: self._note(self.late, late),
        }
        self.transport = Transport(credentials, listen, site="hall", **(told | options))
        self.transport.start()

    @property
    def address(self) -> tuple[str, int]:
        return self.transport.address

    @property
    def node_id(self) -> str:
        return self.transport.credentials.node_id

    def _note(self, where: list[Any], what: Any) -> None:
        with self.changed:
            where.append(what)
            self.changed.notify_all()

    def wait(self, condition: Callable[[], Any]) -> Any:
        """What *condition* gives once it is true."""
        deadline = time.monotonic() + PATIENCE
        with self.changed:
            while not (found := condition()):
                left = deadline - time.monotonic()
                if left <= 0:
                    raise AssertionError(
                        f"not within {PATIENCE:g} s; joined {self.joined}, left {self.left}, "
                        f"{self.transport.failures()}, {self.transport.counters()}"
                    )
                self.changed.wait(min(left, 0.02))
        return found

    def names(self) -> set[str]:
        return {peer.node_id for peer in self.transport.peers()}


class Call:
    """A frame group sent, which has *seconds*, and its outcomes: there must be one."""

    def __init__(
        self,
        transport: Transport,
        to: Any,
        payload: bytes = b"echo",
        *,
        seconds: float = 60.0,
        token: bytes = b"",
        number: int = 1,
    ) -> None:
        self.outcomes: list[Reply | CallFailure] = []
        self._ended = threading.Event()
        header = GroupHeader(
            number, 5, 0, "raw", (EncodedImage(1, 1, 0, len(payload)),), b"reading"
        )
        self.call: GroupCall = transport.deliver(
            to,
            token or os.urandom(16),
            header,
            [payload],
            time_left_ns=int(seconds * SECOND),
            done=self._done,
        )

    def _done(self, outcome: Reply | CallFailure) -> None:
        self.outcomes.append(outcome)
        self._ended.set()

    def result(self) -> Reply | CallFailure:
        assert self._ended.wait(PATIENCE), "the call did not end"
        return self.outcomes[0]

    def reply(self) -> Reply:
        found = self.result()
        assert isinstance(found, Reply), found
        return found

    def failure(self) -> CallFailure:
        found = self.result()
        assert isinstance(found, CallFailure), found
        return found
