"""Queries and deletes the history on every node of a cluster."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple, Protocol

import msgspec

from edgesdk.errors import UsageError
from edgesdk.history.retention.deletion import Erasure
from edgesdk.history.sql.query import MOST_ROWS, QueryResult, combined, lacks_results


class AskedNodes(Protocol):
    """The nodes to ask: a :class:`~edgesdk.cluster.broadcast.ClusterNodes`."""

    absent: dict[str, str]

    def ask(self, verb: str, body: Any) -> tuple[dict[str, Any], dict[str, str]]:
        """Returns the responses and the failure reasons, by node."""


class ClusterRows(NamedTuple):
    """The result of a cluster-wide query.

    missing: the nodes whose results it lacks.
    notes: by node, why it contributed nothing or only a part.
    """

    result: QueryResult
    missing: list[str]
    notes: Mapping[str, str]


def query_cluster(nodes: AskedNodes, sql: str, then: str | None = None) -> ClusterRows:
    """Runs *sql* on each node's results, and *then* on the table ``rows`` of all answers.

    Raises UsageError if no node answers.
    """
    answers, failures = nodes.ask("history.query", {"sql": sql, "warnings": True})
    absent = [f"{node}: {reason}" for node, reason in nodes.absent.items()]
    if not answers:
        refusals = [reason for node, reason in failures.items() if node not in nodes.absent]
        raise UsageError("; ".join([*sorted(refusals, key=lacks_results)[:1], *absent]))
    found = {node: QueryResult(**answer) for node, answer in answers.items()}
    cut = (
        f"only the first {MOST_ROWS} rows were returned; aggregate in the query to get a complete "
        "result"
    )
    notes = dict(failures)
    for node, one in found.items():
        if remarks := one.warnings + [cut] * (len(one.rows) == MOST_ROWS):
            notes[node] = "; ".join(remarks)
    return ClusterRows(
        combined(found, then) if then else combined(found),
        [node for node, reason in failures.items() if not lacks_results(reason)],
        notes,
    )


def forget_in_cluster(
    nodes: AskedNodes, camera: str, start_ns: int, end_ns: int, *, dry_run: bool = False
) -> tuple[dict[str, Erasure], dict[str, str]]:
    """Deletes a time range of *camera* on every node, or in a *dry_run* only counts.

    Returns the erasures and the failure reasons, by node.
    """
    body = {"camera": camera, "start_ns": start_ns, "end_ns": end_ns, "details": True}
    # A separate verb, because an older node would ignore a dry-run flag and delete.
    answers, failures = nodes.ask("history.preview" if dry_run else "history.forget", body)
    return {node: _erasure(answer) for node, answer in answers.items()}, failures


def _erasure(answer: Any) -> Erasure:
    if isinstance(answer, dict):
        return msgspec.convert(answer, Erasure)
    frames, results = answer  # release 9540f5f
    return Erasure(frames=frames, results=results)
