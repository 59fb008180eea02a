"""Runs ``.onnx`` files on NVIDIA GPUs and DLAs with TensorRT, primarily on Jetson.

Building an engine takes minutes, so it is cached for each device type and TensorRT release. The
adapter uses the API that is common to TensorRT 10.3 to 11.4. After some errors CUDA fails until its
process ends, so the registered backend makes every call in a worker process.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from edgesdk.backends.tensorrt_engine import (
    MAX_BATCH,
    Engine,
    build_plan,
    cleared_log,
    engine_precision,
    gpu_of,
    instantiate,
    is_strongly_typed,
    require_dla_precision,
    uses_converter,
)
from edgesdk.backends.tensorrt_float16 import RULES_VERSION, converter

from edgesdk.errors import BackendError, BackendUnavailable
from edgesdk.inference.adapter import CompilerBackend
from edgesdk.inference.backend import (
    Artifact,
    Caps,
    Device,
    IOSpec,
    LoadOptions,
    Probe,
    Progress,
    Session,
    Tensors,
)
from edgesdk.inference.cuda import cuda
from edgesdk.inference.discovery import declared_devices
from edgesdk.inference.host import processor
from edgesdk.inference.model_file import ModelFile
from edgesdk.inference.session import CheckedSession, rows_agree
from edgesdk.inference.worker import LOAD_S, DeviceWorkers, evidence, prepare_in_child
from edgesdk.inference.worker_process import call_once, report

log = logging.getLogger(__name__)

_MIN_MAJOR_VERSION = 10
_UPGRADE_ADVICE = (
    "install TensorRT 10.3 or newer; on a Jetson Orin, upgrade to JetPack 6.1 or newer"
)
_MISMATCH_ADVICE = (
    "install matching releases of TensorRT, CUDA and the driver; on a Jetson, take all from one "
    "JetPack"
)


@cache
def backend() -> TensorRt:
    """Returns the one backend of this process; the runtime is imported when it is first used."""
    return IsolatedTensorRt()


class TensorRt(CompilerBackend["Engine"]):
    """Runs models in TensorRT, in this process. Thread-safe.

    Devices are ``gpu:0``, ..., and a Jetson's DLAs if declared, such as ``tensorrt:dla:0``. A DLA
    saves power rather than time, and needs its own engine.
    """

    name = "tensorrt"
    package = "tensorrt"
    title = "TensorRT"
    suffixes = (".onnx",)
    runs_variants_of = ("onnxruntime",)
    caps = Caps(prepare_cost="minutes", isolation="advised", deterministic=False)

    def attempt(self) -> None:
        """Raises an exception unless TensorRT is recent enough, and both it and CUDA start."""
        trt = self.imported()
        version = self.version()
        if int(version.partition(".")[0]) < _MIN_MAJOR_VERSION:
            text = f"TensorRT {version} is too old: version {_MIN_MAJOR_VERSION} or newer is needed"
            raise BackendUnavailable(text, reason="version", detail=text)

        cuda().count()
        instantiate(trt.Runtime, cleared_log(trt))

    def probe(self) -> Probe:
        probe = super().probe()
        if probe.reason == "package":
            step = "it comes with JetPack: create the environment with --system-site-packages"
            return replace(probe, next_step=step)

        versions: dict[str, str] = {}
        with suppress(BackendError):
            versions = {self.title: self.version(), **cuda().versions()}
        if probe.available and is_strongly_typed(self.imported()):
            # With these versions, a verdict on a float32 engine does not pass to the converted one.
            versions |= converter().versions
            if problem := converter().problem:
                probe = replace(probe, limit=f"engines use float32, which is slower: {problem}")

        step = _UPGRADE_ADVICE if "too old" in probe.detail else _MISMATCH_ADVICE
        return replace(probe, versions=versions, next_step="" if probe.available else step)

    def version(self) -> str:
        return str(self.imported().__version__)

    def devices(self) -> list[Device]:
        runtime = cuda()
        gpus = []
        for number in range(runtime.count()):
            full_name = f"{processor()}, compute capability {runtime.capability(number)}"
            gpus.append(Device(f"gpu:{number}", "gpu", full_name, runtime.pci(number)))
        return gpus + self._dlas()

    def _dlas(self) -> list[Device]:
        """Returns the DLAs that are both declared and present."""
        declared_names = [name for name in declared_devices(self.name) if name.startswith("dla:")]
        trt = self.imported()
        if not declared_names:
            return []

        core_count = instantiate(trt.Runtime, cleared_log(trt)).num_DLA_cores
        present_names = [f"dla:{core}" for core in range(core_count)]
        return [
            Device(name, "npu", processor()) for name in declared_names if name in present_names
        ]

    def prepare(
        self,
        model: ModelFile,
        device: str,
        options: LoadOptions,
        progress: Progress | None = None,
        cancel: threading.Event | None = None,
    ) -> Artifact:
        # One engine serves all batch sizes.
        return super().prepare(model, device, replace(options, batches=(1,)), progress, cancel)

    def load(self, artifact: Artifact, device: str, options: LoadOptions) -> Session:
        self.require(device)
        engines, from_cache = self.open(artifact, device, replace(options, batches=(1,)))
        engine = engines[1]

        requested_batches = sorted(
            {size for size in options.batches if 1 < size <= engine.max_batch}
        )
        verified_batches = [
            size
            for size in requested_batches
            if rows_agree(engine.inputs, engine.run, engine.run, size)
        ]

        precision = engine_precision(self.imported(), artifact.model, device, options)
        return TensorRtSession(
            engine, (1, *verified_batches), artifact, device, precision, from_cache
        )

    def compiler(
        self,
        model: ModelFile,
        device: str,
        options: LoadOptions,
        progress: Progress | None = None,
        cancel: threading.Event | None = None,
    ) -> Callable[[int], Engine]:
        require_dla_precision(self.imported(), model, device, options)  # also for a cached engine

        def build(batch: int) -> Engine:
            from edgesdk.models.memory import require_builder_memory  # only a build needs it

            require_builder_memory(model)
            plan = build_plan(self.imported(), model, device, options, progress, cancel)
            return Engine(self.imported(), plan, device, model)

        return build

    def write(self, compiled: Engine, path: Path) -> None:
        path.write_bytes(compiled.plan)

    def read(self, path: Path, model: ModelFile, device: str, options: LoadOptions) -> Engine:
        return Engine(self.imported(), path.read_bytes(), device, model)

    def traits(self, device: str, options: LoadOptions) -> list[Any]:
        traits = [self.version(), cuda().capability(gpu_of(device)), options.precision, MAX_BATCH]
        if uses_converter(self.imported(), device, options):
            traits.append(f"converted to float16, version {RULES_VERSION}")
        return traits


class IsolatedTensorRt(TensorRt):
    """Runs :class:`TensorRt` in worker processes: one per device, and one for each build.
    Thread-safe. The store in ``LoadOptions`` must be picklable, and keep its entries in files.
    """

    def __init__(self) -> None:
        self._workers = DeviceWorkers(self.title, f"{__name__}:load_here", compiles=True)
        self._lock = threading.Lock()
        self._surveys: dict[tuple[str, ...], tuple[Probe, list[Device]]] = {}
        self._has_warned = False

    def probe(self) -> Probe:
        probe, _ = self._survey()
        return probe

    def version(self) -> str:
        return self.probe().version

    def devices(self) -> list[Device]:
        probe, devices = self._survey()
        if not probe.available:
            raise BackendUnavailable(probe.detail, reason=probe.reason or "library")
        return list(devices)

    def prepare(
        self,
        model: ModelFile,
        device: str,
        options: LoadOptions,
        progress: Progress | None = None,
        cancel: threading.Event | None = None,
    ) -> Artifact:
        if options.store is None:  # load builds the engine
            return super().prepare(model, device, options, progress, cancel)
        self.stop_if(cancel, model)
        function = f"{__name__}:prepare_here"
        return prepare_in_child(self.title, function, model, device, options, progress, cancel)

    def load(self, artifact: Artifact, device: str, options: LoadOptions) -> Session:
        self.require(device)
        session = self._workers.load(artifact, device, options)

        limit = self.probe().limit
        is_slower = options.precision == "fast" and session.describe().precision == "fp32"
        if limit and is_slower and not self._has_warned:
            self._has_warned = True
            log.warning("TensorRT %s: %s", self.version(), limit)
        return session

    def _survey(self) -> tuple[Probe, list[Device]]:
        """Returns the result of :func:`survey` in a worker, cached for the declared devices."""
        if find_spec(self.package) is None:
            return TensorRt().probe(), []

        declared_names = tuple(declared_devices(self.name))
        with self._lock:
            if declared_names not in self._surveys:
                try:
                    survey_result = call_once(self.title, f"{__name__}:survey", seconds=LOAD_S)
                except BackendError as error:
                    return Probe(False, "", "library", str(error), _MISMATCH_ADVICE), []
                self._surveys[declared_names] = survey_result
            return self._surveys[declared_names]


def survey() -> tuple[Probe, list[Device]]:
    """Returns the probe and the devices; runs in a worker."""
    probe = TensorRt().probe()
    devices = TensorRt().devices() if probe.available else []
    return probe, devices


def prepare_here(model: ModelFile, device: str, options: LoadOptions) -> Artifact:
    """Builds and stores an engine; runs in a worker."""
    return TensorRt().prepare(model, device, options, report)


def load_here(artifact: Artifact, device: str, options: LoadOptions) -> Session:
    """Loads a model on *device*; runs in a worker."""
    return TensorRt().load(artifact, device, options)


class TensorRtSession(CheckedSession):
    """Runs a model in a TensorRT engine."""

    def __init__(
        self,
        engine: Engine,
        batches: tuple[int, ...],
        artifact: Artifact,
        device: str,
        precision: str,
        from_cache: bool,
    ) -> None:
        self._engine: Engine | None = engine
        version = artifact.backend_version
        super().__init__(
            IOSpec(
                engine.inputs,
                engine.outputs,
                batches,
                TensorRt.name,
                version,
                device,
                executed_on=device,
                precision=precision,
                threads=0,
                compiled_from="cache" if from_cache else "model",
                evidence=evidence(version),
            )
        )

    def _run(self, inputs: Tensors, batch: int) -> Tensors:
        assert self._engine is not None
        outputs: Tensors = self._engine.run(inputs)
        return outputs

    def _release(self) -> None:
        if self._engine is not None:
            self._engine.close()
        self._engine = None
