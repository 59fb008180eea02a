"""Switches a running node to another configuration, without disturbing unchanged streams."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import msgspec

from edgesdk.errors import Cancelled, EdgeError
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.runtime.models.builds.device_builds import StillBuilding
from edgesdk.runtime.models.loaded_model import KnownModel
from edgesdk.runtime.node_spec import Changes, NodeSpec, Pairs, compare
from edgesdk.runtime.pipeline.operator_state import States
from edgesdk.sinks import Sink

if TYPE_CHECKING:
    from edgesdk.runtime.delivery.result_store import ResultStore
    from edgesdk.runtime.inference_service import InferenceService
    from edgesdk.runtime.management.inputs import Change
    from edgesdk.runtime.pipeline.dispatcher import FrameDispatcher
    from edgesdk.runtime.pipeline_manager import PipelineDiff, PipelineManager
    from edgesdk.runtime.plan_builder import PlanBuilder

# The previous plan's frames have completed or been dropped within this time.
_SETTLE_S = 6.0
_SWITCH_S = 10.0
_CLOSE_SINKS_S = 1.0
_POLL_S = 0.02


@dataclass(frozen=True)
class PreparedPlan:
    """What a configuration needs in order to run."""

    models: dict[str, KnownModel]
    declared_sinks: list[Sink]
    shared_sinks: list[Sink]
    offered_plans: list[ExecutionPlan]
    operator_ids: frozenset[str]
    diff: PipelineDiff


class Reloader:
    """Reconfigures the parts of a node that starts with *spec*. Only its Reconfigurer calls it.

    A reload has three steps: do everything that can fail while the node keeps running, switch on
    the dispatcher between two frames, and release what is no longer used.

    plans: the node's, which its start uses too.
    switch: puts prepared pipelines into use, given the cameras that await states.
    stopping: is set when the node stops.
    finished: is set while all cameras have ended.
    fallbacks: receives a warning for each fallback model.

    Attributes:
        current: What the node runs now. Its start sets it first.
    """

    def __init__(
        self,
        spec: NodeSpec,
        plans: PlanBuilder,
        inference: InferenceService,
        pipelines: PipelineManager,
        result_store: ResultStore,
        dispatcher: FrameDispatcher,
        *,
        switch: Callable[[PipelineDiff, Mapping[str, int]], None],
        stopping: threading.Event,
        finished: threading.Event,
        fallbacks: dict[str, Sequence[str]],
    ) -> None:
        self._models = inference.model_manager
        self._operators = inference.operator_registry
        self._executor_pool = inference.executor_pool
        self._pipelines = pipelines
        self._result_store = result_store
        self._dispatcher = dispatcher
        self._plans = plans
        self._switch_pipelines = switch
        self._stopping = stopping
        self._finished = finished
        self._fallbacks = fallbacks
        self._first_config = spec.config
        self.current: PreparedPlan | None = None
        self._reloads = 0
        # By stream, the reload that started it.
        self._since: Pairs = dict.fromkeys(spec.pairs, 0)

    @property
    def spec(self) -> NodeSpec:
        assert self.current is not None
        return self.current.diff.spec

    def unload_unless_running(self, digests: AbstractSet[str]) -> None:
        assert self.current is not None
        self._models.unload_all(digests - self.current.diff.plan.models.keys())

    def reload(
        self,
        spec: NodeSpec,
        change: Change,
        cancel: threading.Event,
        held: Collection[str],
        commit: Callable[[], None] = lambda: None,
    ) -> Changes:
        """Switches the node to *spec*, and calls *commit* on the dispatcher just before that.

        The models *held* stay loaded. Raises as ``Node.apply``, and then has released what it
        loaded, except after StillBuilding.
        """
        progress = change.progress
        assert self.current is not None
        old_spec = self.current.diff.spec
        old_plan = self.current.diff.plan
        spec.check(old_spec)
        self._reloads += 1
        start_ns = time.monotonic_ns()
        since = spec.since(old_spec, self._since, self._reloads)
        plan, fallbacks = self._plans.compile(spec, since, progress, cancel)
        self._models.check(plan.models)

        sinks = self._result_store.sinks
        old_models = set(self._models.models)
        old_builds = set(self._models.builds.in_progress())
        old_operator_ids = self._operators.ids
        old_sinks = sinks.opened()
        prepared: PreparedPlan | None = None
        try:
            models = self._plans.load_models(spec, plan, progress, cancel)
            prepared = self._prepare(spec, plan, models, change.states)
            self._switch(prepared, since, change.awaiting, start_ns, commit)
        except StillBuilding as error:  # its models and builds stay for the next attempt
            error.models = frozenset(plan.models)
            raise
        except BaseException:
            if prepared is not None:
                self._pipelines.disconnect(prepared.diff.pipelines.values())
            self._pipelines.close_unused()
            self._operators.keep(old_operator_ids)
            self._models.keep(self.current.models.keys())
            self._models.unload_all(self._models.models.keys() - old_models)
            new_builds = set(self._models.builds.in_progress()) - old_builds
            self._models.unload_all(build.card.digest for build in new_builds)
            sinks.close_some(set(sinks.opened()) - set(old_sinks), _CLOSE_SINKS_S)
            raise

        self._fallbacks["applications"] = fallbacks
        self._release_unused(prepared, plan)
        unloaded = self._models.settle(prepared.models, old_plan.models, held)
        loaded = (self._models.models.keys() & prepared.models.keys()) - old_models
        return msgspec.structs.replace(
            compare(old_spec, spec, old_plan, plan, first_config=self._first_config),
            models_loaded=sorted(prepared.models[digest].card.name for digest in loaded),
            models_unloaded=sorted(unloaded),
        )

    def replace_interim_models(self) -> None:
        """Moves the pipelines to the successors of their interim models. Raises as a reload."""
        assert self.current is not None
        self._models.on_loaded()
        models = self.current.models.values()
        if any(self._models.successor_of(model) is not model for model in models):
            self.switch_cameras((), ())

    def switch_cameras(self, opening: Collection[str], closing: Collection[str]) -> None:
        """Implements :meth:`Node.switch_cameras <edgesdk.runtime.Node.switch_cameras>`."""
        current = self.current
        assert current is not None
        plan = current.diff.plan
        models = {
            digest: self._models.successor_of(model) for digest, model in current.models.items()
        }
        diff: PipelineDiff | None = None
        try:
            diff = self._pipelines.prepare(
                current.diff.spec,
                plan,
                models,
                current.declared_sinks,
                {},
                opening=opening,
                closing=closing,
            )
            prepared = replace(current, models=models, diff=diff)
            self._switch(prepared, self._since, {}, time.monotonic_ns())
        except BaseException:
            if diff is not None:
                self._pipelines.disconnect(diff.pipelines.values())
            self._pipelines.close_unused()
            raise
        self._release_unused(prepared, plan)

    def _prepare(
        self, spec: NodeSpec, plan: ExecutionPlan, models: dict[str, KnownModel], states: States
    ) -> PreparedPlan:
        declared_sinks = self._result_store.open_declared(plan)
        shared_sinks = self._shared_sinks(spec)
        offered_plans = self._plans.offered_plans(spec, plan)
        operator_ids = self._operators.add(offered_plans)
        diff = self._pipelines.prepare(spec, plan, models, declared_sinks, states)
        self._models.on_loaded()  # a balancer drops the frames of what it does not know yet
        return PreparedPlan(models, declared_sinks, shared_sinks, offered_plans, operator_ids, diff)

    def _shared_sinks(self, after: NodeSpec) -> list[Sink]:
        """Returns the sinks that receive the records of all applications from now on."""
        store = self._result_store
        assert self.current is not None
        before = self.current.diff.spec
        if after.out == before.out:
            return store.shared_sinks
        old_file = None if before.out is None else str(before.out)
        sinks = [
            sink
            for sink in store.shared_sinks
            if not (sink.writes_file and sink.target == old_file)
        ]
        if after.out is not None:
            sinks.append(store.sinks.open("jsonl", {"path": after.out}))
        return sinks

    def _switch(
        self,
        prepared: PreparedPlan,
        since: Pairs,
        awaiting: Mapping[str, int],
        start_ns: int,
        commit: Callable[[], None] = lambda: None,
    ) -> None:
        """Puts *prepared* into use on the dispatcher. Raises Cancelled and EdgeError."""
        deadline = time.monotonic() + _SWITCH_S
        switched = threading.Event()

        def switch() -> None:
            if self._stopping.is_set() or time.monotonic() >= deadline:
                return
            commit()
            self._finished.clear()  # there may be cameras again
            self._since = since
            self.current = prepared
            # A result file without a successor stays until the frames in flight have finished.
            if prepared.diff.spec.out is not None:
                self._result_store.shared_sinks = prepared.shared_sinks
            spent_ns = time.monotonic_ns() - start_ns
            extended = {camera: until_ns + spent_ns for camera, until_ns in awaiting.items()}
            self._switch_pipelines(prepared.diff, extended)
            switched.set()

        self._dispatcher.call(switch, _SWITCH_S)
        if not switched.is_set():
            if self._stopping.is_set():
                raise Cancelled("the node was stopped")
            raise EdgeError("the node's dispatcher does not respond")

    def _release_unused(self, prepared: PreparedPlan, plan: ExecutionPlan) -> None:
        """Waits for the previous plan's frames, then closes its pipelines, sinks and operators."""
        diff = prepared.diff
        store = self._result_store
        self._operators.rebind(prepared.offered_plans)
        self._models.keep(prepared.models.keys())

        deadline = time.monotonic() + _SETTLE_S
        while not self._pipelines.settled() and time.monotonic() < deadline:
            if self._stopping.wait(_POLL_S):
                break

        def forget() -> None:
            self._pipelines.forget(diff)
            store.shared_sinks = prepared.shared_sinks

        self._dispatcher.call(forget, _SWITCH_S)
        self._pipelines.disconnect(diff.replaced)
        self._pipelines.close_unused(diff.pipelines.values())
        self._pipelines.hand_over(diff)
        self._executor_pool.weigh(plan)

        used = {*prepared.shared_sinks, *prepared.declared_sinks, *store.service_sinks}
        unused = set(store.sinks.opened()) - used
        if unused:
            store.sinks.close_some(unused, _CLOSE_SINKS_S)
            self._dispatcher.call(lambda: store.forget(unused), _SWITCH_S)
        self._operators.keep(prepared.operator_ids)
