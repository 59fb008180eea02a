"""Constructs the instances of stateful custom operators, and calls their ``close()``."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial

from edgesdk.errors import EdgeError
from edgesdk.graph.custom import CustomStep
from edgesdk.runtime.execution.operator_threads import UserOperatorRunner
from edgesdk.runtime.isolation.proxies import WorkerStep, successor_of
from edgesdk.runtime.pipeline.stages import Stage, StageGraph

log = logging.getLogger(__name__)

CLOSE_S = 10.0
"""How long the node waits for an operator's last ``step`` and its ``close()``."""
_POLL_S = 0.005


@dataclass(eq=False)
class _Closing:
    """A requested ``close()``. The thread that acquires *claim* makes the call."""

    stage: Stage
    step: CustomStep | WorkerStep
    requested_s: float = field(default_factory=time.monotonic)
    claim: threading.Lock = field(default_factory=threading.Lock)


class OperatorLifetimes:
    """Owns the instances of stateful custom operators, and closes each once. Thread-safe.

    ``close()`` runs on the operator's thread of *runner*, after its last ``step``, because
    resources such as SQLite connections belong to a thread. ``errors`` describes the calls that
    failed or did not return; they are also logged.
    """

    def __init__(self, runner: UserOperatorRunner) -> None:
        self.errors: list[str] = []
        self._runner = runner
        self._lock = threading.RLock()
        self._open: set[Stage] = set()
        self._closing: list[_Closing] = []

    def start(self, graph: StageGraph, before: StageGraph | None = None) -> None:
        """Constructs the operators of *graph*, except those that it will inherit from *before*:
        a second constructor call could truncate their files. Raises GraphError."""
        inherited = dict(graph.shared(before)) if before else {}
        for stage in graph.stages.values():
            if stage.own and stage.stateful:
                if stage in inherited:
                    stage.step = successor_of(inherited[stage].step, stage.planned)
                else:
                    stage.start()
                with self._lock:
                    self._open.add(stage)

    def close(self, graph: StageGraph, successor: StageGraph | None = None) -> None:
        """Starts closing the operators of *graph* that *successor* has not inherited. Does not
        block."""
        self._request(graph.stages.values(), [successor] if successor else [])

    def keep(self, graphs: Iterable[StageGraph]) -> None:
        """Closes all operators except those of *graphs*, and waits up to :data:`CLOSE_S`."""
        with self._lock:
            for closing in self._closing:  # a shutdown has dropped the queued calls
                self._queue(closing)
            self._request(list(self._open), graphs)
        while not self.poll():
            time.sleep(_POLL_S)

    def poll(self) -> bool:
        """Enforces the time limit, and returns whether no call is pending. Does not block."""
        with self._lock:
            for closing in list(self._closing):
                waited_s = time.monotonic() - closing.requested_s
                if waited_s > CLOSE_S:
                    self._end(closing, f"its step() or close() did not return within {CLOSE_S:g} s")
                elif waited_s > CLOSE_S / 2 and not closing.claim.locked():
                    # Another operator is blocking their common thread.
                    threading.Thread(target=self._call, args=(closing,), daemon=True).start()
            return not self._closing

    def _request(self, stages: Iterable[Stage], graphs: Iterable[StageGraph]) -> None:
        running = {stage for graph in graphs for stage in graph.stages.values()}
        running_step_ids = {id(stage.step) for stage in running}
        with self._lock:
            for stage in stages:
                if stage not in self._open or stage in running:
                    continue
                self._open.remove(stage)
                step = stage.step
                if id(step) in running_step_ids or not isinstance(step, CustomStep | WorkerStep):
                    continue
                if step.retire():
                    self._closing.append(_Closing(stage, step))
                    self._queue(self._closing[-1])

    def _queue(self, closing: _Closing) -> None:
        call = partial(self._call, closing)
        self._runner.call(closing.stage.thread, call, lambda outcome: None, lossless=True)

    def _call(self, closing: _Closing) -> None:
        if closing.claim.acquire(blocking=False):
            try:
                closing.step.close()
            except EdgeError as error:
                self._end(closing, str(error))
            else:
                self._end(closing)

    def _end(self, closing: _Closing, reason: str = "") -> None:
        with self._lock:
            if closing not in self._closing:
                return  # it returned after its time limit
            if reason:
                self.errors.append(closing.stage.not_closed(reason))
                log.error("%s", self.errors[-1])
            self._closing.remove(closing)
