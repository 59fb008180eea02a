"""Sheds the frames that exceed the cluster's capacity, before any work is spent on them.

A model is overloaded for a while after one of its groups was dropped. The newest frame of each
*stream* (one camera's frames for one operator) then waits here until a device has capacity, and is
displaced by the next frame. The streams take turns, and applications share by weight. A frame is
always waiting, so no device idles, and there is no rate to estimate.

Interactive clients have no streams. :class:`ClientShares` shares the capacity among them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from edgesdk.balance.context import BalancerContext, DecayingRate
from edgesdk.balance.interface import FrameGroup
from edgesdk.balance.membership_peers import NEVER_NS, PeerRecord
from edgesdk.support.time_units import MILLISECOND, SECOND

_POLL_NS = 20 * MILLISECOND
"""The interval between checks for capacity. No event reports that a device has ended other work."""
_SPARE_COSTS = 3
"""A device's backlog must leave time for this many groups before a deadline: the group that is
added, the next frame's group, and that frame's wait for its turn."""
_SHARED_SPARE_COSTS = 8
"""The same for a helper that other senders keep busy, since each may add a group at once."""
_ONE_WAY_TRIPS = 4
"""The offer to a peer, its reply, the data and the results each cross the link once."""
_MAX_MODELS = 1024
_MAX_IDLE_STREAMS = 1024
_NO_CAPACITY_NS = 1 << 62

_MAX_CLIENTS = 1024
_OVERSERVED_RATIO = 1.1
"""A client is ahead if it is served this many times as much as one that has lost a group."""
_RECENT_LOSS_NS = SECOND


@dataclass(eq=False, slots=True)
class _Stream:
    groups: list[FrameGroup] = field(default_factory=list)
    """The groups of its waiting frame. A frame with many crops has several."""
    last_turn: int = 0
    """The number of the turn in which it was last served. The lowest goes first."""
    released_capture_ns: int = NEVER_NS
    """The capture time of the frame that was released in that turn."""


@dataclass(slots=True)
class _Capacity:
    """Describes where a group could run now."""

    earliest_end_ns: int = _NO_CAPACITY_NS
    full_peers: list[int] = field(default_factory=list)
    """The numbers of the peers whose backlog is too long for another group."""


class OverloadQueue:
    """Holds back the frames of overloaded models.

    candidates: returns the peers to which a group could be offered at that time.
    route: called with a group whose turn it is, the peers not to offer it to, and the time.
    drop: called with a group, the reason, and the time.
    """

    def __init__(
        self,
        context: BalancerContext,
        *,
        candidates: Callable[[FrameGroup, int], list[PeerRecord]],
        route: Callable[[FrameGroup, list[int], int], None],
        drop: Callable[[FrameGroup, str, int], None],
    ) -> None:
        self._context = context
        self._candidates = candidates
        self._route = route
        self._drop = drop
        self._last_drop_ns_by_model: dict[int, int] = {}
        self._streams: dict[int, _Stream] = {}  # by FrameGroup.stream
        self._waiting_streams: dict[int, _Stream] = {}  # those that have a waiting frame
        self._turn_count = 0
        self._is_polling = False

        # Start-time fair queueing, as in router_queue.FairQueue. Virtual time is measured in items
        # per unit of weight. An application's finish tag is the virtual end of its last frame.
        self._finish_tags: dict[int, float] = {}
        self._virtual_time = 0.0

    def record_drop(self, group: FrameGroup, now_ns: int) -> None:
        """Marks the model of a dropped *group* as overloaded."""
        if len(self._last_drop_ns_by_model) >= _MAX_MODELS:
            self._last_drop_ns_by_model.clear()
        self._last_drop_ns_by_model[group.model] = now_ns

        stream = self._streams.get(group.stream)
        if stream is not None and stream.released_capture_ns == group.captured_ns:
            stream.last_turn = 0  # its turn was wasted, so it goes first again

    def is_overloaded(self, model: int, now_ns: int) -> bool:
        last_drop_ns = self._last_drop_ns_by_model.get(model, NEVER_NS)
        return now_ns - last_drop_ns < self._context.settings.overload_ns

    def take(self, group: FrameGroup, now_ns: int) -> bool:
        """Queues or drops *group* and returns True, unless it is to be routed at once."""
        if not group.stream or not self.is_overloaded(group.model, now_ns):
            return False
        stream = self._stream(group.stream)
        if group.captured_ns == stream.released_capture_ns:
            return False  # a frame needs all of its crops

        if stream.groups:
            waiting_capture_ns = stream.groups[0].captured_ns
            if group.captured_ns < waiting_capture_ns:
                self._drop(group, "queue", now_ns)
                return True
            if group.captured_ns > waiting_capture_ns:
                self._drop_waiting_frame(group.stream, "queue", now_ns)

        stream.groups.append(group)
        self._waiting_streams[group.stream] = stream
        self.drain(now_ns)
        return True

    def drain(self, now_ns: int) -> None:
        """Routes waiting frames while there is capacity for them."""
        while self._waiting_streams and self._release_next(now_ns):
            pass
        if self._waiting_streams and not self._is_polling:
            self._is_polling = True
            self._context.call_at(now_ns + _POLL_NS, self._poll)

    def _poll(self, _: object, now_ns: int) -> None:
        self._is_polling = False
        for stream_id, stream in list(self._waiting_streams.items()):
            if stream.groups[0].deadline_ns <= now_ns:
                self._drop_waiting_frame(stream_id, "deadline", now_ns)
        self.drain(now_ns)

    def _stream(self, stream_id: int) -> _Stream:
        """Returns the state of a stream, which is created on first use."""
        if stream_id not in self._streams:
            # The streams of removed cameras must not accumulate.
            if len(self._streams) >= _MAX_IDLE_STREAMS + len(self._waiting_streams):
                self._streams = dict(self._waiting_streams)
                self._finish_tags = {}
            self._streams[stream_id] = _Stream()
        return self._streams[stream_id]

    def _drop_waiting_frame(self, stream_id: int, reason: str, now_ns: int) -> None:
        stream = self._waiting_streams.pop(stream_id)
        groups, stream.groups = stream.groups, []
        for group in groups:
            self._drop(group, reason, now_ns)

    def _release_next(self, now_ns: int) -> bool:
        """Routes the first waiting frame that can finish in time; returns whether there was one."""
        capacity_by_kind: dict[tuple[object, ...], _Capacity] = {}
        for stream in sorted(self._waiting_streams.values(), key=self._queue_order):
            group = stream.groups[0]
            kind = (group.model, group.variant, group.reach, group.app, group.items)
            if kind not in capacity_by_kind:
                capacity_by_kind[kind] = self._find_capacity(group, now_ns)

            capacity = capacity_by_kind[kind]
            if capacity.earliest_end_ns <= group.deadline_ns:
                self._release(stream, capacity, now_ns)
                return True
        return False

    def _start_tag(self, app: int) -> float:
        return max(self._virtual_time, self._finish_tags.get(app, 0.0))

    def _queue_order(self, stream: _Stream) -> tuple[float, int]:
        return self._start_tag(stream.groups[0].app), stream.last_turn

    def _release(self, stream: _Stream, capacity: _Capacity, now_ns: int) -> None:
        """Gives *stream* its turn: routes all groups of its waiting frame."""
        groups, stream.groups = stream.groups, []
        first_group = groups[0]
        del self._waiting_streams[first_group.stream]

        items = sum(group.items for group in groups)
        self._virtual_time = self._start_tag(first_group.app)
        self._finish_tags[first_group.app] = self._virtual_time + items / first_group.weight
        self._turn_count += 1
        stream.last_turn = self._turn_count
        stream.released_capture_ns = first_group.captured_ns

        for group in groups:
            self._route(group, list(capacity.full_peers), now_ns)

    def _find_capacity(self, group: FrameGroup, now_ns: int) -> _Capacity:
        """Finds the devices whose backlog is short enough for a new group like *group*."""
        capacity = _Capacity()
        allowed_ns = group.deadline_ns - group.captured_ns
        local_end_ns = self._local_end_ns(group, allowed_ns, now_ns)
        if local_end_ns is not None:
            capacity.earliest_end_ns = local_end_ns
        if self._context.congestion.is_full(now_ns):
            return capacity

        fresh_group = replace(group, deadline_ns=now_ns + allowed_ns)
        for peer in self._candidates(fresh_group, now_ns):
            duration_ns = self._duration_at_peer_ns(peer, group, allowed_ns, now_ns)
            if duration_ns is None:
                peer.passed_over = "busy"
                capacity.full_peers.append(peer.number)
            else:
                capacity.earliest_end_ns = min(capacity.earliest_end_ns, now_ns + duration_ns)
        return capacity

    def _local_end_ns(self, group: FrameGroup, allowed_ns: int, now_ns: int) -> int | None:
        """Returns when this node would finish *group*, or None if it has no capacity for it."""
        cost_ns, end_ns = self._context.quote_locally(group, now_ns + allowed_ns, now_ns)
        if end_ns is None:
            return None

        # Peers that fill this node's queue must not keep its own frames from it.
        is_own_turn = now_ns - self._context.last_local_group_ns >= 2 * cost_ns
        backlog_ns = end_ns - cost_ns - now_ns
        if is_own_turn or backlog_ns <= self._max_backlog_ns(allowed_ns, cost_ns):
            return end_ns
        return None

    def _duration_at_peer_ns(
        self, peer: PeerRecord, group: FrameGroup, allowed_ns: int, now_ns: int
    ) -> int | None:
        """Returns how long *peer* would need for *group*, or None if its backlog is too long."""
        context = self._context
        cost_ns = context.costs.estimate_ns(peer, (group.model, group.items))
        max_backlog_ns = self._max_backlog_ns(allowed_ns, cost_ns)

        # The peer's own frames go first, or two overloaded nodes would only swap their work.
        other_work_ns = max(0, peer.other_work_ends_ns - now_ns)
        excess_work_ns = max(0, other_work_ns - max_backlog_ns // 2)
        has_room = other_work_ns + _SHARED_SPARE_COSTS * cost_ns <= allowed_ns
        if excess_work_ns and not (has_room and self._serves_own_frames(peer, group.model)):
            return None

        # The first of this node's groups is half done, on average.
        own_groups_ahead = max(0.0, peer.calls - 0.5)
        backlog_ns = other_work_ns + int(own_groups_ahead * cost_ns * peer.cost_ratio)
        transmit_ns = context.congestion.transmit_ns(group.bytes_at(group.min_quality))
        network_ns = _ONE_WAY_TRIPS * peer.latency_ns + transmit_ns
        # Half of the backlog is open to this node, or another sender would keep a helper to itself.
        if backlog_ns - excess_work_ns > max_backlog_ns + network_ns:
            return None
        return max(network_ns, backlog_ns) + cost_ns

    def _serves_own_frames(self, peer: PeerRecord, model: int) -> bool:
        """Returns whether *peer* is known to lose no frames. Digests omit custom operators."""
        is_custom_operator = model in self._context.local.installed()
        return not is_custom_operator and peer.digest is not None and not peer.digest.missed

    def _max_backlog_ns(self, allowed_ns: int, cost_ns: int) -> int:
        """Returns the longest backlog at which a device gets another group.

        *allowed_ns* is the time from a frame's capture to its deadline. A new frame must still fit
        after that group, or the same cameras would always come too late.
        """
        target_ns = int(allowed_ns * self._context.settings.overload_backlog)
        limit_ns = allowed_ns - _SPARE_COSTS * cost_ns
        return max(min(target_ns, limit_ns), _POLL_NS)


class ClientShares:
    """Tracks which interactive clients received more than their share during overload.

    A client is identified by the ``app`` of its groups.

    Interactive clients send requests at fixed intervals. With saturated accelerators, the same
    clients would always be served and others never: at 1.5 times capacity, one client got half of
    the mean rate and another 1.5 times the mean.
    """

    def __init__(self) -> None:
        self._served_rates: dict[int, DecayingRate] = {}
        """The served groups per unit of weight, by client."""
        self._last_loss_ns_by_client: dict[int, int] = {}
        self._last_loss_ns = 0

    def record(self, group: FrameGroup, served: bool, now_ns: int) -> None:
        """Records that *group* was *served*, or else dropped."""
        if served:
            if len(self._served_rates) >= _MAX_CLIENTS:
                self._served_rates.clear()
            self._served_rates.setdefault(group.app, DecayingRate()).add(1 / group.weight, now_ns)
            return

        if len(self._last_loss_ns_by_client) >= _MAX_CLIENTS:
            self._last_loss_ns_by_client.clear()
        if now_ns - self._last_loss_ns > _RECENT_LOSS_NS:
            self._served_rates.clear()  # service before the overload was at no client's expense
        self._last_loss_ns_by_client[group.app] = now_ns
        self._last_loss_ns = now_ns

    def is_ahead(self, app: int, now_ns: int) -> bool:
        """Returns whether another client that recently lost a group was served less than *app*."""
        rates_of_losers = [
            self._served_rate(client, now_ns)
            for client, loss_ns in self._last_loss_ns_by_client.items()
            if client != app and now_ns - loss_ns < _RECENT_LOSS_NS
        ]
        if not rates_of_losers:
            return False
        return self._served_rate(app, now_ns) > _OVERSERVED_RATIO * min(rates_of_losers)

    def _served_rate(self, app: int, now_ns: int) -> float:
        rate = self._served_rates.get(app)
        return 0.0 if rate is None else rate.recent_per_second(now_ns)
