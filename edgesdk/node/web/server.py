"""The HTTP servers of a node's web UI."""

from __future__ import annotations

import socket
from typing import Any

import uvicorn
from starlette.types import ASGIApp

from edgesdk.node.web.access import WebAccess
from edgesdk.node.web.app import make_app
from edgesdk.node.web.preview import PreviewHub
from edgesdk.support.listen import parse_listen
from edgesdk.support.web.server import HttpServer
from edgesdk.support.web.views import ClusterView, HistoryView, NodeView, WatchEditing


class PreviewServer(HttpServer):
    """Serves an application with live previews from *hub*, and ends them when it closes."""

    def __init__(self, app: ASGIApp, listen: str, hub: PreviewHub, **options: Any) -> None:
        super().__init__(app, listen, **options)
        self._hub = hub

    def _serve(self, server: uvicorn.Server, listener: socket.socket) -> None:
        super()._serve(server, listener)
        self._hub.close()

    def _hang_up(self) -> None:
        self._hub.end()


class WebServer(PreviewServer):
    """Serves *view*, the recordings in *past* and the activity of *cluster* on *listen*.

    *access* decides which clients are admitted. The default is this process's user and root.
    Previews are rendered on demand from the latest frame, so they never block the node.
    Without an *editor*, nothing can be saved.
    """

    def __init__(
        self,
        view: NodeView,
        listen: str,
        past: HistoryView | None = None,  # a released keyword
        *,
        access: WebAccess | None = None,
        cluster: ClusterView | None = None,
        editor: WatchEditing | None = None,
    ) -> None:
        hub = PreviewHub(view, None if cluster is None else cluster.peer_cameras)
        host = parse_listen(listen)[0]
        app = make_app(view, hub, host, past, access=access, cluster=cluster, editor=editor)
        super().__init__(app, listen, hub)
