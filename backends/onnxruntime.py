"""Runs ``.onnx`` files with ONNX Runtime, on CPUs and on its other execution providers.

A device is named after its execution provider, without the ``ExecutionProvider`` suffix. Plugin
providers (``onnxruntime-ep-webgpu``, ``onnxruntime-ep-nv-tensorrt-rtx-cu13``, ...) only need to be
installed. After some errors CUDA fails until its process ends, so the registered backend runs
NVIDIA's providers in a worker process.
"""

from __future__ import annotations

import base64
import gc
import importlib
import logging
import math
import os
import re
import sys
import threading
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import (
    BackendError,
    CardError,
    DeviceLost,
    DeviceUnavailable,
    EdgeError,
    ModelInvalid,
    ModelUnsupported,
    PrepareFailed,
)
from edgesdk.inference import nvidia
from edgesdk.inference.adapter import PackageBackend
from edgesdk.inference.backend import (
    Artifact,
    Caps,
    Device,
    IOSpec,
    LoadOptions,
    Session,
    Tensors,
    TensorSpec,
)
from edgesdk.inference.cuda import cuda
from edgesdk.inference.host import cores, processor, release_memory
from edgesdk.inference.model_file import (
    ModelFile,
    card_shapes,
    check_outputs,
    check_size,
    real_path,
    weight_names,
)
from edgesdk.inference.onnx_weights import external_locations
from edgesdk.inference.session import CheckedSession, rows_agree
from edgesdk.inference.worker import DeviceWorkers

log = logging.getLogger(__name__)

SUFFIX = "ExecutionProvider"
# The Azure provider sends inputs to a server, so it is not a local device.
REMOTE = ("AzureExecutionProvider",)
_RECORD_ASSIGNMENT_KEY = "session.record_ep_graph_assignment_info"
_CUDA = ("CUDA", "Tensorrt", "NvTensorRTRTX")
_GPU = (*_CUDA, "ROCM", "MIGraphX", "DML", "WebGpu")
_NPU = ("QNN", "VitisAI", "CANN", "RKNPU", "OpenVINO")

# edgesdk.testing.models.onnx_relu()
_RELU = base64.b64decode(
    "CAgSD2VkZ2VzZGsudGVzdGluZzpBCgwKAXgSAXkiBFJlbHUSB2VkZ2VzZGtaEwoBeBIOCgwIARIICgIIAQoCCARiEwoB"
    "eRIOCgwIARIICgIIAQoCCARCBAoAEBE="
)
_DTYPES = {"float": "float32", "double": "float64", "float16": "float16", "bool": "bool"}
# The operators of quantised models. Their names appear verbatim in a model file.
_QUANTISED = (
    b"DequantizeLinear",
    b"QLinearConv",
    b"QLinearMatMul",
    b"ConvInteger",
    b"MatMulInteger",
)


@cache
def backend() -> OnnxRuntime:
    """Returns the one backend of this process; the runtime is imported when it is first used."""
    return IsolatedOnnxRuntime()


