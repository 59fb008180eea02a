"""Holds one node's roles for all shared cameras, and the claims of its peers. Pure."""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from edgesdk.capture.status import WRONG_LOGIN
from edgesdk.site.sharing.claims import Announcement, Claim, ClaimState
from edgesdk.site.sharing.failover import (
    CameraRole,
    PeerClaim,
    Situation,
    next_role,
    owners_among,
    rank,
)
from edgesdk.site.sharing.fitness import RETRY_NS, CameraFaults, Fitness, fitter_node
from edgesdk.site.sharing.spreading import CostRatios, MovableCamera, PeerLoad, choose_moves
from edgesdk.support.snapshot import SharedCameraView
from edgesdk.support.time_units import MILLISECOND, SECOND

STEP_NS = 250 * MILLISECOND
"""The longest interval between two calls of :meth:`Coordinator.step`."""
ANNOUNCE_NS = SECOND
EXPIRY_NS = 4 * SECOND
LEASE_NS = EXPIRY_NS - ANNOUNCE_NS
"""How long an owner may report results after a step. No peer takes over before that."""

_STALL_NS = 3500 * MILLISECOND
_MIN_LISTEN_NS = SECOND  # claims that were queued during a stall may be outdated
_MAX_LISTEN_NS = 3 * SECOND  # a silent peer delays the opening of a camera by no more than this
_SPREAD_NS = 10 * SECOND
_REST_NS = 300 * SECOND  # after a move or a failed one, a camera is not spread for this long
# For this long, a node accepts cameras only from the peer (the "giver") whose offer it took last.
# That is longer than an offer stands, so several busy nodes do not all count on one idle node.
_ONE_GIVER_NS = 5 * SECOND
_OFFER_AGAIN_NS = 5 * SECOND
# Longer than three listed nodes take to try a camera, or to meet after a power cut.
_STAND_IN_NS = 30 * SECOND
_SPARE_TURN_NS = 15 * SECOND  # longer than a spare takes to listen and to try a camera
_VOLUNTEER_NS = 45 * SECOND  # longer than an owner bears a minor fault
_MAX_CLAIMS = 4096
_NO_ROLE = CameraRole(ClaimState.STANDBY, 0)


class MeasuredCosts(NamedTuple):
    """Holds a node's *load*, None until it is measured, and the *costs* of its cameras."""

    load: float | None = None
    costs: Mapping[str, float] = {}
    cores: int = 1


class _Relief(NamedTuple):
    """Holds when a spare volunteers for a camera whose *owner* has *faults*. It *was_in_vain* if
    the spare has taken the camera, and has then done no better."""

    owner: str
    faults: int
    due_ns: int
    was_in_vain: bool = False


@dataclass(slots=True)
class _Peer:
    latest: Announcement
    heard_ns: int
    claims: dict[str, PeerClaim] = field(default_factory=dict)

    def claim_on(self, camera: str, now_ns: int, *, is_repeated: bool) -> PeerClaim | None:
        """Returns its unexpired claim. One that *is_repeated* to this node expires soon."""
        claim = self.claims.get(camera)
        valid_ns = EXPIRY_NS if is_repeated else self.latest.valid_ms * MILLISECOND
        return claim if claim is not None and now_ns - claim.heard_ns < valid_ns else None


