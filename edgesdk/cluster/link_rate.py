"""Finds the rate of this node's link to its peers, from the interface and from TCP."""

from __future__ import annotations

import socket
import struct
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from edgesdk.cluster.interfaces import interface_bps

# Fields of Linux's struct tcp_info: the flags, the bytes acknowledged and the delivery rate.
_TCP_INFO = struct.Struct("=7x B 112x Q 32x Q")
_APP_LIMITED = 1
_MEMORY_NS = 10_000_000_000
_MIN_SAMPLE_BYTES = 64 << 10  # less says more about the round-trip time than about the rate
_MIN_BPS = 1e5


class RateSample(NamedTuple):
    """A delivery rate. Unless the connection *was_full*, the link may be faster."""

    at_ns: int
    bps: float
    was_full: bool


def estimate_bps(samples: Iterable[RateSample], interface: float | None, assumed: float) -> float:
    """Returns the link's rate in bits per second, from the recent *samples*.

    The fastest sample counts, as in BBR, because a slow peer says nothing about this node's link.
    Without evidence of a limit, the rate is that of the *interface*, or else at least *assumed*.
    """
    recent = list(samples)
    fastest = max((sample.bps for sample in recent), default=0.0)
    if any(sample.was_full for sample in recent):
        return max(_MIN_BPS, min(fastest, interface or fastest))
    return interface or max(fastest, assumed)


class LinkRate:
    """Follows the rate of the connections that carry frames. Not thread-safe.

    Attributes:
        bps: The current estimate in bits per second; *assumed* until something is known.
    """

    def __init__(self, assumed: float) -> None:
        self.bps = self._assumed = assumed
        self._samples: deque[RateSample] = deque()
        self._acknowledged: dict[socket.socket, int] = {}
        self._interfaces: dict[str, float | None] = {}  # by local address
        self._forget_ns = 0

    def update(self, sockets: Iterable[socket.socket], now_ns: int) -> float:
        """Samples *sockets*, and returns the new estimate. Call it about twice per second."""
        if now_ns >= self._forget_ns:  # an interface may renegotiate its speed
            self._interfaces, self._forget_ns = {}, now_ns + _MEMORY_NS
        before, self._acknowledged = self._acknowledged, {}
        for sock in sockets:
            with suppress(OSError):  # closed meanwhile
                self._sample(sock, before.get(sock, 0), now_ns)
        while self._samples and self._samples[0].at_ns < now_ns - _MEMORY_NS:
            self._samples.popleft()
        if self._acknowledged:
            interface = max(filter(None, self._interfaces.values()), default=None)
            self.bps = estimate_bps(self._samples, interface, self._assumed)
        return self.bps

    def _sample(self, sock: socket.socket, sampled_bytes: int, now_ns: int) -> None:
        address = sock.getsockname()[0]
        if address not in self._interfaces:
            self._interfaces[address] = interface_bps(address)
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        flags, acknowledged, rate = _TCP_INFO.unpack(info.ljust(_TCP_INFO.size, b"\0"))
        if rate and acknowledged - sampled_bytes >= _MIN_SAMPLE_BYTES:
            self._samples.append(RateSample(now_ns, 8.0 * rate, not flags & _APP_LIMITED))
            sampled_bytes = acknowledged
        self._acknowledged[sock] = sampled_bytes
