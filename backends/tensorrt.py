"""Runs ``.onnx`` files on NVIDIA GPUs and DLAs with TensorRT, primarily on Jetson.

Building an engine takes minutes, so it is cached for each device type and TensorRT release. The
adapter uses the API that is common to TensorRT 10.3 to 11.4.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

from edgesdk.errors import (
    BackendError,
    Cancelled,
    CardError,
    DeviceUnavailable,
    EdgeError,
    InferFailed,
    ModelInvalid,
    ModelUnsupported,
    PrepareFailed,
)
from edgesdk.inference.adapter import CompilerBackend
from edgesdk.inference.backend import (
    Artifact,
    Caps,
    Device,
    IOSpec,
    LoadOptions,
    Probe,
    Progress,
    Tensors,
    TensorSpec,
    batched,
)
from edgesdk.inference.cuda import SharedArray, cuda
from edgesdk.inference.discovery import declared_devices
from edgesdk.inference.host import processor
from edgesdk.inference.model_file import ModelFile, card_shapes, check_outputs, check_size
from edgesdk.inference.session import CheckedSession, rows_agree
from edgesdk.inference.worker import evidence

# One engine runs all batches up to this, where the file leaves the batch open.
_MOST = 8


@cache
def backend() -> TensorRt:
    """Returns the one backend of this process; the runtime is imported when it is first used."""
    return TensorRt()


class TensorRt(CompilerBackend["Engine"]):
    """Runs models in TensorRT. Thread-safe.

    Devices are ``gpu:0``, ..., and a Jetson's DLAs if declared, such as ``tensorrt:dla:0``. A DLA
    saves power rather than time, and needs its own engine.
    """

    name = package = "tensorrt"
    title = "TensorRT"
    suffixes = (".onnx",)
    runs_variants_of = ("onnxruntime",)
    caps = Caps(prepare_cost="minutes", isolation="advised", deterministic=False)

    def attempt(self) -> None:
        trt = self.imported()
        cuda().count()
        _made(trt.Runtime, _log())

    def probe(self) -> Probe:
        found = super().probe()
        if found.reason == "package":
            step = "it comes with JetPack: create the environment with --system-site-packages"
            return replace(found, next_step=step)
        versions: dict[str, str] = {}
        with suppress(BackendError):
            versions = {self.title: self.version(), **cuda().versions()}
        step = (
            "install matching releases of TensorRT, CUDA and the driver; on a Jetson, take all "
            "from one JetPack"
        )
        return replace(found, versions=versions, next_step="" if found.available else step)

    def version(self) -> str:
        return str(self.imported().__version__)

    def devices(self) -> list[Device]:
        runtime = cuda()
        found = []
        for number in range(runtime.count()):
            full = f"{processor()}, compute capability {runtime.capability(number)}"
            found.append(Device(f"gpu:{number}", "gpu", full, runtime.pci(number)))
        wanted = [name for name in declared_devices(self.name) if name.startswith("dla:")]
        cores = _made(self.imported().Runtime, _log()).num_DLA_cores if wanted else 0
        known = [f"dla:{core}" for core in range(cores)]
        return found + [Device(name, "npu", processor()) for name in wanted if name in known]

    def prepare(
        self,
        model: ModelFile,
        device: str,
        options: LoadOptions,
        progress: Progress | None = None,
        cancel: threading.Event | None = None,
    ) -> Artifact:
        return super().prepare(model, device, replace(options, batches=(1,)), progress, cancel)

    def load(self, artifact: Artifact, device: str, options: LoadOptions) -> TensorRtSession:
        self.require(device)
        engines, kept = self.open(artifact, device, replace(options, batches=(1,)))
        engine = engines[1]
        wanted = sorted({b for b in options.batches if 1 < b <= engine.most})
        seen = [b for b in wanted if rows_agree(engine.inputs, engine.run, engine.run, b)]
        half = _half(self.imported(), device, options) is not None
        precision = "fp16" if half else artifact.model.precision
        return TensorRtSession(engine, (1, *seen), artifact, device, precision, kept)

    def compiler(
        self,
        model: ModelFile,
        device: str,
        options: LoadOptions,
        progress: Progress | None = None,
        cancel: threading.Event | None = None,
    ) -> Callable[[int], Engine]:
        def build(batch: int) -> Engine:
            plan = _built(self.imported(), model, device, options, progress, cancel)
            return Engine(plan, device, model)

        return build

    def write(self, compiled: Engine, path: Path) -> None:
        path.write_bytes(compiled.plan)

    def read(self, path: Path, model: ModelFile, device: str, options: LoadOptions) -> Engine:
        return Engine(path.read_bytes(), device, model)

    def traits(self, device: str, options: LoadOptions) -> list[Any]:
        return [self.version(), cuda().capability(_gpu(device)), options.precision, _MOST]


def _gpu(device: str) -> int:
    """Returns the GPU of *device*. A Jetson, the only platform with DLAs, has one GPU."""
    kind, _, number = device.partition(":")
    return int(number) if kind == "gpu" else 0


def _log() -> Any:
    """Returns a new logger that collects errors, which TensorRT logs instead of raising."""
    trt = TensorRt.imported()

    class Log(trt.ILogger):  # type: ignore[misc, name-defined]
        def __init__(self) -> None:
            trt.ILogger.__init__(self)
            self.errors: list[str] = []

        def log(self, severity: Any, msg: str) -> None:
            if severity in (trt.ILogger.Severity.INTERNAL_ERROR, trt.ILogger.Severity.ERROR):
                self.errors.append(msg)

    return Log()


def _made(kind: Any, log: Any) -> Any:
    """Returns a new Builder or Runtime. Raises DeviceUnavailable with TensorRT's message."""
    try:
        return kind(log)
    except TypeError:  # its libraries returned null
        said = "; ".join(log.errors)[:300] or "its libraries are incompatible with the driver"
        raise DeviceUnavailable(f"TensorRT does not start: {said}", backend="tensorrt") from None


