"""Runs sessions in a separate process, for runtimes that abort, hang or hold the GIL.

:class:`Worker` is the parent's side, one per device, and :func:`main` is the child's. They
communicate over a private socket pair. If the child dies or stops responding, its sessions raise
WorkerCrashed or DeviceLost and the node keeps running; the next load starts a new child.
:class:`WorkerBackend` is the base class of backends that use a worker for every device.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import pickle
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from importlib.util import find_spec
from multiprocessing.connection import Connection
from typing import Any, Literal

from edgesdk.errors import BackendError, DeviceLost, EdgeError, InferFailed, WorkerCrashed
from edgesdk.inference.backend import (
    Artifact,
    BaseBackend,
    Caps,
    Device,
    LoadOptions,
    Probe,
    Session,
    Tensors,
)
from edgesdk.inference.session import CheckedSession

__all__ = ["Worker", "WorkerBackend", "WorkerSession", "evidence", "main"]

LOAD_S = 60.0
_LAST_WORDS = 2000
# `-m` would put the working directory first in the path.
_START = (
    "import sys; sys.path = [p for p in sys.path if p];"
    "from edgesdk.inference.worker import main; main(int(sys.argv[1]))"
)

Load = Callable[[Artifact, str, LoadOptions], Session]


class Worker:
    """Runs one child process, which exits with its last session or with this process. Thread-safe.

    *name* identifies it in error messages.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._lock = threading.Lock()
        self._users = 0
        ours, theirs = socket.socketpair()
        self._words = tempfile.TemporaryFile()  # noqa: SIM115 - lives as long as the child
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-c", _START, str(theirs.fileno())],
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=self._words,
                stderr=self._words,
                start_new_session=True,  # the parent handles Ctrl-C
            )
        self._connection = Connection(ours.detach())

    @property
    def alive(self) -> bool:
        """Returns whether the child can accept calls."""
        return self._process.poll() is None and not self._connection.closed

    def call(self, function: str, *arguments: Any, seconds: float) -> Any:
        """Calls *function* (``module:name``) in the child, and returns its result or raises its
        error.

        Raises WorkerCrashed if the child dies. If it does not respond within *seconds*, it is
        killed and DeviceLost is raised.
        """
        with self._lock:
            try:
                self._connection.send((function, arguments))
                if not self._connection.poll(seconds):
                    self._kill()
                    raise DeviceLost(f"{self._name} did not respond within {seconds:g} s")
                error, result = self._connection.recv()
            except (OSError, EOFError) as gone:
                self._kill()
                raise WorkerCrashed(
                    f"the process of {self._name} {self._end()}", detail=self._last_words()
                ) from gone
        if error is not None:
            raise error
        return result

    def join(self) -> None:
        """Adds a session."""
        self._users += 1

    def leave(self) -> None:
        """Removes a session; the child ends with the last one."""
        self._users -= 1
        if self._users <= 0:
            with self._lock:
                self._kill()

    def _kill(self) -> None:
        self._connection.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(0.5)  # it exits once the connection is closed
        self._process.kill()
        self._process.wait()

    def _end(self) -> str:
        code = self._process.returncode
        if code is not None and code < 0:
            return f"was terminated by {signal.Signals(-code).name}"
        return f"exited with code {code}"

    def _last_words(self) -> str:
        size = self._words.seek(0, os.SEEK_END)
        self._words.seek(max(0, size - _LAST_WORDS))
        return self._words.read().decode("utf-8", "replace").strip()


class WorkerSession(CheckedSession):
    """Calls a session in *worker*, loaded there by the function *load*, ``module:name``.

    An inference may take *seconds*.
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
    ) -> None:
        self._worker, self._seconds = worker, seconds
        worker.join()
        try:
            self._number, spec = worker.call(
                "edgesdk.inference.worker:load", load, artifact, device, options, seconds=LOAD_S
            )
        except BaseException:
            worker.leave()
            raise
        super().__init__(spec)

    def _run(self, inputs: Tensors, batch: int) -> Tensors:
        outputs: Tensors = self._worker.call(
            "edgesdk.inference.worker:infer", self._number, inputs, seconds=self._seconds
        )
        return outputs

    def _release(self) -> None:
        if self._worker.alive:
            with contextlib.suppress(BackendError):
                self._worker.call("edgesdk.inference.worker:unload", self._number, seconds=5)
        self._worker.leave()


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
    _fresh_s = 2.0

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._workers: dict[str, Worker] = {}
        self._seen: tuple[float, list[Device]] = (-self._fresh_s, [])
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
            at, seen = self._seen
            if time.monotonic() - at > self._fresh_s:
                seen = [Device(*one) for one in self.ask("listed")]
                self._seen = time.monotonic(), seen
            return seen

    def load(self, artifact: Artifact, device: str, options: LoadOptions) -> Session:
        self.require(device)
        with self._lock:
            worker = self._workers.get(device)
            if worker is None or not worker.alive:
                worker = self._workers[device] = Worker(f"{self.chip} {device}")
        one = replace(options, batches=(1,), store=None)
        return WorkerSession(worker, self._here("load_here"), artifact, self.address(device), one)

    def address(self, device: str) -> str:
        """Returns *device* in the form that ``load_here`` receives."""
        return device

    def ask(self, function: str) -> Any:
        """Calls the module's *function* in a separate process, and returns its result."""
        worker = Worker(f"{self.name}'s runtime")
        worker.join()
        try:
            return worker.call(self._here(function), seconds=20)
        finally:
            worker.leave()

    def _here(self, function: str) -> str:
        return f"{type(self).__module__}:{function}"


def evidence(version: str) -> Literal["real", "stand-in"]:
    """Returns the evidence level of a runtime. A mock identifies itself in its *version*."""
    return "stand-in" if "stand-in" in version else "real"


# The following functions run in the child.

_sessions: dict[int, Session] = {}


def named(function: str) -> Callable[..., Any]:
    """Returns the function that ``module:name`` refers to."""
    module, _, name = function.partition(":")
    found: Callable[..., Any] = getattr(importlib.import_module(module), name)
    return found


def load(function: str, artifact: Artifact, device: str, options: LoadOptions) -> Any:
    """Loads a session in the child; returns its number and its description."""
    session: Session = named(function)(artifact, device, options)
    number = max(_sessions, default=0) + 1
    _sessions[number] = session
    return number, session.describe()


def infer(number: int, inputs: Tensors) -> Tensors:
    """Runs one inference in the child."""
    return _sessions[number].infer(inputs)


def unload(number: int) -> None:
    """Unloads a session in the child."""
    _sessions.pop(number).unload()


def _portable(error: EdgeError) -> EdgeError:
    """Returns *error*, or a substitute with its message if its class cannot be sent."""
    try:
        found: EdgeError = pickle.loads(pickle.dumps(error))  # noqa: S301 - our own
        return found
    except TypeError:
        return BackendError(str(error))


def main(descriptor: int) -> None:
    """Serves the parent's calls until it closes the connection or dies."""
    connection = Connection(descriptor)
    with contextlib.suppress(EOFError, OSError):
        while True:
            function, arguments = connection.recv()
            answer: tuple[EdgeError | None, Any]
            try:
                answer = None, named(function)(*arguments)
            except EdgeError as error:
                answer = _portable(error), None
            except Exception as error:
                answer = InferFailed(f"{type(error).__name__}: {error}"), None
            connection.send(answer)
    os._exit(0)  # a runtime's own exit handlers may hang
