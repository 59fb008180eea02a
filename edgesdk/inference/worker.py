"""Runs sessions in a separate process, for runtimes that abort, hang or hold the GIL.

Each device has one worker process. If it dies, stops responding or loses its device, its sessions
raise WorkerCrashed or DeviceLost and the node keeps running; the next load starts a new process.
:class:`WorkerBackend` is the base class of backends that use a worker for every device.
"""

from __future__ import annotations

import contextlib
import itertools
import re
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from typing import Any, Literal

from edgesdk.errors import BackendError, EdgeError
from edgesdk.inference.backend import (
    Artifact,
    BaseBackend,
    Caps,
    Device,
    LoadOptions,
    Probe,
    Progress,
    Session,
    Tensors,
    compile_limit_s,
    load_cancel,
)
from edgesdk.inference.model_file import ModelFile
from edgesdk.inference.session import CheckedSession
from edgesdk.inference.worker_process import (
    SIDE_LINES,
    Explain,
    Worker,
    amended,
    call_once,
    main,
    resolve_function,
    run_on_line,
)
from edgesdk.support.child import MAX_OOM_SCORE, set_oom_score

__all__ = ["DeviceWorkers", "Worker", "WorkerBackend", "WorkerSession", "evidence", "main"]

LOAD_S = 60.0
_GPU_INFER_S = 10.0
_KNOWN_SHAPES = 64
_LOG_LINES = 16
# Rules, and the frames of a Python traceback with their source lines.
_LOG_NOISE = re.compile(r"^\W*$|^.*Traceback \(most.*$|^  File .*(\n    .*)*$", re.M)


def prepare_in_child(
    title: str,
    function: str,
    model: ModelFile,
    device: str,
    options: LoadOptions,
    progress: Progress | None,
    cancel: threading.Event | None,
) -> Artifact:
    """Calls ``function(model, device, options)`` of the runtime *title* in a process of its own."""
    artifact: Artifact = call_once(
        f"{title}'s build of {model.path.name}",
        f"{__name__}:prepare",
        function,
        model,
        device,
        options,
        seconds=compile_limit_s.get(),
        progress=progress,
        cancel=cancel or load_cancel.get(),
    )
    return artifact


@dataclass(frozen=True)
class Wrapper:
    """Describes work around a session's inferences that is done in its worker.

    There, ``factory(infer, *arguments)`` returns a function, which two threads may call at once.
    *factory* is ``module:name``. ``infer(inputs)`` returns the outputs and the device's time in ns.
    """

    factory: str
    arguments: tuple[Any, ...]
    number: int = field(default_factory=itertools.count().__next__)