class OnnxRuntime(PackageBackend):
    """Runs models in ONNX Runtime, in this process. Thread-safe."""

    name = package = "onnxruntime"
    title = "ONNX Runtime"
    caps = Caps(concurrent=True)
    suffixes = (".onnx", ".ort")
    lacking = (
        re.compile(r"([\w.]+:\w+)\(-?\d+\) is not a registered function/op"),
        re.compile(r"No Op registered for (\S+) with domain_version"),
        re.compile(r"Could not find an implementation for (\w+\(\d+\))"),
    )

    def __init__(self) -> None:
        self._module: Any = None
        self._own: list[str] = []  # built-in providers
        self._plugins: dict[str, Any] = {}  # OrtEpDevice by the device's name
        self._lock = threading.Lock()

    def module(self) -> Any:
        with self._lock:
            if self._module is None:
                # Its telemetry sends events to the vendor, and stores an id in the home directory.
                os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")
                runtime = self.imported()
                runtime.disable_telemetry_events()
                self._own = runtime.get_available_providers()
                self._plugins = _plugins(runtime, self._own)
                self._module = runtime
            return self._module

    def relu(self, values: NDArray[np.float32]) -> NDArray[Any]:
        session = self.module().InferenceSession(_RELU, providers=["CPUExecutionProvider"])
        return np.asarray(session.run(None, {"x": values})[0])

    @classmethod
    def brief(cls, error: BaseException) -> str:
        return str(error).split(" : ")[-1].strip()[:300] or type(error).__name__

    @classmethod
    def failure(cls, error: BaseException, device: str = "") -> BackendError:
        if nvidia.is_fatal(str(error)):
            text = f"{cls.title}: {cls.brief(error)}"
            return DeviceLost(text, backend=cls.name, device=device, detail=str(error))
        return super().failure(error, device)

    def version(self) -> str:
        return str(self.module().__version__)

    def devices(self) -> list[Device]:
        self.module()
        device_list = []
        for provider in self._own:
            if provider in REMOTE:
                continue
            name = provider.removesuffix(SUFFIX)
            kind = "cpu" if name in ("CPU", "XNNPACK", "Dnnl", "ACL") else "other"
            kind = "gpu" if name in _GPU else "npu" if name in _NPU else kind
            full = processor() if name == "CPU" else provider
            pci = _first_gpu() if name in _CUDA else ""
            device_list.append(Device(name, cast(Any, kind), full, pci))
        for name, plugin in self._plugins.items():
            hardware = plugin.device
            full = hardware.metadata.get("Description") or f"{hardware.vendor} {hardware.type.name}"
            pci = hardware.metadata.get("pci_bus_id", "")
            device_list.append(Device(name, hardware.type.name.lower(), full, pci))
        # The runtime lists by preference; a default must not depend on what else is installed.
        return sorted(device_list, key=lambda d: d.name != "CPU")

    def load(self, artifact: Artifact, device: str, options: LoadOptions) -> Session:
        self.require(device)
        threads = options.threads or cores()
        threads_each = math.ceil(threads / options.parallel)
        exact = options.precision == "exact"
        graph = Graph(
            self._session(artifact.model.path, device, threads_each, exact), artifact.model
        )
        if device.partition(":")[0] not in graph.providers:
            raise DeviceUnavailable(
                f"ONNX Runtime runs no part of {artifact.model.path.name} on {device}; all of it "
                f"runs on {', '.join(graph.providers)}",
                backend=self.name,
                device=device,
            )
        requested_batches = (
            sorted({b for b in options.batches if b > 1}) if graph.open_batch else []
        )
        verified_batches = [
            b for b in requested_batches if rows_agree(graph.inputs, graph.run, graph.run, b)
        ]
        release_memory()  # parsing the file has left a freed copy of the weights
        return OnnxSession(graph, (1, *verified_batches), artifact, device, options)

    def _session(self, path: Path, device: str, threads: int, exact: bool = False) -> Any:
        ort = self.module()
        options = ort.SessionOptions()
        options.intra_op_num_threads = threads
        options.inter_op_num_threads = 1
        options.log_severity_level = 4
        # Spinning threads would take CPU time from decoding the next frame.
        options.add_session_config_entry("session.intra_op.allow_spinning", "0")
        options.add_session_config_entry(_RECORD_ASSIGNMENT_KEY, "1")
        own = _float32_options(device) if exact else {}
        providers: list[Any] | None = [
            (device + SUFFIX, own) if own else device + SUFFIX,
            "CPUExecutionProvider",
        ][: 1 + (device != "CPU")]
        if device in self._plugins:
            plugin = self._plugins[device]
            options.add_provider_for_devices([plugin], _plugin_options(plugin))
            providers = None
        try:
            weights = _read_weights(path, options)
            # Its fallback prints to standard output and hides the original error.
            session = ort.InferenceSession(
                os.fspath(real_path(path)), options, providers=providers, enable_fallback=0
            )
        except Exception as error:
            raise self._load_error(path, device, error) from error
        del weights  # the runtime has copied them
        return session

    def _load_error(self, path: Path, device: str, error: Exception) -> EdgeError:
        refusal = self.refusal(path, device, error)
        if refusal is not None:
            return refusal
        brief, kind = self.brief(error), type(error).__name__
        # A provider that lacks its libraries raises Python's own RuntimeError.
        of_provider = kind in ("RuntimeException", "RuntimeError", "Fail")
        if kind == "EPFail" or (device != "CPU" and of_provider):
            error_type: type[BackendError] = DeviceUnavailable
            if nvidia.is_fatal(str(error)):
                error_type = DeviceLost
            text = f"ONNX Runtime cannot set up {device}: {brief}"
        elif kind == "RuntimeException":
            error_type = PrepareFailed
            text = f"ONNX Runtime cannot set up {path.name} on {device}: {brief}"
        else:
            return ModelInvalid(f"ONNX Runtime cannot read {path}: {brief}")
        return error_type(text, backend=self.name, device=device, detail=str(error))


