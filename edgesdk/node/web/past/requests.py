"""Request parsing and error reporting that the routes under ``/past/`` share."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import msgspec
from starlette.concurrency import run_in_threadpool
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse

from edgesdk.errors import EdgeError, PortalError, UsageError
from edgesdk.node.web.editing import MAY_EDIT, NO_RIGHT
from edgesdk.support.web.sign_in import check_origin
from edgesdk.support.web.spreadsheet import CSV_MEDIA_TYPE
from edgesdk.support.web.views import HistoryView

_BODY_BYTES = 16 << 10
_LATEST_MS = 1 << 42

_Endpoint = Callable[[Request], Awaitable[Response]]


def reporting(endpoint: _Endpoint) -> _Endpoint:
    """Answers an invalid request with status 400, and any other EdgeError or OSError with 503."""

    @functools.wraps(endpoint)
    async def answer(request: Request) -> Response:
        try:
            return await endpoint(request)
        except (UsageError, msgspec.MsgspecError, UnicodeError, RecursionError) as error:
            return PlainTextResponse(f"{error}\n", 400)
        except EdgeError as error:
            return PlainTextResponse(f"{error}\n", 503)
        except OSError as error:
            return PlainTextResponse(f"the history cannot be read: {error.strerror}\n", 503)
        except asyncio.CancelledError:  # the server would log a traceback
            return PlainTextResponse("the node is stopping\n", 503)

    return answer


async def ask_node(history: HistoryView, request: Request, operation: str, /, **body: Any) -> Any:
    """Runs a history operation on the node that *request* names, outside the event loop."""
    if isinstance(body.get("at"), int) and body["at"] > _LATEST_MS:
        return None
    return await run_in_threadpool(
        history.call, operation, body, request.query_params.get("node", "")
    )


def time_ms(request: Request, name: str) -> int | None:
    """Returns the query parameter *name*, a time; None if it is absent. Raises UsageError."""
    text = request.query_params.get(name)
    if not text:
        return None
    if not (text.isascii() and text.isdigit() and len(text) < 20):
        raise UsageError(f"{name}={text[:40]}: expected milliseconds since the Unix epoch")
    return min(int(text), _LATEST_MS)


async def posted(request: Request, max_bytes: int = _BODY_BYTES) -> bytes:
    """Returns the JSON body. Raises HTTPException for another type, or for a longer one."""
    if request.headers.get("content-type") != "application/json":
        raise HTTPException(415, "expected Content-Type: application/json\n")
    body = b""
    async for part in request.stream():
        body += part
        if len(body) > max_bytes:
            raise HTTPException(413, f"the request body is larger than {max_bytes >> 10} KB\n")
    return body


def csv_download(name: str, chunks: Iterable[bytes]) -> Response:
    """Returns a CSV file. *chunks* is consumed outside the event loop."""
    headers = {"Content-Disposition": f'attachment; filename="{name}"'}
    return StreamingResponse(chunks, media_type=CSV_MEDIA_TYPE, headers=headers)


def require_editor(request: Request) -> None:
    """Raises HTTPException without the right to edit, or for a request from another origin."""
    if not request.scope.get(MAY_EDIT, True):
        raise HTTPException(403, f"{NO_RIGHT}\n")
    try:
        check_origin(request)
    except PortalError as error:
        raise HTTPException(error.status, f"{error}\n") from None
