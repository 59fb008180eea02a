"""Loads and unloads a node's models, for its applications and for its peers."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar

from edgesdk.config import NodeConfig
from edgesdk.errors import BackendError, Cancelled, CardError, EdgeError, ModelError, OutOfMemory
from edgesdk.inference.artifacts import ArtifactCache
from edgesdk.inference.backend import PROCESSOR
from edgesdk.inference.discovery import declare_devices
from edgesdk.inference.runtimes.imports import record_imports_in
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.models.comparison.site_checks import SiteCheckRounds
from edgesdk.models.memory import has_spare_memory
from edgesdk.runtime.execution.request import Execution
from edgesdk.runtime.models.background_loads import ModelLoads
from edgesdk.runtime.models.builds.device_builds import StillBuilding
from edgesdk.runtime.models.builds.wait_limits import START_WAIT_S, UNLIMITED, WaitLimits
from edgesdk.runtime.models.deferred_batches import DeferredBatches
from edgesdk.runtime.models.emulator import EmulatedDevice, StandInModel
from edgesdk.runtime.models.loaded_model import AWAITS_DEVICE, KnownModel, LoadedModel, RemoteModel
from edgesdk.runtime.models.session import BATCHES, ModelLoader
from edgesdk.runtime.models.smaller_inputs import SmallerInputLoads
from edgesdk.runtime.models.thread_count import ThreadAdjuster
from edgesdk.support.background import EXIT_S, BackgroundLoop
from edgesdk.support.durations import format_count

if TYPE_CHECKING:
    from concurrent.futures import Future

    from edgesdk.runtime.executor_pool import ExecutorPool
    from edgesdk.support.problems.problem import NodeProblem
    from edgesdk.support.snapshot import PoolDevice

Progress = Callable[[str, float | None], None]
"""Receives the current activity and its completed fraction (None if unknown)."""

log = logging.getLogger(__name__)

# The assumed duration of a load that has not been timed.
_FIRST_GUESS_NS = 5_000_000_000
SEEK_S = 30.0
_REMOVAL_S = 2.0
Loaded = Callable[["LoadedModel | EdgeError"], None]
_Model = TypeVar("_Model")


def no_progress(step: str, part: float | None) -> None:
    """A :data:`Progress` callback that does nothing."""


def open_sessions(registry: ModelRegistry, config: NodeConfig, *, parallel: int = 1) -> ModelLoader:
    """Returns a loader for the models of the node that *config* describes."""
    declare_devices(config.devices)
    record_imports_in(registry.cache)
    return ModelLoader(
        threads=config.threads or 0,
        parallel=parallel,
        backends=config.backends,
        store=ArtifactCache(registry.cache / "artefacts"),
        speeds=registry.cache / "speeds.json",
    )


def download_progress(
    progress: Progress, cancel: threading.Event
) -> Callable[[str, int, int | None], None]:
    """Returns a download's callback, which reports to *progress* or raises Cancelled."""

    def report(title: str, done: int, total: int | None) -> None:
        raise_if_cancelled(cancel)
        progress(f"fetching {title}", done / total if total else None)

    return report


def raise_if_cancelled(cancel: threading.Event) -> None:
    if cancel.is_set():
        raise Cancelled("stopped before the first frame")


def _still_building(card: ModelCard) -> StillBuilding:
    error = StillBuilding(f"model {card.name!r} {AWAITS_DEVICE}")
    error.digest = card.digest
    return error


def _without(models: Mapping[str, _Model], digest: str) -> dict[str, _Model]:
    return {key: model for key, model in models.items() if key != digest}


