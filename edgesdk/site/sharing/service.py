"""Runs a node's share of the cameras that have ``nodes``: claims, leases and handovers."""

from __future__ import annotations

import itertools
import logging
import threading
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

import msgspec

from edgesdk.balance.messages import CLAIMS_KIND
from edgesdk.capture import CameraState
from edgesdk.cluster.verbs import CAMERA_OWNERS
from edgesdk.config import state_directory
from edgesdk.errors import EdgeError, UsageError
from edgesdk.runtime.accounting.problem_log import NODE_PREFIX, ProblemEntry, ProblemLog
from edgesdk.runtime.accounting.totals import Total, TotalName
from edgesdk.runtime.service import NodeService
from edgesdk.site.sharing.accounts import SharedAccounts
from edgesdk.site.sharing.announcer import Announcer
from edgesdk.site.sharing.claims import (
    Announcement,
    Claim,
    ClaimState,
    ClockReading,
    pack_announcement,
    unpack_announcement,
)
from edgesdk.site.sharing.clocks import ClockComparison, read_clock, uptime_ms
from edgesdk.site.sharing.coordinator import LEASE_NS, STEP_NS, Coordinator
from edgesdk.site.sharing.costs import CostMeter
from edgesdk.site.sharing.fitness import Fitness
from edgesdk.site.sharing.handover import HANDOVER, CameraHandover, export_camera, import_camera
from edgesdk.site.sharing.neighbours import NeighbourDialer
from edgesdk.site.sharing.reports import SharingReports
from edgesdk.site.sharing.switcher import CameraSwitcher
from edgesdk.support.background import BackgroundLoop, loop_time_ns
from edgesdk.support.problems import NodeProblem
from edgesdk.support.time_units import SECOND
from edgesdk.support.verbs import Verb

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.cluster.transport.endpoint import Peer
    from edgesdk.runtime import Node
    from edgesdk.site.edits.edits import SharedEdits

log = logging.getLogger(__name__)

_STEP_S = STEP_NS / SECOND
_OPENING_STEP_S = 0.04  # a camera's first frame is noticed by polling
_IDLE_STEP_S = 5.0
# With the 2 s of the node's own stop, this leaves room within systemd's 15 s.
_LEAVE_S = 8.0
_STUCK_S = 5.0


