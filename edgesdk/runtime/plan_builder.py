"""Compiles a node's specification and loads its models, for the start and for each reload."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING

from edgesdk.capture.source import Kind, Source
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.models.choices import ClusterChoice
from edgesdk.models.remote import in_daemon_thread
from edgesdk.runtime.execution.request import MAX_GROUP
from edgesdk.runtime.models.builds.wait_limits import UNLIMITED, WaitLimits, wait_limits
from edgesdk.runtime.models.choice import compile_with_choices
from edgesdk.runtime.models.fallbacks import end_fallbacks, retry_downloads
from edgesdk.runtime.models.loaded_model import KnownModel
from edgesdk.runtime.models.manager import (
    ModelManager,
    Progress,
    download_progress,
    raise_if_cancelled,
)
from edgesdk.runtime.models.session import BATCHES, ModelLoader
from edgesdk.runtime.models.workload import InferenceWorkload, inference_rate
from edgesdk.runtime.node_spec import NodeSpec, Pairs
from edgesdk.runtime.pipeline.ladders import with_ladders
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.runtime.inference_service import InferenceService
    from edgesdk.runtime.models.model_lists import ModelLists

# Each inference evicts everything else from the CPU caches. If latency does not matter, pre- and
# postprocessing are therefore grouped for as many inferences as fit into this time.
_SERIAL_NS = 160_000_000
# Few frames can stay in the ring meanwhile, and one lane must not take them all.
_SERIAL_HELD_NS = 10_000_000
# A member does not know its peers' deadlines, so it stays fast enough for this one.
_PEER_DEADLINE_NS = SECOND
_INTERIM_SHARE_OF_DEADLINE = 0.5


def workload_of(spec: NodeSpec, plan: ExecutionPlan | None = None) -> InferenceWorkload | None:
    """Returns the workload of *spec*, whose rate is 0 without its *plan*. Returns None if the
    node must infer as fast as it can."""
    # Clients' deadlines are not known in advance, and the threads may affect the last bits.
    is_exact = any(application.exact for application in spec.applications)
    has_files = any(source.lossless for source in spec.sources.values())
    if spec.config.serve is not None or is_exact or has_files or not spec.applications:
        return None

    deadline_ns = min(application.deadline_ns for application in spec.applications)
    if spec.config.cluster is not None:
        deadline_ns = min(deadline_ns, _PEER_DEADLINE_NS)
    return InferenceWorkload(0.0 if plan is None else inference_rate(plan), deadline_ns)


def _can_wait(source: Source) -> bool:
    """Returns whether *source* loses nothing by starting later."""
    is_endless = source.live or source.loop or (source.kind is Kind.SYNTHETIC and not source.frames)
    return source.lossless or not is_endless


def _streams_of(plan: ExecutionPlan, digest: str) -> set[tuple[str, str]]:
    """Returns the application and camera of each stream that needs the model *digest*."""
    streams = set()
    for operator in plan.operators:
        if operator.card_digest == digest and not operator.is_optional:
            streams |= {(application, operator.camera) for application in operator.applications}
    return streams


def prepare_models(
    plan: ExecutionPlan,
    manager: ModelManager,
    registry: ModelRegistry,
    progress: Progress,
    cancel: threading.Event,
    *,
    standing: bool = False,
    limits: Callable[[str], WaitLimits] = lambda digest: UNLIMITED,
) -> dict[str, KnownModel]:
    """Downloads the missing models of *plan*, and returns all of its models by card digest.

    Each is passed to :meth:`ModelManager.own`, with the *limits* for its digest.

    A *standing* (long-lived) node asks for every batch size, because future streams are unknown.
    Raises ModelError, BackendError, Cancelled or NetworkUnavailable; models that were already
    loaded stay loaded.
    """
    cards = {card.digest: card for card in plan.required_cards if isinstance(card, ModelCard)}
    missing = [card for card in cards.values() if manager.must_download(card)]
    if missing:
        registry.pull(missing, download_progress(progress, cancel))

    loaded = {}
    for digest, card in cards.items():
        raise_if_cancelled(cancel)
        progress(f"loading {card.name}", None)
        if standing:  # a short run would rather start sooner
            manager.compare_runtimes(card, cancel)
        loaded[digest] = manager.own(
            card,
            batches=BATCHES if standing else _batches_wanted(plan, digest),
            progress=lambda part, step: progress(step, part),
            cancel=cancel,
            limits=limits(digest),
        )
    return loaded


def _batches_wanted(plan: ExecutionPlan, digest: str) -> tuple[int, ...]:
    """Returns the batch sizes that the model *digest* may need: 1 for one stream of frames."""
    operators = [operator for operator in plan.operators if operator.card_digest == digest]
    has_crops = any(len(operator.inputs) > 1 for operator in operators)
    largest = MAX_GROUP if has_crops else min(MAX_GROUP, len(operators))
    return tuple(size for size in BATCHES if size <= largest)


class PlanBuilder:
    """Builds the plans of one node. One thread at a time may use it.

    join: makes the node join its cluster, unless it has.
    standing: whether the node can be reconfigured.
    is_finite: whether it reads only a given number of frames.

    Attributes:
        idle_plan: The last plan of the applications that have no camera here.
        may_start_unserved: See :meth:`Node.allow_unserved_start`.
    """

    def __init__(
        self,
        registry: ModelRegistry,
        loader: ModelLoader,
        inference: InferenceService,
        model_lists: ModelLists,
        join: Callable[[], None],
        *,
        standing: bool,
        is_finite: bool = False,
    ) -> None:
        self._registry = registry
        self._loader = loader
        self._inference = inference
        self._model_lists = model_lists
        self._join = join
        self._standing = standing
        self._is_finite = is_finite
        self._retry: Future[None] | None = None
        self._closed = threading.Event()
        self.idle_plan: ExecutionPlan | None = None
        self.may_start_unserved = False

    def compile(
        self, spec: NodeSpec, since: Pairs, progress: Progress, cancel: threading.Event
    ) -> tuple[ExecutionPlan, list[str]]:
        """Returns the plan, and a warning for each fallback model in it. Raises EdgeError."""
        warnings: list[str] = []
        cluster = self._cluster_choice(spec, cancel)
        # A recount needs the model of the stored values, and a reload keeps the running one.
        is_live = all(source.kind is not Kind.RECORDING for source in spec.sources.values())
        if is_live and self._model_lists.running is None:
            end_fallbacks(spec, self._registry)
        plan = compile_with_choices(
            spec, since, self._registry, progress, cancel, warn=warnings.append, cluster=cluster
        )
        if is_live and self._registry._chooser.awaited():
            self._retry_downloads()
        plan = with_ladders(plan, spec, self._registry.resolve)
        return self._model_lists.add_to(plan, spec, progress, cancel), warnings

    def _retry_downloads(self) -> None:
        """Retries in the background until :meth:`close`, so that no start waits."""
        if self._retry is None or self._retry.done():
            retry = partial(retry_downloads, self._registry, self._closed)
            self._retry = in_daemon_thread(retry, "models")

    def close(self) -> None:
        """Ends the retries of downloads. Does not wait."""
        self._closed.set()

    def load_models(
        self,
        spec: NodeSpec,
        plan: ExecutionPlan,
        progress: Progress,
        cancel: threading.Event,
    ) -> dict[str, KnownModel]:
        """Loads the models of *spec* compiled as *plan*. Returns the required ones by digest.

        Raises StillBuilding if a running stream would have to wait for a long build.
        """
        inference = self._inference
        holds_frames = plan.shares_pixels or inference.observers or spec.config.web.has_ui
        self._loader.serial_ns = _SERIAL_HELD_NS if holds_frames else _SERIAL_NS
        self._loader.records.workload = workload_of(spec, plan)
        if spec.has_lone_camera:
            self._loader.has_lone_camera.set()
        else:
            self._loader.has_lone_camera.clear()

        standing = self._standing or inference.member is not None
        manager = inference.model_manager
        limits = partial(self._wait_limits, spec, plan)
        models = prepare_models(
            plan, manager, self._registry, progress, cancel, standing=standing, limits=limits
        )
        self._model_lists.load_at_hand(plan, spec, progress, cancel, limits("").interim_s)
        return models

    def _wait_limits(self, spec: NodeSpec, plan: ExecutionPlan, digest: str) -> WaitLimits:
        """Returns how long to wait for the builds of the model *digest*."""
        has_services = self._inference.history is not None or self._inference.member is not None
        has_other_work = has_services or spec.config.web.has_ui
        # A job, such as a profile, may end before a build does, and would never see the device.
        is_job = self._is_finite or not (self._standing or has_other_work)
        if is_job or any(_can_wait(spec.sources[camera]) for camera in plan.cameras):
            return UNLIMITED

        streams = _streams_of(plan, digest)
        max_cost_ns = math.inf
        for name, _ in streams:
            application = plan.applications[name]
            allowed_ns = _INTERIM_SHARE_OF_DEADLINE * application.deadline_ns
            max_cost_ns = min(max_cost_ns, 0 if application.exact else allowed_ns)

        running = self._model_lists.running
        running_spec, running_plan = running or (spec, plan)
        new_streams = streams - _streams_of(running_plan, digest)
        return wait_limits(
            is_running=running is not None,
            has_other_work=has_other_work and self.may_start_unserved,
            interrupts_stream=not new_streams.isdisjoint(running_spec.pairs),
            max_cost_ns=max_cost_ns,
        )

    def offered_plans(self, spec: NodeSpec, plan: ExecutionPlan) -> list[ExecutionPlan]:
        """Returns the plans whose custom operators can run for any camera in the cluster.

        *plan* is the compiled *spec*.
        """
        if self._inference.member is None:
            return []
        self.idle_plan = spec.idle(self._registry.resolve)
        return [self.idle_plan, plan]

    def _cluster_choice(self, spec: NodeSpec, cancel: threading.Event) -> ClusterChoice | None:
        member = self._inference.model_sharing_member
        if member is None:
            return None

        def adopt(requirement: str) -> str:
            self._join()  # only if needed, so that an invalid application never joins
            must_run_here = any(application.exact for application in spec.applications) or any(
                spec.cameras[camera].frames == "node" or spec.sources[camera].lossless
                for _, camera in spec.pairs
            )
            return member.adopt_model(requirement, cancel, must_run_here=must_run_here)

        manager = self._inference.model_manager
        return ClusterChoice(adopt, manager.has_runtime, manager.must_download)
