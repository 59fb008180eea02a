"""Keeps one application's worker running: restarts it with backoff, or quarantines it."""

from __future__ import annotations

import contextlib
import logging
import os
import sys
import threading
import time
from dataclasses import dataclass
from typing import Any, TypeVar

import msgspec

from edgesdk.capture.fork_server import ForkServer
from edgesdk.config import ApplicationConfig
from edgesdk.core.limits import memory_bytes
from edgesdk.errors import ConfigError, EdgeError, GraphError
from edgesdk.runtime.isolation.graphs import BuildRequest, DescribedApplication, DescribedGraph
from edgesdk.runtime.isolation.process import ApplicationFailed, ApplicationProcess
from edgesdk.support.backoff import backoff_delay
from edgesdk.support.durations import parse_size
from edgesdk.support.snapshot import ApplicationHealth, ApplicationState

log = logging.getLogger(__name__)
T = TypeVar("T")

QUARANTINE_FAILURES = 5
QUARANTINE_WINDOW_S = 600.0
_BACKOFF_S = 0.1
_DEFAULT_MEMORY_BYTES = 2_000_000_000
_DEFAULT_CALL_S = 10.0
_DEFAULT_START_S = 60.0
_DEADLINES_PER_CALL = 3  # by default, a call may take at least this many deadlines


