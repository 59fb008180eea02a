"""Assembles a whole node from its configuration: the runtime, cluster membership, history, the
detector pool and the web UI.

Every way to run a node goes through :func:`start_node`. Nothing here handles signals or prints.
"""

from edgesdk.assembly.check import ConfigReport, check_node
from edgesdk.assembly.node import RunningNode, start_node

__all__ = ["ConfigReport", "RunningNode", "check_node", "start_node"]
