"""Stands in, within the agent, for the operators and sinks that run in an application's worker."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Any

import msgspec

from edgesdk.errors import EdgeError, SinkError, UsageError
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.plan import OperatorProxy, Step
from edgesdk.runtime.isolation.graphs import CodeAddress, DescribedOperator, DescribedWriter
from edgesdk.runtime.isolation.process import ApplicationFailed, ApplicationProcess
from edgesdk.runtime.isolation.server import UNENCODED
from edgesdk.runtime.isolation.supervisor import WorkerSupervisor
from edgesdk.runtime.isolation.values import VALUE_CLASSES, unpack_data
from edgesdk.sinks import DeliveryReport, OutboxEntry, RecordWriter, WriterUnavailable
from edgesdk.sinks.base import Record

log = logging.getLogger(__name__)

_HAND_OVER_S = 4.0
_ABORT_S = 0.2
_Report = tuple[list[int], dict[int, str], tuple[str, float] | None]
_fields = attrgetter(*(field.name for field in dataclasses.fields(FrameInfo)))
_numbers = itertools.count(-1, -1)


class WorkerOperator(OperatorProxy):
    """Describes a custom operator whose code is at *address* in the worker of *supervisor*."""

    def __init__(
        self, supervisor: WorkerSupervisor, described: DescribedOperator, address: CodeAddress
    ) -> None:
        self.supervisor = supervisor
        self.address = address
        self.name = self.__name__ = described.name
        self.version = described.version
        self.identity = described.identity
        self.file_digest = described.file_digest
        self.stateful = described.stateful
        self.place = described.place
        self._described = described
        readers = supervisor.graph(address.build).frame_readers
        self.is_only_reader = readers == 1 and not any(described.views)
        """Whether no other code of the application reads its frames, and it reads them as BGR."""

    @property
    def announced(self) -> type[Any] | None:
        return VALUE_CLASSES.get(self._described.announced)

    def takes_view(self, index: int) -> bool:
        return any(self._described.views[index : index + 1])

    def new_step(self, params: Mapping[str, Any]) -> WorkerStep:
        return WorkerStep(self, params)


class WorkerStep:
    """Runs a custom operator on one stream, in whichever worker is active. After a restart, its
    state starts afresh. Methods raise ApplicationFailed and GraphError.
    """

    def __init__(self, operator: WorkerOperator, params: Mapping[str, Any]) -> None:
        self.supervisor = operator.supervisor
        self._operator = operator
        self._params = dict(params)
        self._where = f"{operator.name} ({operator.place})"
        self._number = next(_numbers)
        self._lock = threading.Lock()
        self._worker: ApplicationProcess | None = None
        self._is_first = True
        self._predecessor: WorkerStep | None = None
        if not self.supervisor.is_installed:
            # An exception in a constructor rejects the application. A crash fails only its frames.
            with contextlib.suppress(ApplicationFailed):
                self._running_worker()

    def step(self, *arguments: Any) -> Any:
        *values, info = arguments
        before = self._worker
        try:
            # A worker may end between calls, as at its memory limit. The results must show that.
            is_affected = before and (self._operator.stateful or before.suspect == self._where)
            if before is not None and before.reason and is_affected:
                raise before.failure()
            return self._step(values, info)
        except ApplicationFailed:
            if self._worker is not None and self._worker.reason:
                self._worker = None
            raise

    def _step(self, values: Sequence[Any], info: FrameInfo) -> Any:
        worker, limits, start_s = self._running_worker(), self.supervisor.limits, time.monotonic()
        seconds, setting = limits.call_s, "timeout"
        firsts, source = self.supervisor.first_calls, self._operator.source
        is_first, self._is_first = self._is_first, False
        if is_first:
            # After a restart its duration is known, so a hang need not take start_timeout to find.
            first_frame = firsts.get(source) if self.supervisor.health().restarts else None
            allowed = (
                limits.start_s if first_frame is None else min(limits.start_s, 3 * first_frame)
            )
            if allowed > seconds:
                seconds, setting = allowed, "start_timeout"
        call = partial(worker.call, self._where, "step", self._number, _fields(info), *values)
        result = call(seconds=seconds, setting=setting, convert=self._operator.is_only_reader)
        if is_first:
            firsts[source] = max(firsts.get(source, 0.0), time.monotonic() - start_s)
        return worker.value_of(result)

    def export_state(self) -> Any:
        try:
            return unpack_data(self._call(self._running_worker(), "export_state"))
        except ValueError as error:
            raise UsageError(f"its state is {error}") from None

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        self._call(self._running_worker(), "import_state", state)

    def succeed(self, before: WorkerStep) -> None:
        """Continues with the state of *before*, in the worker of an earlier version of the file.
        Does not block: the state moves at the first call, or at :meth:`finish_succession`."""
        self._predecessor = before if self._operator.stateful else None

    def finish_succession(self) -> None:
        """Fetches the predecessor's state, because its worker is about to end."""
        if self._predecessor is not None:
            with contextlib.suppress(EdgeError):  # its frames report that
                self._running_worker()

    def _call(self, worker: ApplicationProcess, method: str, *arguments: Any) -> Any:
        seconds = self.supervisor.limits.start_s
        return worker.call(
            self._where, method, self._number, *arguments, seconds=seconds, setting="start_timeout"
        )

    def _running_worker(self) -> ApplicationProcess:
        with self._lock:
            worker = self.supervisor.worker()
            if worker is not self._worker:
                operator = self._operator
                code = operator.source, operator.file_digest
                self._call(worker, "start", operator.address, *code, self._params)
                worker.release_with(self, self._number)
                self._worker, self._is_first = worker, True
            before, self._predecessor = self._predecessor, None
            if before is not None and before._worker is not None:
                try:
                    state = before._worker.call(
                        self._where, "hand_over", before._number, seconds=_HAND_OVER_S
                    )
                    self._call(worker, "take_over", state)
                except EdgeError as error:
                    log.warning("%s starts without its earlier state: %s", self._where, error)
            return worker