class WorkerSession(CheckedSession):
    """Calls a session in *worker*, loaded there by the function *load*, ``module:name``.

    An inference may take *seconds*. A runtime that *compiles* may take ``COMPILE_S`` to load, and
    to run each input shape for the first time. Its session has its own thread in the worker, so
    that the other sessions keep running meanwhile.
    """

    def __init__(
        self,
        worker: Worker,
        load: str,
        artifact: Artifact,
        device: str,
        options: LoadOptions,
        *,
        seconds: float = 2.0,
        compiles: bool = False,
    ) -> None:
        self._worker = worker
        self._seconds = seconds
        self._compiles = compiles
        self._shapes: set[tuple[tuple[int, ...], ...]] = set()
        self._batches: set[int] = set()  # those that have run
        self._wrappers: set[int] = set()
        worker.join()
        self._line = worker.new_line() if compiles else None
        load_s = compile_limit_s.get() if compiles else LOAD_S
        try:
            self._number, spec = self._call(
                "load", load, artifact, device, options, seconds=load_s, cancel=load_cancel.get()
            )
        except BaseException:
            self._leave()
            raise
        super().__init__(spec, parallel=SIDE_LINES)

    def install(self, wrapper: Wrapper) -> None:
        """Creates *wrapper* in the worker, unless it is there. Raises as ``infer`` does."""
        if wrapper.number not in self._wrappers:
            self._call("install", self._number, wrapper, seconds=LOAD_S)
            self._wrappers.add(wrapper.number)

    def infer_through(self, wrapper: Wrapper, argument: object, batches: Sequence[int]) -> Any:
        """Returns the result of *wrapper* for *argument*, which makes *batches* of these sizes.

        Two such calls overlap, except for their inferences. Raises as ``infer`` does.
        """

        def run() -> Any:
            self.install(wrapper)
            may_compile = self._compiles and not self._batches.issuperset(batches)
            result = self._worker.call(
                f"{__name__}:infer_through",
                *(self._number, wrapper.number, argument),
                seconds=compile_limit_s.get() if may_compile else self._seconds,
                line=self._line,
                overlaps=True,
            )
            self._batches.update(batches)
            return result

        return self._counted(run, sum(batches))

    def _run(self, inputs: Tensors, batch: int) -> Tensors:
        shapes = tuple(array.shape for array in inputs.values())
        may_compile = self._compiles and shapes not in self._shapes
        seconds = compile_limit_s.get() if may_compile else self._seconds
        cancel = load_cancel.get() if may_compile else None
        outputs: Tensors = self._call("infer", self._number, inputs, seconds=seconds, cancel=cancel)
        if len(self._shapes) < _KNOWN_SHAPES:
            self._shapes.add(shapes)
        self._batches.add(batch)
        return outputs

    def _release(self) -> None:
        if self._worker.alive:
            with contextlib.suppress(BackendError):
                self._call("unload", self._number, seconds=5)
        self._leave()

    def _call(
        self, function: str, *arguments: Any, seconds: float, cancel: threading.Event | None = None
    ) -> Any:
        name = f"{__name__}:{function}"
        return self._worker.call(name, *arguments, seconds=seconds, line=self._line, cancel=cancel)

    def _leave(self) -> None:
        if self._line is not None:
            self._line.close()
        self._worker.leave()


class DeviceWorkers:
    """Keeps one worker process per device, and loads sessions in it. Thread-safe.

    *device_title* is the display name of the device type, and *load* the function (``module:name``)
    that opens a session in the worker. For *compiles*, see :class:`WorkerSession`.
    """

    def __init__(
        self,
        device_title: str,
        load: str,
        explain: Explain | None = None,
        *,
        compiles: bool = False,
    ) -> None:
        self._device_title = device_title
        self._load = load
        self._explain = explain
        self._compiles = compiles
        self._lock = threading.Lock()
        self._workers: dict[str, Worker] = {}

    def load(
        self, artifact: Artifact, device: str, options: LoadOptions, address: str = ""
    ) -> Session:
        """Returns a session on *device*, which the worker knows as *address* if that is given."""
        with self._lock:
            worker = self._workers.get(device)
            if worker is None or not worker.join():
                if worker is not None:
                    worker.leave()
                worker = Worker(f"{self._device_title} {device}", self._explain)
                self._workers[device] = worker
                worker.join()
        try:
            return WorkerSession(
                worker,
                self._load,
                artifact,
                address or device,
                options,
                seconds=_GPU_INFER_S if self._compiles else 2.0,
                compiles=self._compiles,
            )
        finally:
            worker.leave()


