"""Builds a node's HTTP servers from its configuration."""

from __future__ import annotations

import logging
import socket
import ssl
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from edgesdk.config import state_directory
from edgesdk.errors import PortalError, UsageError
from edgesdk.node.history import history_view
from edgesdk.node.web.access import WebAccess
from edgesdk.node.web.app import node_routes
from edgesdk.node.web.monitoring import make_monitoring_app
from edgesdk.node.web.preview import PreviewHub
from edgesdk.node.web.server import PreviewServer, WebServer
from edgesdk.support.web.server import HttpServer
from edgesdk.support.web.tokens import TOKEN_FILE, ensure_token

if TYPE_CHECKING:
    from edgesdk.config import WebConfig
    from edgesdk.node.web.node_accounts import NodeAccounts
    from edgesdk.runtime import Node
    from edgesdk.support.web.views import ClusterView, HistoryView, WatchEditing

_log = logging.getLogger("edgesdk.node.web")


class WebParts:
    """What the servers of one node share. Methods raise EdgeError."""

    def __init__(self, node: Node, cluster: ClusterView, editor: WatchEditing) -> None:
        self._node = node
        self._cluster = cluster
        self._editor = editor
        self._state = state_directory(node.config.node)
        self._tls: ssl.SSLContext | None = None
        self._fingerprint = ""

    def server(self, key: str, web: WebConfig) -> HttpServer:
        """Returns the server for the address in *web*'s *key*, not started yet."""
        node = self._node
        address = getattr(web, key)
        access = _access(node)
        if key == "listen":
            return WebServer(
                node,
                address,
                self._history,
                access=access,
                cluster=self._cluster,
                editor=self._editor,
            )
        if key == "monitoring":
            return HttpServer(make_monitoring_app(node, access), address, exposed=True)

        from edgesdk.node.web.remote import make_remote_app

        hub = PreviewHub(node, self._cluster.peer_cameras)
        routes = node_routes(node, hub, self._history, self._cluster, self._editor)
        app = make_remote_app(routes, self._accounts, access.token, web.behind)
        tls = None if web.behind else self.tls(web)
        return PreviewServer(app, address, hub, exposed=True, tls=tls, proxied=tls is None)

    def tls(self, web: WebConfig) -> ssl.SSLContext:
        """Reads the certificate, and returns the context, which a running server shares."""
        try:
            from edgesdk.node.web import tls
        except ModuleNotFoundError as error:
            raise UsageError(
                f"[web] remote needs {error.name}: install edgesdk with its extra [cluster]"
            ) from None

        certificate = Path(web.certificate or self._state / tls.SELF_SIGNED_FILE)
        if web.certificate is None:
            host = socket.gethostname()
            names = [host, f"{host}.local", "localhost", _lan_address(f"https://{web.remote}")]
            fingerprint = tls.ensure_self_signed(certificate, list(dict.fromkeys(names)))
            if fingerprint != self._fingerprint:
                _log.info("the web UI's self-signed certificate has SHA-256 %s", fingerprint)
            self._fingerprint = fingerprint

        key = None if web.key is None else Path(web.key)
        if self._tls is None:
            self._tls = tls.server_context(certificate, key)
        else:
            tls.load_certificate(self._tls, certificate, key)
        return self._tls

    def announce(self, web: WebConfig, url: str) -> str:
        """Stores and returns the address for browsers, given the *url* that the server bound."""
        if web.behind:
            public_url = f"https://{web.behind[0]}"
        else:
            host = _lan_address(url)
            public_url = f"https://{f'[{host}]' if ':' in host else host}:{urlsplit(url).port}"
        is_self_signed = not web.behind and web.certificate is None

        try:
            self._accounts.advertise(public_url, self._fingerprint if is_self_signed else "")
        except PortalError as error:  # a full disk must not stop the cameras
            _log.warning("signing in to the web UI may fail: %s", error)
        if not self._accounts.names():
            _log.warning(
                "nobody can sign in to the web UI yet; run: edgesdk account NAME --state %s",
                self._state,
            )
        return public_url

    @cached_property
    def _history(self) -> HistoryView | None:
        return history_view(self._node)

    @cached_property
    def _accounts(self) -> NodeAccounts:
        from edgesdk.node.web.node_accounts import NodeAccounts

        return NodeAccounts(self._state)


def _access(node: Node) -> WebAccess:
    token = ""
    try:
        token = ensure_token(state_directory(node.config.node) / TOKEN_FILE)
    except UsageError as error:
        if node.config.web.require_token:
            raise
        _log.warning("the web UI has no token, and admits only this user and root: %s", error)
    return WebAccess(token, lambda: node.config.web.require_token)


def _lan_address(url: str) -> str:
    """Returns the host of *url*; for a wildcard, this machine's address on the LAN."""
    host = urlsplit(url).hostname or ""
    if host not in ("0.0.0.0", "::"):  # noqa: S104
        return host
    try:
        from edgesdk.cluster.addresses import address_for_others

        return address_for_others()
    except ModuleNotFoundError:
        return socket.gethostname()
