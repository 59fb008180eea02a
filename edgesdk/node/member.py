"""Creates a node's cluster member, with the verbs that each package supplies."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from datetime import datetime, timezone
from pathlib import Path
from typing import TYPE_CHECKING

from edgesdk.config import state_directory
from edgesdk.errors import BundleError, DamagedBundle, EdgeError
from edgesdk.runtime.node_spec import node_name

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.cluster.pki.credentials import Credentials
    from edgesdk.cluster.transport.endpoint import Handler, Peer
    from edgesdk.config import ClusterConfig, Config, NodeConfig
    from edgesdk.runtime.agent import Agent
    from edgesdk.runtime.service import NodeService
    from edgesdk.site.edits.entry_store import EntryStore

log = logging.getLogger(__name__)


def member_of(
    agent: Agent,
    config: Config,
    closing: ExitStack | None = None,
    services: Callable[[], Sequence[NodeService]] = tuple,
) -> Member | None:
    """Creates the node's cluster member; None without a [cluster] table. Raises BundleError.

    An expired or revoked certificate is no error: the member waits for a valid one. A damaged
    bundle raises DamagedBundle, unless this node holds the CA and can replace it.

    closing: receives what must be closed when the node stops.
    services: returns the node's services, which exist by the time that it joins.
    """
    if config.cluster is None:
        return None
    from edgesdk.cluster.enrolment.lease import lease_verbs
    from edgesdk.cluster.member import Member
    from edgesdk.cluster.roster import Roster
    from edgesdk.cluster.verbs import handler_of, invitation_verbs, membership_verbs
    from edgesdk.history.verbs import history_verbs
    from edgesdk.site.deletion.peers import shared_forget_verbs

    folder = config.effective_authority
    authority = None if folder is None else Path(folder)
    try:
        credentials = node_credentials(config.cluster, valid=False)
    except DamagedBundle:
        if authority is None or not _replace_bundle(authority, config.cluster, config.node):
            raise
        credentials = node_credentials(config.cluster, valid=False)
    roster = Roster(state_directory(config.node), credentials)

    def undelivered() -> int:
        return sum(sink.pending for sink in agent.node.result_store.sinks.stats().values())

    verbs = {
        **agent.verbs(),
        **history_verbs(config, lambda: agent.node),
        **shared_forget_verbs(config, lambda: agent.node),
        **membership_verbs(roster, lambda: member.peers()),
        **lease_verbs(
            agent.lease,
            credentials,
            lambda *peer: member.transport.reach(*peer),
            state_directory(config.node),
            undelivered,
        ),
    }
    if folder is not None:
        verbs |= invitation_verbs(folder, credentials, config.cluster.listen)
    for verb in verbs.values():
        if closing is not None and verb.close is not None:
            closing.callback(verb.close)

    def handlers() -> dict[str, Handler]:
        all_verbs = dict(verbs)
        for service in services():
            all_verbs |= service.verbs()
        return {name: handler_of(verb) for name, verb in all_verbs.items()}

    def on_peer_joined(peer: Peer) -> None:
        for service in services():
            service.peer_joined(peer)

    def on_peer_left(peer: Peer) -> None:
        for service in services():
            service.peer_left(peer)

    member: Member = Member(
        config.cluster,
        credentials,
        slots=8 if config.emulated is None else config.emulated.residents,
        service_class=_service_class(config),
        verbs=handlers,
        authority=authority,
        roster=roster,
        on_joined=on_peer_joined,
        on_left=on_peer_left,
    )
    member.certificates.copy_if_mounted(state_directory(config.node))
    return member


def entry_store_of(config: Config) -> EntryStore | None:
    """Returns the shared cameras that the node has received; None outside a cluster. Raises
    ConfigError."""
    if config.cluster is None:
        return None
    from edgesdk.site.edits.entry_store import open_entry_store

    return open_entry_store(config)


def _replace_bundle(authority: Path, cluster: ClusterConfig, node: NodeConfig) -> bool:
    """Issues a new bundle in place of the serving node's damaged one; returns whether it could."""
    from edgesdk.cluster.pki.renewal_policy import OnlineAuthority

    with suppress(EdgeError):
        name = node_name(node).replace(".", "-")[:50]
        now = datetime.now(timezone.utc)
        OnlineAuthority(authority).replace_bundle(name, Path(cluster.bundle), now)
        log.warning("%s was damaged, and has been replaced", cluster.bundle)
        return True
    return False


def node_credentials(cluster: ClusterConfig, *, valid: bool = True) -> Credentials:
    """Loads the node's bundle. Raises BundleError, also for an administrator's bundle.

    valid: also raise if its certificate is expired, revoked or not yet valid.
    """
    from edgesdk.cluster.pki.credentials import Credentials

    load = Credentials.load if valid else Credentials.read
    credentials = load(cluster.bundle)
    if credentials.role != "node":
        raise BundleError(
            f"{cluster.bundle}: this is the bundle of an operator, which administers the "
            "whole cluster and must not be used by a node; create a node bundle with: edgesdk "
            "cluster add NAME"
        )
    return credentials


def _service_class(config: Config) -> int:
    """Returns a hash of the accelerator or CPU name, 1 to 255. Nodes of equal speed share it."""
    from edgesdk.inference.host import cores, processor

    description = f"{processor()} {config.node.threads or cores()}"
    if config.emulated is not None:
        description = f"emulated {config.emulated.name}"
    return 1 + zlib.crc32(description.encode()) % 255
