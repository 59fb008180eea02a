"""Runs IR, ONNX, TensorFlow and TFLite files on Intel CPUs, GPUs and NPUs with OpenVINO.

A model is compiled once per batch size, and the compiled model can be cached.
"""

from __future__ import annotations

import ctypes
import io
import json
import os
import platform
import queue
import re
import sys
import threading
import time
import weakref
import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from edgesdk.backends.openvino_file import (
    check_format,
    dequantise_outputs,
    input_shapes,
    metadata_of,
    names_of,
    skip_needless_resizing,
)
from numpy.typing import NDArray

from edgesdk.core.heap import release_memory
from edgesdk.errors import (
    DeviceUnavailable,
    EdgeError,
    ModelInvalid,
    ModelUnsupported,
    PrepareFailed,
)
from edgesdk.inference.adapter import CompilerBackend, sizes
from edgesdk.inference.backend import (
    Artifact,
    Caps,
    Device,
    IOSpec,
    LoadOptions,
    Progress,
    Session,
    Tensors,
    TensorSpec,
    Ticket,
)
from edgesdk.inference.discovery import declared_devices, own_runtime
from edgesdk.inference.host import cores, driver_versions, saturates_int8
from edgesdk.inference.model_file import (
    ModelFile,
    check_outputs,
    check_size,
    model_files,
    real_path,
)
from edgesdk.inference.session import CheckedSession
from edgesdk.inference.worker import DeviceWorkers, prepare_in_child
from edgesdk.inference.worker_process import report
from edgesdk.support.child import OwnerProcess

if TYPE_CHECKING:
    import openvino as ov  # type: ignore[import-untyped]

Specs = tuple[TensorSpec, ...]

# Layers that do a model's work; they run in 8 bits where the model is quantised.
_HEAVY_LAYERS = ("Convolution", "FullyConnected", "MatMul", "Deconvolution")
# The version of the graph rewrites before compilation. Changing it invalidates the cache.
_REWRITES_VERSION = 2
# For the CPU, verifying and importing a larger compiled model takes as long as compiling it, and
# needs another copy of the weights in memory.
_CACHED_CPU_BYTES = 64 << 20
VIRTUAL = ("AUTO", "HETERO", "MULTI", "BATCH")  # devices that distribute work to physical ones
_KINDS: dict[str, Any] = {"CPU": "cpu", "GPU": "gpu", "NPU": "npu"}
_DTYPES = {
    "boolean": "bool",
    **{f"f{bits}": f"float{bits}" for bits in (16, 32, 64)},
    **{f"i{bits}": f"int{bits}" for bits in (8, 16, 32, 64)},
    **{f"u{bits}": f"uint{bits}" for bits in (8, 16, 32, 64)},
}
_PRECISIONS = {"f32": "fp32", "f16": "fp16", "bf16": "bf16"}
_OTHER_GPU_VENDOR = re.compile(r"NVIDIA|GeForce|Quadro|Tesla|AMD|Radeon|gfx\d")
_MAX_MESSAGE_LENGTH = 300
# Otherwise the driver spins on a core while the GPU works (blakeblackshear/frigate#24088).
_NO_SPINNING = {"GPU_QUEUE_THROTTLE": "LOW"}
_TELEMETRY = "openvino_telemetry"

_import_lock = threading.Lock()
_objects_with_threads: weakref.WeakSet[object] = weakref.WeakSet()  # see _keep_until_exit


@cache
def backend() -> OpenVino:
    """Returns the one backend of this process; the runtime is imported when it is first used."""
    return IsolatedOpenVino()


@cache
def _start_core() -> tuple[ov.Core, OwnerProcess]:
    core = runtime().Core()
    # Mapped weights would change under a running model when their file is exported again.
    core.set_property({"ENABLE_MMAP": False})
    _objects_with_threads.add(core)
    os.register_at_fork(after_in_child=_keep_until_exit)
    return core, OwnerProcess("OpenVINO")


