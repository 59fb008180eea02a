"""Exchanges profiles with the peers, and keeps track of those that are absent."""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from edgesdk.balance.messages import PROFILE_KIND
from edgesdk.config import Config, state_directory
from edgesdk.runtime.accounting.problem_log import LOSS_PREFIX, ProblemLog
from edgesdk.runtime.service import NodeService
from edgesdk.site.presence.policy import SiteState
from edgesdk.site.presence.profile import NodeProfile, pack_profile, unpack_profile
from edgesdk.site.presence.register import KnownNode, NodeRegister
from edgesdk.site.sharing.node_problems import STANDBY_RESTART_NS
from edgesdk.support.background import BackgroundLoop, loop_time
from edgesdk.support.snapshot import AbsentNode, CameraLabel
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.cluster.transport.endpoint import Peer
    from edgesdk.integrations.notifications.notifier import Notifier
    from edgesdk.runtime.agent import Agent
    from edgesdk.site.presence.reporter import LossReporter

_STEP_S = 1.0
_IDLE_STEP_S = 5.0
_GATHER_S = 0.2
_REPEAT_S = 30.0  # one peer in turn gets the profile again, which repairs a lost message
_REFRESH_S = 600  # of the stored times of connected peers
_OPTIONAL_SHOWN_S = 86400  # a manager may end many machines
_STARTING_S = 20.0  # a site is still starting until no further node has arrived for this long


