"""Decides which frames a capture worker leaves undecoded when it lacks CPU time. Pure."""

from __future__ import annotations

from edgesdk.capture.demand import DecodeLimit
from edgesdk.support.time_units import SECOND

__all__ = ["DecodeBudget", "LagPolicy"]

# A decoder that is further behind than this is late.
_MAX_LAG_NS = SECOND
# A late decoder goes on until its lag has grown by this much. It may still catch up, and the next
# keyframe can be seconds away.
_MAX_LAG_GROWTH_NS = SECOND // 4
# Skipping ends after this many packets, since a stream may have no keyframes at all.
_MAX_SKIPPED_RUN = 600

# Not a multiple of a usual keyframe interval, or a short turn could miss every keyframe.
_ROUND_NS = 97 * SECOND // 10
# A decoder that needs fewer cores, as for a sub-stream, is not worth limiting.
_CHEAP_CORES = 0.02
_COST_MEMORY_FRAMES = 200
# A resting camera is decoded about once per second, if it has that many keyframes.
_RESTING_INTERVAL_NS = 9 * SECOND // 10


class LagPolicy:
    """Makes a decoder that has fallen behind skip to the newest keyframe."""

    def __init__(self) -> None:
        self._is_skipping = False
        self._skipped_run = 0  # packets since the last keyframe
        self._first_lag_ns: int | None = None  # the lag at which it became late

    def skips(self, lag_ns: int, *, is_key: bool, has_newer_key: bool) -> bool:
        """Returns whether to skip the next packet, which has been due for *lag_ns*."""
        is_late = lag_ns > _MAX_LAG_NS
        if is_key or not is_late:
            self._first_lag_ns = None
        if is_late and self._first_lag_ns is None:
            self._first_lag_ns = lag_ns

        if has_newer_key and (is_late or self._is_skipping):
            self._is_skipping = True
        elif is_key or self._skipped_run > _MAX_SKIPPED_RUN:
            self._is_skipping = False
        elif self._first_lag_ns is not None and lag_ns > self._first_lag_ns + _MAX_LAG_GROWTH_NS:
            self._is_skipping = True

        if self._is_skipping and not is_key:
            self._skipped_run += 1
        else:
            self._skipped_run = 0
        return self._is_skipping


class DecodeBudget:
    """Keeps a decoder within its :class:`DecodeLimit`. Times are CLOCK_MONOTONIC.

    Time is divided into rounds. The decoder decodes every frame for its "turn", the share of each
    round that its limit pays for. In between it "rests", and decodes only keyframes.
    """

    def __init__(self) -> None:
        self._limit: DecodeLimit | None = None
        self._is_resting = False
        self._last_keyframe_ns = 0  # when the last one was admitted
        # Sums over the recent decoded frames, in which older ones fade.
        self._cpu_ns = 0.0
        self._video_ns = 0.0

    def follow(self, limit: DecodeLimit | None) -> None:
        """Switches to *limit*. A camera that had no share wakes at once: something has moved."""
        had_no_share = self._limit is not None and not self._limit.cores
        if limit is None or (limit.cores and had_no_share):
            self._is_resting = False
        self._limit = limit

    def measure(self, cpu_ns: int, video_ns: int) -> None:
        """Notes that a frame, *video_ns* after the previous one, took *cpu_ns* to decode."""
        self._cpu_ns += cpu_ns - self._cpu_ns / _COST_MEMORY_FRAMES
        self._video_ns += video_ns - self._video_ns / _COST_MEMORY_FRAMES

    def must_rest(self, now_ns: int) -> bool:
        """Returns whether the frames after a keyframe at *now_ns* are left out."""
        if self._limit is None or self._cpu_ns <= _CHEAP_CORES * self._video_ns:
            return False

        turn_share = self._limit.cores * self._video_ns / self._cpu_ns
        position_in_round = (now_ns / _ROUND_NS + self._limit.phase) % 1
        return position_in_round >= turn_share

    def admits(self, now_ns: int, *, is_key: bool) -> bool:
        """Returns whether the next frame may be decoded."""
        if not is_key:
            return not self._is_resting

        self._is_resting = self.must_rest(now_ns)
        if self._is_resting and now_ns - self._last_keyframe_ns < _RESTING_INTERVAL_NS:
            return False
        self._last_keyframe_ns = now_ns
        return True