@dataclass(frozen=True)
class WorkerLimits:
    """Holds the limits of a worker, in bytes and seconds."""

    memory: int
    call_s: float
    start_s: float

    @classmethod
    def of(cls, name: str, entry: ApplicationConfig, deadline_ns: int = 0) -> WorkerLimits:
        """Returns the limits of *entry*, or the defaults for its deadline. Raises ConfigError."""
        memory = min(_DEFAULT_MEMORY_BYTES, memory_bytes() // 2)
        try:
            memory = memory if entry.memory is None else parse_size(entry.memory)
        except ValueError as error:
            raise ConfigError(f"apps.{name}.memory = {entry.memory!r}: {error}") from None

        if entry.timeout is None:
            deadline_ns = entry.deadline or deadline_ns
            call_s = max(_DEFAULT_CALL_S, _DEADLINES_PER_CALL * deadline_ns / 1e9)
        else:
            call_s = entry.timeout / 1e9
        start_s = (
            entry.start_timeout / 1e9 if entry.start_timeout else max(_DEFAULT_START_S, call_s)
        )
        return cls(memory, call_s, start_s)


class RestartPolicy:
    """Decides what follows a worker's failure. Pure."""

    def __init__(self) -> None:
        self._failures: list[float] = []

    def failed(self, now_s: float) -> float | None:
        """Returns the seconds until the restart, or None to quarantine the application."""
        self._failures = [
            failed_s for failed_s in self._failures if now_s - failed_s < QUARANTINE_WINDOW_S
        ]
        self._failures.append(now_s)
        count = len(self._failures)
        if count >= QUARANTINE_FAILURES:
            return None
        return 0.0 if count == 1 else backoff_delay(count - 1, _BACKOFF_S)


class WorkerSupervisor:
    """Supervises the workers of the application *name*. Thread-safe.

    Once its code has run, a spare worker with the file already imported waits beside the active
    one. Call :meth:`load` first.

    Attributes:
        described: The settings in the application's code.
        is_installed: Whether a node runs it, as opposed to preparing or checking it.
        first_calls: The longest first call of each operator so far, in seconds by source digest.
    """

    def __init__(self, name: str, entry: ApplicationConfig, forks: ForkServer) -> None:
        self.name = name
        self.limits = WorkerLimits.of(name, entry)
        self.is_installed = False
        self.first_calls: dict[str, float] = {}
        self._entry = entry
        self._address = entry.app
        self.time_zone: str | None = None
        self._forks = forks
        self._lock = threading.Lock()
        self._starting = threading.Lock()
        self._closed = threading.Event()
        self._graphs: dict[BuildRequest, DescribedGraph] = {}
        self._workers: set[ApplicationProcess] = set()
        self._active: ApplicationProcess | None = None
        self._spare: ApplicationProcess | None = None
        self._builder: ApplicationProcess | None = None  # a worker that only builds graphs
        self._policy = RestartPolicy()
        self._restart_at = 0.0
        self._state: ApplicationState = "running"
        self._restarts = 0
        self._operator = ""
        self._error = ""

    def load(self) -> None:
        """Imports the application in a first worker. Raises GraphError, and is then closed."""
        try:
            self._active, reply = self._load(self._spawn())
            self.described = self._read(reply, DescribedApplication)
        except BaseException as error:
            self.close()
            if isinstance(error, ApplicationFailed):
                raise GraphError(f"{self._address}: cannot be imported: {error}") from None
            raise
        self.limits = WorkerLimits.of(self.name, self._entry, self.described.deadline_ns)

    @property
    def is_closed(self) -> bool:
        return self._closed.is_set()

    @property
    def active(self) -> ApplicationProcess | None:
        """Returns the running worker, without starting one."""
        worker = self._active
        return None if worker is None or worker.reason else worker

    @property
    def has_workers(self) -> bool:
        with self._lock:
            return any(not worker.reason for worker in self._workers)

    def health(self) -> ApplicationHealth:
        worker = self.active
        return ApplicationHealth(
            state=self._state,
            isolation="process",
            restarts=self._restarts,
            operator=self._operator,
            error=self._error,
            pid=0 if worker is None else worker.pid,
        )

    def graph(self, request: BuildRequest) -> DescribedGraph:
        """Returns the application's graph, which is built once. Raises GraphError."""
        if request not in self._graphs:
            # A running worker may hang or be quarantined, and a failed build must not disturb it.
            worker = None if self.is_installed else self.active
            worker = worker or self._builder
            try:
                if worker is None or worker.reason:
                    worker = self._builder = self._load(self._spawn())[0]
                limit = self.limits.start_s
                reply = worker.call("", "build", request, seconds=limit, setting="start_timeout")
            except ApplicationFailed as error:
                raise GraphError(f"{self._address}: cannot build its graph: {error}") from None
            self._graphs[request] = self._read(reply, DescribedGraph)
        return self._graphs[request]

    def worker(self) -> ApplicationProcess:
        """Returns the running worker, after waiting for a restart if necessary.

        Raises ApplicationFailed if the application is quarantined or closed.
        """
        worker = self.active
        if worker is not None and (self._spare is not None or not self.is_installed):
            return worker
        with self._starting:
            while (worker := self.active) is None:
                self._note_end(self._active)
                if self._state == "quarantined":
                    raise ApplicationFailed(f"the application is quarantined: {self._error}")
                if self._closed.wait(max(0.0, self._restart_at - time.monotonic())):
                    raise ApplicationFailed("the application was stopped")
                self._restart()
            if self._spare is None and self.is_installed:
                with contextlib.suppress(ApplicationFailed):
                    self._spare = self._spawn()
            return worker

    def install(self) -> None:
        """Marks it as running on a node. Without custom code it needs no worker from now on."""
        self.is_installed = True
        with self._lock:
            idle_workers = [self._builder]
            self._builder = None
            if not any(graph.has_code for graph in self._graphs.values()):
                idle_workers.append(self._active)
                self._active = None
        for worker in filter(None, idle_workers):
            worker.stop()
            worker.wait(1.0)

    def lift_quarantine(self) -> None:
        with self._lock:
            if self._state == "quarantined":
                self._state = "running"
                self._policy = RestartPolicy()
                log.warning("application %s: its quarantine is lifted", self.name)

    def close(self) -> list[ApplicationProcess]:
        """Stops all workers, and returns them for waiting."""
        self._closed.set()
        return self._stop_all()

    def _stop_all(self) -> list[ApplicationProcess]:
        with self._lock:
            workers = list(self._workers)
            self._active = None
            self._spare = None
        for worker in workers:
            worker.stop()
        return workers

    def _spawn(self) -> ApplicationProcess:
        with self._lock:
            if self.is_closed:
                raise ApplicationFailed("the application was stopped")
            try:
                code = self.name, self._address, self._entry.params
                load = *code, os.getcwd(), sys.path, list(self._graphs), self.time_zone
                memory = self.limits.memory
                worker = ApplicationProcess(
                    self._forks, self.name, memory, load, self._on_worker_exit
                )
            except OSError as error:
                raise ApplicationFailed(f"cannot start a worker: {error}") from None
            self._workers.add(worker)
        return worker

    def _load(self, worker: ApplicationProcess) -> tuple[ApplicationProcess, Any]:
        try:
            return worker, worker.loaded(self.limits.start_s)
        except BaseException:
            worker.stop()
            raise

    def _read(self, reply: Any, kind: type[T]) -> T:
        try:
            return msgspec.convert(reply, kind)
        except msgspec.ValidationError as error:
            raise GraphError(
                f"{self._address}: its worker sent an invalid reply: {error}"
            ) from None

    def _restart(self) -> None:
        worker = None
        spare, self._spare = self._spare, None
        if spare is not None and not spare.reason:
            # Its import may have needed something that the active worker held, such as a port.
            with contextlib.suppress(EdgeError):
                worker = self._load(spare)[0]
        try:
            worker = worker or self._load(self._spawn())[0]
        except EdgeError as error:
            self._record_failure("", f"cannot be imported: {error}")
            return
        with self._lock:
            if self._state == "restarting":
                self._restarts += 1
            self._active = worker
            self._state = "running"

    def _on_worker_exit(self, worker: ApplicationProcess) -> None:
        with self._lock:
            self._workers.discard(worker)
        if worker is self._active and self.is_installed:
            with contextlib.suppress(ApplicationFailed):
                self.worker()

    def _note_end(self, worker: ApplicationProcess | None) -> None:
        if worker is not None:
            self._active = None
            self._record_failure(worker.suspect, f"its worker {worker.reason}")

    def _record_failure(self, operator: str, error: str) -> None:
        if self.is_closed:
            return
        now = time.monotonic()
        pause = self._policy.failed(now)
        self._operator = operator
        self._error = error[:500]
        subject = ": ".join(filter(None, (self.name, operator, self._error)))
        if pause is not None:
            self._state = "restarting"
            self._restart_at = now + pause
            log.warning("application %s; restarting it", subject)
            return
        self._stop_all()
        self._state = "quarantined"
        log.error(
            "application %s; it is quarantined after %d failures, and its frames fail until you "
            "deploy a new version or reload the node",
            subject,
            QUARANTINE_FAILURES,
        )
