"""Node and cluster status for ``edgesdk cluster status`` and ``edgesdk top``.

Each node responds to the ``status`` call with a :class:`MemberStatus`. :class:`StatusCollector`
queries all nodes and combines the responses into a :class:`ClusterStatus`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime, timezone
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec

from edgesdk.cluster.addresses import Address, format_address, parse_address
from edgesdk.cluster.pki.credentials import WARN_BEFORE
from edgesdk.cluster.pki.releases import OldNode, OldRelease
from edgesdk.cluster.summary import SITE_SUMMARY, SiteSummary
from edgesdk.core.limits import memory_bytes
from edgesdk.errors import EdgeError, MalformedMessage, UsageError
from edgesdk.inference.host import cores, cpu_seconds, proportional_bytes
from edgesdk.support.node_requests import NodeRequest, Send, fan_out
from edgesdk.support.records import ModelShare, SlowAnalysis
from edgesdk.support.snapshot import ApplicationHealth, ClientView

if TYPE_CHECKING:
    from edgesdk.support.snapshot import NodeSnapshot


_FRAME_COUNTS = ("held", "captured", "passed", "ok", "late", "dropped", "failed")
_MAX_MEMBERS = 4096


Count = Annotated[int, msgspec.Meta(ge=0)]


class GroupCounts(msgspec.Struct, frozen=True, kw_only=True):
    """Frame group counters since the agent started.

    Each of this node's own groups is *kept* (run locally), *offloaded* (answered by a peer),
    *dropped* or *open*. *retried* counts failed offloads that were rerouted, and *duplicates*
    results that arrived after another was used. Each group *received* from a peer is *returned*,
    *refused* or *pending*.
    """

    kept: Count = 0
    offloaded: Count = 0
    dropped: Count = 0
    open: Count = 0
    retried: Count = 0
    duplicates: Count = 0
    received: Count = 0
    returned: Count = 0
    refused: Count = 0
    pending: Count = 0


class LinkStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A peer as seen by one node.

    *watched*: it is in this node's view. *suspect*: it has been silent. *round_trip_ms* is measured
    on offers, and *wire_ms* is the transfer time of a group and its response; both are None until
    measured. *sent* and *failed* count the groups sent to it. *misbehaved* counts its offences
    (malformed messages or floods), and *left_out* is true while it is banned for them.

    *refusals* counts the offers that it did not accept, and *failures* the *failed* groups, both by
    reason. *passed_over* is the reason why the last group was not offered to it, if any.
    docs/operation/cluster-status.md explains the reasons. *jpeg_quality* is that of the last
    compressed group that it was sent, or None.
    """

    node: str
    number: Count
    address: str
    site: str = ""
    version: str = ""
    certificate_expires: str
    watched: bool = False
    suspect: bool = False
    round_trip_ms: float | None = None
    wire_ms: float | None = None
    sent: Count = 0
    failed: Count = 0
    misbehaved: Count = 0
    left_out: bool = False
    refusals: dict[str, Count] = {}
    failures: dict[str, Count] = {}
    passed_over: str = ""
    jpeg_quality: int | None = None


class StreamStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Counts how the frames of one application on one camera ended.

    *incarnation* counts the connections to the camera; *held* frames did not pass the gate.
    ``passed = ok + late + dropped + failed + open`` at every moment. *rung* and *accuracy*: see
    :class:`~edgesdk.support.records.ResultRecord`; those of the last frame. *counts_unreliable*,
    *slow* and *models*: see :class:`~edgesdk.support.records.CameraFrames`.
    """

    app: str
    camera: str
    camera_state: str = ""
    held: Count = 0
    incarnation: Count = 0
    captured: Count = 0
    passed: Count = 0
    ok: Count = 0
    late: Count = 0
    dropped: Count = 0
    failed: Count = 0
    open: Count = 0
    rung: Count = 0
    accuracy: float = 1.0
    counts_unreliable: str = ""
    slow: SlowAnalysis | None = None
    models: list[ModelShare] = []


class MachineStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The node's machine, and the resource use of the agent and its workers.

    *cpu_seconds* counts from the start of each process. *memory* is in bytes, with shared pages
    counted proportionally.
    """

    cores: Count
    memory_total: Count
    cpu_seconds: float
    memory: Count


class LoadStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The load of a node.

    *backlog_ms* is the running, queued and reserved work. *utilisation* is the fraction of the last
    few seconds in which the accelerators were busy, 0 to 1.
    """

    utilisation: float = 0.0
    backlog_ms: float = 0.0


class MemberStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status of one node and its view of its peers.

    *residents* and *loading* name the loaded and loading models. *operators* names the custom
    operators that it can run for nodes with the same operator. *programs* is true if administrators
    may deploy programs to it. *control_bytes* counts messages in both directions since the start,
    including protocol overhead. *goodput* is ok / (passed - open), or None if no frame has ended.
    *health* is the state of each application's own code. *warnings* concern certificates, clocks
    and duplicate identities. *link_mbps* is the rate of its network link, in Mbit/s.
    *clients* are the cameras that request inference from it through the C library. *old_nodes*
    are the members that it refuses because of their release.
    """

    schema: Literal[1] = 1
    node: str
    number: Count
    pid: Count = 0
    site: str = ""
    version: str
    cluster: str
    address: str
    seconds: float
    certificate_expires: str
    emulated: str | None = None
    load: LoadStatus = LoadStatus()
    machine: MachineStatus | None = None
    residents: list[str] = []
    operators: list[str] = []
    programs: bool = False
    is_restricted: bool = False
    loading: list[str] = []
    groups: GroupCounts = GroupCounts()
    streams: list[StreamStatus] = []
    goodput: float | None = None
    links: list[LinkStatus] = []
    view: list[int] = []
    control_bytes: Count = 0
    refused_messages: Count = 0
    health: dict[str, ApplicationHealth] = {}
    warnings: list[str] = []
    link_mbps: float | None = None
    clients: list[ClientView] = []
    old_nodes: list[OldNode] = []


class SilentMember(msgspec.Struct, frozen=True, kw_only=True):
    """A node that is known to others but did not respond, and the reason.

    *refused_version* is the version that it reports, if it is refused because of that.
    """

    node: str
    number: Count
    address: str
    reason: str
    refused_version: str | None = None


class ClusterStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a cluster, as ``edgesdk cluster status --json`` prints it.

    *members* are ordered by number; *expiring* names those whose certificate ends within 90 days.
    *site* is None if no node could give a summary.
    """

    schema: Literal[1] = 1
    command: Literal["cluster status"] = "cluster status"
    cluster: str
    members: list[MemberStatus]
    silent: list[SilentMember] = []
    expiring: list[str] = []
    goodput: float | None = None
    site: SiteSummary | None = None


def machine_status(pids: Iterable[int]) -> MachineStatus:
    """Measures this machine and the resource use of the processes *pids*."""
    all_pids = list(pids)
    return MachineStatus(
        cores=cores(),
        memory_total=memory_bytes(),
        cpu_seconds=sum(map(cpu_seconds, all_pids)),
        memory=sum(map(proportional_bytes, all_pids)),
    )


def stream_statuses(snapshot: NodeSnapshot) -> list[StreamStatus]:
    statuses = []
    for app, summary in snapshot.applications.items():
        for name, camera_frames in summary.cameras.items():
            camera = snapshot.cameras.get(name)
            frames = camera_frames.frames
            counts = {state: getattr(frames, state) for state in _FRAME_COUNTS}
            ended = frames.ok + frames.late + frames.dropped + frames.failed
            statuses.append(
                StreamStatus(
                    app=app,
                    camera=name,
                    incarnation=0 if camera is None else camera.incarnations,
                    camera_state="" if camera is None else camera.state,
                    open=max(0, frames.passed - ended),
                    rung=camera_frames.rung,
                    accuracy=camera_frames.accuracy,
                    counts_unreliable=camera_frames.counts_unreliable,
                    slow=camera_frames.slow,
                    models=camera_frames.models,
                    **counts,
                )
            )
    return statuses


def goodput(streams: Iterable[StreamStatus]) -> float | None:
    """Returns ok / (passed - open) of *streams*; None if no frame has ended."""
    all_streams = list(streams)
    ended = sum(stream.passed - stream.open for stream in all_streams)
    return sum(stream.ok for stream in all_streams) / ended if ended else None


STATUS = NodeRequest[dict[str, Any], MemberStatus](
    "status", MemberStatus, timeout_s=2.0, total_s=12.0
)


class StatusCollector:
    """Collects the status of all nodes, which it discovers by querying their peers.

    *cluster* is the fingerprint, and *start* lists the initial addresses. A slow node is asked
    again if *retry* is set, unless it was silent in the previous collection too. Nodes that stop
    responding are remembered. Not thread-safe.
    """

    def __init__(
        self, send: Send[Address], cluster: str, start: Sequence[Address], *, retry: bool = True
    ) -> None:
        self._send = send
        self._cluster = cluster
        self._start = list(start)
        self._retry = retry
        self._nodes: dict[int, tuple[str, Address]] = {}  # by number
        self._failed: set[Address] = set()  # in the previous collection

    def address_of(self, member: MemberStatus) -> Address:
        """Returns where a collected *member* answered. Its own ``address`` may be 0.0.0.0."""
        return self._nodes[member.number][1]

    def collect(self, now: datetime | None = None) -> ClusterStatus:
        """Queries every node that is reachable from the starting nodes or was reached before.

        Raises the first EdgeError if no node responds.
        """
        members, errors, names = self._query_all()
        self._failed = set(errors)
        if not members and errors:
            raise next(iter(errors.values()))

        silent: dict[int, SilentMember] = {}
        for address, error in errors.items():
            node, number = names.get(address, ("", 0))
            version = None
            if isinstance(error, OldRelease):
                node = error.old_node.node
                number = error.old_node.number
                version = error.old_node.version
            if node and number not in members:
                silent[number] = SilentMember(
                    node=node,
                    number=number,
                    address=format_address(address),
                    reason=str(error),
                    refused_version=version,
                )

        now = now or datetime.now(timezone.utc)
        statuses = [members[number] for number in sorted(members)]
        expiring = [
            member.node
            for member in statuses
            if _parse_expiry(member.certificate_expires) - now < WARN_BEFORE
        ]
        return ClusterStatus(
            cluster=self._cluster,
            members=statuses,
            silent=[silent[number] for number in sorted(silent)],
            expiring=expiring,
            goodput=goodput(stream for member in statuses for stream in member.streams),
        )

    def collect_with_summary(self) -> ClusterStatus:
        """Also asks the nodes in turn for the site's summary, until one has it."""
        status = self.collect()
        for member in status.members:
            with suppress(EdgeError):
                site = SITE_SUMMARY.ask(self._send, self.address_of(member), None)
                return msgspec.structs.replace(status, site=site)
        return status

    def _query_all(
        self,
    ) -> tuple[dict[int, MemberStatus], dict[Address, EdgeError], dict[Address, tuple[str, int]]]:
        """Queries the known nodes, then their peers, and so on.

        Returns the statuses by number, the errors, and the node id and number at each address.
        """
        members: dict[int, MemberStatus] = {}
        errors: dict[Address, EdgeError] = {}
        # An address that is also a starting one keeps its name, which reporting silence needs.
        names = {address: (node, number) for number, (node, address) in self._nodes.items()}
        pending = [*self._start, *names]
        queried: set[Address] = set()
        while pending and len(queried) < _MAX_MEMBERS:
            queried.update(pending)
            replies = fan_out(self._status, pending)
            errors |= replies.errors
            for address, status in replies.answers.items():
                members[status.number] = status
                self._nodes[status.number] = status.node, address

            pending = []
            for address, link in _linked_peers(replies.answers.values()):
                if address not in queried and link.number not in members:
                    names[address] = link.node, link.number
                    pending.append(address)
        return members, errors, names

    def _status(self, address: Address) -> MemberStatus:
        retry = self._retry and address not in self._failed
        try:
            return STATUS.ask(self._send, address, {}, retry=retry)
        except MalformedMessage as error:
            raise EdgeError(f"{format_address(address)}: {error}") from None


def _linked_peers(
    statuses: Iterable[MemberStatus],
) -> Iterator[tuple[Address, LinkStatus | OldNode]]:
    for status in statuses:
        links: list[LinkStatus | OldNode] = [*status.links, *status.old_nodes]
        for link in links:
            with suppress(UsageError):  # the address comes from a peer and may be invalid
                yield parse_address(link.address), link


def _parse_expiry(text: str) -> datetime:
    try:
        expiry = datetime.fromisoformat(text)
    except ValueError:
        return datetime.max.replace(tzinfo=timezone.utc)
    return expiry if expiry.tzinfo else expiry.replace(tzinfo=timezone.utc)
