"""Presents a node's executors to the balancer as a single scheduler."""

from __future__ import annotations

import threading
import time
import zlib
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from msgspec.structs import replace

from edgesdk.balance import LocalScheduler
from edgesdk.balance.interface import SpareCapacity
from edgesdk.cluster.offload.codec import execution_key, model_key
from edgesdk.core.sched import Reservation
from edgesdk.runtime.execution.request import ImageRegion, Outcome, Request
from edgesdk.runtime.models.loaded_model import KnownModel, LoadedModel

if TYPE_CHECKING:
    from edgesdk.runtime.execution.executor import Executor
    from edgesdk.runtime.execution.request import ModelRef, Runnable
    from edgesdk.runtime.execution.reservations import GroupReservation
    from edgesdk.runtime.executor_pool import ExecutorPool

_ACCELERATOR = 0  # the executor number that all accelerators share
_OFFER_MEMORY_NS = 10_000_000_000
# The remaining constants are for SpeedCheck.
_UNUSED_NS = 10_000_000_000
_DEADLINE_NS = 60_000_000_000
_SPREAD = 1.25  # an estimate of up to this multiple of the measured time is left alone
_STEPS = 32  # each lowers an estimate by an eighth


class _LocalModel(NamedTuple):
    """A loaded model or a custom operator. *number* identifies its executor."""

    executor: Executor
    model: Runnable
    variant: int
    number: int