def continued(new: Step | None, old: Step | None) -> Step | None:
    """Returns the step that continues *old* after a reload, which has created *new* for the same
    operator. Does not block."""
    if not isinstance(new, WorkerStep) or not isinstance(old, WorkerStep):
        return old
    if new.supervisor is old.supervisor:
        return old
    new.succeed(old)
    return new


class WorkerCallback:
    """Calls the function of ``to_callback`` in the worker. It may take any time, as in the agent:
    only its own sink waits for it."""

    def __init__(self, supervisor: WorkerSupervisor, described: DescribedWriter) -> None:
        self.__qualname__ = described.target
        self._supervisor, self._address = supervisor, described.address

    def __call__(self, record: dict[str, Any]) -> None:
        subject = f"callback {self.__qualname__}"
        self._supervisor.worker().call(subject, "call_back", self._address, record, seconds=None)


class WorkerWriter(RecordWriter):
    """Delivers through the writer of ``to_sink`` in a worker.

    A sink outlives the version of the application that opened it, so *find* returns the current
    supervisor and the writer's address there. The writer's ``route`` and ``encode`` run just before
    ``deliver``, because the dispatcher must not wait for a worker.
    """

    def __init__(
        self, described: DescribedWriter, find: Callable[[], tuple[WorkerSupervisor, CodeAddress]]
    ) -> None:
        self.kind, self.target = described.kind, described.target
        self.writes_file, self.secrets = described.writes_file, described.secrets
        self.batch_records, self.batch_bytes = described.batch_records, described.batch_bytes
        self.longest_pause_s = described.longest_pause_s
        self._route = UNENCODED if described.encodes else ""
        self._find = find
        self._subject = f"sink {self.kind}"

    def open(self) -> None:
        supervisor, address = self._find()
        seconds = supervisor.limits.start_s
        try:
            supervisor.worker().call(
                self._subject, "open_writer", address, seconds=seconds, setting="start_timeout"
            )
        except ApplicationFailed:
            pass  # the first delivery opens it again
        except EdgeError as error:
            raise SinkError(f"{self._subject} cannot be opened: {error}") from None

    def route(self, record: Record) -> str:
        return self._route

    def deliver(self, entries: Sequence[OutboxEntry]) -> DeliveryReport:
        try:
            supervisor, address = self._find()
            worker = supervisor.worker()
            reply = worker.call(self._subject, "deliver", address, list(entries), seconds=None)
        except EdgeError as error:
            raise WriterUnavailable(str(error)) from None
        done, refused, unavailable = msgspec.convert(reply, _Report)
        return DeliveryReport(done, refused, unavailable and WriterUnavailable(*unavailable))

    def abort(self) -> None:
        # On a thread, because a worker that hangs must not delay the caller.
        thread = threading.Thread(target=self._notify, args=("abort_writer",), daemon=True)
        thread.start()
        thread.join(_ABORT_S)

    def close(self) -> None:
        self._notify("close_writer")

    def _notify(self, method: str) -> None:
        with contextlib.suppress(EdgeError):
            supervisor, address = self._find()
            if (worker := supervisor.active) is not None:
                worker.call(self._subject, method, address, seconds=None)