def _keep_until_exit() -> None:
    """Keeps a forked child from destroying the objects that it has inherited. Their destructors
    wait for threads that only the parent has, so the child would hang or crash when it exits."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(list(_objects_with_threads)))


class OpenVino(CompilerBackend["Compiled"]):
    """Runs models in OpenVINO. Thread-safe. A process has one ``ov.Core``."""

    name = "openvino"
    package = "openvino"
    title = "OpenVINO"
    suffixes = (".xml", ".onnx", ".pb", ".tflite")
    caps = Caps(concurrent=True, max_inflight=2, prepare_cost="seconds")
    # Patterns that extract the names of unsupported operators from the runtime's errors.
    lacking = (
        re.compile(r"No translator found for:? ?([\w.\-]+(?:, ?[\w.\-]+)*)"),
        re.compile(r"does not support the following ONNX operations:\s*([\w.\-]+(?:, ?[\w.\-]+)*)"),
        re.compile(r"No conversion rule found for operations: ?([\w.\-]+(?:, ?[\w.\-]+)*)"),
        re.compile(r"Unsupported operation of type: (\w+)"),
        re.compile(r"Cannot create (\w+) layer"),
    )

    @staticmethod
    def core() -> ov.Core:
        """Returns the process's core. Raises UsageError in a process that was forked after the
        first call, where OpenVINO would wait for ever for its threads."""
        core, owner = _start_core()
        owner.require()
        return core

    def version(self) -> str:
        return str(runtime().__version__).split("-")[0]

    def relu(self, values: NDArray[np.float32]) -> NDArray[Any]:
        core = self.core()
        ov = runtime()
        value = ov.opset13.parameter(list(values.shape), ov.Type.f32)
        model = ov.Model([ov.opset13.relu(value)], [value])
        return np.asarray(core.compile_model(model, "CPU")(values)[0])

    @classmethod
    def brief(cls, error: BaseException) -> str:
        """Returns the last informative line. The first lines are locations in OpenVINO's source."""
        lines = [line.strip() for line in str(error).splitlines()]
        location_prefixes = ("Exception from", "Check '")
        informative = [line for line in lines if line and not line.startswith(location_prefixes)]
        candidates = informative or lines or [type(error).__name__]
        return candidates[-1][:_MAX_MESSAGE_LENGTH]

    def devices(self) -> list[Device]:
        """Returns the runtime's devices. If a virtual device such as ``openvino:AUTO`` is declared,
        returns only that, since the runtime then chooses among them.
        """
        core = self.core()
        physical_devices = []
        for name in core.available_devices:
            full_name = str(core.get_property(name, "FULL_DEVICE_NAME"))
            kind: Any = _KINDS.get(name.split(".")[0], "other")
            # It also lists other vendors' OpenCL GPUs, which it does not support.
            if kind != "gpu" or not _OTHER_GPU_VENDOR.search(full_name):
                physical_devices.append(Device(name, kind, full_name, self._pci(name)))

        virtual_names = [name for name in declared_devices(self.name) if _is_virtual(name)]
        if not virtual_names:
            return physical_devices
        members = ", ".join(device.name for device in physical_devices)
        kind = "cpu" if members == "CPU" else "other"
        return [Device(name, kind, f"as OpenVINO chooses: {members}") for name in virtual_names]

    def _pci(self, device: str) -> str:
        try:
            pci_info = self.core().get_property(device, "DEVICE_PCI_INFO")
        except (RuntimeError, TypeError):  # a CPU, or a driver that does not report it
            return ""
        return (
            f"{pci_info.domain:04x}:{pci_info.bus:02x}:{pci_info.device:02x}.{pci_info.function:x}"
        )

    def require(self, device: str) -> None:
        """Raises DeviceUnavailable unless *device* is present, or all members of a virtual device
        such as ``AUTO:GPU,CPU``."""
        available = self.core().available_devices
        unnumbered_names = [name.split(".")[0] for name in available]  # GPU for GPU.0
        for name in _members(device):
            if name not in available and name not in unnumbered_names:
                raise DeviceUnavailable(
                    f"OpenVINO has no device {name!r} on this node; available: "
                    f"{', '.join(available)}",
                    backend=self.name,
                    device=device,
                )

    def prepare(
        self,
        model: ModelFile,
        device: str,
        options: LoadOptions,
        progress: Progress | None = None,
        cancel: threading.Event | None = None,
    ) -> Artifact:
        with suppress(OSError):  # the base class reports a missing file
            size = sum(path.stat().st_size for path in model_files(model.path))
            if device == "CPU" and size > _CACHED_CPU_BYTES:
                options = replace(options, store=None)
        return super().prepare(model, device, options, progress, cancel)

    def load(self, artifact: Artifact, device: str, options: LoadOptions) -> Session:
        self.require(device)
        compiled, from_cache = self.open(artifact, device, options)
        return OpenVinoSession(compiled, self.version(), device, options, from_cache)

    def compiler(
        self,
        model: ModelFile,
        device: str,
        options: LoadOptions,
        progress: Progress | None = None,
        cancel: threading.Event | None = None,
    ) -> Callable[[int], Compiled]:
        network: ov.Model | None = None

        def compile_one(batch: int) -> Compiled:
            nonlocal network
            if network is None:  # once: reading a file can take longer than compiling it
                check_format(model.path)
                try:
                    network = self.core().read_model(real_path(model.path))
                except Exception as error:
                    raise self._read_error(model.path, device, error) from error
                release_memory()  # parsing the file has left a freed copy of the weights
            return self._compile(network.clone(), model, device, options, batch)

        return compile_one

    def write(self, compiled: Compiled, path: Path) -> None:
        """Writes the metadata on the first line, since a compiled model has none; then the blob."""
        with path.open("wb") as file:
            file.write(json.dumps(compiled.metadata).encode() + b"\n")
            file.write(compiled.model.export_model().getbuffer())

    def read(self, path: Path, model: ModelFile, device: str, options: LoadOptions) -> Compiled:
        with path.open("rb") as file:
            metadata = json.loads(file.readline())
            blob = io.BytesIO(file.read())
        # Without the options of the compilation the CPU would compute in bfloat16 again.
        config = self._config(device, options)
        return Compiled(self.core().import_model(blob, device, config), metadata, model)

    def traits(self, device: str, options: LoadOptions) -> list[Any]:
        if _is_virtual(device):  # a model compiled for several devices cannot be exported
            return []
        name = str(self.core().get_property(device, "FULL_DEVICE_NAME"))
        machine = [name, *sorted(self.core().get_property(device, "OPTIMIZATION_CAPABILITIES"))]
        if device != "CPU":
            machine += [self.driver_version(device), *driver_versions()]
        config = sorted(self._config(device, options).items())
        return [_REWRITES_VERSION, str(runtime().__version__), machine, config]

    def driver_version(self, device: str) -> str:
        """Returns the version of a GPU's or NPU's driver; empty if OpenVINO does not report it."""
        try:
            return str(self.core().get_property(device, f"{device.split('.')[0]}_DRIVER_VERSION"))
        except (RuntimeError, TypeError):
            return ""

    def _config(self, device: str, options: LoadOptions) -> dict[str, Any]:
        config: dict[str, Any] = {"PERFORMANCE_HINT": "LATENCY"}
        if device == "CPU":
            if options.parallel > 1:
                config = {"PERFORMANCE_HINT": "THROUGHPUT", "NUM_STREAMS": options.parallel}
            # Its own default avoids hyper-threads and slow cores, but ignores a cgroup's quota.
            if options.threads or cores() < len(os.sched_getaffinity(0)):
                config["INFERENCE_NUM_THREADS"] = options.threads or cores()
        if device.startswith("GPU"):
            config |= _NO_SPINNING
        if options.precision == "exact":
            config |= self._float32(device)
        return config

    def _float32(self, device: str) -> dict[str, Any]:
        """Returns the compile options that keep float32 arithmetic wherever *device* has it.

        The NPU plugin accepts only f16 and i8 and fails to compile with f32, so a virtual device
        that includes an NPU passes the hint to its other members only.
        """
        hint = {"INFERENCE_PRECISION_HINT": "f32"}
        members = _members(device) or self.core().available_devices
        float32_members = [name for name in members if not name.startswith("NPU")]
        if len(float32_members) == len(members):
            return hint
        if not float32_members:
            return {}
        return {"DEVICE_PROPERTIES": dict.fromkeys(float32_members, hint)}

    def _compile(
        self, network: ov.Model, model: ModelFile, device: str, options: LoadOptions, batch: int
    ) -> Compiled:
        metadata = metadata_of(network)
        dequantise_outputs(network)

        shapes = input_shapes(network, model, batch)
        for port, shape in shapes.items():
            if not shape.rank.is_dynamic:
                name = names_of(port)[0]
                check_size(model.path.name, name, _sizes_of(shape), port.element_type.size)
        try:
            network.reshape(shapes)
        except Exception as error:
            if batch == 1 and model.inputs:  # the card's own shapes do not fit the file
                raise self.misfit(model, error) from error
            raise self._compile_error(model.path, device, error) from error

        skip_needless_resizing(network, self.core())
        config = self._config(device, options)
        is_foreign_int8 = model.precision == "int8" and own_runtime(model.path) != "openvino"
        if (
            is_foreign_int8
            and device == "CPU"
            and options.precision == "exact"
            and saturates_int8()
        ):
            config["LP_TRANSFORMS_MODE"] = (
                "NO"  # only OpenVINO's own tools leave room in the weights
            )
        try:
            compiled = self.core().compile_model(network, device, config)
        except Exception as error:
            raise self._compile_error(model.path, device, error) from error
        return Compiled(compiled, metadata, model)

    def _read_error(self, path: Path, device: str, error: Exception) -> EdgeError:
        invalid = ModelInvalid(f"OpenVINO cannot read {path}: {self.brief(error)}")
        return self.refusal(path, device, error) or invalid

    def _compile_error(self, path: Path, device: str, error: Exception) -> EdgeError:
        return self.refusal(path, device, error) or PrepareFailed(
            f"OpenVINO cannot compile {path.name} for {device}: {self.brief(error)}",
            backend=self.name,
            device=device,
            detail=str(error),
        )


