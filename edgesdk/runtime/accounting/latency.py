"""Records latencies in a histogram of fixed size.

Buckets grow by 1/16 of a power of two (as in HdrHistogram), so a quantile is at most 4.5 % above
the true value. A histogram is always 1,040 integers.
"""

from __future__ import annotations

from bisect import bisect_left

from edgesdk.support.snapshot import LATENCY_BOUNDS, HistogramView

_SUB_BITS = 4
_SUB_BUCKETS = 1 << _SUB_BITS  # per power of two
_BUCKETS = (64 - _SUB_BITS + 1) * _SUB_BUCKETS
_LONGEST_NS = (1 << 63) - 1
_BOUNDS_NS = tuple(round(bound * 1e9) for bound in LATENCY_BOUNDS)


class LatencyHistogram:
    """Counts durations in nanoseconds. One thread adds; others may read."""

    __slots__ = ("_bounded", "_buckets", "count", "maximum", "total_ns")

    def __init__(self) -> None:
        self._buckets = [0] * _BUCKETS
        self._bounded = [0] * (len(LATENCY_BOUNDS) + 1)  # coarser counts, for :meth:`view`
        self.count = 0
        self.total_ns = 0
        self.maximum = 0

    def add(self, ns: int) -> None:
        """Counts one duration; a negative one (a clock that stepped) counts as 0."""
        if not 0 <= ns <= _LONGEST_NS:
            ns = 0 if ns < 0 else _LONGEST_NS
        shift = ns.bit_length() - _SUB_BITS - 1
        index = ns if ns < _SUB_BUCKETS else shift * _SUB_BUCKETS + (ns >> shift)
        self._buckets[index] += 1
        self._bounded[bisect_left(_BOUNDS_NS, ns)] += 1
        self.count += 1
        self.total_ns += ns
        if ns > self.maximum:
            self.maximum = ns

    def view(self) -> HistogramView:
        """Returns the counts by :data:`LATENCY_BOUNDS`, in seconds, for monitoring."""
        return HistogramView(
            bounds=LATENCY_BOUNDS, counts=tuple(self._bounded), sum=self.total_ns / 1e9
        )

    def quantile(self, q: float) -> int | None:
        """Returns the smallest bucket bound that *q* of the values do not exceed; None if empty."""
        if self.count == 0:
            return None
        remaining = max(1, round(q * self.count))
        for index, count in enumerate(self._buckets):
            remaining -= count
            if remaining <= 0:
                return min(_bucket_upper_bound(index), self.maximum)
        return self.maximum

    def ms(self, q: float) -> float | None:
        ns = self.quantile(q)
        return None if ns is None else round(ns / 1e6, 3)


def _bucket_upper_bound(index: int) -> int:
    if index < _SUB_BUCKETS:
        return index
    shift, offset = divmod(index, _SUB_BUCKETS)
    return ((_SUB_BUCKETS + offset + 1) << (shift - 1)) - 1
