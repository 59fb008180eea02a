"""What a node spends beside its accelerator: CPU time per frame, and connections to its peers."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable
from typing import Any

from edgesdk.sim.events import EventQueue


class SimulatedHost:
    """One core that does the agent's work in order of arrival.

    If inference runs on the same core, *steal* is called with the duration of each piece of work.
    """

    def __init__(self, engine: EventQueue, steal: Callable[[int], None] | None = None) -> None:
        self._engine = engine
        self._steal = steal
        self._free_ns = 0

    def run(self, takes_ns: int, on_done: Callable[..., None], *arguments: Any) -> None:
        """Calls *on_done* once the work is done; at once if it takes no time."""
        if not takes_ns:
            on_done(*arguments)
            return
        self._free_ns = max(self._free_ns, self._engine.now) + takes_ns
        self._engine.call_at(self._free_ns, on_done, *arguments)
        if self._steal is not None:
            self._steal(takes_ns)


class CallSlots:
    """Lets *limit* calls be in flight to each peer. The others wait for an answer to free one."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._in_flight: dict[int, int] = defaultdict(int)
        self._waiting: dict[int, deque[Callable[[], bool]]] = defaultdict(deque)

    def start(self, peer: int, send: Callable[[], bool]) -> None:
        """Calls *send* when a slot is free. It returns False if its call was cancelled."""
        self._waiting[peer].append(send)
        self._send_waiting(peer)

    def release(self, peer: int) -> None:
        self._in_flight[peer] = max(0, self._in_flight[peer] - 1)
        self._send_waiting(peer)

    def reset(self, peer: int) -> None:
        """Frees the slots of a peer that is gone."""
        self._in_flight.pop(peer, None)

    def _send_waiting(self, peer: int) -> None:
        waiting = self._waiting[peer]
        while waiting and self._in_flight[peer] < self._limit:
            send = waiting.popleft()
            if send():
                self._in_flight[peer] += 1
