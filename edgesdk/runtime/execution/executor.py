"""Runs the scheduler's batches on a node's devices. All inference happens here.

The scheduler sees *jobs*: requests, or parts of them, that fit in one batch. A job waits in its
*stream* (the queue of one operator on one camera), or claims a *reservation* (device time that was
promised in advance to a frame group).

Each batch goes to the device that will finish it first, based on measured costs. A device has one
*lane*, a thread, per concurrent inference. While requests are waiting, the *host stage*
preprocesses the next ones and decodes the previous batch, so that the lane does little besides
inference. Where a worker process does that work, the lane has a second thread instead; see
:mod:`~edgesdk.runtime.execution.lookahead`. A *slot* is one thread's place on a lane.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any

from edgesdk.core.sched import Batch, Scheduler, SchedulerFull
from edgesdk.errors import UsageError
from edgesdk.runtime.execution.batch import InferredBatch
from edgesdk.runtime.execution.device_recovery import (
    ActiveBatch,
    BusyShare,
    DeviceRecovery,
    DeviceState,
)
from edgesdk.runtime.execution.host_stage import HostStage
from edgesdk.runtime.execution.job_table import JobTable
from edgesdk.runtime.execution.limits import MAX_APPLICATIONS, MAX_INFERENCES
from edgesdk.runtime.execution.lookahead import Lookahead, can_be_followed
from edgesdk.runtime.execution.request import (
    Outcome,
    Request,
    Runnable,
    batch_sizes,
    runnable_of,
    split_requests,
)
from edgesdk.runtime.execution.reservations import GroupReservation, Reservations
from edgesdk.runtime.execution.scheduled_models import ScheduledModels
from edgesdk.runtime.execution.stream_table import StreamTable
from edgesdk.support.time_units import MICROSECOND, MILLISECOND, SECOND

log = logging.getLogger(__name__)

MAX_LANES = 8
"""A lane's first slot has the lane's number, and its second one this much more."""
_MAX_MODELS = 64
_MIN_OVERLAP_COST_NS = 500 * MICROSECOND
"""For shorter inferences, passing work to the host stage costs more time than it hides."""
_REMOVAL_RETRY_S = 0.02

_WATCHDOG_INTERVAL_NS = 100 * MILLISECOND
_WATCHDOG_LANE = -1
"""Stands for the watchdog's thread among the slots that have a thread."""
_NEVER_NS = 1 << 62


