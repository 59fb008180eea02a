"""HTTP routes for the tallies of the page Audit."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import msgspec
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from edgesdk.node.web.past.requests import csv_download, posted, reporting, require_editor
from edgesdk.node.web.routing import json_response
from edgesdk.support.web.views import HistoryView, TallyView

_TALLY_BYTES = 2 << 20
_Result = TypeVar("_Result")


def tally_routes(history: HistoryView) -> list[Route]:
    """Returns the routes under ``/tallies``."""

    async def run(action: Callable[[TallyView], _Result]) -> _Result:
        return await run_in_threadpool(lambda: action(history.tallies()))

    @reporting
    async def tallies(request: Request) -> Response:
        """Returns the ``tallies`` that this node keeps, by id, and its ``time_zone``. ``notes``
        names unreadable ones."""
        return json_response(await run(lambda tallies: tallies.listing()))

    @reporting
    async def save(request: Request) -> Response:
        """Stores a tally of up to 2 MB under an id of digits, hyphens and lower-case letters, and
        returns it with its next ``revision``. The status is 400 if the stored one has another
        revision, and 403 without the right to edit or from another origin.
        """
        require_editor(request)
        tally = msgspec.json.decode(await posted(request, _TALLY_BYTES))
        return json_response(await run(lambda tallies: tallies.save(_id_of(request), tally)))

    @reporting
    async def delete(request: Request) -> Response:
        """Deletes a tally. The status is 403 without the right to edit, or from another origin."""
        require_editor(request)
        return json_response(await run(lambda tallies: tallies.delete(_id_of(request))))

    @reporting
    async def download(request: Request) -> Response:
        """Returns a tally as CSV, which ``edgesdk counts --compare`` reads."""
        return csv_download("tally.csv", await run(lambda tallies: tallies.csv(_id_of(request))))

    @reporting
    async def comparison(request: Request) -> Response:
        """Compares a tally with the stored counts of its camera. The JSON body is ignored."""
        await posted(request)
        return json_response(await run(lambda tallies: tallies.compare(_id_of(request))))

    return [
        Route("/tallies", tallies),
        Route("/tallies/{tally}.csv", download),
        Route("/tallies/{tally}", save, methods=["PUT"]),
        Route("/tallies/{tally}", delete, methods=["DELETE"]),
        Route("/tallies/{tally}/comparison", comparison, methods=["POST"]),
    ]


def _id_of(request: Request) -> str:
    return str(request.path_params["tally"])
