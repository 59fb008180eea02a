"""Builds and runs TensorRT engines in this process.

The parameter *trt* is the ``tensorrt`` module. In TensorRT's shapes, a negative size is dynamic.
"""

from __future__ import annotations

import mmap
import threading
from collections.abc import Sequence
from functools import cache
from typing import Any, NamedTuple

import numpy as np
from edgesdk.backends.tensorrt_float16 import converter, file_types, to_float16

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
_MAX_ERRORS = 50  # that the logger retains
_MAX_MESSAGE_LENGTH = 300
_FLOAT32_BYTES = 4
# The ONNX operators whose output size depends on the values of their inputs.
_DATA_DEPENDENT = (b"NonMaxSuppression", b"NonZero", b"Unique", b"Compress")


class _ShapeRange(NamedTuple):
    """Holds the smallest and the largest shape that an input may have."""

    smallest: tuple[int, ...]
    largest: tuple[int, ...]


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


def _summary(errors: Sequence[str]) -> str:
    return "; ".join(errors)[:_MAX_MESSAGE_LENGTH]


def instantiate(trt_class: Any, log: Any) -> Any:
    """Returns a new Builder or Runtime. Raises DeviceUnavailable with TensorRT's message."""
    try:
        return trt_class(log)
    except TypeError:  # its libraries returned null
        message = _summary(log.errors) or "its libraries are incompatible with the driver"
        raise DeviceUnavailable(f"TensorRT does not start: {message}", backend="tensorrt") from None


def _monitor(trt: Any, progress: Progress | None, cancel: threading.Event | None) -> Any:
    """Returns a monitor that reports a build's progress by phase, and can cancel it."""

    class Monitor(trt.IProgressMonitor):  # type: ignore[misc]
        def __init__(self) -> None:
            trt.IProgressMonitor.__init__(self)
            self._first_phase: str | None = None  # only its steps are reported
            self._step_count = 1

        def phase_start(self, phase_name: str, parent_phase: str | None, num_steps: int) -> None:
            if self._first_phase is None:
                self._step_count = max(1, num_steps)
                self._first_phase = phase_name

        def step_complete(self, phase_name: str, step: int) -> bool:
            """Returns whether the build is to continue."""
            if progress is not None and phase_name == self._first_phase:
                progress(min(1.0, (step + 1) / self._step_count), "building the engine")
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
    is_converted = uses_converter(trt, device, options) and file_types(model.path).is_convertible
    converted = _converted(model) if is_converted else None  # before the builder takes its memory

    cuda().use(gpu_of(device))
    log = cleared_log(trt)
    builder = instantiate(trt.Builder, log)
    network = builder.create_network()
    parser = trt.OnnxParser(network, log)
    _parse(parser, model, converted)

    config = builder.create_builder_config()
    config.progress_monitor = _monitor(trt, progress, cancel)
    profile = builder.create_optimization_profile()
    if _set_shapes(network, model, profile):
        config.add_optimization_profile(profile)
    _configure_precision_and_device(trt, config, device, options)

    plan = builder.build_serialized_network(network, config)
    if cancel is not None and cancel.is_set():
        raise Cancelled(f"preparing {model.path.name} was cancelled", backend="tensorrt")
    if plan is None:
        message = _summary(log.errors[-2:]) or "no reason was reported"
        raise PrepareFailed(
            f"TensorRT cannot build {model.path.name} for {device}: {message}",
            backend="tensorrt",
            device=device,
            detail="\n".join(log.errors),
        )
    return bytes(plan)


def _converted(model: ModelFile) -> bytes:
    """Returns *model* in float16. Raises PrepareFailed, after which a node uses float32."""
    try:
        return bytes(to_float16(model.path))
    except Exception as error:
        text = f"{model.path.name} cannot be converted to float16: {_summary([str(error)])}"
        raise PrepareFailed(text, backend="tensorrt") from None


def _parse(parser: Any, model: ModelFile, converted: bytes | None) -> None:
    """Reads the file of *model*, or its *converted* form if it has one."""
    if parser.parse(converted) if converted else parser.parse_from_file(str(model.path)):
        return

    error = _read_error(model, [parser.get_error(index) for index in range(parser.num_errors)])
    if converted and isinstance(error, ModelInvalid):  # the file itself may be readable
        raise PrepareFailed(f"after the conversion to float16, {error}", backend="tensorrt")
    raise error


def _configure_precision_and_device(
    trt: Any, config: Any, device: str, options: LoadOptions
) -> None:
    flag = fp16_flag(trt, device, options)
    if flag is not None:
        config.set_flag(flag)
    if options.precision == "exact":
        config.clear_flag(trt.BuilderFlag.TF32)

    if device.startswith("dla:"):
        config.default_device_type = trt.DeviceType.DLA
        config.DLA_core = int(device.partition(":")[2])
        config.set_flag(trt.BuilderFlag.GPU_FALLBACK)


def fp16_flag(trt: Any, device: str, options: LoadOptions) -> Any:
    """Returns the flag that allows arithmetic in 16 bits, where it is wanted; None from TensorRT 11
    on, where the file alone decides."""
    return getattr(trt.BuilderFlag, "FP16", None) if _wants_fp16(device, options) else None


