"""Assembles a whole node from its configuration: the runtime, cluster membership, history, the
detector pool and the web UI.

Every way to run a node goes through :func:`start_node`, which neither handles signals nor prints.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from edgesdk.node.check import ConfigReport, check_node
    from edgesdk.node.running import RunningNode, start_node

__all__ = ["ConfigReport", "RunningNode", "check_node", "start_node"]


def __getattr__(name: str) -> Any:
    # On first use, because the subpackages must be importable without the whole runtime.
    if name in ("ConfigReport", "check_node"):
        return getattr(importlib.import_module("edgesdk.node.check"), name)
    if name in ("RunningNode", "start_node"):
        return getattr(importlib.import_module("edgesdk.node.running"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
