"""Finds out whether live frames cross the network, so that a bulk transfer must yield to them.

No node knows which links share a radio channel, so the frames of all peers count. They are asked
only while a transfer meets a queue.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection

from edgesdk.balance.messages import LIVE_TRAFFIC_KIND, VERSION
from edgesdk.support.background import loop_time

_QUESTION, _QUIET, _LIVE = (bytes((LIVE_TRAFFIC_KIND, VERSION, code)) for code in range(3))
_FRAME_MEMORY_S = 10.0  # offloading comes in bursts
_ANSWER_MEMORY_S = 5.0
_QUESTION_INTERVAL_S = 1.0


class LiveTraffic:
    """Exchanges messages through *send* with the *peers*, which are numbers. Thread-safe.

    *serves_clients* returns whether C clients are sending frames to this node.
    """

    def __init__(
        self,
        peers: Collection[int],
        send: Callable[[int, bytes], object],
        serves_clients: Callable[[], bool],
    ) -> None:
        self._peers = peers
        self._send = send
        self._serves_clients = serves_clients
        self._own_until_s = -math.inf
        self._others_until_s = -math.inf
        self._quiet_until_s: dict[int, float] = {}  # by peer
        self._next_question_s = -math.inf

    def note_group(self) -> None:
        """Records that this node is sending or receiving a frame group."""
        self._own_until_s = loop_time() + _FRAME_MEMORY_S

    def receive(self, peer: int, data: bytes) -> None:
        if data.startswith(_QUESTION):
            self._send(peer, _LIVE if self._has_own_frames() else _QUIET)
        elif data.startswith(_QUIET):
            self._quiet_until_s[peer] = loop_time() + _ANSWER_MEMORY_S
        elif data.startswith(_LIVE):
            self._others_until_s = loop_time() + _ANSWER_MEMORY_S

    def needs_link(self) -> bool:
        """Returns what is known so far, and asks the peers for later calls. Never blocks."""
        now_s = loop_time()
        if now_s < self._others_until_s or self._has_own_frames():
            return True

        peers = list(self._peers)
        if now_s >= self._next_question_s:
            self._next_question_s = now_s + _QUESTION_INTERVAL_S
            for peer in peers:
                self._send(peer, _QUESTION)

        # Both ends report a group, so it takes two silent peers to hide one.
        unknown = [peer for peer in peers if now_s >= self._quiet_until_s.get(peer, -math.inf)]
        return len(unknown) > 1

    def _has_own_frames(self) -> bool:
        return loop_time() < self._own_until_s or self._serves_clients()