class Executor:
    """Runs batches on a set of devices, in the order that their scheduler decides. Thread-safe.

    Args:
        device: The executor's name.
        report: Receives the outcomes of requests. It is called from the executor's threads without
            locks held, and must not block.
        lanes: The number of threads, and so of batches in flight, per device. Reservations hold
            only with one lane.
        devices: The maximum number of devices.
        overlap: Enables the :class:`~edgesdk.runtime.execution.host_stage.HostStage`.

    Attributes:
        device_ns: The time of all inferences so far, without the host's steps around them.
        on_backlog: Receives the model and expected duration of each batch that leaves jobs of that
            model waiting. It is called with the lock held.
    """

    def __init__(
        self,
        device: str,
        report: Callable[[Sequence[Outcome]], None],
        *,
        lanes: int = 1,
        devices: int = 1,
        overlap: bool = False,
    ) -> None:
        self.device = device
        self.device_ns = 0
        self.on_backlog: Callable[[Runnable, int], None] | None = None
        self._report = report
        self._lanes_per_device = lanes
        self._max_lanes = min(MAX_LANES, lanes * devices)
        self._may_overlap = overlap

        self._lock = threading.RLock()
        self._wake = threading.Condition(self._lock)
        self._is_started = False
        self._is_stopping = False
        self._threads: list[threading.Thread] = []
        self._served_slots: set[int] = set()
        """The slots with a thread that is not hung."""
        self._active: dict[int, ActiveBatch] = {}
        """The running batches, by slot."""
        self._utilisation = BusyShare()

        self._scheduler = Scheduler(
            devices=self._max_lanes,
            max_models=_MAX_MODELS,
            # During a reload, those of two plans are open. Recordings have an application too.
            max_apps=2 * MAX_APPLICATIONS + 1,
            max_streams=4 * MAX_INFERENCES,  # the rest is for smaller inputs, which are optional
        )
        self._lookahead = Lookahead(self._scheduler)
        self._jobs = JobTable()
        self._recovery = DeviceRecovery(self._on_device_changed)
        self._models = ScheduledModels(self._scheduler, self._recovery)
        self._successors: dict[Runnable, Runnable] = {}
        """The models that run in place of others; see :meth:`supersede`."""
        self._unlisted: set[Runnable] = set()
        self._reservations = Reservations(self._scheduler, self._models.numbers)
        self._streams = StreamTable(self._scheduler)
        self._host = HostStage(f"host-{device}", self._wake, self._upcoming_requests, self._deliver)

    @property
    def executed(self) -> int:
        """Returns the number of requests that have run."""
        return self._jobs.executed

    @property
    def received(self) -> int:
        """Returns the number of peers' requests that have run."""
        return self._jobs.received

    def add_app(self, weight: float, *, archive: bool = False) -> int:
        """Adds an application with its *weight*, and returns its number.

        An *archive* application gets only spare capacity.
        """
        with self._lock:
            return self._scheduler.add_app(weight, archive=archive)

    def add_model(self, model: Runnable, *, is_listed: bool = True) -> int:
        """Adds *model* and returns its number. A known model keeps its number.

        Unless it *is_listed*, :meth:`models` omits it, so that peers are not told of it.
        """
        with self._lock:
            if model not in self._models:
                instances = self._usable_instances(model)
                if model not in instances:
                    raise UsageError(
                        f"{model.name} cannot run on {model.runs_on}: no more devices can be used "
                        "together; configure fewer devices"
                    )
                self._models.add(model, instances)
                if not is_listed:
                    self._unlisted.add(model)
            return self._models.numbers[self._successors.get(model, model)]

    def supersede(self, model: Runnable, successor: Runnable) -> None:
        """Runs the queued and future requests of *model* on *successor*.

        *successor* is the same model with other batch sizes. Callers go on naming *model*. Raises
        SchedulerFull, and then changes nothing.
        """
        with self._lock:
            if model not in self._models or self._is_stopping:
                return
            successor_number = self.add_model(successor, is_listed=False)
            self._successors[model] = successor

            outcomes = self._take_drops()
            moved_jobs = self._streams.move(self._models.numbers[model], successor_number)
            for request in self._jobs.take(moved_jobs):
                request.model = successor
                outcomes += self._enqueue(request, time.monotonic_ns())
            outcomes += self._take_drops()
            self._wake.notify_all()
        if outcomes:
            self._report(outcomes)

    def unlist(self, model: Runnable) -> None:
        """Omits *model* from :meth:`models`, so that only its existing streams use it."""
        with self._lock:
            if model in self._models:
                self._unlisted.add(model)

    def spread(self, model: Runnable) -> None:
        """Lets *model* run on the devices on which it was loaded after it had been added."""
        with self._lock:
            if model not in self._models:
                return
            instances = self._usable_instances(model)
            other_instances = instances[1:]
            self._recovery.register(model, instances)
            if (successor := self._successors.get(model)) is not None:
                self._recovery.register(successor, [successor, *other_instances])
        for instance in other_instances:
            self._on_device_changed(self._recovery.devices[instance.runs_on])

    def models(self) -> list[Runnable]:
        """Returns its listed models, in the order in which they were added."""
        with self._lock:
            return [model for model in self._models.numbers if model not in self._unlisted]

    def has_model(self, model: Runnable) -> bool:
        return model in self._models

    def add_stream(
        self, app: int, model: int, *, period_ns: int, deadline_ns: int, depth: int
    ) -> int:
        """Adds a stream that queues up to *depth* jobs, and returns its number.

        Raises AdmissionRefused if the deadline is shorter than one inference.
        """
        with self._lock:
            return self._streams.add(
                app, model, period_ns=period_ns, deadline_ns=deadline_ns, depth=depth
            )

    def remove_stream(self, stream: int) -> None:
        """Removes *stream*. Queued requests are dropped (``shutdown``); running ones complete."""
        with self._lock:
            self._streams.remove(stream)
            outcomes = self._take_drops()
            self._wake.notify_all()
        if outcomes:
            self._report(outcomes)

    def remove_model(self, model: Runnable, timeout: float = 0.0) -> bool:
        """Removes *model* once it has no streams, reservations or batches.

        Returns False if that takes longer than *timeout* seconds.
        """
        give_up_s = time.monotonic() + timeout
        while True:
            with self._lock, suppress(UsageError):  # the model is still in use
                if not self._has_released_batch(model):
                    self._remove_model(model)
                    return True
            if self._is_stopping or time.monotonic() >= give_up_s:
                return False
            time.sleep(_REMOVAL_RETRY_S)

    def _has_released_batch(self, model: Runnable) -> bool:
        """Returns whether *model* runs a batch that the scheduler takes for done."""
        models = (model, self._successors.get(model))
        released = (active for active in self._active.values() if not active.holds_lane)
        return any(active.requests[0].model in models for active in released)

    def _remove_model(self, model: Runnable) -> None:
        if model in self._successors:
            self._models.remove(self._successors[model])
            self._unlisted.discard(self._successors.pop(model))
        if model in self._models:
            self._models.remove(model)
            self._unlisted.discard(model)

    def reconsider(self, model: Runnable, items: int, left_ns: int) -> None:
        """Lowers a stale cost estimate after a group of *model* was dropped.

        *left_ns* is the time that the group had until its deadline. If no job is waiting and the
        estimate still exceeds that time, it is reduced by an eighth. Otherwise a few slow
        inferences during a load spike would prevent all later ones from running, and the estimate
        would never recover.
        """
        with self._lock:
            if model not in self._models or self._jobs:
                return
            if self._models.cost_upper(model, min(items, model.max_batch)) > left_ns:
                self._models.lower_costs(model)

    def remove_app(self, app: int) -> None:
        """Removes *app*. Raises UsageError while it has streams or running jobs."""
        with self._lock:
            self._scheduler.remove_app(app)

    def set_weight(self, app: int, weight: float) -> None:
        with self._lock:
            self._scheduler.set_weight(app, weight)

    def start(self) -> None:
        """Starts the threads. Devices that are added later start immediately."""
        with self._lock:
            self._is_started = True
            for device in self._recovery.devices.values():
                self._start_lanes(device)

    def submit(self, request: Request) -> None:
        """Queues *request*, which gets exactly one Outcome.

        A request without a stream runs if time can be reserved for it now, and is otherwise dropped
        (``deadline``).
        """
        if request.stream < 0:
            self._submit_without_stream(request)
            return

        now_ns = time.monotonic_ns()
        request.submitted_ns = now_ns
        with self._lock:
            if self._successors:
                request.model = self._successors.get(runnable_of(request), request.model)
            outcomes = self._enqueue(request, now_ns) + self._take_drops()
            self._prepare_upcoming()
            self._wake.notify_all()  # all lanes: one may defer to another that finishes sooner
        if outcomes:
            self._report(outcomes)

    def quote(
        self, model: Runnable, items: int, *, release_ns: int, deadline_ns: int, now_ns: int
    ) -> int | None:
        """Returns when a group would end if it were reserved now, or None if it would be late."""
        with self._lock:
            if self._is_stopping:
                return None
            deadline_ns = self._device_deadline_ns(deadline_ns)
            return self._reservations.quote(
                model, items, release_ns=release_ns, deadline_ns=deadline_ns, now_ns=now_ns
            )

    def reserve(
        self, model: Runnable, items: int, *, release_ns: int, deadline_ns: int, now_ns: int
    ) -> GroupReservation | None:
        """Reserves time for a group, guaranteed if :meth:`claim` is called by *release_ns*.

        Returns None if the group cannot meet its deadline. *model* must have been added. A group
        larger than one batch becomes several jobs. The reservation expires 100 ms after
        *release_ns*.
        """
        with self._lock:
            if self._is_stopping:
                return None
            deadline_ns = self._device_deadline_ns(deadline_ns)
            return self._reservations.make(
                model, items, release_ns=release_ns, deadline_ns=deadline_ns, now_ns=now_ns
            )

    def cancel(self, reserved: GroupReservation) -> None:
        """Releases a reservation. Does nothing if it was claimed or has expired."""
        with self._lock:
            self._reservations.cancel(reserved)

    def claim(self, requests: Sequence[Request], reserved: GroupReservation) -> bool:
        """Runs *requests* in the time of *reserved*. Each then gets one Outcome, as if submitted.

        The requests must be for the reserved model. Returns False, without taking them, if the
        reservation was cancelled, claimed or has expired. Raises UsageError if their total number
        of images differs from the reserved number.
        """
        if sum(len(request.images) for request in requests) != reserved.items:
            raise UsageError(
                f"a reservation for {reserved.items} images was claimed with a different number "
                "of images"
            )

        now_ns = time.monotonic_ns()
        with self._lock:
            if not self._claim(requests, reserved, now_ns):
                return False
            outcomes = self._take_drops()
            self._prepare_upcoming()
        if outcomes:
            self._report(outcomes)
        return True

    def cost_ns(self, model: Runnable, items: int) -> int:
        """Returns the upper time estimate for *items* on an idle device; 0 for an unknown model."""
        with self._lock:
            if model not in self._models:
                return 0
            sizes = batch_sizes(items, model.max_batch)
            return sum(self._models.cost_upper(model, size) for size in sizes)

    def mean_cost_ns(self, model: Runnable, items: int) -> int:
        """Returns the mean time for *items* on an idle device; 0 for an unknown model."""
        with self._lock:
            if model not in self._models:
                return 0
            sizes = batch_sizes(items, model.max_batch)
            return sum(self._models.cost_mean(model, size) for size in sizes)

    def rate(self, model: Runnable) -> float:
        """Returns the maximum throughput of *model* in images per second; 0 if it is unknown."""
        with self._lock:
            if model not in self._models:
                return 0.0
            model = self._successors.get(model, model)
            sizes = range(1, model.max_batch + 1)
            return max(1e9 * size / max(1, self._models.cost_mean(model, size)) for size in sizes)

    def backlog_ns(self, now_ns: int) -> int:
        """Returns the time to finish all running, queued and reserved work, by mean costs."""
        with self._lock:
            job_counts = self._reservations.job_counts(now_ns) + self._jobs.job_counts()
            work_ns = sum(max(0, active.batch.ends_ns - now_ns) for active in self._active.values())
            for (model, items), job_count in job_counts.items():
                if model in self._models and items:
                    work_ns += job_count * self._models.cost_mean(model, items)
            lane_count = len(_lanes_of(self._served_slots - {_WATCHDOG_LANE}))
            return work_ns // max(1, lane_count)

    def utilisation(self) -> float:
        """Returns the utilisation over about the last two seconds, from 0 to 1."""
        with self._lock:
            return self._update_utilisation(time.monotonic_ns())

    def devices(self) -> list[DeviceState]:
        return list(self._recovery.devices.values())

    @property
    def is_idle(self) -> bool:
        return not (self._active or self._jobs)

    def waiting(self) -> int:
        """Returns the number of queued jobs."""
        return len(self._jobs)

    def stop(self, timeout: float) -> bool:
        """Completes running batches and drops queued ones (``shutdown``).

        Returns False if that takes longer than *timeout* seconds.
        """
        with self._lock:
            self._is_stopping = True
            self._scheduler.shutdown()
            self._wake.notify_all()
        self._recovery.stop()

        give_up_s = time.monotonic() + timeout
        for thread in self._threads:
            if thread.is_alive():
                thread.join(max(0.0, give_up_s - time.monotonic()))
        has_host_ended = self._host.close(max(0.0, give_up_s - time.monotonic()))

        with self._lock:
            self._report(self._take_drops())
        return has_host_ended and not any(thread.is_alive() for thread in self._threads)

    # From requests to jobs.

    def _submit_without_stream(self, request: Request) -> None:
        """Reserves time for *request* and claims it at once, or else drops the request."""
        model = self._models.find(request.model)
        if model is None:
            self._report([Outcome(request, dropped="deadline")])
            return

        model = self._successors.get(model, model)
        items = len(request.images)
        # Both steps have one time, or else a stall between them would expire the reservation.
        with self._lock:
            now_ns = time.monotonic_ns()
            reserved = self.reserve(
                model, items, release_ns=now_ns, deadline_ns=request.deadline_ns, now_ns=now_ns
            )
            is_claimed = reserved is not None and self._claim([request], reserved, now_ns)
            outcomes = self._take_drops()
            if is_claimed:
                self._prepare_upcoming()

        if not is_claimed:
            self.reconsider(model, items, request.deadline_ns - now_ns)
            outcomes.append(Outcome(request, dropped="deadline"))
        if outcomes:
            self._report(outcomes)

    def _enqueue(self, request: Request, now_ns: int) -> list[Outcome]:
        """Adds the jobs of *request* to its stream. Call it with the lock held.

        Returns the outcomes of those that did not fit.
        """
        outcomes: list[Outcome] = []
        stream = self._streams.scheduler_number(request.stream)
        for job_requests in split_requests((request,), runnable_of(request).max_batch):
            job = self._new_job(job_requests)
            try:
                self._scheduler.submit(
                    stream,
                    job,
                    items=len(job_requests[0].images),
                    deadline_ns=self._device_deadline_ns(request.deadline_ns),
                    now_ns=now_ns,
                )
            except SchedulerFull:
                outcomes += self._jobs.drop([(job, "queue")])
            except UsageError:
                self._jobs.take((job,))
                raise
        return outcomes

    def _claim(self, requests: Sequence[Request], reserved: GroupReservation, now_ns: int) -> bool:
        """Turns each reservation of a group into a job. Call it with the lock held.

        Returns False if they have been cancelled or claimed, or have expired.
        """
        for request in requests:
            request.submitted_ns = now_ns
            request.model = reserved.model
        requests_by_job = split_requests(requests, reserved.model.max_batch)
        if not self._reservations.take(reserved) or self._is_stopping:
            return False

        for reservation, job_requests in zip(reserved.reservations, requests_by_job, strict=True):
            job = self._new_job(job_requests)
            try:
                self._scheduler.claim(reservation, job, now_ns=now_ns)
            except KeyError:
                self._jobs.take((job,))
                if reservation is reserved.reservations[0]:
                    return False  # same release time, so the others have expired too
                raise
        self._wake.notify_all()
        return True

    def _new_job(self, requests: tuple[Request, ...]) -> int:
        if any(request.exact for request in requests):
            # Exact requests need the bytes that the first instance produces.
            self._models.restrict_to_first_device(runnable_of(requests[0]))
        return self._jobs.add(requests)

    def _device_deadline_ns(self, deadline_ns: int) -> int:
        """Returns when a device must finish, so that the host stage can meet *deadline_ns*."""
        return max(0, deadline_ns - self._host.hidden_ns - self._lookahead.lead_ns)

    def _take_drops(self) -> list[Outcome]:
        """Takes the requests that the scheduler dropped. Call it with the lock held."""
        drops = self._scheduler.drops()
        return self._jobs.drop(drops) if drops else []

    # The lanes' threads.

    def _serve_lane(self, slot: int, device: DeviceState) -> None:
        while (active := self._wait_for_batch(slot, device)) is not None:
            if not self._run_batch(slot, active):
                return  # the batch was abandoned, and another thread has this slot
            del active  # releases the frames: this thread may wait a long time for its next batch

    def _wait_for_batch(self, slot: int, device: DeviceState) -> ActiveBatch | None:
        """Returns the next batch of *slot*, or None on shutdown. Reports drops while it waits."""
        while True:
            active = None
            with self._lock:
                if self._is_stopping:
                    return None
                now_ns = time.monotonic_ns()
                # The scheduler returns a batch, the time at which to ask again, or None.
                decision = None
                if self._jobs and self._free_lane(slot, now_ns):
                    decision = self._scheduler.next(slot % MAX_LANES, now_ns)
                drop_outcomes = self._take_drops() if self._jobs else []

                if isinstance(decision, Batch):
                    active = self._begin_batch(slot, device, decision, now_ns)
                elif not drop_outcomes:
                    # Without a time, the next submission wakes this thread.
                    timeout_s = None if decision is None else max(0.0, (decision - now_ns) / SECOND)
                    self._wake.wait(timeout_s)

            if drop_outcomes:
                self._report(drop_outcomes)
            if active is not None:
                return active

    def _free_lane(self, slot: int, now_ns: int) -> bool:
        """Returns whether *slot* may take a batch, and releases that of the lane's other slot if
        necessary. Call it with the lock held."""
        other = self._active.get(_other_slot(slot))
        if other is not None and other.holds_lane:
            if not other.can_be_followed:
                return False
            self._lookahead.release(other, now_ns)
        return True

    def _begin_batch(
        self, slot: int, device: DeviceState, batch: Batch, now_ns: int
    ) -> ActiveBatch:
        """Records that *batch* occupies *slot*. Call it with the lock held."""
        requests = self._jobs.take(batch.jobs)
        self._update_utilisation(now_ns)
        active = ActiveBatch(batch, requests, device, now_ns)
        model = runnable_of(requests[0])
        instance = self._recovery.instance(model, device)
        active.can_be_followed = self._may_overlap and can_be_followed(instance, batch.items)
        active.follows_another = _other_slot(slot) in self._active
        self._active[slot] = active

        if self.on_backlog is not None and self._jobs.has_model(model):
            self.on_backlog(model, batch.ends_ns - now_ns)
        self._prepare_upcoming()
        return active

    def _run_batch(self, slot: int, active: ActiveBatch) -> bool:
        """Runs a batch and reports its outcomes. Returns False if it was abandoned as hung."""
        requests = active.requests
        self._host.wait_for(requests)
        needed_requests = [request for request in requests if not request.abandoned()]
        cancellations = [
            Outcome(request, dropped="cancelled")
            for request in requests
            if request not in needed_requests
        ]

        is_model_settled = runnable_of(requests[0]).settled
        result: InferredBatch | list[Outcome] = []
        has_device_worked = False
        if needed_requests:
            result, has_device_worked = self._recovery.run(needed_requests, active.device)
        # The duration of a reduced batch must not update the cost of the planned one.
        updates_cost = has_device_worked and is_model_settled and not cancellations

        if isinstance(result, InferredBatch):
            active.device_ns = result.device_ns
            if self._jobs and self._overlaps(active):
                return self._end_before_decoding(slot, active, result, cancellations, updates_cost)
            result = result.outcomes()

        updates_cost = updates_cost and all(outcome.error is None for outcome in result)
        elapsed_ns = result[0].batch_ns if result else 0
        if not self._end_batch(slot, active, elapsed_ns, updates_cost=updates_cost):
            return False
        self._deliver(result + cancellations)
        return True

    def _end_before_decoding(
        self,
        slot: int,
        active: ActiveBatch,
        inferred: InferredBatch,
        cancellations: list[Outcome],
        updates_cost: bool,
    ) -> bool:
        """Frees *slot*, and leaves the decoding to the host stage unless that is too busy.

        Returns False if the batch was abandoned as hung.
        """
        elapsed_ns = inferred.inferred_ns - inferred.started_ns
        if not self._end_batch(slot, active, elapsed_ns, updates_cost=updates_cost):
            return False
        if self._host.decode(inferred):
            self._deliver(cancellations)
        else:
            self._deliver(cancellations + inferred.outcomes())
        return True

    def _end_batch(
        self,
        slot: int,
        active: ActiveBatch,
        elapsed_ns: int,
        *,
        updates_cost: bool = False,
        is_hung: bool = False,
    ) -> bool:
        """Frees the lane of a batch. With *updates_cost*, the scheduler learns from *elapsed_ns*.

        Returns False if the batch has ended already. Otherwise the caller delivers its outcomes.
        """
        with self._lock:
            if self._active.get(slot) is not active:
                return False
            now_ns = time.monotonic_ns()
            self._update_utilisation(now_ns)
            del self._active[slot]
            if not is_hung:
                self._served_slots.add(slot)  # it may have been marked as hung just before its end

            self.device_ns += active.device_ns
            self._lookahead.end(active, now_ns, elapsed_ns, updates_cost=updates_cost)
            if updates_cost and len(active.device.lanes) > 1:
                self._models.align(runnable_of(active.requests[0]), slot % MAX_LANES, active.device)
            if self._jobs or is_hung:  # another lane may have left a job to this one
                self._wake.notify_all()
        return True

    def _deliver(self, outcomes: list[Outcome]) -> None:
        """Reports the requests that *outcomes* complete, and releases their images."""
        if not outcomes:
            return
        for outcome in outcomes:
            assert outcome.request is not None
            outcome.request.images = ()  # they may hold a ring slot
        with self._lock:
            outcomes = self._jobs.gather(outcomes)
        self._report(outcomes)

    def _update_utilisation(self, now_ns: int) -> float:
        """Accounts for the time since the last call, and returns the utilisation."""
        device_count = max(1, len(self._recovery.devices))
        busy_lanes = len(_lanes_of(self._active))
        return self._utilisation.advance(now_ns, min(1.0, busy_lanes / device_count))

    # The host stage.

    def _overlaps(self, active: ActiveBatch) -> bool:
        """Returns whether the host stage should work while batches like *active* run."""
        if not self._may_overlap or active.can_be_followed:
            return False
        return runnable_of(active.requests[0]).costs_ns[0] >= _MIN_OVERLAP_COST_NS

    def _prepare_upcoming(self) -> None:
        """Starts work on waiting requests if every device is busy. Call it with the lock held."""
        if not self._jobs or len(_lanes_of(self._active)) < len(self._recovery.devices):
            return
        for slot, active in self._active.items():
            if active.can_be_followed:
                self._start_slot(_other_slot(slot), active.device)
        if any(map(self._overlaps, self._active.values())):
            self._host.prepare_upcoming()

    def _upcoming_requests(self) -> list[Request]:
        """Returns the most urgent waiting requests. Call it with the lock held.

        They make a batch per device, plus one job in case a newer frame displaces another.
        """
        max_batch = max((model.max_batch for model in self._models.numbers), default=1)
        return self._jobs.earliest_due(max_batch * len(self._recovery.devices) + 1)

    # The watchdog.

    def _run_watchdog(self) -> None:
        """Abandons hung batches, so that another device can run them."""
        now_ns = time.monotonic_ns()
        while not self._is_stopping:
            with self._lock:
                if self.is_idle and not self._is_stopping:
                    self._wake.wait()
                    now_ns = time.monotonic_ns()
                    continue

                due_ns = now_ns + _WATCHDOG_INTERVAL_NS
                self._wake.wait(_WATCHDOG_INTERVAL_NS / SECOND)
                now_ns = time.monotonic_ns()
                self._abandon_hung_batches(now_ns, stall_ns=max(0, now_ns - due_ns))

    def _abandon_hung_batches(self, now_ns: int, stall_ns: int) -> None:
        """Starts a retry of each batch that has run for too long. Call it with the lock held.

        *stall_ns* is how late the watchdog woke up. The lanes did not run in that time either, so
        it does not count.
        """
        for slot, active in self._active.items():
            active.hung_after_ns += stall_ns
            if active.hung_after_ns < now_ns:
                active.hung_after_ns = _NEVER_NS
                self._served_slots.discard(slot)
                self._start_thread(f"retry-{active.device.name}", self._retry_hung, slot, active)

    def _retry_hung(self, slot: int, active: ActiveBatch) -> None:
        outcomes = self._recovery.retry_hung(active)
        if self._end_batch(slot, active, 0, is_hung=True):
            self._deliver(outcomes)
        with self._lock:
            if active.device.lost is None:
                self._start_lanes(active.device)

    # Devices.

    def _on_device_changed(self, device: DeviceState) -> None:
        """Updates the scheduler after *device* was lost or has recovered."""
        with self._lock:
            self._models.update(device)
            if device.lost is None:
                self._start_lanes(device)
            self._wake.notify_all()

    def _usable_instances(self, model: Runnable) -> list[Runnable]:
        """Returns the instances of *model* whose devices this executor has, or can add now."""
        return [instance for instance in model.instances if self._ensure_device(instance)]

    def _ensure_device(self, instance: Runnable) -> bool:
        """Adds the device of *instance* if it is new. Returns False if no lane is left for it."""
        devices = self._recovery.devices
        name = instance.runs_on
        if name in devices:
            return True

        first_lane = sum(len(device.lanes) for device in devices.values())
        lane_count = min(self._lanes_per_device, getattr(instance, "lanes", self._lanes_per_device))
        lanes = tuple(range(first_lane, min(first_lane + lane_count, self._max_lanes)))
        if not lanes:
            log.warning(
                "device %s is not used: at most %d can be used together", name, len(devices)
            )
            return False

        devices[name] = DeviceState(name, lanes)
        if self._is_started:
            self._start_lanes(devices[name])
        return True

    def _start_lanes(self, device: DeviceState) -> None:
        """Starts the missing threads of *device*, and the watchdog if there are several devices."""
        if self._is_stopping:
            return
        for lane in device.lanes:
            self._start_slot(lane, device)

        if len(self._recovery.devices) > 1 and _WATCHDOG_LANE not in self._served_slots:
            self._served_slots.add(_WATCHDOG_LANE)
            self._start_thread(f"watch-{self.device}", self._run_watchdog)

    def _start_slot(self, slot: int, device: DeviceState) -> None:
        if slot not in self._served_slots and slot not in self._active and not self._is_stopping:
            self._served_slots.add(slot)
            self._start_thread(f"infer-{device.name}-{slot}", self._serve_lane, slot, device)

    def _start_thread(self, name: str, target: Callable[..., None], *args: Any) -> None:
        thread = threading.Thread(target=target, args=args, name=name, daemon=True)
        self._threads.append(thread)
        thread.start()


def _other_slot(slot: int) -> int:
    return (slot + MAX_LANES) % (2 * MAX_LANES)


def _lanes_of(slots: Iterable[int]) -> set[int]:
    return {slot % MAX_LANES for slot in slots}
