"""Defines the protocol between edgesdk and an inference runtime, version 1."""

from __future__ import annotations

import logging
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError, Future
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import BackendError, Cancelled, DeviceUnavailable, EdgeError, Reason
from edgesdk.inference.model_file import ModelFile, check_file
from edgesdk.inference.quantisation import Quantisation

log = logging.getLogger(__name__)

API = 1

Tensors = dict[str, NDArray[Any]]
Progress = Callable[[float, str], None]

COMPILE_S = 3600.0
# Backend.load and Session.infer have no such parameters, although some runtimes compile in them.
load_cancel: ContextVar[threading.Event | None] = ContextVar("cancel", default=None)
compile_limit_s: ContextVar[float] = ContextVar("compile_s", default=COMPILE_S)


@dataclass(frozen=True, slots=True)
class Caps:
    """Describes the capabilities of a backend's sessions.

    Attributes:
        concurrent: Up to ``LoadOptions.parallel`` calls of ``infer`` run at once. Otherwise calls
            are serialised.
        max_inflight: The number of unfinished submissions beyond which ``submit`` blocks.
        in_order: Tickets complete in submission order.
        cancel: A running ticket can be cancelled.
        isolation: Whether the runtime should run in a separate process.
        exclusive_device: A device supports only one session at a time.
        prepare_cost: How expensive ``prepare`` is.
        gil_free_load: Other threads can run during ``load``.
        deterministic: Equal inputs produce identical bytes on one machine.
    """

    concurrent: bool = False
    max_inflight: int = 2
    in_order: bool = True
    cancel: bool = False
    isolation: Literal["no", "advised", "required"] = "no"
    exclusive_device: bool = False
    prepare_cost: Literal["none", "seconds", "minutes"] = "none"
    gil_free_load: bool = True
    deterministic: bool = True


@dataclass(frozen=True, slots=True)
class Probe:
    """Reports whether a runtime works on this machine, as tested with a tiny model.

    *reason* and *next_step* are empty if it works. *versions* lists all components that must be
    compatible. *warning* names a known conflict that only an inference can confirm, and its remedy.
    *limit* says why a working runtime is slower than it could be, with the remedy.
    """

    available: bool
    version: str = ""
    reason: Reason | None = None
    detail: str = ""
    next_step: str = ""
    versions: Mapping[str, str] = field(default_factory=dict)
    warning: str = ""
    limit: str = ""


PROCESSOR = "CPU"
"""The device name of the CPU, which all runtimes share."""


@dataclass(frozen=True, slots=True)
class Device:
    """Describes a device of a backend.

    *name* is the backend's name for it, such as ``CPU``. *pci* is its PCI address, such as
    ``0000:01:00.0``, if the runtime reports one. A device that *is_remote* is on another machine,
    and gets no frames of a camera with ``frames = "node"``.
    """

    name: str
    kind: Literal["cpu", "gpu", "npu", "tpu", "other"]
    full_name: str = ""
    pci: str = ""
    is_remote: bool = False

    def chip(self, backend: str) -> str:
        """Returns the physical device's name, which is the same in every backend that offers it."""
        if self.kind == "cpu":
            return PROCESSOR
        return f"{self.kind.upper()} {self.pci}" if self.pci else f"{backend}:{self.name}"


@dataclass(frozen=True, slots=True)
class Support:
    """Reports whether a backend can run a model on a device; *reason* explains why not."""

    verdict: Literal["yes", "no"]
    reason: str = ""

    def __bool__(self) -> bool:
        return self.verdict == "yes"


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """Describes one input or output tensor.

    Attributes:
        name: The card's name for it, or else the file's.
        shape: The shape at batch size 1, with None for dynamic dimensions.
        dtype: The numpy type name.
        aliases: Other names that ``infer`` accepts.
        role: The output's role (``boxes``, ``classes``, ``scores``, ``count``), if the file
            declares it.
    """

    name: str
    shape: tuple[int | None, ...]
    dtype: str
    quantisation: Quantisation | None = None
    aliases: tuple[str, ...] = ()
    role: str = ""