def _monitor(trt: Any, progress: Progress | None, cancel: threading.Event | None) -> Any:
    """Returns a monitor that reports a build's progress by phase, and can cancel it."""

    class Monitor(trt.IProgressMonitor):  # type: ignore[misc]
        def __init__(self) -> None:
            trt.IProgressMonitor.__init__(self)
            self._first: tuple[str, int] | None = None

        def phase_start(self, phase_name: str, parent_phase: str | None, num_steps: int) -> None:
            if self._first is None:
                self._first = phase_name, max(1, num_steps)

        def step_complete(self, phase_name: str, step: int) -> bool:
            if progress is not None and self._first and phase_name == self._first[0]:
                progress(min(1.0, (step + 1) / self._first[1]), "building the engine")
            return cancel is None or not cancel.is_set()

        def phase_finish(self, phase_name: str) -> None:
            pass

    return Monitor()


def _built(
    trt: Any,
    model: ModelFile,
    device: str,
    options: LoadOptions,
    progress: Progress | None,
    cancel: threading.Event | None,
) -> bytes:
    """Builds a serialised engine for *device*."""
    cuda().use(_gpu(device))
    log = _log()
    builder = _made(trt.Builder, log)
    network = builder.create_network()
    parser = trt.OnnxParser(network, log)
    if not parser.parse_from_file(str(model.path)):
        raise _unread(model, [parser.get_error(i) for i in range(parser.num_errors)])
    config = builder.create_builder_config()
    config.progress_monitor = _monitor(trt, progress, cancel)
    profile = builder.create_optimization_profile()
    if _set_shapes(network, model, profile):
        config.add_optimization_profile(profile)
    half = _half(trt, device, options)
    if half is not None:
        config.set_flag(half)
    if options.precision == "exact":
        config.clear_flag(trt.BuilderFlag.TF32)
    if device.startswith("dla:"):
        config.default_device_type = trt.DeviceType.DLA
        config.DLA_core = int(device.partition(":")[2])
        config.set_flag(trt.BuilderFlag.GPU_FALLBACK)
    plan = builder.build_serialized_network(network, config)
    if cancel is not None and cancel.is_set():
        raise Cancelled(f"preparing {model.path.name} was cancelled", backend="tensorrt")
    if plan is None:
        said = "; ".join(log.errors[-2:]) or "no reason was reported"
        raise PrepareFailed(
            f"TensorRT cannot build {model.path.name} for {device}: {said[:300]}",
            backend="tensorrt",
            device=device,
            detail="\n".join(log.errors),
        )
    return bytes(plan)


def _half(trt: Any, device: str, options: LoadOptions) -> Any:
    """Returns the flag that allows arithmetic in 16 bits, where it is wanted; None from TensorRT 11
    on, where the file alone decides."""
    wanted = options.precision == "fast" or device.startswith("dla:")
    return getattr(trt.BuilderFlag, "FP16", None) if wanted else None


def _unread(model: ModelFile, errors: list[Any]) -> EdgeError:
    text = "; ".join(error.desc() for error in errors)[:300]
    lacking = sorted({e.node_operator() for e in errors if "Plugin not found" in e.desc()} - {""})
    if lacking:
        lacks = ", ".join(lacking)
        return ModelUnsupported(
            f"TensorRT cannot run {model.path.name}: it lacks {lacks}", tuple(lacking)
        )
    return ModelInvalid(f"TensorRT cannot read {model.path}: {text}")


