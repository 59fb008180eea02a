"""Serves a node's metrics, health and web UI."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from edgesdk.node.web.server import WebServer

__all__ = ["WebServer"]


def __getattr__(name: str) -> Any:
    if name != "WebServer":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from edgesdk.node.web.server import WebServer

    return WebServer