class IsolatedOpenVino(OpenVino):
    """Compiles for GPUs and NPUs in a child process, because their drivers may crash or hang.

    A cached model that has run there then runs in this process, which saves a worker's memory and
    a copy of every tensor. A model that cannot be cached runs in a worker. Thread-safe. The store
    in ``LoadOptions`` must be picklable, and keep its entries in files.
    """

    def __init__(self) -> None:
        self._workers = DeviceWorkers(self.title, f"{__name__}:load_here", compiles=True)

    def prepare(
        self,
        model: ModelFile,
        device: str,
        options: LoadOptions,
        progress: Progress | None = None,
        cancel: threading.Event | None = None,
    ) -> Artifact:
        if device == "CPU" or _is_virtual(device) or options.store is None:
            return super().prepare(model, device, options, progress, cancel)
        self.require(device)
        keys = {batch: self._key(model, device, options, batch) for batch in sizes(options)}
        kernel = zlib.crc32(platform.release().encode())  # it contains half of the driver
        trial_key = f"tried-{keys[1]}-{kernel}-{'-'.join(map(str, keys))}"
        with suppress(OSError, ValueError, KeyError):
            if trial := options.store.get(trial_key):  # it lists the batch sizes that compiled
                artifact = super().prepare(model, device, replace(options, store=None))
                batches = map(int, trial.read_text("ascii").split())
                artifact = replace(artifact, keys={batch: keys[batch] for batch in batches})
                if _is_cached(artifact, options):
                    return artifact

        function = f"{__name__}:prepare_here"
        artifact = prepare_in_child(self.title, function, model, device, options, progress, cancel)

        def write_trial(path: Path) -> None:
            path.write_text(" ".join(map(str, artifact.keys)), "ascii")

        options.store.put(trial_key, write_trial)
        return artifact

    def load(self, artifact: Artifact, device: str, options: LoadOptions) -> Session:
        members = _members(device) or self.core().available_devices
        if members == ["CPU"] and "-CPU" not in device:
            return super().load(artifact, device, options)
        if _is_cached(artifact, options):
            batches = [size for size in options.batches if size in artifact.keys]
            return super().load(artifact, device, replace(options, batches=batches))
        self.require(device)
        return self._workers.load(artifact, device, replace(options, store=None, parallel=1))


