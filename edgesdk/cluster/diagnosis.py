"""Cluster connectivity checks for ``edgesdk doctor``.

The checks are safe beside a running agent: they neither use its ports nor close its connections.
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Iterator, Sequence
from datetime import datetime, timezone
from pathlib import Path
from typing import Literal

import msgspec

from edgesdk.cluster.addresses import Address, local_networks
from edgesdk.cluster.discovery import browse
from edgesdk.cluster.models.remote import NOT_READY
from edgesdk.cluster.pki.credentials import WARN_BEFORE, Credentials, renewal_advice
from edgesdk.cluster.transport.endpoint import NodeClient, Transport
from edgesdk.errors import BundleError, Cause, ClusterError, EdgeError, PeerError
from edgesdk.support.records import Check

_DISCOVERY_SECONDS = 2.0
_MAX_CLOCK_OFFSET_S = 5.0
_MDNS_GROUP = "224.0.0.251"

_NEXT_STEP_BY_CAUSE: dict[Cause, str] = {
    "another cluster": "issue both bundles from the same cluster CA: edgesdk cluster add NAME",
    "expired": "run edgesdk cluster rotate NAME and install the new bundle on the node",
    "clock": "set both clocks: timedatectl set-ntp true",
    "removed": "add the node again: edgesdk cluster add NAME",
    "not listening": "start edgesdk agent on that node and check its [cluster] listen address",
    "unreachable": "ping the node, and open the TCP port of its [cluster] listen address",
    "silent": "open the TCP port of its [cluster] listen address in the firewalls on both sides",
    "protocol": "another program uses that port: check the node's [cluster] listen address",
}


class PeerReport(msgspec.Struct, frozen=True, kw_only=True):
    """Describes another node; *clock_seconds* is how far its clock is ahead of this machine's."""

    address: str
    node: str
    version: str
    found: Literal["given", "discovered"]
    clock_seconds: float | None
    checks: list[Check]


class ClusterDoctorDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The output of ``edgesdk doctor --cluster BUNDLE --json``. *ready*: no check failed."""

    schema: Literal[1] = 1
    command: Literal["doctor --cluster"] = "doctor --cluster"
    edgesdk: str
    bundle: str
    node: str
    role: str
    cluster: str
    expires: datetime | None
    ready: bool
    checks: list[Check]
    peers: list[PeerReport]


def diagnose(
    bundle: str | Path,
    peers: Sequence[Address],
    *,
    discovery_seconds: float = _DISCOVERY_SECONDS,
    root: Path = Path("/"),
) -> ClusterDoctorDocument:
    """Checks the bundle, this machine, and every given or discovered peer. Raises no EdgeError.

    *discovery_seconds* is the discovery time. *root* is the directory that contains ``proc``.
    """
    from edgesdk import __version__

    checks: list[Check] = []
    reports: list[PeerReport] = []
    credentials: Credentials | None = None
    try:
        credentials = Credentials.load(bundle)
        checks += [
            _check_bundle(credentials, datetime.now(timezone.utc)),
            _check_transport(credentials),
        ]
    except BundleError as error:
        step = "" if Path(bundle).exists() else "create a bundle with: edgesdk cluster add NAME"
        checks.append(Check("bundle", "broken", str(error), step))
    checks += [*_check_multicast(), *_check_congestion_control(root)]
    if credentials is not None:
        reports, discovery_check = _check_peers(credentials, peers, discovery_seconds)
        checks.append(discovery_check)
    all_checks = checks + [check for report in reports for check in report.checks]
    return ClusterDoctorDocument(
        edgesdk=__version__,
        bundle=str(bundle),
        node=credentials.node_id if credentials else "",
        role=credentials.role if credentials else "",
        cluster=credentials.fingerprint if credentials else "",
        expires=credentials.expires if credentials else None,
        ready=not any(check.state == "broken" for check in all_checks),
        checks=checks,
        peers=reports,
    )


def _check_bundle(credentials: Credentials, now: datetime) -> Check:
    remaining = credentials.expires - now
    detail = (
        f"{credentials.role} {credentials.node_id}, number {credentials.number}, of cluster "
        f"{credentials.fingerprint[:16]}; valid until {credentials.expires:%Y-%m-%d} "
        f"({remaining.days} "
        f"days); revocation list {credentials.revocations.number}"
    )
    if remaining >= WARN_BEFORE:
        return Check("bundle", "ok", detail)
    step = f"copy a new bundle over this one; {renewal_advice(credentials.node_id)}"
    return Check("bundle", "limited", detail, step)


def _check_transport(credentials: Credentials) -> Check:
    """Tests whether a node with this bundle can connect to itself over the cluster transport."""
    try:
        transport = Transport(credentials, ("127.0.0.1", 0))
        with contextlib.closing(transport):
            transport.start()
            transport.test_itself()
    except ClusterError as error:
        return Check("transport", "broken", str(error))
    return Check("transport", "ok", "a loopback connection on this machine works")


def _check_multicast() -> Iterator[Check]:
    """Checks whether a multicast datagram sent by each interface is received on it."""
    networks = [network for network in local_networks() if not network.is_loopback]
    if not networks:
        detail = "this machine has only a loopback IPv4 address"
        yield Check(
            "network", "missing", detail, "connect it to the network (check with: ip address)"
        )
    for network in networks:
        name = f"multicast on {network.ip}"
        if problem := _multicast_problem(str(network.ip)):
            detail = f"{problem}; discovery does not work on this interface, but seeds do"
            step = '[cluster] seeds = ["HOST:PORT"], or allow multicast on this interface'
            yield Check(name, "limited", detail, step)
        else:
            yield Check(name, "ok", "sent and received")


def _multicast_problem(address: str) -> str:
    """Returns why multicast fails on the interface with *address*, or "" if it works."""
    datagram = b"edgesdk doctor"
    local = socket.inet_aton(address)
    try:
        with (
            socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as receiver,
            socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender,
        ):
            receiver.bind(("", 0))
            receiver.setsockopt(
                socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, socket.inet_aton(_MDNS_GROUP) + local
            )
            receiver.settimeout(0.5)
            sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, local)
            sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 1)
            sender.sendto(datagram, (_MDNS_GROUP, receiver.getsockname()[1]))
            return "" if receiver.recv(100) == datagram else "an unexpected datagram was received"
    except TimeoutError:
        return "the multicast test datagram was not received"
    except OSError as error:
        return f"multicast failed: {error.strerror}"


def _check_congestion_control(root: Path) -> Iterator[Check]:
    with contextlib.suppress(OSError):
        algorithm = (root / "proc/sys/net/ipv4/tcp_congestion_control").read_text().strip()
        detail = algorithm
        step = ""
        if algorithm != "bbr":
            detail += (
                "; on Wi-Fi with 1 % packet loss, bbr transferred 500 KB in 54 ms and reno in "
                "376 ms"
            )
            step = "on Wi-Fi: sysctl -w net.ipv4.tcp_congestion_control=bbr"
        yield Check("TCP congestion control", "ok", detail, step)


def _check_peers(
    credentials: Credentials, addresses: Sequence[Address], discovery_seconds: float
) -> tuple[list[PeerReport], Check]:
    members, foreign_nodes = (
        browse(credentials, discovery_seconds) if discovery_seconds else ([], [])
    )
    discovered = [(node.addresses[0], node.port) for node in members]
    reports = [_check_peer(credentials, address, "given") for address in addresses]

    for address in discovered:
        if address not in addresses:
            reports.append(_check_peer(credentials, address, "discovered"))

    if members:
        names = ", ".join(sorted(node.node_id for node in members))
        return reports, Check("discovery", "ok", f"found {names}")

    cause: Cause | None = None
    detail = f"no other node of this cluster was discovered within {discovery_seconds:g} s"
    step = (
        "check that an agent is running on another node in this LAN and that the switch or "
        "access point forwards multicast; otherwise set [cluster] seeds and run doctor --peer "
        "HOST:PORT"
    )
    if foreign_nodes:
        cause = "another cluster"
        names = ", ".join(f"{node.node_id} ({node.cluster})" for node in foreign_nodes[:8])
        detail = f"only nodes of another cluster were discovered: {names}; this cluster is "
        detail += credentials.fingerprint[:16]
        step = _NEXT_STEP_BY_CAUSE[cause]
    return reports, Check("discovery", "limited", detail, step, cause=cause)


def _check_peer(
    credentials: Credentials, address: Address, origin: Literal["given", "discovered"]
) -> PeerReport:
    checks: list[Check] = []
    clock_offset: float | None = None
    node = ""
    version = ""
    try:
        with NodeClient(credentials, address, timeout=4) as client:
            node = client.subject.node_id
            version = client.version
            sent_at = time.time()
            identity = client.request("who")
            midpoint_time = (sent_at + time.time()) / 2
            reasons: list[str] = []
            with contextlib.suppress(EdgeError):  # the connection works nevertheless
                reasons = NOT_READY.read_reply(client.request(NOT_READY.verb))
        checks.append(Check("TLS", "ok", "both certificates are accepted"))
        if isinstance(identity, dict) and isinstance(identity.get("utc"), float):
            clock_offset = round(identity["utc"] - midpoint_time, 3)
            checks.append(_check_clock(clock_offset))
        step = "start a node that has the model and can run it, or install a runtime on this one"
        checks += [Check("model", "broken", f"not ready: {reason}", step) for reason in reasons]
    except PeerError as error:
        step = _NEXT_STEP_BY_CAUSE.get(error.cause, "")
        checks.append(Check("TLS", "broken", str(error), step, cause=error.cause))
    return PeerReport(
        address=f"{address[0]}:{address[1]}",
        node=node,
        version=version,
        found=origin,
        clock_seconds=clock_offset,
        checks=checks,
    )


def _check_clock(clock_offset: float) -> Check:
    direction = "ahead of" if clock_offset > 0 else "behind"
    detail = f"{abs(clock_offset):.3f} s {direction} this machine's"
    if abs(clock_offset) < _MAX_CLOCK_OFFSET_S:
        return Check("clock", "ok", detail)
    detail += (
        ": capture times of the two nodes are not comparable, and certificate validation may fail"
    )
    return Check("clock", "limited", detail, _NEXT_STEP_BY_CAUSE["clock"])
