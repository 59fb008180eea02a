"""Defines the protocol between edgesdk and an inference runtime, version 1."""

from __future__ import annotations

import logging
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import CancelledError, Future
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from edgesdk import deprecated
from edgesdk.errors import BackendError, Cancelled, DeviceUnavailable, Reason
from edgesdk.inference.model_file import ModelFile, check_file
from edgesdk.inference.quantisation import Quantisation as Quantisation

log = logging.getLogger(__name__)

API = 1

Tensors = dict[str, NDArray[Any]]
Progress = Callable[[float, str], None]


@dataclass(frozen=True, slots=True)
class Caps:
    """Describes what a backend's sessions can do.

    concurrent: as many callers of ``infer`` at once as ``LoadOptions.parallel`` says are served
    together; otherwise one after the other. max_inflight: submitted and unfinished at a time;
    ``submit`` blocks beyond it. in_order: tickets end in the order of submission. cancel: a ticket
    that is running can be cancelled. isolation: whether the runtime should live in a process of
    its own. exclusive_device: one session a device at a time. prepare_cost: what ``prepare``
    costs. gil_free_load: other threads run during ``load``. deterministic: equal inputs give equal
    bytes on one machine. async_native: deprecated and without effect; ``submit`` works either way.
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
    async_native: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        if self.async_native:
            deprecated.warn("Caps.async_native")


@dataclass(frozen=True, slots=True)
class Probe:
    """Says whether a runtime works on this machine, found by running a tiny model on it.

    reason and next_step are empty where it does. versions: of all parts that matter together.
    """

    available: bool
    version: str = ""
    reason: Reason | None = None
    detail: str = ""
    next_step: str = ""
    versions: Mapping[str, str] = field(default_factory=dict)


PROCESSOR = "CPU"
"""What the device is called that all runtimes share: the machine's own processor."""


@dataclass(frozen=True, slots=True)
class Device:
    """Describes something that a backend can run on; *name* is the backend's own, such as
    ``CPU``. *pci*: its address on that bus, ``0000:01:00.0``, where the runtime tells."""

    name: str
    kind: Literal["cpu", "gpu", "npu", "tpu", "other"]
    full_name: str = ""
    pci: str = ""

    def chip(self, backend: str) -> str:
        """Returns what the chip is called: the same for each backend that offers it."""
        if self.kind == "cpu":
            return PROCESSOR
        return f"{self.kind.upper()} {self.pci}" if self.pci else f"{backend}:{self.name}"


@dataclass(frozen=True, slots=True)
class Support:
    """Says whether a backend can run a model on a device; *reason* says why not."""

    verdict: Literal["yes", "no"]
    reason: str = ""

    def __bool__(self) -> bool:
        return self.verdict == "yes"


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """Describes one input or output.

    name: the card's where it names one, else the file's. shape: at batch 1; None where any size
    goes. dtype: numpy's name. aliases: further names that ``infer`` accepts. role: what the file
    itself says an output is (``boxes``, ``classes``, ``scores``, ``count``), where it does.
    """

    name: str
    shape: tuple[int | None, ...]
    dtype: str
    quantisation: Quantisation | None = None
    aliases: tuple[str, ...] = ()
    role: str = ""


