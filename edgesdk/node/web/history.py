"""HTTP routes for recordings: timeline, frames, operator outputs, marks, learning and SQL."""

from __future__ import annotations

import logging
from typing import Any

import msgspec
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from edgesdk.errors import EdgeError, UsageError
from edgesdk.node.web.editing import MAY_EDIT, NO_RIGHT, account_of
from edgesdk.node.web.past.clips import clip_routes
from edgesdk.node.web.past.counts import count_routes
from edgesdk.node.web.past.events import event_routes
from edgesdk.node.web.past.requests import (
    ask_node,
    csv_download,
    posted,
    reporting,
    require_editor,
    time_ms,
)
from edgesdk.node.web.past.tallies import tally_routes
from edgesdk.node.web.routing import json_response
from edgesdk.support.node_requests import is_too_old
from edgesdk.support.web.views import HistoryView

log = logging.getLogger(__name__)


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
        read. Track ids are those of a short replay; ``boxes`` has the stored ones. ``lines`` has
        the camera's present counting lines. ``node=`` names a peer.
        """
        reply = await ask_node(history, request, "moment", **request.path_params)
        if reply is None:
            return PlainTextResponse("no video is recorded for that camera\n", 404)
        return json_response(reply)

    @reporting
    async def trace(request: Request) -> Response:
        """Returns what each operator did with an object, as ``edgesdk why`` does. The JSON body has
        ``camera``, ``at`` (milliseconds since the Unix epoch) and ``place`` (x and y as fractions
        of the frame). Lines and zones add whether it was ``counted``. ``node=`` names a peer.
        """
        body = msgspec.json.decode(await posted(request), type=dict[str, Any])
        return json_response(await ask_node(history, request, "why", **body))

    @reporting
    async def query(request: Request) -> Response:
        """Runs one SQL SELECT on the stored results and returns ``columns`` and up to 10,000
        ``rows`` of up to 32 MB, and ``warnings`` about skipped files. The body is the statement as
        a JSON string, at most 16 KB.
        """
        sql = msgspec.json.decode(await posted(request), type=str)
        return json_response(await run_in_threadpool(history.query, sql))

    @reporting
    async def query_csv(request: Request) -> Response:
        """Runs a query as ``/past/query`` does, and returns its rows as CSV for spreadsheets."""
        sql = msgspec.json.decode(await posted(request), type=str)
        return csv_download("query.csv", await run_in_threadpool(history.query_csv, sql))

    @reporting
    async def export(request: Request) -> Response:
        """Returns all marks and their images as a ZIP archive in COCO format."""
        archive = await run_in_threadpool(history.export)
        disposition = 'attachment; filename="verdicts-coco.zip"'
        return Response(
            archive, media_type="application/zip", headers={"Content-Disposition": disposition}
        )

    return [
        *event_routes(history),
        *count_routes(history),
        *clip_routes(history),
        *_mark_routes(history),
        *tally_routes(history),
        Route("/past/timeline", timeline),
        Route("/past/{camera}/{at:int}.jpg", image),
        Route("/past/{camera}/{at:int}.json", frame_outputs),
        Route("/past/why", trace, methods=["POST"]),
        Route("/past/verdicts.zip", export),
        Route("/past/query", query, methods=["POST"]),
        Route("/past/query.csv", query_csv, methods=["POST"]),
    ]


def _mark_routes(history: HistoryView) -> list[Route]:
    """Returns the routes that change the marks and updates of *history* and of its peers."""

    async def change(request: Request, operation: str) -> Response:
        body = msgspec.json.decode(await posted(request), type=dict[str, Any])
        node = request.query_params.get("node", "")
        if operation == "annotate" and body.get("verdict") == "none":
            operation = "unmark"
        # Released programs annotate single frames of this node with the token.
        is_plain = operation == "annotate" and not (body.get("event") or body.get("correct_label"))
        if node or not is_plain or "user" in request.scope:
            require_editor(request)

        try:
            reply = await run_in_threadpool(history.call, operation, body, node)
        except EdgeError as error:
            if is_too_old(error):
                raise UsageError(f"the release on {node} cannot do this; upgrade it") from None
            raise
        action = body["action"] if operation == "learn" else f"{operation} as {body['verdict']}"
        where = f"camera {body['camera']} on {node or 'this node'}"
        log.info("%s: %s, requested by %s", where, action, account_of(request))
        return json_response(reply)

    @reporting
    async def judge(request: Request) -> Response:
        """Marks a box. The JSON body identifies the frame (``camera``, ``utc_ns``,
        ``incarnation``, ``sequence``) and has a ``verdict`` (``right``, ``wrong`` or ``missing``),
        a ``label``, a ``box`` (x1, y1, x2, y2 as fractions of the frame) and, optionally, the
        ``operator`` that made the detection. The ``verdict`` ``none`` removes the box's mark, and
        that of its event. A missing object whose class is a misspelling of the detector's gets
        status 400. ``node=`` names a peer. An account needs the right to edit. On ``[web] remote``,
        the token allows no ``node=``, ``event``, ``correct_label`` or ``none``.
        """
        return await change(request, "annotate")

    @reporting
    async def mark(request: Request) -> Response:
        """Marks an event in up to eight frames of its track, and replaces its earlier
        mark. The JSON body has the event's ``camera``, ``app``, ``output``, ``label``, ``track``
        and ``start_us``, a ``verdict`` (``wrong``, or ``right`` to remove the mark) and,
        optionally, a ``correct_label``. ``node=`` names the event's node. The status is 403
        without the right to edit, or from another origin.
        """
        return await change(request, "mark")

    @reporting
    async def learning(request: Request) -> Response:
        """Returns, for the cameras of each of the cluster's ``nodes``, the number of marks, the
        progress of learning, its latest report and the updates in use. ``absent`` has the nodes
        that did not answer. ``refusal`` explains why this client cannot mark or learn, or is empty.
        """
        status = await run_in_threadpool(history.learning)
        refusal = "" if request.scope.get(MAY_EDIT, True) else NO_RIGHT
        return json_response({**status, "refusal": refusal})

    @reporting
    async def learn(request: Request) -> Response:
        """Starts learning from a camera's marks, applies an unconfirmed result, or undoes the
        update in use. The JSON body has ``camera`` and ``action`` (``learn``, ``confirm``,
        ``undo`` or ``unmark``). ``unmark`` takes back the report's suspect whose id is ``mark``,
        and learns again. ``node=`` names the peer that has the marks. The status is 403 without the
        right to edit, or from another origin.
        """
        return await change(request, "learn")

    return [
        Route("/past/verdicts", judge, methods=["POST"]),
        Route("/past/marks", mark, methods=["POST"]),
        Route("/past/learning", learning),
        Route("/past/learning", learn, methods=["POST"]),
    ]
