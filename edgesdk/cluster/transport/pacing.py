"""Paces a bulk transfer, so that it uses only the part of a link that live frames leave.

Like LEDBAT (RFC 6817), it takes a growing delay as the sign of a queue, long before TCP would lose
a packet. One chunk is in flight at a time, so a live frame never waits behind more than that.
A queue that no live frames share, such as that of a backup, is no reason to yield.
"""

from __future__ import annotations

import math
import socket
import struct
from collections.abc import Callable

MAX_CHUNK_BYTES = 512 << 10
_MIN_CHUNK_BYTES = 2 << 10
_GROWTH = 1.25
_PAUSE_FACTOR = 2.0  # a pause lasts this many times as long as the chunk before it was delayed
_MAX_PAUSE_S = 2.0

_MAX_DELAY_S = 0.008
# A link with a long round trip has jitter too, and is idle for that long between two chunks.
_DELAY_PER_ROUND_TRIP = 3.5
_FASTEST_DRIFT = 0.001  # seconds per second, so that a path that has become longer is accepted
# A request also waits for two CPUs, so TCP must confirm that a short delay is the network's. It
# cannot do so behind the local end of a tunnel.
_MIN_QUEUE_S = 0.002
_MAX_UNCONFIRMED_DELAY_S = 0.05
# Some chunks wait behind live frames even on a link with spare time. A longer run of delays shows
# that the link has none, or that the chunks are too large.
_MAX_DELAYED_S = 0.25
_COMPETING_CHUNK_S = 1.0  # live frames that begin meanwhile are noticed only between chunks
_COMPETING_GROWTH = 4.0

_TCP_INFO = struct.Struct("68xI76xI")  # tcpi_rtt and tcpi_min_rtt of linux/tcp.h, in microseconds


class BulkPacer:
    """Holds the size of the next chunk, and the pause before it. Pure, and not thread-safe.

    Chunks that are larger than a whole file reveal nothing, so for many small files none *grows*.
    """

    def __init__(self, *, grows: bool = True) -> None:
        self._max_chunk_bytes = MAX_CHUNK_BYTES if grows else _MIN_CHUNK_BYTES
        self.chunk_bytes = _MIN_CHUNK_BYTES
        self.pause_s = 0.0
        self._fastest_s = math.inf
        self._delayed_s = 0.0
        self._is_competing = False

    def observe(
        self, request_s: float, queue_s: float, must_yield: Callable[[], bool] = lambda: True
    ) -> None:
        """Adapts to a chunk that took *request_s* and met a :func:`queueing_delay` of *queue_s*.

        *must_yield* returns whether live frames need the link.
        """
        if self._is_competing and must_yield():
            self._is_competing = False
            self.chunk_bytes = _MIN_CHUNK_BYTES
        elif self._is_competing:
            size = int(self.chunk_bytes * min(_COMPETING_GROWTH, _COMPETING_CHUNK_S / request_s))
            self.chunk_bytes = max(_MIN_CHUNK_BYTES, min(self._max_chunk_bytes, size))
        else:
            self._follow_delay(request_s, queue_s, must_yield)

    def _follow_delay(
        self, request_s: float, queue_s: float, must_yield: Callable[[], bool]
    ) -> None:
        self._fastest_s = min(self._fastest_s, request_s)
        delay_s = request_s - self._fastest_s
        max_delay_s = _MAX_UNCONFIRMED_DELAY_S
        if queue_s > _MIN_QUEUE_S:
            jitter_s = _DELAY_PER_ROUND_TRIP * (self._fastest_s - _MIN_QUEUE_S)
            max_delay_s = min(max_delay_s, max(_MAX_DELAY_S, jitter_s))

        self.pause_s = 0.0
        if delay_s <= max_delay_s:
            self._delayed_s = 0.0
            self.chunk_bytes = min(self._max_chunk_bytes, int(self.chunk_bytes * _GROWTH))
            return

        self._delayed_s += request_s
        if self._delayed_s < _MAX_DELAYED_S:
            return

        # Small chunks fill an idle link too, and keep it ready for the first frames of a burst.
        is_held_up = self.chunk_bytes == _MIN_CHUNK_BYTES or request_s > _MAX_UNCONFIRMED_DELAY_S
        if is_held_up and not must_yield():
            self._is_competing = True
        elif self.chunk_bytes > _MIN_CHUNK_BYTES:
            self._delayed_s = 0.0
            self.chunk_bytes = max(_MIN_CHUNK_BYTES, self.chunk_bytes // 2)
        else:
            self.pause_s = min(_MAX_PAUSE_S, _PAUSE_FACTOR * delay_s)
            self._fastest_s += request_s * _FASTEST_DRIFT


def queueing_delay(sock: socket.socket) -> float:
    """Returns by how many seconds the round-trip time of a TCP socket exceeds its minimum; 0 if the
    kernel does not report that."""
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        smoothed_us, minimum_us = _TCP_INFO.unpack(info)
    except (OSError, struct.error):
        return 0.0
    return float(max(0, smoothed_us - minimum_us) / 1e6)