@dataclass(frozen=True, slots=True)
class IOSpec:
    """Describes a loaded session with measured or reported values, never merely requested ones.

    Attributes:
        batches: The sizes of axis 0, ascending, whose outputs were verified to match single
            inferences. Always includes 1.
        executed_on: The runtime's name for the device.
        precision: The arithmetic precision, as far as the runtime reports it.
        threads: 0 if the runtime decides.
        compiled_from: ``model``, or ``cache`` if a prepared artifact was loaded.
        evidence: ``real`` unless the hardware is emulated.
        metadata: The exporter's metadata by key. It includes ``num_classes`` if a post-processing
            layer has a fixed class count.
        decoded: The runtime decodes the model's outputs itself to boxes (ymin, xmin, ymax, xmax in
            [0, 1]), classes, scores and count, and the outputs have these roles.
    """

    inputs: tuple[TensorSpec, ...]
    outputs: tuple[TensorSpec, ...]
    batches: tuple[int, ...]
    backend: str
    backend_version: str
    device: str
    executed_on: str
    precision: str
    threads: int
    compiled_from: Literal["model", "cache"] = "model"
    evidence: Literal["real", "stand-in"] = "real"
    metadata: Mapping[str, str] = field(default_factory=dict)
    decoded: bool = False


class ArtifactStore(Protocol):
    """Stores the artifacts of ``prepare``; ``ArtifactCache`` implements it on disk.

    ``get`` returns a file with a verified digest, or None. ``put`` calls *write* with a path to
    fill and publishes it atomically. ``discard`` removes an entry that proved unusable.
    """

    def get(self, key: str) -> Path | None: ...
    def put(self, key: str, write: Callable[[Path], None]) -> Path: ...
    def discard(self, key: str) -> None: ...


@dataclass(frozen=True, slots=True)
class LoadOptions:
    """Specifies how to load a model.

    Attributes:
        threads: The session's threads; 0 uses all cores available to this process.
        batches: The requested batch sizes. ``describe`` reports the usable ones.
        precision: ``exact`` keeps float32 arithmetic for float32 models, so that backends agree.
            ``fast`` uses the runtime's default (OpenVINO: bfloat16 on CPUs that support it).
        store: The cache for prepared artifacts; None disables caching.
        parallel: The number of concurrent inferences. They share the threads, which raises both
            throughput and latency. A backend without the ``concurrent`` capability runs one at a
            time.
    """

    threads: int = 0
    batches: Sequence[int] = (1,)
    precision: Literal["exact", "fast"] = "exact"
    store: ArtifactStore | None = None
    parallel: int = 1


