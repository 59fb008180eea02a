"""Holds a camera's latest tracks while its editor is open, and tries shapes on them."""

from __future__ import annotations

import threading
import time
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from edgesdk.graph.counting.paths import TrackPath, TrailFrame, counted_paths, follows
from edgesdk.graph.counting.placement import line_advice
from edgesdk.graph.operators import USUAL_CONFIRM
from edgesdk.graph.operators.count import ZoneCount
from edgesdk.graph.operators.line_count import USUAL_MARGIN, LineCount
from edgesdk.history.counts.logs import HOUR_US, SECOND_US, TimeSpan
from edgesdk.history.events.index import EventIndex
from edgesdk.history.events.listing import LATEST_US, EventQuery
from edgesdk.history.replay.configured import present_settings
from edgesdk.history.replay.trails import StoredTrail
from edgesdk.history.store.archive import Archive
from edgesdk.node.paths.messages import PathPreview, PathQuery, ShownPath
from edgesdk.support.spans import spans_without, united_spans
from edgesdk.support.time_units import MICROSECOND, MILLISECOND

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.graph.plan import ExecutionPlan

_MAX_TRACKS = 500
# These limit the memory, and the time of a preview.
_MAX_FRAMES = 9000
_MAX_SIGHTINGS = 30_000
_MAX_READ_US = 1800 * SECOND_US
_MAX_HOURS = 12
_MAX_TRACK_US = 120 * SECOND_US  # of a parked car, only the arrival is read
_MARGIN_US = 3 * SECOND_US
_DECIMALS = 3
_FRAMES_PER_TURN = 8


class LatestTracks:
    """Holds the tracks of the counter *output* of *app* on *camera*. Thread-safe.

    A recorded camera's are tracked again from its detections, so that a preview equals a recount.
    Others have their stored tracks, if any, and then the frames that :meth:`add_live` gets.
    """

    def __init__(
        self, config: Config, plan: ExecutionPlan, camera: str, app: str, output: str
    ) -> None:
        self.app = app
        self.output = output
        self._config = config
        self._plan = plan
        self._camera = camera
        self._lock = threading.Lock()
        self._source: Literal["recordings", "results", "live"] | None = None
        self._replay: StoredTrail | None = None
        self._read_until_us = time.time_ns() // MICROSECOND
        self._live: deque[TrailFrame] = deque(maxlen=_MAX_FRAMES)
        self._trail: list[TrailFrame] = []

    def add_live(self, frame: TrailFrame) -> None:
        """Takes the next analysed frame. Never waits."""
        if self._replay is None:
            self._live.append(frame)

    def preview(self, query: PathQuery) -> PathPreview:
        """Answers *query*. The first call reads the history. Raises HistoryError."""
        with self._lock:
            if self._source is None:
                self._read_history()
            self._catch_up()
            paths = counted_paths(_yielding(self._trail), _counter_for(query))

        reply = PathPreview(source=self._source or "live", objects=len(paths))
        reply.since_ms = min((path.times_ns[0] // MILLISECOND for path in paths), default=None)
        reply.counts = Counter(count.direction for path in paths for count in path.counts)
        if query.line:
            reply.advice = line_advice(paths, query.line)
        if query.with_paths:
            reply.paths = [_shown(path) for path in paths]
        return reply

    def _read_history(self) -> None:
        history = self._config.history
        if history is None:
            self._source = "live"
            return

        archive = Archive(Path(history.path))
        present = present_settings(self._config, archive)
        stored = StoredTrail(archive, self._plan, self._camera, self.app, self.output, present)
        spans = self._latest_spans(archive)
        if replayed := list(_yielding(stored.replayed(spans))):
            self._trail, self._source, self._replay = replayed, "recordings", stored
            self._read_until_us = replayed[-1].info.capture_utc_ns // MICROSECOND + 1
            self._live.clear()
        else:
            spans = spans_without(spans, [(self._read_until_us, LATEST_US)])  # these come live
            self._trail = list(_yielding(stored.from_results(spans)))
            self._source = "results" if self._trail else "live"

    def _latest_spans(self, archive: Archive) -> list[TimeSpan]:
        """Returns the times of the latest stored tracks."""
        query = EventQuery(kind="track", limit=_MAX_TRACKS)
        events = EventIndex(archive).search(query, [self._camera], "").events
        spans: list[TimeSpan] = []
        for event in events:
            end_us = min(event.end_us, event.start_us + _MAX_TRACK_US) + _MARGIN_US
            spans = united_spans([*spans, (event.start_us - _MARGIN_US, end_us)])
            hours = {start // HOUR_US for start, _ in spans}
            if sum(end - start for start, end in spans) > _MAX_READ_US or len(hours) > _MAX_HOURS:
                break
        return spans

    def _catch_up(self) -> None:
        """Adds the frames since the last call, and drops the oldest beyond the limits."""
        if self._replay is None:
            added = [self._live.popleft() for _ in range(len(self._live))]
            if added and self._trail and not follows(added[0].info, self._trail[-1].info):
                added[0] = added[0]._replace(is_restart=True)  # stored ids may be an earlier run's
        else:
            now_us = time.time_ns() // MICROSECOND
            span = max(self._read_until_us, now_us - _MAX_TRACK_US), now_us
            if added := list(_yielding(self._replay.replayed([span]))):
                self._read_until_us = added[-1].info.capture_utc_ns // MICROSECOND + 1

        trail = [*self._trail, *added][-_MAX_FRAMES:]
        excess = sum(len(frame.tracks) for frame in trail) - _MAX_SIGHTINGS
        first = 0
        while excess > 0:
            excess -= len(trail[first].tracks)
            first += 1
        self._trail = trail[first:]


def _counter_for(query: PathQuery) -> Any:
    """Returns what creates the counter that ``watch`` would have for the shape in *query*."""
    if query.line:
        return partial(
            LineCount, line=query.line, margin=USUAL_MARGIN, anchor="bottom", confirm=USUAL_CONFIRM
        )
    if query.zone:
        return partial(ZoneCount, polygon=query.zone, anchor="bottom", confirm=USUAL_CONFIRM)
    return None


def _yielding(frames: Iterable[TrailFrame]) -> Iterator[TrailFrame]:
    """Releases the GIL now and then, which the cameras' pipelines would otherwise wait for."""
    for number, frame in enumerate(frames):
        if number % _FRAMES_PER_TURN == 0:
            time.sleep(0)
        yield frame


def _shown(path: TrackPath) -> ShownPath:
    points = [(round(x, _DECIMALS), round(y, _DECIMALS)) for x, y in path.points()]
    return ShownPath(points, bool(path.counts), path.has_start, path.has_end)
