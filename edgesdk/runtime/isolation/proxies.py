"""Stands in, within the agent, for the operators and sinks that run in an application's worker."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from typing import Any

import msgspec

from edgesdk.errors import Cancelled, EdgeError, SinkError, UsageError
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.plan import OperatorProxy, PlannedOperator, Step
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
_FIRST_CALL_MARGIN = 3  # times the longest first call so far
_Report = tuple[list[int], dict[int, str], tuple[str, float] | None]
_frame_info_fields = attrgetter(*(field.name for field in dataclasses.fields(FrameInfo)))
_step_numbers = itertools.count(-1, -1)  # negative, unlike the handles of values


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

    @property
    def declares_close(self) -> bool:
        return self._described.declares_close

    def takes_view(self, index: int) -> bool:
        return any(self._described.views[index : index + 1])

    def new_step(self, params: Mapping[str, Any]) -> WorkerStep:
        return WorkerStep(self, params)


class WorkerStep:
    """Runs a custom operator on one stream, in whichever worker is active.

    After a restart, its state starts afresh. Methods raise ApplicationFailed and GraphError.

    *closes* is whether the operator has ``close()``, once it has been constructed. If it is known
    in advance, the constructor waits for the first call; see :func:`successor_of`.
    """

    def __init__(
        self, operator: WorkerOperator, params: Mapping[str, Any], *, closes: bool = False
    ) -> None:
        self.closes = closes
        self.supervisor = operator.supervisor
        self._operator = operator
        self._params = dict(params)
        self._where = f"{operator.name} ({operator.place})"
        self._number = next(_step_numbers)
        self._lock = threading.Lock()
        self._worker: ApplicationProcess | None = None
        self._is_first = True
        self._predecessor: WorkerStep | None = None
        self._has_successor = False
        self._is_retired = False
        self._final_state: bytes | str | None = None  # for the successor, or why there is none
        if not self.supervisor.is_installed and not closes:
            # An exception in a constructor rejects the application. A crash fails only its frames.
            with contextlib.suppress(ApplicationFailed):
                self._running_worker()

    def step(self, *arguments: Any) -> Any:
        *values, info = arguments
        worker = self._worker
        try:
            # A worker may end between calls, as at its memory limit. The results must show that.
            if worker is not None:
                is_affected = self._operator.stateful or worker.suspect == self._where
                if worker.reason and is_affected:
                    raise worker.failure()
            return self._step(values, info)
        except ApplicationFailed:
            if self._worker is not None and self._worker.reason:
                self._worker = None
            raise

    def _step(self, values: Sequence[Any], info: FrameInfo) -> Any:
        worker = self._running_worker()
        start_s = time.monotonic()
        seconds = self.supervisor.limits.call_s
        setting = "timeout"
        is_first, self._is_first = self._is_first, False
        if is_first:
            first_call_s = self._first_call_limit_s()
            if first_call_s > seconds:
                seconds = first_call_s
                setting = "start_timeout"

        result = worker.call(
            self._where,
            "step",
            self._number,
            _frame_info_fields(info),
            *values,
            seconds=seconds,
            setting=setting,
            convert=self._operator.is_only_reader,
        )
        if is_first:
            durations = self.supervisor.first_calls
            source = self._operator.source
            durations[source] = max(durations.get(source, 0.0), time.monotonic() - start_s)
        return worker.value_of(result)

    def _first_call_limit_s(self) -> float:
        # After a restart its duration is known, so a hang need not take start_timeout to find.
        limit_s = self.supervisor.limits.start_s
        if not self.supervisor.health().restarts:
            return limit_s
        known_s = self.supervisor.first_calls.get(self._operator.source)
        return limit_s if known_s is None else min(limit_s, _FIRST_CALL_MARGIN * known_s)

    def export_state(self) -> Any:
        try:
            return unpack_data(self._call(self._running_worker(), "export_state"))
        except ValueError as error:
            raise UsageError(f"its state is {error}") from None

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        self._call(self._running_worker(), "import_state", state)

    def succeed(self, before: WorkerStep) -> None:
        """Continues with the state of *before*, in the worker of an earlier version of the file.

        Does not block: the state moves at the first call, or at :meth:`finish_succession`.
        """
        if self._operator.stateful:
            self._predecessor = before._predecessor or before
            before._has_successor = True

    def finish_succession(self) -> None:
        """Fetches the predecessor's state, because its worker is about to end."""
        if self._predecessor is not None and not self.closes:  # or close() has saved it
            with contextlib.suppress(EdgeError):  # its frames report that
                self._running_worker()

    def retire(self) -> bool:
        """Prevents further instances, and returns whether :meth:`close` must be called.

        Does not block.
        """
        self._is_retired = True
        return self.closes or self._lock.locked()  # a constructor may be running

    def close(self) -> None:
        """Calls the operator's ``close()``, if any, after saving its state for a successor."""
        with self._lock:
            worker = self._worker
        if worker is not None and self.closes:
            if self._has_successor:
                self._hand_over()
            seconds = self.supervisor.limits.call_s
            worker.call(self._where, "close", self._number, seconds=seconds, setting="timeout")

    def _hand_over(self) -> bytes | str | None:
        """Returns its pickled state, or why that failed; None if it has no instance."""
        with self._lock:
            if self._final_state is None and self._worker is not None:
                try:
                    self._final_state = self._worker.call(
                        self._where, "hand_over", self._number, seconds=_HAND_OVER_S
                    )
                except EdgeError as error:
                    self._final_state = str(error)
            return self._final_state

    def _call(self, worker: ApplicationProcess, method: str, *arguments: Any) -> Any:
        seconds = self.supervisor.limits.start_s
        return worker.call(
            self._where, method, self._number, *arguments, seconds=seconds, setting="start_timeout"
        )

    def _running_worker(self) -> ApplicationProcess:
        with self._lock:
            worker = self.supervisor.worker()
            if worker is not self._worker:
                if self._is_retired:
                    raise Cancelled(f"the stream of {self._where} has ended")
                operator = self._operator
                code = operator.address, operator.source, operator.file_digest
                self.closes = bool(self._call(worker, "start", *code, self._params))
                worker.release_with(self, self._number)
                self._worker = worker
                self._is_first = True

            predecessor = self._predecessor
            state = None if predecessor is None else predecessor._hand_over()
            self._predecessor = None  # only now, or a reload could stop that worker meanwhile
            if isinstance(state, bytes):
                try:
                    self._call(worker, "take_over", state)
                except EdgeError as error:
                    state = str(error)
            if isinstance(state, str):
                log.warning("%s starts without its earlier state: %s", self._where, state)
            return worker