class NodeScheduler(LocalScheduler):
    """Presents the node's executors to the balancer as a single scheduler. Thread-safe.

    executors: returns the executors of the node's accelerators.
    own: returns the executors of custom operators.
    slots: the number of models that can be loaded at once.

    :class:`ModelPlacer` maintains the catalogue of loadable models.
    """

    def __init__(
        self,
        executors: Callable[[], Iterable[Executor]],
        own: Callable[[], Iterable[Executor]] = tuple,
        *,
        slots: int = 8,
    ) -> None:
        self._accelerators = executors
        self._operator_executors = own
        self._slots = slots
        self.catalogue: dict[int, Sequence[int]] = {}
        """Loadable models, with the expected cost in ns of batches of 1, 2, ... items."""
        self.loading: dict[int, int] = {}
        """Models that are being loaded, with the time at which each will be ready."""
        self.received_bytes: Callable[[int], tuple[int, int]] = super().held_bytes
        """Implements :meth:`held_bytes`; set once there is a transport."""
        self._lock = threading.Lock()
        self._speed_check = SpeedCheck()
        self._numbers = count(1)
        self._reserved: dict[int, tuple[Executor, GroupReservation]] = {}
        self._models: dict[int, _LocalModel] = {}
        self._variants: dict[int, int] = {}
        self._presumed: dict[int, int] = {}  # for models that were never loaded here

    def refresh(self) -> bool:
        """Updates the models that the executors can run, and returns whether they changed."""
        models: dict[int, _LocalModel] = {}
        for executor, model, number in self._runnable_models():
            key = model_key(model.digest)
            if key in models:
                continue
            previous = self._models.get(key)
            if previous is not None and previous.model is model:
                variant = previous.variant
            else:
                variant = execution_key(model.execution())
            models[key] = _LocalModel(executor, model, variant, number)

        changed = self._models.keys() != models.keys() or any(
            entry.variant != self._variants.get(key) for key, entry in models.items()
        )
        if changed:
            self._presumed = {}
            self._speed_check.forget_all()
        self._models = models
        self._variants.update((key, entry.variant) for key, entry in models.items())
        return changed

    def _runnable_models(self) -> list[tuple[Executor, Runnable, int]]:
        """Returns the models and then the operators, each with its executor and executor number."""
        models: list[tuple[Executor, Runnable, int]] = []
        for executor in self._accelerators():
            models += [(executor, model, _ACCELERATOR) for model in executor.models()]

        operators: list[tuple[Executor, Runnable, int]] = []
        for executor in self._operator_executors():
            operators += [(executor, model, _number(executor)) for model in executor.models()]

        def cost_ns(entry: tuple[Executor, Runnable, int]) -> int:
            executor, operator, _ = entry
            return executor.cost_ns(operator, 1)

        # A digest lists a limited number of keys, so put the most expensive operators first.
        return models + sorted(operators, key=cost_ns, reverse=True)

    def variant_of(self, model: ModelRef) -> int:
        """Returns the execution key that *model* has, had or would have here, or 0 if unknown.

        The key of a model that was never loaded is known only if it has a single file and all other
        models share one runtime.
        """
        key = model_key(model.digest)
        variant = self._variants.get(key) or self._presumed.get(key)
        if variant is None:
            variant = self._presumed[key] = self._presumed_execution_key(model)
        return variant

    def _presumed_execution_key(self, model: ModelRef) -> int:
        if not isinstance(model, KnownModel):
            return 0
        executions = {
            replace(entry.model.execution(), model="", node="")
            for entry in list(self._models.values())
            if entry.number == _ACCELERATOR
        }
        file_count = sum(map(model.card.is_present, model.card.variants))
        if len(executions) != 1 or file_count != 1 or not model.fingerprint:
            return 0
        return execution_key(replace(executions.pop(), model=model.fingerprint))

    def names(self, models: Iterable[int]) -> list[str]:
        entries = self._models
        return sorted(entries[model].model.name for model in models if model in entries)

    def executor_of(self, model: ModelRef) -> Executor | None:
        entry = self._models.get(model_key(model.digest))
        return None if entry is None else entry.executor

    def loaded(self, key: int) -> Runnable | None:
        """Returns the model of *key* if it is loaded on an accelerator."""
        entry = self._models.get(key)
        return entry.model if entry is not None and entry.number == _ACCELERATOR else None

    def idle(self, model: ModelRef) -> bool:
        executor = self.executor_of(model)
        executors = self._accelerators() if executor is None else (executor,)
        return not any(executor.waiting() for executor in executors)

    def take(self, reservation: Reservation) -> tuple[Executor, GroupReservation] | None:
        """Removes and returns the executor and its reservation, or None if it no longer exists."""
        with self._lock:
            return self._reserved.pop(reservation.id, None)

    # The :class:`LocalScheduler` interface. *timing* holds release_ns, deadline_ns and now_ns.

    def quote(self, model: int, items: int, **timing: int) -> int | None:
        entry = self._models.get(model)
        return None if entry is None else entry.executor.quote(entry.model, items, **timing)

    def reserve(self, model: int, items: int, **timing: int) -> Reservation | None:
        entry = self._models.get(model)
        reserved = None if entry is None else entry.executor.reserve(entry.model, items, **timing)
        if entry is None or reserved is None:
            return None
        self._speed_check.used(entry.model, timing["now_ns"])
        with self._lock:
            number = next(self._numbers)
            self._reserved[number] = entry.executor, reserved
        return Reservation(number, reserved.ends_ns)

    def cancel(self, reservation: Reservation) -> None:
        claim = self.take(reservation)
        if claim is not None:
            executor, reserved = claim
            executor.cancel(reserved)

    def cost_ns(self, model: int, items: int) -> int:
        entry = self._models.get(model)
        return 0 if entry is None else entry.executor.cost_ns(entry.model, items)

    def mean_cost_ns(self, model: int, items: int) -> int:
        entry = self._models.get(model)
        return 0 if entry is None else entry.executor.mean_cost_ns(entry.model, items)

    def measure(self, model: int, now_ns: int) -> None:
        entry = self._models.get(model)
        if entry is not None:
            self._speed_check.check(entry.executor, entry.model, now_ns)

    def reconsider(self, model: int, items: int, left_ns: int) -> None:
        """Notifies the executor that a group was dropped; see :meth:`Executor.reconsider`."""
        entry = self._models.get(model)
        if entry is not None:
            entry.executor.reconsider(entry.model, items, left_ns)

    def residents(self) -> Sequence[int]:
        return [key for key, entry in self._models.items() if entry.number == _ACCELERATOR]

    def installed(self) -> Sequence[int]:
        return [key for key, entry in self._models.items() if entry.number != _ACCELERATOR]

    def executor_number(self, model: int) -> int:
        entry = self._models.get(model)
        return _ACCELERATOR if entry is None else entry.number

    def variant(self, model: int) -> int:
        entry = self._models.get(model)
        return 0 if entry is None else entry.variant

    def backlog_ns(self, now_ns: int) -> int:
        return max((executor.backlog_ns(now_ns) for executor in self._executors()), default=0)

    def utilisation(self) -> float:
        return max((executor.utilisation() for executor in self._executors()), default=0.0)

    def _executors(self) -> list[Executor]:
        return [*self._accelerators(), *self._operator_executors()]

    def ready_ns(self, model: int) -> int | None:
        return self.loading.get(model)

    def loadable(self) -> Sequence[int]:
        return sorted(self.catalogue)

    def expected_ns(self, model: int, items: int) -> int:
        costs = self.catalogue.get(model) or (0,)
        # Beyond the largest known batch, the cost grows in proportion.
        scaled_cost = costs[min(items, len(costs)) - 1] * max(items, len(costs)) // len(costs)
        return self.cost_ns(model, items) or scaled_cost

    def slots(self) -> int:
        return self._slots

    def held_bytes(self, sender: int) -> tuple[int, int]:
        return self.received_bytes(sender)