class IsolatedOnnxRuntime(OnnxRuntime):
    """Runs NVIDIA's providers in a worker process each, and the others in this one. Thread-safe."""

    def __init__(self) -> None:
        super().__init__()
        self._workers = DeviceWorkers(
            self.title, f"{__name__}:load_here", nvidia.explain, compiles=True
        )
        self._without_tensorrt = ""

    def load(self, artifact: Artifact, device: str, options: LoadOptions) -> Session:
        if device.partition(":")[0] not in _CUDA:
            return super().load(artifact, device, options)
        self.require(device)
        if device == "CUDA":
            nvidia.check_supported(str(getattr(self.module(), "cuda_version", "")))
        # The GPU build always lists Tensorrt; do not start a worker for it with every model.
        if device == "Tensorrt" and self._without_tensorrt:
            raise DeviceUnavailable(self._without_tensorrt, backend=self.name, device=device)
        try:
            return self._workers.load(artifact, device, replace(options, store=None, parallel=1))
        except DeviceUnavailable as error:
            if nvidia.NO_TENSORRT in str(error):
                self._without_tensorrt = str(error)
            raise


@cache
def _with_cuda() -> OnnxRuntime:
    """Returns a worker's backend, with CUDA's libraries loaded."""
    backend = OnnxRuntime()
    # The providers have no search path to NVIDIA's wheels. Before 1.21 there is no such function.
    if hasattr(backend.module(), "preload_dlls"):
        backend.module().preload_dlls()
    return backend


def load_here(artifact: Artifact, device: str, options: LoadOptions) -> Session:
    """Loads a model on one of NVIDIA's providers; runs in a worker."""
    local = _with_cuda()
    with suppress(BackendError):  # the provider reports what is missing
        cuda().use(int(device.partition(":")[2] or 0))
    return local.load(artifact, device, options)


class Graph:
    """Holds a runtime session with the specs of its tensors.

    open_batch: every input leaves axis 0 open. Raises CardError, ModelUnsupported.
    """

    def __init__(self, session: Any, card: ModelFile) -> None:
        self.session = session
        inputs, outputs = session.get_inputs(), session.get_outputs()
        card_input_shapes = card_shapes(card, [(i.name,) for i in inputs])
        check_outputs(card, [o.name for o in outputs])
        self.providers = _places(session)
        self.open_batch = all(i.shape and not isinstance(i.shape[0], int) for i in inputs)
        named_sizes: dict[str, int] = {}
        self.inputs = tuple(
            self._input(i, shape, card, named_sizes)
            for i, shape in zip(inputs, card_input_shapes, strict=True)
        )
        for spec in self.inputs:
            item = np.dtype(spec.dtype).itemsize
            check_size(card.path.name, spec.name, spec.shape, item)
        self.outputs = tuple(
            TensorSpec(
                o.name,
                tuple(d if isinstance(d, int) else named_sizes.get(d) for d in o.shape or ()),
                _dtype(o),
            )
            for o in outputs
        )
        self._names = [o.name for o in outputs]
        model_meta = session.get_modelmeta()
        self.metadata = {"producer": model_meta.producer_name, **model_meta.custom_metadata_map}

    def run(self, inputs: Tensors) -> Tensors:
        """Runs one inference with the GIL released. The runtime returns new arrays."""
        try:
            return dict(zip(self._names, self.session.run(self._names, inputs), strict=True))
        except Exception as error:
            raise OnnxRuntime.failure(error) from error

    def _input(
        self,
        node_arg: Any,
        card_shape: tuple[int, ...] | None,
        card: ModelFile,
        named_sizes: dict[str, int],
    ) -> TensorSpec:
        own = node_arg.shape or []
        if card_shape is not None and (
            len(card_shape) != len(own)
            or any(isinstance(d, int) and d != g >= 0 for d, g in zip(own, card_shape, strict=True))
        ):
            raise CardError(
                f"the card of {card.path.name} gives input {node_arg.name!r} the shape "
                f"{list(card_shape)}; the file has {own}"
            )
        shape: list[int | None] = []
        for axis, size in enumerate(own):
            if card_shape is not None and card_shape[axis] >= 0:
                shape.append(card_shape[axis])
            elif isinstance(size, int):
                shape.append(size)
            else:
                shape.append(1 if axis == 0 else None)
            last_size = shape[-1]
            if isinstance(size, str) and last_size is not None:
                named_sizes.setdefault(size, last_size)
        return TensorSpec(node_arg.name, tuple(shape), _dtype(node_arg))


def _first_gpu() -> str:
    """Returns the PCI address of the GPU that the CUDA providers use."""
    with suppress(BackendError):
        return cuda().pci(0)
    return ""


