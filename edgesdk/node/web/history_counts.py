"""HTTP routes for the counts of lines, zones and places, as JSON and as CSV."""

from __future__ import annotations

import logging
from typing import Any

import msgspec
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from edgesdk.node.web.editing import account_of
from edgesdk.node.web.history_requests import (
    ask_node,
    csv_download,
    posted,
    reporting,
    require_editor,
)
from edgesdk.node.web.routing import json_response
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
        ``step=`` is ``quarter``, ``hour`` or ``day``. ``camera=`` and ``name=`` select counters.
        Until ``complete`` is true, some periods are ``pending``: ask again. ``place=`` selects one
        of the ``places``.
        """
        return json_response(await run_in_threadpool(history.call, "counts", _query(request)))

    @reporting
    async def counts_csv(request: Request) -> Response:
        """Returns the same counts as CSV for spreadsheets, with the same parameters: ``from=``,
        ``to=``, ``step=``, ``camera=`` and ``name=``. It waits up to a minute for pending periods.
        With ``place=``, it has that place's visitors, peak and occupancy instead.
        """
        chunks = await run_in_threadpool(history.call, "counts_csv", _query(request))
        return csv_download("counts.csv", chunks)

    @reporting
    async def places(request: Request) -> Response:
        """Returns the estimated occupancy now of each place of this node, or of ``node=``."""
        return json_response(await ask_node(history, request, "places"))

    @reporting
    async def correct(request: Request) -> Response:
        """Sets an occupancy by hand, and returns the node's places. The JSON body has ``place`` and
        ``occupancy``. ``node=`` names the place's node. The status is 403 without the right to
        edit, or from another origin.
        """
        require_editor(request)
        body = msgspec.json.decode(await posted(request), type=dict[str, Any])
        statuses = await ask_node(history, request, "places", correction=body)
        log.info("place %s: set to %s by %s", body["place"], body["occupancy"], account_of(request))
        return json_response(statuses)

    return [
        Route("/past/counts", counts),
        Route("/past/counts.csv", counts_csv),
        Route("/past/places", places),
        Route("/past/places", correct, methods=["POST"]),
    ]


def _query(request: Request) -> dict[str, str]:
    return {name: value for name, value in request.query_params.items() if value}
