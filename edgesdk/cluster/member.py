"""Connects a node to its cluster by wiring the balancer to the transport and the executors.

The balancer runs under one lock, and its decisions are executed after the lock is released. It runs
on the thread that has the event: the dispatcher for a frame, and the transport for a message, a
response or a timer. These threads block each other only on that lock.
"""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec import convert, structs, to_builtins

from edgesdk import __version__
from edgesdk.balance import (
    Action,
    Balancer,
    ConnectPeer,
    DropGroup,
    EvictModel,
    LoadModel,
    Pressure,
    RunLocally,
    SendGroup,
    SendMessage,
    Settings,
)
from edgesdk.balance.batcher import RING_FRAMES, FrameBatcher
from edgesdk.balance.interface import MAX_CALLS
from edgesdk.balance.messages import LIVE_TRAFFIC_KIND
from edgesdk.cluster.addresses import (
    pack_address,
    parse_address,
    site_number,
    unpack_address,
)
from edgesdk.cluster.deltas import DELTA_VERB, DeltaServer
from edgesdk.cluster.detection_pool import DetectionPool
from edgesdk.cluster.discovery import Discovery
from edgesdk.cluster.enrolment.certificate_keeper import CertificateKeeper
from edgesdk.cluster.identities import IdentityExchange
from edgesdk.cluster.interfaces import LinkRate
from edgesdk.cluster.live_traffic import LiveTraffic
from edgesdk.cluster.member_status import link_statuses, member_status
from edgesdk.cluster.models.services import MemberModels
from edgesdk.cluster.offload.client import OffloadClient
from edgesdk.cluster.offload.codec import model_key
from edgesdk.cluster.offload.local_route import LocalRoute
from edgesdk.cluster.offload.node_scheduler import NodeScheduler, NodeSpareCapacity
from edgesdk.cluster.offload.server import OffloadServer
from edgesdk.cluster.peer_requests import PeerRequests
from edgesdk.cluster.peer_search import PeerSearch
from edgesdk.cluster.status import (
    LinkStatus,
    MemberStatus,
)
from edgesdk.cluster.transport.endpoint import BOTH_ROLES, Handler, Peer, Transport
from edgesdk.cluster.transport.limits import PeerBanList
from edgesdk.cluster.transport.requests import LIVE_TRAFFIC_VERB, BulkClient
from edgesdk.cluster.transport.tls import SELF_REVOKED
from edgesdk.errors import MessageError, UsageError
from edgesdk.runtime.execution.request import Outcome
from edgesdk.support.snapshot import ClientView, MembershipView, PeerView

if TYPE_CHECKING:
    from edgesdk.balance.interface import Reach
    from edgesdk.balance.membership_peers import PeerRecord
    from edgesdk.cluster.models.placer import ModelPlacer
    from edgesdk.cluster.models.sync import ModelSync
    from edgesdk.cluster.pki.credentials import Credentials
    from edgesdk.cluster.roster import Roster
    from edgesdk.cluster.transport.client import Addressee
    from edgesdk.cluster.transport.endpoint import Caller
    from edgesdk.config import ClusterConfig
    from edgesdk.core.sched import Reservation
    from edgesdk.runtime import Node
    from edgesdk.runtime.execution.request import Request


log = logging.getLogger(__name__)

_REFRESH_NS = 500_000_000
# The timer's interval while groups are open. It is then due before any offer times out, so no frame
# has to wake the transport's thread for that, and every stall of this node is noticed.
_TICK_NS = 20_000_000
# Above this utilisation, offloading is likely soon. Connections are opened in advance because a
# handshake takes longer than a reservation waits for its data.
_BUSY_UTILISATION = 0.5


@dataclass(frozen=True, slots=True)
class _JoinedParts:
    """Holds the parts of a member that need its node, and so exist only once it has joined."""

    scheduler: NodeScheduler
    models: MemberModels
    detection_pool: DetectionPool
    balancer: Balancer
    batcher: FrameBatcher[Request]
    identity_exchange: IdentityExchange
    offload_server: OffloadServer
    transport: Transport
    peer_search: PeerSearch
    offload_client: OffloadClient
    local_route: LocalRoute


