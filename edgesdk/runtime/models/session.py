"""Loads a model on the best backend for its card, and measures its cost."""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from edgesdk.errors import BackendError, Cancelled, ModelError
from edgesdk.inference import (
    ArtifactStore,
    BackendEntry,
    Device,
    LoadOptions,
    ModelFile,
    Session,
    discover,
)
from edgesdk.inference.backend import PROCESSOR, device_errors
from edgesdk.inference.discovery import declared_devices, may_use
from edgesdk.inference.host import cores
from edgesdk.inference.session import RenewableSession
from edgesdk.models.card import ModelCard, at_size
from edgesdk.models.codec import Codec
from edgesdk.models.comparison.admission import Candidate, CpuComparison, Precision
from edgesdk.models.comparison.overflows import OverflowCounter
from edgesdk.models.comparison.runtimes import RuntimeComparison
from edgesdk.models.memory import has_spare_memory
from edgesdk.models.validation.batch_check import validate_batches
from edgesdk.models.worker_codec import codec_wrapper, install_codec
from edgesdk.runtime.execution.request import MAX_GROUP, MAX_WORKER_BATCH_NS
from edgesdk.runtime.models.builds.attempt import (
    LoadAttempt,
    RunOption,
    nothing_runs,
    with_same_input_format,
)
from edgesdk.runtime.models.builds.device_builds import (
    DeviceBuild,
    DeviceBuilds,
    LoadProgress,
    Refusals,
    StillBuilding,
)
from edgesdk.runtime.models.costs import (
    BenchmarkCache,
    cost_by_items,
    costs_under_load,
    cpu_time_ns,
    equal_sizes,
    warm_up,
    worthwhile_sizes,
)
from edgesdk.runtime.models.device_report import DeviceReport
from edgesdk.runtime.models.loaded_model import AWAITS_DEVICE, LoadedModel
from edgesdk.runtime.models.runtime_comparison import RuntimeChooser
from edgesdk.runtime.models.runtime_records import LAST_WORK, PACE, WORK, RuntimeRecords
from edgesdk.runtime.models.thread_count import fewest_threads
from edgesdk.runtime.models.workload import InferenceWorkload

log = logging.getLogger(__name__)

_TIMING_ROUNDS = 10
_MAX_EARLIER_FAILURES = 15  # earlier models whose failures are remembered
_OTHER_FORMAT = (
    "its variant has a different input format; export all variants with the same input size"
)
BATCHES = (1, 2, 4, 8)
# Each batch size is compiled separately, with buffers in proportion. On a few cores, a larger image
# than this gains little from it, yet noise in the timing can choose it and double the memory.
_MAX_BATCHED_VALUES = 3 * 320 * 320
_MANY_CORES = 8
_REFUSAL_S = 1.0  # a build that is refused at once should not be announced
_RESIZING = ("openvino", "onnxruntime")  # the backends that can change a file's input size


class _LoadRequest(NamedTuple):
    """Holds the batch sizes, progress callback and cancellation event of a load.

    *deferred* are the sizes to load later. *single_ns* is set for that later load, which runs
    beside inferences: the cost of one image on the idle device. With *is_adjustable*, the thread
    count of a session on the CPU can be changed. A model that *has_overflowed* skips float16.
    """

    batches: Sequence[int]
    progress: LoadProgress | None = None
    cancel: threading.Event | None = None
    deferred: Sequence[int] = ()
    single_ns: int = 0
    is_adjustable: bool = False
    has_overflowed: bool = False

    def check(self) -> None:
        if self.cancel is not None and self.cancel.is_set():
            raise Cancelled("the node was stopped while a model was being loaded")


