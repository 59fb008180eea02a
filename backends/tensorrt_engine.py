"""Builds and runs TensorRT engines in this process. *trt* is the ``tensorrt`` module."""

from __future__ import annotations

import mmap
import threading
from functools import cache
from typing import Any

import numpy as np

from edgesdk.errors import (
    Cancelled,
    CardError,
    DeviceLost,
    DeviceUnavailable,
    EdgeError,
    InferFailed,
    ModelInvalid,
    ModelUnsupported,
    PrepareFailed,
)
from edgesdk.inference.backend import LoadOptions, Progress, Tensors, TensorSpec, batched
from edgesdk.inference.cuda import SharedArray, cuda
from edgesdk.inference.model_file import ModelFile, card_shapes, check_outputs, check_size
from edgesdk.inference.nvidia import is_fatal

# One engine runs all batches up to this, where the file leaves the batch open.
MAX_BATCH = 8
_MAX_ERRORS = 50
# The ONNX operators whose output size depends on the values of their inputs.
_DATA_DEPENDENT = (b"NonMaxSuppression", b"NonZero", b"Unique", b"Compress")


def gpu_of(device: str) -> int:
    """Returns the GPU of *device*. A Jetson, the only platform with DLAs, has one GPU."""
    kind, _, number = device.partition(":")
    return int(number) if kind == "gpu" else 0


def cleared_log(trt: Any) -> Any:
    """Returns the logger with its ``errors`` cleared. TensorRT logs errors instead of raising."""
    log = _logger(trt)
    log.errors.clear()
    return log


@cache
def _logger(trt: Any) -> Any:
    """Returns this process's only logger: TensorRT keeps the first, and ignores later ones."""

    class Log(trt.ILogger):  # type: ignore[misc]
        def __init__(self) -> None:
            trt.ILogger.__init__(self)
            self.errors: list[str] = []

        def log(self, severity: Any, msg: str) -> None:
            if severity in (trt.ILogger.Severity.INTERNAL_ERROR, trt.ILogger.Severity.ERROR):
                self.errors = [*self.errors[-_MAX_ERRORS:], msg]

    return Log()


def created(kind: Any, log: Any) -> Any:
    """Returns a new Builder or Runtime. Raises DeviceUnavailable with TensorRT's message."""
    try:
        return kind(log)
    except TypeError:  # its libraries returned null
        message = "; ".join(log.errors)[:300] or "its libraries are incompatible with the driver"
        raise DeviceUnavailable(f"TensorRT does not start: {message}", backend="tensorrt") from None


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


def build_plan(
    trt: Any,
    model: ModelFile,
    device: str,
    options: LoadOptions,
    progress: Progress | None,
    cancel: threading.Event | None,
) -> bytes:
    """Builds a serialised engine for *device*."""
    cuda().use(gpu_of(device))
    log = cleared_log(trt)
    builder = created(trt.Builder, log)
    network = builder.create_network()
    parser = trt.OnnxParser(network, log)
    if not parser.parse_from_file(str(model.path)):
        raise _read_error(model, [parser.get_error(i) for i in range(parser.num_errors)])
    config = builder.create_builder_config()
    config.progress_monitor = _monitor(trt, progress, cancel)
    profile = builder.create_optimization_profile()
    if _set_shapes(network, model, profile):
        config.add_optimization_profile(profile)
    half = fp16_flag(trt, device, options)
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
        message = "; ".join(log.errors[-2:]) or "no reason was reported"
        raise PrepareFailed(
            f"TensorRT cannot build {model.path.name} for {device}: {message[:300]}",
            backend="tensorrt",
            device=device,
            detail="\n".join(log.errors),
        )
    return bytes(plan)


def fp16_flag(trt: Any, device: str, options: LoadOptions) -> Any:
    """Returns the flag that allows arithmetic in 16 bits, where it is wanted; None from TensorRT 11
    on, where the file alone decides."""
    use_fp16 = options.precision == "fast" or device.startswith("dla:")
    return getattr(trt.BuilderFlag, "FP16", None) if use_fp16 else None


def _read_error(model: ModelFile, errors: list[Any]) -> EdgeError:
    text = "; ".join(error.desc() for error in errors)[:300]
    missing_operators = sorted(
        {e.node_operator() for e in errors if "Plugin not found" in e.desc()} - {""}
    )
    if missing_operators:
        missing_names = ", ".join(missing_operators)
        return ModelUnsupported(
            f"TensorRT cannot run {model.path.name}: it lacks {missing_names}",
            tuple(missing_operators),
        )
    return ModelInvalid(f"TensorRT cannot read {model.path}: {text}")


