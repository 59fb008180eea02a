"""Finds the cameras of a cluster that match name patterns and a query."""

from __future__ import annotations

import re
from collections.abc import Sequence

from edgesdk.cluster.broadcast import ClusterNodes
from edgesdk.deployment.cameras import matches
from edgesdk.deployment.documents import (
    LIST_CAMERAS,
    SELECT_CAMERAS,
    CameraQuestion,
    CamerasReport,
    ClusterCamera,
)
from edgesdk.deployment.survey import ask_nodes
from edgesdk.errors import UsageError
from edgesdk.history.sql.criteria import needs_video
from edgesdk.history.sql.query import CameraRow, lacks_results

_ADDRESS_PREFIX = re.compile(r"^[0-9.]+:[0-9]+: ")  # of a node's error message


def list_cameras(
    cluster: ClusterNodes, cameras: Sequence[str] = (), where: str = ""
) -> CamerasReport:
    """Returns the configured cameras of all nodes that match a pattern in *cameras*, if any are
    given, and the query *where*. Raises UsageError if the query is invalid."""
    rows, missing = find_cameras(cluster, patterns_of(cameras) or ("*",), where, listing=True)
    return CamerasReport(cameras=[ClusterCamera(**row._asdict()) for row in rows], missing=missing)


def patterns_of(cameras: Sequence[str]) -> tuple[str, ...]:
    """Splits patterns that are separated by commas. Raises UsageError for an empty one."""
    texts = [cameras] if isinstance(cameras, str) else cameras
    patterns = [part.strip() for text in texts for part in text.split(",")]
    if not all(patterns):
        raise UsageError("--cameras has an empty pattern; expected names such as 'door*' or '*'")
    return tuple(dict.fromkeys(patterns))


def find_cameras(
    cluster: ClusterNodes, patterns: Sequence[str], where: str, *, listing: bool = False
) -> tuple[list[CameraRow], dict[str, str]]:
    """Returns the matching cameras, and why the missing nodes did not answer. Raises UsageError.

    Unless it is for a *listing*, only nodes that accept programs count.
    """
    question = CameraQuestion(video=listing or needs_video(where), deployable=not listing)
    lists, missing = ask_nodes(cluster, LIST_CAMERAS, question)
    rows = [row._replace(node=node) for node in sorted(lists) for row in lists[node]]
    if where and rows:
        rows, query_errors = _select(cluster, rows, where)
        missing |= query_errors
    return [row for row in rows if matches(row.name, patterns)], missing


def _select(
    cluster: ClusterNodes, rows: list[CameraRow], where: str
) -> tuple[list[CameraRow], dict[str, str]]:
    """Returns the *rows* that match the query *where*, and its error on each node where it failed.

    Raises UsageError if it failed on all nodes with cameras.
    """
    selected, reasons = ask_nodes(
        cluster, SELECT_CAMERAS, CameraQuestion(where=where, cameras=rows)
    )
    nodes_with_cameras = {row.node for row in rows}
    reasons = {node: reason for node, reason in reasons.items() if node in nodes_with_cameras}
    if len(reasons) == len(nodes_with_cameras):
        # Any other error says more than that a node has no results yet.
        reason = min(reasons.values(), key=lacks_results)
        raise UsageError(f"--where: {_ADDRESS_PREFIX.sub('', reason)}")

    query_errors = {node: reason for node, reason in reasons.items() if not lacks_results(reason)}
    return [row for row in rows if row.name in selected.get(row.node, ())], query_errors