class ModelLoader:
    """Loads models, with one session per card and device. Not thread-safe.

    *speeds* is the benchmark cache file. For *threads* and *parallel*, see
    :class:`~edgesdk.inference.LoadOptions`. With a *workload*, models that run only on the CPU are
    adjustable, and get the runtime with the least CPU time if that workload is light.
    """

    def __init__(
        self,
        *,
        threads: int = 0,
        parallel: int = 1,
        backends: Sequence[str] = (),
        store: ArtifactStore | None = None,
        speeds: Path | None = None,
        workload: InferenceWorkload | None = None,
    ) -> None:
        self.initial_threads = threads or cores()
        self.active_threads = self.initial_threads
        """The thread count of adjustable sessions that are renewed from now on."""
        self._has_fixed_threads = bool(threads)
        self._parallel = parallel
        self.serial_ns = 0
        """The maximum duration of a SerialBatch for models loaded from now on, if inferences run in
        parallel.
        """
        self.has_lone_camera = threading.Event()
        """While it is set, the codecs run in the node. One in a worker needs about 8 MB more."""
        self._preferred = tuple(backends)
        self._store = store
        self._speeds_file = speeds or Path(os.devnull)
        cache = BenchmarkCache(self._speeds_file)
        self.records = RuntimeRecords(cache, self.initial_threads, parallel, workload)
        self.builds = DeviceBuilds(None if speeds is None else speeds.parent)
        self._loaded: dict[str, LoadedModel] = {}
        self._attempts: dict[str, LoadAttempt] = {}  # those that have not ended
        self._overflows: list[tuple[ModelCard, RunOption, Sequence[int]]] = []
        self.comparison = CpuComparison(store)
        self._runtimes = RuntimeComparison(store, self._preferred)
        self._chooser = RuntimeChooser(self.records, self._runtimes, self._preferred)
        self.devices = DeviceReport(self._preferred, self._chooser.may_have_accelerator)
        self.failures: Mapping[str, Mapping[str, str]] = {}
        """Why a model did not load on a device, by model name and device, for the latest attempts.
        Replaced, never mutated."""

    def load(
        self,
        card: ModelCard,
        *,
        batches: Sequence[int] = (1,),
        progress: LoadProgress | None = None,
        cancel: threading.Event | None = None,
        defer_batches: bool = False,
        waits: bool = True,
    ) -> LoadedModel:
        """Loads *card*, or returns the model that is already loaded for it.

        The model is loaded on every device that can run it. The fastest instance is returned, with
        the rest as its ``others``. If a device has several variants or backends, each is timed and
        the best is kept; cached timings are reused. Raises ModelError or BackendError, listing
        each attempt and why it failed.

        With *defer_batches*, a model that runs only on the CPU is loaded for single images, and is
        adjustable; see :class:`LoadedModel`. An accelerator may have no room for a second session.

        Unless it *waits* for the accelerators, it may raise StillBuilding or return an interim
        model. A later call returns its successor, which shares its sessions.
        """
        loaded = self._loaded.get(card.digest)
        if loaded is not None and not loaded.is_interim:
            return loaded

        self.start_builds(card, batches)
        attempt = self._attempts[card.digest]
        try:
            if waits:
                self.builds.wait(card.digest, progress=progress, cancel=cancel)
            request = _LoadRequest(batches, progress, cancel)
            self._load_on_cpu(card, attempt, request, defer_batches)
        except BaseException:
            if loaded is None:
                self.unload(card.digest)
            raise

        for build in self.builds.take_ended(card.digest):
            attempt.note(build.device, build.instance, build.refusals)
        if loaded is not None and not attempt.has_changed:
            return loaded
        if attempt.instances:
            return self._combine(card, attempt)
        if builds := self.builds.of(card.digest):
            attempt.log_failures(card)
            raise StillBuilding(str(builds[0]))

        self._attempts.pop(card.digest, None)
        if not self.records.forget_losers(card):
            self._report(card, attempt.failures)
            raise nothing_runs(card, attempt.refusals)
        return self.load(
            card,
            batches=batches,
            progress=progress,
            cancel=cancel,
            defer_batches=defer_batches,
            waits=waits,
        )

    def start_builds(self, card: ModelCard, batches: Sequence[int]) -> None:
        """Starts loading *card* on each accelerator, unless that was done. Follow it with
        :meth:`load` or :meth:`unload`."""
        if card.digest in self._attempts or card.digest in self._loaded:
            return
        self._chooser.readmit_losers(card)

        refusals: Refusals = []
        by_device = self._run_options(card, refusals)
        self._attempts[card.digest] = LoadAttempt(by_device, refusals)
        for name, run_options in by_device.items():
            if name != PROCESSOR:
                self._start_build(card, run_options, _LoadRequest(batches))

    def _start_build(
        self, card: ModelCard, run_options: list[RunOption], request: _LoadRequest
    ) -> None:
        def work(build: DeviceBuild) -> LoadedModel | None:
            own_request = request._replace(progress=build.note_progress, cancel=build.cancel)
            own_request.check()
            return self._fastest(card, run_options, own_request, build.refusals)

        option = run_options[0]
        hardware = option.device.full_name or option.runs_on
        build = DeviceBuild(card, option.backend.name, option.runs_on, hardware)
        build.is_announced = request.has_overflowed  # nobody waits for it
        self.builds.start(build, work)

    def rebuild_overflowing(self) -> bool:
        """Builds each model in float32 whose float16 overflows, and makes it interim once that has
        succeeded. Until then, float16 serves the frames that it can.

        Returns False if a model must wait for a later call.
        """
        for overflow in list(self._overflows):
            card, option, batches = overflow
            model = self._loaded.get(card.digest)
            if model is not None and model.is_interim:
                continue
            self._overflows.remove(overflow)
            if model is not None:
                log.warning("float16 seems to overflow in %s on %s", card.name, option.runs_on)
                self._start_build(card, [option], _LoadRequest(batches, has_overflowed=True))

        for model in self._loaded.values():
            builds = self.builds.of(model.digest)
            if builds and not model.is_interim and all(build.done.is_set() for build in builds):
                self._adopt_rebuilds(model)
        return not self._overflows

    def _adopt_rebuilds(self, model: LoadedModel) -> None:
        rebuilt_instances = []
        for build in self.builds.take_ended(model.digest):
            if build.instance is None:
                reason, _ = build.refusals[0]
                log.warning("%s stays in float16 on %s: %s", model.name, build.device, reason)
            else:
                rebuilt_instances.append(build.instance)
        if not rebuilt_instances:
            return

        attempt = self._attempts.setdefault(model.digest, LoadAttempt({}, []))
        for instance in (*model.instances, *rebuilt_instances):  # a later one replaces an earlier
            attempt.note(instance.runs_on, replace(instance, others=[], smaller_inputs=[]), [])
        model.mark_interim()

    def withdraw_wrong_instances(self) -> list[LoadedModel]:
        """Builds each instance again that has given wrong results on real frames, which refuses it
        or changes to float32. Its model becomes interim, and its successor lacks the instance.

        Returns the models that have no other instance. The caller then owns them.
        """
        withdrawn_models = []
        for model in list(self._loaded.values()):
            wrong_devices = [one.runs_on for one in model.instances if one.has_wrong_results]
            if not wrong_devices:
                continue

            attempt = self._attempts.get(model.digest)
            if attempt is None:
                attempt = LoadAttempt(self._run_options(model.card, []), [])
                self._attempts[model.digest] = attempt
                for instance in model.instances:
                    alone = replace(instance, others=[], smaller_inputs=[])
                    attempt.note(instance.runs_on, alone, [])

            for device in wrong_devices:
                if device in attempt.instances and attempt.instances[device].has_wrong_results:
                    del attempt.instances[device]
                    attempt.has_changed = True
                    run_options = self._run_options(model.card, []).get(device)
                    if run_options:
                        self._start_build(model.card, run_options, _LoadRequest(model.batches))

            self.builds.wait(model.digest, _REFUSAL_S)
            model.mark_interim()
            if not attempt.instances:
                withdrawn_models.append(self._loaded.pop(model.digest))
        return withdrawn_models

    def _on_not_finite(
        self, candidate: Candidate, option: RunOption, batches: Sequence[int], *, is_float32: bool
    ) -> Callable[[], None] | None:
        """Returns what to call for each output of a session of *candidate* that is not finite."""

        def request_rebuild() -> None:
            self._overflows.append((candidate.card, option, batches))
            self.builds.on_change()

        if not (candidate.is_compared and candidate.has_float32):
            return None
        if is_float32:
            return OverflowCounter(partial(self.comparison.forget_overflow, candidate)).count
        return OverflowCounter(request_rebuild).count

    def _load_on_cpu(
        self, card: ModelCard, attempt: LoadAttempt, request: _LoadRequest, defer_batches: bool
    ) -> None:
        run_options = attempt.by_device.get(PROCESSOR)
        if not run_options or PROCESSOR in attempt.instances.keys() | attempt.failures.keys():
            return

        best = None
        if attempt.by_device.keys() == {PROCESSOR}:
            request = request._replace(is_adjustable=self.records.workload is not None)
            if defer_batches:
                deferred = request.batches if max(request.batches) > 1 else ()
                request = request._replace(batches=(1,), deferred=deferred, is_adjustable=True)
            measure = partial(self._measure_work, card, request)
            if cheapest := self._chooser.cheapest(card, run_options, measure):
                best = self._fastest(card, [cheapest], request, [])

        refusals: Refusals = []
        best = best or self._fastest(card, run_options, request, refusals)
        attempt.note(PROCESSOR, best, refusals)

    def _combine(self, card: ModelCard, attempt: LoadAttempt) -> LoadedModel:
        """Makes the model of *card* from the instances that have loaded so far."""
        predecessor = self._loaded.get(card.digest)
        in_use = [] if predecessor is None else predecessor.instances
        fastest, *others = sorted(attempt.instances.values(), key=lambda model: model.pace_ns)
        loaded = replace(fastest, others=with_same_input_format(fastest, others, in_use))
        attempt.log_failures(card)
        attempt.has_changed = False

        for instance in others:
            if instance not in loaded.others:
                del attempt.instances[instance.runs_on]
                attempt.failures[instance.runs_on] = _OTHER_FORMAT

        pending = {build.device: f"it {AWAITS_DEVICE}" for build in self.builds.of(card.digest)}
        if pending:  # smaller inputs would take memory from the compiler, for a few minutes' use
            loaded = replace(loaded, is_interim=True, load_resized=None, smaller_inputs=[])
        else:
            self._attempts.pop(card.digest, None)
            self._chooser.remember_losers(loaded, attempt.by_device)
        self._report(card, self.comparison.fallbacks(card) | attempt.failures | pending)
        self._loaded[card.digest] = loaded
        return loaded

    def compare_in_child(self, card: ModelCard, cancel: threading.Event) -> None:
        """Finds the best runtime for *card* without importing any, unless that was tried."""
        new_loader = partial(
            ModelLoader,
            threads=self.initial_threads,
            parallel=self._parallel,
            store=self._store,
            speeds=self._speeds_file,
            workload=self.records.workload,
        )
        self._chooser.compare_in_child(card, new_loader, cancel)

    def obstacle(self, card: ModelCard, *, assume_files: bool = False) -> str:
        """Returns why no backend can even try to load *card*; empty if one can. Thread-safe."""
        refusals: Refusals = []
        if self._run_options(card, refusals, assume_files=assume_files, needs_one=True):
            return ""
        return str(nothing_runs(card, refusals))

    def has_device(self) -> bool:
        """Returns whether any backend has a device to run models on. Thread-safe."""
        return any(_usable_devices(entry)[0] for entry in discover())

    def _report(self, card: ModelCard, failures: Mapping[str, str]) -> None:
        earlier = [(name, reasons) for name, reasons in self.failures.items() if name != card.name]
        self.failures = {**dict(earlier[-_MAX_EARLIER_FAILURES:]), card.name: failures}

    def spread(self, model: LoadedModel, batches: Sequence[int]) -> bool:
        """Loads *model* on devices that appeared after its load. Returns whether any did."""
        used_devices = {instance.runs_on for instance in model.instances}
        instances = []
        for name, run_options in self._run_options(model.card, [], late=True).items():
            if name not in used_devices:
                instance = self._fastest(model.card, run_options, _LoadRequest(batches), [])
                if instance is not None:
                    instances.append(instance)
        model.others.extend(with_same_input_format(model, instances))
        return len(model.instances) > len(used_devices)

    def work_ns(self, model: LoadedModel) -> int:
        """Times one inference of *model*. On a CPU it uses process time, to exclude other load."""
        if model.runs_on != PROCESSOR:
            return model.costs_ns[0]
        start_ns = time.process_time_ns()
        model.session.warm((1,), _TIMING_ROUNDS)
        return (time.process_time_ns() - start_ns) // (_TIMING_ROUNDS * self.initial_threads)

    def unload(self, digest: str) -> None:
        """Unloads the model of the card *digest*, if any, after the inferences in flight."""
        self.builds.cancel(digest)
        self._attempts.pop(digest, None)
        if digest in self._loaded:
            self._loaded.pop(digest).unload()

    def close(self) -> None:
        """Unloads every session; idempotent."""
        for digest in [*self._loaded, *self._attempts]:
            self.unload(digest)

    def _measure_work(self, card: ModelCard, request: _LoadRequest, option: RunOption) -> int:
        """Returns the least CPU time of an inference on one thread; 0 if *option* fails."""
        request.check()
        backend = option.backend
        device = option.device.name
        options = LoadOptions(threads=1, precision="fast", store=self._store)
        with suppress(ModelError, BackendError), device_errors(backend.name, device):
            file = card.model_file(option.variant)
            artifact = backend.prepare(file, device, options, request.progress, request.cancel)
            session = backend.load(artifact, device, options)
            try:
                return cpu_time_ns(session, _TIMING_ROUNDS)
            finally:
                session.unload()
        return 0

    def _fastest(
        self,
        card: ModelCard,
        run_options: list[RunOption],
        request: _LoadRequest,
        refusals: Refusals,
    ) -> LoadedModel | None:
        load = partial(self._open, card, request=request)
        return self._chooser.load_fastest(card, run_options, load, refusals)

    def _run_options(
        self,
        card: ModelCard,
        refusals: Refusals,
        *,
        late: bool = False,
        assume_files: bool = False,
        needs_one: bool = False,
    ) -> dict[str, list[RunOption]]:
        """Returns the ways to run *card*, by physical device. Several backends may offer one.

        With *late*, only backends whose devices can appear at run time are considered. With
        *needs_one*, no further runtime is imported once one is found, and a device that real
        frames have shown to be wrong does not count.
        """
        entries = discover()
        if late:
            entries = [entry for entry in entries if getattr(entry.backend, "comes_later", False)]
        if self._preferred:
            by_name = {entry.name: entry for entry in entries}
            missing = [name for name in self._preferred if name not in by_name]
            refusals += [(f"{name}: no such backend is installed", None) for name in missing]
            declared = [name for name in by_name if declared_devices(name)]
            names = dict.fromkeys([*self._preferred, *declared])
            entries = [by_name[name] for name in names if name in by_name]
        elif not late:
            losers = self.records.losers(card)
            entries = [entry for entry in entries if entry.name not in losers]

        by_device: dict[str, list[RunOption]] = {}
        for entry in entries:
            if needs_one and by_device:
                break
            runnable_backends = {entry.name, *getattr(entry.backend, "runs_variants_of", ())}
            for variant in card.variants:
                if not runnable_backends & set(variant.backends):
                    continue
                devices, why_not = _usable_devices(entry)
                if devices and not assume_files and not card.is_present(variant):
                    devices = []
                    why_not = f"{card.file_of(variant)} is missing"
                # A backend that only borrows variants, such as TensorRT, is not missed.
                if why_not and (entry.name in variant.backends or self._preferred):
                    refusals.append((f"{entry.name}: {why_not}", None))
                for device in devices:
                    assert entry.backend is not None
                    option = RunOption(variant, entry.backend, device, entry.probe())
                    refusal = needs_one and self.comparison.site_refusal(option.candidate(card))
                    if refusal:
                        refusals.append((f"{entry.name}: {refusal}", None))
                    else:
                        by_device.setdefault(option.runs_on, []).append(option)

        if not by_device and not refusals:
            backend_names = sorted({str(variant.backend) for variant in card.variants})
            refusals.append((f"its variants are for {', '.join(backend_names)}", None))
        return by_device

    def _open(self, card: ModelCard, option: RunOption, request: _LoadRequest) -> LoadedModel:
        variant = option.variant
        backend = option.backend
        device = option.device
        candidate = option.candidate(card)
        file = card.model_file(variant)
        support = backend.supports(file, device.name)
        if not support:
            raise BackendError(support.reason, backend=backend.name, device=device.name)

        on_cpu = device.kind == "cpu"
        if on_cpu and not self._may_batch_on_cpu(card, file, request.batches):
            request = request._replace(batches=(1,))
        if not self._may_batch_on_cpu(card, file, request.deferred):
            request = request._replace(deferred=())
        parallel = self._parallel if backend.caps.concurrent and on_cpu else 1
        # Use the runtime's default precision: on CPUs with bfloat16, OpenVINO's is 1.5 times as
        # fast as float32. Provenance records the precision.
        options = LoadOptions(
            threads=self._starting_threads(card, option, request),
            batches=tuple(request.batches),
            precision=self._runtimes.precision(candidate),
            store=self._store,
            parallel=parallel,
        )

        # Few models benefit from batching on a CPU, and each size is compiled separately. Larger
        # sizes are tried only if a batch of two is cheaper per image.
        measured_batches = options.batches[:2] if on_cpu else options.batches

        def load(precision: Precision) -> tuple[Session, Mapping[int, int]]:
            precision = options.precision if on_cpu else precision
            measured = replace(options, batches=measured_batches, precision=precision)
            return self._open_and_warm_up(option, file, measured, request)

        admission = self.comparison.admit(
            candidate, load, request.progress, request.cancel, has_overflowed=request.has_overflowed
        )
        session = admission.session
        costs = admission.costs
        if measured_batches != options.batches and worthwhile_sizes(costs) != (1,):
            session.unload()
            session, costs = self._open_and_warm_up(option, file, options, request)
        if options.threads < self.initial_threads:  # costs are those of the whole device
            scaled_ns = costs[1] * options.threads // self.initial_threads
            costs = {1: max(scaled_ns, self.records.timing_ns(card, option, PACE))}

        try:
            spec = session.describe()
            # Report a card that does not match its model now, rather than on every frame.
            codec = Codec(card, variant, spec)
            is_exact_by_size = validate_batches(codec, session.infer, worthwhile_sizes(costs))
            sizes = tuple(is_exact_by_size)
            deferred_request = _LoadRequest(
                request.deferred, single_ns=costs[1], is_adjustable=True
            )

            on_not_finite = self._on_not_finite(
                candidate, option, request.batches, is_float32=bool(admission.fallback)
            )

            work_ns = 0
            if request.is_adjustable:
                work_ns = self.records.timing_ns(card, option, WORK) or cpu_time_ns(session, 1)
                self.records.note_timing(card, option, LAST_WORK, work_ns)

            def load_batched(cancel: threading.Event) -> LoadedModel:
                return self._open(card, option, deferred_request._replace(cancel=cancel))

            def load_resized(height: int, cancel: threading.Event) -> LoadedModel:
                width, own_height = codec.size
                resized = at_size(card, width, height)
                resized_option = replace(
                    option, variant=resized.variants[card.variants.index(variant)]
                )
                # The device is busy, so this is a better first estimate than a timing.
                cost_ns = max(1, costs[1] * height // own_height)
                resized_request = _LoadRequest((1,), cancel=cancel, single_ns=cost_ns)
                return self._open(resized, resized_option, resized_request)

            wrapper = codec_wrapper(session, card, option.variant, spec)
            serial_ns = self.serial_ns if parallel > 1 else 0
            if wrapper is not None and not self.has_lone_camera.is_set():
                install_codec(session, wrapper)
                serial_ns = MAX_WORKER_BATCH_NS  # one call to the worker serves several frames

            return LoadedModel(
                card,
                variant,
                card.sha256_of(variant),
                codec,
                session,
                spec,
                sizes,
                cost_by_items(costs, sizes, serial_ns, MAX_GROUP),
                device.full_name,
                equal_sizes(session, spec, [size for size in sizes if is_exact_by_size[size]]),
                parallel,
                option.runs_on,
                load_batched=load_batched if request.deferred else None,
                is_adjustable=request.is_adjustable,
                load_resized=load_resized if on_cpu and backend.name in _RESIZING else None,
                work_ns=work_ns,
                threads=options.threads,
                on_not_finite=on_not_finite,
                site_check=self.comparison.site_check(candidate, admission, codec),
                is_remote=device.is_remote,
                wrapper=wrapper,
                has_lone_camera=self.has_lone_camera,
            )
        except BaseException:
            session.unload()
            raise

    def _starting_threads(self, card: ModelCard, option: RunOption, request: _LoadRequest) -> int:
        """Returns the count that the node is about to choose, if an earlier start has timed
        *option*, so that it need not load the model twice."""
        workload = self.records.workload
        is_first_load = request.is_adjustable and not request.single_ns
        if workload is None or self._has_fixed_threads or not is_first_load:
            return self.initial_threads

        work_ns = self.records.timing_ns(card, option, LAST_WORK)
        if not work_ns or max(request.batches) > 1:
            return self.initial_threads
        return fewest_threads(work_ns, workload.deadline_ns, self.initial_threads)

    def _may_batch_on_cpu(self, card: ModelCard, file: ModelFile, batches: Sequence[int]) -> bool:
        values = sum(abs(math.prod(shape)) for shape in file.inputs.values())
        may_gain = values <= _MAX_BATCHED_VALUES or self.initial_threads >= _MANY_CORES
        return may_gain and has_spare_memory(card, len(batches))

    def _open_and_warm_up(
        self, option: RunOption, file: ModelFile, options: LoadOptions, request: _LoadRequest
    ) -> tuple[Session, Mapping[int, int]]:
        """Returns a warmed-up session, and the duration of each batch size."""
        backend = option.backend
        device = option.device.name
        on_cpu = option.device.kind == "cpu"

        def load_adjusted() -> Session:
            adjusted = replace(options, threads=self.active_threads)
            artifact = backend.prepare(file, device, adjusted, None, request.cancel)
            return backend.load(artifact, device, adjusted)

        session: Session
        if request.single_ns:
            session = RenewableSession(load_adjusted(), load_adjusted)
        else:
            artifact = backend.prepare(file, device, options, request.progress, request.cancel)
            session = backend.load(artifact, device, options)
            if request.is_adjustable:
                session = RenewableSession(session, load_adjusted)
            elif not on_cpu:
                session = RenewableSession(
                    session, partial(backend.load, artifact, device, options)
                )

        try:
            if request.single_ns:
                return session, costs_under_load(session, request.single_ns, request.check)
            if options.threads < self.initial_threads:  # an earlier start has timed it
                return session, session.warm(rounds=1)
            return session, warm_up(session) if on_cpu else session.warm()
        except BaseException:
            session.unload()
            raise


def _usable_devices(entry: BackendEntry) -> tuple[list[Device], str]:
    """Returns the devices of a backend, or why it has none."""
    probe = entry.probe()
    if not probe.available or entry.backend is None:
        step = f"; {probe.next_step}" if probe.next_step else ""
        return [], f"{probe.reason}: {probe.detail}{step}"
    try:
        with device_errors(entry.name):
            devices = entry.backend.devices()
    except BackendError as error:
        return [], str(error)
    if devices and not any(map(may_use, devices)):
        return [], 'its devices are on other machines, and the camera has frames = "node"'
    devices = list(filter(may_use, devices))
    if devices:
        return devices, ""
    return devices, probe.detail or "none of its devices is available"
