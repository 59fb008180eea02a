"""Degrades inferences gracefully while frames miss their deadlines, and restores them afterwards.

The alternatives and their accuracy are measured on each camera's recordings by ``edgesdk ladder``,
and stored in the node's state directory.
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
from edgesdk.errors import UsageError
from edgesdk.graph.ladders import Ladder, add_ladders
from edgesdk.graph.plan import Card, ExecutionPlan, PlannedLadder, PlannedRung
from edgesdk.runtime.node_spec import NodeSpec, state_directory
from edgesdk.runtime.pipeline.score_heads import check_heads, read_heads
from edgesdk.runtime.pipeline.stages import ActiveStages, FrameTask, Stage, StageGraph
from edgesdk.support.files import write_atomically
from edgesdk.support.stores import check_folder, mark_folder

if TYPE_CHECKING:
    from edgesdk.runtime.pipeline.camera import CameraFeed

log = logging.getLogger(__name__)

_FORMAT = 1
_LOST = ("deadline", "queue", "overrun", "thinned")


def check_ladders(state: Path) -> None:
    """Raises UsageError if the ladders in the node's folder *state*, or the score heads that they
    were measured with, have a newer format."""
    check_folder(state / "ladders", _FORMAT)
    check_heads(state)


def read_ladders(state: Path) -> dict[tuple[str, str], Ladder]:
    """Returns the measured ladders by camera and operator id; *state* is the node's state
    directory.

    Ladders measured before the camera's model was adapted are stale and omitted.
    """
    try:
        check_ladders(state)
    except UsageError as error:
        log.error("ladders are not applied: %s", error)
        return {}
    by_operator = {}
    for file in sorted((state / "ladders").glob("*.json")):
        try:
            ladders = msgspec.json.decode(file.read_bytes(), type=dict[str, Ladder])
        except (OSError, msgspec.DecodeError) as error:
            log.warning("%s cannot be read, measure it again: %s", file, error)
            continue
        for operator, ladder in ladders.items():
            if ladder.rungs and ladder.head == _head(state, file.stem, ladder):
                by_operator[file.stem, operator] = ladder
    return by_operator


def _head(state: Path, camera: str, ladder: Ladder) -> str:
    """Returns the digest of the score head that the best rung has now; empty without one."""
    models = read_heads(state, camera).values()
    return "".join(m.head.digest for m in models if m.head and m.name == ladder.rungs[0].model)


def measured_ns(state: Path) -> int:
    """Returns when a ladder or a score head was written last; 0 if none was."""
    files = [*state.glob("ladders/*.json"), *state.glob("heads/*.json")]
    return max((file.stat().st_mtime_ns for file in files), default=0)


def write_ladders(state: Path, camera: str, ladders: Mapping[str, Ladder]) -> Path:
    """Adds *ladders*, by operator id, to a camera's stored ones. Returns the file.

    Raises OSError, and as :func:`check_ladders`.
    """
    check_ladders(state)
    mark_folder(state / "ladders", _FORMAT)
    merged = {
        operator: ladder
        for (name, operator), ladder in read_ladders(state).items()
        if name == camera
    }
    for operator, ladder in ladders.items():
        merged[operator] = msgspec.structs.replace(ladder, head=_head(state, camera, ladder))
    file = state / "ladders" / f"{camera}.json"
    write_atomically(file, msgspec.json.encode(merged))
    return file


def with_ladders(
    plan: ExecutionPlan, spec: NodeSpec, resolve: Callable[[str], Card]
) -> ExecutionPlan:
    """Returns *plan* with the ladders that were measured for its live cameras. Logs the missing
    ones.
    """
    degradable = {
        (name, camera)
        for name, camera in plan.outputs
        if plan.applications[name].accuracy < 1 and not spec.sources[camera].lossless
    }
    if not degradable:
        return plan
    cameras = {camera for _, camera in degradable}
    ladders = read_ladders(state_directory(spec.config.node))
    extended = add_ladders(
        plan, {k: ladder for k, ladder in ladders.items() if k[0] in cameras}, resolve
    )
    emulated = spec.config.emulated
    if emulated is not None and len(extended.models) > emulated.residents:
        log.warning(
            "%s has no capacity to load cheaper models: results keep full accuracy and may be late",
            emulated.name,
        )
        return plan
    plan = extended
    measured = {(p.camera, p.id) for p in plan.operators if (p.camera, p.id) in ladders}
    for name, camera in sorted(degradable):
        own = (p for p in plan.operators if p.camera == camera and name in p.applications)
        if not any((p.camera, p.id) in measured for p in own):
            log.warning(
                "%s allows degradation on %s, but no ladder has been measured; run: edgesdk "
                "ladder APP --camera %s",
                name,
                camera,
                camera,
            )
    return plan


class RungChoice:
    """Applies the chosen rungs to one camera's inferences. Owned by the dispatcher.

    ``chosen`` is keyed by stage index; other stages run at full accuracy. ``rested`` counts the
    frames that each stage has skipped.
    """

    def __init__(self, graph: StageGraph) -> None:
        self.chosen: dict[int, PlannedRung] = {}
        self.rested: dict[int, int] = {}
        self._graph = graph
        self._turns: dict[int, float] = {}
        self._last_inferred_ns: dict[int, int] = {}

    def thinned(self, choice: ActiveStages, captured_ns: int) -> ActiveStages:
        """Returns *choice* without the applications whose inferences skip this frame."""
        resting: set[str] = set()
        for stage in choice.stages if self.chosen else ():
            rung = self.chosen.get(stage.index)
            if rung is not None and rung.frames < 1:
                credit = self._turns.get(stage.index, 0.0) + rung.frames
                age_ns = captured_ns - self._last_inferred_ns.get(stage.index, 0)
                if credit >= 1 or age_ns > rung.age_ns:
                    self._last_inferred_ns[stage.index] = captured_ns
                    credit = max(credit, 1.0)
                else:
                    resting |= stage.planned.applications
                    self.rested[stage.index] = self.rested.get(stage.index, 0) + 1
                self._turns[stage.index] = credit % 1
        if not resting:
            return choice
        return ActiveStages(
            tuple(
                replace(requested, verdict="skipped_sample")
                if requested.app in resting and requested.verdict == "passed"
                else requested
                for requested in choice.requested
            ),
            tuple(stage for stage in choice.stages if not stage.planned.applications <= resting),
        )

    def begin(self, task: FrameTask, stage: Stage) -> Stage:
        """Returns the stage that does the work of inference *stage* for *task*, from now on."""
        rung = self.chosen.get(stage.index)
        if rung is not None:
            task.rungs[stage.index] = rung
        return self.runs(task, stage)

    def runs(self, task: FrameTask, stage: Stage) -> Stage:
        """Returns the stage that does, or has done, the work of *stage* for *task*."""
        rung = task.rungs.get(stage.index)
        return stage if rung is None else self._graph.stages[rung.operator]


class LadderControl:
    """Chooses the rungs of all cameras once per second. Owned by the dispatcher.

    *feeds* returns the cameras. *exchange* publishes this node's pressure and returns that of its
    peers. *busy* returns the recent utilisation of this node's accelerators.
    """

    def __init__(
        self,
        feeds: Callable[[], Iterable[CameraFeed]],
        exchange: Callable[[Pressure], Sequence[Pressure]],
        busy: Callable[[], float],
    ) -> None:
        self._feeds = feeds
        self._busy = busy
        self._exchange = exchange
        self._policy = LadderPolicy(random.Random())  # noqa: S311 - nothing secret
        self._ladders: dict[tuple[str, str], PlannedLadder] = {}
        self._counted: tuple[int, int] | None = None
        self._next_ns = 0

    def poll(self, now_ns: int) -> None:
        """Counts lost frames, and updates the rungs when due."""
        if now_ns < self._next_ns:
            return
        self._next_ns = now_ns + PERIOD_NS
        inferences = {
            (feed.name, feed.pipeline.graph.stages[index].planned.id): (feed.pipeline, index)
            for feed in self._feeds()
            for index in feed.pipeline.graph.ladders
        }
        for key in self._ladders.keys() - inferences.keys():
            self._policy.remove(key)
            del self._ladders[key]
        if not inferences:
            return
        for key, (pipeline, index) in inferences.items():
            ladder = pipeline.graph.ladders[index]
            if self._ladders.get(key) != ladder:
                self._ladders[key] = ladder
                rungs = [Rung(rung.accuracy, rung.work_ns) for rung in ladder.rungs]
                self._policy.add(key, rungs, floor=0.0, weight=ladder.weight)
        before, self._counted = self._counted, self._count()
        if before is not None:
            # A new pipeline counts its skipped frames from 0.
            self._policy.record(
                *(max(0, b - a) for a, b in zip(before, self._counted, strict=True))
            )
        self._policy.update(self._exchange(self._policy.pressure), self._busy(), now_ns)
        for key, (pipeline, index) in inferences.items():
            rung = self._ladders[key].rungs[self._policy.rung(key)]
            if pipeline.ladders.chosen.get(index, self._ladders[key].rungs[0]) != rung:
                log.info("%s: rung %d, accuracy %.2f", key[0], rung.number, rung.accuracy)
            pipeline.ladders.chosen[index] = rung

    def _count(self) -> tuple[int, int]:
        """Returns the number of completed frames of all live cameras, including skipped ones, and
        how many were lost.
        """
        ended = lost = 0
        for pipeline in (feed.pipeline for feed in self._feeds() if not feed.pipeline.lossless):
            ended += sum(pipeline.ladders.rested.values())
            for stream in pipeline.result_streams.values():
                counts, reasons = stream.channel.counts, stream.channel.dropped_by_reason
                ended += counts.ok + counts.late + counts.dropped + counts.failed
                lost += counts.late + sum(reasons[reason] for reason in _LOST)
        return ended, lost
