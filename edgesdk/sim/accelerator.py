"""A simulated accelerator: the C scheduler forms batches, and a cost model gives their duration."""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Sequence

from edgesdk.balance import LocalScheduler
from edgesdk.core.sched import Batch, Reservation, Scheduler, SchedulerFull
from edgesdk.sim.events import EventQueue
from edgesdk.sim.hardware import CLASSES, INITIAL_MODELS, MODELS, VARIANTS, variant_number

_GRACE_NS = 100_000_000  # after which the scheduler forgets a reservation
_UTILISATION_WINDOW_NS = 5e9  # the time constant of the utilisation's moving average


class SimulatedAccelerator:
    """An accelerator with its scheduler.

    Jobs enter by :meth:`submit`, or by :meth:`reserve` and :meth:`claim`. *ended* is called once
    for each, with the job and whether it ran.
    """

    def __init__(
        self,
        engine: EventQueue,
        costs: list[tuple[int, ...]],
        residents: tuple[int, ...],
        ended: Callable[[int, bool], None],
    ) -> None:
        self._engine = engine
        self._costs = costs
        self._ended = ended
        self._sched = Scheduler(
            max_streams=1, max_models=len(costs), max_apps=1, max_jobs=1024, max_reservations=256
        )

        self._slots: dict[int, int] = {}  # the scheduler's index of each model
        self.residents: list[int] = []
        """Indices in MODELS."""
        for model in residents:
            self.load(model)

        self._batch: Batch | None = None
        self._runs_until = 0
        self._wakes_at = 0
        self._waiting_ns = 0  # work queued or reserved
        self._job_work_ns: dict[int, int] = {}  # by queued job
        self._reserved_work_ns: dict[int, int] = {}  # by open reservation
        self._reservation_expiries: deque[tuple[int, int]] = deque()  # time and reservation

        self._busy_share = 0.0
        self._busy_at = 0
        self.executed = 0
        self.busy_ns = 0
        self.dead = False

    def load(self, model: int) -> None:
        """Starts serving *model*, and its cheaper variants if the workload has any."""
        for variant in range(model, len(self._costs), len(MODELS)):
            if variant not in self._slots:
                self._slots[variant] = self._sched.add_model(self._costs[variant])
        self.residents.append(model)

    def evict(self, model: int) -> None:
        """Stops accepting work for *model*. Queued work is still served."""
        self.residents.remove(model)

    def is_loaded(self, model: int) -> bool:
        """Returns whether *model*, or the one that it is a variant of, is loaded."""
        return model % len(MODELS) in self.residents

    @property
    def waiting(self) -> int:
        """The number of queued jobs."""
        return len(self._job_work_ns)

    def service_ns(self, model: int, items: int) -> int:
        return self._costs[model][items - 1]

    def submit(self, job: int, model: int, items: int, deadline_ns: int) -> None:
        """Submits a job without a reservation. It finishes in time or is dropped, either
        immediately or when reservations displace it.
        """
        reservation = self.reserve(model, items, self._engine.now, deadline_ns)
        if reservation is None or not self.claim(reservation, job):
            self._ended(job, False)

    def quote(self, model: int, items: int, release_ns: int, deadline_ns: int) -> int | None:
        if not self.is_loaded(model):
            return None
        timing = {"release_ns": release_ns, "deadline_ns": deadline_ns, "now_ns": self._engine.now}
        try:
            return self._sched.quote(self._slots[model], items, **timing)
        except SchedulerFull:
            return None

    def reserve(
        self, model: int, items: int, release_ns: int, deadline_ns: int
    ) -> Reservation | None:
        if self.dead or not self.is_loaded(model):
            return None
        timing = {"release_ns": release_ns, "deadline_ns": deadline_ns, "now_ns": self._engine.now}
        try:
            reservation = self._sched.reserve(self._slots[model], items, **timing)
        except SchedulerFull:
            return None
        if reservation is not None:
            work_ns = self._costs[model][items - 1]
            self._reserved_work_ns[reservation.id] = work_ns
            self._waiting_ns += work_ns
            self._reservation_expiries.append((release_ns + _GRACE_NS, reservation.id))
        return reservation

    def cancel(self, reservation: Reservation) -> None:
        self._waiting_ns -= self._reserved_work_ns.pop(reservation.id, 0)
        if self._sched.cancel(reservation):
            self._advance()

    def claim(self, reservation: Reservation, job: int) -> bool:
        """Claims a reservation. Returns False if it has expired."""
        work_ns = self._reserved_work_ns.pop(reservation.id, 0)
        self._waiting_ns -= work_ns
        try:
            self._add_work(job, work_ns)
            self._sched.claim(reservation, job, now_ns=self._engine.now)
        except KeyError:
            self._drop_work(job)
            return False
        self._advance()
        return True

    def interrupt(self, takes_ns: int) -> None:
        """Prolongs the running batch, whose core does other work for *takes_ns*."""
        if self._batch:
            self._runs_until += takes_ns

    def backlog_ns(self) -> int:
        """Returns the work that is running, queued or reserved."""
        now = self._engine.now
        while self._reservation_expiries and self._reservation_expiries[0][0] < now:
            _, reservation_id = self._reservation_expiries.popleft()
            self._waiting_ns -= self._reserved_work_ns.pop(reservation_id, 0)
        return self._waiting_ns + max(self._runs_until - now, 0)

    def utilisation(self) -> float:
        """Returns the busy share of the last seconds."""
        self._update_utilisation(1.0 if self._batch else 0.0)
        return self._busy_share

    def _update_utilisation(self, busy: float) -> None:
        """Updates the moving average; *busy* is 1 if a batch has run since the last call."""
        decay = math.exp((self._busy_at - self._engine.now) / _UTILISATION_WINDOW_NS)
        self._busy_share = busy + (self._busy_share - busy) * decay
        self._busy_at = self._engine.now

    def _add_work(self, job: int, work_ns: int) -> None:
        self._job_work_ns[job] = work_ns
        self._waiting_ns += work_ns

    def _drop_work(self, job: int) -> None:
        self._waiting_ns -= self._job_work_ns.pop(job, 0)

    def _advance(self) -> None:
        """Starts the batches that are due and reports dropped jobs."""
        now = self._engine.now
        if not self._batch and not self.dead:
            decision = self._sched.next(0, now)  # a batch, a time to ask again, or nothing
            if isinstance(decision, Batch):
                self._start(decision)
            elif decision and (decision < self._wakes_at or self._wakes_at <= now):
                self._wakes_at = decision
                self._engine.call_at(decision, self._wake, decision)
        for job, _ in self._sched.drops():
            self._drop_work(job)
            self._ended(job, False)

    def _wake(self, instant: int) -> None:
        if instant == self._wakes_at and not self.dead:
            self._wakes_at = 0
            self._advance()

    def _start(self, batch: Batch) -> None:
        now = self._engine.now
        self._update_utilisation(0.0)
        for job in batch.jobs:
            self._drop_work(job)
        model = self._model(batch.model)
        duration_ns = self._costs[model][batch.items - 1]
        self._batch = batch
        self._runs_until = now + duration_ns
        self._engine.call_at(now + duration_ns, self._complete, batch, duration_ns)

    def _model(self, slot: int) -> int:
        return next(model for model, model_slot in self._slots.items() if model_slot == slot)

    def _complete(self, batch: Batch, duration_ns: int) -> None:
        if self.dead:
            return
        if (late_ns := self._runs_until - self._engine.now) > 0:
            self._engine.call_at(self._runs_until, self._complete, batch, duration_ns + late_ns)
            return
        self._update_utilisation(1.0)
        self._batch = None
        self.executed += len(batch.jobs)
        self.busy_ns += duration_ns
        self._sched.done(batch.id, self._engine.now, took_ns=duration_ns)
        for job in batch.jobs:
            self._ended(job, True)
        self._advance()


