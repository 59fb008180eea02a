"""Call connections on which any thread writes without blocking, while one thread reads."""

from __future__ import annotations

import fcntl
import os
import select
import socket
import ssl
import struct
import termios
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence

from edgesdk.cluster.transport.connection import RECORD_BYTES, SecureConnection

# The kernel would accept megabytes for a slow link, which could then no longer be cancelled.
_KERNEL_UNSENT_BYTES = 128 << 10
_TCP_NOTSENT_LOWAT = 25  # conda-forge's Python lacks the constant
_QUEUE_LENGTH = struct.Struct("i")  # the result of SIOCOUTQ, which equals TIOCOUTQ; see tcp(7)
_WOULD_BLOCK = (ssl.SSLWantReadError, ssl.SSLWantWriteError)


class CallStream:
    """Carries frames in both directions over *connection*. Thread-safe, and never blocks.

    A write error aborts the connection, so that its reader finds it ended.

    Attributes:
        unsent_bytes: The bytes that the socket has not accepted yet.
        written_bytes: All bytes that were passed to :meth:`write`.
    """

    def __init__(self, connection: SecureConnection) -> None:
        self.connection = connection
        self.sock = connection.sock
        self.sock.setblocking(False)
        self.sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, _KERNEL_UNSENT_BYTES)
        self.unsent_bytes = 0
        self.written_bytes = 0
        self._unsent: deque[memoryview] = deque()
        self._is_open = True
        self._lock = threading.Lock()  # OpenSSL allows one thread at a time

    def write(self, pieces: Sequence[bytes]) -> bool:
        """Sends *pieces*, without another thread's in between.

        Returns False if :meth:`flush` must be called when the socket is writable.
        """
        with self._lock:
            if self._is_open:
                for piece in pieces:
                    self._unsent.append(memoryview(piece))
                    self.unsent_bytes += len(piece)
                    self.written_bytes += len(piece)
            return self._push()

    def flush(self) -> bool:
        """Sends buffered data, and returns whether all of it was sent."""
        with self._lock:
            return self._push()

    def acknowledged_bytes(self) -> int:
        """Returns about how many of the written bytes the peer's kernel has acknowledged."""
        with self._lock:
            try:
                packed = fcntl.ioctl(self.sock, termios.TIOCOUTQ, bytes(_QUEUE_LENGTH.size))
            except (OSError, ValueError):  # it is closed, or a sandbox lacks the request
                return self.written_bytes
            queued_bytes: int = _QUEUE_LENGTH.unpack(packed)[0]
            return self.written_bytes - self.unsent_bytes - queued_bytes

    def receive(self, buffer: memoryview) -> int:
        """Reads at most one TLS record into *buffer*, and returns its length: 0 if none is there.

        Raises OSError if the connection has ended.
        """
        with self._lock:
            try:
                count = self.sock.recv_into(buffer)
            except _WOULD_BLOCK:
                return 0
        if not count:
            raise ConnectionResetError("the peer closed the connection")
        return count

    def close(self) -> None:
        with self._lock:
            self._is_open = False
            self._discard_unsent()
            self.connection.close()

    def _discard_unsent(self) -> None:
        self._unsent.clear()
        self.unsent_bytes = 0

    def _push(self) -> bool:
        while self._unsent:
            try:
                count = self.sock.send(self._unsent[0])
            except _WOULD_BLOCK:
                return False
            except OSError:
                self.connection.abort()
                self._discard_unsent()
                break
            self.unsent_bytes -= count
            if count == len(self._unsent[0]):
                self._unsent.popleft()
            else:
                self._unsent[0] = self._unsent[0][count:]
        return True


class ServedStream(CallStream):
    """A call stream whose reader has a thread of its own, which also flushes it.

    *run_timers* is called on that thread before it waits, and returns when to call it again. All
    times are ``time.monotonic()`` values. Reads raise OSError, including TimeoutError.
    """

    def __init__(self, connection: SecureConnection, run_timers: Callable[[], float]) -> None:
        super().__init__(connection)
        self._run_timers = run_timers
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._poll = select.poll()
        self._poll.register(self._wake, select.POLLIN)

    def write(self, pieces: Sequence[bytes]) -> bool:
        is_sent = super().write(pieces)
        if not is_sent:
            with self._lock:
                if self._wake >= 0:
                    os.eventfd_write(self._wake, 1)
        return is_sent

    def read(self, count: int, deadline: float) -> bytes:
        """Reads exactly *count* bytes, allocating memory only as they arrive."""
        data = bytearray()
        while len(data) < count:
            piece = bytearray(min(count - len(data), RECORD_BYTES))
            self.read_into(memoryview(piece), deadline)
            data += piece
        return bytes(data)

    def read_into(self, buffer: memoryview, deadline: float) -> None:
        filled = 0
        while filled < len(buffer):
            count = self.receive(buffer[filled:])
            if not count:
                self._wait(select.POLLIN, deadline)
            filled += count
        self.connection.used = time.monotonic()

    def discard(self, count: int, deadline: float) -> None:
        while count:
            count -= len(self.read(min(count, RECORD_BYTES), deadline))

    def drain(self, deadline: float) -> None:
        """Waits until everything that was written has been sent."""
        while not self.flush():
            self._wait(0, deadline)

    def close_gently(self) -> None:
        """Closes the connection after giving the peer a moment to read the last data."""
        with self._lock:
            self._is_open = False
            self._discard_unsent()
        self.connection.close_gently()

    def close(self) -> None:
        super().close()
        with self._lock:
            os.close(self._wake)
            self._wake = -1

    def _wait(self, events: int, deadline: float) -> None:
        until = min(deadline, self._run_timers())
        now = time.monotonic()
        if now >= deadline:
            raise TimeoutError("the deadline has passed")
        self._poll.register(self.sock, events | (select.POLLOUT if self.unsent_bytes else 0))
        for descriptor, _ in self._poll.poll(max(0.0, until - now) * 1000):
            if descriptor == self._wake:
                os.eventfd_read(self._wake)
        if self.unsent_bytes:
            self.flush()