class Coordinator:
    """Decides which shared cameras *node* opens, runs and hands over. Not thread-safe.

    Attributes:
        cameras: The listed nodes of each camera that this node could run.
        spares: For each camera of an editor, the nodes that may stand in while no listed one runs
            it properly, the preferred first.
        roles: Its role for each camera that lists it, or for which it stands in or volunteers.
        duplicates: The cameras that it has yielded to another owner, with that one's name and the
            time since when both ran it. Its user removes them.
    """

    def __init__(self, node: str, now_ns: int) -> None:
        self.node = node
        self.cameras: Mapping[str, tuple[str, ...]] = {}
        self.spares: Mapping[str, tuple[str, ...]] = {}
        self.roles: dict[str, CameraRole] = {}
        self.duplicates: list[tuple[str, str, int]] = []
        self.is_leaving = False
        self._peers: dict[str, _Peer] = {}
        self._faults: dict[str, CameraFaults] = {}
        self._ratios = CostRatios()
        self._rests_until_ns: dict[str, int] = {}
        self._ownerless_ns: dict[str, int] = {}
        self._last_run_here: set[str] = set()  # of the cameras for which it stands in
        self._reliefs: dict[str, _Relief] = {}  # one stays while the camera then runs here
        self._stepped_ns = now_ns
        self._spread_ns = now_ns
        self._giver = ""
        self._giver_until_ns = 0

    def configure(
        self, cameras: Mapping[str, tuple[str, ...]], open_cameras: Container[str], now_ns: int
    ) -> None:
        """Sets the shared *cameras*. One that is open when it becomes shared keeps running."""
        if not self.cameras:
            self._stepped_ns = now_ns
        roles = {}
        for camera, nodes in cameras.items():
            if self.node in nodes:
                was_local = camera in open_cameras and camera not in self.cameras
                state = ClaimState.RUNNING if was_local else ClaimState.STANDBY
                roles[camera] = self.roles.get(camera) or CameraRole(state, now_ns)
                self._reliefs.pop(camera, None)
            elif camera in self.roles and self.node in self.spares.get(camera, ()):
                roles[camera] = self.roles[camera]  # until a listed node runs the camera
                self._rests_until_ns.pop(camera, None)
        self.cameras = cameras
        self.roles = roles
        self._faults = {camera: self._faults.get(camera) or CameraFaults() for camera in cameras}

    def end_backoffs(self, now_ns: int) -> None:
        """Lets this node try the cameras again that it has given up, as after a new password."""
        for camera, role in self.roles.items():
            if role.state is ClaimState.BACKOFF:
                self.roles[camera] = CameraRole(ClaimState.STANDBY, now_ns)

    def receive(self, node: str, announcement: Announcement, now_ns: int) -> bool:
        """Takes a message from the authenticated *node*. Returns whether it changed a claim."""
        peer = self._peers.setdefault(node, _Peer(announcement, now_ns))
        if announcement.sequence < peer.latest.sequence and now_ns - peer.heard_ns < EXPIRY_NS:
            return False
        peer.latest = announcement
        peer.heard_ns = now_ns
        if len(peer.claims) > _MAX_CLAIMS:
            peer.claims.clear()

        has_changed = False
        for claim in announcement.claims:
            previous = peer.claims.get(claim.camera)
            announced = (claim.state, claim.successor)
            if previous is None or (previous.state, previous.successor) != announced:
                has_changed = True
            since_ns = now_ns - claim.age_ms * MILLISECOND
            peer.claims[claim.camera] = PeerClaim(
                claim.state,
                since_ns,
                now_ns,
                claim.successor,
                announcement.is_leaving,
                claim.faults,
                claim.past_faults,
                claim.is_refused,
            )
            if claim.cost and self.lists(claim.camera, node):
                self._ratios.note(claim.camera, node, claim.cost, now_ns)
        return has_changed

    def is_new_partner(self, node: str, announcement: Announcement, now_ns: int) -> bool:
        """Returns whether *node* begins to claim one of this node's cameras with *announcement*."""
        for claim in announcement.claims:
            if claim.camera in self.roles and not self._claims_of([node], claim.camera, now_ns):
                return True
        return False

    def forget(self, node: str) -> None:
        """Drops the claims of *node*, which has left or was revoked."""
        self._peers.pop(node, None)

    def forget_past_faults(self) -> None:
        """Lets this node be tried again, because it may have been repaired."""
        for faults in self._faults.values():
            faults.past = 0

    def last_announcement(self, node: str) -> Announcement | None:
        peer = self._peers.get(node)
        return None if peer is None else peer.latest

    def lists(self, camera: str, node: str) -> bool:
        """Returns whether this node's entry of *camera* lists *node*, if only as a spare."""
        nodes = self.cameras.get(camera)
        return nodes is not None and (node in nodes or node in self.spares.get(camera, ()))

    def could_run(self, camera: str, node: str, now_ns: int) -> bool:
        """Returns whether the peer *node* is listed for *camera*, or acts as if it were: it may
        stand in, or have another list."""
        if node in self.cameras.get(camera, ()):
            return True
        peer = self._peers.get(node)
        return peer is not None and peer.claim_on(camera, now_ns, is_repeated=True) is not None

    def runs(self, camera: str) -> bool:
        return camera in self.roles and self.roles[camera].state is ClaimState.RUNNING

    def stand_by(self, now_ns: int) -> None:
        """Gives up all cameras, and listens as after a start."""
        self.roles = dict.fromkeys(self.roles, CameraRole(ClaimState.STANDBY, now_ns))

    def claims_on(self, camera: str, now_ns: int) -> dict[str, PeerClaim]:
        """Returns the unexpired claims of the listed peers by name, and those of the spares unless
        a listed node runs the camera. A listed owner with a fault gets those of the volunteers."""
        listed = self.cameras.get(camera, ())
        claims = self._claims_of(listed, camera, now_ns)
        spares = self.spares.get(camera)
        if not spares or owners_among(claims):
            return claims
        if not self.runs(camera) or self.node not in listed:
            return claims | self._claims_of(spares, camera, now_ns)

        successor = self.roles[camera].successor
        if self._faults[camera].present or successor:
            for node, claim in self._claims_of(spares, camera, now_ns).items():
                # A spare that runs the camera unasked is no rival, because it yields.
                if claim.state is not ClaimState.RUNNING or node == successor:
                    claims[node] = claim
        return claims

    def _claims_of(self, nodes: Collection[str], camera: str, now_ns: int) -> dict[str, PeerClaim]:
        claims = {}
        for node in nodes:
            peer = self._peers.get(node)
            if peer and (claim := peer.claim_on(camera, now_ns, is_repeated=camera in self.roles)):
                claims[node] = claim
        return claims

    def all_claims_on(self, camera: str, now_ns: int) -> dict[str, PeerClaim]:
        """Returns those of :meth:`claims_on`, and this node's own."""
        claims = self.claims_on(camera, now_ns)
        if role := self.roles.get(camera):
            faults = self._faults[camera]
            claims[self.node] = PeerClaim(
                role.state,
                role.since_ns,
                now_ns,
                faults=faults.present,
                past_faults=faults.past,
                is_refused=faults.is_refused,
            )
        return claims

    def step(
        self, streaming: Container[str], now_ns: int, fitness: Mapping[str, Fitness] | None = None
    ) -> None:
        """Advances all roles. *streaming* holds the open cameras whose frames arrive, and *fitness*
        this node's faults by camera."""
        fitness = fitness or {}
        self._allow_for_delay(now_ns)
        if now_ns >= self._giver_until_ns:
            self._giver = ""
        for camera, nodes in self.cameras.items():
            if self.node not in nodes and self.lists(camera, self.node):
                self._stand_in(camera, fitness.get(camera, Fitness()), now_ns)

        for camera, role in self.roles.items():
            claims = self.claims_on(camera, now_ns)
            situation = Situation(
                self.node,
                camera,
                now_ns,
                claims,
                is_streaming=role.state.is_open and camera in streaming,
                is_listening=self._is_listening(camera, claims, now_ns),
                is_leaving=self.is_leaving,
                giver=self._giver,
                is_refused=self._faults[camera].is_refused,
                has_editor=camera in self.spares,
            )
            self.roles[camera] = next_role(role, situation)
            if not role.state.is_open and self.roles[camera].state.is_open:
                self._note_giver(claims, now_ns)
            if role.state is ClaimState.RUNNING and not self.roles[camera].state.is_open:
                for winner, claim in owners_among(claims).items():
                    self.duplicates.append((camera, winner, max(role.since_ns, claim.since_ns)))
            self._judge(camera, fitness.get(camera, Fitness()), claims, now_ns)
        if self.is_leaving:
            self._offer_all(now_ns)

    def spread(self, measured: MeasuredCosts, now_ns: int) -> None:
        """Offers cameras to less busy peers, if that is due."""
        for camera, cost in measured.costs.items():
            if cost and self.runs(camera):
                self._ratios.note(camera, None, cost, now_ns)
        is_offering = any(role.successor for role in self.roles.values())
        if is_offering:
            self._spread_ns = now_ns  # the new owners need time to measure
        if is_offering or measured.load is None or now_ns - self._spread_ns < _SPREAD_NS:
            return
        self._spread_ns = now_ns

        movable = {}
        for camera, cost in measured.costs.items():
            if self.runs(camera) and now_ns >= self._rests_until_ns.get(camera, 0):
                takers = self._takers(camera, ClaimState.STANDBY, now_ns)
                fit_takers = [node for node, claim in takers.items() if not claim.faults]
                movable[camera] = MovableCamera(cost, fit_takers)
        moves = choose_moves(measured.load, movable, self._peer_loads(measured.cores))
        for camera, successor in moves.items():
            self._offer(camera, successor, now_ns)

    def load_to_announce(self, measured: MeasuredCosts, now_ns: int) -> float | None:
        """Returns None while this node should get no camera for balance, from any release."""
        all_faults = [self._faults[camera] for camera in self.roles]
        has_failed = any(faults.is_on_probation(now_ns) for faults in all_faults)
        is_unfit = bool(all_faults) and all(faults.present for faults in all_faults)
        return None if has_failed or is_unfit else measured.load

    def due_handovers(self, now_ns: int) -> dict[str, str]:
        """Returns the successor of each camera for which it is ready."""
        due = {}
        for camera, role in self.roles.items():
            if role.successor:
                successor = self.claims_on(camera, now_ns).get(role.successor)
                if successor is not None and successor.state is ClaimState.READY:
                    due[camera] = role.successor
        return due

    def is_offered_by(self, camera: str, node: str, now_ns: int) -> bool:
        """Returns whether *node* owns *camera*, and this node waits for its handover."""
        role = self.roles.get(camera)
        claim = owners_among(self.claims_on(camera, now_ns)).get(node)
        is_ready = role is not None and role.state is ClaimState.READY
        return is_ready and claim is not None and claim.successor == self.node

    def took_over(self, camera: str, now_ns: int, *, rests: bool) -> None:
        """Makes this node the owner. A camera that *rests* is not spread again for minutes."""
        if camera in self.roles:
            self.roles[camera] = CameraRole(ClaimState.RUNNING, now_ns)
            self._rests_until_ns[camera] = now_ns + _REST_NS if rests else now_ns

    def handover_ended(self, camera: str, now_ns: int, *, has_succeeded: bool) -> None:
        """Ends this node's offer of *camera*."""
        if not self.runs(camera):
            return
        if not has_succeeded:
            self.roles[camera] = replace(self.roles[camera], successor="")
            self._rests_until_ns[camera] = now_ns + _REST_NS
            return

        # The successor's own claim may arrive later, and until then the camera has an owner.
        successor = self._peers.get(self.roles[camera].successor)
        if successor is not None:
            successor.claims[camera] = PeerClaim(ClaimState.RUNNING, now_ns, now_ns)
        self.roles[camera] = CameraRole(ClaimState.STANDBY, now_ns)

    def own_claims(self, measured: MeasuredCosts, now_ns: int) -> list[Claim]:
        """Returns this node's claims, without incarnations."""
        claims = []
        for camera, role in self.roles.items():
            age_ms = (now_ns - role.since_ns) // MILLISECOND
            cost = measured.costs.get(camera, 0.0) if self.runs(camera) else 0.0
            faults = self._faults[camera]
            claim = Claim(
                camera,
                role.state,
                age_ms,
                role.successor,
                cost,
                faults=faults.present,
                past_faults=faults.past,
                is_refused=faults.is_refused,
            )
            claims.append(claim)
        return claims

    def view(self, camera: str, now_ns: int) -> SharedCameraView:
        """Returns who runs *camera*, or why nobody does once that is more than a failover."""
        claims = self.claims_on(camera, now_ns)
        owners = owners_among(claims)
        if self.runs(camera):
            return SharedCameraView(self.node, is_reporter=True)
        if owners and camera not in self.roles:  # the claim of a dead owner lasts longer here
            return SharedCameraView(max(owners, key=lambda node: owners[node].heard_ns))
        if owners:
            return SharedCameraView(min(owners, key=lambda node: owners[node].since_ns))

        claims = self.all_claims_on(camera, now_ns)
        if claims and all(claim.state is not ClaimState.UNREACHABLE for claim in claims.values()):
            return SharedCameraView()
        problem = _nobody_runs(self.cameras[camera], claims)
        is_reporter = self._first_of(camera, claims) == self.node
        return SharedCameraView(problem=problem, is_reporter=is_reporter)

    def others_without_owner(self, now_ns: int) -> dict[str, str]:
        """Returns why nobody runs each camera that only this node's peers share."""
        claims: dict[str, dict[str, PeerClaim]] = {}
        for node, peer in self._peers.items():
            for camera in sorted(peer.claims.keys() - self.cameras.keys()):
                if claim := peer.claim_on(camera, now_ns, is_repeated=False):
                    claims.setdefault(camera, {})[node] = claim

        problems = {}
        for camera, by_node in claims.items():
            claimed = {claim.state for claim in by_node.values()}
            if ClaimState.UNREACHABLE in claimed and ClaimState.RUNNING not in claimed:
                problems[camera] = _nobody_runs(sorted(by_node), by_node)
        return problems

    def _first_of(self, camera: str, nodes: Container[str]) -> str:
        """Returns the one of *nodes* that answers for *camera* while nobody runs it."""
        in_order = *sorted(self.cameras[camera]), *self.spares.get(camera, ())
        return next((node for node in in_order if node in nodes), "")

    def _stand_in(self, camera: str, fitness: Fitness, now_ns: int) -> None:
        """Gives this spare a role while the listed nodes are off, or cannot run *camera*."""
        claims = self.claims_on(camera, now_ns)
        owners = owners_among(claims)
        role = self.roles.get(camera)
        if role is None:
            self._faults[camera].update(fitness, _NO_ROLE, claims, now_ns)

        if self.runs(camera):
            if fitness.is_slow and self._reliefs.pop(camera, None) is not None:
                self._rests_until_ns.pop(camera, None)  # it only stands in, whatever it has cured
            self._run_as_spare(camera, owners, now_ns)
        elif owners:
            self._ownerless_ns.pop(camera, None)
            self._rests_until_ns.pop(camera, None)
            self._last_run_here.discard(camera)
            self._volunteer(camera, owners, now_ns)
        elif role is None:
            self._reliefs.pop(camera, None)
            if self._is_own_turn(camera, claims, now_ns):
                self.roles[camera] = CameraRole(ClaimState.STANDBY, now_ns)
                self._rests_until_ns.pop(camera, None)
        elif camera in self._last_run_here:
            return  # it may be the only node that reaches the camera
        elif role.state is ClaimState.UNREACHABLE and self._is_preceded(camera, claims):
            # If it kept trying, it would get the cameras of the whole site when they return.
            self._drop_role(camera)
            self._rests_until_ns[camera] = now_ns + _REST_NS

    def _run_as_spare(self, camera: str, owners: Mapping[str, PeerClaim], now_ns: int) -> None:
        """Returns *camera* to its listed nodes, unless this spare has cured an owner's fault."""
        for node, claim in owners.items():
            if node in self.cameras[camera] and claim.successor != self.node:
                self._drop_role(camera)
                return

        self._last_run_here.add(camera)
        faults = self._faults[camera].present
        relief = self._reliefs.get(camera)
        if relief is not None and faults >= relief.faults:
            self._reliefs[camera] = relief._replace(was_in_vain=True)
            self._rests_until_ns.pop(camera, None)

        # A node forgets its failures at each reload, so a weak one would keep getting it back.
        # But a fault of the whole site leaves all cameras on the last spares, and they must return.
        if relief is None or (relief.was_in_vain and faults < relief.faults):
            self._offer_to_listed(camera, now_ns)

    def _volunteer(self, camera: str, owners: Mapping[str, PeerClaim], now_ns: int) -> None:
        """Makes this spare a standby for a while if it is fitter than the owner, who then decides.

        Later spares wait and rest longer, so that a fault of the whole site causes little traffic.
        """
        owner = max(owners, key=lambda node: owners[node].heard_ns)
        faults = owners[owner].faults
        if camera in self.roles and owners[owner].successor == self.node:
            return  # the handover has begun
        if not faults or not self._can_relieve(camera, faults, now_ns):
            self._drop_role(camera)
            self._reliefs.pop(camera, None)
            return

        turn = self._turn(camera)
        relief = self._reliefs.get(camera)
        if relief is None or (relief.owner, relief.faults) != (owner, faults):
            relief = _Relief(owner, faults, now_ns + turn * _SPARE_TURN_NS)
        elif now_ns > relief.due_ns + _VOLUNTEER_NS:
            relief = relief._replace(due_ns=now_ns + (1 + turn) * _REST_NS)
        self._reliefs[camera] = relief

        if now_ns < relief.due_ns:
            self._drop_role(camera)
        elif camera not in self.roles:
            self.roles[camera] = CameraRole(ClaimState.STANDBY, now_ns)
            self._faults[camera].past &= ~faults  # or the owner would not try it again

    def _can_relieve(self, camera: str, faults: int, now_ns: int) -> bool:
        retry_ns = (1 + self._turn(camera)) * RETRY_NS
        return self._faults[camera].is_fitter_than(faults, now_ns, retry_ns)

    def _drop_role(self, camera: str) -> None:
        self.roles.pop(camera, None)
        self._ownerless_ns.pop(camera, None)
        self._last_run_here.discard(camera)

    def _is_preceded(self, camera: str, claims: Collection[str]) -> bool:
        return self._first_of(camera, {self.node, *claims}) != self.node

    def _is_own_turn(self, camera: str, claims: Collection[str], now_ns: int) -> bool:
        """Returns whether this spare should now try *camera*, which nobody runs."""
        if now_ns < self._rests_until_ns.get(camera, 0) and self._is_preceded(camera, claims):
            return False
        waited_ns = now_ns - self._ownerless_ns.setdefault(camera, now_ns)
        return waited_ns > _STAND_IN_NS + self._turn(camera) * _SPARE_TURN_NS

    def _turn(self, camera: str) -> int:
        """Returns how many spares of *camera* come before this one."""
        spares = self.spares[camera]
        return len(self._peers.keys() & spares[: spares.index(self.node)])

    def _offer_to_listed(self, camera: str, now_ns: int) -> None:
        role = self.roles[camera]
        due_ns = max(role.offered_ns + _OFFER_AGAIN_NS, self._rests_until_ns.get(camera, 0))
        takers = {}
        for node, claim in self._takers(camera, ClaimState.STANDBY, now_ns).items():
            is_as_fit = claim.faults | claim.past_faults <= self._faults[camera].present
            if is_as_fit and node in self.cameras[camera]:
                takers[node] = claim
        if takers and not role.successor and now_ns >= due_ns:
            self._offer(camera, _fittest(camera, takers), now_ns)

    def _judge(
        self, camera: str, fitness: Fitness, claims: Mapping[str, PeerClaim], now_ns: int
    ) -> None:
        """Notes this node's faults, and offers *camera* to a peer that has lesser ones."""
        role = self.roles[camera]
        faults = self._faults[camera]
        faults.update(fitness, role, claims, now_ns)

        may_offer = not role.successor and now_ns - role.offered_ns > _OFFER_AGAIN_NS
        if not (may_offer and faults.present and self.runs(camera)):
            return
        listed = {node: claim for node, claim in claims.items() if node in self.cameras[camera]}
        for candidates in (listed, claims):
            if successor := fitter_node(camera, faults, candidates, now_ns):
                self._offer(camera, successor, now_ns)
                return

    def _allow_for_delay(self, now_ns: int) -> None:
        """Keeps this node from blaming its peers for its own stall."""
        late_ns = now_ns - self._stepped_ns - STEP_NS
        self._stepped_ns = now_ns
        if late_ns > _STALL_NS:
            self.stand_by(now_ns)  # a peer has taken over, and the buffered frames are old
        elif late_ns > STEP_NS:
            for peer in self._peers.values():
                for camera, claim in peer.claims.items():
                    heard_ns = min(now_ns, claim.heard_ns + late_ns)
                    peer.claims[camera] = claim._replace(heard_ns=heard_ns)

    def _is_listening(self, camera: str, claims: Collection[str], now_ns: int) -> bool:
        """Returns whether the node has been a standby too briefly to know that nobody runs it."""
        role = self.roles[camera]
        has_heard_all = all(node in claims or node == self.node for node in self.cameras[camera])
        return now_ns - role.since_ns < (_MIN_LISTEN_NS if has_heard_all else _MAX_LISTEN_NS)

    def _note_giver(self, claims: Mapping[str, PeerClaim], now_ns: int) -> None:
        for node, claim in claims.items():
            if claim.successor == self.node and not claim.is_leaving:
                self._giver = node
                self._giver_until_ns = now_ns + _ONE_GIVER_NS

    def _takers(self, camera: str, state: ClaimState, now_ns: int) -> dict[str, PeerClaim]:
        """Returns the claims of the peers that are in *state* for *camera*, and could take it."""
        claims = self.claims_on(camera, now_ns).items()
        return {n: claim for n, claim in claims if claim.state is state and not claim.is_leaving}

    def _peer_loads(self, cores: int) -> dict[str, PeerLoad]:
        loads = {}
        for node, peer in self._peers.items():
            if peer.latest.load is not None:
                ratio = self._ratios.of(node)
                estimate = ratio or cores / peer.latest.cores
                loads[node] = PeerLoad(peer.latest.load, estimate, is_measured=ratio is not None)
        return loads

    def _offer(self, camera: str, successor: str, now_ns: int) -> None:
        self.roles[camera] = replace(self.roles[camera], successor=successor, offered_ns=now_ns)

    def _offer_all(self, now_ns: int) -> None:
        for camera, role in self.roles.items():
            if self.runs(camera) and not role.successor:
                takers = self._takers(camera, ClaimState.STANDBY, now_ns)
                takers = takers or self._takers(camera, ClaimState.BACKOFF, now_ns)
                if takers:
                    self._offer(camera, _fittest(camera, takers), now_ns)


def _fittest(camera: str, claims: Mapping[str, PeerClaim]) -> str:
    def merit(node: str) -> tuple[int, bytes]:
        return -(claims[node].faults | claims[node].past_faults), rank(camera, node)

    return max(claims, key=merit)


def _nobody_runs(nodes: Collection[str], claims: Mapping[str, PeerClaim]) -> str:
    reasons = []
    refused = []
    is_refused = any(claim.is_refused for claim in claims.values())  # the others then hold back
    for node in nodes:
        if node not in claims:
            reasons.append(f"{node} is off or does not share it")
        elif claims[node].is_refused:
            refused.append(node)
        elif claims[node].state in (ClaimState.UNREACHABLE, ClaimState.BACKOFF) and not is_refused:
            reasons.append(f"{node} cannot reach it")
    if refused:
        reasons.append(f"{WRONG_LOGIN} on {' and '.join(refused)}")
    return f"no node runs it ({', '.join(reasons)})"