def _plugins(ort: Any, own: list[str]) -> dict[str, Any]:
    """Registers the plugin providers that are installed beside its *own*; returns their devices by
    name."""
    if not hasattr(ort, "register_execution_provider_library"):
        return {}  # before 1.23
    # pkgutil scans every file, which takes longer than loading a model.
    packages = [p for folder in sys.path for p in Path(folder).glob("onnxruntime_*/__init__.py")]
    for name in dict.fromkeys(package.parent.name for package in packages):
        if name.startswith("onnxruntime_ep_") or name == "onnxruntime_qnn":
            try:
                plugin = importlib.import_module(name)
                # Some plugins name their provider after their registration name.
                called = getattr(plugin, "get_ep_name", lambda name=name: name)()
                ort.register_execution_provider_library(called, plugin.get_library_path())
            except Exception as error:  # made for another version, or its driver is missing
                log.warning("%s cannot be used: %s", name, str(error)[:300])
    plugins: dict[str, Any] = {}
    for ep_device in ort.get_ep_devices():
        if ep_device.ep_name not in own:
            name = ep_device.ep_name.removesuffix(SUFFIX)
            same = sum(plugin_name.partition(":")[0] == name for plugin_name in plugins)
            plugins[f"{name}:{same}" if same else name] = ep_device
    return plugins


def _float32_options(device: str) -> dict[str, str]:
    """Returns the provider options that keep float32 arithmetic on *device*.

    The CUDA provider rounds to TensorFloat-32 on Ampere and later GPUs unless it is switched off.
    """
    return {"use_tf32": "0"} if device == "CUDA" else {}


def _plugin_options(plugin: Any) -> dict[str, str]:
    """Returns the options that a plugin provider requires. Qualcomm's has one library per
    accelerator type, and its NPU library can also emulate the NPU on a CPU.
    """
    if plugin.ep_name != "QNN" + SUFFIX:
        return {}
    module = importlib.import_module("onnxruntime_qnn")
    gpu = plugin.device.type.name == "GPU"
    path = module.get_qnn_gpu_path() if gpu else module.get_qnn_htp_path()
    return {"backend_path": path}


def _places(session: Any) -> list[str]:
    """Returns the providers that run the model's operators, busiest first. The requested provider
    may run none.
    """
    try:
        graphs = session.get_provider_graph_assignment_info()
    except (AttributeError, RuntimeError):  # before 1.24: those that were set up
        return [p.removesuffix(SUFFIX) for p in session.get_providers()]
    counts: Counter[str] = Counter()
    for graph in graphs:
        counts[graph.ep_name.removesuffix(SUFFIX)] += len(graph.get_nodes())
    return [name for name, _ in counts.most_common()] or ["CPU"]


class OnnxSession(CheckedSession):
    """Runs a model in a session of ONNX Runtime's."""

    def __init__(
        self,
        graph: Graph,
        batches: tuple[int, ...],
        artifact: Artifact,
        device: str,
        options: LoadOptions,
    ) -> None:
        self._graph: Graph | None = graph
        super().__init__(
            IOSpec(
                graph.inputs,
                graph.outputs,
                batches,
                OnnxRuntime.name,
                artifact.backend_version,
                device,
                executed_on=",".join(graph.providers),
                precision=_precision(graph, artifact.model.path),
                threads=options.threads or cores(),
                metadata=graph.metadata,
            ),
            options.parallel,
        )

    def _run(self, inputs: Tensors, batch: int) -> Tensors:
        assert self._graph is not None
        return self._graph.run(inputs)

    def _release(self) -> None:
        self._graph = None
        gc.collect()
        release_memory()


def _read_weights(path: Path, options: Any) -> list[bytes]:
    """Adds the model's external weights to the session *options*, and returns their buffers, which
    must outlive the session's construction.

    The runtime would map the files. Exporting the model again would then change the results of a
    running session, or end the process. Older versions cannot avoid that.
    """
    add_files = getattr(options, "add_external_initializers_from_files_in_memory", None)
    if add_files is None or not weight_names(path):
        return []
    locations = external_locations(path)
    buffers = [(path.parent / location).read_bytes() for location in locations]
    add_files(locations, buffers, [len(buffer) for buffer in buffers])
    return buffers


def _precision(graph: Graph, path: Path) -> str:
    """Returns the file's precision, which is what the runtime computes in."""
    with path.open("rb") as f:  # in chunks: a mapping would make all weights resident again
        chunk = b""
        while part := f.read(1 << 20):
            chunk = chunk[-32:] + part  # a name may span two chunks
            if any(name in chunk for name in _QUANTISED):
                return "int8"
    return "fp16" if any(s.dtype == "float16" for s in graph.inputs) else "fp32"


def _dtype(node_arg: Any) -> str:
    kind: str = node_arg.type.removeprefix("tensor(").removesuffix(")")
    if kind in _DTYPES or re.fullmatch(r"u?int\d+", kind):
        return _DTYPES.get(kind, kind)
    raise ModelUnsupported(
        f"{node_arg.name!r} is a {node_arg.type}; edgesdk supports numeric tensors only (export "
        "the "
        "model without ZipMap or strings)"
    )
