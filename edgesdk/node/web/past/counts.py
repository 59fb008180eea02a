"""HTTP routes for the counts of lines, zones and places, as JSON and as CSV."""

from __future__ import annotations

import logging
from typing import Any

import msgspec
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from edgesdk.errors import EdgeError, UsageError
from edgesdk.node.web.editing import account_of
from edgesdk.node.web.past.requests import (
    ask_node,
    csv_download,
    posted,
    reporting,
    require_editor,
    time_ms,
)
from edgesdk.node.web.routing import json_response
from edgesdk.support.node_requests import is_too_old
from edgesdk.support.web.views import HistoryView

log = logging.getLogger(__name__)


def count_routes(history: HistoryView) -> list[Route]:
    """Returns the routes that report the counts of *history* and of its peers."""

    @reporting
    async def counts(request: Request) -> Response:
        """Returns the counts of each line and zone in the whole cluster: for today, for each
        period, and for the same periods a week earlier. ``from=`` and ``to=`` are the first and
        last day in the node's time zone, such as ``2026-12-17``, and today by default. Either may
        be a time at a quarter of an hour, such as ``2026-12-17T11:45``; other times get status 400.
        ``step=`` is ``quarter``, ``hour`` or ``day``. ``camera=``, ``app=`` and ``name=`` select
        counters. Until ``complete`` is true, some periods are ``pending``: ask again. ``place=``
        selects one of the ``places``.
        """
        return json_response(await run_in_threadpool(history.counts, _query(request), waits=False))

    @reporting
    async def counts_csv(request: Request) -> Response:
        """Returns the same counts as CSV for spreadsheets, with the same parameters: ``from=``,
        ``to=``, ``step=``, ``camera=``, ``app=`` and ``name=``. It waits up to a minute for pending
        periods. With ``place=``, it has that place's visitors, peak and occupancy instead.
        """
        chunks = await run_in_threadpool(history.counts_csv, _query(request))
        return csv_download("counts.csv", chunks)

    @reporting
    async def heat(request: Request) -> Response:
        """Returns where a camera's objects spent their time, or null if it has no stored results.
        ``from=`` and ``to=`` are required, in milliseconds since the Unix epoch, and are widened to
        quarters of an hour. ``class=`` selects one class. ``node=`` names a peer, which answers
        only if the camera's frames may leave it.
        """
        start, end = time_ms(request, "from"), time_ms(request, "to")
        if start is None or end is None or start >= end:
            raise UsageError("expected from= and to= in milliseconds")
        body = {"at": start, "until": end, "label": request.query_params.get("class", "")}
        try:
            return json_response(
                await ask_node(history, request, "heat", **body, **request.path_params)
            )
        except EdgeError as error:
            if is_too_old(error):
                raise UsageError("the camera's node is too old for heat maps; upgrade it") from None
            raise

    @reporting
    async def places(request: Request) -> Response:
        """Returns the estimated occupancy now of each place of this node, or of ``node=``."""
        node = request.query_params.get("node", "")
        return json_response(await run_in_threadpool(history.places, node))

    @reporting
    async def correct(request: Request) -> Response:
        """Sets an occupancy by hand, and returns the node's places. The JSON body has ``place`` and
        ``occupancy``. ``node=`` names the place's node. The status is 403 without the right to
        edit, or from another origin.
        """
        require_editor(request)
        body = msgspec.json.decode(await posted(request), type=dict[str, Any])
        node = request.query_params.get("node", "")
        statuses = await run_in_threadpool(history.places, node, body)
        log.info("place %s: set to %s by %s", body["place"], body["occupancy"], account_of(request))
        return json_response(statuses)

    return [
        Route("/past/counts", counts),
        Route("/past/counts.csv", counts_csv),
        Route("/past/{camera}/heat", heat),
        Route("/past/places", places),
        Route("/past/places", correct, methods=["POST"]),
    ]


def _query(request: Request) -> dict[str, str]:
    return {name: value for name, value in request.query_params.items() if value}
