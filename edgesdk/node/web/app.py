"""The node's HTTP application: web UI, health checks, metrics, status and previews."""

from __future__ import annotations

from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import ASGIApp

from edgesdk.node.web.access import AccessGuard, WebAccess
from edgesdk.node.web.cluster import cluster_routes
from edgesdk.node.web.editing import MAY_EDIT, editing_routes
from edgesdk.node.web.history import history_routes
from edgesdk.node.web.monitoring import monitoring_routes
from edgesdk.node.web.preview import PreviewHub
from edgesdk.node.web.preview_routes import preview_routes
from edgesdk.node.web.routing import application, json_response, page_routes
from edgesdk.support.problems import Outlet, texts_of
from edgesdk.support.snapshot import PoolDocument
from edgesdk.support.web.guard import HostGuard
from edgesdk.support.web.views import ClusterView, HistoryView, NodeView, WatchEditing


def make_app(
    view: NodeView,
    hub: PreviewHub,
    host: str,
    history: HistoryView | None = None,
    *,
    access: WebAccess | None = None,
    cluster: ClusterView | None = None,
    editor: WatchEditing | None = None,
) -> ASGIApp:
    """Creates the ASGI application that serves *view* and the recordings in *history*.

    *access* decides which clients are admitted. The default is this process's user and root.
    """
    guards = [
        Middleware(HostGuard, names=[host]),
        Middleware(AccessGuard, access=access or WebAccess()),
    ]
    return application(node_routes(view, hub, history, cluster, editor), guards)


def node_routes(
    view: NodeView,
    hub: PreviewHub,
    history: HistoryView | None,
    cluster: ClusterView | None,
    editor: WatchEditing | None = None,
) -> list[Route]:
    """Returns the routes of the web UI, which the caller must guard."""

    async def cameras(request: Request) -> Response:
        """Returns the state of each camera with its frame counts per application, and the state of
        the node's applications (``health``), inference devices and sinks. ``account`` names the
        client's account if it has signed in, ``may_edit`` is its right to edit, and
        ``publish_error`` why Home Assistant is unreachable. ``warnings`` names the settings that
        have no effect, and ``problems`` has all that the page Live shows. A camera that is shared
        by ``nodes`` names its ``owner``.
        """
        snapshot = view.snapshot()
        cameras = {}
        for name, camera in snapshot.cameras.items():
            cameras[name] = {"camera": camera, "applications": snapshot.frames_of(name)}
        return json_response(
            {
                "schema": 1,
                "node": snapshot.name,
                "version": snapshot.version,
                "seconds": round(snapshot.seconds, 3),
                "ready": snapshot.ready,
                "not_ready": snapshot.not_ready,
                "cameras": cameras,
                "health": snapshot.health,
                "devices": snapshot.devices,
                "sinks": snapshot.sinks,
                "publish_error": snapshot.publish_error,
                "warnings": (*snapshot.disk_problems, *snapshot.warnings),
                "problems": snapshot.problems(Outlet.LIVE_PAGE),
                "past": history is not None and history.has_history,
                "account": request.scope.get("user"),
                "may_edit": request.scope.get(MAY_EDIT, True),
            }
        )

    async def pool(request: Request) -> Response:
        """Returns the status of the detector pool: nodes, load, clients and empty responses.
        ``pool`` is null if the node does not serve a pool.
        """
        snapshot = view.snapshot()
        status = PoolDocument(
            node=snapshot.name,
            pool=snapshot.pool,
            membership=snapshot.membership,
            fallbacks=snapshot.fallbacks,
            slow_analyses=snapshot.slow_analyses(),
            problems=texts_of(snapshot.problems(Outlet.TOP)),
        )
        return json_response(status)

    return [
        *page_routes(),
        *monitoring_routes(view),
        Route("/cameras", cameras),
        Route("/pool", pool),
        *(() if editor is None else editing_routes(editor)),
        *preview_routes(hub),
        *(() if history is None else history_routes(history)),
        *(() if cluster is None else cluster_routes(cluster)),
    ]