class SitePresence(NodeService):
    """Knows which peers of *member* are absent, and has their loss reported. Thread-safe.

    *notifier* returns that of *agent*, once it has a rule. *notified* is exchanged with the peers.
    """

    def __init__(
        self,
        agent: Agent,
        member: Member,
        notifier: Callable[[], Notifier | None],
        notified: ProblemLog,
    ) -> None:
        self.on_subscription: Callable[[], None] = lambda: None
        """Is called on the transport's thread when a peer's places need cameras."""
        self._subscribed: list[tuple[str, str]] = []  # nodes and cameras
        self._session = 0
        self._agent = agent
        self._member = member
        self._notifier = notifier
        self._notified = notified
        self._reporter: LossReporter | None = None
        state = state_directory(agent.node.config.node)
        self._register = NodeRegister(state, member.credentials.fingerprint)

        self._lock = threading.RLock()
        self._known = dict(self._register.saved)
        # A job that ends cleanly leaves its node as the node's agent had left it.
        self._before_joining: dict[str, KnownNode] = {}
        self._profiles: dict[str, NodeProfile] = {}  # of connected peers
        self._joined_s: dict[str, float] = {}
        self._left_s: dict[str, float] = {}
        self._left_incarnations: dict[str, int] = {}
        self._restarted: set[str] = set()
        self._informed: dict[str, None] = {}  # peers that have the profile, in the order of turns
        self._profile = NodeProfile()
        self._has_started = False
        self._arrival_s = loop_time()  # of the latest peer that is new to this process
        self._connected_s = 0.0  # since when this node has had any peer
        self._repeated_s = 0.0
        self._loop = BackgroundLoop(
            "site presence",
            self._step,
            self._interval_s,
            gather_s=_GATHER_S,
        )
        member.message_handlers[PROFILE_KIND] = self._receive

    def start(self) -> None:
        self._has_started = True
        self._arrival_s = loop_time()
        self._loop.wake()
        self._loop.start()

    def reload(self) -> None:
        self._loop.wake()

    def close(self) -> None:
        self._loop.stop(_GATHER_S)
        with self._lock:
            profile = self._own_profile(self._agent.own_config)
            self._announce(replace(profile, is_leaving=True, rules=()))
            # A helper that is missing at the next start may have been shut down after this node.
            for name in self._joined_s:
                self._update(name, last_seen=int(time.time()), has_stopped=True)
        self._save()

    def peer_joined(self, peer: Peer) -> None:
        name = peer.node_id
        with self._lock:
            if name not in self._joined_s and name not in self._left_s:
                self._arrival_s = loop_time()
            if not self._joined_s:
                self._connected_s = loop_time()
            if self._left_incarnations.get(name, peer.incarnation) != peer.incarnation:
                self._restarted.add(name)
            self._joined_s.setdefault(name, loop_time())
            self._informed.pop(name, None)
            self._before_joining.setdefault(
                name, self._known.get(name, KnownNode(has_stopped=True))
            )
            self._update(
                name,
                last_seen=int(time.time()),
                has_stopped=False,
                is_restricted=peer.is_restricted,
            )
        self._loop.wake()
        self._loop.start()  # the node may load its models for minutes yet

    def peer_left(self, peer: Peer) -> None:
        name = peer.node_id
        departure = self._member.transport.departures[name]
        with self._lock:
            self._joined_s.pop(name, None)
            self._left_s[name] = loop_time() - departure.overdue_s
            self._left_incarnations[name] = peer.incarnation
            self._restarted.discard(name)
            profile = self._profiles.pop(name, NodeProfile())
            has_stopped = profile.is_leaving or departure.is_orderly
            last_seen = int(time.time() - departure.silent_s)
            self._update(name, last_seen=last_seen, has_stopped=has_stopped)

            if not profile.is_job:
                self._before_joining.pop(name, None)
            elif has_stopped:
                self._known[name] = self._without_job(name)
        self._loop.wake()

    def _without_job(self, name: str) -> KnownNode:
        """Returns what is known of a node, except what its job has changed. Requires the lock."""
        known = self._known[name]
        before = self._before_joining.get(name, known)
        return replace(known, cameras=before.cameras, has_stopped=before.has_stopped)

    def subscribe(self, cameras: Iterable[tuple[str, str]]) -> None:
        """Asks the peers that have any of *cameras* to begin to send their counts. Each is a node,
        which may be empty, and a name. A restricted peer learns only of those with its node."""
        with self._lock:
            self._subscribed = sorted(cameras)
            self._session = secrets.randbits(32)
        self._loop.wake()

    def subscriptions(self) -> dict[str, tuple[int, tuple[str, ...]]]:
        """Returns the session and the cameras of each connected peer that has subscribed."""
        profiles = self._profiles.copy().items()
        return {name: (one.session, one.subscribed) for name, one in profiles if one.subscribed}

    def cameras_by_node(self) -> dict[str, list[str]]:
        """Returns the own and shared cameras of each peer, connected or not."""
        cameras = {}
        for name, known in self._known.copy().items():
            cameras[name] = [*(camera.name for camera in known.cameras), *known.shared]
        return cameras

    def absent_nodes(self, names: Iterable[str]) -> list[AbsentNode]:
        """See :meth:`NodeHost.absent_nodes`."""
        absent = []
        for name in sorted(names):
            known = self._known.get(name, KnownNode())
            shared = self._shared_cameras_of(name, known)
            is_connected = name in self._joined_s
            last_seen = known.last_seen or None
            if is_connected:
                last_seen = int(time.time() - self._member.transport.silent_s(name))

            is_needed = known.has_required_cameras or bool(shared)
            is_lost = is_needed or not (known.has_stopped or known.is_optional)
            if (
                is_lost
                or not known.is_optional
                or time.time() - known.last_seen < _OPTIONAL_SHOWN_S
            ):
                only_infers = known.is_restricted and not known.cameras
                absent.append(
                    AbsentNode(
                        name, last_seen, known.cameras, is_lost, shared, is_connected, only_infers
                    )
                )
        return absent

    def _shared_cameras_of(self, name: str, known: KnownNode) -> tuple[str, ...]:
        """Returns the cameras that list a node: by this node's entries, or else by its profile."""
        host = self._agent.node.host
        view = host.listed_nodes().get(name)
        foreign = [camera for camera in known.shared if camera not in host.shared_cameras()]
        return *(() if view is None else view.cameras), *foreign

    def _update(self, name: str, **changes: Any) -> None:
        self._known[name] = replace(self._known.get(name, KnownNode()), **changes)

    def _receive(self, peer: Peer, message: bytes) -> None:
        """Takes a peer's profile, on the transport's thread. Raises MessageError."""
        profile = unpack_profile(message)
        if peer.is_restricted:  # its own cameras are missed when it is lost
            profile = replace(_for_restricted(profile), cameras=profile.cameras)
        with self._lock:
            self._profiles[peer.node_id] = profile
            self._update(
                peer.node_id,
                cameras=profile.cameras,
                shared=profile.shared,
                is_optional=profile.is_optional,
                are_cameras_optional=profile.are_cameras_optional,
            )
            unmet = self._known.keys() - self._joined_s.keys() - self._left_s.keys()
            for name in unmet.intersection(profile.stopped):
                self._update(name, has_stopped=True)
        for entry in profile.notified:
            if entry.subject.startswith(LOSS_PREFIX):
                self._notified.merge(entry)
        if profile.subscribed:
            self.on_subscription()
        self._loop.wake()

    def _interval_s(self) -> float:
        may_report = self._profile.rules and self._member.peer_requests.offline()
        return _STEP_S if may_report else _IDLE_STEP_S

    def _step(self) -> None:
        notifier = self._notifier()
        if self._reporter is None and notifier is not None and self._has_started:
            from edgesdk.site.presence.reporter import LossReporter

            self._reporter = LossReporter(
                self._agent.node, self._member, notifier, self._notified, self._note_alive
            )
        if notifier is not None:
            notifier.site_alarms.on_change = self._loop.wake
            with self._lock:
                alarms = {name: profile.alarms for name, profile in self._profiles.items()}
            notifier.site_alarms.of_peers = alarms

        has_reported = False
        if self._reporter is not None and self._profile.rules and not self._member.is_revoked:
            has_reported = self._reporter.report(self._site_state())
        with self._lock:
            if has_reported:
                self._informed.clear()
            if not self._loop.is_stopped:
                self._announce(self._own_profile(self._agent.own_config))
        self._save()

    def _own_profile(self, config: Config) -> NodeProfile:
        cameras = []
        shared = []
        for name, camera in config.cameras.items():
            if not camera.nodes:
                cameras.append(CameraLabel(name, camera.title, camera.place))
            elif self._member.credentials.node_id in camera.nodes:
                shared.append(name)

        is_optional = bool(config.cluster and config.cluster.optional)
        rules = () if self._reporter is None else tuple(self._reporter.rules().values())
        notifier = self._notifier()
        return NodeProfile(
            tuple(cameras),
            is_optional or self._agent.is_managed,
            rules=rules,
            shared=tuple(shared),
            subscribed=tuple(sorted({camera for _, camera in self._subscribed})),
            session=self._session,
            is_job=self._agent.is_job,
            are_cameras_optional=is_optional,
            alarms=() if notifier is None else notifier.site_alarms.own,
        )

    def _announce(self, profile: NodeProfile) -> None:
        """Sends *profile* to the peers that lack it. Requires the lock."""
        if profile != self._profile:
            self._profile = profile
            self._informed.clear()
        if loop_time() - self._repeated_s >= _REPEAT_S:
            self._repeated_s = loop_time()
            self._informed.pop(next(iter(self._informed), ""), None)
        peers = [peer for peer in self._member.peers() if peer.node_id not in self._informed]
        if not peers:
            return

        notified = [one for one in self._notified.entries() if one.subject.startswith(LOSS_PREFIX)]
        stopped = [name for name in self._left_s if self._known[name].has_stopped]
        message = pack_profile(replace(profile, notified=tuple(notified), stopped=tuple(stopped)))
        for peer in peers:
            data = message
            if peer.is_restricted:
                own = tuple(camera for node, camera in self._subscribed if node == peer.node_id)
                bare = _for_restricted(profile)
                data = pack_profile(replace(bare, subscribed=own, session=profile.session))
            if self._member.transport.send(peer.number, data):
                self._informed[peer.node_id] = None

    def _site_state(self) -> SiteState:
        now_s = loop_time()
        own = self._member.credentials
        numbers = {peer.node_id: peer.number for peer in self._member.peers()}
        numbers[own.node_id] = own.number
        overdue_s = self._member.transport.overdue()
        with self._lock:
            profiles = self._profiles | {own.node_id: self._profile}
            in_order = sorted(profiles.keys() & numbers.keys(), key=numbers.__getitem__)
            return SiteState(
                own.node_id,
                now_s,
                lost=self._lost_since(),
                overdue={name: now_s - seconds for name, seconds in overdue_s.items()},
                present=self._joined_s | {own.node_id: self._connected_s},
                rules={name: profiles[name].rules for name in in_order},
                restarted=self._restarted.copy(),
            )

    def _lost_since(self) -> Mapping[str, float]:
        since_s = {}
        offline = self._member.peer_requests.offline().keys() - self._joined_s.keys()
        for absent in self.absent_nodes(offline):
            name = absent.node
            # A node that was gone before the register began may have been retired long ago.
            if not absent.is_lost or not (absent.shared or name in self._known):
                continue

            known = self._known.get(name, KnownNode())
            has_crashed = name in self._left_s and not (known.has_stopped or known.is_optional)
            if absent.shared and not known.has_required_cameras and not has_crashed:
                restart_s = STANDBY_RESTART_NS / SECOND  # other nodes run its cameras meanwhile
                since_s[name] = self._left_s.get(name, self._arrival_s) + restart_s
            else:
                since_s[name] = self._left_s.get(name, self._arrival_s + _STARTING_S)
        return since_s

    def _note_alive(self, name: str) -> None:
        with self._lock:
            self._left_s[name] = loop_time()
            self._update(name, has_stopped=False)

    def _save(self) -> None:
        now = int(time.time())
        with self._lock:
            if any(abs(now - self._known[name].last_seen) > _REFRESH_S for name in self._joined_s):
                for name in self._joined_s:
                    self._update(name, last_seen=now)
            known = dict(self._known)
            for name, profile in self._profiles.items():
                if profile.is_job:  # it may end while this node is off
                    known[name] = self._without_job(name)
        self._register.save(known)


def _for_restricted(profile: NodeProfile) -> NodeProfile:
    """Returns what a restricted node may know and claim: whether an absence is a failure."""
    return NodeProfile(
        is_optional=profile.is_optional,
        is_leaving=profile.is_leaving,
        is_job=profile.is_job,
        are_cameras_optional=profile.are_cameras_optional,
    )