def _wants_fp16(device: str, options: LoadOptions) -> bool:
    return options.precision == "fast" or device.startswith("dla:")


def is_strongly_typed(trt: Any) -> bool:
    """Returns whether each layer computes in the type that the file gives it."""
    return not hasattr(trt.BuilderFlag, "FP16")


def uses_converter(trt: Any, device: str, options: LoadOptions) -> bool:
    """Returns whether files are converted to float16 for *device*."""
    return is_strongly_typed(trt) and _wants_fp16(device, options) and not converter().problem


def engine_precision(trt: Any, model: ModelFile, device: str, options: LoadOptions) -> str:
    """Returns the precision in which the engine of *model* computes."""
    if is_strongly_typed(trt):
        types = file_types(model.path)
        is_converted = types.is_convertible and uses_converter(trt, device, options)
        return "fp16" if is_converted else str(types.precision)

    if _wants_fp16(device, options):
        return "fp16"
    return "fp32" if model.precision == "unknown" else model.precision


def require_dla_precision(trt: Any, model: ModelFile, device: str, options: LoadOptions) -> None:
    """Raises an EdgeError for a float32 engine on a DLA, all of which would run on the GPU."""
    if not device.startswith("dla:") or engine_precision(trt, model, device, options) != "fp32":
        return

    text = f"{device} cannot run {model.path.name}, because a DLA has no float32"
    if problem := converter().problem:
        raise DeviceUnavailable(f"{text}, and {problem}", backend="tensorrt", device=device)
    raise ModelUnsupported(f"{text}, and the model has no convolution to convert; use the GPU")


def _read_error(model: ModelFile, errors: list[Any]) -> EdgeError:
    """Converts the *errors* of the ONNX parser."""
    text = _summary([error.desc() for error in errors])
    operators = {error.node_operator() for error in errors if "Plugin not found" in error.desc()}
    missing_operators = sorted(operators - {""})
    if missing_operators:
        missing_names = ", ".join(missing_operators)
        return ModelUnsupported(
            f"TensorRT cannot run {model.path.name}: it lacks {missing_names}",
            tuple(missing_operators),
        )
    return ModelInvalid(f"TensorRT cannot read {model.path}: {text}")


def _is_dynamic(shape: Sequence[int]) -> bool:
    return min(shape, default=1) < 0


def _set_shapes(network: Any, model: ModelFile, profile: Any) -> bool:
    """Fixes the file's dynamic dimensions. Returns whether the batch stays dynamic, as set in
    *profile*.
    """
    inputs = [network.get_input(index) for index in range(network.num_inputs)]
    was_static = not any(_is_dynamic(tensor.shape) for tensor in inputs)
    card_input_shapes = card_shapes(model, [(tensor.name,) for tensor in inputs])

    # All shapes are fixed first, so that the outputs can be checked.
    batchable_inputs = []
    for tensor, card_shape in zip(inputs, card_input_shapes, strict=True):
        file_shape = tuple(tensor.shape)
        single_shape = _single_shape(model, tensor.name, file_shape, card_shape)
        if _is_dynamic(file_shape):
            tensor.shape = tuple(single_shape)
        if file_shape and file_shape[0] < 0:
            batchable_inputs.append((tensor, single_shape))
    _check_static(network, model, was_static)

    for tensor, single_shape in batchable_inputs:
        tensor.shape = (-1, *single_shape[1:])
        largest_shape = batched(tuple(single_shape), MAX_BATCH)
        profile.set_shape(tensor.name, single_shape, single_shape, largest_shape)
    return bool(batchable_inputs)


def _single_shape(
    model: ModelFile, name: str, file_shape: tuple[int, ...], card_shape: tuple[int, ...] | None
) -> list[int]:
    """Returns the shape of the input *name* for a batch of one: the file's, with the card's sizes
    for its dynamic ones. Raises CardError if the two conflict, or if a size stays dynamic."""
    if card_shape is not None and not _shapes_agree(file_shape, card_shape):
        raise CardError(
            f"the card of {model.path.name} gives input {name!r} the shape "
            f"{list(card_shape)}; the file has {list(file_shape)}"
        )

    if not file_shape:
        return []  # a scalar has no batch dimension

    fallback_shape = card_shape or (1, *file_shape[1:])
    shape = [
        file_size if file_size >= 0 else fallback_size
        for file_size, fallback_size in zip(file_shape, fallback_shape, strict=True)
    ]
    if _is_dynamic(shape):
        raise CardError(f"{model.path.name} has a dynamic size for {name!r}: {shape}")
    check_size(model.path.name, name, shape, _FLOAT32_BYTES)
    return shape


def _shapes_agree(file_shape: tuple[int, ...], card_shape: tuple[int, ...]) -> bool:
    if len(card_shape) != len(file_shape):
        return False
    sizes = zip(file_shape, card_shape, strict=True)
    return all(file_size < 0 or file_size == card_size for file_size, card_size in sizes)


