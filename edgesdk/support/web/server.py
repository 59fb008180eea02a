"""Runs an HTTP server in a thread, with limits on connections and requests."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import threading
from concurrent.futures import Future, InvalidStateError
from email.utils import formatdate
from functools import partial
from typing import Any

import uvicorn
from starlette.types import ASGIApp
from uvicorn.server import ServerState

from edgesdk.support.listen import (
    ANOTHER_PORT,
    open_listener,
    parse_listen,
    parse_open_listen,
    server_url,
)
from edgesdk.support.web.connections import BoundedListener, PatientProtocol

_CONNECTIONS = 64
_EXPOSED_CONNECTIONS = 128
_CONNECTIONS_PER_CLIENT = 48
_HEAD_BYTES = 16 << 10
_KEEP_ALIVE_S = 5
_CLOSE_S = 1.0
# Setting up or aborting a connection takes fewer iterations of the event loop than this.
_CONNECTION_CALLBACKS = 4


class HttpServer:
    """Serves *app* on *listen* (``"127.0.0.1:8080"``; port 0 takes a free one) in a thread.

    exposed: allow an address beyond loopback. The caller is then responsible for authentication.
    tls: serve HTTPS with this context.
    proxied: all connections come from a reverse proxy, so there is no limit per client address.
    per_client: that limit, on an exposed server.
    keep_alive_s: how long a connection may rest between requests, unless its place is needed.
    remedy: what the error advises if the address cannot be used.

    Raises UsageError for an invalid address, and, in :meth:`start`, for one that is taken.
    """

    def __init__(
        self,
        app: ASGIApp,
        listen: str,
        *,
        exposed: bool = False,
        tls: ssl.SSLContext | None = None,
        proxied: bool = False,
        per_client: int = _CONNECTIONS_PER_CLIENT,
        keep_alive_s: int = _KEEP_ALIVE_S,
        remedy: str = ANOTHER_PORT,
    ) -> None:
        self._app = app
        self._listen = listen
        parse = parse_open_listen if exposed else parse_listen
        self._host, self._port = parse(listen)
        self._tls = tls
        self._remedy = remedy
        self._connections = _EXPOSED_CONNECTIONS if exposed else _CONNECTIONS
        self._per_client = per_client if exposed and not proxied else None
        self._keep_alive_s = keep_alive_s
        self._server: QuietServer | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None

    @property
    def url(self) -> str:
        """Returns the server's address, once started: ``http://127.0.0.1:8080``."""
        return server_url("http" if self._tls is None else "https", self._host, self._port)

    def start(self, listening: socket.socket | None = None) -> None:
        """Starts to listen, or takes over a socket that is *listening* on its address. When this
        returns, requests are answered."""
        listening = listening or open_listener(self._host, self._port, self._listen, self._remedy)
        limits = self._connections, self._per_client
        listener = BoundedListener(listening.family, *limits, fileno=listening.detach())
        listener.setblocking(False)
        self._port = listener.getsockname()[1]
        protocol: Any = partial(PatientProtocol, listener=listener)
        config = uvicorn.Config(
            self._app,
            http=protocol,
            ws="none",
            loop="asyncio",
            lifespan="off",
            log_config=None,
            access_log=False,
            server_header=False,
            # Any local client could otherwise choose its address by X-Forwarded-For.
            proxy_headers=False,
            limit_concurrency=self._connections,
            h11_max_incomplete_event_size=_HEAD_BYTES,
            timeout_keep_alive=self._keep_alive_s,
            timeout_graceful_shutdown=1,
        )
        config.load()
        config.ssl = self._tls
        self._server = QuietServer(config)
        self._thread = threading.Thread(
            target=self._serve, args=(self._server, listener), name="web", daemon=True
        )
        self._thread.start()

    def close(self) -> None:
        """Stops the server and disconnects viewers, within about a second; idempotent."""
        if self._server is None or self._thread is None:
            return
        self._server.stop()
        if self._loop is not None:
            with contextlib.suppress(RuntimeError):  # the loop has ended by itself
                self._loop.call_soon_threadsafe(self._hang_up)
        self._thread.join(_CLOSE_S)
        if self._thread.is_alive():
            self._server.force_exit = True
            self._thread.join(_CLOSE_S)
        self._server = None

    def _serve(self, server: uvicorn.Server, listener: socket.socket) -> None:
        async def serve() -> None:
            self._loop = asyncio.get_running_loop()
            try:
                await server.serve(sockets=[listener])
            finally:
                self._hang_up()
                self._loop = None

        asyncio.run(serve())

    def _hang_up(self) -> None:
        """Ends streaming responses. Called in the event loop's thread."""


class QuietServer(uvicorn.Server):
    """A uvicorn server that sleeps while idle. The original wakes ten times per second to check
    ``should_exit`` and to update the Date header."""

    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self.server_state = _DatedState()
        self._stopped: Future[None] = Future()

    async def main_loop(self) -> None:
        """Waits for :meth:`stop`."""
        await asyncio.wrap_future(self._stopped)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Also closes the connections that uvicorn would leave to the garbage collector."""
        # When its server closes, asyncio abandons a connection that is accepted but not set up.
        for listener in sockets or []:
            asyncio.get_running_loop().remove_reader(listener)
        await _run_pending_callbacks()

        await super().shutdown(sockets)

        # Those that remain have unsent data, or wait for the end of a TLS session.
        for connection in list(self.server_state.connections):
            connection.transport.abort()
        await _run_pending_callbacks()

    def stop(self) -> None:
        """Begins the shutdown. Any thread; idempotent."""
        self.should_exit = True
        with contextlib.suppress(InvalidStateError):
            self._stopped.set_result(None)


async def _run_pending_callbacks() -> None:
    for _ in range(_CONNECTION_CALLBACKS):
        await asyncio.sleep(0)


class _DatedState(ServerState):
    @property
    def default_headers(self) -> list[tuple[bytes, bytes]]:
        return [(b"date", formatdate(usegmt=True).encode())]

    @default_headers.setter
    def default_headers(self, headers: list[tuple[bytes, bytes]]) -> None:
        pass  # the constructor assigns an empty list
