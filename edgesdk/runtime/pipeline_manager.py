"""Runs the pipelines of all cameras, and switches them from one plan to the next."""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from edgesdk.capture import CameraState, CameraStatus, CaptureSupervisor
from edgesdk.capture.demand import FrameDemand
from edgesdk.capture.firmware.main_stream_images import MainStreamImage
from edgesdk.capture.source import Kind
from edgesdk.config import CameraConfig, Config, state_directory
from edgesdk.errors import UsageError
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.runtime.accounting.ledger import Ledger
from edgesdk.runtime.accounting.totals import Total, TotalsStore
from edgesdk.runtime.delivery.result_store import ResultStore
from edgesdk.runtime.delivery.results import ResultStream
from edgesdk.runtime.execution.limits import check_size
from edgesdk.runtime.isolation.proxies import WorkerStep
from edgesdk.runtime.models.loaded_model import KnownModel
from edgesdk.runtime.node_spec import NodeSpec, terms_on
from edgesdk.runtime.pipeline.camera import CameraFeed, CameraLease, demand_of, slots_needed
from edgesdk.runtime.pipeline.camera_pipeline import CameraPipeline
from edgesdk.runtime.pipeline.feed.signals import NodeSignals
from edgesdk.runtime.pipeline.identities import NodeIdentities
from edgesdk.runtime.pipeline.operator_lifetimes import OperatorLifetimes
from edgesdk.runtime.pipeline.operator_state import States, restore
from edgesdk.runtime.pipeline.services import FrameHistory
from edgesdk.runtime.pipeline.stages import StageClock, StageGraph
from edgesdk.runtime.shm_cleanup import shm_name
from edgesdk.sinks import Sink

if TYPE_CHECKING:
    from edgesdk.runtime.inference_service import InferenceService
    from edgesdk.support.images.preview import PreviewFrame

# A standing node's rings have spare slots for applications that are added later.
_SPARE_SLOTS = 4
_DEFAULT_SLOTS = CameraConfig(uri="").slots
# The time that replaced or removed pipelines get to finish their frames.
_LEAVE_NS = 1_500_000_000


@runtime_checkable
class ReloadableHistory(FrameHistory, Protocol):
    """A :class:`~edgesdk.runtime.pipeline.services.FrameHistory` that follows reloads.

    ``prepare`` may wait for the disk, and returns the folder of each camera that is to be recorded.
    ``apply`` puts them in force, on the dispatcher. ``wants_retry``: a folder that was unavailable
    is there now, and a reload would start its recording. ``latest_keyframe`` never blocks.
    ``mount_note`` is the file with which a recorder checks that the disk is mounted.
    """

    @property
    def mount_note(self) -> str: ...
    @property
    def wants_retry(self) -> bool: ...
    def prepare(self, config: Config, cameras: Iterable[str]) -> Mapping[str, str]: ...
    def apply(self, config: Config, folders: Mapping[str, str]) -> None: ...
    def latest_keyframe(self, camera: str) -> PreviewFrame | None: ...


@dataclass(frozen=True, eq=False)
class PipelineDiff:
    """Lists the differences between the running pipelines and those of *plan*.

    *pipelines* holds the new ones by camera; other cameras are unchanged. Cameras in *begin* are
    opened and those in *end* closed; a camera in both has a new source. *replaced* holds the
    pipelines that receive no more frames, *recorded* the folders of the recorded cameras, *shared*
    the nodes of the cameras that are shared, and *standby* those of them that stay closed.
    """

    spec: NodeSpec
    plan: ExecutionPlan
    begin: Sequence[str]
    end: Sequence[str]
    recorded: Mapping[str, str] = field(default_factory=dict)
    shared: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    standby: frozenset[str] = frozenset()
    pipelines: dict[str, CameraPipeline] = field(default_factory=dict)
    replaced: list[CameraPipeline] = field(default_factory=list)


