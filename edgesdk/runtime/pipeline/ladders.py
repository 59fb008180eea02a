"""Degrades inferences gracefully while frames miss their deadlines, and restores them afterwards.

An inference's *ladder* lists its configurations (*rungs*) from the most accurate to the cheapest. A
cheaper rung uses another model, or only a fraction of the frames. ``edgesdk ladder`` measures them
on each camera's recordings, and stores them in the node's state directory.

A list of models is a ladder too. Its rung is chosen for each frame, which steps down until a model
has capacity for it; see :mod:`edgesdk.graph.model_lists`.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from edgesdk.balance.ladder import PERIOD_NS, LadderPolicy, Pressure, Rung
from edgesdk.config import state_directory
from edgesdk.errors import UsageError
from edgesdk.graph.ladders import Ladder, add_ladders, in_classes_of
from edgesdk.graph.model_lists import in_score_scale_of
from edgesdk.graph.plan import Card, ExecutionPlan, PlannedLadder, PlannedRung
from edgesdk.runtime.models.rescoring import Rescoring
from edgesdk.runtime.node_spec import NodeSpec
from edgesdk.runtime.pipeline.frame_task import FrameTask
from edgesdk.runtime.pipeline.score_heads import check_heads, read_heads
from edgesdk.runtime.pipeline.stages import ActiveStages, Stage, StageGraph
from edgesdk.support.files import write_atomically
from edgesdk.support.stores import check_folder, mark_folder
from edgesdk.values import Detections

if TYPE_CHECKING:
    from edgesdk.runtime.pipeline.camera import CameraFeed
    from edgesdk.runtime.pipeline.camera_pipeline import CameraPipeline

log = logging.getLogger(__name__)

_FORMAT = 1
_OVERLOAD_DROP_REASONS = ("deadline", "queue", "overrun", "thinned")
# Shares of the time from a frame's capture to its deadline.
_FALLBACK_MARGIN = 0.1
_MAX_FALLBACK_SHARE = 0.6


def check_ladders(state: Path) -> None:
    """Raises UsageError if the ladders or score heads in the folder *state* have a newer format."""
    check_folder(state / "ladders", _FORMAT)
    check_heads(state)


def read_ladders(state: Path) -> dict[tuple[str, str], Ladder]:
    """Returns the measured ladders by camera and operator id.

    *state* is the node's state directory. Ladders that were measured before the camera's model was
    adapted are stale and omitted.
    """
    try:
        check_ladders(state)
    except UsageError as error:
        log.error("ladders are not applied: %s", error)
        return {}

    current_ladders = {}
    for file in sorted((state / "ladders").glob("*.json")):
        camera = file.stem
        try:
            ladders = msgspec.json.decode(file.read_bytes(), type=dict[str, Ladder])
        except (OSError, msgspec.DecodeError) as error:
            log.warning("%s cannot be read, measure it again: %s", file, error)
            continue
        for operator, ladder in ladders.items():
            if ladder.rungs and ladder.head == _head_digest(state, camera, ladder):
                current_ladders[camera, operator] = ladder
    return current_ladders


def _head_digest(state: Path, camera: str, ladder: Ladder) -> str:
    """Returns the digest of the score head that the best rung has now; empty without one."""
    return "".join(
        model.head.digest
        for model in read_heads(state, camera).values()
        if model.head and model.name == ladder.rungs[0].model
    )


def measured_ns(state: Path) -> int:
    """Returns when a ladder or a score head was last written; 0 if none was."""
    files = [*state.glob("ladders/*.json"), *state.glob("heads/*.json")]
    return max((file.stat().st_mtime_ns for file in files), default=0)


def write_ladders(state: Path, camera: str, ladders: Mapping[str, Ladder]) -> Path:
    """Adds *ladders*, by operator id, to a camera's stored ones. Returns the file.

    Raises OSError, and UsageError as :func:`check_ladders` does.
    """
    check_ladders(state)
    mark_folder(state / "ladders", _FORMAT)

    camera_ladders = {
        operator: ladder
        for (ladder_camera, operator), ladder in read_ladders(state).items()
        if ladder_camera == camera
    }
    for operator, ladder in ladders.items():
        head_digest = _head_digest(state, camera, ladder)
        camera_ladders[operator] = msgspec.structs.replace(ladder, head=head_digest)

    file = state / "ladders" / f"{camera}.json"
    write_atomically(file, msgspec.json.encode(camera_ladders))
    return file


def with_ladders(
    plan: ExecutionPlan, spec: NodeSpec, resolve: Callable[[str], Card]
) -> ExecutionPlan:
    """Returns *plan* with the ladders that were measured for its live cameras.

    *resolve* returns the card of a model. Missing ladders are logged.
    """
    degradable_streams = {
        (app, camera)
        for app, camera in plan.outputs
        if plan.applications[app].accuracy < 1 and not spec.sources[camera].lossless
    }
    if not degradable_streams:
        return plan

    cameras = {camera for _, camera in degradable_streams}
    all_ladders = read_ladders(state_directory(spec.config.node))
    ladders = {
        (camera, operator): ladder
        for (camera, operator), ladder in all_ladders.items()
        if camera in cameras
    }
    extended_plan = add_ladders(plan, ladders, resolve)

    emulated = spec.config.emulated
    if emulated is not None and len(extended_plan.models) > emulated.residents:
        log.warning(
            "%s has no capacity to load cheaper models: results keep full accuracy and may be late",
            emulated.name,
        )
        return plan

    for app, camera in sorted(degradable_streams):
        _warn_if_unmeasured(extended_plan, app, camera, ladders)
    return extended_plan


def _warn_if_unmeasured(
    plan: ExecutionPlan, app: str, camera: str, ladders: Mapping[tuple[str, str], Ladder]
) -> None:
    for planned in plan.operators:
        is_of_stream = planned.camera == camera and app in planned.applications
        if is_of_stream and ((camera, planned.id) in ladders or planned.better_models):
            return
    log.warning(
        "%s allows degradation on %s, but no ladder has been measured; run: edgesdk "
        "ladder APP --camera %s",
        app,
        camera,
        camera,
    )


def give_up_ns(task: FrameTask, stage: Stage, last_cost_ns: int, deadline_ns: int) -> int:
    """Returns until when *task* can wait for a better model, and still meet *deadline_ns* with the
    last model of *stage*, which takes *last_cost_ns* per image."""
    region_frame = task.inferences[stage.index].region_frame
    image_count = 1 if region_frame is None else region_frame.plan.image_count
    allowed_ns = deadline_ns - task.started_ns
    # The device may have just begun another inference.
    fallback_ns = (image_count + 1) * last_cost_ns + _FALLBACK_MARGIN * allowed_ns
    return deadline_ns - int(min(fallback_ns, _MAX_FALLBACK_SHARE * allowed_ns))


def as_from_last_model(
    better: Stage, last: Stage, rescoring: Rescoring | None, detections: Detections
) -> Detections:
    """Returns one image's *detections* by the *better* model of a list, with the class corrections
    of its *rescoring*, and in the classes and the score scale of the *last* model."""
    better_card = better.planned.model
    last_card = last.planned.model
    assert better_card is not None
    assert last_card is not None
    if rescoring is not None:
        detections = rescoring.correct_classes(detections)
    detections = in_classes_of(detections, last_card.labels)

    if rescoring is not None and rescoring.head.weights:
        return detections  # that head turns the model's own scores into probabilities
    return in_score_scale_of(detections, better_card, last_card)


class RungChoice:
    """Applies the chosen rungs to one camera's inferences. Owned by the dispatcher.

    Attributes:
        chosen: The rung of each inference, by stage index. Others run at full accuracy.
        skipped_frames: The number of frames that its rungs have made each stage skip.
    """

    def __init__(self, graph: StageGraph) -> None:
        self.chosen: dict[int, PlannedRung] = {}
        self.skipped_frames: dict[int, int] = {}
        self._graph = graph
        self._credits: dict[int, float] = {}
        self._last_inferred_ns: dict[int, int] = {}

    def thinned(self, active: ActiveStages, captured_ns: int) -> ActiveStages:
        """Returns *active* without the applications whose inferences skip this frame."""
        if not self.chosen:
            return active
        skipping_apps: set[str] = set()
        for stage in active.stages:
            if self._skips_frame(stage.index, captured_ns):
                skipping_apps |= stage.planned.applications
        if not skipping_apps:
            return active

        all_requested = []
        for requested in active.requested:
            if requested.app in skipping_apps and requested.verdict == "passed":
                requested = replace(requested, verdict="skipped_sample")
            all_requested.append(requested)
        needed_stages = tuple(
            stage for stage in active.stages if not stage.planned.applications <= skipping_apps
        )
        return ActiveStages(tuple(all_requested), needed_stages)

    def rungs_after(self, stage: Stage, tried: PlannedRung | None) -> Sequence[PlannedRung]:
        """Returns the rungs of *stage* that follow *tried*, the best first."""
        ladder = self._graph.ladders.get(stage.index)
        rungs = () if ladder is None else ladder.rungs
        return rungs if tried is None else [rung for rung in rungs if rung.number > tried.number]

    def _skips_frame(self, index: int, captured_ns: int) -> bool:
        """Decides whether the rung of stage *index* skips a frame. Call it once per frame.

        Each frame earns the rung's fraction of frames as credit, and an inference costs 1. No frame
        is skipped once the last result is too old.
        """
        rung = self.chosen.get(index)
        if rung is None or rung.frames >= 1:
            return False

        credit = self._credits.get(index, 0.0) + rung.frames
        age_ns = captured_ns - self._last_inferred_ns.get(index, 0)
        is_inferred = credit >= 1 or age_ns > rung.age_ns
        if is_inferred:
            self._last_inferred_ns[index] = captured_ns
            credit = max(credit, 1.0)
        else:
            self.skipped_frames[index] = self.skipped_frames.get(index, 0) + 1
        self._credits[index] = credit % 1
        return not is_inferred


_InferenceKey = tuple[str, str]
"""A camera and an operator id."""


class LadderControl:
    """Chooses the rungs of all cameras once per second. Owned by the dispatcher.

    Args:
        feeds: Returns the cameras.
        exchange: Publishes this node's "pressure" (its load and degree of degradation), and returns
            that of its peers.
        busy: Returns the recent utilisation of this node's accelerators.
    """

    def __init__(
        self,
        feeds: Callable[[], Iterable[CameraFeed]],
        exchange: Callable[[Pressure], Sequence[Pressure]],
        busy: Callable[[], float],
    ) -> None:
        self._feeds = feeds
        self._utilisation = busy
        self._exchange_pressure = exchange
        self._policy = LadderPolicy(random.Random())  # noqa: S311 - nothing secret
        self._ladders: dict[_InferenceKey, PlannedLadder] = {}  # those that the policy has
        self._previous_totals: tuple[int, int] | None = None
        self._next_poll_ns = 0

    def poll(self, now_ns: int) -> None:
        """Counts lost frames and updates the rungs, if that is due."""
        if now_ns < self._next_poll_ns:
            return
        self._next_poll_ns = now_ns + PERIOD_NS

        inferences = self._degradable_inferences()
        self._update_ladders(inferences)
        if not inferences:
            return

        self._record_new_frames()
        peer_pressures = self._exchange_pressure(self._policy.pressure)
        self._policy.update(peer_pressures, self._utilisation(), now_ns)
        for key, (pipeline, index) in inferences.items():
            self._apply_rung(key, pipeline, index)

    def _degradable_inferences(self) -> dict[_InferenceKey, tuple[CameraPipeline, int]]:
        """Returns the pipeline and stage index of each inference with a measured ladder."""
        inferences = {}
        for feed in self._feeds():
            graph = feed.pipeline.graph
            for index in graph.ladders:
                planned = graph.stages[index].planned
                if not planned.better_models:
                    inferences[feed.name, planned.id] = (feed.pipeline, index)
        return inferences

    def _update_ladders(
        self, inferences: Mapping[_InferenceKey, tuple[CameraPipeline, int]]
    ) -> None:
        """Makes the policy's streams match *inferences*, which change with a reload."""
        for key in self._ladders.keys() - inferences.keys():
            self._policy.remove(key)
            del self._ladders[key]

        for key, (pipeline, index) in inferences.items():
            ladder = pipeline.graph.ladders[index]
            if self._ladders.get(key) != ladder:
                self._ladders[key] = ladder
                rungs = [Rung(rung.accuracy, rung.work_ns) for rung in ladder.rungs]
                self._policy.add(key, rungs, floor=0.0, weight=ladder.weight)

    def _record_new_frames(self) -> None:
        """Passes the frames that have ended since the last call to the policy."""
        ended, lost = self._frame_totals()
        if self._previous_totals is not None:
            previous_ended, previous_lost = self._previous_totals
            # The totals can fall, because a new pipeline counts its skipped frames from 0.
            self._policy.record(max(0, ended - previous_ended), max(0, lost - previous_lost))
        self._previous_totals = (ended, lost)

    def _frame_totals(self) -> tuple[int, int]:
        """Returns how many frames of live cameras have ended, and how many of these were lost.

        The frames that rungs have skipped count as ended.
        """
        ended = 0
        lost = 0
        for feed in self._feeds():
            if feed.pipeline.lossless:
                continue
            ended += sum(feed.pipeline.ladders.skipped_frames.values())
            for stream in feed.pipeline.result_streams.values():
                counts = stream.channel.counts
                drops = stream.channel.dropped_by_reason
                ended += counts.ok + counts.late + counts.dropped + counts.failed
                lost += counts.late + sum(drops[reason] for reason in _OVERLOAD_DROP_REASONS)
        return ended, lost

    def _apply_rung(self, key: _InferenceKey, pipeline: CameraPipeline, index: int) -> None:
        rungs = self._ladders[key].rungs
        rung = rungs[self._policy.rung(key)]
        if pipeline.ladders.chosen.get(index, rungs[0]) != rung:
            camera, _ = key
            log.info("%s: rung %d, accuracy %.2f", camera, rung.number, rung.accuracy)
        pipeline.ladders.chosen[index] = rung
