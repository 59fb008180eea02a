"""Reads the status of a cluster member and of its links from their counters."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING

from edgesdk import __version__
from edgesdk.cluster.addresses import format_address
from edgesdk.cluster.status import (
    GroupCounts,
    LinkStatus,
    LoadStatus,
    MemberStatus,
    goodput,
    machine_status,
    stream_statuses,
)
from edgesdk.inference.host import helpers
from edgesdk.support.problems import Outlet

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.support.snapshot import NodeSnapshot

# The transport's counters of messages that it refused.
_REFUSAL_COUNTERS = ("malformed", "limited")


def member_status(member: Member, link_bps: float) -> MemberStatus:
    """Returns the status of a *member* that has joined, and whose link has that rate."""
    node = member.node
    assert node is not None
    counters = member.transport.counters()
    transport_refusals = sum(counters.get(name, 0) for name in _REFUSAL_COUNTERS)
    snapshot = node.snapshot()
    streams = stream_statuses(snapshot)
    now = time.monotonic_ns()
    emulated = node.config.emulated
    workers = [] if node.supervisor is None else list(map(node.supervisor.status, node.feeds))
    own_counts = member.offload_client.counts
    served_counts = member.offload_server.counts
    return MemberStatus(
        node=member.credentials.node_id,
        number=member.credentials.number,
        pid=os.getpid(),
        site=member.config.site,
        version=__version__,
        cluster=member.credentials.fingerprint,
        address=format_address(member.transport.address),
        seconds=(now - member.started_ns) / 1e9,
        certificate_expires=member.credentials.expires.isoformat(),
        emulated=None if emulated is None else emulated.name,
        load=LoadStatus(
            utilisation=round(member.scheduler.utilisation(), 4),
            backlog_ms=round(member.scheduler.backlog_ns(now) / 1e6, 1),
        ),
        machine=machine_status(
            [os.getpid(), *helpers, *(worker.pid for worker in workers if worker.pid)]
        ),
        residents=member.scheduler.names(member.scheduler.residents()),
        operators=member.scheduler.names(member.scheduler.installed()),
        programs=node.config.node.programs,
        is_restricted=member.credentials.is_restricted,
        health=node.health(),
        warnings=_warnings(snapshot, has_started=node.ready),
        loading=member.model_placer.loading(),
        groups=GroupCounts(
            kept=own_counts.local,
            offloaded=own_counts.offloaded,
            dropped=own_counts.dropped,
            open=member.offload_client.open(),
            retried=own_counts.retried,
            duplicates=node.inference.duplicates,
            **served_counts,
            pending=_pending_groups(served_counts),
        ),
        streams=streams,
        goodput=goodput(streams),
        links=member.links(),
        old_nodes=member.transport.old_nodes(),
        view=sorted(member.peer_records()[1]),
        link_mbps=round(link_bps / 1e6, 1),
        control_bytes=counters["bytes_sent"] + counters["bytes_received"],
        refused_messages=member.refused_messages + transport_refusals,
        clients=list(member.clients()),
    )


def _warnings(snapshot: NodeSnapshot, *, has_started: bool) -> list[str]:
    warnings = []
    for problem in snapshot.problems(Outlet.CLUSTER_STATUS):
        if problem.kind != "not_ready":
            warnings.append(problem.text)
        elif has_started:  # until then, these only name the cameras
            warnings.append(f"not ready: {problem.text}")
    return warnings


def link_statuses(member: Member, refusals: Mapping[int, dict[str, int]]) -> list[LinkStatus]:
    """*refusals* counts the offers that each peer has refused, by its number and the reason."""
    records, watched_peers = member.peer_records()
    counts = member.offload_client.counts
    now_ns = time.monotonic_ns()
    links = []
    for peer in member.peers():
        record = records.get(peer.number)
        wire_ns = counts.wire_ns.get(peer.number)
        round_trip_ns = 0 if record is None else record.srtt_ns
        failures = dict(counts.failures.get(peer.number, {}))
        link = LinkStatus(
            node=peer.node_id,
            number=peer.number,
            address=format_address(peer.address),
            site=peer.site,
            version=peer.version,
            certificate_expires=peer.expires.isoformat(),
            watched=peer.number in watched_peers,
            suspect=record is not None and record.avoid_until_ns > now_ns,
            round_trip_ms=round(round_trip_ns / 1e6, 2) if round_trip_ns else None,
            wire_ms=None if wire_ns is None else round(wire_ns / 1e6, 2),
            sent=counts.sent.get(peer.number, 0),
            failed=sum(failures.values()),
            misbehaved=member.bans.count(peer.number),
            left_out=member.bans.is_banned(peer.number),
            refusals=refusals.get(peer.number, {}),
            failures=failures,
            passed_over="" if record is None else record.passed_over,
            jpeg_quality=counts.jpeg_quality.get(peer.number),
        )
        links.append(link)
    return links


def _pending_groups(counts: Mapping[str, int]) -> int:
    """Returns how many of the peers' groups have not ended, given the offload server's *counts*."""
    return max(0, counts["received"] - counts["returned"] - counts["refused"])
