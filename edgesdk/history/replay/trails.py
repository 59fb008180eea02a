"""Reads the tracks that a counter gets from the history. Spans are in UTC microseconds."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import numpy as np

from edgesdk.graph.counting.paths import TrailFrame
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.history.counts.logs import TimeSpan
from edgesdk.history.events.result_columns import ResultLine
from edgesdk.history.replay.configured import PresentSettings
from edgesdk.history.replay.recount import StoredCounting
from edgesdk.history.store.archive import Archive
from edgesdk.history.video.overlay import results_between
from edgesdk.support.time_units import MICROSECOND
from edgesdk.values import Detections


class StoredTrail:
    """Reads the tracks of the counter *output* of *app* on *camera*. Methods raise HistoryError.

    Attributes:
        counter: That counter in *plan*.
    """

    def __init__(
        self,
        archive: Archive,
        plan: ExecutionPlan,
        camera: str,
        app: str,
        output: str,
        present: PresentSettings | None = None,
    ) -> None:
        self.counter = plan.operators[plan.outputs[app, camera][output]]
        self._folder = archive.root / camera
        self._app = app
        self._output = output
        self._counting = StoredCounting(plan, app, [output], archive, camera, present)

    def replayed(self, spans: Iterable[TimeSpan]) -> Iterator[TrailFrame]:
        """Tracks the stored detections as a recount does. Tracks continue from the last call."""
        for span in spans:
            yield from self._counting.trail(span, self._output)

    def from_results(self, spans: Iterable[TimeSpan]) -> Iterator[TrailFrame]:
        """Yields the tracks in the stored results, for a time without stored detections. They lack
        their first boxes and their hidden parts, so a counter may decide otherwise."""
        for start_us, end_us in spans:
            previous: FrameInfo | None = None
            results = results_between(self._folder, start_us * MICROSECOND, end_us * MICROSECOND)
            for result in results.get(self._app, ()):
                if not result.outputs:
                    continue
                utc_ns = result.captured.utc_ns
                size = result.width, result.height
                info = FrameInfo(result.sequence, result.incarnation, utc_ns, utc_ns, *size)
                is_restart = previous is None or info.sequence < previous.sequence
                yield TrailFrame(info, _tracks_of(result), is_restart=is_restart)
                previous = info


def _tracks_of(result: ResultLine) -> Detections:
    """Returns the output with the most tracks."""
    outputs = [
        [item for item in output.items or () if item.box and item.track_id]
        for _, output in result.decoded_outputs()
    ]
    items = max(outputs, key=len, default=[])
    detections = Detections(
        np.array([item.box for item in items], np.float32).reshape(-1, 4),
        np.array([item.score for item in items], np.float32),
        np.zeros(len(items), np.int32),
        tuple(item.label for item in items),
    )
    return detections.with_track_ids(np.array([item.track_id for item in items], np.int64))
