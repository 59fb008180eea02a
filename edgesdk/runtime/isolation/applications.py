"""Loads applications into workers, and owns the workers of a node."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any, NoReturn

from edgesdk.capture.fork_server import ForkServer
from edgesdk.config import ApplicationConfig
from edgesdk.config.time_zones import machine_time_zone
from edgesdk.errors import GraphError
from edgesdk.graph.application import Application, BuiltApplication
from edgesdk.graph.source_files import discard_cached, is_current
from edgesdk.graph.streams.base import CustomWriter
from edgesdk.runtime.isolation.graphs import (
    BuildRequest,
    CodeAddress,
    DescribedWriter,
    rebuild_graph,
)
from edgesdk.runtime.isolation.process import ApplicationFailed
from edgesdk.runtime.isolation.proxies import WorkerCallback, WorkerOperator, WorkerWriter
from edgesdk.runtime.isolation.supervisor import WorkerSupervisor

_START = (
    "from edgesdk.runtime.isolation.server import main;"
    "from edgesdk.capture.fork_server import serve_forks; serve_forks(); main()"
)
_EXIT_TIMEOUT_S = 0.5


def is_isolated(entry: ApplicationConfig) -> bool:
    """Returns whether *entry* needs a worker. A script does not: it has its own sandbox."""
    return entry.isolation == "process" and not entry.app.endswith(".py:script")


class IsolatedApplication(Application[Any]):
    """An application whose function and custom code run in the worker of *supervisor*."""

    def __init__(self, supervisor: WorkerSupervisor, workers: ApplicationWorkers) -> None:
        described = supervisor.described
        super().__init__(
            self._not_here,
            name=supervisor.name,
            place=described.place,
            deadline_ns=described.deadline_ns,
            weight=described.weight,
            cameras=described.cameras,
            rate=described.rate,
            keyframes=described.keyframes,
            exact=described.exact,
            accuracy=described.accuracy,
        )
        self.supervisor = supervisor
        self._workers = workers
        self._callbacks: dict[CodeAddress, WorkerCallback] = {}

    def build(self, camera: str = "camera") -> BuiltApplication:
        supervisor = self.supervisor
        request = BuildRequest(camera, self.rate, self.keyframes)
        try:
            return rebuild_graph(
                supervisor.graph(request),
                self,
                camera,
                lambda description, address: WorkerOperator(
                    supervisor, description, CodeAddress(request, address)
                ),
                self._sink_params,
            )
        except (ValueError, LookupError) as error:
            raise GraphError(f"{self.name}: its worker sent a malformed graph: {error}") from None

    def _sink_params(self, described: DescribedWriter) -> Mapping[str, Any]:
        if described.kind:
            writer = self._workers.writer(self.supervisor, described)
            return {"custom": CustomWriter(described.kind, described.target, writer)}
        callback = WorkerCallback(self.supervisor, described)
        return {"function": self._callbacks.setdefault(described.address, callback)}

    def _not_here(self, camera: object) -> NoReturn:
        raise GraphError(f"{self.name} is isolated, so its function runs only in its worker")


class ApplicationWorkers:
    """Owns the workers of isolated applications. It starts nothing until one is loaded.

    One thread at a time may change it; any may close it. Use it as a context manager, or call
    :meth:`close`.

    Attributes:
        time_zone: That of the workers that are loaded next, which this process may not have yet.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._forks = ForkServer(_START, "application workers", {})
        self.time_zone: str | None = None
        self._closed = False
        self._loading: WorkerSupervisor | None = None
        self._loaded: dict[tuple[object, WorkerSupervisor], IsolatedApplication] = {}
        self._writers: dict[tuple[str, str], dict[WorkerSupervisor, CodeAddress]] = {}

    def load(self, name: str, entry: ApplicationConfig) -> IsolatedApplication:
        """Returns the application of *entry* under *name*, with the settings in its code.

        Copy it before changing it. It keeps its worker while its sources, parameters and limits are
        unchanged.

        Raises GraphError if its import fails, crashes or exceeds a limit, and ConfigError.
        """
        limits = entry.memory, entry.timeout, entry.start_timeout, entry.deadline
        settings = name, entry.app, repr(entry.params), limits
        for (loaded_settings, supervisor), application in self._loaded.items():
            if loaded_settings == settings and is_current(supervisor.described.sources):
                return application

        # A new worker learns of some of these files only by importing them.
        for _, supervisor in self._loaded:
            for file in supervisor.described.sources:
                discard_cached(file)

        supervisor = self._loading = WorkerSupervisor(name, entry, self._forks)
        supervisor.time_zone = self.time_zone or machine_time_zone()
        if self._closed:
            supervisor.close()
        supervisor.load()
        application = IsolatedApplication(supervisor, self)
        with self._lock:
            self._loaded = {**self._loaded, (settings, supervisor): application}
        return application

    def keep(self, applications: Iterable[Application[Any]], *, lift: bool = False) -> None:
        """Marks *applications* as running, and stops the workers of all others.

        *lift* ends the quarantine of *applications*.
        """
        in_use = {
            application.supervisor
            for application in applications
            if isinstance(application, IsolatedApplication)
        }
        with self._lock:
            previously_loaded = self._loaded
            self._loaded = {
                key: application
                for key, application in previously_loaded.items()
                if application.supervisor in in_use
            }
            for addresses in self._writers.values():
                for supervisor in addresses.keys() - in_use:
                    del addresses[supervisor]

        stopping_workers = []
        for application in previously_loaded.values():
            if application.supervisor not in in_use:
                stopping_workers += application.supervisor.close()
        for supervisor in in_use:
            supervisor.install()
            if lift:
                supervisor.lift_quarantine()

        deadline = time.monotonic() + _EXIT_TIMEOUT_S
        for worker in stopping_workers:
            worker.wait(max(0.0, deadline - time.monotonic()))
        if not any(supervisor.has_workers for supervisor in in_use):
            self._forks.close()

    def writer(self, supervisor: WorkerSupervisor, described: DescribedWriter) -> WorkerWriter:
        """Returns a proxy for a writer, which any application with its destination can serve."""
        key = described.kind, described.target
        with self._lock:
            self._writers.setdefault(key, {}).setdefault(supervisor, described.address)
        return WorkerWriter(described, partial(self._writer_of, key))

    def close(self) -> None:
        """Stops all workers and their children. Idempotent."""
        self._closed = True
        if self._loading is not None:
            self._loading.close()  # an import that hangs must not delay the shutdown
        self.keep(())

    def __enter__(self) -> ApplicationWorkers:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _writer_of(self, key: tuple[str, str]) -> tuple[WorkerSupervisor, CodeAddress]:
        """Returns an application that declares the writer, if possible one not in quarantine."""
        with self._lock:
            candidates = list(self._writers[key].items())
        if not candidates:
            raise ApplicationFailed("its application is no longer isolated; restart the node")
        for supervisor, address in candidates:
            if supervisor.health().state != "quarantined":
                return supervisor, address
        return candidates[0]
