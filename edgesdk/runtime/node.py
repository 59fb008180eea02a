"""Runs a node in one process: cameras, applications, models and results.

```python
from edgesdk.runtime import Node

with Node([people], {"door": "rtsp://host/stream"}, on_result=print) as node:
    node.wait(60)
print(node.summary())
```
"""

from __future__ import annotations

import atexit
import threading
import time
import weakref
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from edgesdk.balance.ladder import Pressure
from edgesdk.capture import CaptureSupervisor
from edgesdk.config import Config, state_directory
from edgesdk.errors import Cancelled, EdgeError, UsageError
from edgesdk.graph import Application
from edgesdk.graph.plan import ExecutionPlan, PlannedOperator
from edgesdk.inference.attached import require_delegate_libraries
from edgesdk.inference.host import cores
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.runtime.accounting.analysis_rates import AnalysisRates
from edgesdk.runtime.accounting.ledger import Ledger
from edgesdk.runtime.delivery.result_store import ResultStore
from edgesdk.runtime.delivery.results import ResultStream
from edgesdk.runtime.execution.request import Outcome
from edgesdk.runtime.execution.spare_control import SpareControl
from edgesdk.runtime.health import HealthMonitor
from edgesdk.runtime.inference_service import ClusterMember, InferenceService, Observer
from edgesdk.runtime.isolation.applications import ApplicationWorkers
from edgesdk.runtime.management.inputs import Change
from edgesdk.runtime.management.reconfigurer import Reconfigurer
from edgesdk.runtime.models.emulator import EmulatedDevice
from edgesdk.runtime.models.list_status import ListStatus
from edgesdk.runtime.models.loaded_model import RemoteModel
from edgesdk.runtime.models.manager import Progress, no_progress, open_sessions
from edgesdk.runtime.models.model_lists import ModelLists
from edgesdk.runtime.models.takeover import DeviceTakeover
from edgesdk.runtime.models.thread_count import ThreadControl
from edgesdk.runtime.node_spec import (
    Changes,
    LoadedApplications,
    NodeSpec,
    cache_directory,
    node_name,
    resolve,
    warn_unapplied,
)
from edgesdk.runtime.node_views import StatusSources, summarise, take_snapshot
from edgesdk.runtime.pipeline.camera import CameraFeed
from edgesdk.runtime.pipeline.decode_limits import DecodeControl
from edgesdk.runtime.pipeline.dispatcher import FrameDispatcher
from edgesdk.runtime.pipeline.feed.load_control import LoadControl
from edgesdk.runtime.pipeline.ladders import LadderControl
from edgesdk.runtime.pipeline.operator_state import States
from edgesdk.runtime.pipeline.preview import Previews
from edgesdk.runtime.pipeline.services import MAX_PARALLEL, FrameHistory
from edgesdk.runtime.pipeline.stages import StageClock
from edgesdk.runtime.pipeline_manager import PipelineDiff, PipelineManager
from edgesdk.runtime.plan_builder import PlanBuilder, workload_of
from edgesdk.runtime.privacy import CameraPrivacy
from edgesdk.runtime.reload import PreparedPlan, Reloader
from edgesdk.runtime.service import NodeHost
from edgesdk.runtime.shm_cleanup import remove_stale
from edgesdk.support.background import EXIT_S
from edgesdk.support.child import OwnerProcess
from edgesdk.support.images.preview import Preview
from edgesdk.support.records import RunSummary, SinkStats
from edgesdk.support.snapshot import ApplicationHealth, NodeSnapshot

__all__ = ["Node", "Observer"]


# SIGTERM allows 2 s in total. These are the deadlines of the steps, from the start of the shutdown;
# idle steps take no time. Capture stops concurrently on another thread.
_FINISH_S = 0.5
_EXECUTORS_S = 0.9
_DISPATCHER_S = 1.3
_SINKS_S = 1.7
_SINKS_MIN_S = 0.2
_WHOLE_CONFIG = "configuration"  # the subject of apply


