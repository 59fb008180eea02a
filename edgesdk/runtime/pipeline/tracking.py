"""Runs a camera's built-in operators, and gives each counter the context of its tracker.

Live frames and recorded ones take this same path. What a live run knows beyond the detections is
stored like a gate's decisions, under the keys below, so that a recount sees the same.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from edgesdk.graph.counting.attributes import CountedAttributes
from edgesdk.graph.counting.crossings import CrossingsByApp, CrossingValues, LineFrame
from edgesdk.graph.counting.lost_frames import Arrivals, LostFrames
from edgesdk.graph.counting.untimed import without_speeds, without_stays
from edgesdk.graph.events import ATTRIBUTES
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.graph.operators.count import TrackCount, ZoneCount
from edgesdk.graph.operators.identify import SKIPPED
from edgesdk.graph.operators.line_count import LineCount
from edgesdk.graph.operators.objects.crowd import Crowd
from edgesdk.graph.operators.objects.own_motion import SPEED_LEVELS, OwnMotion, speed_level
from edgesdk.graph.operators.reporting.event_count import EventCount
from edgesdk.graph.operators.reporting.settle import CropSample
from edgesdk.graph.operators.rotation import rotated_context, rotated_detections, rotated_frame
from edgesdk.graph.operators.speed import Speed
from edgesdk.graph.operators.track_context import NO_CONTEXT, TrackContext
from edgesdk.graph.operators.view_motion import ViewMotion
from edgesdk.runtime.pipeline.services import FrameHistory, Start, replay_of
from edgesdk.values import Detections, Measurement

if TYPE_CHECKING:
    from edgesdk.graph.plan import PlannedOperator, PlannedRung
    from edgesdk.runtime.pipeline.stages import ActiveStages, Stage, StageGraph

log = logging.getLogger(__name__)

VIEW_MOVES_KEY = "view moves"
"""Stored for each frame whose view moves. The value is whether that is a pan."""
VIEW_SPEED_KEY = "view speed"
"""Begins the key that is stored for such a frame if its speed is known. The level follows."""
SWEEPING_KEY = "searching"
"""Stored for each frame after which a detector's sweep has tiles left. Histories have this text."""
RESTART_KEY = "tracks begin anew"
"""Stored for each incarnation. It is false if only the source has reconnected."""
NO_TOTALS_KEY = "no totals"
"""Stored with a restart after which the counters know nothing of the objects before it."""
MODEL_RANK_KEY = "model rank"
"""Begins the key that is stored for each frame which a better model of a list has analysed. The
rank and the detector's id follow."""
LOSS_KEY = "follows loss"
"""Stored for each analysed frame before which frames were lost for seconds."""
CUT_KEY = "follows cut"
"""Stored for each analysed frame before which a jump of a file's timestamps was removed."""
ASSUMED_RATE_KEY = "assumed rate"
"""Stored for each analysed frame whose time comes from an assumed frame rate."""
KEYS_BEYOND_PIXELS = SWEEPING_KEY, MODEL_RANK_KEY, LOSS_KEY, CUT_KEY, ASSUMED_RATE_KEY
"""Begin the keys that a replay cannot derive from the video."""

CounterWithTotals = TrackCount | ZoneCount | LineCount | EventCount

# The operators, besides counters, whose parameters are positions or sizes in the frame.
_POSITIONAL_KINDS = ("filter", "speed", "on_ground")
_FULL_TURN = 360


class TrackedFrame(Protocol):
    """Describes a frame. *regions* is by detector. *contexts* is filled in by tracker,
    *crowds* by the first counter of a group, and *crossings* by line."""

    @property
    def info(self) -> FrameInfo: ...
    @property
    def regions(self) -> Mapping[int, Detections]: ...
    @property
    def contexts(self) -> dict[int, TrackContext]: ...
    @property
    def crowds(self) -> dict[int, Crowd | None]: ...
    @property
    def crossings(self) -> dict[int, CrossingsByApp]: ...
    @property
    def has_tiles_left(self) -> bool: ...
    def rung_at(self, index: int) -> PlannedRung | None: ...


