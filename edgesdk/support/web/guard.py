"""Host header validation and browser security headers for the web servers."""

from __future__ import annotations

import re
from collections.abc import Iterable

from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

# Pages may load only same-origin resources, and other origins may not embed them.
_HEADERS = (
    (b"content-security-policy", b"default-src 'none'; script-src 'self'; style-src 'self'; "
     b"img-src 'self' data: blob:; media-src 'self' blob:; connect-src 'self'; base-uri 'none'; "
     b"form-action 'none'; frame-ancestors 'none'"),
    (b"cross-origin-resource-policy", b"same-origin"),
    (b"x-content-type-options", b"nosniff"),
    (b"referrer-policy", b"no-referrer"),
    (b"cache-control", b"no-store"),
)  # fmt: skip
_WRONG_HOST = "this host name is not allowed: use localhost, or the name of the reverse proxy\n"
# The router converts numbers in a path, and int() raises beyond 4300 digits.
_PATH_CHARACTERS = 4096
_HOST = re.compile(r"(?P<name>\[[0-9a-fA-F:.]+\]|[^:]+)(?::[0-9]{1,5})?")


class HostGuard:
    """Rejects requests whose host is not in *names* (DNS rebinding), and adds security headers.

    any_host: admit every host, for a server whose certificate and cookies already bind its name.
    """

    def __init__(self, app: ASGIApp, names: Iterable[str], *, any_host: bool = False) -> None:
        self._app = app
        self._any_host = any_host
        own = {f"[{name}]" if ":" in name else name.lower() for name in names}
        self._names = {"localhost", "127.0.0.1", "[::1]", *own}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def guarded(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [*message.get("headers", ()), *_HEADERS]
            await send(message)

        if scope["type"] != "http":
            return
        if not self._is_own(scope):
            answer = PlainTextResponse(_WRONG_HOST, 421)
            await answer(scope, receive, guarded)
        elif len(scope["path"]) > _PATH_CHARACTERS:
            await PlainTextResponse("the path is too long\n", 414)(scope, receive, guarded)
        else:
            await self._app(scope, receive, guarded)

    def _is_own(self, scope: Scope) -> bool:
        hosts = [value for name, value in scope["headers"] if name == b"host"]
        if len(hosts) != 1:
            return False
        match = _HOST.fullmatch(hosts[0].decode("latin-1"))
        return match is not None and (self._any_host or match["name"].lower() in self._names)
