"""Starts the servers that ``[serve]`` configures, next to a running node."""

from __future__ import annotations

import logging
import socket
from contextlib import ExitStack
from typing import TYPE_CHECKING

from edgesdk.config import state_directory
from edgesdk.errors import EdgeError, UsageError
from edgesdk.integrations.detection import DetectionService
from edgesdk.integrations.pool.monitor import PoolMonitor
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.backoff import Backoff

if TYPE_CHECKING:
    from starlette.types import ASGIApp

    from edgesdk.cluster.member import Member
    from edgesdk.config import ServeConfig
    from edgesdk.models.card import ModelCard
    from edgesdk.runtime import Node
    from edgesdk.support.web.server import HttpServer

log = logging.getLogger(__name__)

_CONNECTIONS_PER_NVR = 64
# An NVR asks only during motion. If it reuses a connection as that closes, it loses the request.
_KEEP_ALIVE_S = 3600


class IntegrationServers:
    """Serves *node* to external clients as set in *config*. Close it before stopping the node.

    *member* is the node's cluster membership, if any. Raises UsageError, leaving nothing running,
    if an address is in use or a URL is invalid.
    """

    def __init__(self, node: Node, config: ServeConfig, *, member: Member | None = None) -> None:
        self.detection = DetectionService(node)
        self.pool = PoolMonitor(node, self.detection, member)
        self._node = node
        self._config = config
        self._default: ModelCard | None = None
        self._no_default_reason = "the model is still downloading; try again in a minute"
        retry_delays = Backoff(first=5.0, cap=300.0)
        self._download = BackgroundLoop("default model", self._fetch_default, retry_delays.next)
        self._closing = ExitStack()
        with ExitStack() as on_failure:
            on_failure.callback(self._closing.close)
            self._start()
            on_failure.pop_all()

    def close(self) -> None:
        self._download.stop()
        self._closing.close()

    def _start(self) -> None:
        config = self._config
        node = self._node
        self.pool.start()
        self._closing.callback(self.pool.close)
        if config.frigate:
            from edgesdk.integrations.frigate.models import FrigateModels
            from edgesdk.integrations.frigate.server import ANSWER_S, FrigateServer

            self.detection.answer_limit_ns = config.answer_limit or round(ANSWER_S * 1e9)
            frigate = FrigateServer(
                self.detection,
                FrigateModels(node.registry),
                config.frigate,
                answer_s=self.detection.answer_limit_ns / 1e9,
                record=state_directory(node.config.node) / "frigate-detectors.json",
                users=config.frigate_users,
            )
            frigate.start()
            self._closing.callback(frigate.close)
        if config.http is not None:
            from edgesdk.integrations.codeproject import make_codeproject_app

            host = config.http.rpartition(":")[0]
            is_local = host == "localhost" or host.startswith("127.")
            app = make_codeproject_app(
                self.detection,
                node.registry,
                self._default_model,
                tiles=config.tiles,
                loopback=host if is_local else None,
            )
            server = _http_server(app, config.http)
            server.start()
            self._closing.callback(server.close)
            self._download.start()

    def _default_model(self) -> ModelCard:
        if self._default is None:
            raise EdgeError(self._no_default_reason)
        return self._default

    def _fetch_default(self) -> None:
        """Downloads and loads the default model, and stops the attempts once it has that.

        No outputs are stored for clients, so a fallback can serve until the preferred model
        arrives.
        """
        try:
            obtained = self._node.registry.obtain(self._config.model)
            self.detection.no_default = ""
            self.detection.load(obtained.card)
            warning = f"{obtained.fallback} The download is retried while serving."
            self._node.fallbacks["pool"] = [warning] if obtained.fallback else []
            if obtained.fallback and self._default is None:
                log.warning("%s", warning)
            elif not obtained.fallback and self._default is not None:
                log.warning("HTTP clients are now served by %s", obtained.card.name)
            self._default = obtained.card
            if not obtained.fallback:
                self._download.stop()
        except EdgeError as error:
            message = f"the model for HTTP clients is not available: {error}"
            if message != self._no_default_reason:
                log.warning("%s", message)
            self._no_default_reason = message
            self.detection.no_default = message if self._default is None else ""


def _http_server(app: ASGIApp, listen: str) -> HttpServer:
    """Returns the server for NVRs. *listen* may have a host name. Raises UsageError."""
    from edgesdk.support.web.server import HttpServer

    host, _, port = listen.rpartition(":")
    try:
        address = socket.gethostbyname(host)
    except OSError as error:
        raise UsageError(f"cannot listen on {listen}: {error.strerror}; use an address") from None
    return HttpServer(
        app,
        f"{address}:{port}",
        exposed=True,
        per_client=_CONNECTIONS_PER_NVR,
        keep_alive_s=_KEEP_ALIVE_S,
        remedy="stop the program that uses it (such as CodeProject.AI), or choose another address",
    )
