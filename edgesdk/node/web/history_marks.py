"""HTTP routes that annotate frames, mark events, and learn from these marks."""

from __future__ import annotations

import logging
from typing import Any

import msgspec
from starlette.concurrency import run_in_threadpool
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from edgesdk.errors import PortalError
from edgesdk.node.web.editing import MAY_EDIT, NO_RIGHT, account_of
from edgesdk.node.web.history_requests import posted, reporting
from edgesdk.node.web.routing import json_response
from edgesdk.support.web.sign_in import check_origin
from edgesdk.support.web.views import HistoryView

log = logging.getLogger(__name__)


def mark_routes(history: HistoryView) -> list[Route]:
    """Returns the routes that change the marks and updates of *history* and of its peers."""

    async def change(request: Request, operation: str) -> Response:
        body = msgspec.json.decode(await posted(request), type=dict[str, Any])
        node = request.query_params.get("node", "")
        # Released programs annotate single frames of this node with the token.
        is_plain = operation == "annotate" and not (body.get("event") or body.get("correct_label"))
        if node or not is_plain or "user" in request.scope:
            _require_editor(request)

        reply = await run_in_threadpool(history.call, operation, body, node)
        action = body["action"] if operation == "learn" else f"{operation} as {body['verdict']}"
        where = f"camera {body['camera']} on {node or 'this node'}"
        log.info("%s: %s, requested by %s", where, action, account_of(request))
        return json_response(reply)

    @reporting
    async def judge(request: Request) -> Response:
        """Stores an annotation. The JSON body identifies the frame (``camera``, ``utc_ns``,
        ``incarnation``, ``sequence``) and has a ``verdict`` (``right``, ``wrong`` or ``missing``),
        a ``label``, a ``box`` (x1, y1, x2, y2 as fractions of the frame) and, optionally, the
        ``operator`` that made the detection. ``node=`` names a peer. An account needs the right to
        edit. On ``[web] remote``, the token allows no ``node=``, ``event`` or ``correct_label``.
        """
        return await change(request, "annotate")

    @reporting
    async def mark(request: Request) -> Response:
        """Marks an event by annotating up to eight frames of its track, and replaces its earlier
        mark. The JSON body has the event's ``camera``, ``app``, ``output``, ``label``, ``track``
        and ``start_us``, a ``verdict`` (``wrong``, or ``right`` to take a mark back) and,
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
        status = await run_in_threadpool(history.call, "learning", {})
        refusal = "" if request.scope.get(MAY_EDIT, True) else NO_RIGHT
        return json_response({**status, "refusal": refusal})

    @reporting
    async def learn(request: Request) -> Response:
        """Starts learning from a camera's marks, applies an unconfirmed result, or undoes the
        update in use. The JSON body has ``camera`` and ``action`` (``learn``, ``confirm`` or
        ``undo``). ``node=`` names the peer that has the marks. The status is 403 without the right
        to edit, or from another origin.
        """
        return await change(request, "learn")

    return [
        Route("/past/verdicts", judge, methods=["POST"]),
        Route("/past/marks", mark, methods=["POST"]),
        Route("/past/learning", learning),
        Route("/past/learning", learn, methods=["POST"]),
    ]


def _require_editor(request: Request) -> None:
    if not request.scope.get(MAY_EDIT, True):
        raise HTTPException(403, f"{NO_RIGHT}\n")
    try:
        check_origin(request)
    except PortalError as error:
        raise HTTPException(error.status, f"{error}\n") from None