def prepare_here(model: ModelFile, device: str, options: LoadOptions) -> Artifact:
    """Compiles and stores a model, and tries the stored one; runs in a child."""
    artifact = OpenVino().prepare(model, device, options, report)
    if _is_cached(artifact, options):
        OpenVino().load(artifact, device, replace(options, batches=(1,))).warm(rounds=1)
    return artifact


def load_here(artifact: Artifact, device: str, options: LoadOptions) -> Session:
    """Loads a model on *device*; runs in a worker."""
    if _is_virtual(device):
        with suppress(RuntimeError):
            # Otherwise the CPU would answer for the accelerator while that is being tested.
            OpenVino.core().set_property("AUTO", {"ENABLE_STARTUP_FALLBACK": False})
            OpenVino.core().set_property("GPU", _NO_SPINNING)
    return OpenVino().load(artifact, device, options)


def _is_cached(artifact: Artifact, options: LoadOptions) -> bool:
    store = options.store
    return store is not None and 1 in artifact.keys and all(map(store.get, artifact.keys.values()))


def _is_virtual(device: str) -> bool:
    return device.split(":")[0] in VIRTUAL


def _members(device: str) -> list[str]:
    """Returns the physical devices that *device* names; empty for a bare ``AUTO``."""
    if not _is_virtual(device):
        return [device]
    # A member may be written with an argument, "GPU(4)", or as an exclusion, "-CPU".
    members = device.partition(":")[2].split(",")
    return [member.split("(")[0].lstrip("-") for member in members if member]


