"""Shares the device time that required work leaves among the streams that have a better model.

Work is *optional* if its frame has a cheaper model to fall back on, and otherwise *required*. A
device cannot interrupt a batch, and keeps its reservations. So optional work is admitted only while
the whole backlog stays shorter than required work can wait. The more of that there is, the less
optional work gets in.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Hashable
from dataclasses import dataclass, field

from edgesdk.balance.context import DecayingRate
from edgesdk.support.time_units import MILLISECOND, SECOND

WAITING_FRAMES = 12
"""The frames of a camera that may wait for a better model, or behind one."""

_USABLE_SLACK = 2 / 3  # the rest is for required work that arrives at the same moment
# Cameras sample at the same moments, so a shorter queue would let the device idle between them. A
# longer one would hold more frames, and plan their regions from older detections.
_MAX_WAIT_NS = 450 * MILLISECOND

# A stream is *ahead* if it gets this much more time for its weight than one that was refused. For
# each such stream, the queue that it may join shrinks to this share.
_AHEAD_RATIO = 1.1
_AHEAD_WAIT_SHARE = 1 / 3
_REFUSAL_MEMORY_NS = 5 * SECOND
_SILENCE_NS = 1200 * MILLISECOND  # a stream that has not asked for this long has no demand
_MAX_STREAMS = 256

# The share of the time in which optional work may run on a CPU follows the CPU's idle share.
_MIN_IDLE_SHARE = 0.15
_MIN_CPU_SHARE = 0.05
_CPU_SHARE_STEP = 0.1
_CPU_SHARE_FACTOR = 0.7
_CPU_PAUSE_NS = 10 * SECOND


@dataclass(eq=False, slots=True)
class _Stream:
    """*usage* is its device time divided by its weight. The other fields are of its latest request,
    and of its latest refusal."""

    usage: DecayingRate = field(default_factory=DecayingRate)
    max_wait_ns: float = 0
    asked_ns: int = 0
    refused_ns: float = -math.inf

    def is_underserved(self, now_ns: int) -> bool:
        has_demand = now_ns - self.asked_ns < _SILENCE_NS
        return has_demand and now_ns - self.refused_ns < _REFUSAL_MEMORY_NS


class SpareTime:
    """Admits optional work to one node's devices, by the streams' weights. Pure; thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._streams: dict[Hashable, _Stream] = {}  # the least recently used first
        self._work = DecayingRate()
        self._slacks: dict[int, int] = {}  # the least of required work, by the second it expires
        self._cpu_share = 1.0
        self._cpu_booked_until_ns = 0

    @property
    def has_been_used(self) -> bool:
        return bool(self._streams)

    def expect_required(self, slack_ns: int, now_ns: int, memory_ns: int) -> None:
        """Keeps room, for *memory_ns*, for required work that can wait only *slack_ns*."""
        expiry_s = (now_ns + memory_ns) // SECOND
        with self._lock:
            if expiry_s not in self._slacks:
                self._forget_slacks(now_ns)
            self._slacks[expiry_s] = min(slack_ns, self._slacks.get(expiry_s, slack_ns))

    def max_backlog_ns(self, now_ns: int) -> float:
        """Returns the longest backlog that optional work may cause, which may be infinite."""
        with self._lock:
            self._forget_slacks(now_ns)
            return _USABLE_SLACK * min(self._slacks.values(), default=math.inf)

    def load(self, now_ns: int) -> float:
        """Returns the recent share of device time that optional work has taken."""
        return self._work.recent_per_second(now_ns) / SECOND

    def admit(
        self,
        key: Hashable,
        weight: float,
        *,
        cost_ns: int,
        backlog_ns: int,
        left_ns: int,
        uses_cpu: bool,
        now_ns: int,
    ) -> bool:
        """Returns whether the stream *key* may add work that is due in *left_ns*, and if so charges
        it for *cost_ns*. *backlog_ns* is the work of all kinds that the devices have."""
        max_wait_ns = min(_MAX_WAIT_NS, min(left_ns, self.max_backlog_ns(now_ns)) - cost_ns)
        if max_wait_ns < 0:
            return False  # it would not fit on an idle device, so it must not hold up the others

        with self._lock:
            stream = self._stream(key)
            stream.asked_ns = now_ns
            stream.max_wait_ns = max_wait_ns
            if uses_cpu:
                backlog_ns = max(backlog_ns, self._cpu_booked_until_ns - now_ns)
            if backlog_ns > self._fair_wait_ns(stream, cost_ns, now_ns):
                stream.refused_ns = now_ns
                return False

            stream.usage.add(cost_ns / weight, now_ns)
            self._work.add(cost_ns, now_ns)
            if uses_cpu and self._cpu_share < 1:
                start_ns = max(now_ns, self._cpu_booked_until_ns)
                self._cpu_booked_until_ns = start_ns + int(cost_ns / self._cpu_share)
            return True

    def record_cpu(self, idle_share: float, *, has_lost_frames: bool, now_ns: int) -> None:
        """Leaves the CPU to decoders and recorders. Call it every second or two."""
        with self._lock:
            if idle_share >= _MIN_IDLE_SHARE:
                self._cpu_share = min(1.0, self._cpu_share + _CPU_SHARE_STEP)
            elif has_lost_frames:
                self._cpu_share = _MIN_CPU_SHARE
                self._cpu_booked_until_ns = now_ns + _CPU_PAUSE_NS
            else:
                self._cpu_share = max(_MIN_CPU_SHARE, _CPU_SHARE_FACTOR * self._cpu_share)

    def _forget_slacks(self, now_ns: int) -> None:
        now_s = now_ns // SECOND
        self._slacks = {end_s: slack for end_s, slack in self._slacks.items() if end_s >= now_s}

    def _stream(self, key: Hashable) -> _Stream:
        stream = self._streams.pop(key, None) or _Stream()
        if len(self._streams) >= _MAX_STREAMS:
            del self._streams[next(iter(self._streams))]
        self._streams[key] = stream
        return stream

    def _fair_wait_ns(self, stream: _Stream, cost_ns: int, now_ns: int) -> float:
        """Returns the longest backlog that *stream* may join, in view of those it is ahead of."""
        max_wait_ns = stream.max_wait_ns
        usage = stream.usage.per_second(now_ns)
        owed_ns = 0  # to streams that were just refused, and must find room next time
        for other in self._streams.values():
            if not other.is_underserved(now_ns):
                continue
            if usage <= _AHEAD_RATIO * other.usage.per_second(now_ns):
                continue
            max_wait_ns = _AHEAD_WAIT_SHARE * min(max_wait_ns, other.max_wait_ns)
            if other.refused_ns == other.asked_ns:
                owed_ns += cost_ns
                max_wait_ns = min(max_wait_ns, other.max_wait_ns - owed_ns)
        return max_wait_ns
