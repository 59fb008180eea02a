"""HTTP routes of the cluster view: recent activity, and connection tests of cameras."""

from __future__ import annotations

from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from edgesdk.errors import EdgeError
from edgesdk.node.web.routing import json_response
from edgesdk.support.web.views import ClusterView


def cluster_routes(cluster: ClusterView) -> list[Route]:
    """Returns the routes under ``/cluster/``."""

    async def activity(request: Request) -> Response:
        """Returns, for this node and each peer, the throughput, latency and dropped frames of the
        last hour, its cameras, and the work that it offloads to each peer. ``absent`` names the
        nodes that did not answer, with the reason.
        """
        return json_response(await run_in_threadpool(cluster.activity))

    async def cameras(request: Request) -> Response:
        """Returns the cameras that peers run: all that this node shares, and up to 256 others. Each
        has its ``node``, its ``key`` for previews, and what ``/cameras`` has there. ``absent``
        names the nodes that did not answer, with the reason. ``absent_nodes`` has their last known
        cameras and when they were last seen. ``omitted`` counts the cameras beyond the limit.
        """
        if cluster.peer_cameras is None:
            return json_response(
                {"schema": 1, "cameras": [], "absent": {}, "absent_nodes": [], "omitted": 0}
            )
        return json_response(await run_in_threadpool(cluster.peer_cameras.cameras))

    async def diagnosis(request: Request) -> Response:
        """Returns the state of a camera's latest connection test: ``running``, and then the
        ``report`` of ``edgesdk doctor URI --json`` or an ``error``.
        """
        return await _diagnosis(request, start=False)

    async def diagnose(request: Request) -> Response:
        """Starts a connection test of a camera that is not streaming, on the camera's node. The
        request must have the content type ``application/json``.
        """
        # A page of another origin cannot send this content type.
        if request.headers.get("content-type") != "application/json":
            return PlainTextResponse("expected Content-Type: application/json\n", 415)
        return await _diagnosis(request, start=True)

    async def _diagnosis(request: Request, *, start: bool) -> Response:
        node = request.path_params["node"]
        camera = request.path_params["camera"]
        try:
            diagnosis = await run_in_threadpool(cluster.diagnosis, node, camera, start=start)
        except EdgeError as error:
            return PlainTextResponse(f"{error}\n", 400)
        return json_response(diagnosis)

    return [
        Route("/cluster/activity", activity),
        Route("/cluster/cameras", cameras),
        Route("/cluster/{node}/{camera}/diagnosis", diagnosis),
        Route("/cluster/{node}/{camera}/diagnosis", diagnose, methods=["POST"]),
    ]