def _sizes_of(shape: ov.PartialShape) -> list[int | None]:
    """Returns the sizes of a *shape* of known rank, with None for a dynamic one."""
    return [None if dimension.is_dynamic else dimension.get_length() for dimension in shape]


def _spec(port: Any, card_names: tuple[str, ...]) -> TensorSpec:
    """Describes an input or output. Of its names, it prefers one that the card uses."""
    names = names_of(port)
    name = next((card_name for card_name in card_names if card_name in names), names[0])
    aliases = tuple(alias for alias in names if alias != name)

    type_name = port.element_type.get_type_name()
    dtype = _DTYPES.get(type_name)
    if dtype is None:
        raise ModelUnsupported(
            f"tensor {name!r} has type {type_name}, which numpy does not support"
        )

    shape = tuple(_sizes_of(port.partial_shape)) if port.partial_shape.rank.is_static else ()
    return TensorSpec(name, shape, dtype, aliases=aliases)


class InferRequest:
    """Holds one infer request with its own input memory. A preset tensor is 2 to 3 times cheaper
    per call than passing an array.
    """

    def __init__(self, model: ov.CompiledModel) -> None:
        ov = runtime()
        self._request = model.create_infer_request()
        self._input_buffers: list[NDArray[Any] | None] = []  # None for a dynamic shape
        for index, port in enumerate(model.inputs):
            if port.partial_shape.is_dynamic:
                self._input_buffers.append(None)
                continue
            buffer = np.zeros(tuple(port.shape), port.element_type.to_dtype())
            self._request.set_input_tensor(index, ov.Tensor(buffer, shared_memory=True))
            self._input_buffers.append(buffer)

    def run(self, inputs: Tensors, input_specs: Specs, output_specs: Specs) -> Tensors:
        """Infers with the GIL free; the outputs are copies."""
        self._fill(inputs, input_specs)
        outputs = self._request.infer().values()
        return {spec.name: array for spec, array in zip(output_specs, outputs, strict=True)}

    def start(self, inputs: Tensors, specs: Specs) -> None:
        """Starts an inference on a copy of *inputs*, which may change afterwards."""
        self._fill(inputs, specs)
        self._request.start_async()

    def _fill(self, inputs: Tensors, specs: Specs) -> None:
        for index, spec in enumerate(specs):
            buffer = self._input_buffers[index]
            if buffer is None:
                self._request.set_input_tensor(index, runtime().Tensor(inputs[spec.name]))
            else:
                np.copyto(buffer, inputs[spec.name])

    def finish(self, specs: Specs) -> Tensors:
        """Waits with the GIL free; the outputs are copies, since the next start overwrites."""
        self._request.wait()
        return {
            spec.name: self._request.get_output_tensor(index).data.copy()
            for index, spec in enumerate(specs)
        }


