"""Shares a node's request rate, memory and connections among its clients. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from edgesdk.cluster.transport.limits import RateLimiter
from edgesdk.core.limits import memory_bytes
from edgesdk.integrations.clients.protocol import Refusal, Status

MAX_CONNECTIONS = 256
_MEMORY_BYTES = min(256 << 20, memory_bytes() // 8)
_RESIZED_BYTES = 1 << 20  # a request also holds its image at the model's input size


class ClientQuota:
    """Admits up to *rate* requests per second from each client. Not thread-safe.

    A client may hold as much memory as remains free for the others.
    """

    def __init__(self, rate: int, now_ns: int) -> None:
        self._rate = rate
        total = rate * MAX_CONNECTIONS
        self._limiter = RateLimiter(rate=rate, burst=rate, total=total, now_ns=now_ns)
        self._held_bytes: Counter[str] = Counter()
        self._free_bytes = _MEMORY_BYTES

    def admit(self, client: str, image_bytes: int, now_ns: int) -> None:
        """Reserves memory for a request until :meth:`release`. Raises Refusal."""
        if not self._limiter.take(client, now_ns):
            raise Refusal(
                Status.LIMITED,
                f"more than {self._rate} requests per second; send fewer, or raise [cluster] "
                "client_rate on the nodes",
            )
        size = image_bytes + _RESIZED_BYTES
        if self._held_bytes[client] + size > self._free_bytes - size:
            raise Refusal(Status.BUSY, "too many images are waiting on this node")
        self._held_bytes[client] += size
        self._free_bytes -= size

    def release(self, client: str, image_bytes: int) -> None:
        self._held_bytes[client] -= image_bytes + _RESIZED_BYTES
        self._free_bytes += image_bytes + _RESIZED_BYTES


def connection_to_evict(clients: Sequence[str]) -> int | None:
    """Returns which connection must end, if there are too many: the newest of the client with the
    most. *clients* names the client of each connection, oldest first."""
    if len(clients) <= MAX_CONNECTIONS:
        return None
    counts = Counter(clients)
    return max(range(len(clients)), key=lambda index: (counts[clients[index]], index))
