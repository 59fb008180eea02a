"""The selector of the transport's thread, and the queue through which other threads reach it."""

from __future__ import annotations

import selectors
import socket
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any


class SocketLoop:
    """Waits for sockets. Only :meth:`post` and :meth:`wake` may be called from other threads."""

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()
        self._wake_writer, self._wake_reader = socket.socketpair()
        for end in (self._wake_writer, self._wake_reader):
            end.setblocking(False)
        self.add(self._wake_reader, self._drain_wakeups)
        self._posted: deque[Callable[[], object]] = deque()

    def add(self, sock: socket.socket, ready: Callable[[int], object]) -> None:
        """Has *ready* called with the event mask whenever *sock* is readable."""
        self._selector.register(sock, selectors.EVENT_READ, ready)

    def watch_writes(self, sock: socket.socket, enabled: bool) -> None:
        """Sets whether *sock* is also reported when it is writable."""
        events = selectors.EVENT_READ | (selectors.EVENT_WRITE if enabled else 0)
        self._selector.modify(sock, events, self._selector.get_key(sock).data)

    def remove(self, sock: socket.socket) -> None:
        self._selector.unregister(sock)

    def post(self, call: Callable[..., object], *arguments: Any) -> None:
        """Queues a call for the loop's thread."""
        self._posted.append(partial(call, *arguments))
        self.wake()

    def wake(self) -> None:
        """Ends the current or the next :meth:`wait`."""
        with suppress(OSError):
            self._wake_writer.send(b"\0")

    def wait(self, seconds: float) -> list[tuple[selectors.SelectorKey, int]]:
        """Returns the ready sockets. Each key's ``data`` is its callback."""
        return self._selector.select(seconds)

    def posted(self) -> Iterator[Callable[[], object]]:
        """Yields and removes the queued calls, including those that are queued meanwhile."""
        while self._posted:
            yield self._posted.popleft()

    def close(self) -> None:
        self._selector.close()
        self._wake_writer.close()
        self._wake_reader.close()

    def _drain_wakeups(self, mask: int) -> None:
        with suppress(OSError):
            self._wake_reader.recv(4096)
