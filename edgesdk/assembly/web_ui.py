"""Builds a node's web server from its configuration."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from edgesdk.assembly.history import past_of
from edgesdk.errors import UsageError
from edgesdk.runtime.node_spec import state_directory
from edgesdk.web.access import WebAccess
from edgesdk.web.server import WebServer
from edgesdk.web.tokens import TOKEN_FILE, ensure_token

if TYPE_CHECKING:
    from edgesdk.runtime import Node

_log = logging.getLogger("edgesdk.web")


def web_server(node: Node, listen: str) -> WebServer:
    """Returns the server for *node* on *listen*, not started yet; creates the node's token.

    Raises UsageError for an invalid address, or if the token is required and cannot be stored.
    """
    token = ""
    try:
        token = ensure_token(state_directory(node.config.node) / TOKEN_FILE)
    except UsageError as error:
        if node.config.web.require_token:
            raise
        _log.warning("the web UI has no token, and admits only this user and root: %s", error)
    access = WebAccess(token, lambda: node.config.web.require_token)
    return WebServer(node, listen, past_of(node), access=access)
