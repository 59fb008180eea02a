"""Queries and deletes the history on every node of a cluster."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, Protocol

from edgesdk.errors import UsageError
from edgesdk.history.questions import ForgetRequest, QueryRequest
from edgesdk.history.retention.deletion import Erasure
from edgesdk.history.sql.query import MAX_ROWS, QueryResult, combined, lacks_results
from edgesdk.support.node_requests import LONG_REQUEST_S, Body, NodeRequest, Replies, Reply, Send

_QUERY = NodeRequest[QueryRequest, QueryResult]("history.query", QueryResult, LONG_REQUEST_S)
_FORGET = NodeRequest[ForgetRequest, Erasure]("history.forget", Erasure, LONG_REQUEST_S)
_PREVIEW = NodeRequest[ForgetRequest, Erasure]("history.preview", Erasure, LONG_REQUEST_S)


class AskedNodes(Protocol):
    """The nodes to ask: a :class:`~edgesdk.cluster.broadcast.ClusterNodes`."""

    absent: dict[str, str]

    def ask_all(self, request: NodeRequest[Body, Reply], body: Body) -> Replies[str, Reply]:
        """Returns the replies and the errors, by node."""


class ClusterRows(NamedTuple):
    """The result of a cluster-wide query.

    missing: the nodes whose results it lacks.
    notes: by node, why it contributed nothing or only a part.
    """

    result: QueryResult
    missing: list[str]
    notes: Mapping[str, str]


def query_cluster(nodes: AskedNodes, sql: str, combining_sql: str | None = None) -> ClusterRows:
    """Runs *sql* on each node's results, and *combining_sql* on the table ``rows`` of all answers.

    Raises UsageError if no node answers.
    """
    replies = nodes.ask_all(_QUERY, QueryRequest(sql, warnings=True))
    results = replies.answers
    failures = replies.reasons()
    if not results:
        refusals = [reason for node, reason in failures.items() if node not in nodes.absent]
        # One refusal suffices, and a faulty query says more than a node without results.
        reasons = sorted(refusals, key=lacks_results)[:1]
        reasons += [f"{node}: {reason}" for node, reason in nodes.absent.items()]
        raise UsageError("; ".join(reasons))

    notes = dict(failures)
    for node, node_result in results.items():
        remarks = list(node_result.warnings)
        if len(node_result.rows) == MAX_ROWS:
            remarks.append(
                f"only the first {MAX_ROWS} rows were returned; aggregate in the query to get a "
                "complete result"
            )
        if remarks:
            notes[node] = "; ".join(remarks)

    return ClusterRows(
        result=combined(results, combining_sql) if combining_sql else combined(results),
        missing=[node for node, reason in failures.items() if not lacks_results(reason)],
        notes=notes,
    )


def forget_in_cluster(
    nodes: AskedNodes, camera: str, start_ns: int, end_ns: int, *, dry_run: bool = False
) -> tuple[dict[str, Erasure], dict[str, str]]:
    """Deletes a time range of *camera* on every node, or in a *dry_run* only counts.

    Returns the erasures and the failure reasons, by node.
    """
    request = ForgetRequest(camera, start_ns, end_ns, details=True)
    replies = nodes.ask_all(_PREVIEW if dry_run else _FORGET, request)
    return replies.answers, replies.reasons()


def forget_on_node(
    send: Send[str], node: str, camera: str, start_ns: int, end_ns: int, *, dry_run: bool
) -> Erasure:
    """Does the same on one *node*. Raises EdgeError."""
    request = ForgetRequest(camera, start_ns, end_ns, details=True)
    return (_PREVIEW if dry_run else _FORGET).ask(send, node, request)
