"""HTTP routes for signing in and out, shared by the portal and a node's web UI."""

from __future__ import annotations

import io
import time
from collections.abc import Callable, Collection
from typing import Any

import msgspec
from starlette.concurrency import run_in_threadpool
from starlette.requests import HTTPConnection, Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from edgesdk.errors import PortalError
from edgesdk.support.web.passwords import SESSION_S, Passwords


class _SignIn(msgspec.Struct, forbid_unknown_fields=True):
    name: str
    password: str


class _Acceptance(msgspec.Struct, forbid_unknown_fields=True):
    invitation: str
    password: str


_DOWNLOAD_HEADERS = (b"content-disposition", b"content-length")
_SESSION_CHECK_S = 1.0


def sign_in_routes(accounts: Passwords, cookie: str, proxy_hosts: Collection[str]) -> list[Route]:
    """Returns the routes that begin and end sessions. They raise PortalError.

    cookie: the prefix of the session cookie's name.
    proxy_hosts: the lower-case host names of an HTTPS reverse proxy, whose X-Forwarded-For is
        trusted.
    """

    async def sign_in(request: Request) -> Response:
        """Signs in with ``name`` and ``password`` from the JSON body, and sets a session cookie
        that is valid for 14 days.
        """
        body = await read_json(request, _SignIn)
        client = ""  # on loopback, all clients have one address
        if request.url.hostname in proxy_hosts:
            forwarded = ",".join(request.headers.getlist("x-forwarded-for"))
            client = forwarded.rpartition(",")[2].strip()
        elif request.url.scheme == "https" and request.client is not None:
            client = request.client.host
        return _session_response(
            request,
            await run_in_threadpool(accounts.sign_in, body.name, body.password, client),
        )

    async def accept(request: Request) -> Response:
        """Accepts an invitation. The JSON body has the ``invitation`` secret and the account's new
        ``password``. Sets a session cookie.
        """
        body = await read_json(request, _Acceptance)
        secret = await run_in_threadpool(accounts.accept, body.invitation, body.password)
        return _session_response(request, secret)

    async def sign_out(request: Request) -> Response:
        """Ends the current session and deletes its cookie."""
        check_origin(request)
        await run_in_threadpool(accounts.end_session, session_secret(request, cookie))
        response = JSONResponse({})
        response.delete_cookie(_cookie(request, cookie))
        return response

    def _session_response(request: Request, secret: str) -> Response:
        response = JSONResponse({})
        response.set_cookie(
            _cookie(request, cookie),
            secret,
            max_age=SESSION_S,
            httponly=True,
            samesite="strict",
            secure=request.url.scheme == "https" or request.url.hostname in proxy_hosts,
        )
        return response

    return [
        Route("/api/login", sign_in, methods=["POST"]),
        Route("/api/invitation", accept, methods=["POST"]),
        Route("/api/logout", sign_out, methods=["POST"]),
    ]


def session_secret(request: HTTPConnection, cookie: str) -> str:
    """Returns the value of the session cookie; empty without one."""
    return request.cookies.get(_cookie(request, cookie), "")


def _cookie(request: HTTPConnection, prefix: str) -> str:
    """Returns the cookie's name: browsers share cookies between the ports of a host."""
    return f"{prefix}-{request.url.port or 443}"


def check_origin(request: HTTPConnection) -> None:
    """Raises PortalError for a cross-origin request (CSRF protection)."""
    origin = request.headers.get("origin")
    host = request.headers.get("host", "")
    origin_host = (origin or "").partition("://")[2]
    if origin is None or (host and origin_host == host):
        return

    message = (
        f"cross-origin requests are not allowed: the page is at {origin!r:.100}, but the Host "
        f"header is {host!r:.100}; a reverse proxy must pass that header on unchanged, as nginx "
        "does with $http_host"
    )
    if origin_host.partition(":")[0] == host.partition(":")[0]:
        message += ", or else its public port must follow its name in behind"
    raise PortalError(message, status=403)


async def read_json(request: Request, kind: type[Any]) -> Any:
    """Returns the small body of a same-origin request as a *kind*. Raises PortalError."""
    check_origin(request)
    try:
        return msgspec.json.decode(await read_body(request, 10_000), type=kind)
    except msgspec.DecodeError as error:
        raise PortalError(f"invalid request: {error}") from None


async def read_body(request: Request, max_bytes: int) -> bytes:
    """Returns the body. Raises PortalError once it exceeds *max_bytes* bytes."""
    too_large = PortalError(f"the request is larger than {max_bytes >> 10} KB", status=413)
    declared = request.headers.get("content-length", "")
    if declared.isdecimal() and int(declared) > max_bytes:
        raise too_large
    data = io.BytesIO()  # its getvalue() makes no copy
    async for chunk in request.stream():
        if data.tell() + len(chunk) > max_bytes:
            raise too_large
        data.write(chunk)
    return data.getvalue()


class _SessionEnded(Exception):
    pass


def while_signed_in(app: ASGIApp, find_account: Callable[[], object]) -> ASGIApp:
    """Returns *app* with streams that end once *find_account*, which may block, finds none."""

    async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
        checked_s = time.monotonic()
        is_download = False

        async def send_if_signed_in(message: Message) -> None:
            nonlocal checked_s, is_download
            is_download |= any(name in _DOWNLOAD_HEADERS for name, _ in message.get("headers", ()))
            if message.get("more_body") and time.monotonic() - checked_s >= _SESSION_CHECK_S:
                if await run_in_threadpool(find_account) is None:
                    raise _SessionEnded
                checked_s = time.monotonic()
            await send(message)

        try:
            await app(scope, receive, send_if_signed_in)
        except _SessionEnded:
            # The server breaks an unfinished response off, so that half a file does not look whole.
            # It logs that as an error, which the end of a live stream is not.
            if not is_download:
                await send({"type": "http.response.body", "body": b""})

    return guarded