INDEX = {
    variant_number(index, variant): index + variant * len(MODELS)
    for variant in range(VARIANTS)
    for index in range(len(MODELS))
}
"""Maps a wire number to its index in the cost tables: MODELS first, then each variant of all."""
_CATALOGUE = tuple(model.number for model in MODELS)


class AcceleratorView(LocalScheduler):
    """Shows the node's own scheduler and models, as the balancer sees them."""

    def __init__(self, accelerator: SimulatedAccelerator, kind: int, everywhere: bool) -> None:
        self.accelerator = accelerator
        self.loading: dict[int, int] = {}
        """When each model that is being loaded will be ready, in ns."""
        self.received: Counter[int] = Counter()
        """The bytes of the groups that wait or run here, by their sender's number."""
        self._slots = INITIAL_MODELS if everywhere else CLASSES[kind].slots

    def quote(
        self, model: int, items: int, *, release_ns: int, deadline_ns: int, now_ns: int
    ) -> int | None:
        return self.accelerator.quote(INDEX[model], items, release_ns, deadline_ns)

    def reserve(
        self, model: int, items: int, *, release_ns: int, deadline_ns: int, now_ns: int
    ) -> Reservation | None:
        return self.accelerator.reserve(INDEX[model], items, release_ns, deadline_ns)

    def cancel(self, reservation: Reservation) -> None:
        self.accelerator.cancel(reservation)

    def cost_ns(self, model: int, items: int) -> int:
        index = INDEX[model]
        if not self.accelerator.is_loaded(index):
            return 0
        return self.accelerator.service_ns(index, items)

    def residents(self) -> Sequence[int]:
        return [MODELS[index].number for index in self.accelerator.residents]

    def variant(self, model: int) -> int:
        return model ^ 1 if self.accelerator.is_loaded(INDEX[model]) else 0

    def backlog_ns(self, now_ns: int) -> int:
        return self.accelerator.backlog_ns()

    def utilisation(self) -> float:
        return self.accelerator.utilisation()

    def ready_ns(self, model: int) -> int | None:
        return self.loading.get(INDEX[model] % len(MODELS))

    def loadable(self) -> Sequence[int]:
        return _CATALOGUE

    def expected_ns(self, model: int, items: int) -> int:
        return self.accelerator.service_ns(INDEX[model], items)

    def slots(self) -> int:
        return self._slots

    def held_bytes(self, sender: int) -> tuple[int, int]:
        return self.received[sender], self.received.total()
