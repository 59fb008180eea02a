"""Applies a configuration's ``[history]`` table and ``where`` queries.

The history package is imported only when it is used.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.graph.plan import ExecutionPlan
    from edgesdk.runtime import Node
    from edgesdk.runtime.pipeline.services import FrameHistory
    from edgesdk.runtime.video_probe import VideoProbe
    from edgesdk.support.web.views import HistoryView


def history_of(
    config: Config, plan: Callable[[], ExecutionPlan | None] = lambda: None
) -> FrameHistory | None:
    """Opens the node's history. Returns None, without importing it, if history is disabled."""
    if config.history is None:
        return None
    from edgesdk.history.node_history import open_history

    return open_history(config, plan)


def chosen_cameras(
    config: Config, before: Mapping[str, tuple[str, ...]], probe: VideoProbe | None = None
) -> dict[str, tuple[str, ...]]:
    """Returns the cameras that each application's ``where`` query selects."""
    if all(app.where is None for app in config.apps.values()):
        return {}
    from edgesdk.history.sql.criteria import choose_cameras

    return choose_cameras(config, before, probe=probe)


def with_cameras(config: Config, chosen: Mapping[str, tuple[str, ...]]) -> Config:
    """Returns *config* with the *chosen* cameras for the applications that are named there."""
    from msgspec.structs import replace

    updated = {
        name: replace(config.apps[name], cameras=cameras) for name, cameras in chosen.items()
    }
    return replace(config, apps={**config.apps, **updated})


def history_view(node: Node) -> HistoryView:
    """Returns the web UI's view of the history of *node*, if it has one, and of its peers."""
    from edgesdk.history.web_view import HistoryPage

    history = node.config.history
    return HistoryPage(None if history is None else Path(history.path), lambda: node.plan, node)
