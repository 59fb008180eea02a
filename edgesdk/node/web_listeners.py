"""Keeps a node's HTTP servers in line with the ``[web]`` table."""

from __future__ import annotations

import logging
import socket
import sys
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING

from edgesdk.config import state_directory
from edgesdk.errors import EdgeError
from edgesdk.node.early_listener import EarlyListener
from edgesdk.runtime.service import NodeService
from edgesdk.support.files import can_write
from edgesdk.support.web.tokens import TOKEN_FILE, read_token

if TYPE_CHECKING:
    from edgesdk.config import WebConfig
    from edgesdk.node.web_ui import WebParts
    from edgesdk.runtime import Node
    from edgesdk.support.web.server import HttpServer
    from edgesdk.support.web.views import ClusterView, WatchEditing

log = logging.getLogger(__name__)
_remote_log = logging.getLogger("edgesdk.node.web.remote")

_NEEDED_BYTES = 256 << 10
_LIBRARIES = ("starlette", "uvicorn", "prometheus_client")
_PURPOSES = {
    "listen": "metrics, health and previews",
    "remote": "web UI for other computers",
    "monitoring": "metrics and health",
}


class WebListeners(NodeService):
    """The servers of ``[web] listen``, ``remote`` and ``monitoring``. Not thread-safe."""

    outlives_node = True  # it reports on the node until that has stopped

    def __init__(self, node: Node, cluster: ClusterView, editor: WatchEditing) -> None:
        self._node = node
        self._cluster = cluster
        self._editor = editor
        self._parts: WebParts | None = None
        self._running: dict[str, tuple[WebConfig, HttpServer]] = {}
        self._early: EarlyListener | None = None  # until the first reload

    def url(self, key: str) -> str | None:
        """Returns the address of the server that *key* configures, if it runs."""
        early = self._early
        if key == "listen" and early is not None:
            return early.url
        running = self._running.get(key)
        return None if running is None else running[1].url

    def start(self) -> None:
        """Starts the configured servers. Raises EdgeError."""
        config = self._node.config
        if config.web.listen is not None and self._may_start_later():
            self._early = EarlyListener(config.web.listen, partial(self._serve_on, config.web))
            log.info("%s: %s", _PURPOSES["listen"], self._early.url)
            return

        for key in _PURPOSES:
            try:
                self._apply(key, config.web)
            except EdgeError as error:  # noqa: PERF203
                # Remote access needs its accounts and certificate, but the cameras do not.
                if key != "remote" or can_write(state_directory(config.node), _NEEDED_BYTES):
                    raise
                log.error("no remote access until the disk takes data and you reload: %s", error)

    def reload(self) -> None:
        """Applies a changed table. A server whose new settings fail keeps the previous ones."""
        self._finish_start(cancel=False)
        for key in _PURPOSES:
            try:
                self._apply(key, self._node.config.web)
            except EdgeError as error:  # noqa: PERF203
                log.error("the web UI stays at its previous address: %s", error)

    def close(self) -> None:
        self._finish_start(cancel=True)
        while self._running:
            _, (_, server) = self._running.popitem()
            server.close()

    def _may_start_later(self) -> bool:
        """Returns whether that brings the first result forward, and hides no error of the start."""
        config = self._node.config
        is_loaded_anyway = config.web.remote or config.web.monitoring or "uvicorn" in sys.modules
        if is_loaded_anyway or not self._node.feeds:
            return False
        has_token = bool(read_token(state_directory(config.node) / TOKEN_FILE))
        return has_token and all(map(find_spec, _LIBRARIES))

    def _serve_on(self, web: WebConfig, listener: socket.socket) -> None:
        server = self._loaded_parts().server("listen", web)
        server.start(listener)
        self._running["listen"] = web, server

    def _finish_start(self, *, cancel: bool) -> None:
        if self._early is not None:
            self._early.finish(cancel=cancel)
            self._early = None

    def _loaded_parts(self) -> WebParts:
        if self._parts is None:
            from edgesdk.node.web_ui import WebParts  # needs the extra "web"

            self._parts = WebParts(self._node, self._cluster, self._editor)
        return self._parts

    def _apply(self, key: str, web: WebConfig) -> None:
        """Starts, replaces or stops the server of *key*, so that it matches *web*."""
        previous_web, server = self._running.get(key, (None, None))
        address = getattr(web, key)
        if address is None:
            if server is not None:
                del self._running[key]
                server.close()
            return

        parts = self._loaded_parts()
        if previous_web is not None and _settings(key, previous_web) == _settings(key, web):
            if key == "remote" and not web.behind:
                parts.tls(web)  # the certificate may have been renewed
            return

        new_server = parts.server(key, web)
        if previous_web is None or server is None:
            new_server.start()
        else:
            self._replace(server, new_server, _port(getattr(previous_web, key)) == _port(address))
        self._running[key] = web, new_server

        url = parts.announce(web, new_server.url) if key == "remote" else new_server.url
        # `edgesdk serve` shows the remote address, and hides the other two.
        logger = _remote_log if key == "remote" else log
        logger.info("%s: %s", _PURPOSES[key], url)

    def _replace(self, server: HttpServer, new_server: HttpServer, same_port: bool) -> None:
        if not same_port:
            new_server.start()
            server.close()
            return
        server.close()
        try:
            new_server.start()
        except EdgeError:
            server.start()
            raise


def _settings(key: str, web: WebConfig) -> object:
    """Returns the settings that only a new server can apply."""
    return (web.remote, web.behind) if key == "remote" else getattr(web, key)


def _port(address: str) -> str:
    return address.rpartition(":")[2]