class NodeSpareCapacity(SpareCapacity):
    """Presents the spare time of *pool* to the balancer, which knows the models of *scheduler*.

    *is_optional* takes a card's digest.
    """

    def __init__(
        self, scheduler: NodeScheduler, pool: ExecutorPool, is_optional: Callable[[str], bool]
    ) -> None:
        self._scheduler = scheduler
        self._pool = pool
        self._is_optional = is_optional

    def admit(
        self, model: int, items: int, stream: Hashable, weight: float, left_ns: int, now_ns: int
    ) -> bool:
        loaded = self._scheduler.loaded(model)
        return self._pool.admit_optional(loaded, items, stream, weight, left_ns, now_ns)

    def expect_required(self, slack_ns: int, now_ns: int) -> None:
        self._pool.spare_time.expect_required(slack_ns, now_ns, _OFFER_MEMORY_NS)

    def load(self, now_ns: int) -> float:
        return self._pool.spare_time.load(now_ns)

    def is_optional(self, model: int) -> bool:
        loaded = self._scheduler.loaded(model)
        return loaded is not None and self._is_optional(loaded.digest)

    def may_measure(self, model: int, now_ns: int) -> bool:
        if not self.is_optional(model):
            return True
        return self._scheduler.cost_ns(model, 1) <= self._pool.spare_time.max_backlog_ns(now_ns)


def _number(executor: Executor) -> int:
    """Returns the nonzero executor number of a custom operator's *executor*."""
    return zlib.crc32(executor.device.encode()) or 1


@dataclass(slots=True)
class _Record:
    used_ns: int
    elapsed_ns: int = 0  # the measured time, until it has been applied


class SpeedCheck:
    """Runs a blank image through a model that was unused for 10 s, and corrects its estimate.

    Cost estimates are learnt from real work. A device that was slow for a minute, during a backup
    for example, would otherwise get no more work and would never be measured again.

    The caller serializes all calls. None of them blocks.
    """

    def __init__(self) -> None:
        self._records: dict[str, _Record] = {}

    def used(self, model: Runnable, now_ns: int) -> None:
        self._records[model.digest] = _Record(now_ns)

    def forget_all(self) -> None:
        self._records = {}

    def check(self, executor: Executor, model: Runnable, now_ns: int) -> None:
        """Starts a measurement if one is due, or applies the last one."""
        if not isinstance(model, LoadedModel) or not executor.is_idle:
            return
        if model.card.task != "detect" or model.card.backbone is not None:
            return
        record = self._records.setdefault(model.digest, _Record(now_ns))
        if record.elapsed_ns:
            for _ in range(_STEPS):
                executor.reconsider(model, 1, int(record.elapsed_ns * _SPREAD))
            record.elapsed_ns = 0
        elif now_ns - record.used_ns >= _UNUSED_NS:
            record.used_ns = now_ns
            width, height = model.card.input_size
            blank = ImageRegion(np.zeros((height, width, 3), np.uint8), "BGR")
            done = partial(_on_measured, record, time.monotonic_ns())
            deadline = now_ns + _DEADLINE_NS
            # With an origin, the outcome is not counted as the result of a camera.
            executor.submit(Request(-1, model, [blank], deadline, done, origin="speed check"))


def _on_measured(record: _Record, start_ns: int, outcome: Outcome) -> None:
    if outcome.values is not None:
        record.elapsed_ns = time.monotonic_ns() - start_ns