@dataclass(frozen=True, slots=True)
class Artifact:
    """Holds the result of ``prepare``: the model, and the keys of compiled artifacts by
    batch size.
    """

    model: ModelFile
    backend: str
    backend_version: str
    device: str
    keys: Mapping[int, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Stats:
    """Holds counters since loading. *items* counts batch rows; *busy_ns* is the time in the
    runtime.
    """

    inferences: int
    items: int
    failures: int
    busy_ns: int


class Ticket:
    """Represents one submitted inference. *number* counts the session's submissions.
    Thread-safe.
    """

    def __init__(self, number: int, on_cancel: Callable[[], None] | None = None) -> None:
        self.number = number
        self._future: Future[dict[str, NDArray[Any]]] = Future()
        self._on_cancel = on_cancel

    def done(self) -> bool:
        """Returns whether it has completed, failed or been cancelled."""
        return self._future.done()

    def result(self, timeout: float | None = None) -> dict[str, NDArray[Any]]:
        """Returns the outputs, which the caller owns.

        Raises the inference's exception, Cancelled, or TimeoutError after *timeout* seconds (the
        inference continues).
        """
        try:
            return self._future.result(timeout)
        except CancelledError:
            raise Cancelled(f"inference {self.number} was cancelled") from None

    def cancel(self) -> bool:
        """Cancels the inference if it has not started or the backend supports cancellation. Returns
        whether cancellation was attempted.
        """
        if self._future.cancel():
            return True
        if self._on_cancel is None or self._future.done():
            return False
        self._on_cancel()
        return True

    def start(self) -> bool:
        """Claims the ticket for a session; returns False if it was cancelled."""
        return self._future.set_running_or_notify_cancel()

    def finish(self, outputs: dict[str, NDArray[Any]]) -> None:
        """Completes a started ticket with its outputs; called by a session."""
        self._future.set_result(outputs)

    def fail(self, error: BaseException) -> None:
        """Completes a started ticket with an error; called by a session."""
        self._future.set_exception(error)

    def notify(self, done: Callable[[Ticket], None] | None) -> None:
        """Registers *done* as a completion callback, whose exceptions are logged; called by a
        session.
        """
        if done is None:
            return

        def call(_: object) -> None:
            try:
                done(self)
            except Exception:
                log.exception("the done callback of inference %d failed", self.number)

        self._future.add_done_callback(call)


@runtime_checkable
class Session(Protocol):
    """Runs a loaded model.

    Thread-safe: one inference runs at a time, and other callers wait. The GIL is released while the
    runtime works.
    """

    def describe(self) -> IOSpec:
        """Describes the loaded model and its device. Also works after ``unload``."""
        ...

    def warm(self, batches: Sequence[int] = (), rounds: int = 3) -> dict[int, int]:
        """Runs each batch size (by default all verified ones) *rounds* times on zeros.

        Returns the fastest round's nanoseconds by batch size, as the scheduler's initial costs.
        """
        ...

    def infer(self, inputs: Mapping[str, NDArray[Any]]) -> Tensors:
        """Runs an inference and returns the outputs by name.

        *inputs* are keyed by name and only read. Their dtypes and shapes must match ``describe``,
        with axis 0 multiplied by one of its batch sizes. The caller owns the outputs; later calls
        do not change them.

        Raises InputMismatch, InferFailed, OutOfMemory or DeviceLost, and UsageError after
        ``unload``.
        """
        ...

    def submit(
        self, inputs: Mapping[str, NDArray[Any]], done: Callable[[Ticket], None] | None = None
    ) -> Ticket:
        """Starts an inference; blocks while ``max_inflight`` are unfinished.

        The inputs are copied before it returns. *done* runs on a session thread, and must not block
        or call the session. Invalid inputs raise as in ``infer``; later failures are raised by
        ``Ticket.result``.
        """
        ...

    def stats(self) -> Stats:
        """Returns the counters since loading. Also works after ``unload``."""
        ...

    def unload(self) -> None:
        """Releases the session's resources after the inferences in flight. Idempotent."""
        ...


@runtime_checkable
class Backend(Protocol):
    """Adapts a runtime. Thread-safe. Construction must be cheap: import the runtime in
    the methods.
    """

    name: str
    api: int
    caps: Caps

    def probe(self) -> Probe:
        """Reports whether the runtime works on this machine. Never raises."""
        ...

    def devices(self) -> list[Device]:
        """Returns the devices that are available now; raises BackendUnavailable."""
        ...

    def supports(self, model: ModelFile, device: str) -> Support:
        """Checks quickly, by file type and device, whether a model can run. Only ``load`` is
        definitive.
        """
        ...

    def prepare(
        self,
        model: ModelFile,
        device: str,
        options: LoadOptions,
        progress: Progress | None = None,
        cancel: threading.Event | None = None,
    ) -> Artifact:
        """Verifies the file's digest and compiles the artifacts that are not cached; may take
        minutes.

        *progress* is called with a fraction in [0, 1] and a description. Raises ModelInvalid,
        ModelUnsupported, DigestMismatch, DeviceUnavailable, PrepareFailed or Cancelled.
        """
        ...

    def load(self, artifact: Artifact, device: str, options: LoadOptions) -> Session:
        """Returns a session; raises like ``prepare``, and OutOfMemory."""
        ...


class BaseBackend(ABC):
    """The base class of backends that open a model file directly, without ahead-of-time
    compilation.

    A subclass sets *name* and the file *suffixes*, and implements ``probe``, ``devices`` and
    ``load``. ``load`` may assume that the file is verified and the device exists.
    """

    name: str
    suffixes: tuple[str, ...]
    runs_variants_of: tuple[str, ...] = ()
    """Other backends whose model variants it can also run."""
    comes_later = False
    """Whether its devices can appear while a node runs, like a USB stick or a remote server."""
    variant_from = ""
    """How users obtain a model file for it, if not every file with one of the suffixes works."""
    api = API
    caps = Caps()

    @abstractmethod
    def probe(self) -> Probe: ...

    @abstractmethod
    def devices(self) -> list[Device]: ...

    @abstractmethod
    def load(self, artifact: Artifact, device: str, options: LoadOptions) -> Session: ...

    def supports(self, model: ModelFile, device: str) -> Support:
        if model.path.suffix.lower() not in self.suffixes:
            reads = " and ".join(self.suffixes)
            return Support("no", f"{self.name} reads {reads}, not {model.path.name}")
        try:
            self.require(device)
        except BackendError as error:
            return Support("no", str(error))
        return Support("yes")

    def prepare(
        self,
        model: ModelFile,
        device: str,
        options: LoadOptions,
        progress: Progress | None = None,
        cancel: threading.Event | None = None,
    ) -> Artifact:
        self.require(device)
        self.stop_if(cancel, model)
        check_file(model)
        if progress is not None:
            progress(1.0, "ready")
        return Artifact(model, self.name, self.version(), device)

    def version(self) -> str:
        """Returns the runtime's version, as ``probe`` reports it."""
        return self.probe().version

    def require(self, device: str) -> None:
        """Raises DeviceUnavailable, listing the available devices, if the device does not exist."""
        available = [d.name for d in self.devices()]
        if device not in available:
            raise DeviceUnavailable(
                f"{self.name} has no device {device!r} on this node; available: "
                f"{', '.join(available) or 'none'}",
                backend=self.name,
                device=device,
            )

    def stop_if(self, cancel: threading.Event | None, model: ModelFile) -> None:
        """Raises Cancelled once *cancel* is set."""
        if cancel is not None and cancel.is_set():
            raise Cancelled(f"preparing {model.path.name} was cancelled", backend=self.name)


def open_session(
    backend: Backend, model: ModelFile, device: str = "", options: LoadOptions | None = None
) -> Session:
    """Prepares and loads *model*; *device* defaults to the backend's first."""
    options = options or LoadOptions()
    device = device or first_device(backend)
    return backend.load(backend.prepare(model, device, options), device, options)


def first_device(backend: Backend) -> str:
    """Returns the name of the backend's first device; empty where it has none."""
    return next((device.name for device in backend.devices()), "")


def zeros(spec: IOSpec, batch: int = 1) -> Tensors:
    """Returns all-zero inputs for a session, with dynamic dimensions set to 1."""
    return {
        s.name: np.zeros(batched(tuple(n or 1 for n in s.shape), batch), s.dtype)
        for s in spec.inputs
    }


def batched(shape: tuple[int, ...], batch: int) -> tuple[int, ...]:
    """Returns *shape* with axis 0 multiplied by *batch*."""
    return (shape[0] * batch, *shape[1:]) if shape else shape


@contextmanager
def device_errors(backend: str, device: str = "") -> Iterator[None]:
    """Turns an unexpected exception of a runtime into DeviceUnavailable, so that it costs only
    *device*; without one, only *backend*."""
    try:
        yield
    except EdgeError:
        raise
    except Exception as error:
        logging.getLogger(__name__).debug("%s %s failed", backend, device, exc_info=True)
        raise DeviceUnavailable(
            f"{device or 'listing its devices'} failed unexpectedly: {type(error).__name__}: "
            f"{error}; try another version of the runtime or the driver, and see: edgesdk doctor",
            backend=backend,
            device=device,
        ) from error


@contextmanager
def load_limits(cancel: threading.Event | None, compile_s: float = COMPILE_S) -> Iterator[None]:
    """Ends a worker that loads or compiles for this thread on *cancel*, or after *compile_s*."""
    cancel_token = load_cancel.set(cancel)
    time_token = compile_limit_s.set(compile_s)
    try:
        yield
    finally:
        load_cancel.reset(cancel_token)
        compile_limit_s.reset(time_token)
