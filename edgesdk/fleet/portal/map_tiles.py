"""The optional tile server of the map: its setting, and the page's permission to load from it."""

from __future__ import annotations

import re
from contextlib import suppress

import msgspec
from starlette.datastructures import MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.database import Database

__all__ = ["TILE_HEADER", "MapTiles", "TilePolicy", "load_tiles", "save_tiles"]

TILE_HEADER = "x-tile-origins"
"""The header by which a page asks :class:`TilePolicy` for origins. It is not sent to the client."""

# The origin goes into a Content-Security-Policy, so it may contain nothing but a host and a port.
_TEMPLATE = re.compile(
    r"(https?://(?:\{s\}\.)?[A-Za-z0-9][A-Za-z0-9.-]*(?::\d{1,5})?)/(?:[^\s{}]|\{(?:[zxr]|-?y)\})*"
)


class MapTiles(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A tile server: a *url* with ``{z}``, ``{x}`` and ``{y}``, and the *attribution* that its
    licence requires, as plain text. Without a URL, the map shows its offline outline."""

    url: str = ""
    attribution: str = ""

    def origins(self) -> str:
        """Returns the origins that serve the tiles, separated by spaces."""
        match = _TEMPLATE.fullmatch(self.url)
        hosts = [match[1].replace("{s}", subdomain) for subdomain in "abc"] if match else []
        return " ".join(dict.fromkeys(hosts))


def load_tiles(database: Database) -> MapTiles:
    """Returns the stored setting."""
    row = database.read.execute("SELECT value FROM setting WHERE name = 'tiles'").fetchone()
    with suppress(TypeError, msgspec.DecodeError):
        return msgspec.json.decode(row[0], type=MapTiles)
    return MapTiles()


def save_tiles(database: Database, tiles: MapTiles) -> None:
    """Stores the setting. Raises PortalError if it is invalid."""
    if len(tiles.url) > 1000 or len(tiles.attribution) > 300:
        raise PortalError("the tile URL may have 1000 characters, and the attribution 300")
    has_placeholders = all(part in tiles.url for part in ("{z}", "{x}", "y}"))  # {y} or {-y}
    if tiles.url and not (tiles.origins() and has_placeholders):
        raise PortalError(
            "the tile URL is invalid: expected one such as https://HOST/{z}/{x}/{y}.png, without "
            "a user name or password"
        )
    if tiles.url and not tiles.attribution.strip():
        raise PortalError(
            "the tiles need an attribution: enter the one that their provider asks for"
        )
    with database.write() as rows:
        value = msgspec.json.encode(tiles).decode()
        rows.execute("INSERT OR REPLACE INTO setting VALUES ('tiles', ?)", [value])


class TilePolicy:
    """Adds the origins in a response's :data:`TILE_HEADER` to the image sources of its policy."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_origins(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                name = "content-security-policy"
                if origins := headers.get(TILE_HEADER):
                    headers[name] = headers[name].replace("img-src ", f"img-src {origins} ")
                del headers[TILE_HEADER]
            await send(message)

        await self._app(scope, receive, send_with_origins)