class Compiled:
    """Holds a compiled model of one batch size, the metadata of its file, and its requests.

    Raises CardError where the card names an output that the file lacks, ModelUnsupported where a
    tensor's type has no numpy dtype.
    """

    def __init__(
        self, model: ov.CompiledModel, metadata: Mapping[str, str], card: ModelFile
    ) -> None:
        self.model = model
        self.metadata = metadata
        self.inputs = tuple(_spec(port, tuple(card.inputs)) for port in model.inputs)
        self.outputs = tuple(_spec(port, card.outputs) for port in model.outputs)
        check_outputs(card, [spec.name for spec in self.outputs])
        self.idle: list[InferRequest] = []
        _objects_with_threads.add(self)

    def take(self) -> InferRequest:
        """Returns an unused request; append it to ``idle`` afterwards. Any thread."""
        OpenVino.core()  # raises in a forked child
        try:
            return self.idle.pop()
        except IndexError:
            return InferRequest(self.model)

    def run(self, inputs: Tensors) -> Tensors:
        """Runs one blocking inference. Any thread."""
        request = self.take()
        try:
            return request.run(inputs, self.inputs, self.outputs)
        except RuntimeError as error:
            raise OpenVino.failure(error) from error
        finally:
            self.idle.append(request)


class OpenVinoSession(CheckedSession):
    """Runs a model that OpenVINO compiled for one or more batch sizes.

    ``submit`` starts an infer request, and one thread waits for the requests in the order of
    submission. So tickets end in order, and an error always reaches its ticket: the runtime would
    not call a callback for a request that failed.
    """

    def __init__(
        self,
        compiled: dict[int, Compiled],
        version: str,
        device: str,
        options: LoadOptions,
        from_cache: bool,
    ) -> None:
        single_batch = compiled[1].model
        self._compiled = compiled
        self._input_specs = compiled[1].inputs
        self._output_specs = compiled[1].outputs

        concurrency = int(_property(single_batch, "OPTIMAL_NUMBER_OF_INFER_REQUESTS") or 1)
        # One more than the concurrency, so that the next request is ready when one finishes.
        self.max_inflight = concurrency + 1
        self._started: queue.Queue[Any] = queue.Queue()  # for _finish_requests; None stops it

        super().__init__(
            IOSpec(
                self._input_specs,
                self._output_specs,
                tuple(sorted(compiled)),
                OpenVino.name,
                version,
                device,
                executed_on=_executed_on(single_batch),
                precision=_precision(single_batch),
                threads=int(_property(single_batch, "INFERENCE_NUM_THREADS") or options.threads),
                compiled_from="cache" if from_cache else "model",
                metadata=compiled[1].metadata,
            ),
            self.max_inflight if options.parallel > 1 else 1,
        )

    def describe(self) -> IOSpec:
        single_batch = self._compiled.get(1)
        if single_batch is None:  # unloaded
            return self._spec
        # AUTO starts on a temporary device and switches when the target is ready.
        return replace(self._spec, executed_on=_executed_on(single_batch.model))

    def submit(
        self, inputs: Mapping[str, NDArray[Any]], done: Callable[[Ticket], None] | None = None
    ) -> Ticket:
        checked_inputs, batch = self._checker.check(inputs)
        self._slots.acquire()
        try:
            with self._submit_lock:
                return self._start_request(checked_inputs, batch, done)
        except BaseException:
            self._slots.release()
            raise

    def _start_request(
        self, inputs: Tensors, batch: int, done: Callable[[Ticket], None] | None
    ) -> Ticket:
        """The caller holds the submit lock and a slot."""
        if self._unloaded:
            raise self._unloaded_error()

        compiled = self._compiled[batch]
        request = compiled.take()
        ticket = Ticket(self._tickets)
        ticket.notify(done)
        ticket.start()
        try:
            request.start(inputs, self._input_specs)
        except RuntimeError as error:
            raise OpenVino.failure(error) from error
        self._tickets += 1

        self._started.put((ticket, request, compiled, batch, time.perf_counter_ns()))
        if self._thread is None:
            self._thread = threading.Thread(
                target=self._finish_requests, name="infer-openvino", daemon=True
            )
            self._thread.start()
        return ticket

    def _end_queue(self) -> None:
        self._started.put(None)

    def _finish_requests(self) -> None:
        """Waits for each started request, and ends its ticket. Runs on the session's thread."""
        previous_end_ns = time.perf_counter_ns()
        while (item := self._started.get()) is not None:
            ticket, request, compiled, batch, start_ns = item
            try:
                outputs = request.finish(self._output_specs)
            except Exception as error:
                self._count()
                self._reuse(request, compiled)
                ticket.fail(OpenVino.failure(error))
            else:
                # The time spent behind the previous request is not this one's work.
                end_ns = time.perf_counter_ns()
                self._count(batch, end_ns - max(start_ns, previous_end_ns))
                previous_end_ns = end_ns
                self._reuse(request, compiled)
                ticket.finish(outputs)

    def _reuse(self, request: InferRequest, compiled: Compiled) -> None:
        compiled.idle.append(request)
        self._slots.release()

    def _run(self, inputs: Tensors, batch: int) -> Tensors:
        return self._compiled[batch].run(inputs)

    def _release(self) -> None:
        self._compiled = {}
        release_memory()


