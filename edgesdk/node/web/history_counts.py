"""HTTP routes for the counts of lines and zones, as JSON and as CSV."""

from __future__ import annotations

from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from edgesdk.node.web.history_requests import csv_download, reporting
from edgesdk.node.web.routing import json_response
from edgesdk.support.web.views import HistoryView


def count_routes(history: HistoryView) -> list[Route]:
    """Returns the routes that report the counts of *history* and of its peers."""

    @reporting
    async def counts(request: Request) -> Response:
        """Returns the counts of each line and zone in the whole cluster: for today, for each
        period, and for the same periods a week earlier. ``from=`` and ``to=`` are the first and
        last day in the node's time zone, such as ``2026-12-17``, and today by default. ``step=`` is
        ``hour`` or ``day``. ``camera=`` and ``name=`` select counters. Until ``complete`` is true,
        some periods are marked ``pending``: ask again.
        """
        return json_response(await run_in_threadpool(history.call, "counts", _query(request)))

    @reporting
    async def counts_csv(request: Request) -> Response:
        """Returns the same counts as CSV for spreadsheets, with the same parameters: ``from=``,
        ``to=``, ``step=``, ``camera=`` and ``name=``. It waits up to a minute for pending periods.
        """
        chunks = await run_in_threadpool(history.call, "counts_csv", _query(request))
        return csv_download("counts.csv", chunks)

    return [Route("/past/counts", counts), Route("/past/counts.csv", counts_csv)]


def _query(request: Request) -> dict[str, str]:
    return {name: value for name, value in request.query_params.items() if value}