class Member:
    """Routes a node's requests; see :class:`~edgesdk.runtime.inference_service.ClusterMember`.

    Thread-safe.

    config: the listen address and how to find peers.
    credentials: this node's certificate and key.
    settings: the balancer's parameters.
    slots: the number of models that fit on this node.
    service_class: 0 to 255, equal on nodes of equal speed.
    verbs: returns the handlers for requests other than the built-in ones, when it joins.
    authority: the CA's folder, if this node renews certificates.
    roster: remembers the peers that it has met. Without one, it knows only the connected ones.
    on_joined, on_left: called on the transport's thread for each peer that connects or leaves. They
        must not block.
    """

    def __init__(
        self,
        config: ClusterConfig,
        credentials: Credentials,
        *,
        settings: Settings | None = None,
        slots: int = 8,
        service_class: int = 0,
        verbs: Callable[[], Mapping[str, Handler]] = dict,
        authority: Path | None = None,
        roster: Roster | None = None,
        on_joined: Callable[[Peer], None] = lambda peer: None,
        on_left: Callable[[Peer], None] = lambda peer: None,
    ) -> None:
        self.config = config
        self.credentials = credentials
        self.started_ns = time.monotonic_ns()
        self.refused_messages = 0
        self.certificates = CertificateKeeper(credentials, config.seeds, authority)
        self._settings = settings or Settings()
        self._slots = slots
        self._service_class = service_class
        self._verbs = verbs
        self._roster = roster
        self._on_joined = on_joined
        self._on_left = on_left
        self._lock = threading.Lock()
        self._peers: dict[int, Peer] = {}
        self._names: dict[int, str] = {}
        self.clients: Callable[[], tuple[ClientView, ...]] = tuple
        """Returns the clients of the C library that this node serves."""
        self.message_handlers: dict[int, Callable[[Peer, bytes], None]] = {}
        """Handlers of the messages that are not for the balancer, by kind (the first byte).

        They may raise MessageError.
        """
        traffic = LiveTraffic(
            self._peers,
            send=lambda number, data: self.transport.send(number, data),
            serves_clients=lambda: any(client.per_second for client in self.clients()),
        )
        self._live_traffic = traffic
        self.message_handlers[LIVE_TRAFFIC_KIND] = lambda peer, data: traffic.receive(
            peer.number, data
        )
        self._connect_for_bulk = partial(BulkClient, credentials, must_yield=traffic.needs_link)
        self.peer_requests = PeerRequests(
            self.peers,
            self.request,
            self._known_nodes,
            self._connect_for_bulk,
            lambda number: self.transport.ping(number),
        )
        self.bans = PeerBanList(self.started_ns, peer_name=self._name, banned=self._on_peer_banned)
        self._timer_due_ns: int | None = None
        self._refresh_ns = 0
        self._routed_ns = 0
        self._link_rate = LinkRate(self._settings.nic_bps)
        self._joined: _JoinedParts | None = None
        self._closed = False
        self.node: Node | None = None
        self.discovery: Discovery | None = None

    @property
    def _parts(self) -> _JoinedParts:
        assert self._joined is not None, "the member has not joined"
        return self._joined

    @property
    def transport(self) -> Transport:
        return self._parts.transport

    @property
    def balancer(self) -> Balancer:
        return self._parts.balancer

    @property
    def scheduler(self) -> NodeScheduler:
        return self._parts.scheduler

    @property
    def offload_client(self) -> OffloadClient:
        return self._parts.offload_client

    @property
    def offload_server(self) -> OffloadServer:
        return self._parts.offload_server

    @property
    def detection_pool(self) -> DetectionPool:
        return self._parts.detection_pool

    @property
    def model_placer(self) -> ModelPlacer:
        return self._parts.models.placer

    @property
    def model_sync(self) -> ModelSync:
        return self._parts.models.sync

    def is_removed(self, name: str) -> bool:
        """Returns whether the node *name* was removed from the cluster."""
        return self._roster is not None and self._roster.is_removed(name)

    @property
    def is_revoked(self) -> bool:
        """Returns whether this node knows that it was removed, if only from a peer's refusal."""
        failures = self.transport.failures()
        return self.credentials.is_revoked or any(SELF_REVOKED in str(f.error) for f in failures)

    def last_address(self, name: str) -> tuple[str, int] | None:
        """Returns where the node *name* was last connected, also before a restart."""
        return None if self._roster is None else self._roster.address_of(name)

    def addresses_of(self, name: str, last_address: tuple[str, int] | None) -> set[tuple[str, int]]:
        """Returns the *last_address* of a node, and those where another cluster has its *name*."""
        if last_address is None:
            return set()
        addresses = {last_address}
        for node in () if self.discovery is None else self.discovery.foreign_nodes():
            if node.node_id == name:
                addresses.update((host, node.port) for host in node.addresses)
        return addresses

    def _known_nodes(self) -> list[str]:
        """Returns the names of all peers that were ever met and not removed."""
        return [] if self._roster is None else [name for _, name in self._roster.members()]

    def join(self, node: Node) -> None:
        """Joins the cluster with no models loaded, and announces those that are loading."""
        if self._joined is not None:  # to choose models, before the node had its plan
            self.model_placer.expect()
            return
        self.node = node
        listen = parse_address(self.config.listen)
        parts = self._build_parts(node, listen)
        self._joined = parts
        node.model_lists.host.peers = parts.models.optional
        node.inference.has_holder = parts.models.optional.has_holder

        if self.config.discovery:
            self.discovery = Discovery(
                self.credentials,
                listen[0],
                self.transport.address[1],
                on_discovered=lambda discovered: self.transport.meet(
                    discovered.node_id, discovered.addresses[:4], discovered.port
                ),
                version=__version__,
            )
        self._start()

    def _build_parts(self, node: Node, listen: tuple[str, int]) -> _JoinedParts:
        """Creates and connects the parts, and starts none of them."""
        scheduler = NodeScheduler(
            lambda: node.executor_pool.executors.values(),
            lambda: node.inference.operator_registry.executors.values(),
            slots=self._slots,
        )
        models = MemberModels(
            node,
            scheduler,
            self.request,
            self._connect_for_bulk,
            self.peers,
            changed=self._refresh_models,
            is_held=self._is_held,
            seek_holder=self._seek_holder,
            demand=self._demand,
        )
        detection_pool = DetectionPool(
            node,
            peers=self._peers,
            send=self.request,
            supply=lambda wanted, peer: models.sync.supply(wanted, peer, models.placer.hold),
        )

        balancer = Balancer(
            self._settings,
            node=self.credentials.number,
            site=site_number(self.config.site),
            service_class=self._service_class,
            local=scheduler,
            rng=random.SystemRandom(),
            delivered_share=lambda group_id: self.offload_client.delivered_share(group_id),
            spare=NodeSpareCapacity(scheduler, node.executor_pool, node.model_manager.is_optional),
        )
        batcher: FrameBatcher[Request] = FrameBatcher(
            lambda request, items: scheduler.mean_cost_ns(model_key(request.model.digest), items),
            lambda request: balancer.offload_cost_ns(model_key(request.model.digest)),
        )

        identity_exchange = IdentityExchange(
            lambda: node.pipeline_manager.identities,
            lambda function, seconds: node.dispatcher.call(function, seconds),
            peers=self.peers,
            ask=self.request,
        )
        server = OffloadServer(scheduler, node.name, claimed=self._claim, peer_name=self._name)
        transport = Transport(
            self.credentials,
            listen,
            site=self.config.site,
            version=__version__,
            received=self._on_message,
            joined=self._on_peer_joined,
            on_left=self._peer_left,
            timer=self._timer,
            arrived=server.arrived,
            is_reserved=balancer.has_reservation,
            handlers=self._handlers(models, detection_pool, identity_exchange),
        )
        scheduler.received_bytes = transport.held_bytes

        client = OffloadClient(
            scheduler,
            transport,
            self,
            report=models.remote.report,
            peer=self._peers.get,
            submit_shortcut=node.executor_pool.submit_shortcut,
            min_quality=self.config.min_jpeg_quality,
        )
        return _JoinedParts(
            scheduler,
            models,
            detection_pool,
            balancer,
            batcher,
            identity_exchange,
            server,
            transport,
            PeerSearch(transport, self._roster),
            client,
            LocalRoute(
                balancer, self._lock, self._step, scheduler, node.executor_pool, client.counts
            ),
        )

    def _start(self) -> None:
        """Starts the transport, and looks for peers."""
        try:
            self.model_placer.expect()
            self.certificates.start(self.transport, self.discovery)
            self.transport.start()
            if self.certificates.view().valid:
                self.transport.test_itself()
            for seed in self.config.seeds:
                self.transport.reach(*parse_address(seed), forever=True)
            if self.discovery is not None:
                self.discovery.start()
            self._parts.peer_search.start()
        except BaseException:
            self.certificates.close()
            self.transport.close()
            raise

    def attach(self) -> None:
        self.model_placer.start()
        self._parts.identity_exchange.start()
        self._refresh_models()

    def adopt_model(self, requirement: str, cancel: threading.Event, *, must_run_here: bool) -> str:
        return self._parts.models.loaded.adopt(requirement, cancel, must_run_here=must_run_here)

    def not_ready(self) -> list[str]:
        return list(self._parts.models.remote.unserved())

    def _is_held(self, key: int, reach: Reach) -> bool:
        with self._lock:
            return self.scheduler.loaded(key) is not None or self.balancer.has_holder(key, 0, reach)

    def _seek_holder(self, key: int, reach: Reach) -> bool:
        with self._lock:
            return self.balancer.seek_holder(key, reach, time.monotonic_ns())

    def _demand(self, key: int, items: int) -> None:
        self._step(lambda balancer, now: balancer.ended_alone(key, items, False, now))

    def note_unserved(self, digest: str, frames: int) -> None:
        self._demand(model_key(digest), frames)

    def place(self, request: Request) -> None:
        """Routes *request* now, or batches it with later requests of its stream."""
        if self._closed:
            self._report_shutdown(request)
            return
        parts = self._parts
        if (failure := parts.models.remote.failure(request)) is not None:
            parts.models.remote.report([failure])
            return

        terms = request.terms
        assert terms is not None
        now = time.monotonic_ns()
        if not terms.is_optional and parts.local_route.take(request, now):
            return
        # A client sends nothing until it is answered, and a frame must fall back without delay.
        if terms.interactive or terms.is_optional:
            self._place([request])
            return

        key = model_key(request.model.digest)
        stream = (terms.camera, terms.operator)
        ring_frames = RING_FRAMES - 1 + terms.queued_frames
        parts.offload_client.hold(request)
        with self._lock:
            is_idle = parts.scheduler.idle(request.model)
            is_quiet = is_idle and not parts.balancer.offload_cost_ns(key)
            immediately = is_quiet or request.holds_frame or parts.balancer.is_overloaded(key, now)
            groups = parts.batcher.add(
                stream,
                request,
                now,
                deadline_ns=request.deadline_ns,
                immediately=immediately,
                items=len(request.images),
                ring_frames=ring_frames,
                options=request.options,
            )
            is_batched = not any(request in group for group in groups)
            must_wake = is_batched and self._bring_timer_forward(parts.batcher.next_ns)

        for requests in groups:
            self._place(requests)
        parts.offload_client.free_ring(stream, ring_frames)
        if must_wake:
            parts.transport.wake()

    def exchange_pressure(self, pressure: Pressure) -> Sequence[Pressure]:
        with self._lock:
            self.balancer.pressure = pressure
            return self.balancer.pressures(time.monotonic_ns())

    def _place(self, requests: list[Request]) -> None:
        """Routes *requests* as one frame group."""
        parts = self._parts
        first = requests[0]
        hold_ns = 0
        if first.holds_frame and (terms := first.terms) is not None:
            period_ns = parts.batcher.period_ns((terms.camera, terms.operator))
            hold_ns = period_ns * (RING_FRAMES - 2 + terms.queued_frames)
        group = parts.offload_client.register(requests, hold_ns)
        is_settled = self._step(
            lambda balancer, now: balancer.route(group, now), watched_group=group.id
        )
        if not is_settled:
            self._routed_ns = time.monotonic_ns()
            parts.offload_client.prepare(group)

    def status(self) -> MemberStatus:
        """Returns the status of this node and its peers. Thread-safe after :meth:`join`."""
        return member_status(self, self._link_rate.bps)

    def view(self) -> MembershipView:
        """Returns the state of this node's certificate and of its offloading."""
        links = [] if self._joined is None else self.links()
        peers = tuple(convert(link, PeerView, from_attributes=True) for link in links)
        return structs.replace(
            self.certificates.view(),
            peers=peers,
            link_bps=self._link_rate.bps,
            clients=self.clients(),
        )

    def links(self) -> list[LinkStatus]:
        """Returns the state of the link to each peer. Thread-safe after :meth:`join`."""
        with self._lock:
            refusals = self.balancer.refusals()
        return link_statuses(self, refusals)

    def close(self) -> None:
        """Leaves the cluster and notifies the peers, so that they reroute immediately.

        See :class:`~edgesdk.runtime.inference_service.ClusterMember`.
        """
        self._closed = True
        closing = threading.Thread(target=self._close, name="cluster-close", daemon=True)
        closing.start()
        closing.join(0.3)

    def ready(self, group: int) -> bool:
        answers: list[bool] = []
        self._step(lambda balancer, now: answers.append(balancer.group_ready(group, now)))
        return answers[0]

    def finished(self, group: int, wire_ns: int) -> None:
        self._step(lambda balancer, now: balancer.group_finished(group, now, wire_ns=wire_ns))

    def failed(self, group: int, *, own_fault: bool) -> None:
        self._step(lambda balancer, now: balancer.group_failed(group, now, own_fault=own_fault))

    def misbehaved(self, number: int, offence: str) -> None:
        self.bans.add_offence(number, offence, time.monotonic_ns())

    def _on_peer_banned(self, number: int) -> None:
        self._step(lambda balancer, now: balancer.remove_peer(number, now))

    def peer_records(self) -> tuple[dict[int, PeerRecord], set[int]]:
        """Returns the balancer's record of each peer, and the numbers of the watched peers."""
        with self._lock:
            return dict(self.balancer.peers()), set(self.balancer.watched_peers())

    def peers(self) -> list[Peer]:
        return list(self._peers.values())

    def unrestricted_peers(self) -> list[Peer]:
        """Returns the peers that were not invited with ``--no-cameras``."""
        return [peer for peer in self.peers() if not peer.is_restricted]

    def groups_sent(self) -> dict[str, int]:
        """Returns the number of frame groups sent to each peer that ever got one, by name."""
        counts = self.offload_client.counts.sent.copy()
        self._names |= {peer.number: peer.node_id for peer in self.peers()}
        names = self._names
        return {names[number]: count for number, count in counts.items() if number in names}

    def request(self, peer: Addressee, verb: str, body: Any, seconds: float) -> Any:
        """Returns the answer of *peer*. Raises PeerError. Thread-safe after :meth:`join`."""
        return self.transport.ask(peer, verb, body, seconds)

    def _close(self) -> None:
        parts = self._parts
        parts.peer_search.stop()
        self.certificates.close()
        parts.identity_exchange.close()
        parts.models.close()
        with self._lock:
            batched = parts.batcher.drain()
        for request in batched:
            self._report_shutdown(request)
        parts.offload_client.close()
        # Closing sends a goodbye, so peers immediately reroute the groups that they sent here.
        parts.transport.close()
        if self.discovery is not None:
            self.discovery.close()

    def _handlers(
        self, models: MemberModels, pool: DetectionPool, identities: IdentityExchange
    ) -> dict[str, Handler]:
        calls: dict[str, Callable[[Any], Any]] = {
            "pool": lambda body: to_builtins(pool.own_view()),
            LIVE_TRAFFIC_VERB: lambda body: self._live_traffic.needs_link(),
            **models.calls(),
        }
        handlers = {
            "status": Handler(lambda caller, body: to_builtins(self.status())),
            "status.own": Handler(self._answer_own_machine, frozenset({"node"})),
            "box": Handler(pool.answer, BOTH_ROLES),
            "identity.left": Handler(identities.answer, frozenset({"node"})),
            **{verb: Handler(partial(_answer, call), BOTH_ROLES) for verb, call in calls.items()},
            **self._verbs(),
        }
        return handlers | {DELTA_VERB: Handler(DeltaServer(handlers).answer, BOTH_ROLES)}

    def _answer_own_machine(self, caller: Caller, body: Any) -> Any:
        if caller.node_id != self.credentials.node_id:
            raise UsageError("a node's certificate gives the status of that node only")
        return to_builtins(self.status())

    def _report_shutdown(self, request: Request) -> None:
        assert self.node is not None
        self.node.report([Outcome(request, dropped="shutdown")])

    def _step(
        self, change: Callable[[Balancer, int], object], *, watched_group: int | None = None
    ) -> bool:
        """Passes an event to the balancer under the lock, then executes its decisions.

        Returns True if *watched_group* was run locally or dropped as a result.
        """
        parts = self._parts
        with self._lock:
            change(parts.balancer, time.monotonic_ns())
            actions = parts.balancer.take_actions()
            follow_ups = [self._apply(action) for action in actions]
            must_wake = self._bring_timer_forward(parts.balancer.next_timer_ns)

        for follow_up in follow_ups:
            if follow_up is not None:
                follow_up()
        if must_wake:
            parts.transport.wake()
        return any(
            isinstance(action, RunLocally | DropGroup) and action.group.id == watched_group
            for action in actions
        )

    def _bring_timer_forward(self, due_ns: int | None) -> bool:
        """Moves the timer to *due_ns* if that is earlier, and returns whether it did.

        Requires the lock.
        """
        if due_ns is None:
            return False
        if self._timer_due_ns is not None and due_ns >= self._timer_due_ns:
            return False
        self._timer_due_ns = due_ns
        return True

    def _apply(self, action: Action) -> Callable[[], object] | None:
        """Records *action* under the lock, and returns what to call once that is released."""
        if isinstance(action, SendMessage):
            return partial(self.transport.send, action.peer, action.data)
        if isinstance(action, ConnectPeer):
            return partial(self._connect_peer, action)
        if isinstance(action, LoadModel | EvictModel):
            return self.model_placer.apply(action)
        if isinstance(action, SendGroup):
            self.bans.credit(action.peer)
            self._live_traffic.note_group()
        return self.offload_client.apply(action)

    def _refresh_models(self) -> None:
        if self.scheduler.refresh():
            self._step(lambda balancer, now: balancer.models_changed(now))

    def _claim(self, origin: int, token: bytes) -> Reservation | None:
        with self._lock:
            reservation = self.balancer.claim(origin, token, time.monotonic_ns())
        if reservation is not None:
            self.bans.credit(origin)
            self._live_traffic.note_group()
        return reservation

    def _name(self, number: int) -> str:
        peer = self._peers.get(number)
        return "" if peer is None else peer.node_id

    def _on_message(self, peer: Peer, data: bytes) -> None:
        if not self.bans.admits(peer.number, data, time.monotonic_ns()):
            self.refused_messages += 1
            return
        try:
            if data[0] in self.message_handlers:
                self.message_handlers[data[0]](peer, data)
            else:
                self._step(lambda balancer, now: balancer.receive(peer.number, data, now))
        except MessageError as error:
            self.refused_messages += 1
            self.misbehaved(peer.number, f"unreadable message: {error}")

    def _on_peer_joined(self, peer: Peer) -> None:
        previous = self._peers.get(peer.number)
        self._peers[peer.number] = peer
        if self._roster is not None:
            self._roster.note(peer)
        if previous is None:
            log.info("%s joined", peer.node_id)
            self._parts.peer_search.wake()
        self._on_joined(peer)
        if previous is not None and previous.incarnation != peer.incarnation:
            self._step(lambda balancer, now: balancer.remove_peer(peer.number, now))
        self._introduce(peer)

    def _introduce(self, peer: Peer) -> None:
        """Adds *peer* to the balancer, unless it is banned."""
        if not self.bans.is_banned(peer.number):
            site = site_number(peer.site)
            address = pack_address(peer.address)
            max_calls = min(peer.calls, MAX_CALLS)
            self._step(
                lambda balancer, now: balancer.add_peer(
                    peer.number, site=site, now_ns=now, address=address, max_calls=max_calls
                )
            )
            self._prepare({peer.number})

    def _prepare(self, numbers: Iterable[int]) -> None:
        """Opens call connections to the peers in *numbers* that may be needed soon."""
        is_busy = self.scheduler.utilisation() > _BUSY_UTILISATION
        for number in numbers:
            if not self.transport.may_prepare(is_busy=is_busy):
                return
            if (peer := self._peers.get(number)) is not None:
                self.transport.prepare(peer)

    def _peer_left(self, peer: Peer, reason: str) -> None:
        log.info("%s left: %s", peer.node_id, reason)
        self._peers.pop(peer.number, None)
        self._on_left(peer)
        self._step(lambda balancer, now: balancer.remove_peer(peer.number, now))

    def _timer(self, now_ns: int, late_ns: int) -> int | None:
        """Does the work that is due, and returns when to be called again.

        *late_ns* is nonzero if the transport's thread has stalled.
        """
        parts = self._parts
        if now_ns >= self._refresh_ns:
            self._refresh_ns = now_ns + _REFRESH_NS
            self._refresh(now_ns)

        def advance(balancer: Balancer, now: int) -> None:
            if late_ns:
                self.model_sync.report_stall(now)
                balancer.report_stall()
            balancer.run_timers(now)

        with self._lock:
            self._timer_due_ns = 0  # suppress wake-ups: the next timer is computed below
        self._step(advance)

        with self._lock:
            groups = parts.batcher.due(now_ns)
        for requests in groups:
            self._place(requests)

        with self._lock:
            is_active = parts.offload_client.open() or now_ns - self._routed_ns < _TICK_NS
            tick_ns = now_ns + _TICK_NS if is_active else None
            times = (parts.balancer.next_timer_ns, parts.batcher.next_ns, self._refresh_ns, tick_ns)
            self._timer_due_ns = min(time_ns for time_ns in times if time_ns is not None)
            return self._timer_due_ns

    def _refresh(self, now_ns: int) -> None:
        """Updates the models, the call connections, the link rate and the bans."""
        self._refresh_models()
        records, watched_peers = self.peer_records()
        self._parts.models.poll(records, now_ns)

        self._prepare(watched_peers)
        sockets = [connection.sock for connection in self.transport.connections()]
        bps = self._link_rate.update(sockets, now_ns)
        with self._lock:
            self.balancer.set_link_rate(bps)

        for peer in map(self._peers.get, self.bans.lift_expired(now_ns)):
            if peer is not None:
                self._introduce(peer)

    def _connect_peer(self, action: ConnectPeer) -> None:
        address = unpack_address(action.address)
        if action.number not in self._peers and address is not None:
            self.transport.reach(*address)


def _answer(call: Callable[[Any], Any], caller: Caller, body: Any) -> Any:
    return call(body)
