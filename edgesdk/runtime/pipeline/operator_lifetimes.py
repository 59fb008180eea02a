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
    """A requested ``close()`` of *step*, the operator instance of *stage*.

    Several threads may attempt the call. The one that acquires *claim* makes it.
    """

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
        self._open_stages: set[Stage] = set()
        self._closings: list[_Closing] = []

    def start(self, graph: StageGraph, before: StageGraph | None = None) -> None:
        """Constructs the operators of *graph*, except those that it will inherit from *before*.

        A second constructor call could truncate the files of those. Raises GraphError.
        """
        predecessors = dict(graph.common_stages(before)) if before else {}
        for stage in graph.stages.values():
            if not (stage.own and stage.stateful):
                continue
            if stage in predecessors:
                stage.step = successor_of(predecessors[stage].step, stage.planned)
            else:
                stage.start()
            with self._lock:
                self._open_stages.add(stage)

    def close(self, graph: StageGraph, successor: StageGraph | None = None) -> None:
        """Starts closing the operators of *graph* that *successor* has not inherited.

        Does not block.
        """
        self._start_closing(graph.stages.values(), [successor] if successor else [])

    def keep(self, graphs: Iterable[StageGraph]) -> None:
        """Closes all operators except those of *graphs*, and waits up to :data:`CLOSE_S`."""
        with self._lock:
            for closing in self._closings:  # a shutdown has dropped the queued calls
                self._queue_call(closing)
            self._start_closing(list(self._open_stages), graphs)
        while not self.poll():
            time.sleep(_POLL_S)

    def poll(self) -> bool:
        """Enforces the time limit, and returns whether no call is pending. Does not block."""
        with self._lock:
            for closing in list(self._closings):
                waited_s = time.monotonic() - closing.requested_s
                if waited_s > CLOSE_S:
                    reason = f"its step() or close() did not return within {CLOSE_S:g} s"
                    self._finish(closing, reason)
                elif waited_s > CLOSE_S / 2 and not closing.claim.locked():
                    # Another operator is blocking their common thread.
                    threading.Thread(target=self._close_once, args=(closing,), daemon=True).start()
            return not self._closings

    def _start_closing(self, stages: Iterable[Stage], running_graphs: Iterable[StageGraph]) -> None:
        """Starts closing those of *stages* whose instances *running_graphs* do not use."""
        running_stages: set[Stage] = set()
        for graph in running_graphs:
            running_stages.update(graph.stages.values())
        running_step_ids = {id(stage.step) for stage in running_stages}

        with self._lock:
            for stage in stages:
                if stage not in self._open_stages or stage in running_stages:
                    continue
                self._open_stages.remove(stage)

                step = stage.step
                is_inherited = id(step) in running_step_ids
                if is_inherited or not isinstance(step, CustomStep | WorkerStep):
                    continue
                if step.retire():
                    closing = _Closing(stage, step)
                    self._closings.append(closing)
                    self._queue_call(closing)

    def _queue_call(self, closing: _Closing) -> None:
        call = partial(self._close_once, closing)
        self._runner.call(closing.stage.thread, call, lambda outcome: None, lossless=True)

    def _close_once(self, closing: _Closing) -> None:
        if closing.claim.acquire(blocking=False):
            try:
                closing.step.close()
            except EdgeError as error:
                self._finish(closing, str(error))
            else:
                self._finish(closing)

    def _finish(self, closing: _Closing, failure_reason: str = "") -> None:
        with self._lock:
            if closing not in self._closings:
                return  # it returned after its time limit
            if failure_reason:
                message = closing.stage.close_failure_message(failure_reason)
                self.errors.append(message)
                log.error("%s", message)
            self._closings.remove(closing)