@dataclass(frozen=True, slots=True)
class IOSpec:
    """Describes a loaded session, as measured or as the runtime says, never as requested.

    batches: sizes of axis 0, ascending, whose outputs were seen to equal those of single inputs;
    1 is always there. executed_on: the runtime's name of what runs it. precision: that of the
    arithmetic, as far as the runtime tells. threads: 0 where the runtime decides. compiled_from:
    ``model``, or ``cache`` where a prepared artifact was loaded. evidence: ``real`` unless the
    hardware is imitated. metadata: what its exporter wrote into the file, by the exporter's keys;
    ``num_classes`` where a post-processing layer is built for a number of them. decoded: whatever
    the file gives, the runtime makes boxes (ymin, xmin, ymax, xmax in [0, 1]), classes, scores and
    count of it, and the outputs have these roles.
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
    """Stores what ``prepare`` made; ``ArtifactCache`` is the one on disk.

    ``get`` gives a file whose digest was checked, or None. ``put`` calls *write* with a path to
    fill and publishes it atomically. ``discard`` removes an entry that proved unusable.
    """

    def get(self, key: str) -> Path | None: ...
    def put(self, key: str, write: Callable[[Path], None]) -> Path: ...
    def discard(self, key: str) -> None: ...


@dataclass(frozen=True, slots=True)
class LoadOptions:
    """Says how to load a model.

    threads: of this session; 0 = the cores that this process may use. batches: sizes wanted;
    ``describe`` says which are usable. precision: ``exact`` keeps float32 arithmetic where the
    model is float32, so that backends agree; ``fast`` lets the runtime choose, as it does by
    itself (OpenVINO: bfloat16 on CPUs that have it). store: where prepared artifacts are kept;
    None = they are not. parallel: how many inferences should run at once; more than one shares the
    threads out among them, which gives more a second and makes each take longer. A backend whose
    caps lack ``concurrent`` runs one at a time all the same.
    """

    threads: int = 0
    batches: Sequence[int] = (1,)
    precision: Literal["exact", "fast"] = "exact"
    store: ArtifactStore | None = None
    parallel: int = 1


@dataclass(frozen=True, slots=True)
class Artifact:
    """Holds what ``prepare`` made: the model and, by batch size, the keys of compiled artifacts."""

    model: ModelFile
    backend: str
    backend_version: str
    device: str
    keys: Mapping[int, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Stats:
    """Counts since load. items: rows of batches. busy_ns: spent in the runtime."""

    inferences: int
    items: int
    failures: int
    busy_ns: int


class Ticket:
    """Represents one submitted inference; *number* rises by one a submission of its session.
    Thread-safe."""

    def __init__(self, number: int, on_cancel: Callable[[], None] | None = None) -> None:
        self.number = number
        self._future: Future[dict[str, NDArray[Any]]] = Future()
        self._on_cancel = on_cancel

    def done(self) -> bool:
        """Returns whether it ended: with outputs, an error, or cancelled."""
        return self._future.done()

    def result(self, timeout: float | None = None) -> dict[str, NDArray[Any]]:
        """Returns the outputs; the caller owns them. Raises what the inference raised, Cancelled,
        or TimeoutError after *timeout* seconds (the inference runs on)."""
        try:
            return self._future.result(timeout)
        except CancelledError:
            raise Cancelled(f"inference {self.number} was cancelled") from None

    def cancel(self) -> bool:
        """Cancels it where it did not start, or the backend can cancel; says whether it tried."""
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
        """Ends a started ticket with its outputs; called by a session."""
        self._future.set_result(outputs)

    def fail(self, error: BaseException) -> None:
        """Ends a started ticket with an error; called by a session."""
        self._future.set_exception(error)

    def notify(self, done: Callable[[Ticket], None] | None) -> None:
        """Arranges the call of *done* at the end, whose errors are logged; called by a session."""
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

    Thread-safe: one inference runs at a time, a second caller waits. The GIL is free while the
    runtime works.
    """

    def describe(self) -> IOSpec:
        """Returns what was loaded and where it runs; answers after ``unload`` too."""
        ...

    def warm(self, batches: Sequence[int] = (), rounds: int = 3) -> dict[int, int]:
        """Runs each batch size *rounds* times on zeros (none given: all that are verified).

        Returns the fastest round's nanoseconds by batch size: a first cost for the scheduler.
        """
        ...

    def infer(self, inputs: Mapping[str, NDArray[Any]]) -> Tensors:
        """Blocks until the outputs are there, by name.

        inputs: by name, dtype and shape as ``describe`` says, axis 0 multiplied by one of its
        batches; they are only read. The outputs belong to the caller: no later call changes
        them. Raises InputMismatch, InferFailed, OutOfMemory, DeviceLost; UsageError after unload.
        """
        ...

    def submit(
        self, inputs: Mapping[str, NDArray[Any]], done: Callable[[Ticket], None] | None = None
    ) -> Ticket:
        """Starts an inference; blocks while ``max_inflight`` are unfinished.

        The inputs are copied before it returns. *done* is called in a thread of the session, must
        not block, and may not call the session. Raises like ``infer`` for the inputs; what
        fails later is raised by ``Ticket.result``.
        """
        ...

    def stats(self) -> Stats:
        """Counts since it was loaded; answers after ``unload`` too."""
        ...

    def unload(self) -> None:
        """Gives back what the session holds, after the inferences in flight. Idempotent."""
        ...


@runtime_checkable
class Backend(Protocol):
    """Adapts a runtime. Cheap to make: the runtime is imported in the calls. Thread-safe."""

    name: str
    api: int
    caps: Caps

    def probe(self) -> Probe:
        """Says whether the runtime works here. Never raises."""
        ...

    def devices(self) -> list[Device]:
        """Returns the devices that are available now; raises BackendUnavailable."""
        ...

    def supports(self, model: ModelFile, device: str) -> Support:
        """Judges quickly, by the kind of file and device; only ``load`` is certain."""
        ...

    def prepare(
        self,
        model: ModelFile,
        device: str,
        options: LoadOptions,
        progress: Progress | None = None,
        cancel: threading.Event | None = None,
    ) -> Artifact:
        """Checks the file's digest and compiles what the store lacks; may take minutes.

        progress: called with a fraction in [0, 1] and a word. Raises ModelInvalid,
        ModelUnsupported, DigestMismatch, DeviceUnavailable, PrepareFailed, Cancelled.
        """
        ...

    def load(self, artifact: Artifact, device: str, options: LoadOptions) -> Session:
        """Returns a session; raises like ``prepare``, and OutOfMemory."""
        ...


class BaseBackend(ABC):
    """Forms the base of backends that open a model's file as it is, without compiling it ahead.

    A backend says its *name* and the *suffixes* of its files, and gives ``probe``, ``devices`` and
    ``load``, which may rely on a file that was checked and a device that is there.
    """

    name: str
    suffixes: tuple[str, ...]
    runs_variants_of: tuple[str, ...] = ()
    """Other backends whose variants in model cards it runs too."""
    comes_later = False
    """Whether a device of it may appear while a node runs: a stick, another machine."""
    variant_from = ""
    """How its owner gets a file for it, where that is not any file with one of the suffixes."""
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
        """Returns the runtime's version, as ``probe`` tells it."""
        return self.probe().version

    def require(self, device: str) -> None:
        """Raises DeviceUnavailable, which names the devices there are."""
        have = [d.name for d in self.devices()]
        if device not in have:
            raise DeviceUnavailable(
                f"{self.name} has no device {device!r} here; it has {', '.join(have) or 'none'}",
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
    """Returns inputs of a session, all zero; dimensions that are open are 1."""
    return {
        s.name: np.zeros(batched(tuple(n or 1 for n in s.shape), batch), s.dtype)
        for s in spec.inputs
    }


def batched(shape: tuple[int, ...], batch: int) -> tuple[int, ...]:
    """Returns *shape* with axis 0 multiplied by *batch*."""
    return (shape[0] * batch, *shape[1:]) if shape else shape
