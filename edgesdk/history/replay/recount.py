"""Runs a camera's present lines and zones over its stored model outputs, an hour at a time.

It needs no model, and stores only detections that a new update corrects. Spans are in UTC
microseconds.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.recording.files import hour_folder
from edgesdk.graph.counting.paths import TrailFrame
from edgesdk.graph.node import ANALYSED_BY_CAMERA
from edgesdk.graph.operators.rotation import rotated_context, rotated_detections, rotated_frame
from edgesdk.graph.operators.track_context import NO_CONTEXT
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.history.counts.logs import (
    HOUR_US,
    CounterLog,
    TimeSpan,
    counter_logs,
    joined_spans,
    spans_of,
    within,
)
from edgesdk.history.events.cache import read_cache, result_files, updated
from edgesdk.history.events.result_columns import ResultLine, StoredTime, columns_of
from edgesdk.history.events.summary import summarise
from edgesdk.history.replay.configured import PresentSettings
from edgesdk.history.replay.evaluation import EvaluatedFrame, Evaluation
from edgesdk.history.replay.stored_camera import StoredCamera
from edgesdk.history.store.archive import Archive
from edgesdk.runtime.pipeline.stages import StageGraph
from edgesdk.runtime.pipeline.stored_values import BY_BOX, keys_of
from edgesdk.support.records import encode
from edgesdk.support.spans import spans_without, united_spans
from edgesdk.support.time_units import MICROSECOND

# A shorter lack of values is a start or an overload, which the stored counts have too, or a crash.
MIN_GAP_US = 30_000_000
_MAX_FRAME_INTERVAL_US = 10_000_000  # as between the frames of a recorded period
_WARM_UP_US = 60_000_000
_UNRECORDED_US = 2_000_000  # a crash also loses the last frames of the video

_Flags = NDArray[np.bool_]


def hours_in(spans: Iterable[TimeSpan]) -> Iterator[TimeSpan]:
    """Yields the part of *spans* in each hour of UTC."""
    for start_us, end_us in united_spans(spans):
        for hour_us in range(start_us - start_us % HOUR_US, end_us, HOUR_US):
            yield max(start_us, hour_us), min(end_us, hour_us + HOUR_US)


def recorded_in(archive: Archive, folder: str, hour: TimeSpan) -> list[TimeSpan]:
    """Returns the parts of an *hour* of which a camera's *folder* has video or lists."""
    period_ns = hour[0] * MICROSECOND, hour[1] * MICROSECOND
    periods = archive.recorded(folder, *period_ns)
    spans = [(first_ns // MICROSECOND, last_ns // MICROSECOND) for first_ns, last_ns in periods]
    listed_us = archive.listed_rows(folder, *period_ns)["utc_ns"] // MICROSECOND
    if not len(listed_us):
        return spans
    return united_spans([*spans, *spans_of(listed_us, _MAX_FRAME_INTERVAL_US)])


def warm_up_start(archive: Archive, folder: str, start_us: int) -> int:
    """Returns where to begin tracking, so that an object that stands in a zone at *start_us* does
    not enter it then. After an outage, that is before the outage, as for the node itself."""
    for hour in reversed(list(archive.hours(folder))):
        begins_us = hour.begins_ns // MICROSECOND
        if begins_us >= start_us:
            continue
        if recorded := recorded_in(
            archive, folder, (begins_us, min(start_us, begins_us + HOUR_US))
        ):
            return recorded[-1][1] - _WARM_UP_US
    return start_us - _WARM_UP_US


def logs_of(
    results: Iterable[ResultLine], hour: TimeSpan, recorded: Sequence[TimeSpan]
) -> dict[str, CounterLog]:
    """Returns the log of each line and zone in an application's *results*, for an *hour* of which
    the spans *recorded* have video."""
    columns = columns_of(results)
    # A firmware's small frames are counted also before their video begins.
    replayed = spans_of(columns.utc_us, _MAX_FRAME_INTERVAL_US)
    unrecorded = spans_without([hour], [*recorded, *replayed])
    logs = {}
    for output, log in counter_logs(columns, summarise(columns)).items():
        analysed = spans_without(log.analysed, unrecorded)
        logs[output] = within(msgspec.structs.replace(log, analysed=analysed), hour)
    return logs


class StoredCounting:
    """Computes the *outputs* of *app*, which are lines and zones, for the *folder* of a camera.

    Methods raise HistoryError, and the errors of custom operators.

    Attributes:
        stored: The camera's history, with its *present* settings.
    """

    def __init__(
        self,
        plan: ExecutionPlan,
        app: str,
        outputs: Iterable[str],
        archive: Archive,
        folder: str,
        present: PresentSettings | None = None,
    ) -> None:
        self._app = app
        self._archive = archive
        self._folder = folder
        self._graph = StageGraph(plan, folder)
        self._counters = {output: plan.outputs[app, folder][output] for output in outputs}
        self._needed = self._graph.needed_by(self._counters.values())
        self._stages = [self._graph.stages[index] for index in sorted(self._needed)]

        self.stored = StoredCamera(archive.root / folder)
        if present is not None:
            self.stored.follow(self._graph, present.sources.get(folder), present.heads)
        self._evaluation = Evaluation(self._graph, self.stored, self._needed, app)

    @property
    def needs_pipeline(self) -> bool:
        """Returns whether a counter depends on more than a frame's stored detections."""
        for stage in self._stages:
            reads_pixels = stage.own and stage.takes_frames
            has_close = stage.planned.custom is not None and stage.planned.custom.declares_close
            if (
                reads_pixels
                or has_close
                or stage.crops
                or stage.on_backbone
                or stage.planned.is_private
            ):
                return True
        return False

    def gaps(self, hours: Iterable[TimeSpan], min_gap_us: int = MIN_GAP_US) -> list[TimeSpan]:
        """Returns the recorded parts of *hours* for which a gate or a model has yet to run."""
        needed: dict[int, list[TimeSpan]] = {}  # by stage
        computed: dict[int, list[TimeSpan]] = {}
        for hour in hours:
            rows = self._rows(hour)
            times_us = rows["utc_ns"] // MICROSECOND
            for index, (is_reached, is_stored) in self._coverage(rows).items():
                for spans, flags in ((needed, is_reached), (computed, is_stored)):
                    spans[index] = joined_spans(spans.get(index, []), spans_of(times_us[flags]))

        gaps = []
        for index, needed_spans in needed.items():
            for start_us, end_us in spans_without(needed_spans, computed[index]):
                if end_us - start_us > min_gap_us or (start_us, end_us) in needed_spans:
                    gaps.append((start_us, end_us + 1))
        return united_spans(gaps)

    def crash_gaps(self, hour: TimeSpan, settled_us: int) -> list[TimeSpan]:
        """Returns the parts of *hour* that were counted live, but whose values a crash has lost.

        Results are written at once, and values later. A running node has written those up to
        *settled_us*.
        """
        rows = self._rows(hour)
        times_us = rows["utc_ns"] // MICROSECOND
        is_stored = self._was_sampled(rows)
        settled_us = max(settled_us, int(times_us[is_stored].max(initial=0)))
        last_us = min(settled_us, hour[1] - 1)
        live_ends_us = {end_us for _, end_us in self._analysed_live(hour) if end_us <= last_us}

        gaps = []
        for incarnation in np.unique(rows["incarnation"]):
            is_own = rows["incarnation"] == incarnation
            stored_until_us = times_us[is_own & is_stored].max(initial=0)
            unstored_us = times_us[is_own & (times_us > stored_until_us)]
            if not len(unstored_us):
                continue

            start_us = int(unstored_us.min())
            limit_us = min(int(unstored_us.max()) + _UNRECORDED_US, start_us + MIN_GAP_US)
            ends_us = [end_us for end_us in live_ends_us if start_us <= end_us <= limit_us]
            if ends_us:
                gaps.append((start_us, min(ends_us) + 1))
        return gaps

    def _analysed_live(self, hour: TimeSpan) -> Iterator[TimeSpan]:
        folder = hour_folder(self._archive.root / self._folder, hour[0] * MICROSECOND)
        for files in result_files(str(folder)):
            if files.app == self._app:
                for log in updated(files, read_cache(files)).logs.values():
                    yield from log.analysed

    def apply_update(self, span: TimeSpan) -> None:
        """Corrects the detections in *span* that only lack the removal of false objects."""
        with closing(self.stored.values) as values:
            values.remove_false_objects(self._rows(span))

    def outdated(self, span: TimeSpan) -> list[TimeSpan]:
        """Returns the parts of *span* whose detections are only those of another update."""
        with closing(self.stored.values) as values:
            rows = self._rows(span)
            times_us = rows["utc_ns"][values.outdated(rows)] // MICROSECOND
        return [(start_us, end_us + 1) for start_us, end_us in spans_of(times_us)]

    def results(self, span: TimeSpan) -> Iterator[ResultLine]:
        """Yields the counters' results in *span*. Tracks continue from the previous call."""
        return map(self._result, self._frames(span))

    def trail(self, span: TimeSpan, output: str) -> Iterator[TrailFrame]:
        """Yields the tracks that the counter *output* gets in *span*, as :meth:`results` does."""
        counter = self._graph.stages[self._counters[output]]
        tracker = self._graph.stages.get(counter.tracker, counter)
        previous_step = tracker.step
        for frame in self._frames(span):
            if counter.index not in frame.values:
                continue
            info = frame.info
            tracks = frame.values[counter.inputs[0]]
            context = frame.contexts.get(counter.tracker, NO_CONTEXT)
            if degrees := self.stored.rotation(self._folder, info):
                tracks = rotated_detections(tracks, info, degrees)
                context = rotated_context(context, info, degrees)
                info = rotated_frame(info, degrees)
            yield TrailFrame(info, tracks, context, tracker.step is not previous_step)
            previous_step = tracker.step

    def _frames(self, span: TimeSpan) -> Iterator[EvaluatedFrame]:
        rows = self._rows(span)
        # The samplers must choose among the frames that reached them live.
        rows = rows[self._was_sampled(rows)]
        self.stored.add_rows(rows)
        with closing(self.stored):
            yield from self._evaluation.frames(rows)

    def _was_sampled(self, rows: NDArray[np.void]) -> _Flags:
        was_sampled = np.zeros(len(rows), np.bool_)
        for is_reached, is_stored in self._coverage(rows).values():
            was_sampled |= is_reached & is_stored
        return was_sampled

    def _result(self, frame: EvaluatedFrame) -> ResultLine:
        outputs = {}
        for output, index in self._counters.items():
            if measurement := frame.values.get(index):
                outputs[output] = msgspec.Raw(encode(measurement.to_json()))

        info = frame.info
        facts = info.incarnation, info.sequence, info.width, info.height
        return ResultLine(
            StoredTime(info.capture_utc_ns),
            *facts,
            outputs=outputs,
            counts_unreliable=frame.view_moves,
        )

    def _rows(self, span: TimeSpan) -> NDArray[np.void]:
        return self._archive.frame_rows(self._folder, span[0] * MICROSECOND, span[1] * MICROSECOND)

    def _coverage(self, rows: NDArray[np.void]) -> dict[int, tuple[_Flags, _Flags]]:
        """Returns, by the index of each gate and model, which *rows* have passed the gates before
        it, and for which its result is stored."""
        coverage = {}
        has_passed: dict[int, _Flags] = {}
        with closing(self.stored.values) as stored:
            detector = self._graph.camera_detector
            for stage in self._stages:
                planned = stage.planned
                is_reached = np.ones(len(rows), np.bool_)
                # No later run can supply a list that the camera did not send.
                if detector and (stage is detector or planned.kind == ANALYSED_BY_CAMERA):
                    is_reached = stored.has_result(rows, detector.planned.id)
                for selector in planned.selectors:
                    is_reached &= has_passed[selector]

                has_passed[stage.index] = is_reached
                if planned.kind == "gate":
                    has_passed[stage.index] = stored.has_passed(rows, planned.id)
                if planned.kind == "gate" or planned.role == "inference":
                    keys = (planned.id, planned.id + BY_BOX) if stage.crops else keys_of(planned)
                    by_key = [stored.has_result(rows, key) for key in keys]
                    coverage[stage.index] = is_reached, np.any(by_key, axis=0)
        return coverage
