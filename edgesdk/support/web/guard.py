"""Host header validation and browser security headers for the web servers."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable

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
_DEFAULT_PORT = ":443"  # browsers leave it out of an origin
_HOST = re.compile(r"(?P<name>\[[0-9a-fA-F:.]+\]|[^:]+)(?::[0-9]{1,5})?")


class HostGuard:
    """Rejects requests whose host is not in *names* (DNS rebinding), and adds security headers.

    any_host: admit every host, for a server whose certificate and cookies already bind its name.
    proxies: the public ``NAME`` or ``NAME:PORT`` of each HTTPS reverse proxy. Where a name has one
        such entry with a port, that replaces the Host header, from which proxies drop the port.
    """

    def __init__(
        self,
        app: ASGIApp,
        names: Iterable[str] = (),
        *,
        any_host: bool = False,
        proxies: Collection[str] = (),
    ) -> None:
        self._app = app
        self._any_host = any_host
        own = {f"[{name}]" if ":" in name else name.lower() for name in names}
        self._names = {"localhost", "127.0.0.1", "[::1]", *own, *proxy_names(proxies)}

        self._public_hosts: dict[str, bytes] = {}  # by name
        entries = {proxy.lower() for proxy in proxies}
        name_uses = Counter(entry.partition(":")[0] for entry in entries)
        for entry in entries:
            name, _, port = entry.partition(":")
            if port and name_uses[name] == 1:
                self._public_hosts[name] = entry.removesuffix(_DEFAULT_PORT).encode()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def guarded(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [*message.get("headers", ()), *_HEADERS]
            await send(message)

        if scope["type"] != "http":
            return
        name = _host_name(scope)
        if name is None or not (self._any_host or name in self._names):
            answer = PlainTextResponse(_WRONG_HOST, 421)
            await answer(scope, receive, guarded)
        elif len(scope["path"]) > _PATH_CHARACTERS:
            await PlainTextResponse("the path is too long\n", 414)(scope, receive, guarded)
        else:
            if name in self._public_hosts:
                others = [header for header in scope["headers"] if header[0] != b"host"]
                scope["headers"] = [(b"host", self._public_hosts[name]), *others]
            await self._app(scope, receive, guarded)


def proxy_names(proxies: Iterable[str]) -> set[str]:
    """Returns the host name, in lower case, of each ``NAME`` or ``NAME:PORT``."""
    return {proxy.partition(":")[0].lower() for proxy in proxies}


def _host_name(scope: Scope) -> str | None:
    """Returns the name in the Host header, in lower case; None unless there is one valid header."""
    hosts = [value for name, value in scope["headers"] if name == b"host"]
    match = _HOST.fullmatch(hosts[0].decode("latin-1")) if len(hosts) == 1 else None
    return None if match is None else match["name"].lower()
