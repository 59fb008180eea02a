"""The portal's web application: pages, sessions and authorisation of API requests."""

from __future__ import annotations

import logging
import re
from collections.abc import Awaitable, Callable, Iterable
from importlib.resources import files
from string import Template
from typing import Any
from urllib.parse import urlencode

from starlette import routing
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.types import ASGIApp

from edgesdk.errors import EdgeError, PortalError
from edgesdk.fleet.portal.accounts import User
from edgesdk.fleet.portal.api import ROUTES, Call, Portal, Route
from edgesdk.fleet.portal.cameras.errors import without_addresses
from edgesdk.fleet.portal.map_tiles import TILE_HEADER, TilePolicy, load_tiles
from edgesdk.support.background import failing_loops
from edgesdk.support.records import encode
from edgesdk.support.redaction import redact
from edgesdk.support.web.guard import HostGuard, proxy_names
from edgesdk.support.web.sign_in import check_origin, read_body, session_secret, sign_in_routes
from edgesdk.support.web.tokens import bearer_token

__all__ = ["make_portal_app"]

_log = logging.getLogger("edgesdk.fleet.portal")

_COOKIE = "edgesdk-portal"
_PAGES = {"/": "cameras", "/jobs": "jobs", "/jobs/{id:int}": "jobs", "/settings": "settings"}
_MEDIA_TYPES = {
    "css": "text/css",
    "js": "text/javascript",
    "json": "application/json",
}
_STATIC_PACKAGES = {"page": "edgesdk.fleet.portal", "shared": "edgesdk.support.web"}
_STATIC_FILE = re.compile(r"(?:vendor/)?[a-z_]+\.(css|js|json)")


def make_portal_app(portal: Portal, *, names: Iterable[str] = ()) -> ASGIApp:
    """Creates the ASGI application.

    *names* are the ``NAME`` or ``NAME:PORT`` at which a local reverse proxy serves the portal over
    HTTPS. Without them, only requests addressed to localhost are accepted.
    """
    proxies = list(names)

    def page(name: str) -> Callable[[Request], Awaitable[Response]]:
        frame = Template(_read_file("frame.html").decode())
        body = _read_file(f"{name}.html").decode()
        text = frame.substitute(name=name, title=name.capitalize(), body=body)

        async def answer(request: Request) -> Response:
            """Returns a page of the portal, or redirects to ``/login`` if there is no session."""
            if await run_in_threadpool(_user, portal, request) is None:
                link = f"{request.url.path}?{request.url.query}".rstrip("?")
                query = "" if link == "/" else f"?{urlencode({'next': link})}"
                return RedirectResponse(f"/login{query}", 303)
            headers = {}
            if name == "cameras":
                tiles = await run_in_threadpool(load_tiles, portal.accounts.database)
                headers[TILE_HEADER] = tiles.origins()
            return Response(text, headers=headers, media_type="text/html")

        return answer

    async def login_page(request: Request) -> Response:
        """Returns the sign-in page, which also accepts invitation links."""
        return Response(_read_file("login.html"), media_type="text/html")

    async def static(request: Request) -> Response:
        """Returns a style sheet, script or data file of the portal's pages."""
        folder, _, name = request.url.path.removeprefix("/").partition("/")
        file = files(_STATIC_PACKAGES[folder]) / "page" / name
        if not _STATIC_FILE.fullmatch(name) or not file.is_file():
            raise PortalError(f"there is no page {name[:60]!r}", status=404)
        return Response(file.read_bytes(), media_type=_MEDIA_TYPES[name.rpartition(".")[2]])

    async def ready(request: Request) -> Response:
        """Readiness check, without authentication. ``degraded`` names each background task that
        keeps failing; the portal's log has the errors.
        """
        degraded = [f"background task {task!r} keeps failing" for task in sorted(failing_loops())]
        return _json({"schema": 1, "ready": True, "not_ready": [], "degraded": degraded})

    async def error_response(request: Request, error: Exception) -> Response:
        if isinstance(error, PortalError):
            return _json({"error": redact(str(error))}, error.status)
        if isinstance(error, EdgeError):
            return _json({"error": redact(without_addresses(str(error)))}, 502)
        _log.error("%s: %s: %s", request.url.path, type(error).__name__, redact(str(error)))
        return _json({"error": "internal error; see the portal's log"}, 500)

    return Starlette(
        routes=[
            *(routing.Route(path, page(name)) for path, name in _PAGES.items()),
            routing.Route("/login", login_page),
            routing.Route("/readyz", ready),
            routing.Route("/page/{name}", static),
            routing.Route("/page/vendor/{name}", static),
            routing.Route("/shared/{name}", static),
            *sign_in_routes(portal.accounts, _COOKIE, proxy_names(proxies)),
            *(
                routing.Route(route.path, _endpoint(portal, route), methods=[route.method])
                for route in ROUTES
            ),
        ],
        middleware=[Middleware(TilePolicy), Middleware(HostGuard, proxies=proxies)],
        exception_handlers={EdgeError: error_response, Exception: error_response},
    )


def _endpoint(portal: Portal, route: Route) -> Callable[[Request], Awaitable[Response]]:
    def authorise(request: Request) -> User:
        user = _user(portal, request)
        if user is None:
            raise PortalError("sign in first", status=401)
        if not user.has_role(route.role):
            raise PortalError(
                f"this requires the role {route.role}; your role is {user.role}", status=403
            )
        return user

    def answer(request: Request, body: bytes) -> Response:
        # Authorise again now that the body has arrived: a client could delay it until its
        # credentials have been revoked.
        call = Call(
            portal, authorise(request), request.path_params, dict(request.query_params), body
        )
        if request.path_params.get("id", 0) >= 1 << 63:  # SQLite cannot even compare it
            raise PortalError("there is no such id", status=404)
        if route.method != "GET":
            portal.ownership.check(call.user, route.changes(call))
        result = route.answer(call)
        return result if isinstance(result, Response) else _json(result)

    async def endpoint(request: Request) -> Response:
        if route.method == "GET":
            return await run_in_threadpool(answer, request, b"")
        if bearer_token(request) is None:  # Browsers send the cookie with cross-site requests too.
            check_origin(request)
        # Authorise first, so that an unauthorised client cannot upload a large body.
        await run_in_threadpool(authorise, request)
        return await run_in_threadpool(answer, request, await read_body(request, route.max_bytes))

    return endpoint


def _user(portal: Portal, request: Request) -> User | None:
    if (token := bearer_token(request)) is not None:
        return portal.accounts.of_token(token)
    return portal.accounts.of_session(session_secret(request, _COOKIE))


def _json(document: Any, status: int = 200) -> Response:
    return Response(encode(document), status, media_type="application/json")


def _read_file(name: str) -> bytes:
    return (files("edgesdk.fleet.portal") / "page" / name).read_bytes()
