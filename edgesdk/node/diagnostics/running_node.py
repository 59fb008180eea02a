"""Reports the problems of the node that runs with a configuration file."""

from __future__ import annotations

from pathlib import Path

from edgesdk.config import load_config
from edgesdk.errors import EdgeError
from edgesdk.integrations.pool.local_node import pool_status
from edgesdk.runtime.node_spec import node_name
from edgesdk.support.records import Check

_AREA = "running node"


def check_running_node(config_file: Path) -> list[Check]:
    """Returns a check for each problem; none if the node's local web UI does not answer."""
    try:
        config = load_config(config_file, warns=False)
        status = pool_status(config.web.listen) if config.web.listen else None
    except EdgeError:
        return []
    if status is None or status.problems is None or status.node != node_name(config.node):
        return []

    checks = [Check(status.node, "limited", text, area=_AREA) for text in status.problems]
    return checks or [Check(status.node, "ok", "it reports no problem", area=_AREA)]