def _check_static(network: Any, model: ModelFile, was_static: bool) -> None:
    """Raises ModelUnsupported if an output's size depends on data, which saves a build of minutes.

    The inputs of *network* must have fixed shapes. If the file left them open, TensorRT may resolve
    an output's shape only when it builds, so an operator has to confirm the suspicion.
    """
    outputs = [network.get_output(index) for index in range(network.num_outputs)]
    dynamic_outputs = [tensor.name for tensor in outputs if _is_dynamic(tensor.shape)]
    if not dynamic_outputs:
        return

    with (
        model.path.open("rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data,
    ):
        if was_static or any(data.find(name) >= 0 for name in _DATA_DEPENDENT):
            raise _depends_on_data(model, dynamic_outputs[0])


def _depends_on_data(model: ModelFile, output: str) -> ModelUnsupported:
    return ModelUnsupported(
        f"{model.path.name}: the size of {output!r} depends on data, which the tensorrt backend "
        "does not support; export the model without NMS or with outputs of a fixed size, or run it "
        "with ONNX Runtime"
    )


class Engine:
    """Holds an engine that is ready to run, with memory that it shares with the CPU."""

    def __init__(self, trt: Any, plan: bytes, device: str, card: ModelFile) -> None:
        self._log = cleared_log(trt)
        self.plan = plan
        self._cuda = cuda()
        self._gpu = gpu_of(device)
        self._cuda.use(self._gpu)
        self._deserialise(trt, device)

        engine = self._engine
        names = [engine.get_tensor_name(index) for index in range(engine.num_io_tensors)]
        input_names = [
            name for name in names if engine.get_tensor_mode(name) == trt.TensorIOMode.INPUT
        ]
        ranges = {name: _shape_range(engine, name) for name in input_names}
        self.max_batch = min(
            (largest[0] // smallest[0] for smallest, largest in ranges.values() if smallest),
            default=1,
        )

        # The memory is for the largest batch, and the specs describe the smallest.
        for name, shape_range in ranges.items():
            self._context.set_input_shape(name, shape_range.largest)
        self._memory: dict[str, SharedArray] = {}
        for name in names:
            self._allocate(trt, name, card)
        for name, shape_range in ranges.items():
            self._context.set_input_shape(name, shape_range.smallest)

        specs = [self._spec_of(name) for name in names]
        self.inputs = tuple(spec for spec in specs if spec.name in input_names)
        self.outputs = tuple(spec for spec in specs if spec.name not in input_names)
        check_outputs(card, [spec.name for spec in self.outputs])
        self._stream = self._cuda.stream()

    def _deserialise(self, trt: Any, device: str) -> None:
        """Creates the runtime, the engine and its context. Raises PrepareFailed or DeviceLost."""
        self._runtime = instantiate(trt.Runtime, self._log)
        if device.startswith("dla:"):
            self._runtime.DLA_core = int(device.partition(":")[2])

        self._engine: Any = self._runtime.deserialize_cuda_engine(self.plan)
        self._context: Any = None
        if self._engine is not None:
            self._context = self._engine.create_execution_context()
        if self._context is None:
            message = _summary(self._log.errors)
            error_type = DeviceLost if is_fatal(message) else PrepareFailed
            raise error_type(f"TensorRT rejected the engine: {message}")

    def _allocate(self, trt: Any, name: str, card: ModelFile) -> None:
        """Binds the tensor *name* to new memory for its current shape."""
        shape = tuple(self._context.get_tensor_shape(name))
        if _is_dynamic(shape):
            raise _depends_on_data(card, name)
        dtype = trt.nptype(self._engine.get_tensor_dtype(name))
        self._memory[name] = SharedArray(self._cuda, shape, dtype)
        self._context.set_tensor_address(name, self._memory[name].address)

    def _spec_of(self, name: str) -> TensorSpec:
        shape = tuple(self._context.get_tensor_shape(name))
        return TensorSpec(name, shape, self._memory[name].array.dtype.name)

    def run(self, inputs: Tensors) -> Tensors:
        """Runs one inference; one caller at a time. The outputs are copies."""
        self._cuda.use(self._gpu)
        for name, array in inputs.items():
            self._context.set_input_shape(name, array.shape)
            np.copyto(self._memory[name].array.reshape(-1)[: array.size], array.reshape(-1))

        if not self._context.execute_async_v3(self._stream):
            message = _summary(self._log.errors[-2:])
            self._log.errors = []
            self._cuda.wait(self._stream)  # raises CUDA's error if that is permanent
            text = f"TensorRT did not start an inference: {message or 'no reason was reported'}"
            error_type = DeviceLost if is_fatal(message) else InferFailed
            raise error_type(text, backend="tensorrt")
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
        self._context = None
        self._engine = None
        self._memory = {}


def _shape_range(engine: Any, name: str) -> _ShapeRange:
    shape = tuple(engine.get_tensor_shape(name))
    if not _is_dynamic(shape):
        return _ShapeRange(shape, shape)
    smallest, _, largest = engine.get_tensor_profile_shape(name, 0)
    return _ShapeRange(tuple(smallest), tuple(largest))
