"""Runs the pipelines of all cameras, and switches them from one plan to the next."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Protocol, runtime_checkable

from edgesdk.capture import CameraState, CameraStatus, CaptureSupervisor
from edgesdk.capture.source import Kind
from edgesdk.config import Config
from edgesdk.errors import UsageError
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.runtime.camera import CameraFeed, slots_needed
from edgesdk.runtime.identities import NodeIdentities
from edgesdk.runtime.inference_service import InferenceService
from edgesdk.runtime.ledger import Ledger
from edgesdk.runtime.model_session import KnownModel
from edgesdk.runtime.node_spec import NodeSpec, state_directory, terms_on
from edgesdk.runtime.operator_state import States, restore
from edgesdk.runtime.pipeline import CameraPipeline, FrameHistory
from edgesdk.runtime.pipeline_stages import StageClock, StageGraph
from edgesdk.runtime.results import ResultStore, ResultStream
from edgesdk.runtime.shm_cleanup import shm_name
from edgesdk.sinks import Sink

# A standing node's rings have room for inferences of applications that come later.
_SPARE_SLOTS = 4
# So long what was replaced or removed may take to end by itself.
_LEAVE_NS = 1_500_000_000
# Their pictures are not coded: there is no stream to be kept as it came.
_UNCODED = (Kind.RING, Kind.GST, Kind.SYNTHETIC)


@runtime_checkable
class ReloadableHistory(FrameHistory, Protocol):
    """A :class:`~edgesdk.runtime.pipeline.FrameHistory` that follows the configuration.

    ``prepare`` may wait for the disk, and returns the folder of each camera that is to be recorded.
    ``apply`` puts them in force, on the dispatcher. ``wants_retry``: a folder that was unavailable
    is there now, and a reload would start its recording.
    """

    @property
    def wants_retry(self) -> bool: ...
    def prepare(self, config: Config, cameras: Iterable[str]) -> Mapping[str, str]: ...
    def apply(self, config: Config, folders: Mapping[str, str]) -> None: ...


@dataclass(frozen=True, eq=False)
class PipelineDiff:
    """Lists the differences between the running pipelines and those that *plan* wants.

    *pipelines*, by camera, are new; cameras that are not there go on as they are. Those of *begin*
    are opened, those of *end* closed; a camera that is in both has another source. *replaced* has
    the pipelines that nothing comes to any more. *recorded* has the folders of the cameras that
    are recorded.
    """

    spec: NodeSpec
    plan: ExecutionPlan
    begin: Sequence[str]
    end: Sequence[str]
    recorded: Mapping[str, str] = field(default_factory=dict)
    pipelines: dict[str, CameraPipeline] = field(default_factory=dict)
    replaced: list[CameraPipeline] = field(default_factory=list)


class PipelineManager:
    """Manages the cameras of a node and their pipelines.

    ``feeds``, ``polled`` (those included that are ending), ``result_streams`` and ``clocks`` are
    replaced and never changed, so that any thread may read them. ``result_streams``, by application
    and camera, has those that were removed too: their counts stay in the sums. What changes them
    runs on the dispatcher, but for :meth:`prepare` and :meth:`disconnect`.
    """

    def __init__(
        self,
        inference: InferenceService,
        ledger: Ledger,
        store: ResultStore,
        supervisor: CaptureSupervisor,
        *,
        frames: int | None = None,
        standing: bool = False,
    ) -> None:
        self.feeds: Mapping[str, CameraFeed] = {}
        self.polled: Sequence[CameraFeed] = ()
        self.result_streams: Mapping[tuple[str, str], ResultStream] = {}
        self.clocks: Mapping[tuple[str, str], StageClock] = {}
        self.identities = NodeIdentities()
        self._inference = inference
        self._ledger = ledger
        self._store = store
        self._supervisor = supervisor
        self._frames = frames
        self._standing = standing
        self._running: tuple[NodeSpec, ExecutionPlan] | None = None
        self._copied: frozenset[str] = frozenset()
        self._recorded: Mapping[str, str] = {}
        self._copied_as: dict[str, int] = {}  # the incarnation, which no result tells the store
        self._last_status: dict[str, CameraStatus] = {}
        self._finishing = False

    def prepare(
        self,
        spec: NodeSpec,
        plan: ExecutionPlan,
        models: Mapping[str, KnownModel],
        sinks: Sequence[Sink],
        states: States,
    ) -> PipelineDiff:
        """Makes the pipelines that *plan* wants and that do not run yet; what runs does not notice.

        *models* are by card digest, *sinks* the plan's in its order; *states* go to operators that
        begin. Raises AdmissionRefused and UsageError; then nothing is left of them.
        """
        self._ledger.add(plan.outputs)
        here, running = self.feeds, self._running
        stay = {c for c in here if c in plan.cameras and running and not spec.moved(running[0], c)}
        recorded = self._folders(spec)
        # A worker is told at its start whether it records.
        stay = {c for c in stay if recorded.get(c) == self._recorded.get(c)}
        diff = PipelineDiff(
            spec,
            plan,
            begin=[camera for camera in plan.cameras if camera not in stay],
            end=[camera for camera in here if camera not in stay],
            recorded=recorded,
        )
        try:
            for camera in plan.cameras:
                if camera not in stay or self._differs(camera, spec, plan):
                    graph = StageGraph(plan, camera, sinks=sinks)
                    live = spec.sources[camera].live
                    state = state_directory(spec.config.node) if live else None
                    private = spec.cameras[camera].frames != "cluster"
                    self.identities.connect(graph, state, private=private)
                    before = here[camera].pipeline if camera in stay else None
                    restore(graph, states, None if before is None else before.graph)
                    diff.pipelines[camera] = CameraPipeline(
                        graph,
                        {
                            app: self._result_stream(app, camera, before)
                            for app in graph.deadlines_ns
                        },
                        self._inference.executor_pool.connect(plan, graph, models, spec),
                        self._clocks_of(graph),
                        self._inference,
                        lossless=spec.sources[camera].lossless,
                    )
        except BaseException:
            self.disconnect(diff.pipelines.values())
            raise
        return diff

    def switch(self, diff: PipelineDiff, awaiting: Mapping[str, int]) -> None:
        """Goes over to what *diff* wants: closes the cameras that end, opens those that begin, and
        sends the frames of the others through their new pipelines.

        Frames of the cameras in *awaiting* pass unseen until the states of their operators came, or
        until the instant that is given there."""
        until_ns = time.monotonic_ns() + _LEAVE_NS
        history, self._recorded = self._inference.history, diff.recorded
        if isinstance(history, ReloadableHistory):
            history.apply(diff.spec.config, diff.recorded)
        copied = self._to_copy(diff)
        # A camera with another source, or that is not only kept any more, is opened anew.
        again = {name for name in self._copied if name not in copied or self._moved(diff, name)}
        self._running = diff.spec, diff.plan
        self.result_streams = {
            **self.result_streams,
            **{
                (app, camera): stream
                for camera, pipeline in diff.pipelines.items()
                for app, stream in pipeline.result_streams.items()
            },
        }
        leaving = [self.feeds[camera] for camera in diff.end]
        for feed in leaving:
            diff.replaced.append(feed.pipeline)
            feed.finish(until_ns)
            self._store.close_ring(feed.name)
        feeds = {camera: feed for camera, feed in self.feeds.items() if camera not in diff.end}
        for camera, feed in feeds.items():
            if camera in diff.pipelines:
                diff.replaced.append(feed.pipeline)
                feed.replace(diff.pipelines[camera], until_ns)
        for camera in (*diff.end, *again):
            self._supervisor.remove(camera, timeout=0)
        for camera in diff.begin:
            feeds[camera] = self._begin(diff, camera, awaiting.get(camera, 0))
        for camera in copied - (self._copied - again):
            self._copied_as[camera] = self._capture(diff.spec, camera, copy=True) + 1
        self.feeds, self._copied = feeds, copied
        self.polled = (*feeds.values(), *leaving)

    def _begin(self, diff: PipelineDiff, camera: str, waits_until_ns: int) -> CameraFeed:
        source, pipeline = diff.spec.sources[camera], diff.pipelines[camera]
        pipeline.keep_pixels = bool(self._inference.observers)
        config = diff.spec.cameras[camera]
        slots = slots_needed(
            pipeline,
            config.slots,
            config.queue,
            keeps_pixels=pipeline.keep_pixels or diff.spec.config.web.listen is not None,
            spare=_SPARE_SLOTS if self._standing else 0,
        )
        feed = CameraFeed(
            camera,
            source,
            pipeline,
            self._supervisor,
            incarnations_before=self._capture(diff.spec, camera, slots=slots),
            frames=self._frames,
            on_incarnation=self._store.note_incarnation,
            waits_until_ns=waits_until_ns,
        )
        if source.kind is Kind.RING:
            self._store.open_ring(camera, source.location, feed.epoch_of)
        return feed

    def _capture(self, spec: NodeSpec, camera: str, *, slots: int = 4, copy: bool = False) -> int:
        """Starts to capture *camera*; returns the last of its incarnations before."""
        history, before = self._inference.history, self._store.incarnations.get(camera, 0)
        if history is not None:  # what nobody wrote down may still be on disk
            before = max(before, history.incarnation(camera), self._copied_as.get(camera, 0))
        self._supervisor.add(
            camera,
            spec.sources[camera],
            ring=shm_name(),
            slots=slots,
            record=self._recorded.get(camera, ""),
            incarnations_before=before,
            copy=copy,
        )
        return before

    def _folders(self, spec: NodeSpec) -> Mapping[str, str]:
        """Returns the folders of the cameras of *spec* that are recorded."""
        history = self._inference.history
        if isinstance(history, ReloadableHistory):
            return history.prepare(spec.config, spec.cameras)
        folders = {} if history is None else {name: history.record(name) for name in spec.cameras}
        return {name: folder for name, folder in folders.items() if folder}

    def _to_copy(self, diff: PipelineDiff) -> frozenset[str]:
        """Returns the cameras that are recorded, and that no application analyses."""
        return frozenset(
            name
            for name, source in diff.spec.sources.items()
            if name in diff.recorded
            and name not in diff.plan.cameras
            and source.kind not in _UNCODED
        )

    def _moved(self, diff: PipelineDiff, camera: str) -> bool:
        return self._running is None or diff.spec.moved(self._running[0], camera)

    def status(self, camera: str) -> CameraStatus:
        """Returns what *camera* does, also where it is only kept. Any thread."""
        if camera in self.feeds:
            return self.feeds[camera].status
        if camera not in self._copied:
            return CameraStatus()
        with suppress(UsageError):  # the supervisor has closed
            self._last_status[camera] = self._supervisor.status(camera)
        return self._last_status.get(camera, CameraStatus())

    @property
    def cameras(self) -> int:
        """Returns how many cameras are analysed or recorded. Any thread."""
        return len(self.feeds) + len(self._copied)

    @property
    def ended(self) -> bool:
        """Returns whether the analysed cameras have ended; without any, the recorded ones."""
        if self.feeds or self._finishing:
            return all(feed.ended for feed in self.feeds.values())
        return all(
            status.state is CameraState.ENDED or status.frames >= (self._frames or math.inf)
            for status in map(self.status, self._copied)
        )

    def settled(self) -> bool:
        """Returns whether all frames of the plans before have ended. Any thread."""
        stay = len(self.feeds)
        return all(feed.replaced for feed in self.polled[:stay]) and all(
            feed.ended for feed in self.polled[stay:]
        )

    def forget(self, diff: PipelineDiff) -> None:
        """Forgets what only the plans before had, finished or not."""
        for feed in self.polled[len(self.feeds) :]:
            feed.pipeline.abandon()
        self.polled = tuple(self.feeds.values())
        used = {(p.camera, p.id) for p in diff.plan.operators}
        self.clocks = {key: clock for key, clock in self.clocks.items() if key in used}

    def disconnect(self, pipelines: Iterable[CameraPipeline]) -> None:
        """Removes the scheduler's streams of *pipelines*, to which nothing comes any more."""
        for pipeline in pipelines:
            self._inference.executor_pool.disconnect(pipeline.ports)

    def finish(self) -> None:
        self._finishing = True
        for camera in self._copied:
            self.status(camera)  # for the summary
        for feed in self.feeds.values():
            feed.finish()

    def abandon(self) -> None:
        """Ends what is open as dropped (``shutdown``)."""
        for feed in self.polled:
            feed.pipeline.abandon()

    def _differs(self, camera: str, spec: NodeSpec, plan: ExecutionPlan) -> bool:
        """Returns whether the results on *camera* depend on anything that has changed."""
        assert self._running is not None
        was, old = self._running
        same = was.cameras[camera] == spec.cameras[camera]
        return not same or terms_on(old, camera) != terms_on(plan, camera)

    def _result_stream(self, app: str, camera: str, before: CameraPipeline | None) -> ResultStream:
        if before is not None and app in before.result_streams:
            return before.result_streams[app]
        return ResultStream(self._ledger.channel(app, camera), self._store.deliver)

    def _clocks_of(self, graph: StageGraph) -> dict[int, StageClock]:
        found, clocks = {}, dict(self.clocks)
        for stage in graph.stages.values():
            if stage.planned.role not in ("source", "selector"):
                key = graph.camera, stage.planned.id
                clocks.setdefault(key, StageClock(stage.planned.name, stage.planned.id))
                found[stage.index] = clocks[key]
        self.clocks = clocks
        return found