class Tracking:
    """Runs the built-in stages of *graph*, each on its frames in capture order. For one thread.

    If *history* is a replay, trackers and counters begin anew wherever they did live.
    *has_totals* is whether live counters continue from stored totals. The value of a line that
    applications share has the origins of *app*, or else of the first.

    Attributes:
        has_assumed_rate: Whether the times of live frames come from an assumed frame rate.
        arrivals: Must be told of lost frames.
    """

    def __init__(
        self,
        graph: StageGraph,
        history: FrameHistory | None,
        *,
        has_totals: bool = False,
        app: str = "",
    ) -> None:
        self._graph = graph
        self._history = history
        self._replay = replay_of(history)
        self._has_totals = has_totals
        self._has_trackers = bool(trackers_in(graph))
        self._incarnation: int | None = None
        self.has_assumed_rate = False
        self.arrivals = Arrivals()
        self._has_withheld_values = False
        self._lost_frames = {stage.index: LostFrames() for stage, _ in trackers_in(graph)}

        # By stage index, in a replay.
        self._last_frames: dict[int, FrameInfo] = {}
        self._occupants: dict[int, int] = {}

        self._groups = _counter_groups(graph)
        self._latest_crowds: dict[int, Crowd | None] = {}  # by the first counter of a group
        self._app = app
        self._crossing_values: dict[int, CrossingValues] = defaultdict(CrossingValues)  # by group
        self._line_names = _line_names(graph)
        self._attributes: dict[int, CountedAttributes] = defaultdict(CountedAttributes)
        self._lists_live_ids = any(one.planned.kind == "alive" for one in graph.stages.values())

        self._view_motions: dict[int, ViewMotion] = {}
        """Detects a moving view, by the index of each counter's tracker of a fixed camera."""
        self._own_motions: dict[int, OwnMotion] = {}
        for stage in graph.stages.values():
            tracker = graph.stages[stage.tracker].step if stage.tracker in graph.stages else None
            if stage.is_counter and isinstance(tracker, ByteTrack) and not tracker.moving_camera:
                self._view_motions[stage.tracker] = ViewMotion()
                self._own_motions[stage.tracker] = OwnMotion()

    def take_over(self, previous: Tracking) -> None:
        """Inherits from the pipeline that this one replaces. Call it after the stages have."""
        self._incarnation = previous._incarnation
        self.arrivals = previous.arrivals
        for stage, previous_stage in self._graph.common_stages(previous._graph):
            if stage.index in self._lost_frames and previous_stage.index in previous._lost_frames:
                self._lost_frames[stage.index] = previous._lost_frames[previous_stage.index]
            if previous_stage.index in previous._attributes:
                self._attributes[stage.index] = previous._attributes[previous_stage.index]
            if stage.index in self._line_names:
                values = previous._crossing_values[previous._groups[previous_stage.index][0].index]
                self._crossing_values[self._groups[stage.index][0].index] = values
            if stage.index in self._view_motions and previous_stage.index in previous._view_motions:
                self._view_motions[stage.index] = previous._view_motions[previous_stage.index]
                self._own_motions[stage.index] = previous._own_motions[previous_stage.index]

        # Events would join two objects that have the same id before and after a reload.
        for stage, tracker in trackers_in(self._graph):
            for previous_stage, previous_tracker in trackers_in(previous._graph):
                if stage.planned.applications & previous_stage.planned.applications:
                    tracker.continue_ids(previous_tracker)

    def note_cuts(self, cuts: int, info: FrameInfo) -> None:
        """Notes how often a file's timestamps have jumped by seconds, up to the frame *info*."""
        if self.arrivals.follows_cut(cuts):
            for lost_frames in self._lost_frames.values():
                lost_frames.note_cut(info.capture_mono_ns)

    def note_arrival(self, active: ActiveStages, info: FrameInfo) -> None:
        """Notes any frame with its *active* stages, unless it shows nothing of what happens."""
        ends_gap = self.arrivals.ends_gap(info)
        for index, lost_frames in self._lost_frames.items():
            if ends_gap:
                lost_frames.note_gap(info.capture_mono_ns)
            if self._replay is not None:
                continue  # it may not know which frames a gate has held, so losses are stored
            if self._graph.stages[index] in active.stages:
                lost_frames.expect(info.capture_mono_ns)
            elif any(counter.tracker == index for counter in active.gated_counters):
                lost_frames.hold()

    def observe(self, stages: Sequence[Stage], view: FrameView, info: FrameInfo) -> None:
        """Notes a new incarnation and the view's motion, before a frame enters *stages*."""
        if self._has_trackers and self._replay is None and info.incarnation != self._incarnation:
            is_restart = self._incarnation is None
            self._keep(RESTART_KEY, info, is_restart)
            if is_restart and not self._has_totals:
                self._keep(NO_TOTALS_KEY, info, True)
            self._incarnation = info.incarnation

        if not self._view_motions:
            return
        # A recorded frame that was not decoded has the pixels of some earlier frame.
        if self._replay is not None and self._replay.is_blank(self._graph.camera, info):
            return
        for stage in stages:
            if stage.index in self._view_motions:
                self._view_motions[stage.index].observe(view, info)

    def run(self, stage: Stage, inputs: Sequence[Any], frame: TrackedFrame) -> Any:
        """Runs a built-in *stage* on *frame*, and returns its value."""
        if isinstance(stage.step, ByteTrack):
            self._repeat_restart(stage, frame.info)
            tracks = stage.run(inputs, frame.info, self._model_rank(stage.model_list, frame))
            frame.contexts[stage.index] = self._context(stage, tracks, frame)
            return tracks
        if stage.is_counter:
            value = self._count(stage, inputs, frame)
            return self._with_attributes(stage, value, inputs[:1], frame.info)
        if isinstance(stage.step, EventCount):
            value = stage.run(inputs, frame.info)
            return self._with_attributes(stage, value, inputs[1:], frame.info)

        if stage.own and stage.stateful:  # only a recount calls these here
            self._repeat_restart(stage, frame.info)
        if inputs[-1] is SKIPPED:
            sample = self._graph.stages[stage.inputs[1]].step
            if isinstance(sample, CropSample):
                sample.skip(inputs[1], frame.info)

        is_positional = not stage.own and stage.planned.kind in _POSITIONAL_KINDS
        degrees = self._rotation(frame.info) if is_positional else 0
        contexts = [frame.contexts[stage.tracker]] if stage.tracker in frame.contexts else []
        if degrees:
            output = _run_rotated(stage, inputs[0], frame.info, degrees, *contexts)
        else:
            output = stage.run(inputs, frame.info, *contexts)
        if isinstance(stage.step, Speed) and self._is_untimed(frame.info):
            self._warn_of_assumed_rate()
            return stage.step.without_times(output)
        return output

    def _with_attributes(
        self, counter: Stage, value: Measurement, inputs: Sequence[Detections], info: FrameInfo
    ) -> Measurement:
        sources = [
            one for one in inputs if isinstance(one, Detections) and ATTRIBUTES in one.attributes
        ]
        return self._attributes[counter.index].added_to(value, sources, info) if sources else value

    def _is_untimed(self, info: FrameInfo) -> bool:
        return self.has_assumed_rate or (
            self._replay is not None and bool(self._stored(ASSUMED_RATE_KEY, info))
        )

    def _warn_of_assumed_rate(self) -> None:
        if not self._has_withheld_values:
            self._has_withheld_values = True
            log.warning(
                "camera %s: speeds and stays have no value, because the frame rate is only "
                "assumed; pass the true rate as fps=N to edge.run, or add ?fps=N to a video's path",
                self._graph.camera,
            )

    def _model_rank(self, detector: PlannedOperator | None, frame: TrackedFrame) -> int:
        """Returns which model of the list of *detector* has analysed *frame*; 0 for the last."""
        if detector is None:
            return 0

        rung = frame.rung_at(detector.index)
        for number in range(len(detector.better_models)):
            rank = len(detector.better_models) - number
            key = f"{MODEL_RANK_KEY} {rank} {detector.id}"
            if rung is not None and rung.number == number:
                self._keep(key, frame.info, True)
                return rank
            if rung is None and self._stored(key, frame.info):
                return rank
        return 0

    def _count(self, stage: Stage, inputs: Sequence[Any], frame: TrackedFrame) -> Measurement:
        tracks, info = inputs[0], frame.info
        context = frame.contexts.get(stage.tracker, NO_CONTEXT)
        self._repeat_restart(stage, info)
        if stage.has_condition:
            counter: Any = stage.step
            counter.condition.add(inputs[1], info)
        if degrees := self._rotation(info):
            tracks = rotated_detections(tracks, info, degrees)
            context = rotated_context(context, info, degrees)
            info = rotated_frame(info, degrees)

        # A crowd's bystanders are caught up later, without the times that a condition needs.
        is_alone = degrees or stage.has_condition
        crowd = None if is_alone else self._crowd(stage, tracks, context, frame)
        if isinstance(stage.step, LineCount):
            if stage.index not in frame.crossings:
                frame.crossings.update(self._cross(stage, tracks, info, context, crowd))
            by_app = frame.crossings[stage.index]
            return stage.step.count(by_app.get(self._app, by_app[min(by_app)]))

        measurement: Measurement = stage.run([tracks], info, context, crowd)
        self._occupants[stage.index] = measurement.fields.get("now", 0)
        if isinstance(stage.step, TrackCount) or not self._is_untimed(info):
            return measurement
        self._warn_of_assumed_rate()
        return without_stays(measurement)

    def _cross(
        self,
        line: Stage,
        tracks: Detections,
        info: FrameInfo,
        context: TrackContext,
        crowd: Crowd | None,
    ) -> dict[int, CrossingsByApp]:
        """Finds the crossings of all lines in the group of *line*, by their index."""
        found = {}
        for stage in self._groups[line.index]:
            if stage.index in self._line_names:
                self._repeat_restart(stage, info)
                assert isinstance(stage.step, LineCount)
                crossings = stage.step.find(tracks, info, context, crowd)
                ground = stage.planned.params.get("ground")
                found[stage.index] = LineFrame(crossings, self._line_names[stage.index], ground)
        first = self._groups[line.index][0].index
        values = self._crossing_values[first].step(list(found.values()), info, context)
        if any(line.ground for line in found.values()) and self._is_untimed(info):
            self._warn_of_assumed_rate()
            values = [{app: without_speeds(each[app]) for app in each} for each in values]
        return dict(zip(found, values, strict=True))

    def _crowd(
        self, counter: Stage, tracks: Detections, context: TrackContext, frame: TrackedFrame
    ) -> Crowd | None:
        """Returns the crowd that the group of *counter* shares in *frame*, if it needs one."""
        group = self._groups[counter.index]
        first = group[0].index
        if first not in frame.crowds:
            crowd = None
            if Crowd.is_useful(tracks, context, len(group)):
                crowd = Crowd(tracks, frame.info, context, self._latest_crowds.get(first))
            frame.crowds[first] = self._latest_crowds[first] = crowd
        return frame.crowds[first]

    def _rotation(self, info: FrameInfo) -> int:
        return 0 if self._replay is None else self._replay.rotation(self._graph.camera, info)

    def _repeat_restart(self, stage: Stage, info: FrameInfo) -> None:
        """Starts a stateful *stage* anew if the node did so before the recorded frame *info*.

        Track ids and totals go on, because they belong to the whole replay.
        """
        if self._replay is None:
            return
        last_frame = self._last_frames.get(stage.index, info)
        self._last_frames[stage.index] = info
        if last_frame.incarnation == info.incarnation:
            return
        start = self._replay.start_between(self._graph.camera, last_frame, info)
        if start is Start.RECONNECTION:
            return

        previous: Any = stage.step
        stage.step = stage.planned.start()
        if isinstance(stage.step, ByteTrack):
            stage.step.continue_ids(previous)
        if isinstance(stage.step, CounterWithTotals):
            stage.step.totals = previous.totals
        if isinstance(stage.step, TrackCount | ZoneCount) and start is Start.RESTART:
            stage.step.counted_before.expect(self._occupants.get(stage.index, 0))
        if isinstance(stage.step, ZoneCount):
            stage.step.stays.inherit(previous.stays.open_stays)

    def _context(self, stage: Stage, tracks: Detections, frame: TrackedFrame) -> TrackContext:
        """Returns the context of the tracker in *stage*, which has just returned *tracks*."""
        assert isinstance(stage.step, ByteTrack)
        context = stage.step.context
        if self._lists_live_ids:
            context = context._replace(live_ids=stage.step.live_ids())
        if self._is_sweeping(frame):
            context = context._replace(is_searching=True)
        lost_frames, info = self._lost_frames[stage.index], frame.info
        if self._kept_flag(LOSS_KEY, info, lost_frames.follows_gap(info.capture_mono_ns)):
            context = context._replace(follows_loss=True)
        if self._kept_flag(CUT_KEY, info, lost_frames.follows_cut(info.capture_mono_ns)):
            context = context._replace(follows_cut=True)
        if self.has_assumed_rate:
            self._keep(ASSUMED_RATE_KEY, frame.info, True)

        view_motion = self._view_motions.get(stage.index)
        if view_motion is None:
            return context

        info = frame.info
        if view_motion.moves(tracks.boxes, info):
            is_pan: bool | None = view_motion.is_pan
            self._keep(VIEW_MOVES_KEY, info, view_motion.is_pan)
            view_speed = self._keep_view_speed(view_motion.speed, info)
        else:
            is_pan = self._stored(VIEW_MOVES_KEY, info)
            view_speed = 0.0 if is_pan is None else self._stored_view_speed(info)

        if motions := self._own_motions[stage.index].step(tracks, info, view_speed):
            context = context._replace(motions=motions)
        return context if is_pan is None else context._replace(view_moves=True, is_pan=is_pan)

    def _kept_flag(self, key: str, info: FrameInfo, is_set: bool) -> bool:
        """Returns whether a frame's flag *is_set*, or was when it was live. It stores a set one."""
        if self._replay is not None:
            return is_set or bool(self._stored(key, info))
        if is_set:
            self._keep(key, info, True)
        return is_set

    def _keep_view_speed(self, speed: float, info: FrameInfo) -> float:
        """Stores *speed*, and returns it as a recount will read it."""
        level = speed_level(speed)
        if level is None:
            return math.inf
        self._keep(f"{VIEW_SPEED_KEY} {level}", info, True)
        return SPEED_LEVELS[level]

    def _stored_view_speed(self, info: FrameInfo) -> float:
        for level in reversed(range(len(SPEED_LEVELS))):
            if self._stored(f"{VIEW_SPEED_KEY} {level}", info):
                return SPEED_LEVELS[level]
        return math.inf

    def _is_sweeping(self, frame: TrackedFrame) -> bool:
        """Returns whether *frame* is part of a sweep of the whole view."""
        if frame.has_tiles_left:
            self._keep(SWEEPING_KEY, frame.info, True)
            return True
        for index, regions in frame.regions.items():
            planned = self._graph.stages[index].planned
            if "tile" in regions.labels and planned.params.get("regions") != "tiles":
                if planned.implies_regions:  # a recount does not get these regions
                    self._keep(SWEEPING_KEY, frame.info, True)
                return True
        return bool(self._stored(SWEEPING_KEY, frame.info))

    def _keep(self, key: str, info: FrameInfo, value: bool) -> None:
        if self._history is not None:
            self._history.keep_gate(self._graph.camera, key, info, value)

    def _stored(self, key: str, info: FrameInfo) -> bool | None:
        return None if self._history is None else self._history.gate(self._graph.camera, key, info)


