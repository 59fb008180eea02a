"""The web UI for other computers: every client signs in, whatever its address."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from urllib.parse import urlencode

import msgspec
from starlette.concurrency import run_in_threadpool
from starlette.middleware import Middleware
from starlette.requests import HTTPConnection, Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from edgesdk.errors import PortalError
from edgesdk.node.web.editing import MAY_EDIT
from edgesdk.node.web.node_accounts import NodeAccounts
from edgesdk.node.web.routing import application, json_response
from edgesdk.support.web.guard import HostGuard, proxy_names
from edgesdk.support.web.passwords import Passwords
from edgesdk.support.web.sign_in import (
    check_origin,
    read_json,
    session_secret,
    sign_in_routes,
    while_signed_in,
)
from edgesdk.support.web.tokens import bearer_token, is_token

_COOKIE = "edgesdk-remote"
_PUBLIC = {
    "/login",
    "/login.js",
    "/page.css",
    "/api/login",
    "/api/invitation",
    "/api/logout",
    "/api/session",
}
_REFUSAL = "sign in at /login, or send the node's token as 'Authorization: Bearer TOKEN'\n"


class _SessionQuery(msgspec.Struct, forbid_unknown_fields=True):
    invitation: str = ""


def make_remote_app(
    routes: Iterable[Route], accounts: NodeAccounts, token: str, proxy_hosts: Collection[str] = ()
) -> ASGIApp:
    """Creates the application of ``[web] remote``, which serves *routes* to *accounts*.

    token: admits programs that send it as a bearer token; empty for none.
    proxy_hosts: ``NAME`` or ``NAME:PORT`` of an HTTPS reverse proxy. Other names are then refused.
    """
    names = proxy_names(proxy_hosts)

    async def refused(request: Request, error: Exception) -> Response:
        assert isinstance(error, PortalError)
        return json_response({"error": str(error)}, error.status)

    async def session(request: Request) -> Response:
        """Gives the sign-in page the client's ``account``, the one ``invited`` by the body's
        ``invitation``, and whether that link ``is_open``."""
        query = await read_json(request, _SessionQuery)
        user = await run_in_threadpool(accounts.session_row, session_secret(request, _COOKIE))
        invited, is_open = await run_in_threadpool(accounts.invited, query.invitation)
        account = user["name"] if user else ""
        return json_response({"account": account, "invited": invited, "is_open": is_open})

    session_route = Route("/api/session", session, methods=["POST"])
    guards = [
        Middleware(HostGuard, proxies=proxy_hosts, any_host=not names),
        Middleware(_SessionGuard, accounts=accounts, token=token),
    ]
    app = application([*sign_in_routes(accounts, _COOKIE, names), session_route, *routes], guards)
    app.add_exception_handler(PortalError, refused)
    return app


class _SessionGuard:
    """Admits sessions and the token; a new route is guarded by default."""

    def __init__(self, app: ASGIApp, accounts: Passwords, token: str) -> None:
        self._app = app
        self._accounts = accounts
        self._token = token

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = HTTPConnection(scope)
        answer = await self._refusal(request) or self._app
        if "user" in scope:
            secret = session_secret(request, _COOKIE)
            answer = while_signed_in(answer, lambda: self._accounts.session_row(secret))
        await answer(scope, receive, send)

    async def _refusal(self, request: HTTPConnection) -> Response | None:
        scope = request.scope
        scope[MAY_EDIT] = False  # also with the token, which monitoring systems may hold
        if scope["path"] in _PUBLIC or is_token(bearer_token(request), self._token):
            return None
        secret = session_secret(request, _COOKIE)
        user = await run_in_threadpool(self._accounts.session_row, secret) if secret else None
        if user is None:
            if scope["method"] == "GET" and "text/html" in request.headers.get("accept", ""):
                requested_url = f"{scope['path']}?{request.url.query}".removesuffix("?")
                return RedirectResponse(f"/login?{urlencode({'next': requested_url})}", 303)
            headers = {"WWW-Authenticate": "Bearer", "X-Sign-In": "/login"}
            return PlainTextResponse(_REFUSAL, 401, headers=headers)
        try:
            if scope["method"] not in ("GET", "HEAD"):
                check_origin(request)
        except PortalError as error:
            return PlainTextResponse(f"{error}\n", error.status)
        scope["user"] = user["name"]
        scope[MAY_EDIT] = bool(user["may_edit"])
        return None
