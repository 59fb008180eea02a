"""Runs the production balancer on every simulated node, with real serialized messages."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, replace
from functools import partial
from random import Random

from edgesdk.balance import (
    Action,
    Balancer,
    CancelGroup,
    ConnectPeer,
    DropGroup,
    EvictModel,
    FrameGroup,
    LoadModel,
    RunLocally,
    SendGroup,
    SendMessage,
    Settings,
)
from edgesdk.balance.batcher import FrameBatcher
from edgesdk.balance.quality import LOWEST_QUALITY
from edgesdk.core.sched import Reservation
from edgesdk.errors import EdgeError, MessageError
from edgesdk.sim.accelerator import INDEX, AcceleratorView
from edgesdk.sim.hardware import MODELS
from edgesdk.sim.host import CallSlots, SimulatedHost
from edgesdk.sim.network import Transfer
from edgesdk.sim.simulation import MESSAGE_OVERHEAD, RESULT_BYTES, DispatchPolicy, Simulation
from edgesdk.sim.workload import GroupArrival, seeded

_HANDSHAKE_BYTES = 4000  # of both ends: 3,350 of TLS 1.3 with P-256 certificates, the rest of TCP
_HANDSHAKE_TRIPS = 6  # one way each: SYN, SYN-ACK, hello, flights of both, greeting
_VIEW_SIZE = 24  # peers that a node knows at the start
_RING_FRAMES = 4  # unread frames of a camera, beyond which they are overwritten
_REFUSAL_BYTES = 100
_SILENCE_NS = 12_000_000_000  # after which the transport gives a silent peer up


@dataclass(eq=False, slots=True)
class _Visit:
    """A group that is offloaded: on its way to a peer, or at the peer."""

    action: SendGroup
    origin: int
    peer: int
    life: int
    """The incarnation of the origin that sent it."""
    wire_ns: int = 0
    """When the transfer began; once the group has arrived, its time on the network."""
    transfer: Transfer | None = None

    @property
    def payload_bytes(self) -> int:
        return self.action.group.bytes_at(self.action.quality)


class _Member:
    """One node's run, from its start to its crash."""

    def __init__(
        self, balancer: Balancer, local: AcceleratorView, host: SimulatedHost, calls: CallSlots
    ) -> None:
        self.balancer = balancer
        self.local = local
        self.host = host
        self.calls = calls
        self.batcher: FrameBatcher[int] = FrameBatcher(
            lambda _, items: local.cost_ns(MODELS[0].number, items),
            lambda _: balancer.offload_cost_ns(MODELS[0].number),
        )
        """Joins the frames of a site, which has one model."""
        self.unread: Counter[int] = Counter()
        """The frames in each camera's ring that wait for the host."""
        self.wakes_at = 0
        """When the next timer is scheduled, in ns; 0 if none is."""
        self.deliveries: dict[int, _Visit] = {}
        """The offloaded groups whose results this node awaits, by group."""
        self.visits: dict[int, _Visit | int] = {}
        """What each job on the accelerator is: a peer's group, or the index of a local group."""
        self.peers: set[int] = set()
        self.jobs = 0
        """The number of the last job given to the accelerator."""


