"""Connects a node's places to its peers, and its cameras to their places.

A node names the cameras that its places need in its profile. Each peer that has one of them then
sends its changes. A site without places imports nothing else of this package.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from edgesdk.config.paths import places_file
from edgesdk.errors import EdgeError, HistoryError, UsageError
from edgesdk.runtime.service import NodeService
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.node_requests import NodeRequest
from edgesdk.support.problems import NodeProblem
from edgesdk.support.verbs import Verb

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.cluster.transport.endpoint import Peer
    from edgesdk.history.places.logs import PlaceCounter
    from edgesdk.history.places.report import PlaceReport, PlaceStatus
    from edgesdk.integrations.notifications.notifier import Notifier
    from edgesdk.runtime import Node
    from edgesdk.site.places.monitor import PlaceMonitor
    from edgesdk.site.places.sender import CounterSender
    from edgesdk.site.presence.service import SitePresence

log = logging.getLogger(__name__)

_WANTED_VERB = "places.wanted"
STATUS_VERB = "places.status"
_TIMEOUT_S = 5.0
_UPDATE = NodeRequest[object, None]("places.update", None, timeout_s=20.0)
_MAX_UPDATE_BYTES = 8 << 20  # twelve hours of a zone that changes in every frame


class PlaceService(NodeService):
    """Implements :class:`~edgesdk.runtime.service.NodePlaces` for *node*. Thread-safe."""

    def __init__(
        self,
        node: Node,
        member: Member | None,
        presence: SitePresence | None,
        notifier: Callable[[], Notifier | None],
    ) -> None:
        self._node = node
        self._member = member
        self._presence = presence
        self._notifier = notifier
        self._root = None if node.config.history is None else Path(node.config.history.path)
        self._monitor: PlaceMonitor | None = None
        self._failure = ""
        self._has_started = False
        self._senders: dict[str, tuple[int, CounterSender]] = {}  # by peer, with its session
        self._loop = BackgroundLoop(
            "peers' places", self._follow_peers, None, on_stop=self._close_senders
        )
        if presence is not None:
            presence.on_subscription = self._wake

    def start(self) -> None:
        self._has_started = True
        self._wake()
        self.reload()

    def work_changed(self) -> None:
        self._wake()

    def reload(self) -> None:
        try:
            if self._apply_places():
                self._subscribe()
            self._failure = ""
        except EdgeError as error:  # the cameras run without their places
            self._failure = f"the places are not computed until the next reload: {error}"
            log.error("%s", self._failure)

    def _apply_places(self) -> bool:
        """Returns whether they have changed. The copies of removed places are maintained too."""
        if self._monitor is not None:
            return self._monitor.reload()

        config = self._node.config
        if not config.places and not os.path.exists(places_file(config.node)):
            return False
        from edgesdk.site.places.monitor import PlaceMonitor

        self._monitor = PlaceMonitor(
            self._node, self._root, self._member, self._presence, self._notifier
        )
        return True

    def close(self) -> None:
        self._loop.stop()
        if self._monitor is not None:
            self._monitor.close()

    def peer_joined(self, peer: Peer) -> None:
        self.peer_left(peer)  # it may have restarted before its silence was noticed

    def peer_left(self, peer: Peer) -> None:
        if self._monitor is not None and self._monitor.estimator.disconnect(peer.node_id):
            self._subscribe()

    def problems(self) -> Sequence[NodeProblem]:
        if self._failure:
            return [NodeProblem("place", "", self._failure)]
        return () if self._monitor is None else self._monitor.problems.current

    def last_statuses(self) -> Mapping[str, PlaceStatus]:
        return {} if self._monitor is None else self._monitor.last_statuses()

    def counters_by_peer(self) -> dict[str, tuple[PlaceCounter, ...]]:
        """Returns the lines and zones that the places of each connected peer want from here."""
        return {peer: sender.counters for peer, (_, sender) in self._senders.copy().items()}

    def statuses(self, node: str = "", correction: Any = None) -> list[PlaceStatus]:
        if node and self._member is not None and node != self._member.credentials.node_id:
            from edgesdk.history.places.report import PlaceStatus

            request = NodeRequest[Any, list[PlaceStatus]](
                STATUS_VERB, list[PlaceStatus], _TIMEOUT_S
            )
            return self._member.peer_requests.ask(node, request, correction)

        if correction is not None:
            self._running_monitor().correct(correction)
        return self._running_monitor().refresh() if self._node.config.places else []

    def reports(
        self, today: tuple[int, int], steps: Sequence[tuple[int, int]]
    ) -> list[PlaceReport]:
        return self._running_monitor().estimator.reports(today, steps) if self.statuses() else []

    def forget(self, camera: str, span_us: tuple[int, int], *, dry_run: bool) -> int:
        if self._monitor is not None:
            return self._monitor.estimator.forget(camera, span_us, dry_run=dry_run)
        if self._failure:
            raise HistoryError(self._failure)
        return 0

    def verbs(self) -> Mapping[str, Verb]:
        def list_counters(request: tuple[str, Any], *, is_restricted: bool = False) -> object:
            caller, sender = request
            estimator = self._running_monitor().estimator
            return estimator.wanted_from(caller, str(sender), is_restricted=is_restricted)

        def take(request: tuple[str, Any], *, is_restricted: bool = False) -> None:
            self._running_monitor().take(*request, is_restricted=is_restricted)

        def for_senders(answer: Callable[..., object], max_bytes: int | None = None) -> Verb:
            restricted = partial(answer, is_restricted=True)
            return Verb(answer, True, max_bytes, with_caller=True, restricted_answer=restricted)

        return {
            _WANTED_VERB: for_senders(list_counters),
            _UPDATE.verb: for_senders(take, _MAX_UPDATE_BYTES),
            STATUS_VERB: Verb(partial(self.statuses, ""), for_nodes=True),
        }

    def _running_monitor(self) -> PlaceMonitor:
        if self._monitor is None and not self._node.config.places:
            raise UsageError(f"node {self._node.name} has no [places.NAME] table")
        if self._monitor is None:
            raise HistoryError(self._failure or "its places are shown once the node has started")
        if self._monitor.failure:
            raise HistoryError(f"the places are not computed: {self._monitor.failure}")
        return self._monitor

    def _subscribe(self) -> None:
        if self._presence is not None and self._monitor is not None:
            self._presence.subscribe(self._monitor.remote_cameras())

    def _wake(self) -> None:
        if self._has_started and self._presence and self._presence.subscriptions():
            self._loop.wake()
            self._loop.start()

    def _follow_peers(self) -> None:
        assert self._presence is not None
        held_cameras = set(self._node.spec.cameras)
        with suppress(OSError):  # a camera that has moved has left its results here
            held_cameras.update(os.listdir(self._root) if self._root else ())

        senders = {}
        for peer, (session, cameras) in self._presence.subscriptions().items():
            if held_cameras.isdisjoint(cameras):
                continue
            if peer not in self._senders:
                self._senders[peer] = session, self._sender_to(peer)
            old_session, sender = self._senders.pop(peer)
            if session != old_session:
                sender.restart()
            senders[peer] = session, sender
        self._close_senders()
        self._senders = senders

    def _sender_to(self, peer: str) -> CounterSender:
        from edgesdk.site.places.sender import CounterSender, WantedCounters

        assert self._member is not None
        ask = self._member.peer_requests.ask
        request = NodeRequest[str, WantedCounters](_WANTED_VERB, WantedCounters, _TIMEOUT_S)
        return CounterSender(
            self._node,
            self._root,
            lambda sender: ask(peer, request, sender),
            lambda update: ask(peer, _UPDATE, update),
        )

    def _close_senders(self) -> None:
        for _, sender in self._senders.values():
            sender.close()