def _set_shapes(network: Any, model: ModelFile, profile: Any) -> bool:
    """Fixes the file's dynamic dimensions. Returns whether the batch stays dynamic, as set in
    *profile*.
    """
    inputs = [network.get_input(number) for number in range(network.num_inputs)]
    is_open = False
    was_static = all(min(tensor.shape, default=1) >= 0 for tensor in inputs)
    singles = []
    for tensor, card_shape in zip(
        inputs, card_shapes(model, [(i.name,) for i in inputs]), strict=True
    ):
        own = tuple(tensor.shape)
        if card_shape is not None and (
            len(card_shape) != len(own)
            or any(d != s for d, s in zip(own, card_shape, strict=True) if d >= 0)
        ):
            raise CardError(
                f"the card of {model.path.name} gives input {tensor.name!r} the shape "
                f"{list(card_shape)}; the file has {list(own)}"
            )
        single_shape = [
            d if d >= 0 else s for d, s in zip(own, card_shape or (1, *own[1:]), strict=True)
        ]
        if min(single_shape, default=1) < 0:
            raise CardError(
                f"{model.path.name} has a dynamic size for {tensor.name!r}: {single_shape}"
            )
        check_size(model.path.name, tensor.name, single_shape, 4)
        singles.append((tensor, own, single_shape))
        if min(own, default=1) < 0:
            tensor.shape = tuple(single_shape)
    _check_static(network, model, was_static)
    for tensor, own, single_shape in singles:
        if own and own[0] < 0:
            is_open = True
            tensor.shape = (-1, *single_shape[1:])
            profile.set_shape(
                tensor.name, single_shape, single_shape, batched(tuple(single_shape), MAX_BATCH)
            )
    return is_open


def _check_static(network: Any, model: ModelFile, was_static: bool) -> None:
    """Raises ModelUnsupported if an output's size depends on data, which saves a build of minutes.

    The inputs of *network* must have fixed shapes. If the file left them open, TensorRT may resolve
    an output's shape only when it builds, so an operator has to confirm the suspicion.
    """
    outputs = [network.get_output(number) for number in range(network.num_outputs)]
    unknown = [tensor.name for tensor in outputs if min(tensor.shape, default=1) < 0]
    if not unknown:
        return
    with model.path.open("rb") as f, mmap.mmap(f.fileno(), 0, access=mmap.ACCESS_READ) as data:
        if was_static or any(data.find(name) >= 0 for name in _DATA_DEPENDENT):
            raise _depends_on_data(model, unknown[0])


def _depends_on_data(model: ModelFile, output: str) -> ModelUnsupported:
    return ModelUnsupported(
        f"{model.path.name}: the size of {output!r} depends on data, which the tensorrt backend "
        "does not support; export the model without NMS or with outputs of a fixed size, or run it "
        "with ONNX Runtime"
    )


class Engine:
    """Holds an engine that is ready to run, with memory that it shares with the CPU."""

    def __init__(self, trt: Any, plan: bytes, device: str, card: ModelFile) -> None:
        log = cleared_log(trt)
        self.plan = plan
        self._cuda, self._gpu = cuda(), gpu_of(device)
        self._cuda.use(self._gpu)
        self._log = log
        self._runtime = runtime = created(trt.Runtime, log)
        if device.startswith("dla:"):
            runtime.DLA_core = int(device.partition(":")[2])
        self._engine = runtime.deserialize_cuda_engine(plan)
        self._context = self._engine and self._engine.create_execution_context()
        if self._context is None:
            message = "; ".join(log.errors)[:300]
            kind = DeviceLost if is_fatal(message) else PrepareFailed
            raise kind(f"TensorRT rejected the engine: {message}")
        engine, context = self._engine, self._context
        names = [engine.get_tensor_name(n) for n in range(engine.num_io_tensors)]
        input_names = [n for n in names if engine.get_tensor_mode(n) == trt.TensorIOMode.INPUT]
        limits = {name: _limits(engine, name) for name in input_names}
        self.max_batch = min((high[0] // low[0] for low, high in limits.values() if low), default=1)
        self._memory: dict[str, SharedArray] = {}
        for name, (_, high) in limits.items():
            context.set_input_shape(name, high)
        for name in names:
            shape = tuple(context.get_tensor_shape(name))
            if min(shape, default=1) < 0:
                raise _depends_on_data(card, name)
            dtype = trt.nptype(engine.get_tensor_dtype(name))
            self._memory[name] = memory = SharedArray(self._cuda, shape, dtype)
            context.set_tensor_address(name, memory.address)
        for name, (low, _) in limits.items():
            context.set_input_shape(name, low)
        specs = [
            TensorSpec(n, tuple(context.get_tensor_shape(n)), self._memory[n].array.dtype.name)
            for n in names
        ]
        self.inputs = tuple(spec for spec in specs if spec.name in input_names)
        self.outputs = tuple(spec for spec in specs if spec.name not in input_names)
        check_outputs(card, [spec.name for spec in self.outputs])
        self._stream = self._cuda.stream()

    def run(self, inputs: Tensors) -> Tensors:
        """Runs one inference; one caller at a time. The outputs are copies."""
        self._cuda.use(self._gpu)
        for name, array in inputs.items():
            self._context.set_input_shape(name, array.shape)
            np.copyto(self._memory[name].array.reshape(-1)[: array.size], array.reshape(-1))
        if not self._context.execute_async_v3(self._stream):
            message, self._log.errors = "; ".join(self._log.errors[-2:])[:300], []
            self._cuda.wait(self._stream)  # raises CUDA's error if that is permanent
            text = f"TensorRT did not start an inference: {message or 'no reason was reported'}"
            raise (DeviceLost if is_fatal(message) else InferFailed)(text, backend="tensorrt")
        self._cuda.wait(self._stream)
        output_arrays = {}
        for spec in self.outputs:
            shape = tuple(self._context.get_tensor_shape(spec.name))
            flat = self._memory[spec.name].array.reshape(-1)
            output_arrays[spec.name] = flat[: int(np.prod(shape))].reshape(shape).copy()
        return output_arrays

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