class BalancerPolicy(DispatchPolicy):
    """Runs a balancer on every node. Node numbers in messages start at 1."""

    def __init__(self, simulation: Simulation, settings: Settings | None = None) -> None:
        super().__init__(simulation)
        parameters = simulation.parameters
        settings = settings or Settings()
        settings = replace(settings, nic_bps=parameters.nic_mbps * 1e6)
        if parameters.gossip_s:
            settings = replace(settings, period_ns=round(parameters.gossip_s * 1e9))
        self._settings = settings

        self._deadline_ns = round(parameters.deadline_ms * 1e6)
        self._frame_ns = round(parameters.frame_cpu_ms * 1e6)
        self._offload_ns = round(parameters.offload_cpu_ms * 1e6)
        self.announced_calls = parameters.calls
        """The transport's limit as the balancers know it."""
        self._lives = [0] * len(simulation.nodes)
        """How often each node has crashed, which numbers its incarnations."""
        self._members = [self._member(node) for node in range(len(simulation.nodes))]
        self.refused = 0
        """Messages that a balancer did not understand."""
        self.failures: Counter[str] = Counter()
        """Accepted groups that came back without results, by reason."""
        self.qualities: Counter[int] = Counter()
        """The frames that peers have answered, by JPEG quality."""

    def start(self) -> None:
        views = draw_views(self.simulation, seeded(self.simulation.parameters.seed, "policy"))
        for node, view in enumerate(views):
            for peer in view:
                for end, other in ((node, peer), (peer, node)):
                    if other not in self._members[end].peers:
                        self._add_peer(end, other)
                        self.simulation.control.connect(end, other, 0)

        for node in range(len(self._members)):
            self._drive(node)

    def arrive(self, group: int, arrival: GroupArrival) -> None:
        member = self._members[arrival.node]
        if member.unread[arrival.app] >= _RING_FRAMES:
            self.simulation.ledger.drop(group, "overrun")
            return
        member.unread[arrival.app] += 1
        member.host.run(self._frame_ns * arrival.items, self._dispatch, member, group, arrival)

    def _dispatch(self, member: _Member, group: int, arrival: GroupArrival) -> None:
        member.unread[arrival.app] -= 1
        if not self._is_alive(arrival.node, member):
            return

        now = self.simulation.engine.now
        groups = [[group]]
        if self.simulation.parameters.device_ms:
            is_idle = not member.local.accelerator.waiting
            groups = member.batcher.add(
                arrival.app,
                group,
                now,
                deadline_ns=arrival.captured_ns + self._deadline_ns,
                immediately=is_idle or member.balancer.is_overloaded(MODELS[0].number, now),
            )

        for joined in groups:
            self._place(member, joined)
        self._drive(arrival.node)

    def _place(self, member: _Member, joined: list[int]) -> None:
        """Routes the groups *joined* as one."""
        simulation = self.simulation
        group = joined[0]
        arrival = simulation.arrivals[joined[0]]
        if len(joined) > 1:
            simulation.ledger.joined[group] = joined[1:]
        items = arrival.items + len(joined) - 1

        self.route(
            member.balancer,
            FrameGroup(
                id=group,
                model=self._model(group, arrival),
                variant=0,
                items=items,
                captured_ns=arrival.captured_ns,
                deadline_ns=arrival.captured_ns + self._deadline_ns,
                payload_bytes=items * simulation.parameters.frame_bytes,
                app=0 if simulation.parameters.device_ms else arrival.app,
                weight=1.0,
                reach="cluster",
                stream=arrival.app + 1,
                min_quality=LOWEST_QUALITY,
            ),
        )

    def route(self, balancer: Balancer, group: FrameGroup) -> None:
        """Lets *balancer* decide where *group* runs."""
        balancer.route(group, self.simulation.engine.now)

    def _model(self, group: int, arrival: GroupArrival) -> int:
        """Returns the number of the model to run on *group*."""
        return MODELS[arrival.model].number

    def ended(self, node: int, job: int, has_run: bool) -> None:
        member = self._members[node]
        visit = member.visits.pop(job)
        simulation = self.simulation
        if isinstance(visit, int):
            if has_run:
                simulation.ledger.result(visit, simulation.engine.now)
            else:
                simulation.ledger.drop(visit, "deadline")
        else:
            self._answer(member, visit, "" if has_run else "deadline")

    def crashed(self, node: int) -> None:
        simulation = self.simulation
        self._lives[node] += 1
        self._members[node].visits.clear()
        for origin, member in enumerate(self._members):
            if any(visit.peer == node for visit in member.deliveries.values()):
                simulation.engine.call_at(
                    simulation.engine.now + _SILENCE_NS, self._lost, origin, node
                )

    def restarted(self, node: int) -> None:
        """Restarts the balancer of a node: it knows its old peers from its disk and greets them."""
        known_peers = self._members[node].peers
        self._members[node] = self._member(node)
        for peer in sorted(known_peers):
            if self.simulation.alive[peer]:
                self._shake_hands(node, peer)
        self._drive(node)

    def _member(self, node: int) -> _Member:
        simulation = self.simulation
        spec = simulation.nodes[node]
        everywhere = simulation.parameters.everywhere
        local = AcceleratorView(simulation.accelerators[node], spec.kind, everywhere)
        balancer = Balancer(
            self._settings,
            node=node + 1,
            site=spec.region,
            service_class=spec.kind,
            local=local,
            rng=seeded(simulation.parameters.seed, "balancer", node, self._lives[node]),
            delivered_share=partial(self._delivered_share, node),
        )
        interrupt_inference = (
            local.accelerator.interrupt if simulation.parameters.cpu_inference else None
        )
        host = SimulatedHost(simulation.engine, interrupt_inference)
        return _Member(balancer, local, host, CallSlots(simulation.parameters.calls))

    def _delivered_share(self, node: int, group: int) -> float:
        transfer = self._members[node].deliveries[group].transfer
        return 1.0 if transfer is None else transfer.delivered_share(self.simulation.engine.now)

    def _drive(self, node: int) -> None:
        """Executes the balancer's actions and schedules its next timer."""
        member = self._members[node]
        now = self.simulation.engine.now
        while actions := member.balancer.take_actions():
            for action in actions:
                self._apply_action(node, member, action, now)

        timers = member.balancer.next_timer_ns, member.batcher.next_ns
        due_ns = min((time_ns for time_ns in timers if time_ns is not None), default=None)
        if due_ns is not None and (due_ns < member.wakes_at or member.wakes_at <= now):
            member.wakes_at = max(due_ns, now + 1)
            self.simulation.engine.call_at(
                member.wakes_at, self._wake, node, member, member.wakes_at
            )

    def _wake(self, node: int, member: _Member, scheduled_ns: int) -> None:
        if scheduled_ns == member.wakes_at and self._is_alive(node, member):
            member.wakes_at = 0
            member.balancer.run_timers(self.simulation.engine.now)
            for joined in member.batcher.due(self.simulation.engine.now):
                self._place(member, joined)
            self._drive(node)

    def _is_alive(self, node: int, member: _Member) -> bool:
        return self._members[node] is member and self.simulation.alive[node]

    def _apply_action(self, node: int, member: _Member, action: Action, now: int) -> None:
        simulation = self.simulation
        if isinstance(action, SendMessage):
            peer = action.peer - 1
            simulation.control.add(node, peer, len(action.data), now)
            simulation.network.message(
                node,
                peer,
                len(action.data) + MESSAGE_OVERHEAD,
                self._receive,
                node,
                peer,
                action.data,
            )
        elif isinstance(action, RunLocally):
            self._claim(node, member, action.group.id, action.reservation)
        elif isinstance(action, SendGroup):
            self._deliver(node, member, action)
        elif isinstance(action, CancelGroup):
            self.failures[action.reason] += 1
            self._cancel(member, member.deliveries.pop(action.group.id))
        elif isinstance(action, DropGroup):
            simulation.ledger.drop(action.group.id, action.reason)
        elif isinstance(action, LoadModel):
            self._load(node, member, INDEX[action.model])
        elif isinstance(action, EvictModel):
            member.local.accelerator.evict(INDEX[action.model])
        elif isinstance(action, ConnectPeer):
            self._shake_hands(node, action.number - 1)

    def _claim(
        self, node: int, member: _Member, visit: _Visit | int, reservation: Reservation
    ) -> bool:
        """Starts a job on *reservation* and returns whether the accelerator accepted it."""
        member.jobs += 1
        job = member.jobs
        member.visits[job] = visit
        if member.local.accelerator.claim(reservation, job):
            return True
        del member.visits[job]
        if isinstance(visit, int):
            self.simulation.ledger.drop(visit, "deadline")
        return False

    def _deliver(self, node: int, member: _Member, action: SendGroup) -> None:
        visit = _Visit(action, node, action.peer - 1, self._lives[node])
        member.deliveries[action.group.id] = visit
        member.host.run(self._offload_ns * action.group.items, self._on_encoded, member, visit)

    def _on_encoded(self, member: _Member, visit: _Visit) -> None:
        now = self.simulation.engine.now
        if not self._is_expected(visit):
            return
        if member.balancer.group_ready(visit.action.group.id, now):
            visit.wire_ns = now
            member.calls.start(visit.peer, partial(self._transmit, visit))
        if self._offload_ns:  # otherwise the caller is driving the balancer
            self._drive(visit.origin)

    def _transmit(self, visit: _Visit) -> bool:
        if not self._is_expected(visit):
            return False
        visit.transfer = self.simulation.send(
            visit.origin, visit.peer, visit.payload_bytes, self._on_arrived, visit
        )
        return True

    def _cancel(self, member: _Member, visit: _Visit) -> None:
        if visit.transfer is not None and visit.transfer.cancel():
            self.simulation.data_bytes -= visit.transfer.size
            member.calls.release(visit.peer)

    def _on_arrived(self, visit: _Visit) -> None:
        simulation = self.simulation
        node = visit.peer
        group = visit.action.group
        if not simulation.alive[node]:
            return

        now = simulation.engine.now
        visit.wire_ns = now - visit.wire_ns + simulation.network.latency_ns
        member = self._members[node]
        reservation = member.balancer.claim(visit.origin + 1, visit.action.token, now)
        member.local.received[visit.origin + 1] += visit.payload_bytes

        if reservation is None or not self._claim(node, member, visit, reservation):
            self._answer(member, visit, "token")
        else:  # decoded beside the device, unless they share a core
            member.host.run(self._offload_ns * group.items, lambda: None)
        self._drive(node)

    def _answer(self, member: _Member, visit: _Visit, failure: str = "") -> None:
        member.local.received[visit.origin + 1] -= visit.payload_bytes
        size = _REFUSAL_BYTES if failure else RESULT_BYTES
        network = self.simulation.network
        network.message(visit.peer, visit.origin, size, self._on_answered, visit, failure)

    def _on_answered(self, visit: _Visit, failure: str) -> None:
        simulation = self.simulation
        member = self._members[visit.origin]
        group = visit.action.group.id
        now = simulation.engine.now
        if self._lives[visit.origin] == visit.life:
            member.calls.release(visit.peer)

        if not self._is_expected(visit):
            if not failure:  # a result for a group that was already abandoned
                simulation.ledger.duplicates += 1
            return

        del member.deliveries[group]
        if failure:
            self.failures[failure] += 1
            member.balancer.group_failed(group, now)
        else:
            self.qualities[visit.action.quality] += visit.action.group.items
            simulation.returned(group)
            member.balancer.group_finished(group, now, wire_ns=visit.wire_ns)
        self._drive(visit.origin)

    def _is_expected(self, visit: _Visit) -> bool:
        """Returns whether the origin still waits for this visit."""
        deliveries = self._members[visit.origin].deliveries
        is_alive = self.simulation.alive[visit.origin]
        return is_alive and deliveries.get(visit.action.group.id) is visit

    def _lost(self, node: int, peer: int) -> None:
        """The transport of *node* has noticed that *peer* is silent."""
        member = self._members[node]
        member.calls.reset(peer)
        if not self.simulation.alive[node] or self.simulation.alive[peer]:
            return
        member.peers.discard(peer)
        member.balancer.remove_peer(peer + 1, self.simulation.engine.now)
        self._drive(node)

    def _load(self, node: int, member: _Member, model: int) -> None:
        local = member.local
        resident_count = len(local.accelerator.residents) + len(local.loading)
        if resident_count >= local.slots() or model in local.accelerator.residents:
            raise EdgeError(
                f"the balancer of node {node} loads model {model} beside {resident_count} of "
                f"{local.slots()} (a bug in edgesdk)"
            )

        ready_ns = self.simulation.engine.now + MODELS[model].load_ns
        local.loading[model] = ready_ns
        self.simulation.loads.append(self.simulation.engine.now)
        self.simulation.engine.call_at(ready_ns, self._on_loaded, node, member, model)

    def _on_loaded(self, node: int, member: _Member, model: int) -> None:
        if self._is_alive(node, member):
            del member.local.loading[model]
            member.local.accelerator.load(model)
            member.balancer.models_changed(self.simulation.engine.now)
            self._drive(node)

    def _receive(self, source: int, target: int, data: bytes) -> None:
        if not self.simulation.alive[target]:
            return
        member = self._members[target]
        if source not in member.peers:
            return  # they are not connected any more
        try:
            member.balancer.receive(source + 1, data, self.simulation.engine.now)
        except MessageError:
            self.refused += 1
        self._drive(target)

    def _shake_hands(self, node: int, peer: int) -> None:
        """Connects two nodes, and notifies both when the handshake completes."""
        simulation = self.simulation
        if peer == node or peer in self._members[node].peers or not simulation.alive[peer]:
            return

        for end, other in ((node, peer), (peer, node)):
            simulation.control.add(
                end, other, _HANDSHAKE_BYTES // 2 - MESSAGE_OVERHEAD, simulation.engine.now
            )

        duration_ns = _HANDSHAKE_TRIPS * simulation.network.latency_ns
        simulation.engine.call_at(
            simulation.engine.now + duration_ns, self._on_handshake, node, peer
        )

    def _on_handshake(self, node: int, peer: int) -> None:
        if self.simulation.alive[node] and self.simulation.alive[peer]:
            self.simulation.control.connect(node, peer, self.simulation.engine.now)
            for end, other in ((node, peer), (peer, node)):
                self._add_peer(end, other)
                self._drive(end)

    def _add_peer(self, node: int, peer: int) -> None:
        self._members[node].peers.add(peer)
        self._members[node].calls.reset(peer)
        self._members[node].balancer.add_peer(
            peer + 1,
            site=self.simulation.nodes[peer].region,
            now_ns=self.simulation.engine.now,
            address=(peer + 1).to_bytes(4, "big"),
            max_calls=self.announced_calls,
        )