class ModelManager:
    """Loads and unloads models while the node runs. Thread-safe.

    ``models`` (by card digest) and ``executions`` (the provenance of every model ever loaded) are
    replaced, never mutated. *limit* is the maximum number of loaded models, as an accelerator's
    memory imposes; None is unlimited. The node's own models are loaded regardless of the limit,
    unless peers can run them (*may_offload*). *device* is an emulated accelerator for all models,
    with its own limit.
    """

    def __init__(
        self,
        sessions: ModelLoader,
        executor_pool: ExecutorPool,
        *,
        limit: int | None = None,
        may_offload: bool = False,
        device: EmulatedDevice | None = None,
    ) -> None:
        self.models: Mapping[str, LoadedModel] = {}
        self.executions: Mapping[str, Execution] = {}
        self.remote: Mapping[str, RemoteModel] = {}
        """The node's own models that it cannot run, by card digest. Replaced, never mutated."""
        self.on_loaded: Callable[[], object] = lambda: None
        """Called when :meth:`load_soon` or a reload has added models or operators."""
        self.builds = sessions.builds
        self._predecessors: list[LoadedModel] = []  # replaced, but perhaps still in use
        self._may_offload = may_offload
        self._sessions = sessions
        self._executor_pool = executor_pool
        self._limit = limit if device is None else device.residents
        self._device = device
        self._started = False
        self._own: AbstractSet[str] = frozenset()  # the digests that the applications need
        self._replaced: AbstractSet[str] = frozenset()  # those that they needed before
        self._requested: set[str] = set()  # those that a pool or the cluster has asked for
        self._optional: set[str] = set()  # those that were loaded as a list's better models
        self._lock = threading.Lock()  # guards the tables of models
        self._one_at_a_time = threading.Lock()  # serializes loading and unloading
        self._closing = threading.Lock()
        self._load_times_ns: dict[str, int] = {}
        self._costs_ns: dict[str, tuple[int, ...]] = {}
        self._stop = threading.Event()
        self._seeker = BackgroundLoop("device search", self._seek, SEEK_S, delay_s=SEEK_S)
        self._loads = ModelLoads(
            self._load_in_background, self.expected_ns, self._limit, self._lock, self._stop
        )

        change = self._change_if_loaded
        self._threads = ThreadAdjuster(sessions, change)
        self._smaller_inputs = SmallerInputLoads(executor_pool, change, self._lock, self._stop)
        self._deferred = DeferredBatches(self._supersede, change, self._stop, EXIT_S)
        executor_pool.on_backlog = self._deferred.note_backlog

        self._site_checks = SiteCheckRounds()
        if device is None:
            builds = self.builds
            sessions.comparison.rounds = self._site_checks
            sessions.comparison.on_wrong = lambda: builds.on_change()

    def load(
        self,
        card: ModelCard,
        *,
        batches: Sequence[int] = BATCHES,
        progress: Callable[[float, str], None] | None = None,
        cancel: threading.Event | None = None,
        defer_batches: bool = False,
        wait_s: float = math.inf,
    ) -> LoadedModel:
        """Returns the model of *card*, which is loaded now if necessary.

        With *defer_batches*, sizes above 1 are loaded when requests keep queueing. If a build takes
        longer than *wait_s*, it goes on, and the result is an interim model or StillBuilding.
        Raises ModelError, BackendError and Cancelled.
        """
        loaded = self.models.get(card.digest)
        if loaded is not None and not loaded.is_interim:
            return loaded

        if self._device is not None:
            self._device.states(card)  # raises if it has no times for the model
            batches = (1,)  # the emulator forms the batches, and results are computed one by one
            wait_s = math.inf
        self._loads.note_start(card)

        try:
            self._start_builds(card, batches)
            wait_start_ns = time.monotonic_ns()
            self.builds.wait(card.digest, wait_s, progress, cancel)
            waited_ns = time.monotonic_ns() - wait_start_ns

            with self._one_at_a_time:
                loaded = self.models.get(card.digest)
                if loaded is not None and not loaded.is_interim:
                    return loaded
                raise_if_cancelled(self._stop)
                start_ns = time.monotonic_ns() - waited_ns
                loaded = self._sessions.load(
                    card,
                    batches=batches,
                    progress=progress,
                    cancel=cancel,
                    defer_batches=defer_batches,
                    waits=False,
                )
                return self._install(loaded, start_ns)
        except StillBuilding:
            raise
        except BaseException:
            self._abandon(card.digest)
            raise
        finally:
            self._loads.note_end(card)

    def _start_builds(self, card: ModelCard, batches: Sequence[int]) -> None:
        with self._one_at_a_time:
            raise_if_cancelled(self._stop)
            self._sessions.start_builds(card, batches)

    def _abandon(self, digest: str) -> None:
        """Cancels the builds of a model that is neither loaded nor awaited by a pipeline."""
        with self._one_at_a_time:
            if digest not in self.models and digest not in self.remote:
                self._sessions.unload(digest)

    def _install(self, loaded: LoadedModel, start_ns: int) -> LoadedModel:
        """Publishes the result of a load that began at *start_ns*. Requires ``_one_at_a_time``."""
        digest = loaded.digest
        predecessor = self.models.get(digest)
        if loaded is predecessor:
            return loaded
        if self._device is not None:
            loaded = StandInModel.for_model(loaded, self._device)
            if self._started:  # what was there at the start counts as loaded
                remaining_ns = start_ns + self._device.load_ns(loaded.card) - time.monotonic_ns()
                self._stop.wait(max(0, remaining_ns) / 1e9)
        if self._stop.is_set():
            self._sessions.unload(digest)
            raise Cancelled("the node was stopped while a model was being loaded")

        with self._lock:
            self.executions = {**self.executions, digest: loaded.execution()}
        if predecessor is not None or digest in self.remote:
            self._executor_pool.add_model(loaded)
        if predecessor is not None:
            self._executor_pool.executor.unlist(predecessor)
            self._predecessors.append(predecessor)
            self._smaller_inputs.remove(predecessor)

        with self._lock:
            self._load_times_ns[digest] = time.monotonic_ns() - start_ns
            self._costs_ns[digest] = loaded.costs_ns
            self.models = {**self.models, digest: loaded}
            self.remote = _without(self.remote, digest)
        self._deferred.add(loaded)
        return loaded

    def load_within(self, card: ModelCard, limits: WaitLimits, **options: Any) -> KnownModel:
        """Calls :meth:`load` with *options*. If no device has the model within *limits*, it returns
        an interim RemoteModel, which also keeps the error of a later call, or raises StillBuilding
        if they demand one."""
        model: LoadedModel | None = None
        try:
            for wait_s in (limits.interim_s, limits.unserved_s):
                with suppress(StillBuilding):
                    model = self.load(card, wait_s=wait_s, **options)
                    if not model.is_interim or model.costs_ns[0] <= limits.max_cost_ns:
                        return model
        except (ModelError, BackendError) as error:
            awaited = self.remote.get(card.digest)
            if awaited is not None and awaited.is_interim and not isinstance(error, Cancelled):
                self._await_device(card, f"model {card.name!r} was not loaded: {error}")
            raise

        if limits.must_serve:
            raise _still_building(card)
        try:
            return model or self._await_device(card)
        except CardError:  # only the loaded model can complete its card
            return self.load(card, **options)

    def _await_device(self, card: ModelCard, failure: str = "") -> RemoteModel:
        model = RemoteModel.awaiting_device(KnownModel.of(card), failure)
        with self._lock:
            previous = self.remote.get(card.digest)
            if previous is not None and previous.obstacle == model.obstacle:
                return previous
            self.remote = {**self.remote, card.digest: model}
        return model

    def rebuild_overflowing(self) -> bool:
        """Calls :meth:`ModelLoader.rebuild_overflowing`, after any load that is being published."""
        with self._one_at_a_time:
            if self._device is not None or self._stop.is_set():
                return True
            return self._sessions.rebuild_overflowing()

    def withdraw_wrong_instances(self) -> None:
        """Calls :meth:`ModelLoader.withdraw_wrong_instances`. A model without another instance
        becomes an interim RemoteModel."""
        with self._one_at_a_time:
            for model in self._sessions.withdraw_wrong_instances():
                self._executor_pool.executor.unlist(model)
                self._predecessors.append(model)
                with self._lock:
                    self.remote = {**self.remote, model.digest: RemoteModel.awaiting_device(model)}
                    self.models = _without(self.models, model.digest)

    def problems(self) -> list[NodeProblem]:
        """Returns what the comparisons with the CPU have found about the models in use."""
        return self._sessions.comparison.problems(self.models.keys() | self.remote.keys())

    def interim_cards(self) -> list[ModelCard]:
        models = (*self.models.values(), *self.remote.values())
        return [model.card for model in models if model.is_interim]

    def successor_of(self, model: KnownModel) -> KnownModel:
        """Returns what has replaced *model* if that is interim, and otherwise *model* itself."""
        if not model.is_interim:
            return model
        return self.models.get(model.digest) or self.remote.get(model.digest) or model

    def release_predecessors(self) -> bool:
        """Frees the interim models that were replaced. Returns False if one is still in use."""
        with self._one_at_a_time:
            for model in list(self._predecessors):
                if self._executor_pool.remove_model(model, _REMOVAL_S):
                    successor = self.models.get(model.digest)
                    model.unload(keep=() if successor is None else successor.instances)
                    self._predecessors.remove(model)
            return not self._predecessors

    def own(
        self,
        card: ModelCard,
        *,
        batches: Sequence[int] = BATCHES,
        progress: Callable[[float, str], None] | None = None,
        cancel: threading.Event | None = None,
        limits: WaitLimits = UNLIMITED,
    ) -> KnownModel:
        """Returns a model that the node's own applications need.

        It is loaded as by :meth:`load_within`, unless peers can run it and this node has no
        capacity, runtime or file for it.

        Only a standalone node defers larger batches. A member's peers rely on its costs for
        reservations and for placing models, so these must be complete from the start.
        """
        awaited = self.remote.get(card.digest)
        may_go_unserved = limits.unserved_s < math.inf and not limits.must_serve
        if awaited is not None and awaited.is_interim and may_go_unserved:
            return awaited  # a reload neither waits for it again, nor fails with its build
        if self.full and card.digest not in self.models:
            self.unload_all(filter(self.is_optional, self.models))
        if self._may_offload and card.digest not in self.models:
            if obstacle := self._sessions.obstacle(card):
                return self._leave_to_peers(card, obstacle)
            if self.full:
                return KnownModel.of(card)
        defer = not self._may_offload
        return self.load_within(
            card, limits, batches=batches, progress=progress, cancel=cancel, defer_batches=defer
        )

    def load_optional(
        self,
        card: ModelCard,
        cancel: threading.Event,
        wait_s: float = math.inf,
        progress: Progress = no_progress,
    ) -> None:
        """Loads a list's better model and adds it to the scheduler. Raises as :meth:`load`.

        A build that takes longer than *wait_s* goes on, for a later call. The list's cheaper model
        serves meanwhile, so the CPU gets no interim copy.
        """
        if not self.builds.of(card.digest):
            self._require_memory(card)
        self._optional.add(card.digest)
        if card.digest not in self.models and self._device is None:
            self._start_builds(card, BATCHES)

        if self.builds.wait(card.digest, wait_s, lambda part, step: progress(step, part), cancel):
            self._executor_pool.add_model(self.load(card, cancel=cancel))
            self.on_loaded()

    def is_optional(self, digest: str) -> bool:
        """Returns whether the model *digest* is loaded only as a list's better model."""
        return digest in self._optional and digest not in self._own | self._requested

    def optional_obstacle(self, name: str) -> str:
        """Returns why there is no room for a further model of this *name*, or an empty text."""
        if self._device is not None and not self._device.has_times(name):
            return "the emulated accelerator has no service time for it"
        return "the accelerator holds no further model" if self.full else ""

    def has_accelerator(self, backends: Sequence[str]) -> bool:
        """Returns whether a device in use, other than the CPU, runs variants for *backends*.

        Only loaded models are consulted, because asking a runtime takes the memory of its import.
        """
        for model in self.models.values():
            for instance in model.instances:
                if instance.runs_on != PROCESSOR and {*instance.variant.backends} & {*backends}:
                    return True
        return self._device is not None

    def compare_runtimes(self, card: ModelCard, cancel: threading.Event) -> None:
        """Spares the first load of *card* the memory of the slower runtimes. Raises Cancelled."""
        if card.digest not in self.models and self._device is None:
            with self._one_at_a_time:
                self._sessions.compare_in_child(card, cancel)
            raise_if_cancelled(cancel)

    def _leave_to_peers(self, card: ModelCard, obstacle: str) -> RemoteModel:
        for variant in filter(card.is_present, card.variants):
            card.check_file(variant)  # peers may fetch it from this node
        known = KnownModel.of(card)
        model = RemoteModel(
            card, known.variant, known.fingerprint, known.codec, obstacle, self.has_runtime(card)
        )
        with self._lock:
            self.remote = {**self.remote, card.digest: model}
        return model

    def has_runtime(self, card: ModelCard | None = None) -> bool:
        """Returns whether a backend and device here suit a variant of *card*, given its file.

        Without a card, returns whether there is any device.
        """
        if card is None:
            return self._sessions.has_device()
        return not self._sessions.obstacle(card, assume_files=True)

    def awaited_cards(self) -> list[ModelCard]:
        """Returns the models that the node leaves to its peers only for lack of their files."""
        return [model.card for model in self.remote.values() if model.lacks_only_files]

    def must_download(self, card: ModelCard) -> bool:
        """Returns whether the node lacks the files of its own model *card*, and needs them."""
        if card.has_files:
            return False
        has_source = any(variant.source for variant in card.variants)
        return not self._may_offload or (has_source and self.has_runtime(card))

    def _change_if_loaded(self, model: LoadedModel, change: Callable[[], None]) -> bool:
        """Calls *change* while nothing is loaded or unloaded. Returns False if *model* is gone."""
        with self._one_at_a_time, self._closing:
            if self._stop.is_set() or self.models.get(model.digest) is not model:
                return False
            change()
        return True

    def _supersede(self, model: LoadedModel, successor: LoadedModel) -> None:
        self._executor_pool.executor.supersede(model, successor)
        self._costs_ns[model.digest] = successor.costs_ns

    def smaller_inputs(self, digest: str, delay_s: float = 0) -> Future[Sequence[LoadedModel]]:
        """Returns the model *digest* at its smaller input sizes, the smallest first; none if it has
        none, or is not loaded. The first call loads them in the background, after *delay_s*. Never
        blocks."""
        return self._smaller_inputs.get(lambda: self.models.get(digest), delay_s)

    @property
    def is_preparing_smaller_inputs(self) -> bool:
        return self._smaller_inputs.is_busy

    @property
    def adjustable_models(self) -> list[LoadedModel]:
        """Returns the models whose thread count can be changed."""
        if self._device is not None:
            return []
        return [model for model in self.models.values() if model.is_adjustable]

    def use_threads(self, threads: int) -> None:
        """Calls :meth:`ThreadAdjuster.use_threads` for the adjustable models."""
        self._threads.use_threads(self.adjustable_models, threads)

    @property
    def full(self) -> bool:
        return self._limit is not None and len(self.models) >= self._limit

    def check(self, required: Mapping[str, str]) -> None:
        """Raises BackendError unless a single node can hold all *required* models.

        *required* holds their names by card digest.
        """
        device = self._device
        if device is None or self._may_offload or len(required) <= device.residents:
            return
        raise BackendError(
            f"the emulated accelerator {device.name} holds "
            f"{format_count(device.residents, 'model')} and this node's applications need "
            f"{len(required)}: {', '.join(sorted(required.values()))}; "
            "use fewer, raise [emulated] residents, or join a cluster",
            backend="emulated",
            device=device.name,
        )

    def load_soon(self, card: ModelCard, done: Loaded = lambda result: None) -> int:
        """Loads *card* on a separate thread, and returns the estimated completion time.

        Unless this method raises, *done* is called exactly once: with the model, already registered
        with the scheduler, or with the error. That happens on the loading thread, or at once if the
        model is loaded. Raises UsageError at the model limit, and BackendError if an emulated
        device has no times for the model.
        """
        with self._lock:
            if card.digest in self.models:  # a standby has no pipeline that would have added it
                self._executor_pool.add_model(self.models[card.digest])
            load = self._loads.start(card, self.models)
            self._requested.add(card.digest)
        load.outcome.add_done_callback(lambda outcome: done(outcome.result()))
        return load.ready_ns

    def _load_own_soon(self, card: ModelCard) -> None:
        with self._lock:
            self._loads.start(card, self.models)

    def _load_in_background(self, card: ModelCard) -> LoadedModel:
        self._require_memory(card)
        try:
            model = self.load(card, cancel=self._stop, wait_s=START_WAIT_S)
        except StillBuilding:
            model = self.load(card, cancel=self._stop)
        self._executor_pool.add_model(model)
        self.on_loaded()
        return model

    def _require_memory(self, card: ModelCard) -> None:
        """Raises OutOfMemory if loading *card* would endanger the models that already run."""
        if self.models and card.digest not in self.models and not has_spare_memory(card):
            raise OutOfMemory(
                f"this node has too little free memory for model {card.name!r} beside its others; "
                "use fewer or smaller models, or another node"
            )

    def expected_ns(self, card: ModelCard) -> int:
        """Returns the expected duration of loading *card*. May raise BackendError."""
        if self._device is not None:
            return self._device.load_ns(card)
        return self._load_times_ns.get(card.digest, _FIRST_GUESS_NS)

    def costs_ns(self, card: ModelCard) -> tuple[int, ...]:
        """Returns the costs of 1, 2, ... items of *card*; empty if unknown.

        Raises BackendError if an emulated device has no times for it.
        """
        if self._device is not None:
            return self._device.costs_ns(card)
        return self._costs_ns.get(card.digest, ())

    def ready_ns(self, digest: str) -> int | None:
        """Returns when the load of *digest* in progress will end; None if none is."""
        return self._loads.ready_ns(digest)

    def device_status(self) -> tuple[PoolDevice, ...]:
        """Returns each device with the models that it runs, and why it does not run the others."""
        failures = {} if self._device else self._sessions.failures
        return self._sessions.devices.status(self.models.values(), failures)

    def failures_on(self, device: str) -> list[str]:
        """Returns why models did not load on the physical *device*."""
        return [
            reasons[device] for reasons in self._sessions.failures.values() if device in reasons
        ]

    def loading(self) -> list[str]:
        return self._loads.names()

    def keep(self, own: AbstractSet[str]) -> None:
        """Pins exactly the models *own*, which the node's applications need, against unloading."""
        with self._lock:
            self._own = own
            dropped_digests = self.remote.keys() - own - self._requested
            self.remote = {digest: model for digest, model in self.remote.items() if digest in own}
            if self._device is None:
                self._seeker.start()
            self._started = True
        for digest in dropped_digests:
            self._abandon(digest)

    def _seek(self) -> None:
        """Loads models on devices that appear while the node runs."""
        for remote in self.remote.values():
            with suppress(EdgeError):  # it stays with the peers
                if not remote.is_interim and not self._sessions.obstacle(remote.card):
                    self._load_own_soon(remote.card)

        for model in list(self.models.values()):
            with self._one_at_a_time:
                if model.is_interim or self.models.get(model.digest) is not model:
                    continue
                try:
                    has_spread = self._sessions.spread(model, model.batches)
                except EdgeError as error:
                    log.debug("no additional devices for %s: %s", model.name, error)
                    continue
            if self._stop.is_set():
                model.unload()  # the node may have unloaded it in the meantime
            elif has_spread:
                names = ", ".join(instance.runs_on for instance in model.instances)
                log.warning("model %s now runs on %s", model.name, names)
                self._executor_pool.executor.spread(model)

    def unload(self, digest: str, *, timeout: float = _REMOVAL_S, force: bool = False) -> bool:
        """Unloads a model that no application of this node needs, once its work has ended.

        Returns False where it is needed, or still busy after *timeout* seconds: then it stays.
        *force* unloads one that is needed as well, if no stream has it.
        """
        with self._one_at_a_time:
            model = self.models.get(digest)
            if model is None:
                return True
            if digest in self._own and not force:
                return False
            with self._lock:
                # Hide it from new requests first.
                self.models = _without(self.models, digest)
            if not self._executor_pool.remove_model(model, timeout):
                with self._lock:
                    self.models = {**self.models, digest: model}
                return False
            self._requested.discard(digest)
            self._optional.discard(digest)
            self._smaller_inputs.remove(model)
            self._deferred.remove(model)
            self._sessions.unload(digest)
            return True

    def unload_all(self, digests: Iterable[str]) -> list[str]:
        """Unloads those of *digests* that no application needs; returns the names of the cards."""
        loaded = self.models
        names = {}
        for digest in list(digests):
            if digest in loaded:
                names[digest] = loaded[digest].card.name
            else:
                self._abandon(digest)
        return [name for digest, name in names.items() if self.unload(digest)]

    def settle(
        self, needed: Mapping[str, KnownModel], before: Iterable[str], held: Collection[str] = ()
    ) -> list[str]:
        """Unloads the models that the applications no longer need, and returns their names.

        *needed* holds their models by card digest, and *before* the digests that they needed
        earlier. In a cluster, peers may use a model that this node no longer needs, so it stays
        until another is replaced, or its room is needed. Needed models load while peers run their
        requests. Those that are *held* for a later change stay.
        """
        unused = self.models.keys() - needed.keys() - self._optional - {*held}
        if not self._may_offload:
            return self.unload_all(unused)

        unloaded: list[str] = []
        evictable = [digest for digest in before if digest in unused]
        if evictable:
            unloaded += self.unload_all((unused & self._replaced) - self._requested - {*evictable})
            self._replaced = frozenset(evictable)

        for digest, model in needed.items():
            if digest in self.models or digest in self.remote:
                continue
            if self.full and evictable:
                unloaded += self.unload_all([evictable.pop()])
            try:
                self._load_own_soon(model.card)
            except EdgeError as error:
                log.info("a model will run on peers only: %s", error)
        return unloaded

    def interrupt(self) -> None:
        self._seeker.stop()
        self._stop.set()
        self._site_checks.stop()
        self.builds.cancel()

    def close(self) -> None:
        """Unloads everything; waits for inferences that run."""
        with self._closing:
            self._sessions.close()
            for model in list(self._predecessors):
                model.unload()
            self.models = {}
