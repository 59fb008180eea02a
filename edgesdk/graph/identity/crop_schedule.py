"""Decides in which frames a second model gets the crops of a camera's tracks. Pure.

Frames are rationed by a token bucket: while objects are in view, a camera earns tokens, and saves
some for bursts of arrivals. One token pays for all tracks of one frame, because a model takes them
as a batch, and a camera with a sub-stream decodes its main stream only once for them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from edgesdk.support.time_units import SECOND

_MAX_TOKENS = 5.0  # the frames that a camera saves up for a burst of arrivals
_CROP_LIMIT_NS = 30 * SECOND


class SampledTrack(Protocol):
    """Holds when a track began, and the times of the frames that were chosen for it."""

    @property
    def entered_ns(self) -> int: ...
    @property
    def sample_times_ns(self) -> list[int]: ...


class CropPace(NamedTuple):
    """Sets how soon and how often crops are taken.

    Attributes:
        token_interval_ns: The time in which a token is earned.
        min_gain: A frame is chosen when its tracks' total gain times the saved tokens reaches this.
        first_ns: The age from which a track has a gain.
        spacing_ns: The time after a crop in which its track's gain recovers.
        per_track: The most crops of one track.
    """

    token_interval_ns: int
    min_gain: float
    first_ns: int
    spacing_ns: int
    per_track: int

    def gain(self, track: SampledTrack, now_ns: int) -> float:
        """Returns the value of another crop: 1 for the first, less for each later one, and little
        right after another."""
        if now_ns - track.entered_ns < self.first_ns:
            return 0.0
        times_ns = track.sample_times_ns
        recovery = (now_ns - times_ns[-1]) / self.spacing_ns if times_ns else 1.0
        return min(1.0, recovery) / (1 + len(times_ns)) ** 2


class CropSchedule:
    """Chooses the crops of one camera. Not thread-safe."""

    def __init__(self, pace: CropPace) -> None:
        self._pace = pace
        self._tokens = 1.0
        self._last_frame_ns = 0
        self._max_crops = 0  # per frame, for a while after a skipped one
        self._limit_end_ns = 0

    def choose(self, tracks: Sequence[SampledTrack], now_ns: int) -> list[int]:
        """Returns the indices of the *tracks* to crop in this frame, and notes that in them."""
        pace = self._pace
        earned_tokens = min(1.0, max(0, now_ns - self._last_frame_ns) / pace.token_interval_ns)
        self._last_frame_ns = now_ns
        # An empty view earns only the one token that the next object to enter needs.
        if tracks or self._tokens < 1:
            self._tokens = min(_MAX_TOKENS, self._tokens + earned_tokens)

        candidates = {
            index: track
            for index, track in enumerate(tracks)
            if len(track.sample_times_ns) < pace.per_track
        }
        gain = sum(pace.gain(track, now_ns) for track in candidates.values())
        if self._tokens < 1 or gain * self._tokens < pace.min_gain:
            return []

        self._tokens -= 1
        # As many as the model has time for, since the frame is processed anyway.
        neediest = sorted(candidates, key=lambda index: len(tracks[index].sample_times_ns))
        chosen = sorted(neediest[: self._max_crops] if now_ns < self._limit_end_ns else neediest)
        for index in chosen:
            tracks[index].sample_times_ns.append(now_ns)
        return chosen

    def skip(self, tracks: Sequence[SampledTrack], now_ns: int) -> None:
        """Records that the model had no time for the chosen *tracks*, so they stay due."""
        self._max_crops = max(1, len(tracks) // 2)
        self._limit_end_ns = now_ns + _CROP_LIMIT_NS
        for track in tracks:
            if now_ns in track.sample_times_ns:
                track.sample_times_ns.remove(now_ns)