class CameraSharing(NodeService):
    """Shares the cameras of *node* with the peers of *member*. Thread-safe.

    *edits* distributes their entries, *fitness* returns the node's faults by camera, and *problems*
    is exchanged with the peers. Construct it before the node starts, or they open at once.

    Attributes:
        reports: Who runs each camera, and what needs an administrator.
    """

    def __init__(
        self,
        node: Node,
        member: Member,
        edits: SharedEdits,
        fitness: Callable[[], Mapping[str, Fitness]],
        problems: ProblemLog,
    ) -> None:
        self._node = node
        self._member = member
        self._edits = edits
        self._fitness = fitness
        self._problems = problems
        self._pipelines = node.pipeline_manager
        self._lock = threading.Lock()
        self._coordinator = Coordinator(member.credentials.node_id, loop_time_ns())
        self._clocks = ClockComparison(member.credentials.node_id)
        self._accounts = SharedAccounts(member.credentials.node_id, node.supervisor.logins)
        self._meter = CostMeter(node)
        self._switcher = CameraSwitcher(node)
        self._listed_nodes: set[str] = set()
        self._dialer = NeighbourDialer(member, lambda: self._listed_nodes)
        self.reports = SharingReports(member, state_directory(node.config.node))

        self._in_handover: set[str] = set()
        self._owners_progress: dict[TotalName, tuple[int, int]] = {}
        self._announcer = Announcer(self._coordinator)
        self._sequences = itertools.count()
        self._has_left = threading.Event()
        # No back-off: the leases of the running cameras would expire.
        self._loop = BackgroundLoop(
            "camera sharing",
            self._step_now,
            self._step_interval_s,
            retry_s=_STEP_S,
            max_retry_s=_STEP_S,
        )

        self._pipelines.shares_cameras = True
        edits.on_revision = self._loop.wake
        member.message_handlers[CLAIMS_KIND] = self._receive

    def problems(self) -> list[NodeProblem]:
        of_entries = [NodeProblem("sharing", "", warning) for warning in self._edits.warnings]
        return [*self.reports.problems.current, *of_entries]

    def start(self) -> None:
        self._node.dispatcher.listeners.append(self._notice_new_cameras)
        self._switcher.start()
        self._dialer.start()
        self._loop.start()

    def reload(self) -> None:
        """Takes it as a repair. New cameras are noticed in the pipelines, as deployed ones are."""
        with self._lock:
            self._coordinator.forget_past_faults()
            self._coordinator.end_backoffs(loop_time_ns())

    def close(self) -> None:
        """Hands the running cameras over first, which takes a few seconds at most."""
        if self._loop.is_running:
            with self._lock:
                self._coordinator.is_leaving = True
            self._loop.wake()
            self._has_left.wait(_LEAVE_S)
            self.reports.owner_log.save()
        self._loop.stop()
        self._switcher.close()
        self._dialer.stop()

    def verbs(self) -> Mapping[str, Verb]:
        return {
            **HANDOVER.serve(self._take_over, for_nodes=True),
            **CAMERA_OWNERS.serve(self._owners, for_nodes=True),
        }

    def _owners(self, caller: str, body: None) -> dict[str, str]:
        return {camera: view.owner for camera, view in self.reports.cameras.items() if view.owner}

    def peer_joined(self, peer: Peer) -> None:
        with self._lock:
            self._announcer.start_over(peer.node_id)
        self._loop.wake()

    def peer_left(self, peer: Peer) -> None:
        with self._lock:
            self._coordinator.forget(peer.node_id)
        self._loop.wake()

    def _notice_new_cameras(self) -> None:
        if self._pipelines.shared and not self._coordinator.cameras:
            self._loop.wake()

    def _receive(self, peer: Peer, message: bytes) -> None:
        """Takes a peer's claims, on the transport's thread. Raises MessageError."""
        announcement = unpack_announcement(message)
        coordinator = self._coordinator
        with self._lock:
            now_ns = loop_time_ns()
            # Even a node without cameras answers, so that a peer knows that it has started.
            is_new = coordinator.last_announcement(peer.node_id) is None
            if is_new or coordinator.is_new_partner(peer.node_id, announcement, now_ns):
                self._announcer.start_over(peer.node_id)
            if coordinator.receive(peer.node_id, announcement, now_ns) or is_new:
                self._loop.wake()
            for claim in announcement.claims:
                if coordinator.lists(claim.camera, peer.node_id):
                    lease = self._pipelines.lease(claim.camera)
                    lease.incarnation = max(lease.incarnation, claim.incarnation)
            for total in announcement.totals:
                if coordinator.lists(total.name.camera, peer.node_id):
                    is_owner = coordinator.view(total.name.camera, now_ns).owner == peer.node_id
                    self._pipelines.totals.merge(total, is_current=is_owner)
                    if is_owner and self._pipelines.totals.get(total.name) is not None:
                        self._owners_progress[total.name] = total.progress
            if announcement.clock is not None and peer.node_id in self._listed_nodes:
                self._clocks.note(peer.node_id, announcement.clock, uptime_ms())
            for entry in announcement.problems:
                if self._may_report(peer.node_id, entry):
                    self._problems.merge(entry)
        self._edits.note_revision(peer.node_id, announcement.revision)

    def _may_report(self, node: str, entry: ProblemEntry) -> bool:
        if entry.subject.startswith(NODE_PREFIX):
            return any(self._coordinator.lists(name, node) for name in self._coordinator.cameras)
        return self._coordinator.lists(entry.subject, node)

    def _clock(self) -> ClockReading:
        return read_clock(is_editor=self._node.config.effective_authority is not None)

    def _own_fitness(self) -> dict[str, Fitness]:
        clock_faults = int(self._clocks.faults(self._clock(), uptime_ms()))
        return {
            camera: fitness._replace(known=fitness.known | clock_faults)
            for camera, fitness in self._fitness().items()
        }

    def _step_now(self) -> None:
        with self._lock:
            frame_clock_ns = time.monotonic_ns()  # first, or a freeze here would renew the leases
            self._step(loop_time_ns(), frame_clock_ns)

    def _step_interval_s(self) -> float | None:
        if not self._coordinator.cameras:
            return (
                _IDLE_STEP_S if self._edits.has_entries or self.reports.problems.current else None
            )
        states = {role.state for role in list(self._coordinator.roles.values())}
        return _OPENING_STEP_S if ClaimState.OPENING in states else _STEP_S

    def _step(self, now_ns: int, frame_clock_ns: int) -> None:
        """*now_ns* is on the loops' clock, and *frame_clock_ns* on that of frames and CPU time."""
        coordinator = self._coordinator
        cameras = self._pipelines.shared
        spares = self._edits.spares
        if cameras != coordinator.cameras or spares != coordinator.spares:
            coordinator.spares = spares
            self._listed_nodes = {node for nodes in cameras.values() for node in nodes}
            coordinator.configure(cameras, self._pipelines.open_cameras, now_ns)
            self._dialer.wake()
        is_revoked = bool(cameras) and self._member.is_revoked
        if is_revoked:
            coordinator.stand_by(now_ns)
        if cameras:
            self._meter.poll(frame_clock_ns)
            coordinator.step(self._streaming_cameras(), now_ns, self._own_fitness())
            coordinator.spread(self._meter.measured, now_ns)

        claims = {camera: coordinator.claims_on(camera, now_ns) for camera in coordinator.roles}
        self._accounts.update(self._node.spec.sources, claims, spares)

        # The reports come before cameras close.
        self.reports.update(
            coordinator, now_ns, self._node.spec.cameras, self._edits.editor, is_revoked=is_revoked
        )
        self._apply_roles(now_ns, frame_clock_ns + LEASE_NS)
        self._announce(now_ns)
        if coordinator.is_leaving and not self._has_offers():
            self._has_left.set()

    def _streaming_cameras(self) -> set[str]:
        if self._node.seconds_silent > _STUCK_S:  # a stuck dispatcher analyses nothing
            return set()
        open_cameras = self._pipelines.open_cameras
        return {c for c in open_cameras if self._pipelines.status(c).state is CameraState.STREAMING}

    def _has_offers(self) -> bool:
        return any(role.successor for role in self._coordinator.roles.values())

    def _apply_roles(self, now_ns: int, lease_end_ns: int) -> None:
        coordinator = self._coordinator
        for camera, successor in coordinator.due_handovers(now_ns).items():
            if camera not in self._in_handover:
                self._in_handover.add(camera)
                self._pipelines.lease(camera).until_ns = 0
                arguments = camera, successor
                threading.Thread(target=self._hand_over, args=arguments, daemon=True).start()

        is_open = {}
        for camera in coordinator.cameras:
            role = coordinator.roles.get(camera)
            is_open[camera] = role is not None and role.state.is_open
            is_leased = coordinator.runs(camera) and camera not in self._in_handover
            self._pipelines.lease(camera).until_ns = lease_end_ns if is_leased else 0
        self._switcher.request(is_open)

    def _announce(self, now_ns: int) -> None:
        measured = self._meter.measured
        claims = self._coordinator.own_claims(measured, now_ns)
        announcement = Announcement(
            load=self._coordinator.load_to_announce(measured, now_ns),
            cores=measured.cores,
            revision=self._edits.revision,
            is_leaving=self._coordinator.is_leaving,
            claims=[self._with_incarnation(claim) for claim in claims],
            totals=self._totals_to_announce(),
            problems=self._problems_to_announce(),
            clock=self._clock(),
            is_loading=self._edits.is_applying,
        )
        numbers = {peer.node_id: peer.number for peer in self._member.peers()}
        takes_part = bool(self._coordinator.cameras) or self._edits.has_entries
        parts = self._announcer.parts(announcement, numbers, now_ns, takes_part=takes_part)
        for peer, part in parts.items():
            for message in pack_announcement(part, self._sequences):
                self._member.transport.send(numbers[peer], message)

    def _with_incarnation(self, claim: Claim) -> Claim:
        own = self._node.result_store.incarnations.get(claim.camera, 0)
        latest = max(own, self._pipelines.lease(claim.camera).incarnation)
        return msgspec.structs.replace(claim, incarnation=latest)

    def _totals_to_announce(self) -> list[Total]:
        """Returns the totals of the running cameras, and those that are ahead of their owner's."""
        coordinator = self._coordinator
        totals = []
        for total in self._pipelines.totals.totals():
            camera = total.name.camera
            is_ahead = total.progress > self._owners_progress.get(total.name, (-1, 0))
            if coordinator.runs(camera) or (
                is_ahead and coordinator.lists(camera, coordinator.node)
            ):
                totals.append(total)
        return totals

    def _problems_to_announce(self) -> list[ProblemEntry]:
        own_name = self._coordinator.node
        return [entry for entry in self._problems.entries() if self._may_report(own_name, entry)]

    def _hand_over(self, camera: str, successor: str) -> None:
        has_succeeded = False
        try:
            handover = export_camera(self._node, camera, is_leaving=self._coordinator.is_leaving)
            self._member.peer_requests.ask(successor, HANDOVER, handover)
            has_succeeded = True
        except EdgeError as error:
            log.warning("camera %s could not be handed over to %s: %s", camera, successor, error)
        finally:
            with self._lock:
                now_ns = loop_time_ns()
                self._coordinator.handover_ended(camera, now_ns, has_succeeded=has_succeeded)
                self._in_handover.discard(camera)
            self._loop.wake()

    def _take_over(self, caller: str, handover: CameraHandover) -> None:
        """Answers a handover. Raises EdgeError unless it comes from the camera's owner."""
        camera = handover.camera
        with self._lock:
            is_offered = self._coordinator.is_offered_by(camera, caller, loop_time_ns())
            if not is_offered or camera in self._in_handover:
                raise UsageError(f"this node expects no handover of camera {camera} from {caller}")
            self._in_handover.add(camera)

        try:
            import_camera(self._node, handover)
        finally:
            with self._lock:
                rests = not handover.is_leaving
                self._coordinator.took_over(camera, loop_time_ns(), rests=rests)
                self._in_handover.discard(camera)
            self._loop.wake()