class Node:
    """Runs applications on cameras until the streams end or :meth:`stop` is called.

    This is the lower layer of :func:`edgesdk.start_node`. It does not apply ``[cluster]``,
    ``[serve]``, ``[web]``, ``[history]``, ``[home_assistant]``, ``[notifications]``, ``keep`` or
    ``where``, and warns if they are set.

    Use it as a context manager, or call :meth:`start` and :meth:`stop`. Methods may be called from
    any thread. The constructor raises UsageError (GraphError, ConfigError). :meth:`start` also
    raises ModelError, BackendError, SinkError and AdmissionRefused. After the start, camera and
    model failures raise nothing: they appear in the results and counters.

    Args:
        apps: Applications or their addresses (``"people.py:people"``), in addition to those in
            *config*. Each runs on every camera that it selects.
        cameras: Source URIs by camera name, in addition to those in *config*.
        out: A file that receives every result as a JSON line. Default: ``[results] out``.
        on_result: Called with each result record (a dict) on a dedicated thread. Records wait for
            it in a bounded outbox.
        frames: The number of frames to read from each camera.
        member: A :class:`~edgesdk.runtime.inference_service.ClusterMember` that routes the
            inferences of live cameras, which otherwise run on this node's executors.
        standing: Allow the node to start without work and to be reconfigured with :meth:`apply`.
        history: Stores recordings, model outputs and results (see :mod:`edgesdk.history`). It is
            closed with the node.
        assembled: The caller applies the rest of *config*, so no warning is logged.
        host: Connects the node to the services that :func:`edgesdk.start_node` runs beside it.
    """

    host: NodeHost
    inference: InferenceService

    def __init__(
        self,
        apps: Sequence[Application[Any] | str] = (),
        cameras: Mapping[str, str] | None = None,
        *,
        config: Config | None = None,
        out: str | Path | None = None,
        on_result: Callable[[dict[str, Any]], object] | None = None,
        frames: int | None = None,
        member: ClusterMember | None = None,
        standing: bool = False,
        history: FrameHistory | None = None,
        assembled: bool = False,
        host: NodeHost | None = None,
    ) -> None:
        self._apps = tuple(apps)
        self._uris = dict(cameras or {})
        self._out = None if out is None else Path(out)
        self._standing = standing
        self.host = host or NodeHost()
        self._workers = ApplicationWorkers()
        self._health = HealthMonitor()
        self.owner = OwnerProcess("this node")
        # For a node that is never started.
        weakref.finalize(self, self.owner.call_if_current, self._workers.close)
        try:
            config = config or Config()
            require_delegate_libraries(config.node.devices)
            self.spec = self._resolve(config, {})
        except BaseException:
            self._workers.close()
            raise

        config = self.spec.config
        if not assembled:
            warn_unapplied(config, member=member is not None, history=history is not None)
        self.name = node_name(config.node)
        self._on_result = on_result
        self._started_ns = 0
        self._stopped_ns = 0
        self._joined = False
        self._lock = threading.Lock()
        self._stopping = threading.Event()
        self._finished = threading.Event()
        self.plan: ExecutionPlan | None = None
        self.fallbacks: dict[str, Sequence[str]] = {}  # warnings, by their origin

        self.registry = ModelRegistry(cache_directory(config.node), backends=config.node.backends)
        self.emulated = None if config.emulated is None else EmulatedDevice(config.emulated)
        self.previews = Previews(self._keep_pixels, lambda: self.plan)
        self.ledger = Ledger()
        self.privacy = CameraPrivacy("" if config.cluster is None else config.cluster.site)
        self.privacy.apply(self.spec.cameras)
        self.result_store = ResultStore(config, self.host.sinks(config))
        self.supervisor = CaptureSupervisor()
        self._load = LoadControl(
            lambda: self.inference.executor_pool.device_load(),
            has_peers=lambda: self.inference.member is not None,
            on_unserved=self._note_unserved,
        )
        self.dispatcher = FrameDispatcher(
            lambda: self.pipeline_manager.polled, self._sweep, [self.host.swept], self._load
        )
        self._has_fixed_threads = config.node.threads is not None
        loader = open_sessions(self.registry, config.node, parallel=self._parallel())
        loader.records.workload = workload_of(self.spec)

        self.inference = InferenceService(
            self.name,
            loader,
            self.previews,
            self.ledger,
            self.dispatcher.post,
            member=member,
            device=self.emulated,
            history=history,
            state=state_directory(self.config.node),
            privacy=self.privacy,
        )
        self.executor_pool = self.inference.executor_pool
        self.model_manager = self.inference.model_manager

        self.pipeline_manager = PipelineManager(
            self.inference,
            self.ledger,
            self.result_store,
            self.supervisor,
            state=state_directory(config.node),
            frames=frames,
            standing=standing,
        )

        self.ladder_control = LadderControl(
            lambda: self.feeds.values(),
            self._exchange_pressure,
            self.executor_pool.required_utilisation,
        )
        self.model_lists = ModelLists(
            self.registry,
            self.model_manager,
            self._stopping,
            replan=lambda: self.reconfigurer.replan(),
            is_member=member is not None,
        )
        self._list_status = ListStatus(
            self.model_lists, self.pipeline_manager, self.inference.optional_refusals
        )
        self._spare_control = SpareControl(self.executor_pool.spare_time, self.pipeline_manager)
        self._decode_control = DecodeControl(lambda: self.feeds.values())
        self._thread_control = ThreadControl(
            cores(), self._cpu_load, self.model_manager.use_threads
        )
        self.analysis_rates = AnalysisRates()
        self._plans = PlanBuilder(
            self.registry,
            loader,
            self.inference,
            self.model_lists,
            self._join,
            standing=standing,
            is_finite=frames is not None,
        )
        self._reloader = Reloader(
            self.spec,
            self._plans,
            self.inference,
            self.pipeline_manager,
            self.result_store,
            self.dispatcher,
            switch=self._switch,
            stopping=self._stopping,
            finished=self._finished,
            fallbacks=self.fallbacks,
        )
        self.reconfigurer = Reconfigurer(
            config,
            self._uris,
            self._reloader,
            self._workers,
            self.model_manager.builds,
            self.host,
            resolve=self._resolve,
            check=self._check_reconfigurable,
            stopping=self._stopping,
        )
        self._takeover = DeviceTakeover(
            self.model_manager,
            self.reconfigurer.between_attempts,
            self._reloader.replace_interim_models,
        )

    def _resolve(self, config: Config, loaded: LoadedApplications) -> NodeSpec:
        return resolve(
            config,
            self._apps,
            self._uris,
            out=self._out,
            standing=self._standing,
            workers=self._workers,
            loaded=loaded,
        )

    def _parallel(self) -> int:
        """Returns the number of concurrent inferences.

        It is one, for the lowest latency, unless only throughput matters: when all sources are
        files that are read at full speed.
        """
        sources = self.spec.sources.values()
        if self._standing or not sources or not all(source.lossless for source in sources):
            return 1
        return min(MAX_PARALLEL, self.config.node.threads or cores())

    def _cpu_load(self) -> tuple[int, int, float]:
        """Returns the figures for :class:`ThreadControl`; no work if the thread count is fixed."""
        if self.plan is None or self._has_fixed_threads:
            return 0, 0, 0.0

        workload = workload_of(self.spec)
        deadline_ns = 0 if workload is None else workload.deadline_ns
        work_ns = max((model.work_ns for model in self.model_manager.adjustable_models), default=0)
        return work_ns, deadline_ns, self.executor_pool.utilisation()

    @property
    def config(self) -> Config:
        """Returns the current configuration."""
        return self.spec.config

    @property
    def feeds(self) -> Mapping[str, CameraFeed]:
        """Returns the running cameras, by name."""
        return self.pipeline_manager.feeds

    @property
    def result_streams(self) -> Mapping[tuple[str, str], ResultStream]:
        """Returns the result streams by application and camera, including removed ones."""
        return self.pipeline_manager.result_streams

    @property
    def clocks(self) -> Mapping[tuple[str, str], StageClock]:
        """Returns the operators' timers, by camera and operator id."""
        return self.pipeline_manager.clocks

    def allow_unserved_start(self) -> None:
        """Lets :meth:`start` return while only a long build can provide a model, if the node has a
        web UI, a history or a cluster. That model's frames fail until then. If the build fails, so
        does the node, unless it has peers that may run the model."""
        self._plans.may_start_unserved = True

    def start(
        self, progress: Progress = no_progress, cancel: threading.Event | None = None
    ) -> None:
        """Compiles the applications, loads the models, opens the sinks, then starts the cameras.

        Every model is warmed up first. Live cameras start without an accelerator that needs long to
        build a model, if another device can run it, and move to the accelerator later.

        Args:
            progress: Receives progress reports (see
                :class:`~edgesdk.runtime.models.manager.Progress`).
            cancel: Set it from another thread to make this method raise Cancelled.
        """
        cancel = cancel or threading.Event()
        member = self.inference.member
        spec = self.spec
        try:
            spec.check()
            if any(source.lossless for source in spec.sources.values()):
                self.supervisor.prepare_workers()  # on another core, while the models load
            plan, self.fallbacks["applications"] = self._plans.compile(spec, {}, progress, cancel)
            self.plan = plan
            self.model_manager.check(plan.models)

            if member is not None:
                member.join(self)
                self._joined = True
            models = self._plans.load_models(spec, plan, progress, cancel)
            self.model_manager.keep(models.keys())

            remove_stale()
            history = self.inference.history
            self.result_store.start(
                plan,
                node=self.name,
                out=spec.out,
                on_result=self._on_result,
                history=None if history is None else history.sink,
                standing=self._standing,
            )
            self.ledger.journal = self.result_store.journal

            if cancel.is_set():
                raise Cancelled("stopped before the first frame")
            offered_plans = self._plans.offered_plans(spec, plan)
            operator_ids = self.inference.operator_registry.add(offered_plans)
            sinks = self.result_store.open_declared(plan)
            diff = self.pipeline_manager.prepare(spec, plan, models, sinks, {})
            self._reloader.current = PreparedPlan(
                models, sinks, self.result_store.shared_sinks, offered_plans, operator_ids, diff
            )

            if member is not None:
                member.attach()
            self._started_ns = time.monotonic_ns()
            self.executor_pool.start()
            self._switch(diff, {})
            self._workers.keep(spec.applications)
            self.dispatcher.start()
            self._takeover.start(has_peers=member is not None)
        except BaseException:
            self.stop()
            raise

    def apply(
        self,
        config: Config,
        progress: Progress = no_progress,
        cancel: threading.Event | None = None,
        *,
        states: States | None = None,
        awaiting: Mapping[str, int] | None = None,
        keep_quarantine: bool = False,
        may_postpone: bool = False,
        resumes: bool = False,
    ) -> Changes:
        """Switches a running standing node to *config* without disturbing unchanged streams.

        Models are loaded first, while the node keeps running. The method returns the changes once
        removed streams have finished, which takes at most two seconds unless an operator hangs.
        Concurrent calls take turns, but one that waits for a build lets the others pass.

        *states* holds operator states from another node for the operators that start now. Cameras
        in *awaiting* wait for their states until the time given there, extended by the time spent
        on loading. Quarantined applications are restarted, unless *keep_quarantine* is set and they
        are unchanged.

        It waits for an accelerator's build if a running stream would otherwise lose its results.
        With *may_postpone*, it raises BackendError instead, and the build goes on for a later call.
        If that call *resumes* it, it runs the applications as they were loaded the first time.

        It raises the same errors as the constructor and :meth:`start`, and Cancelled if the node
        was stopped. After an error, the node is unchanged.
        """
        self.owner.require()
        submitted = self.reconfigurer.pending(_WHOLE_CONFIG) if resumes else None
        if submitted is None or submitted.change.config != config:
            change = Change(
                _WHOLE_CONFIG,
                config=config,
                rereads=None,
                lifts_quarantine=not keep_quarantine,
                states=states or {},
                awaiting=awaiting or {},
                progress=progress,
                cancel=cancel,
            )
            submitted = self.reconfigurer.submit(change)
        return self.reconfigurer.wait(submitted, may_postpone=may_postpone)

    def _check_reconfigurable(self) -> None:
        self.owner.require()
        if not self._standing:
            raise UsageError(
                "this node cannot be reconfigured; create it with Node(..., standing=True)"
            )
        if not self.ready:
            raise UsageError("start the node before reconfiguring it")

    @property
    def reload_awaits_build(self) -> bool:
        """Whether :meth:`apply` was postponed, and a build that it needs is still running."""
        return self.reconfigurer.awaits_build()

    def switch_cameras(self, opening: Collection[str], closing: Collection[str]) -> None:
        """Opens and closes cameras that have ``nodes``, as their sharing with peers requires.

        Nothing is compiled or loaded. It raises as :meth:`apply` does, and waits for that.
        """
        self.reconfigurer.switch_cameras(opening, closing)

    def wait(self, timeout: float | None = None) -> bool:
        """Waits until every camera has ended (or reached ``frames``) and all results are emitted.

        Returns False if *timeout* seconds pass first. Raises EdgeError if the node itself has
        failed.
        """
        self.owner.require()
        ended = self._finished.wait(timeout)
        self.check()
        return ended

    @property
    def has_failed(self) -> bool:
        """Whether :meth:`check` raises."""
        return self.dispatcher.failure is not None or self._takeover.failure is not None

    def check(self) -> None:
        """Raises EdgeError if the node itself has failed."""
        if self._takeover.failure is not None:
            raise self._takeover.failure
        failure = self.dispatcher.failure
        if failure is not None:
            raise EdgeError(f"the dispatcher thread failed: {failure!r}") from failure

    def stop(self) -> None:
        """Finishes in-flight frames, flushes the sinks and stops, within 2 s. Idempotent.

        Operators with ``close()`` get up to 10 s more; see :attr:`close_errors`.
        """
        if not self.owner.is_current:
            return
        with self._lock:
            if self._stopped_ns:
                return
            self._stopped_ns = time.monotonic_ns()
        self._stopping.set()
        self.model_lists.close()
        self._takeover.close()
        self._plans.close()
        self.model_manager.interrupt()
        start_s = time.monotonic()

        def remaining(step_end_s: float) -> float:
            return max(0.0, start_s + step_end_s - time.monotonic())

        capture_closer = threading.Thread(target=self.supervisor.close, daemon=True)
        if self.dispatcher.running:
            self._finished.clear()
            sweep = partial(self._sweep, time.monotonic_ns())  # the cameras may have ended already
            self.dispatcher.post([self.pipeline_manager.finish, capture_closer.start, sweep])
            self._finished.wait(_FINISH_S)
        else:
            capture_closer.start()

        if self._joined:
            self.inference.close_member()
        executors = self.executor_pool.executors.values()
        busy_executors = [
            executor for executor in executors if not executor.stop(remaining(_EXECUTORS_S))
        ]
        self.inference.operator_registry.stop()
        self.inference.operator_runner.drop_queued()
        self.dispatcher.post([self.pipeline_manager.abandon])
        self.dispatcher.stop(remaining(_DISPATCHER_S))
        if capture_closer.ident is not None:
            capture_closer.join(remaining(_DISPATCHER_S))

        self.pipeline_manager.identities.close()
        history = self.inference.history
        # In parallel: with a hung disk, each would wait for its full timeout.
        history_closer = threading.Thread(
            target=None if history is None else history.close, daemon=True
        )
        history_closer.start()
        self.result_store.close(max(_SINKS_MIN_S, remaining(_SINKS_S)))
        self.pipeline_manager.totals.close(max(_SINKS_MIN_S, remaining(_SINKS_S)))
        self.pipeline_manager.operators.keep(())
        self.inference.operator_runner.stop()
        self._workers.close()  # after the sinks and operators, whose code may run there
        history_closer.join()
        self.previews.close()

        if busy_executors:
            atexit.register(lambda: [executor.stop(EXIT_S) for executor in busy_executors])
        else:
            # Unloading a model waits for its inference, and a hung one has already timed out.
            self.model_manager.close()
        self._finished.set()

    def __enter__(self) -> Node:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def snapshot(self) -> NodeSnapshot:
        """Returns the node's current status. It is cheap enough to call twice per second."""
        has_started = self.ready
        return take_snapshot(
            self._status_sources(),
            name=self.name,
            has_started=has_started,
            not_ready=self.not_ready() if has_started else tuple(sorted(self.spec.cameras)),
            health=self.health(),
        )

    def health(self) -> dict[str, ApplicationHealth]:
        """Returns the state, restart count and last error of each application, by name."""
        return {app.name: self._health.of(app) for app in self.spec.applications}

    def summary(self) -> RunSummary:
        """Returns the counters so far, or the final ones after :meth:`stop`."""
        return summarise(self._status_sources())

    def _status_sources(self) -> StatusSources:
        return StatusSources(
            self.spec,
            self.seconds,
            self.fallback_warnings(),
            self.inference,
            self.pipeline_manager,
            self.result_store,
            self.analysis_rates,
            self.emulated,
            self.host,
            self._list_status.shares,
        )

    def preview(self, camera: str, *, small: bool = False) -> Preview:
        """Opens a live preview of *camera*; close it when done.

        A *small* one may show the camera's sub-stream. Raises KeyError for an unknown camera.
        """
        if camera not in self.spec.cameras:
            raise KeyError(camera)
        recorded_frame = partial(self.pipeline_manager.recorded_frame, camera)
        main_image = partial(self.pipeline_manager.main_stream_image, camera)
        return self.previews.open(
            camera, small=small, recorded_frame=recorded_frame, main_image=main_image
        )

    def observe(self, observer: Observer, *, every_frame: bool = False) -> None:
        """Calls *observer* with each passed frame, its pixels and its results.

        With *every_frame*, the node's observers also receive skipped and held frames, without
        results.

        Register it before :meth:`start`. It runs on the dispatcher thread, so it must return
        quickly and copy any data that it keeps.
        """
        self.inference.observers.append(observer)
        self.inference.observes_every_frame |= every_frame

    def publishes_images(self, camera: str) -> bool:
        """Returns whether the frames of *camera*'s events go to Home Assistant."""
        assistant = self.config.home_assistant
        return assistant is not None and assistant.images and self.privacy.allows(camera, None)

    def _needs_event_images(self, camera: str) -> bool:
        rules = self.config.notifications.values()
        is_attached = any(
            rule.image and not rule.problems and rule.covers(camera) for rule in rules
        )
        return self.publishes_images(camera) or (is_attached and self.privacy.allows(camera, None))

    def report(self, outcomes: Sequence[Outcome]) -> None:
        """Accepts the *outcomes* of requests that the cluster member routed."""
        self.inference.report(outcomes)

    @property
    def sinks(self) -> dict[str, SinkStats]:
        """Returns each sink's delivery counters, by name."""
        return self.result_store.stats()

    @property
    def close_errors(self) -> tuple[str, ...]:
        """Returns a message for each operator whose ``close()`` failed or did not return."""
        return tuple(self.pipeline_manager.operators.errors)

    @property
    def seconds(self) -> float:
        """Returns the node's run time in seconds."""
        if not self._started_ns:
            return 0.0
        return ((self._stopped_ns or time.monotonic_ns()) - self._started_ns) / 1e9

    @property
    def seconds_silent(self) -> float:
        """Returns the seconds since the dispatcher's last heartbeat, which comes every 2 s."""
        if not self._started_ns:
            return 0.0
        return (time.monotonic_ns() - max(self.dispatcher.swept_ns, self._started_ns)) / 1e9

    @property
    def placed(self) -> bool:
        """Returns whether a cluster member routes the inferences of live cameras."""
        return self.inference.member is not None

    @property
    def ready(self) -> bool:
        """Returns whether the node has started."""
        return self._started_ns > 0

    def not_ready(self) -> tuple[str, ...]:
        """Returns the reason for each model that neither this node nor a peer runs."""
        reasons = []
        for feed in self.feeds.values():
            for port in feed.pipeline.ports.values():
                if isinstance(port.model, RemoteModel) and port.terms is None:
                    reasons.append(port.model.obstacle)

        member = self.inference.model_sharing_member
        if self.model_manager.remote and member is not None:
            reasons += member.not_ready()
        return tuple(dict.fromkeys(reasons))

    def model_cards(self) -> list[ModelCard]:
        """Returns the cards of the applications' models, also of those without a camera here."""
        operators: list[PlannedOperator] = []
        for plan in (self.plan, self._plans.idle_plan):
            if plan:
                operators += plan.operators
        cards = [*(operator.model for operator in operators), *self.model_lists.cards.values()]
        return [card for card in cards if isinstance(card, ModelCard)]

    def fallback_warnings(self) -> tuple[str, ...]:
        """Returns a warning, with its remedy, for each fallback model in use."""
        return tuple(text for warnings in list(self.fallbacks.values()) for text in warnings)

    def _join(self) -> None:
        member = self.inference.member
        if member is not None and not self._joined:
            member.join(self)
            self._joined = True

    def _exchange_pressure(self, pressure: Pressure) -> Sequence[Pressure]:
        member = self.inference.member
        return () if member is None else member.exchange_pressure(pressure)

    def _switch(self, diff: PipelineDiff, awaiting: Mapping[str, int]) -> None:
        """Applies *diff*. Runs on the dispatcher."""
        self.privacy.apply(diff.spec.cameras)
        self.result_store.rotate(diff.spec.config.results)
        self.inference.note_sources(diff.spec.sources, diff.begin)
        self.pipeline_manager.switch(diff, awaiting)
        self.spec = diff.spec
        self.plan = diff.plan
        self.model_lists.follow(diff.spec, diff.plan)
        self.previews.resume(self.feeds)

    def _sweep(self, now_ns: int) -> None:
        """Acknowledges delivered records and checks whether the run is complete."""
        self.result_store.acknowledge()
        if self.pipeline_manager.close_ended() and self.pipeline_manager.ended:
            self._finished.set()
        self.ladder_control.poll(now_ns)
        self._spare_control.poll(now_ns)
        self.fallbacks["lists"] = self._list_status.warnings()
        self._decode_control.poll(now_ns)
        self._thread_control.poll(now_ns)
        self.analysis_rates.blames_devices = self._load.are_devices_busy
        self.analysis_rates.poll(self.feeds.values(), now_ns)
        backlogs = (feed.pipeline.backlog for feed in self.feeds.values())
        self._health.poll(lambda: self.spec.applications, backlogs, now_ns)
        self.pipeline_manager.identities.poll(now_ns)

    def _note_unserved(self, feed: CameraFeed, frames: int) -> None:
        """Tells the peers of a camera's unread *frames*, so that they load its first model."""
        member = self.inference.member
        if member is not None and (inferences := feed.pipeline.graph.inferences):
            member.note_unserved(feed.pipeline.ports[inferences[0].index].model.digest, frames)

    def _keep_pixels(self, camera: str, keep: bool, full_frames: bool) -> None:
        feed = self.feeds.get(camera)
        if feed is not None:
            is_observed = bool(self.inference.observers) or self._needs_event_images(camera)
            feed.pipeline.keep_pixels = keep or is_observed
            feed.main_stream_images.show(full_frames)
            feed.watch(
                keep or self.inference.observes_every_frame,
                full_frames=full_frames or bool(self.inference.observers),
            )
            self.dispatcher.wake()