def draw_views(simulation: Simulation, random: Random) -> list[list[int]]:
    """Draws each node's view: the 24 peers that it knows.

    A view has up to 6 holders of each model that the node's camera needs, then up to 8 nodes of
    its region. The rest are drawn from the whole cluster.
    """
    nodes = simulation.nodes
    all_nodes = range(len(nodes))
    regions: dict[int, list[int]] = {}
    holders: dict[int, list[int]] = {}
    for number, node in enumerate(nodes):
        regions.setdefault(node.region, []).append(number)
        for model in node.residents:
            holders.setdefault(model, []).append(number)

    def draw_peers(count: int, among: list[int] | range) -> dict[int, None]:
        return dict.fromkeys(random.sample(among, min(count, len(among))))

    views = []
    for number, node in enumerate(nodes):
        peers: dict[int, None] = {}  # an ordered set
        for model in dict.fromkeys((*node.models, *node.shifted)):
            peers |= draw_peers(_VIEW_SIZE // 4, holders.get(model, []))
        peers |= draw_peers(_VIEW_SIZE // 3, regions[node.region])
        peers.pop(number, None)

        while len(peers) < min(_VIEW_SIZE, len(nodes) - 1):
            peers |= draw_peers(_VIEW_SIZE, all_nodes)
            peers.pop(number, None)
        views.append(list(peers)[:_VIEW_SIZE])
    return views
