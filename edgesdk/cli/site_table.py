"""Renders a site's summary for ``cluster status``, in the order of the page Cluster."""

from __future__ import annotations

from collections.abc import Iterator

from rich.console import RenderableType
from rich.table import Table
from rich.text import Text

from edgesdk.cluster.summary import SiteSummary, last_seen_text

MAX_DETAILED_NODES = 6  # the table of connections grows with the square of the nodes

_NODE_STYLES = {"offline": "red", "problem": "red", "not answering": "yellow", "stopped": "dim"}


def site_parts(site: SiteSummary) -> Iterator[RenderableType]:
    """Yields the headline, the problems, the nodes and the cameras."""
    yield Text(site.headline, style="bold")
    for problem in site.problems:
        yield Text(problem, style="red")

    nodes = _table(
        "node", "state", "version", "device", "load", "cameras", "disk free", "offloaded"
    )
    for node in site.nodes:
        cells = (
            node.node,
            node.state + last_seen_text(node.last_seen),
            node.version,
            node.device,
            "" if node.load is None else f"{node.load:.0%}",
            str(node.cameras),
            "" if node.free_bytes is None else f"{node.free_bytes / 1e9:.1f} GB",
            f"{node.offloaded:g}/s" if node.offloaded else "",
        )
        nodes.add_row(*(Text(cell or "-") for cell in cells), style=_NODE_STYLES.get(node.state))
    yield from ("", nodes, "")

    cameras = _table("camera", "place", "node", "state", "fps")
    for camera in site.cameras:
        texts = camera.name, camera.place or "-", camera.node, camera.state, f"{camera.fps:.1f}"
        cameras.add_row(*map(Text, texts), style="red" if camera.problem else None)
    if site.cameras:
        yield from (cameras, "")


def _table(*headings: str) -> Table:
    table = Table(box=None, header_style="bold", pad_edge=False)
    for heading in headings:
        table.add_column(heading, overflow="fold")
    return table
