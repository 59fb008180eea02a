"""Runs the lines of one stream together, because a crossing depends on those of other lines."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from edgesdk.graph.counting.journeys import SPEED_PERIOD_NS, Origins, RecentFrames
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.line_count import Crossing
from edgesdk.graph.operators.objects.ground import GroundRows, fit_ground
from edgesdk.graph.operators.speed import Speed
from edgesdk.graph.operators.track_context import TrackContext

CrossingsByApp = dict[str, list[dict[str, Any]]]
"""The field ``crossings`` of a line for each application, which has its own names for origins."""


class LineFrame(NamedTuple):
    """Holds a line's *crossings* in one frame, and its name in each application; None for none."""

    crossings: Sequence[Crossing]
    names: Mapping[str, str | None]
    ground: GroundRows | None


class CrossingValues:
    """Gives the crossings of one stream's lines their origins and speeds. For one thread."""

    def __init__(self) -> None:
        self._origins: dict[str, Origins] = {}  # by application
        self._recent = RecentFrames()
        self._last_info: FrameInfo | None = None

    def step(
        self, lines: Sequence[LineFrame], info: FrameInfo, context: TrackContext
    ) -> list[CrossingsByApp]:
        """Returns the crossings of each of *lines*, which have had the same tracks of a frame."""
        if info != self._last_info and any(line.ground for line in lines):
            self._recent.add(info, context)
            self._last_info = info

        results: list[CrossingsByApp] = []
        by_app: dict[str, list[tuple[float, str | None, dict[str, Any]]]] = {}
        for line in lines:
            records = [self._record(crossing, line.ground) for crossing in line.crossings]
            results.append({app: [dict(record) for record in records] for app in line.names})
            for app, name in line.names.items():
                of_app = by_app.setdefault(app, [])
                for crossing, record in zip(line.crossings, results[-1][app], strict=True):
                    of_app.append((crossing.behind, name, record))

        for app, of_app in by_app.items():
            if not of_app and app not in self._origins:
                continue
            of_app.sort(key=lambda item: -item[0])
            path = [(record["track_id"], name) for _, name, record in of_app]
            memory = self._origins.setdefault(app, Origins())
            origins = memory.step(path, context.estimates, info.capture_mono_ns)
            for (*_, record), origin in zip(of_app, origins, strict=True):
                record["origin"] = origin
        return results

    def _record(self, crossing: Crossing, ground: GroundRows | None) -> dict[str, Any]:
        record = crossing.record()
        if ground:
            fit = fit_ground(ground)
            meter = Speed(scale=fit.mapping, over_ns=SPEED_PERIOD_NS, name="")
            record["speed"] = None if fit.fault else self._recent.speed_of(crossing.track, meter)
        return record
