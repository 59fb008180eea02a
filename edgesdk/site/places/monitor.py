"""Keeps the places in a running node's configuration up to date, and reports their limits."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from edgesdk.config.paths import places_file
from edgesdk.config.schema import DEFAULT_RESULTS_NS
from edgesdk.history.counts.logs import HOUR_US
from edgesdk.history.operation_body import converted
from edgesdk.history.places.estimator import OccupancyEstimator, definitions_of
from edgesdk.history.places.logs import OWN_NODE, CounterUpdate
from edgesdk.history.places.problems import SiteCameras
from edgesdk.history.places.report import OccupancyCorrection, PlaceStatus
from edgesdk.history.places.store import PlaceStore
from edgesdk.integrations.notifications.message import local_time
from edgesdk.site.places.limits import LimitWatch
from edgesdk.site.places.sender import CounterSender
from edgesdk.support.background import BackgroundLoop, loop_time, loop_time_ns
from edgesdk.support.problems import NodeProblem, OpenProblems
from edgesdk.support.time_units import DAY, MICROSECOND

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.history.node_history import LiveHistory
    from edgesdk.integrations.notifications.notifier import Notifier
    from edgesdk.runtime import Node
    from edgesdk.site.presence.service import SitePresence

log = logging.getLogger(__name__)

_STEP_S = 1.0
_IDLE_STEP_S = 600.0  # the counts of removed places still expire
_GATHER_S = 0.1
_AWAITING_MARKS = frozenset({"node off", "pending"})
_COMPUTING_S = 0.5  # per step and place, while months of history are computed
_MEETING_S = 30.0  # for the peers to name their cameras and send their counts
_MIN_RETENTION_NS = 2 * DAY  # reaches back beyond the last reset


class PlaceMonitor:
    """Runs the places of *node*, whose history is in *root*. Thread-safe. Raises EdgeError."""

    def __init__(
        self,
        node: Node,
        root: Path | None,
        member: Member | None,
        presence: SitePresence | None,
        notifier: Callable[[], Notifier | None],
    ) -> None:
        self.problems = OpenProblems(log)
        self._judged_definitions: object = None
        self._node = node
        self._member = member
        self._presence = presence
        self._notifier = notifier
        self._name = node.name if member is None else member.credentials.node_id
        self._met_s = loop_time() + _MEETING_S
        self._rules = node.config.notifications
        self._expired_hour = 0
        self._started_ns = loop_time_ns()
        self._refreshing = threading.Lock()

        self._store = PlaceStore(places_file(node.config.node))
        self.estimator = OccupancyEstimator(self._store, self._name)
        with self._store.transaction():
            self._limits = LimitWatch(self._store.alarms())
        self.estimator.define(definitions_of(node.config, self._name))

        self._loop = BackgroundLoop(
            "places",
            self._step,
            lambda: _STEP_S if node.config.places else _IDLE_STEP_S,
            gather_s=_GATHER_S,
            on_stop=self._store.close,
        )
        ask_wanted = partial(self.estimator.wanted_from, OWN_NODE)
        self._sender = CounterSender(node, root, ask_wanted, partial(self.take, OWN_NODE))
        self._loop.start()

    def reload(self) -> bool:
        """Returns whether a place has changed."""
        self._rules = self._node.config.notifications  # only now can the notifier send them
        definitions = definitions_of(self._node.config, self._name)
        if definitions == self.estimator.definitions:
            return False
        self.estimator.define(definitions)
        self._sender.restart()
        self._loop.wake()
        return True

    def close(self) -> None:
        self._sender.close()
        self._loop.stop(_GATHER_S)

    @property
    def failure(self) -> str:
        """Returns why the figures cannot be kept up to date; empty if they can."""
        return self._loop.problem

    def remote_cameras(self) -> set[tuple[str, str]]:
        """Returns node and name of the cameras that peers may have. An empty node is any."""
        counters = self.estimator.counters
        return {(counter.node, counter.camera) for counter in counters if counter.node != OWN_NODE}

    def take(self, node: str, update: Any, *, is_restricted: bool = False) -> None:
        """Takes an untrusted CounterUpdate from *node*."""
        self.estimator.take(node, converted(update, CounterUpdate), is_restricted=is_restricted)
        self._loop.wake()

    def correct(self, correction: Any) -> None:
        """Applies an untrusted OccupancyCorrection."""
        self.estimator.correct(converted(correction, OccupancyCorrection), _now_us())

    def refresh(self) -> list[PlaceStatus]:
        with self._refreshing:  # an earlier time would hide a correction
            self.estimator.refresh(self._site_cameras(), _now_us(), _COMPUTING_S)
            return list(self.estimator.statuses.values())

    def last_statuses(self) -> Mapping[str, PlaceStatus]:
        """Never waits. There are none while they cannot be computed."""
        return {} if self.failure else self.estimator.statuses

    def _site_cameras(self) -> SiteCameras:
        nodes: dict[str, set[str]] = {}
        for name, camera in self._node.spec.cameras.items():
            listed = camera.nodes or (self._name,)
            nodes[name] = {OWN_NODE if node == self._name else node for node in listed}
        if self._member is None or self._presence is None:
            return SiteCameras(nodes)

        connected = {OWN_NODE, *(peer.node_id for peer in self._member.peers())}
        removed = set()
        for node, cameras in self._presence.cameras_by_node().items():
            if node not in connected and self._member.is_removed(node):
                removed.add(node)
                continue
            for name in cameras:
                nodes.setdefault(name, set()).add(node)
        restricted = {peer.node_id for peer in self._member.peers() if peer.is_restricted}
        is_restricted = self._member.credentials.is_restricted
        return SiteCameras(nodes, connected, removed, restricted, is_restricted)

    def _step(self) -> None:
        self._expire()
        statuses = self.refresh()
        self._report_limits()
        if self._member is not None and loop_time() < self._met_s:
            return
        self._list_faults(statuses)

    def _list_faults(self, statuses: Iterable[PlaceStatus]) -> None:
        definitions = self.estimator.definitions
        earlier = self.problems.current if definitions is self._judged_definitions else ()
        self._judged_definitions = definitions

        problems = []
        for status in statuses:
            for fault in status.faults:
                problems.append(NodeProblem("place", status.name, f"places.{status.name}: {fault}"))

            # A fault does not end because its door's node is off.
            if not status.faults and _AWAITING_MARKS.intersection(status.marks):
                problems += [one for one in earlier if one.subject == status.name]
        self.problems.update(problems)

    def _expire(self) -> None:
        hour = _now_us() // HOUR_US
        if hour == self._expired_hour:
            return

        history = cast("LiveHistory | None", self._node.inference.history)
        now_ns = hour * HOUR_US * MICROSECOND
        if history is not None:
            oldest_ns = min(history.oldest_result_ns, now_ns - _MIN_RETENTION_NS)
        else:  # nothing else shows whether the clock was right at the start
            has_run_a_day = loop_time_ns() - self._started_ns >= DAY
            oldest_ns = now_ns - DEFAULT_RESULTS_NS if has_run_a_day else 0
        self.estimator.expire(oldest_ns // MICROSECOND)
        self._expired_hour = hour

    def _report_limits(self) -> None:
        notifier = self._notifier()
        if notifier is None:
            return

        # After a restart, the entrance's crossings may arrive before those of the exit.
        statuses = {}
        for name, status in self.estimator.statuses.items():
            if loop_time() >= self._met_s or {"pending", "node off"}.isdisjoint(status.marks):
                statuses[name] = status

        now = local_time(time.time())
        for notification in self._limits.update(self._rules, statuses, loop_time_ns(), now):
            notifier.send(notification)
        with self._store.transaction():
            self._store.set_alarms(self._limits.reported)


def _now_us() -> int:
    return time.time_ns() // MICROSECOND
