"""Asks many peers at once, without waiting for those that have died but have not timed out yet."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Sequence
from queue import Empty, SimpleQueue
from typing import Any

from edgesdk.cluster.transport.peer_state import Peer
from edgesdk.errors import EdgeError, PeerError
from edgesdk.support.node_requests import Replies, Reply, fan_out

_LULL_S = 0.25  # without any answer, after which the remaining peers are pinged
_PONG_S = 0.7
_SLOW_PONG_S = 5.0
_SLOW_MEMORY_S = 600.0


class SitePoll:
    """Tells a busy peer from a dead one by whether it answers a ping. Thread-safe.

    *ping* pings a peer by its number, and returns the seconds since the first such ping that it has
    left unanswered.
    """

    def __init__(self, ping: Callable[[int], float]) -> None:
        self._ping = ping
        self._slow_until_s: dict[str, float] = {}  # of peers that were given up, and then answered

    def ask(self, call: Callable[[str], Reply], peers: Sequence[Peer]) -> Replies[str, Reply]:
        """Runs *call* for the name of each peer."""
        waiting = {peer.node_id: peer for peer in peers}
        arrivals: SimpleQueue[tuple[str, Any]] = SimpleQueue()

        def ask_one(node: str) -> None:
            try:
                answer = call(node)
            except Exception as error:
                arrivals.put((node, error))
                return
            if node not in waiting:
                self._slow_until_s[node] = time.monotonic() + _SLOW_MEMORY_S
            arrivals.put((node, answer))

        no_response = PeerError("it does not respond", cause="silent")
        outcomes: dict[str, Any] = dict.fromkeys(waiting, no_response)
        threading.Thread(target=fan_out, args=(ask_one, list(waiting)), daemon=True).start()
        while waiting:
            try:
                node, outcome = arrivals.get(timeout=_LULL_S)
            except Empty:
                for peer in filter(self._seems_dead, list(waiting.values())):
                    del waiting[peer.node_id]
                continue
            outcomes[node] = outcome
            waiting.pop(node, None)

        replies = Replies[str, Reply]()
        for node, outcome in outcomes.items():
            if isinstance(outcome, EdgeError):
                replies.errors[node] = outcome
            elif isinstance(outcome, Exception):
                raise outcome
            else:
                replies.answers[node] = outcome
        return replies

    def _seems_dead(self, peer: Peer) -> bool:
        is_slow = time.monotonic() < self._slow_until_s.get(peer.node_id, -math.inf)
        return self._ping(peer.number) > (_SLOW_PONG_S if is_slow else _PONG_S)
