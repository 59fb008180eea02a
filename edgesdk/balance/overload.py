"""Sheds the frames that exceed the cluster's capacity, before any work is spent on them.

While a model is overloaded, each stream's newest frame waits here until a device has room, and is
displaced by the next. The streams take turns, and applications share by weight. A frame is always
waiting, so no device idles, and there is no rate to estimate.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from edgesdk.balance.context import BalancerContext
from edgesdk.balance.interface import FrameGroup
from edgesdk.balance.membership_peers import NEVER_NS, PeerRecord
from edgesdk.support.time_units import MILLISECOND

_POLL_NS = 20 * MILLISECOND  # a device that frees itself of other work is not announced
_SPARE_COSTS = 3  # of the group, of the next one, and for the time that it waits for its turn
_REMEMBERED = 1024
_NO_ROOM = 1 << 62


@dataclass(eq=False, slots=True)
class _Stream:
    groups: list[FrameGroup] = field(default_factory=list)  # of its waiting frame
    last_served: int = 0  # when it was last served
    released_ns: int = NEVER_NS  # the capture time of the frame that was served then


@dataclass(slots=True)
class _Room:
    """When a group could be finished at the earliest, and the peers that have enough to do."""

    ends_ns: int = _NO_ROOM
    full_peers: list[int] = field(default_factory=list)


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
        self._context, self._candidates = context, candidates
        self._route, self._drop = route, drop
        self._dropped_ns: dict[int, int] = {}  # by model
        self._streams: dict[int, _Stream] = {}
        self._waiting: dict[int, _Stream] = {}
        # Start-time fair queueing: the weighted frames of each application, and of the last turn.
        self._served: dict[int, float] = {}
        self._virtual = 0.0
        self._turns = 0
        self._is_polling = False

    def record_drop(self, group: FrameGroup, now_ns: int) -> None:
        if len(self._dropped_ns) >= _REMEMBERED:
            self._dropped_ns.clear()
        self._dropped_ns[group.model] = now_ns
        stream = self._streams.get(group.stream)
        if stream is not None and stream.released_ns == group.captured_ns:
            stream.last_served = 0  # its turn came to nothing

    def is_overloaded(self, model: int, now_ns: int) -> bool:
        return now_ns - self._dropped_ns.get(model, NEVER_NS) < self._context.settings.overload_ns

    def take(self, group: FrameGroup, now_ns: int) -> bool:
        """Queues or drops *group* and returns True, unless it is to be routed at once."""
        if not group.stream or not self.is_overloaded(group.model, now_ns):
            return False
        stream = self._stream(group.stream)
        if group.captured_ns == stream.released_ns:
            return False  # a frame needs all of its crops
        waiting_ns = stream.groups[0].captured_ns if stream.groups else group.captured_ns
        if group.captured_ns < waiting_ns:
            self._drop(group, "queue", now_ns)
            return True
        if group.captured_ns > waiting_ns:
            self._shed(group.stream, "queue", now_ns)
        stream.groups.append(group)
        self._waiting[group.stream] = stream
        self.drain(now_ns)
        return True

    def drain(self, now_ns: int) -> None:
        """Routes waiting frames while there is room for them."""
        while self._waiting and self._release_next(now_ns):
            pass
        if self._waiting and not self._is_polling:
            self._is_polling = True
            self._context.call_at(now_ns + _POLL_NS, self._poll)

    def _poll(self, _: object, now_ns: int) -> None:
        self._is_polling = False
        for key, stream in list(self._waiting.items()):
            if stream.groups[0].deadline_ns <= now_ns:
                self._shed(key, "deadline", now_ns)
        self.drain(now_ns)

    def _stream(self, key: int) -> _Stream:
        if key not in self._streams:
            if len(self._streams) >= _REMEMBERED + len(self._waiting):  # of removed cameras
                self._streams, self._served = dict(self._waiting), {}
            self._streams[key] = _Stream()
        return self._streams[key]

    def _shed(self, key: int, reason: str, now_ns: int) -> None:
        stream = self._waiting.pop(key)
        groups, stream.groups = stream.groups, []
        for group in groups:
            self._drop(group, reason, now_ns)

    def _release_next(self, now_ns: int) -> bool:
        """Routes the first frame in line that can be finished in time. False if there is none."""
        rooms: dict[tuple[object, ...], _Room] = {}
        for stream in sorted(self._waiting.values(), key=self._place_in_line):
            first = stream.groups[0]
            kind = (first.model, first.variant, first.reach, first.app, first.items)
            if kind not in rooms:
                rooms[kind] = self._find_capacity(first, now_ns)
            if rooms[kind].ends_ns <= first.deadline_ns:
                self._release(stream, rooms[kind], now_ns)
                return True
        return False

    def _place_in_line(self, stream: _Stream) -> tuple[float, int]:
        return max(self._virtual, self._served.get(stream.groups[0].app, 0.0)), stream.last_served

    def _release(self, stream: _Stream, room: _Room, now_ns: int) -> None:
        first = stream.groups[0]
        self._virtual, _ = self._place_in_line(stream)
        groups, stream.groups = stream.groups, []
        del self._waiting[first.stream]
        self._served[first.app] = self._virtual + sum(g.items for g in groups) / first.weight
        self._turns += 1
        stream.last_served, stream.released_ns = self._turns, first.captured_ns
        for group in groups:
            self._route(group, list(room.full_peers), now_ns)

    def _find_capacity(self, group: FrameGroup, now_ns: int) -> _Room:
        """Looks for devices whose queue is short enough for another group like *group*."""
        context, room = self._context, _Room()
        span_ns = group.deadline_ns - group.captured_ns
        if cost_ns := context.local.cost_ns(group.model, group.items):
            timing = {"release_ns": now_ns, "deadline_ns": now_ns + span_ns, "now_ns": now_ns}
            ends_ns = context.local.quote(group.model, group.items, **timing)
            if ends_ns is not None:
                # Peers that fill this node's queue must not keep its own frames from it.
                is_due = now_ns - context.promised_ns >= 2 * cost_ns
                if is_due or ends_ns - cost_ns - now_ns <= self._backlog_ns(span_ns, cost_ns):
                    room.ends_ns = ends_ns
        if context.congestion.is_full(now_ns):
            return room
        trial_group = replace(group, deadline_ns=now_ns + span_ns)
        for peer in self._candidates(trial_group, now_ns):
            takes_ns = self._time_at(peer, group, now_ns)
            if takes_ns is None:
                peer.passed_over = "busy"
                room.full_peers.append(peer.number)
            else:
                room.ends_ns = min(room.ends_ns, now_ns + takes_ns)
        return room

    def _time_at(self, peer: PeerRecord, group: FrameGroup, now_ns: int) -> int | None:
        """Returns how long *peer* would need for *group*, or None if its queue is too long."""
        context = self._context
        cost_ns = context.costs.estimate_ns(peer, (group.model, group.items))
        backlog_ns = self._backlog_ns(group.deadline_ns - group.captured_ns, cost_ns)
        others_ns = max(0, peer.others_until_ns - now_ns)
        # The peer's own frames go first, or two overloaded nodes would only swap their work.
        if others_ns > backlog_ns // 2:
            return None
        way_ns = 4 * peer.latency_ns + context.congestion.transmit_ns(group.payload_bytes)
        # The first of this node's groups is half done, on average.
        ahead_ns = others_ns + int(max(0.0, peer.calls - 0.5) * cost_ns * peer.pace)
        return max(way_ns, ahead_ns) + cost_ns if ahead_ns <= backlog_ns + way_ns else None

    def _backlog_ns(self, span_ns: int, cost_ns: int) -> int:
        """Returns the longest wait at which a device gets another group.

        A new frame still fits after that group, or the same cameras would always come too late.
        """
        share_ns = int(span_ns * self._context.settings.overload_backlog)
        return max(min(share_ns, span_ns - _SPARE_COSTS * cost_ns), _POLL_NS)