class WorkerBackend(BaseBackend):
    """The base class of backends that run all models of a device in one worker process.
    Thread-safe.

    The worker calls these functions in the subclass's module:

    - ``versions()`` returns the versions of all components that must be compatible, runtime first.
    - ``listed()`` returns the name, kind and description of each device.
    - ``load_here(artifact, device, options)`` returns a session.

    *chip* is the display name of the device type. *package* is the required Python package, if any,
    and *install* the instruction to show if it is missing.
    """

    chip: str
    package = ""
    install: str
    comes_later = True
    caps = Caps(isolation="required", exclusive_device=True)
    _fresh_s = 2.0  # how long the list of devices is cached

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._workers = DeviceWorkers(self.chip, self._function_path("load_here"), self.explain)
        self._device_cache: tuple[float, list[Device]] = (-self._fresh_s, [])
        self._version = ""

    def probe(self) -> Probe:
        if self.package and find_spec(self.package) is None:
            detail = f"the package {self.package} is not installed; a {self.chip} needs it"
            return Probe(False, "", "package", detail, self.install)
        try:
            versions: dict[str, str] = self.ask("versions")
        except BackendError as error:
            return Probe(False, "", "library", str(error), self.install)
        self._version = next(iter(versions.values()))
        return Probe(True, self._version, detail=f"no {self.chip} was found", versions=versions)

    def version(self) -> str:
        return self._version or self.probe().version

    def devices(self) -> list[Device]:
        with self._lock:
            listed_at, devices = self._device_cache
            if time.monotonic() - listed_at > self._fresh_s:
                devices = [Device(*fields) for fields in self.ask("listed")]
                self._device_cache = time.monotonic(), devices
            return devices

    def load(self, artifact: Artifact, device: str, options: LoadOptions) -> Session:
        self.require(device)
        single_batch = replace(options, batches=(1,), store=None)
        return self._workers.load(artifact, device, single_batch, self.address(device))

    def explain(self, error: EdgeError, output: str) -> EdgeError:
        """Returns the error to raise for a failed call. By default it is *error* with the end of
        the worker's *output*, because vendors' libraries often give the reason only in their log.
        """
        lines = [line.strip() for line in _LOG_NOISE.sub("", output).splitlines() if line.strip()]
        if not lines:
            return error
        if isinstance(error, BackendError):
            error.detail = error.detail or output
        return amended(error, "its log: " + " | ".join(lines[-_LOG_LINES:]))

    def address(self, device: str) -> str:
        """Returns *device* in the form that ``load_here`` receives."""
        return device

    def ask(self, function: str, *arguments: Any) -> Any:
        """Calls the module's *function* in a separate process, and returns its result."""
        name = f"{self.name}'s runtime"
        return call_once(
            name, self._function_path(function), *arguments, seconds=20, explain=self.explain
        )

    def _function_path(self, function: str) -> str:
        return f"{type(self).__module__}:{function}"


def evidence(version: str) -> Literal["real", "stand-in"]:
    """Returns the evidence level of a runtime. A mock identifies itself in its *version*."""
    return "stand-in" if "stand-in" in version else "real"


# The following functions run in the child.

_sessions: dict[int, Session] = {}
_wrapped: dict[int, dict[int, Callable[[Any], Any]]] = {}  # by session and wrapper
_numbers = itertools.count(1)


def prepare(function: str, model: ModelFile, device: str, options: LoadOptions) -> Any:
    """Compiles a model in the child, which the kernel kills first if memory runs out."""
    set_oom_score(MAX_OOM_SCORE)
    return resolve_function(function)(model, device, options)


def load(function: str, artifact: Artifact, device: str, options: LoadOptions) -> Any:
    """Loads a session in the child; returns its number and its description."""
    session: Session = resolve_function(function)(artifact, device, options)
    number = next(_numbers)
    _sessions[number] = session
    return number, session.describe()


def infer(number: int, inputs: Tensors) -> Tensors:
    """Runs one inference in the child."""
    return _sessions[number].infer(inputs)


def install(number: int, wrapper: Wrapper) -> None:
    """Creates a wrapper of a session in the child."""
    session = _sessions[number]

    def run(inputs: Tensors) -> tuple[Tensors, int]:
        start_ns = time.monotonic_ns()
        outputs = session.infer(inputs)
        device_ns = time.monotonic_ns() - start_ns
        # A runtime may write its next outputs to the same arrays, while these are being decoded.
        return {name: array.copy() for name, array in outputs.items()}, device_ns

    def infer(inputs: Tensors) -> tuple[Tensors, int]:
        return run_on_line(lambda: run(inputs))

    function = resolve_function(wrapper.factory)(infer, *wrapper.arguments)
    _wrapped.setdefault(number, {})[wrapper.number] = function


def infer_through(number: int, wrapper: int, argument: object) -> Any:
    """Calls a wrapper of a session in the child, on a side line."""
    return _wrapped[number][wrapper](argument)


def unload(number: int) -> None:
    """Unloads a session in the child."""
    _wrapped.pop(number, None)
    _sessions.pop(number).unload()
