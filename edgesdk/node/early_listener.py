"""Holds a server's port from a node's start on, and starts the server a little later.

Loading the web UI takes a tenth of the start's CPU time, and the first result does not need it.
"""

from __future__ import annotations

import logging
import os
import select
import socket
import threading
from collections.abc import Callable
from contextlib import closing

from edgesdk.support.listen import open_listener, parse_listen, server_url

log = logging.getLogger(__name__)

_MAX_DELAY_MS = 10_000


class EarlyListener:
    """Listens on the loopback address *listen*. Raises UsageError.

    On a thread of its own, it passes the socket to *serve*: at the first connection, which waits
    meanwhile, or else after ten seconds.
    """

    def __init__(self, listen: str, serve: Callable[[socket.socket], None]) -> None:
        host, port = parse_listen(listen)
        listener = open_listener(host, port, listen)
        self.url = server_url("http", host, listener.getsockname()[1])
        self._is_cancelled = False
        self._wake_reader, self._wake_writer = os.pipe()
        arguments = listener, serve
        self._thread = threading.Thread(target=self._run, args=arguments, name="web", daemon=True)
        self._thread.start()

    def finish(self, *, cancel: bool = False) -> None:
        """Returns once the server has started or, with *cancel*, never will. Call it once."""
        self._is_cancelled = cancel
        os.write(self._wake_writer, b"\0")
        self._thread.join()
        os.close(self._wake_writer)
        os.close(self._wake_reader)

    def _run(self, listener: socket.socket, serve: Callable[[socket.socket], None]) -> None:
        poller = select.poll()
        poller.register(listener, select.POLLIN)
        poller.register(self._wake_reader, select.POLLIN)
        poller.poll(_MAX_DELAY_MS)

        with closing(listener):  # no effect once the server has taken it
            try:
                if not self._is_cancelled:
                    serve(listener)
            except Exception as error:
                log.error("the web UI cannot start; correct the cause, and reload: %s", error)