def _set_shapes(network: Any, model: ModelFile, profile: Any) -> bool:
    """Fixes the file's dynamic dimensions. Returns whether the batch stays dynamic, as set in
    *profile*.
    """
    inputs = [network.get_input(number) for number in range(network.num_inputs)]
    is_open = False
    for found, said in zip(inputs, card_shapes(model, [(i.name,) for i in inputs]), strict=True):
        own = tuple(found.shape)
        if said is not None and (
            len(said) != len(own) or any(d != s for d, s in zip(own, said, strict=True) if d >= 0)
        ):
            raise CardError(
                f"the card of {model.path.name} gives input {found.name!r} the shape "
                f"{list(said)}; the file has {list(own)}"
            )
        one = [d if d >= 0 else s for d, s in zip(own, said or (1, *own[1:]), strict=True)]
        if min(one, default=1) < 0:
            raise CardError(f"{model.path.name} has a dynamic size for {found.name!r}: {one}")
        check_size(model.path.name, found.name, one, 4)
        if own and own[0] < 0:
            is_open = True
            found.shape = (-1, *one[1:])
            profile.set_shape(found.name, one, one, batched(tuple(one), _MOST))
    return is_open


class Engine:
    """Holds an engine that is ready to run, with memory that it shares with the CPU."""

    def __init__(self, plan: bytes, device: str, card: ModelFile) -> None:
        trt, log = TensorRt.imported(), _log()
        self.plan = plan
        self._cuda, self._gpu = cuda(), _gpu(device)
        self._cuda.use(self._gpu)
        runtime = _made(trt.Runtime, log)
        if device.startswith("dla:"):
            runtime.DLA_core = int(device.partition(":")[2])
        self._engine = runtime.deserialize_cuda_engine(plan)
        self._context = self._engine and self._engine.create_execution_context()
        if self._context is None:
            raise PrepareFailed("TensorRT rejected the engine: " + "; ".join(log.errors)[:300])
        engine, context = self._engine, self._context
        names = [engine.get_tensor_name(n) for n in range(engine.num_io_tensors)]
        given = [n for n in names if engine.get_tensor_mode(n) == trt.TensorIOMode.INPUT]
        limits = {name: _limits(engine, name) for name in given}
        self.most = min((high[0] // low[0] for low, high in limits.values() if low), default=1)
        self._memory: dict[str, SharedArray] = {}
        for name, (_, high) in limits.items():
            context.set_input_shape(name, high)
        for name in names:
            shape = tuple(context.get_tensor_shape(name))
            if min(shape, default=1) < 0:
                raise ModelUnsupported(f"{card.path.name}: the size of {name!r} depends on data")
            dtype = trt.nptype(engine.get_tensor_dtype(name))
            self._memory[name] = memory = SharedArray(self._cuda, shape, dtype)
            context.set_tensor_address(name, memory.address)
        for name, (low, _) in limits.items():
            context.set_input_shape(name, low)
        specs = [
            TensorSpec(n, tuple(context.get_tensor_shape(n)), self._memory[n].array.dtype.name)
            for n in names
        ]
        self.inputs = tuple(spec for spec in specs if spec.name in given)
        self.outputs = tuple(spec for spec in specs if spec.name not in given)
        check_outputs(card, [spec.name for spec in self.outputs])
        self._stream = self._cuda.stream()

    def run(self, inputs: Tensors) -> Tensors:
        """Runs one inference; one caller at a time. The outputs are copies."""
        self._cuda.use(self._gpu)
        for name, array in inputs.items():
            self._context.set_input_shape(name, array.shape)
            np.copyto(self._memory[name].array.reshape(-1)[: array.size], array.reshape(-1))
        if not self._context.execute_async_v3(self._stream):
            raise InferFailed("TensorRT did not start an inference", backend="tensorrt")
        self._cuda.wait(self._stream)
        found = {}
        for spec in self.outputs:
            shape = tuple(self._context.get_tensor_shape(spec.name))
            flat = self._memory[spec.name].array.reshape(-1)
            found[spec.name] = flat[: int(np.prod(shape))].reshape(shape).copy()
        return found

    def close(self) -> None:
        """Frees the GPU memory."""
        self._cuda.end(self._stream)
        self._context = self._engine = None
        self._memory = {}


def _limits(engine: Any, name: str) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Returns the smallest and the largest shape that an input may have."""
    own = tuple(engine.get_tensor_shape(name))
    if min(own, default=1) >= 0:
        return own, own
    low, _, high = engine.get_tensor_profile_shape(name, 0)
    return tuple(low), tuple(high)


class TensorRtSession(CheckedSession):
    """Runs a model in an engine of TensorRT's."""

    def __init__(
        self,
        engine: Engine,
        batches: tuple[int, ...],
        artifact: Artifact,
        device: str,
        precision: str,
        kept: bool,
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
                compiled_from="cache" if kept else "model",
                evidence=evidence(version),
            )
        )

    def _run(self, inputs: Tensors, batch: int) -> Tensors:
        assert self._engine is not None
        return self._engine.run(inputs)

    def _release(self) -> None:
        if self._engine is not None:
            self._engine.close()
        self._engine = None
