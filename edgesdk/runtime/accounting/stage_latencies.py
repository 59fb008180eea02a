"""Derives the deadline of each stage from the run times of the custom operators after it."""

from __future__ import annotations

from collections.abc import Mapping

from edgesdk.runtime.accounting.latency import LatencyHistogram
from edgesdk.runtime.pipeline.stages import StageClock, StageGraph
from edgesdk.support.time_units import MILLISECOND

_LATENCY_UPDATE_INTERVAL_NS = 500 * MILLISECOND
_BRIEF_CALL_NS = 2 * MILLISECOND
"""A shorter call runs locally: offloading would take longer, and it easily fits between others."""
_HANDOVER_NS = 10 * MILLISECOND
"""The time allowed for passing a frame's values from one thread to the next."""


class StageLatencies:
    """Estimates the run time of custom operators, to give earlier stages earlier deadlines.

    In a cluster, an executor may defer work until just before its deadline. If that were the
    frame's deadline, all downstream operators would be late. Owned by the dispatcher. It costs
    nothing if there are no custom operators.
    """

    def __init__(self) -> None:
        self._next_update_ns = 0
        # All are keyed by stage index.
        self._previous_totals: dict[int, tuple[int, int]] = {}  # call count and total time
        self._durations_ns: dict[int, int] = {}
        self._downstream_ns: dict[int, int] = {}

    def is_brief(self, index: int) -> bool:
        """Returns whether operator *index* is known to be too fast to be worth offloading."""
        return self._durations_ns.get(index, _BRIEF_CALL_NS) < _BRIEF_CALL_NS

    def downstream_ns(self, index: int) -> int:
        """Returns the time that the custom operators after stage *index* need."""
        return self._downstream_ns.get(index, 0)

    def stage_deadline_ns(self, index: int, deadline_ns: int, now_ns: int) -> int:
        """Returns when stage *index* must finish for its frame to meet *deadline_ns*.

        Returns *deadline_ns* itself if that time has already passed.
        """
        earlier_deadline_ns = deadline_ns - self.downstream_ns(index)
        return earlier_deadline_ns if earlier_deadline_ns > now_ns else deadline_ns

    def update(self, graph: StageGraph, clocks: Mapping[int, StageClock], now_ns: int) -> None:
        """Updates the estimates from recent run times, at most twice per second."""
        if now_ns < self._next_update_ns:
            return
        self._next_update_ns = now_ns + _LATENCY_UPDATE_INTERVAL_NS

        custom_indices = [stage.index for stage in graph.stages.values() if stage.own]
        for index in custom_indices:
            self._update_duration(index, clocks[index].latency)

        # The operators share one thread, so a call may have to wait for the longest of them.
        longest_ns = max((self._durations_ns.get(index, 0) for index in custom_indices), default=0)
        wait_ns = longest_ns + longest_ns // 16 + _HANDOVER_NS
        downstream_ns: dict[int, int] = {}
        for index in custom_indices:
            for upstream_index in graph.upstream_of(index):
                downstream_ns.setdefault(upstream_index, wait_ns)
                downstream_ns[upstream_index] += self._durations_ns.get(index, 0)
        self._downstream_ns = downstream_ns

    def _update_duration(self, index: int, latency: LatencyHistogram) -> None:
        """Moves the estimate of a stage halfway to the mean of its calls since the last update."""
        previous_calls, previous_total_ns = self._previous_totals.get(index, (0, 0))
        self._previous_totals[index] = (latency.count, latency.total_ns)
        new_calls = latency.count - previous_calls
        if new_calls > 0:
            mean_ns = (latency.total_ns - previous_total_ns) // new_calls
            self._durations_ns[index] = (self._durations_ns.get(index, mean_ns) + mean_ns) // 2
