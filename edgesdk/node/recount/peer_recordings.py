"""Finds out, for a command on a node's machine, when the other nodes have recorded which camera."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from edgesdk.config import Config, state_directory
from edgesdk.errors import EdgeError
from edgesdk.history.counts.logs import TimeSpan
from edgesdk.history.operation_body import NodeTimeline, OperationBody
from edgesdk.history.store.location import read_note
from edgesdk.history.view_requests import TIMELINE, VERB
from edgesdk.runtime.node_spec import node_name
from edgesdk.site.sharing.owner_log import OwnerLog
from edgesdk.support.node_requests import NodeRequest

if TYPE_CHECKING:
    from edgesdk.cluster.pki.credentials import Credentials

_TIMELINE = NodeRequest[object, NodeTimeline](VERB, NodeTimeline, timeout_s=30.0)
_MILLISECOND_US = 1000


def own_names(config: Config) -> set[str]:
    """Returns the names under which reports list the node of *config*, running or not."""
    names = {node_name(config.node)}
    cluster = config.cluster or read_note(config)
    if cluster is not None and cluster.bundle:
        with suppress(EdgeError):
            from edgesdk.cluster.pki.credentials import Credentials

            names.add(Credentials.read(cluster.bundle).node_id)
    return names


def recorded_elsewhere(config: Config, span: TimeSpan) -> dict[str, dict[str, list[TimeSpan]]]:
    """Returns the recorded periods of other nodes around *span*, by camera and node.

    For a node that does not answer, they are the periods in which it was seen to run a shared
    camera. Times are UTC microseconds.
    """
    timelines = {}
    with suppress(EdgeError):
        timelines = _timelines(config, span)

    periods_ms = []
    for node, timeline in timelines.items():
        for folder, row in timeline.cameras.items():
            periods_ms += [(folder.partition("@")[0], node, *period) for period in row.video]
    for period in OwnerLog(state_directory(config.node)).periods():
        if period.node not in timelines:
            periods_ms.append((period.camera, period.node, period.start_ms, period.end_ms))

    recorded: dict[str, dict[str, list[TimeSpan]]] = {}
    for camera, node, start_ms, end_ms in periods_ms:
        spans = recorded.setdefault(camera, {}).setdefault(node, [])
        spans.append((start_ms * _MILLISECOND_US, end_ms * _MILLISECOND_US))
    return recorded


def connected_peers(config: Config) -> tuple[Credentials, dict[tuple[str, int], str]] | None:
    """Returns the credentials of the node of *config*, and its peers' names by address.

    Returns None outside a cluster. Raises EdgeError, as when the node is not running.
    """
    cluster = config.cluster or read_note(config)
    if cluster is None or not cluster.bundle:
        return None

    # Imported late, because a node without a cluster does not need them.
    from edgesdk.cluster.administration import ask_own_node
    from edgesdk.cluster.pki.credentials import Credentials
    from edgesdk.cluster.verbs import CONNECTED_PEERS

    peers = ask_own_node(
        cluster.bundle, cluster.listen, CONNECTED_PEERS.verb, None, CONNECTED_PEERS.total_s
    )
    names = {(host, port): name for name, host, port in CONNECTED_PEERS.read_reply(peers)}
    return Credentials.load(cluster.bundle), names


def _timelines(config: Config, span: TimeSpan) -> dict[str, NodeTimeline]:
    connection = connected_peers(config)
    if connection is None:
        return {}

    from edgesdk.cluster.transport.requests import sender

    credentials, names = connection
    body = OperationBody(at=span[0] / _MILLISECOND_US, until=span[1] / _MILLISECOND_US)
    replies = _TIMELINE.ask_all(sender(credentials), names, TIMELINE.message(body))
    return {names[address]: timeline for address, timeline in replies.answers.items()}
