"""Static files, JSON responses and error handling of a node's HTTP applications."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from importlib.resources import files
from pathlib import PurePosixPath
from typing import Any

from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from edgesdk.support.records import encode
from edgesdk.support.redaction import redact

_log = logging.getLogger("edgesdk.node.web")

_MEDIA_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}


def application(routes: Sequence[Route], guards: Sequence[Middleware]) -> Starlette:
    """Returns an application that logs unexpected errors, and answers them with status 500."""

    async def failed(request: Request, error: Exception) -> Response:
        _log.error("%s: %s: %s", request.url.path, type(error).__name__, redact(str(error)))
        return PlainTextResponse("internal error; see the node's log\n", 500)

    return Starlette(routes=routes, middleware=guards, exception_handlers={Exception: failed})


def json_response(document: Any, status: int = 200) -> Response:
    """Returns *document*, which may contain structs, as JSON."""
    return Response(encode(document), status, media_type="application/json")


def page_routes() -> list[Route]:
    """Returns a route for each file in ``page/``. ``NAME.html`` is served as ``/NAME``."""
    file_by_path = dict(_files(files("edgesdk.node.web") / "page", PurePosixPath("/")))
    file_by_path.update(_files(files("edgesdk.support.web") / "page", PurePosixPath("/shared")))

    async def page(request: Request) -> Response:
        """Returns a page, style sheet or script of the web UI."""
        file, media_type = file_by_path[request.scope["path"]]
        return Response(file.read_bytes(), media_type=media_type)

    return [Route(path, page) for path in file_by_path]


def _files(folder: Any, url_prefix: PurePosixPath) -> Iterator[tuple[str, tuple[Any, str]]]:
    for file in folder.iterdir():
        path = url_prefix / file.name
        if file.is_dir():
            yield from _files(file, path)
        elif path.suffix in _MEDIA_TYPES:
            route = str(path).removesuffix("index.html").removesuffix(".html")
            yield route, (file, _MEDIA_TYPES[path.suffix])
