"""Chooses the JPEG quality of offloaded frames, so that a weak link costs detail before frames.

A transfer that takes too long lowers the quality at once, to the step at which it would have been
in time. The quality then rises by one step per interval. That also tests the link, because only
larger groups can show whether it would carry them.
"""

from __future__ import annotations

from itertools import pairwise

from edgesdk.support.time_units import MILLISECOND, SECOND

# The steps, each with the size of a street scene at 416 pixels relative to the first.
_RELATIVE_SIZES = {95: 1.0, 85: 0.55, 70: 0.37, 50: 0.27}
QUALITY_STEPS = tuple(_RELATIVE_SIZES)

FULL_QUALITY = QUALITY_STEPS[0]
"""At this quality, 300 x 300 detectors have the same average precision as with raw images. At 90,
one of two lost 0.010. Higher qualities add 50 % more bytes for no gain."""
LOWEST_QUALITY = QUALITY_STEPS[-1]
"""The lowest step at which counts stay within their noise; benchmarks/README.md has the figures."""

_RISE_INTERVAL_NS = 1500 * MILLISECOND
_RETRY_NS = 5 * SECOND
"""The step that was too large returns only after this time. Those below it return sooner, because
they were left mainly to drain the queue that it had built."""
_SHARED_LINK_NS = 10 * SECOND
"""Slow transfers to two peers within this time indicate a link that all peers share."""
_BLOCKED_INTERVAL_NS = 200 * MILLISECOND
"""Groups that wait for the link lower the quality by one step per this time."""
_FULL_LINK_QUEUEING_NS = 80 * MILLISECOND
_MIN_EXTRAPOLATED_SHARE = 0.25
"""A transfer that has come less far may only have waited for the one before it."""


def relative_size(quality: int) -> float:
    """Returns the size of an image at *quality* as a share of its size at FULL_QUALITY."""
    for higher, lower in pairwise(QUALITY_STEPS):
        if quality >= lower:
            slope = (_RELATIVE_SIZES[higher] - _RELATIVE_SIZES[lower]) / (higher - lower)
            return _RELATIVE_SIZES[higher] - slope * (higher - quality)
    return _RELATIVE_SIZES[LOWEST_QUALITY]


def quality_within(max_relative_size: float) -> int:
    """Returns the highest step whose relative size is within the limit, or else the lowest step."""
    for quality, size in _RELATIVE_SIZES.items():
        if size <= max_relative_size:
            return quality
    return LOWEST_QUALITY


def expected_transfer_ns(elapsed_ns: int, delivered_share: float) -> float:
    """Returns how long a transfer will take in all, judging by the share that has arrived."""
    return elapsed_ns / max(delivered_share, _MIN_EXTRAPOLATED_SHARE)


class QualityLimit:
    """Holds a quality that rises again after it was lowered."""

    def __init__(self) -> None:
        # Steps are indices into QUALITY_STEPS, so a larger one has a lower quality.
        self._step = 0
        self._safe_step = 0  # the one below the step that was too large
        self._lowered_ns = -_RETRY_NS

    def current(self, now_ns: int) -> int:
        return QUALITY_STEPS[self._step_at(now_ns)]

    def lower_to(self, quality: int, now_ns: int) -> None:
        """Lowers the limit to the step *quality*. If it is there already, it rises later."""
        step = QUALITY_STEPS.index(quality)
        current_step = self._step_at(now_ns)
        if step < current_step:
            return

        if now_ns - self._lowered_ns >= _RISE_INTERVAL_NS:
            self._safe_step = min(step, current_step + 1)
        self._step = step
        self._lowered_ns = now_ns

    def _step_at(self, now_ns: int) -> int:
        elapsed_ns = now_ns - self._lowered_ns
        if elapsed_ns < _RETRY_NS:
            return max(self._safe_step, self._step - elapsed_ns // _RISE_INTERVAL_NS)
        return max(0, self._safe_step - 1 - (elapsed_ns - _RETRY_NS) // _RISE_INTERVAL_NS)


class LinkQuality:
    """Limits the quality for one class of links: for each peer, and for all peers together.

    One peer behind a weak link must not lower the quality for the others. In a radio cell, a node
    must not have to learn the same about each of its peers.
    """

    def __init__(self) -> None:
        self._shared_limit = QualityLimit()
        self._slow_peer = -1  # the number of the peer with the last slow transfer
        self._slow_peer_limit = QualityLimit()
        self._last_slow_ns = -_SHARED_LINK_NS
        self._last_blocked_ns = -_BLOCKED_INTERVAL_NS

    def current(self, peer: int, now_ns: int) -> int:
        """Returns the step for a group to the peer with that number."""
        quality = self._shared_limit.current(now_ns)
        if peer == self._slow_peer:
            return min(quality, self._slow_peer_limit.current(now_ns))
        return quality

    def record_slow_transfer(self, peer: int, quality: int, overrun: float, now_ns: int) -> None:
        """Records that a group of *quality* needs *overrun* times as long as it may; above 1."""
        fitting_quality = quality_within(relative_size(quality) / overrun)
        if peer != self._slow_peer:
            if now_ns - self._last_slow_ns < _SHARED_LINK_NS:
                self._shared_limit.lower_to(fitting_quality, now_ns)
            self._slow_peer = peer
            self._slow_peer_limit = QualityLimit()

        self._slow_peer_limit.lower_to(fitting_quality, now_ns)
        self._last_slow_ns = now_ns

    def record_queueing(self, peer: int, quality: int, queueing_ns: int, now_ns: int) -> None:
        """Keeps a lowered *quality* low while offers and results alike meet a queue.

        On a full link, a node whose groups happen to be in time would otherwise raise its quality
        at the cost of the other nodes' frames.
        """
        if quality < FULL_QUALITY and queueing_ns > _FULL_LINK_QUEUEING_NS:
            self.record_slow_transfer(peer, quality, queueing_ns / _FULL_LINK_QUEUEING_NS, now_ns)

    def record_blocked(self, now_ns: int) -> None:
        """Records that a group is delayed or dropped because the links are full."""
        if now_ns - self._last_blocked_ns < _BLOCKED_INTERVAL_NS:
            return
        self._last_blocked_ns = now_ns

        quality = self._shared_limit.current(now_ns)
        lower_steps = [step for step in QUALITY_STEPS if step < quality]
        self._shared_limit.lower_to(max(lower_steps, default=LOWEST_QUALITY), now_ns)
