"""HTTP routes for recordings: timeline, frames, operator outputs, annotations and SQL queries."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from edgesdk.errors import CaptureError, UsageError
from edgesdk.records import encode
from edgesdk.snapshot import PastView

_BODY_BYTES = 16 << 10
_MS = 1_000_000


def past_routes(past: PastView) -> list[Route]:
    """Returns the routes under ``/past/``, which serve the recordings in *past*.

    Times in URLs are milliseconds since the Unix epoch. Requests that modify data or are expensive
    must be JSON POSTs, which a page on another origin cannot send.
    """

    async def timeline(request: Request) -> Response:
        """Returns, for each camera, the periods that have video and the number of detections per
        time step. ``from=`` and ``to=`` are required, in milliseconds since the Unix epoch.
        """
        start, end = (_whole(request.query_params.get(name)) for name in ("from", "to"))
        if not 0 <= start < end < 1 << 43:
            return PlainTextResponse("expected from= and to= in milliseconds\n", 400)
        return await _answer(past.timeline, start * _MS, end * _MS)

    async def picture(request: Request) -> Response:
        """Returns the recorded frame nearest to ``at`` (milliseconds since the Unix epoch) as a
        JPEG, or status 404 if there is none.
        """
        jpeg = await _asked(past.picture, request)
        if not jpeg:
            return PlainTextResponse("no frame is recorded at that time\n", 404)
        return Response(jpeg, media_type="image/jpeg")

    async def moment(request: Request) -> Response:
        """Returns each operator's stored output for the frame nearest to ``at`` (milliseconds since
        the Unix epoch), or status 404 if there is none.
        """
        found = await _asked(past.moment, request)
        if found is None:
            return PlainTextResponse("no results are stored for that time\n", 404)
        return Response(encode(found), media_type="application/json")

    async def judge(request: Request) -> Response:
        """Stores an annotation. The JSON body identifies the frame (``camera``, ``utc_ns``,
        ``incarnation``, ``sequence``) and has a ``verdict`` (``right``, ``wrong`` or ``missing``),
        a ``label``, a ``box`` (x1, y1, x2, y2 as fractions of the frame) and, optionally, the
        ``operator`` that made the detection.
        """
        return await _posted(request, past.judge)

    async def query(request: Request) -> Response:
        """Runs one SQL SELECT on the stored results and returns ``columns`` and ``rows``. The body
        is the statement as a JSON string, at most 16 KB.
        """
        return await _posted(request, lambda body: past.query(msgspec.json.decode(body, type=str)))

    async def export(request: Request) -> Response:
        """Returns all annotations and their images as a ZIP archive in COCO format."""
        made = await run_in_threadpool(past.export)
        name = 'attachment; filename="verdicts-coco.zip"'
        return Response(made, media_type="application/zip", headers={"Content-Disposition": name})

    return [
        Route("/past/timeline", timeline),
        Route("/past/{camera}/{at:int}.jpg", picture),
        Route("/past/{camera}/{at:int}.json", moment),
        Route("/past/verdicts", judge, methods=["POST"]),
        Route("/past/verdicts.zip", export),
        Route("/past/query", query, methods=["POST"]),
    ]


def _whole(text: str | None) -> int:
    return int(text) if text is not None and text.isascii() and text.isdigit() else -1


async def _asked(function: Callable[[str, int], Any], request: Request) -> Any:
    camera, at = request.path_params["camera"], request.path_params["at"]
    if not 0 <= at < 1 << 43:
        return None
    try:
        return await run_in_threadpool(function, camera, at * _MS)
    except CaptureError:
        return None


async def _posted(request: Request, function: Callable[[bytes], Any]) -> Response:
    if request.headers.get("content-type") != "application/json":
        return PlainTextResponse("expected Content-Type: application/json\n", 415)
    body = b""
    async for part in request.stream():
        body += part
        if len(body) > _BODY_BYTES:
            return PlainTextResponse("the request body is larger than 16 KB\n", 413)
    return await _answer(function, body)


async def _answer(function: Callable[..., Any], *values: Any) -> Response:
    try:
        found = await run_in_threadpool(function, *values)
    except (UsageError, msgspec.MsgspecError) as error:
        return PlainTextResponse(f"{error}\n", 400)
    return Response(encode(found), media_type="application/json")
