"""Reads from the history the tracked objects that a line or a zone was given, frame by frame.

That sequence of frames is a *trail*. The editor draws it as paths, and tries a moved line on it. An
audit uses it to explain why a crossing was missed.

A span is a start and an end in UTC microseconds. A list of spans must be in order.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import groupby

import numpy as np

from edgesdk.graph.counting.paths import TrailFrame
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.history.counts.logs import HOUR_US, TimeSpan
from edgesdk.history.events.result_columns import ResultLine, StoredOutput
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

    def of_span(self, span: TimeSpan) -> list[TrailFrame]:
        """Returns the :meth:`replayed` frames of *span*, or else those :meth:`from_results`."""
        return list(self.replayed([span])) or list(self.from_results([span]))

    def replayed(self, spans: Iterable[TimeSpan]) -> Iterator[TrailFrame]:
        """Tracks the stored detections as a recount does. Tracks continue from the last call."""
        for span in spans:
            yield from self._counting.trail(span, self._output)

    def from_results(self, spans: Iterable[TimeSpan]) -> Iterator[TrailFrame]:
        """Yields the tracks in the stored results, for a time without stored detections. They lack
        their first boxes and their hidden parts, so a counter may decide otherwise."""
        # Each reading of a packed hour scans its file, so the spans of an hour are read together.
        for _, grouped in groupby(spans, key=lambda span: span[0] // HOUR_US):
            of_hour = [(start * MICROSECOND, end * MICROSECOND) for start, end in grouped]
            by_app = results_between(self._folder, of_hour[0][0], of_hour[-1][1])
            results = by_app.get(self._app, [])
            times_ns = [result.captured.utc_ns for result in results]
            for span in of_hour:
                first, end = (bisect_left(times_ns, time_ns) for time_ns in span)
                yield from _frames_of(results[first:end])


def _frames_of(results: Iterable[ResultLine]) -> Iterator[TrailFrame]:
    last_sequence = math.inf
    counted_ids: set[int] = set()
    for result in results:
        outputs = [output for _, output in result.decoded_outputs()]
        if not outputs:
            continue
        # A ring's frame numbers go on over a restart of the node, but the track ids begin again.
        new_ids = next((output.new for output in outputs if output.new is not None), [])
        is_restart = result.sequence < last_sequence or not counted_ids.isdisjoint(new_ids)
        if is_restart:
            counted_ids.clear()
        counted_ids.update(new_ids)
        last_sequence = result.sequence

        utc_ns = result.captured.utc_ns
        size = result.width, result.height
        info = FrameInfo(result.sequence, result.incarnation, utc_ns, utc_ns, *size)
        yield TrailFrame(info, _tracks_of(outputs), is_restart=is_restart)


def _tracks_of(outputs: Iterable[StoredOutput]) -> Detections:
    """Returns the one of *outputs* with the most tracks."""
    tracked = [
        [item for item in output.items or () if item.box and item.track_id] for output in outputs
    ]
    items = max(tracked, key=len)
    detections = Detections(
        np.array([item.box for item in items], np.float32).reshape(-1, 4),
        np.array([item.score for item in items], np.float32),
        np.zeros(len(items), np.int32),
        tuple(item.label for item in items),
    )
    return detections.with_track_ids(np.array([item.track_id for item in items], np.int64))
