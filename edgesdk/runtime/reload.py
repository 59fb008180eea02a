"""Switches a running node to another configuration, without disturbing unchanged streams."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import msgspec

from edgesdk.errors import Cancelled, EdgeError
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.runtime.models.manager import Progress
from edgesdk.runtime.models.session import KnownModel
from edgesdk.runtime.node_spec import Changes, NodeSpec, Pairs, compare
from edgesdk.runtime.pipeline.operator_state import States
from edgesdk.sinks import Sink

if TYPE_CHECKING:
    from edgesdk.runtime.node import Node
    from edgesdk.runtime.pipeline_manager import PipelineDiff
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
    """Reconfigures *node*, which has its first configuration now. The node serialises the calls.

    A reload has three steps: do everything that can fail while the node keeps running, switch on
    the dispatcher between two frames, and release what is no longer used.

    plans: the node's, which its start uses too.
    switch: puts prepared pipelines into use, given the cameras that await states.
    stopping: is set when the node stops.
    finished: is set while all cameras have ended.

    Attributes:
        current: What the node runs now. Its start sets it first.
    """

    def __init__(
        self,
        node: Node,
        plans: PlanBuilder,
        switch: Callable[[PipelineDiff, Mapping[str, int]], None],
        stopping: threading.Event,
        finished: threading.Event,
    ) -> None:
        self._node = node
        self._plans = plans
        self._switch_pipelines = switch
        self._stopping = stopping
        self._finished = finished
        self._first_config = node.config
        self.current: PreparedPlan | None = None
        self._reloads = 0
        # By stream, the reload that started it.
        self._since: Pairs = dict.fromkeys(node.spec.pairs, 0)

    def reload(
        self,
        spec: NodeSpec,
        progress: Progress,
        cancel: threading.Event,
        states: States,
        awaiting: Mapping[str, int],
    ) -> Changes:
        """Implements :meth:`Node.apply <edgesdk.runtime.Node.apply>`."""
        node = self._node
        old_spec = node.spec
        old_plan = node.plan
        assert old_plan is not None
        spec.check(old_spec)
        self._reloads += 1
        start_ns = time.monotonic_ns()
        since = spec.since(old_spec, self._since, self._reloads)
        plan, fallbacks = self._plans.compile(spec, since, progress, cancel)
        node.model_manager.check(plan.models)

        operators = node.inference.operator_registry
        sinks = node.result_store.sinks
        old_models = set(node.model_manager.models)
        old_operator_ids = operators.ids
        old_sinks = sinks.opened()
        prepared: PreparedPlan | None = None
        try:
            prepared = self._prepare(spec, plan, progress, cancel, states)
            self._switch(prepared, since, awaiting, start_ns)
        except BaseException:
            if prepared is not None:
                node.pipeline_manager.disconnect(prepared.diff.pipelines.values())
            node.pipeline_manager.close_unused()
            operators.keep(old_operator_ids)
            node.model_manager.unload_all(node.model_manager.models.keys() - old_models)
            sinks.close_some(set(sinks.opened()) - set(old_sinks), _CLOSE_SINKS_S)
            raise

        node.fallbacks["applications"] = fallbacks
        self._release_unused(prepared, plan)
        unloaded = node.model_manager.settle(prepared.models, old_plan.models)
        loaded = (node.model_manager.models.keys() & prepared.models.keys()) - old_models
        return msgspec.structs.replace(
            compare(old_spec, spec, old_plan, plan, first_config=self._first_config),
            models_loaded=sorted(prepared.models[digest].card.name for digest in loaded),
            models_unloaded=sorted(unloaded),
        )

    def switch_cameras(self, opening: Collection[str], closing: Collection[str]) -> None:
        """Implements :meth:`Node.switch_cameras <edgesdk.runtime.Node.switch_cameras>`."""
        current = self.current
        pipelines = self._node.pipeline_manager
        assert current is not None
        plan = current.diff.plan
        diff: PipelineDiff | None = None
        try:
            diff = pipelines.prepare(
                current.diff.spec,
                plan,
                current.models,
                current.declared_sinks,
                {},
                opening=opening,
                closing=closing,
            )
            prepared = replace(current, diff=diff)
            self._switch(prepared, self._since, {}, time.monotonic_ns())
        except BaseException:
            if diff is not None:
                pipelines.disconnect(diff.pipelines.values())
            pipelines.close_unused()
            raise
        self._release_unused(prepared, plan)

    def _prepare(
        self,
        spec: NodeSpec,
        plan: ExecutionPlan,
        progress: Progress,
        cancel: threading.Event,
        states: States,
    ) -> PreparedPlan:
        node = self._node
        models = self._plans.load_models(spec, plan, progress, cancel)
        declared_sinks = node.result_store.open_declared(plan)
        shared_sinks = self._shared_sinks(node.spec, spec)
        offered_plans = self._plans.offered_plans(spec, plan)
        operator_ids = node.inference.operator_registry.add(offered_plans)
        diff = node.pipeline_manager.prepare(spec, plan, models, declared_sinks, states)
        return PreparedPlan(models, declared_sinks, shared_sinks, offered_plans, operator_ids, diff)

    def _shared_sinks(self, before: NodeSpec, after: NodeSpec) -> list[Sink]:
        """Returns the sinks that receive the records of all applications from now on."""
        store = self._node.result_store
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
        self, prepared: PreparedPlan, since: Pairs, awaiting: Mapping[str, int], start_ns: int
    ) -> None:
        """Puts *prepared* into use on the dispatcher. Raises Cancelled and EdgeError."""
        node = self._node
        deadline = time.monotonic() + _SWITCH_S
        switched = threading.Event()

        def switch() -> None:
            if self._stopping.is_set() or time.monotonic() >= deadline:
                return
            self._finished.clear()  # there may be cameras again
            self._since = since
            self.current = prepared
            # A result file without a successor stays until the frames in flight have finished.
            if prepared.diff.spec.out is not None:
                node.result_store.shared_sinks = prepared.shared_sinks
            spent_ns = time.monotonic_ns() - start_ns
            extended = {camera: until_ns + spent_ns for camera, until_ns in awaiting.items()}
            self._switch_pipelines(prepared.diff, extended)
            switched.set()

        node.dispatcher.call(switch, _SWITCH_S)
        if not switched.is_set():
            if self._stopping.is_set():
                raise Cancelled("the node was stopped")
            raise EdgeError("the node's dispatcher does not respond")

    def _release_unused(self, prepared: PreparedPlan, plan: ExecutionPlan) -> None:
        """Waits for the previous plan's frames, then closes its pipelines, sinks and operators."""
        node = self._node
        diff = prepared.diff
        pipelines = node.pipeline_manager
        store = node.result_store
        operators = node.inference.operator_registry
        operators.rebind(prepared.offered_plans)
        node.model_manager.keep(prepared.models.keys())

        deadline = time.monotonic() + _SETTLE_S
        while not pipelines.settled() and time.monotonic() < deadline:
            if self._stopping.wait(_POLL_S):
                break

        def forget() -> None:
            pipelines.forget(diff)
            store.shared_sinks = prepared.shared_sinks

        node.dispatcher.call(forget, _SWITCH_S)
        pipelines.disconnect(diff.replaced)
        pipelines.close_unused(diff.pipelines.values())
        pipelines.hand_over(diff)
        node.executor_pool.weigh(plan)

        used = {*prepared.shared_sinks, *prepared.declared_sinks, *store.service_sinks}
        unused = set(store.sinks.opened()) - used
        if unused:
            store.sinks.close_some(unused, _CLOSE_SINKS_S)
            node.dispatcher.call(lambda: store.forget(unused), _SWITCH_S)
        operators.keep(prepared.operator_ids)
