"""Adds to the crossings of a tracker's lines what belongs to their tracks: origin and speed."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, NamedTuple

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.state import TrackMemory
from edgesdk.graph.operators.track_context import ObjectEstimate, TrackContext
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.graph.operators.speed import Speed

SPEED_PERIOD_NS = SECOND
"""A crossing has the mean speed of this time before it."""

_KEPT_NS = 4 * SECOND  # a slow camera, or a hidden object, needs a sighting from further back
_MAX_KEPT_FRAMES = 256


class Origins:
    """Remembers the last two different lines that each track has crossed."""

    def __init__(self) -> None:
        self._memory: TrackMemory[deque[str]] = TrackMemory(lambda: deque(maxlen=2))

    def step(
        self, crossings: Sequence[tuple[int, str | None]], present_ids: Collection[int], now_ns: int
    ) -> list[str | None]:
        """Returns the origin of each of a frame's *crossings*, which are a track and the name of a
        line, in the order of the paths. A line without a name is no origin."""
        ids = {track for track in present_ids if track in self._memory}
        self._memory.observe(ids.union(track for track, _ in crossings), now_ns)

        origins = []
        for track, line in crossings:
            crossed = self._memory[track]
            origins.append(next((other for other in reversed(crossed) if other != line), None))
            if line is not None and (not crossed or crossed[-1] != line):
                crossed.append(line)
        return origins


class _Frame(NamedTuple):
    info: FrameInfo
    context: TrackContext


class RecentFrames:
    """Keeps the last seconds of a tracker's contexts, so that only a crossing costs a speed."""

    def __init__(self) -> None:
        self._frames: deque[_Frame] = deque(maxlen=_MAX_KEPT_FRAMES)

    def add(self, info: FrameInfo, context: TrackContext) -> None:
        frames = self._frames
        if frames:
            last = frames[-1].info
            is_same_stream = (last.incarnation, last.width) == (info.incarnation, info.width)
            if not is_same_stream or info.capture_mono_ns < last.capture_mono_ns:
                frames.clear()
        if context.view_moves:  # the ground no longer lies where it was marked
            frames.clear()
            return

        frames.append(_Frame(info, context))
        while info.capture_mono_ns - frames[0].info.capture_mono_ns > _KEPT_NS:
            frames.popleft()

    def speed_of(self, track: int, meter: Speed) -> float | None:
        """Returns the speed of *track* in metres per second; None if it cannot be measured."""
        sightings: list[tuple[ObjectEstimate, int]] = []
        for info, context in self._frames:
            estimate = context.estimates.get(track)
            if estimate is None:
                continue
            if arrival := context.arrivals.get(track):
                first = estimate._replace(box=arrival.first_box, uncovered=0.0)
                if arrival.first_ns < info.capture_mono_ns:
                    sightings.append((first, arrival.first_ns))
            sightings.append((estimate, info.capture_mono_ns))
        return meter.speed_along(sightings, self._frames[-1].info) if sightings else None
