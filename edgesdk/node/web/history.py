"""HTTP routes for recordings: timeline, frames, operator outputs, annotations and SQL queries."""

from __future__ import annotations

from typing import Any

import msgspec
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from edgesdk.node.web.history_clips import clip_routes
from edgesdk.node.web.history_counts import count_routes
from edgesdk.node.web.history_events import event_routes
from edgesdk.node.web.history_marks import mark_routes
from edgesdk.node.web.history_requests import ask_node, csv_download, posted, reporting, time_ms
from edgesdk.node.web.routing import json_response
from edgesdk.support.web.views import HistoryView


def history_routes(history: HistoryView) -> list[Route]:
    """Returns the routes under ``/past/``, which serve the recordings in *history*.

    Times in URLs are milliseconds since the Unix epoch, and ``node=`` names a peer to ask instead.
    Requests that modify data or are expensive must be JSON POSTs, which a page on another origin
    cannot send.
    """

    @reporting
    async def timeline(request: Request) -> Response:
        """Returns, for each camera, the periods that have video and the number of detections per
        time step. ``from=`` and ``to=`` are required, in milliseconds since the Unix epoch.
        ``node=`` names a peer. A shared camera has the periods of all of its nodes, and in
        ``missing`` those of nodes that do not answer.
        """
        start = time_ms(request, "from")
        end = time_ms(request, "to")
        if start is None or end is None or start >= end:
            return PlainTextResponse("expected from= and to= in milliseconds\n", 400)
        return json_response(await ask_node(history, request, "timeline", at=start, until=end))

    @reporting
    async def image(request: Request) -> Response:
        """Returns the recorded frame nearest to ``at`` (milliseconds since the Unix epoch) as a
        JPEG, or status 404 if there is none. ``node=`` names a peer.
        """
        jpeg = await ask_node(history, request, "image", **request.path_params)
        if not isinstance(jpeg, bytes):
            return PlainTextResponse("no frame is recorded at that time\n", 404)
        return Response(jpeg, media_type="image/jpeg")

    @reporting
    async def frame_outputs(request: Request) -> Response:
        """Returns each operator's stored output for the frame nearest to ``at`` (milliseconds since
        the Unix epoch), or status 404 if there is none. ``note`` says why the outputs cannot be
        read. Track ids are those of a short replay; ``boxes`` has the stored ones. ``node=`` names
        a peer.
        """
        reply = await ask_node(history, request, "moment", **request.path_params)
        if reply is None:
            return PlainTextResponse("no video is recorded for that camera\n", 404)
        return json_response(reply)

    @reporting
    async def trace(request: Request) -> Response:
        """Returns what each operator did with an object, as ``edgesdk why`` does. The JSON body has
        ``camera``, ``at`` (milliseconds since the Unix epoch) and ``place`` (x and y as fractions
        of the frame). ``node=`` names a peer.
        """
        body = msgspec.json.decode(await posted(request), type=dict[str, Any])
        return json_response(await ask_node(history, request, "why", **body))

    @reporting
    async def query(request: Request) -> Response:
        """Runs one SQL SELECT on the stored results and returns ``columns`` and up to 10,000
        ``rows``, and ``warnings`` about skipped files. The body is the statement as a JSON string,
        at most 16 KB.
        """
        sql = msgspec.json.decode(await posted(request), type=str)
        return json_response(await run_in_threadpool(history.query, sql))

    @reporting
    async def query_csv(request: Request) -> Response:
        """Runs a query as ``/past/query`` does, and returns its rows as CSV for spreadsheets."""
        sql = msgspec.json.decode(await posted(request), type=str)
        return csv_download("query.csv", await run_in_threadpool(history.call, "csv", {"sql": sql}))

    @reporting
    async def export(request: Request) -> Response:
        """Returns all annotations and their images as a ZIP archive in COCO format."""
        archive = await run_in_threadpool(history.export)
        disposition = 'attachment; filename="verdicts-coco.zip"'
        return Response(
            archive, media_type="application/zip", headers={"Content-Disposition": disposition}
        )

    return [
        *event_routes(history),
        *count_routes(history),
        *clip_routes(history),
        *mark_routes(history),
        Route("/past/timeline", timeline),
        Route("/past/{camera}/{at:int}.jpg", image),
        Route("/past/{camera}/{at:int}.json", frame_outputs),
        Route("/past/why", trace, methods=["POST"]),
        Route("/past/verdicts.zip", export),
        Route("/past/query", query, methods=["POST"]),
        Route("/past/query.csv", query_csv, methods=["POST"]),
    ]