class PipelineManager:
    """Manages the cameras of a node and their pipelines.

    ``feeds``, ``polled`` (which includes cameras that are ending), ``result_streams`` and
    ``clocks`` are replaced, never mutated, so any thread may read them. ``result_streams``, by
    application and camera, includes removed ones, whose counts stay in the totals. Mutating methods
    run on the dispatcher, except :meth:`prepare`, :meth:`close_unused`, :meth:`hand_over` and
    :meth:`disconnect`.

    Attributes:
        shares_cameras: Set before the start. Cameras with ``nodes`` then stay closed until
            :meth:`prepare` is told to open them, and are analysed only under their lease.
        shared: The nodes of each such camera that this node would analyse or record.
        standby: Those of them that are closed.
        opens_cameras: Cleared before the start by a caller that supplies the frames itself.
        unopened: The pipelines for those frames, by camera.
    """

    def __init__(
        self,
        inference: InferenceService,
        ledger: Ledger,
        store: ResultStore,
        supervisor: CaptureSupervisor,
        *,
        state: Path,
        frames: int | None = None,
        standing: bool = False,
    ) -> None:
        self.feeds: Mapping[str, CameraFeed] = {}
        self.polled: Sequence[CameraFeed] = ()
        self.result_streams: Mapping[tuple[str, str], ResultStream] = {}
        self.clocks: Mapping[tuple[str, str], StageClock] = {}
        self.shares_cameras = False
        self.opens_cameras = True
        self.unopened: dict[str, CameraPipeline] = {}
        self.shared: Mapping[str, tuple[str, ...]] = {}
        self.standby: frozenset[str] = frozenset()
        self._leases: dict[str, CameraLease] = {}
        self.identities = NodeIdentities(inference.privacy)
        self.operators = OperatorLifetimes(inference.operator_runner)
        self.totals = TotalsStore(state, self._show_total)
        self.signals = NodeSignals()
        self._inference = inference
        self._ledger = ledger
        self._store = store
        self._supervisor = supervisor
        self._frames = frames
        self._standing = standing
        self._running: tuple[NodeSpec, ExecutionPlan] | None = None
        self._copied: frozenset[str] = frozenset()  # cameras that are recorded, but not analysed
        self._recorded: Mapping[str, str] = {}  # folders by camera
        # The incarnation of each copied camera, which the store cannot learn from a result.
        self._copied_as: dict[str, int] = {}
        self._last_status: dict[str, CameraStatus] = {}
        self._finishing = False

    def prepare(
        self,
        spec: NodeSpec,
        plan: ExecutionPlan,
        models: Mapping[str, KnownModel],
        sinks: Sequence[Sink],
        states: States,
        *,
        opening: Collection[str] = (),
        closing: Collection[str] = (),
    ) -> PipelineDiff:
        """Builds the pipelines of *plan* that are not yet running. Running ones are unaffected.

        *models* is keyed by card digest, *sinks* are the plan's in order, and *states* are imported
        into new operators. Shared cameras stay open or closed, except those in *opening* and
        *closing*. Raises AdmissionRefused or UsageError; :meth:`close_unused` then closes the
        operators that it has constructed.
        """
        check_size([plan])
        self._ledger.add(plan.outputs)
        feeds = self.feeds
        recorded = self._folders(spec)
        open_cameras = {*self.open_cameras, *opening}.difference(closing)
        in_use = (*plan.cameras, *recorded) if self.shares_cameras else ()
        shared = {name: spec.cameras[name].nodes for name in in_use if spec.cameras[name].nodes}
        standby = frozenset(shared.keys() - open_cameras)
        if shared:
            self.totals.open()  # a standby keeps a copy of the owner's

        analysed = [camera for camera in plan.cameras if camera not in standby]
        already_open = [camera for camera in feeds if camera in analysed]
        kept_open = {camera for camera in already_open if self._stays_open(camera, spec, recorded)}
        diff = PipelineDiff(
            spec,
            plan,
            begin=[camera for camera in analysed if camera not in kept_open],
            end=[camera for camera in feeds if camera not in kept_open],
            recorded=recorded,
            shared=shared,
            standby=standby,
        )

        try:
            for camera in analysed:
                if camera not in kept_open or self._differs(camera, spec, plan, models):
                    previous = feeds[camera].pipeline if camera in kept_open else None
                    graph = StageGraph(plan, camera, sinks=sinks)
                    diff.pipelines[camera] = self._build(diff, graph, previous, models, states)
        except BaseException:
            self.disconnect(diff.pipelines.values())
            raise
        return diff

    def _stays_open(self, camera: str, spec: NodeSpec, recorded: Mapping[str, str]) -> bool:
        """Returns whether the capture worker of the open *camera* can continue under *spec*."""
        if self._has_moved(spec, camera):
            return False
        # A worker's recording is configured when it starts.
        return recorded.get(camera) == self._recorded.get(camera)

    def _build(
        self,
        diff: PipelineDiff,
        graph: StageGraph,
        previous: CameraPipeline | None,
        models: Mapping[str, KnownModel],
        states: States,
    ) -> CameraPipeline:
        """Starts the operators of *graph*, and returns its pipeline, which succeeds *previous*."""
        spec = diff.spec
        camera = graph.camera
        source = spec.sources[camera]
        state = state_directory(spec.config.node) if source.live else None
        self.identities.connect(graph, state)
        keeps_totals = self._standing or spec.config.node.keep_totals

        old_graph = None if previous is None else previous.graph
        self.operators.start(graph, old_graph)
        restore(graph, states, old_graph)
        return CameraPipeline(
            graph,
            {app: self._result_stream(app, camera, previous) for app in graph.deadlines_ns},
            self._inference.executor_pool.connect(diff.plan, graph, models, spec),
            self._clocks_of(graph),
            self._inference,
            lossless=source.lossless,
            queue=spec.cameras[camera].queue,
            totals=self.totals if source.live and keeps_totals else None,
            may_pause=source.kind in (Kind.CLIENT, Kind.RECORDING),
            signals=self.signals,
        )

    def switch(self, diff: PipelineDiff, awaiting: Mapping[str, int]) -> None:
        """Applies *diff*: closes and opens cameras, and switches the others to new pipelines.

        Cameras in *awaiting* skip frames until their operator states arrive, or until the time
        given there.
        """
        until_ns = time.monotonic_ns() + _LEAVE_NS
        history = self._inference.history
        self._recorded = diff.recorded
        if isinstance(history, ReloadableHistory):
            history.apply(diff.spec.config, diff.recorded)

        copied = self._to_copy(diff)
        # A camera is reopened if its source changed, or if it is no longer only recorded.
        to_restart = {
            name for name in self._copied if name not in copied or self._has_moved(diff.spec, name)
        }
        self._running = diff.spec, diff.plan
        result_streams = dict(self.result_streams)
        for camera, pipeline in diff.pipelines.items():
            for app, stream in pipeline.result_streams.items():
                result_streams[app, camera] = stream
        self.result_streams = result_streams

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

        for camera in (*diff.end, *to_restart):
            self._supervisor.remove(camera, timeout=0)
        for camera in diff.begin:
            if self.opens_cameras:
                feeds[camera] = self._begin(diff, camera, awaiting.get(camera, 0))
            else:
                self.unopened[camera] = diff.pipelines[camera]
        for camera in copied - (self._copied - to_restart):
            self._copied_as[camera] = self._capture(diff.spec, camera, copy=True) + 1

        for camera, feed in feeds.items():
            if camera not in diff.shared:
                self._leases[camera] = CameraLease()
            feed.lease = self.lease(camera)
        self.feeds = feeds
        self._copied = copied
        self.standby = diff.standby
        self.shared = diff.shared
        self.polled = (*feeds.values(), *leaving)

    def poll_only(self, feeds: Sequence[CameraFeed]) -> None:
        """Has the dispatcher poll the *feeds* of a caller that has cleared ``opens_cameras``."""
        self.polled = tuple(feeds)

    def lease(self, camera: str) -> CameraLease:
        """Returns the lease of the shared *camera*, which has expired at first. Any thread."""
        return self._leases.setdefault(camera, CameraLease(until_ns=0))

    def _begin(self, diff: PipelineDiff, camera: str, waits_until_ns: int) -> CameraFeed:
        source = diff.spec.sources[camera]
        pipeline = diff.pipelines[camera]
        pipeline.keep_pixels = bool(self._inference.observers)
        config = diff.spec.cameras[camera]
        slots = slots_needed(
            pipeline,
            config.slots,
            config.queue,
            keeps_pixels=pipeline.keep_pixels or diff.spec.config.web.has_ui,
            spare=_SPARE_SLOTS if self._standing else 0,
        )

        watched = self._inference.observes_every_frame
        full_frames = bool(self._inference.observers)
        demand = demand_of(source, pipeline.graph, watched=watched, full_frames=full_frames)
        feed = CameraFeed(
            camera,
            source,
            pipeline,
            self._supervisor,
            incarnations_before=self._capture(diff.spec, camera, slots=slots, demand=demand),
            max_held=slots - 2,  # the writer needs two
            frames=self._frames,
            on_incarnation=self._store.note_incarnation,
            on_replaced=self.operators.close,
            waits_until_ns=waits_until_ns,
            frames_allowed=lambda: self._store.frames_allowed(camera, self.result_streams),
            watched=watched,
            full_frames=full_frames,
            history=self._inference.history if camera in self._recorded else None,
        )
        if source.kind in (Kind.RING, Kind.PACKETS):
            self._store.open_ring(camera, source.location, feed.epoch_of)
        return feed

    def _capture(
        self,
        spec: NodeSpec,
        camera: str,
        *,
        slots: int = 4,
        copy: bool = False,
        demand: FrameDemand | None = None,
    ) -> int:
        """Starts capturing *camera*, and returns its last earlier incarnation."""
        history = self._inference.history
        last_incarnation = self._store.incarnations.get(camera, 0)
        if history is not None:  # the disk may hold incarnations that the journal lacks
            last_incarnation = max(
                last_incarnation, history.incarnation(camera), self._copied_as.get(camera, 0)
            )
        if camera in self._leases:
            last_incarnation = max(last_incarnation, self._leases[camera].incarnation)
        configured_slots = spec.cameras[camera].slots
        self._supervisor.add(
            camera,
            spec.sources[camera],
            ring=shm_name(),
            slots=slots,
            record=self._recorded.get(camera, ""),
            mount_note=history.mount_note if isinstance(history, ReloadableHistory) else "",
            incarnations_before=last_incarnation,
            copy=copy,
            demand=demand,
            min_slots=configured_slots if configured_slots > _DEFAULT_SLOTS else 0,
        )
        return last_incarnation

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
            and name not in diff.standby
            and source.is_recordable
        )

    def _has_moved(self, spec: NodeSpec, camera: str) -> bool:
        if self._running is None:
            return True
        running_spec, _ = self._running
        return spec.moved(running_spec, camera)

    def status(self, camera: str) -> CameraStatus:
        """Returns the status of *camera*, even if it is only recorded. Any thread."""
        if camera in self.feeds:
            return self.feeds[camera].status
        if camera not in self._copied:
            return CameraStatus()
        with suppress(UsageError):  # the supervisor has closed
            self._last_status[camera] = self._supervisor.status(camera)
        return self._last_status.get(camera, CameraStatus())

    def recorded_frame(self, camera: str) -> PreviewFrame | None:
        """Returns the latest keyframe of *camera* if it is only recorded. Any thread."""
        history = self._inference.history
        if camera in self._copied and isinstance(history, ReloadableHistory):
            return history.latest_keyframe(camera)
        return None

    def main_stream_image(self, camera: str) -> MainStreamImage | None:
        """Returns the newest image of the encoded video beside the ring of *camera*. Any thread."""
        feed = self.feeds.get(camera)
        return None if feed is None else feed.main_stream_images.latest()

    @property
    def cameras(self) -> int:
        """Returns how many cameras are analysed or recorded. Any thread."""
        return len(self.feeds) + len(self._copied)

    @property
    def open_cameras(self) -> frozenset[str]:
        """Returns the cameras that are analysed or recorded. Any thread."""
        return self._copied.union(self.feeds)

    @property
    def ended(self) -> bool:
        """Returns whether the analysed cameras have ended; without any, the recorded ones."""
        if self.standby and not self._finishing:
            return False
        if self.feeds or self._finishing:
            feeds = self.feeds.values()
            is_paced = not self._finishing and any(feed.pipeline.lossless for feed in feeds)
            has_ended = all(feed.ended for feed in feeds)
            return has_ended and not (is_paced and self._store.has_waiting_callbacks)
        return all(
            status.state is CameraState.ENDED or status.frames >= (self._frames or math.inf)
            for status in map(self.status, self._copied)
        )

    def settled(self) -> bool:
        """Returns whether all frames of earlier plans have completed. Any thread."""
        open_count = len(self.feeds)  # the cameras that are ending follow the open ones
        are_replaced = all(feed.replaced for feed in self.polled[:open_count])
        return are_replaced and all(feed.ended for feed in self.polled[open_count:])

    def forget(self, diff: PipelineDiff) -> None:
        """Discards the pipelines that only earlier plans had, finished or not."""
        for feed in self.polled[len(self.feeds) :]:
            feed.pipeline.abandon()
        self.polled = tuple(self.feeds.values())
        used = {(operator.camera, operator.id) for operator in diff.plan.operators}
        self.clocks = {key: clock for key, clock in self.clocks.items() if key in used}

    def close_ended(self) -> bool:
        """Starts closing the operators of cameras that have ended. Returns whether all are done."""
        for feed in self.polled:
            if feed.ended and feed.replaced:
                self.operators.close(feed.pipeline.graph)
        return self.operators.poll()

    def close_unused(self, starting: Iterable[CameraPipeline] = ()) -> None:
        """Closes the operators that no running or *starting* pipeline has. It may block."""
        pipelines = (*starting, *(feed.pipeline for feed in self.feeds.values()))
        self.operators.keep([pipeline.graph for pipeline in pipelines])

    def hand_over(self, diff: PipelineDiff) -> None:
        """Moves operator states out of the workers that *diff* has replaced. It may block."""
        for pipeline in diff.pipelines.values():
            for stage in pipeline.graph.stages.values():
                if isinstance(stage.step, WorkerStep):
                    stage.step.finish_succession()

    def disconnect(self, pipelines: Iterable[CameraPipeline]) -> None:
        """Removes the scheduler's streams of *pipelines*, which receive no more frames."""
        for pipeline in pipelines:
            self._inference.executor_pool.disconnect(pipeline.ports)

    def finish(self) -> None:
        self._finishing = True
        for camera in self._copied:
            self.status(camera)  # for the summary
        for feed in self.feeds.values():
            feed.finish()

    def abandon(self) -> None:
        """Drops all frames in flight (``shutdown``)."""
        for feed in self.polled:
            feed.pipeline.abandon()

    def _show_total(self, total: Total) -> None:
        """Updates the status, because a gate may hold all frames for long. Any thread."""
        stream = self.result_streams.get((total.name.app, total.name.camera))
        outputs = {} if stream is None else stream.last_outputs
        if stream is not None and isinstance(outputs.get(total.name.output), dict):
            output = outputs[total.name.output] | total.counts
            stream.last_outputs = outputs | {total.name.output: output}

    def _differs(
        self, camera: str, spec: NodeSpec, plan: ExecutionPlan, models: Mapping[str, KnownModel]
    ) -> bool:
        """Returns whether the results on *camera* depend on anything that has changed."""
        for port in self.feeds[camera].pipeline.ports.values():
            model = port.model
            is_interim = isinstance(model, KnownModel) and model.is_interim
            if is_interim and models.get(model.digest) is not model:
                return True

        assert self._running is not None
        old_spec, old_plan = self._running
        if old_plan.has_model_lists != plan.has_model_lists:
            return True  # the length of its queues depends on that
        is_same_config = old_spec.cameras[camera] == spec.cameras[camera]
        return not is_same_config or terms_on(old_plan, camera) != terms_on(plan, camera)

    def _result_stream(self, app: str, camera: str, before: CameraPipeline | None) -> ResultStream:
        if before is not None and app in before.result_streams:
            return before.result_streams[app]
        return ResultStream(self._ledger.channel(app, camera), self._store.deliver)

    def _clocks_of(self, graph: StageGraph) -> dict[int, StageClock]:
        camera_clocks = {}
        clocks = dict(self.clocks)
        for stage in graph.stages.values():
            if stage.planned.role not in ("source", "selector"):
                key = graph.camera, stage.planned.id
                clocks.setdefault(key, StageClock(stage.planned.name, stage.planned.id))
                camera_clocks[stage.index] = clocks[key]
        self.clocks = clocks
        return camera_clocks