def _property(model: ov.CompiledModel, name: str) -> Any:
    try:
        return model.get_property(name)
    except RuntimeError:
        return None


def _executed_on(model: ov.CompiledModel) -> str:
    devices = _property(model, "EXECUTION_DEVICES") or []
    if isinstance(devices, str):
        devices = [devices]
    # Parentheses mark a temporary device, used while the requested one compiles.
    return ",".join(str(device).strip("()") for device in devices)


def _precision(model: ov.CompiledModel) -> str:
    """Returns ``int8`` if the model has quantised layers, and otherwise the precision hint."""
    hint = _property(model, "INFERENCE_PRECISION_HINT")
    type_name = hint.get_type_name() if hasattr(hint, "get_type_name") else ""
    if _heavy_layer_types(model) & {"i8", "u8"}:
        return "int8"
    return _PRECISIONS.get(type_name, type_name or "unknown")


def _heavy_layer_types(model: ov.CompiledModel) -> set[str]:
    """Returns the types in which the heavy layers compute, if the device reports them."""
    try:
        layers = [layer.get_rt_info() for layer in model.get_runtime_model().get_ops()]
        return {
            layer["runtimePrecision"].value
            for layer in layers
            # OpenVINO 2025's NPU reports a placeholder, whose missing keys raise TypeError.
            if "layerType" in layer and layer["layerType"].value in _HEAVY_LAYERS
        }
    except (RuntimeError, KeyError):
        return set()


def runtime() -> Any:
    """Imports OpenVINO with its telemetry disabled. Raises BackendUnavailable.

    ``import openvino`` sends an event to a statistics server and writes an id into the user's home
    directory. Its converter falls back to a stub if ``openvino_telemetry`` cannot be imported, so
    that package is hidden during the import.
    """
    with _import_lock:
        if "openvino" in sys.modules:
            return OpenVino.imported()  # blocks while another thread imports it
        missing: Any = None  # None makes an import statement raise ImportError
        sys.modules[_TELEMETRY] = missing
        try:
            return OpenVino.imported()
        finally:
            del sys.modules[_TELEMETRY]