def _counter_groups(graph: StageGraph) -> dict[int, list[Stage]]:
    """Returns the counters that get the same tracks of the same frames, by each one's index.
    One with a condition is alone."""
    by_input: dict[object, list[Stage]] = {}
    groups = {}
    for stage in graph.stages.values():
        if stage.is_counter:
            key = stage.index if stage.has_condition else (stage.inputs, stage.planned.selectors)
            groups[stage.index] = by_input.setdefault(key, [])
            groups[stage.index].append(stage)
    return groups


def _line_names(graph: StageGraph) -> dict[int, dict[str, str | None]]:
    """Returns the output name of each line in each of its applications, by the line's index."""
    names: dict[int, dict[str, str | None]] = {}
    for stage in graph.stages.values():
        if isinstance(stage.step, LineCount):
            names[stage.index] = dict.fromkeys(stage.planned.applications)
    for app, output, index in graph.named_stages():
        if index in names:
            names[index][app] = names[index].get(app) or output
    return names


def _run_rotated(
    stage: Stage, detections: Detections, info: FrameInfo, degrees: int, *contexts: TrackContext
) -> Detections:
    """Runs *stage* on rotated *detections*, and returns its own for the unrotated frame *info*."""
    rotated_info = rotated_frame(info, degrees)
    rotated_contexts = [rotated_context(context, info, degrees) for context in contexts]
    output = stage.run(
        [rotated_detections(detections, info, degrees)], rotated_info, *rotated_contexts
    )
    output = rotated_detections(output, rotated_info, _FULL_TURN - degrees)
    return replace(output, boxes=output.boxes.astype(np.float32))


def trackers_in(graph: StageGraph) -> list[tuple[Stage, ByteTrack]]:
    """Returns the built-in trackers of *graph*, each with its stage."""
    stages = graph.stages.values()
    return [(stage, stage.step) for stage in stages if isinstance(stage.step, ByteTrack)]