def successor_of(old: Step | None, planned: PlannedOperator) -> WorkerStep | None:
    """Returns a new step for *planned* if a reload has moved it to another worker, or else None.

    *old* is the current step of the same operator.

    An operator with ``close()`` is constructed only at its first frame, when *old* is closed,
    because both instances would open the same files.
    """
    operator = planned.custom
    if not isinstance(old, WorkerStep) or not isinstance(operator, WorkerOperator):
        return None
    if operator.supervisor is old.supervisor:
        return None
    return WorkerStep(operator, planned.params, closes=old.closes)


def continued(new: Step | None, old: Step | None) -> Step | None:
    """Returns the step that continues *old* after a reload. Does not block.

    The reload has created *new* for the same operator.
    """
    if not isinstance(new, WorkerStep) or not isinstance(old, WorkerStep):
        return old
    if new.supervisor is old.supervisor:
        return old
    new.succeed(old)
    return new


class WorkerCallback:
    """Calls the function of ``to_callback`` in the worker.

    It may take any time, as in the agent: only its own sink waits for it.
    """

    def __init__(self, supervisor: WorkerSupervisor, described: DescribedWriter) -> None:
        self.__qualname__ = described.target
        self._supervisor = supervisor
        self._address = described.address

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
        self.kind = described.kind
        self.target = described.target
        self.writes_file = described.writes_file
        self.secrets = described.secrets
        self.batch_records = described.batch_records
        self.batch_bytes = described.batch_bytes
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
        outage = None if unavailable is None else WriterUnavailable(*unavailable)
        return DeliveryReport(done, refused, outage)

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
