"""Runs the scheduler's batches on a node's devices. All inference happens here.

Each batch goes to the device that will finish it first, based on measured costs. A device has one
lane, a thread, per concurrent inference. While requests are waiting, the host stage preprocesses
the next ones and decodes the previous batch, so that the lane does little besides inference.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from edgesdk.core.sched import Batch, Scheduler, SchedulerFull
from edgesdk.errors import UsageError
from edgesdk.runtime.execution.batch import InferredBatch
from edgesdk.runtime.execution.failover import ActiveBatch, BusyShare, DeviceState, Failover
from edgesdk.runtime.execution.host_stage import HostStage
from edgesdk.runtime.execution.job_table import JobTable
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

log = logging.getLogger(__name__)

# For shorter inferences, passing work between threads costs more time than it hides.
_OVERLAP_NS = 500_000
# The scheduler's limit on registered models.
_MODELS = 64
MAX_LANES = 8
_POLL_S = 0.1
_RETRY_S = 0.02
_NEVER_NS = 1 << 62
_WATCH = -1


class Executor:
    """Runs batches on a set of devices, in the order that their scheduler decides. Thread-safe.

    *device* is the executor's name. *report* is called from the executor's threads without locks
    held, and must not block. *lanes* is the number of threads, and so of batches in flight, per
    device. Reservations hold only with one lane. *devices* is the maximum number of devices.
    *overlap* enables the :class:`~edgesdk.runtime.execution.host_stage.HostStage`.

    ``on_backlog`` receives the model and expected duration of each batch that leaves jobs of that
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
        self.on_backlog: Callable[[Runnable, int], None] | None = None
        self._report = report
        self._lanes = lanes
        self._max_lanes = min(MAX_LANES, lanes * devices)
        self._scheduler = Scheduler(devices=self._max_lanes, max_models=_MODELS)
        self._lock = threading.RLock()
        self._wake = threading.Condition(self._lock)
        self._jobs = JobTable()
        self._busy = BusyShare()
        self._stopping = False
        self._started = False
        self._failover = Failover(self._on_device_changed)
        self._models = ScheduledModels(self._scheduler, self._failover)
        self._reservations = Reservations(self._scheduler, self._models.numbers)
        self._streams = StreamTable(self._scheduler)
        self._successors: dict[Runnable, Runnable] = {}
        self._active: dict[int, ActiveBatch] = {}
        self._serving: set[int] = set()  # lanes with a thread that is not hung
        self._threads: list[threading.Thread] = []
        self._overlap = overlap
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
        """Adds an application with its *weight* and returns its number. An *archive* application
        gets only spare capacity.
        """
        with self._lock:
            return self._scheduler.add_app(weight, archive=archive)

    def add_model(self, model: Runnable) -> int:
        """Adds *model* and returns its number. A known model keeps its number."""
        with self._lock:
            if model not in self._models:
                instances = [instance for instance in model.instances if self._has_device(instance)]
                if model not in instances:
                    raise UsageError(
                        f"{model.name} cannot run on {model.runs_on}: no more devices can be used "
                        "together; configure fewer devices"
                    )
                self._models.add(model, instances)
            return self._models.numbers[self._successors.get(model, model)]

    def supersede(self, model: Runnable, successor: Runnable) -> None:
        """Runs the queued and future requests of *model* on *successor*, the same model with other
        batch sizes. Callers go on naming *model*. Raises SchedulerFull, and then changes nothing.
        """
        with self._lock:
            if model not in self._models or self._stopping:
                return
            number = self.add_model(successor)
            self._successors[model] = successor
            outcomes = self._take_drops()
            for request in self._jobs.take(self._streams.move(self._models.numbers[model], number)):
                request.model = successor
                outcomes += self._queue(request, time.monotonic_ns())
            outcomes += self._take_drops()
            self._wake.notify_all()
        if outcomes:
            self._report(outcomes)

    def spread(self, model: Runnable) -> None:
        """Lets *model* run on instances that it did not have when it was added."""
        with self._lock:
            if model not in self._models:
                return
            instances = [instance for instance in model.instances if self._has_device(instance)]
            self._failover.register(model, instances)
            if (successor := self._successors.get(model)) is not None:
                self._failover.register(successor, [successor, *instances[1:]])
        for instance in instances[1:]:
            self._on_device_changed(self._failover.devices[instance.runs_on])

    def models(self) -> list[Runnable]:
        """Returns its models, in the order in which they were added."""
        with self._lock:
            return [m for m in self._models.numbers if m not in self._successors.values()]

    def add_stream(
        self, app: int, model: int, *, period_ns: int, deadline_ns: int, depth: int
    ) -> int:
        """Adds a stream of requests; returns its number. Raises AdmissionRefused where the deadline
        is shorter than one inference."""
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
        """Removes *model* once it has no streams, reservations and batches; returns False where
        that takes longer than *timeout* seconds."""
        end = time.monotonic() + timeout
        while True:
            with self._lock, suppress(UsageError):
                if model in self._successors:
                    self._models.remove(self._successors[model])
                    del self._successors[model]
                if model in self._models:
                    self._models.remove(model)
                return True
            if self._stopping or time.monotonic() >= end:
                return False
            time.sleep(_RETRY_S)

    def reconsider(self, model: Runnable, items: int, left_ns: int) -> None:
        """Lowers a stale cost estimate after a group of *model* with *left_ns* to spare was
        dropped.

        If the device is idle and the estimate still exceeds *left_ns*, it is reduced by an eighth.
        Otherwise a few slow inferences during a load spike would prevent all later ones from
        running, and the estimate would never recover.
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
            self._started = True
            for device in self._failover.devices.values():
                self._start_lanes(device)

    def submit(self, request: Request) -> None:
        """Queues *request*, which gets exactly one Outcome.

        A request without a stream runs if time can be reserved for it now, and is otherwise dropped
        (``deadline``).
        """
        if request.stream < 0:
            self._submit_alone(request)
            return
        now = time.monotonic_ns()
        request.submitted_ns = now
        with self._lock:
            if self._successors:
                request.model = self._successors.get(runnable_of(request), request.model)
            outcomes = self._queue(request, now) + self._take_drops()
            self._prepare_upcoming()
            self._wake.notify_all()  # all lanes: one may defer to another that finishes sooner
        if outcomes:
            self._report(outcomes)

    def quote(
        self, model: Runnable, items: int, *, release_ns: int, deadline_ns: int, now_ns: int
    ) -> int | None:
        """Returns when a group would finish if it were reserved now, or None if it
        would be late.
        """
        with self._lock:
            if self._stopping:
                return None
            deadline_ns = max(0, deadline_ns - self._host.hidden_ns)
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
            if self._stopping:
                return None
            deadline_ns = max(0, deadline_ns - self._host.hidden_ns)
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
        now = time.monotonic_ns()
        for request in requests:
            request.submitted_ns, request.model = now, reserved.model
        jobs = split_requests(requests, reserved.model.max_batch)
        with self._lock:
            if not self._reservations.take(reserved) or self._stopping:
                return False
            for reservation, parts in zip(reserved.reservations, jobs, strict=True):
                job = self._new_job(parts)
                try:
                    self._scheduler.claim(reservation, job, now_ns=now)
                except KeyError:
                    self._jobs.take((job,))
                    if reservation is reserved.reservations[0]:
                        return False  # same release time, so the others have expired too
                    raise
            outcomes = self._take_drops()
            self._prepare_upcoming()
            self._wake.notify_all()
        if outcomes:
            self._report(outcomes)
        return True

    def cost_ns(self, model: Runnable, items: int) -> int:
        """Returns the upper time estimate for *items* on an idle device, or 0 for an unknown
        *model*.
        """
        with self._lock:
            if model not in self._models:
                return 0
            sizes = batch_sizes(items, model.max_batch)
            return sum(self._models.cost_upper(model, size) for size in sizes)

    def rate(self, model: Runnable) -> float:
        """Returns the maximum throughput of *model* in images per second, or 0 for an unknown
        model.
        """
        with self._lock:
            if model not in self._models:
                return 0.0
            model = self._successors.get(model, model)
            sizes = range(1, model.max_batch + 1)
            return max(1e9 * n / max(1, self._models.cost_mean(model, n)) for n in sizes)

    def backlog_ns(self, now_ns: int) -> int:
        """Returns the time to finish all running, queued and reserved work, by mean costs."""
        with self._lock:
            work = self._reservations.work(now_ns) + self._jobs.work()
            total = sum(max(0, a.batch.ends_ns - now_ns) for a in self._active.values())
            for (model, items), times in work.items():
                if model in self._models and items:
                    total += times * self._models.cost_mean(model, items)
            return total // max(1, len(self._serving))

    def utilisation(self) -> float:
        """Returns the utilisation over about the last two seconds, from 0 to 1."""
        with self._lock:
            return self._advance(time.monotonic_ns())

    def _advance(self, now_ns: int) -> float:
        """Accounts for the time since the last call, and returns the utilisation."""
        devices = max(1, len(self._failover.devices))
        return self._busy.advance(now_ns, min(1.0, len(self._active) / devices))

    def devices(self) -> list[DeviceState]:
        return list(self._failover.devices.values())

    @property
    def is_idle(self) -> bool:
        return not (self._active or self._jobs)

    def waiting(self) -> int:
        """Returns the number of queued jobs."""
        return len(self._jobs)

    def stop(self, timeout: float) -> bool:
        """Completes running batches and drops queued ones (``shutdown``). Returns False
        on timeout.
        """
        with self._lock:
            self._stopping = True
            self._scheduler.shutdown()
            self._wake.notify_all()
        self._failover.stop()
        end = time.monotonic() + timeout
        for thread in self._threads:
            if thread.is_alive():
                thread.join(max(0.0, end - time.monotonic()))
        delivered = self._host.close(max(0.0, end - time.monotonic()))
        with self._lock:
            self._report(self._take_drops())
        return delivered and not any(thread.is_alive() for thread in self._threads)

    def _serve(self, lane: int, device: DeviceState) -> None:
        while (active := self._next(lane, device)) is not None:
            if not self._run(lane, active):
                return  # the batch was abandoned, and another thread has this lane
            del active  # releases the frames: this thread may wait a long time for its next batch

    def _run(self, lane: int, active: ActiveBatch) -> bool:
        """Runs a batch and reports its outcomes. Returns False if it was abandoned as hung."""
        requests = active.requests
        self._host.wait_for(requests)
        live = [request for request in requests if not request.abandoned()]
        cancelled = [Outcome(r, dropped="cancelled") for r in requests if r not in live]
        settled = runnable_of(requests[0]).settled
        batch_result, clean = self._failover.run(live, active.device) if live else ([], False)
        # The duration of a reduced batch must not update the cost of the planned one.
        clean = clean and settled and not cancelled
        if isinstance(batch_result, InferredBatch):
            if self._jobs and self._overlaps(active):
                elapsed_ns = batch_result.inferred_ns - batch_result.started_ns
                if not self._end(lane, active, elapsed_ns, clean=clean):
                    return False
                self._deliver(
                    cancelled
                    if self._host.decode(batch_result)
                    else cancelled + batch_result.outcomes()
                )
                return True
            batch_result = batch_result.outcomes()
        clean = clean and all(outcome.error is None for outcome in batch_result)
        if not self._end(
            lane, active, batch_result[0].batch_ns if batch_result else 0, clean=clean
        ):
            return False
        self._deliver(batch_result + cancelled)
        return True

    def _overlaps(self, active: ActiveBatch) -> bool:
        return self._overlap and runnable_of(active.requests[0]).costs_ns[0] >= _OVERLAP_NS

    def _prepare_upcoming(self) -> None:
        """Preprocesses waiting requests if every device is busy. Call it with the lock held."""
        busy = self._jobs and len(self._active) >= len(self._failover.devices)
        if busy and any(map(self._overlaps, self._active.values())):
            self._host.prepare_upcoming()

    def _upcoming_requests(self) -> list[Request]:
        """Returns the most urgent waiting requests: a batch per device, and one in case a newer
        frame displaces another. Call it with the lock held."""
        max_batch = max((model.max_batch for model in self._models.numbers), default=1)
        return self._jobs.earliest_due(max_batch * len(self._failover.devices) + 1)

    def _next(self, lane: int, device: DeviceState) -> ActiveBatch | None:
        while True:
            with self._lock:
                if self._stopping:
                    return None
                now = time.monotonic_ns()
                answer = self._scheduler.next(lane, now) if self._jobs else None
                outcomes = self._take_drops() if self._jobs else []
                if isinstance(answer, Batch):
                    requests = self._jobs.take(answer.jobs)
                    self._advance(now)
                    active = ActiveBatch(answer, requests, device, now)
                    self._active[lane] = active
                    model = runnable_of(requests[0])
                    if self.on_backlog is not None and self._jobs.has_model(model):
                        self.on_backlog(model, answer.ends_ns - now)
                    self._prepare_upcoming()
                elif not outcomes:
                    # An int is the time to poll again. None means that a submit will wake this
                    # thread.
                    wait = None if answer is None else max(0.0, (answer - now) / 1e9)
                    self._wake.wait(wait)
            if outcomes:
                self._report(outcomes)
            if isinstance(answer, Batch):
                return active

    def _end(
        self,
        lane: int,
        active: ActiveBatch,
        elapsed_ns: int,
        *,
        clean: bool = False,
        hung: bool = False,
    ) -> bool:
        """Frees the lane of a batch. Returns False if the batch has ended already; otherwise the
        caller must deliver its outcomes."""
        with self._lock:
            if self._active.get(lane) is not active:
                return False
            now = time.monotonic_ns()
            self._advance(now)
            del self._active[lane]
            if not hung:
                self._serving.add(lane)  # it may have been marked as hung just before returning
            self._scheduler.done(active.batch.id, now, took_ns=elapsed_ns, ok=clean)
            if clean and len(active.device.lanes) > 1:
                self._models.align(runnable_of(active.requests[0]), lane, active.device)
            if self._jobs or hung:  # another lane may have left a job to this one
                self._wake.notify_all()
        return True

    def _deliver(self, outcomes: list[Outcome]) -> None:
        if outcomes:
            for outcome in outcomes:
                assert outcome.request is not None
                outcome.request.images = ()  # they may hold a ring slot
            with self._lock:
                outcomes = self._jobs.gather(outcomes)
            self._report(outcomes)

    def _watch(self) -> None:
        """Abandons hung batches, so that another device can run them."""
        now = time.monotonic_ns()
        while not self._stopping:
            with self._lock:
                if not (self._active or self._jobs or self._stopping):
                    self._wake.wait()
                    now = time.monotonic_ns()
                    continue
                self._wake.wait(_POLL_S)
                due, now = now + int(_POLL_S * 1e9), time.monotonic_ns()
                for active in self._active.values():  # a stall of this thread stalled the lanes too
                    active.limit_ns += max(0, now - due)
                hung = [(lane, a) for lane, a in self._active.items() if a.limit_ns < now]
                for lane, active in hung:
                    active.limit_ns = _NEVER_NS
                    self._serving.discard(lane)
                    self._start(f"retry-{active.device.name}", self._give_up, lane, active)

    def _give_up(self, lane: int, active: ActiveBatch) -> None:
        outcomes = self._failover.hung(active)
        if self._end(lane, active, 0, hung=True):
            self._deliver(outcomes)
        with self._lock:
            if active.device.lost is None:
                self._start_lanes(active.device)

    def _on_device_changed(self, device: DeviceState) -> None:
        """Updates the scheduler after *device* was lost or has recovered."""
        with self._lock:
            self._models.update(device)
            if device.lost is None:
                self._start_lanes(device)
            self._wake.notify_all()

    def _has_device(self, model: Runnable) -> bool:
        """Adds the device of *model* if lanes are left. Returns whether the executor has the
        device.
        """
        devices, name = self._failover.devices, model.runs_on
        if name not in devices:
            first = sum(len(device.lanes) for device in devices.values())
            lane_count = min(self._lanes, getattr(model, "lanes", self._lanes))
            lanes = tuple(range(first, min(first + lane_count, self._max_lanes)))
            if not lanes:
                log.warning(
                    "device %s is not used: at most %d can be used together", name, len(devices)
                )
                return False
            devices[name] = DeviceState(name, lanes)
            if self._started:
                self._start_lanes(devices[name])
        return True

    def _start_lanes(self, device: DeviceState) -> None:
        """Starts the missing threads of *device*, and the watchdog if there are several devices."""
        if self._stopping:
            return
        for lane in device.lanes:
            if lane not in self._serving and lane not in self._active:
                self._serving.add(lane)
                self._start(f"infer-{device.name}-{lane}", self._serve, lane, device)
        if len(self._failover.devices) > 1 and _WATCH not in self._serving:
            self._serving.add(_WATCH)
            self._start(f"watch-{self.device}", self._watch)

    def _start(self, name: str, target: Callable[..., None], *args: Any) -> None:
        thread = threading.Thread(target=target, args=args, name=name, daemon=True)
        self._threads.append(thread)
        thread.start()

    def _queue(self, request: Request, now_ns: int) -> list[Outcome]:
        """Adds the jobs of *request* to its stream, and returns the outcomes of those that did not
        fit. Call it with the lock held."""
        outcomes: list[Outcome] = []
        stream = self._streams.number(request.stream)
        for parts in split_requests((request,), runnable_of(request).max_batch):
            job = self._new_job(parts)
            try:
                self._scheduler.submit(
                    stream,
                    job,
                    items=len(parts[0].images),
                    deadline_ns=max(0, request.deadline_ns - self._host.hidden_ns),
                    now_ns=now_ns,
                )
            except SchedulerFull:
                outcomes += self._jobs.drop([(job, "queue")])
            except UsageError:
                self._jobs.take((job,))
                raise
        return outcomes

    def _new_job(self, requests: tuple[Request, ...]) -> int:
        if any(request.exact for request in requests):
            # Exact requests need the bytes that the first instance produces.
            self._models.keep_to_first(runnable_of(requests[0]))
        return self._jobs.add(requests)

    def _submit_alone(self, request: Request) -> None:
        now, model = time.monotonic_ns(), self._models.find(request.model)
        if model is None:
            self._report([Outcome(request, dropped="deadline")])
            return
        model, count = self._successors.get(model, model), len(request.images)
        reserved = self.reserve(
            model, count, release_ns=now, deadline_ns=request.deadline_ns, now_ns=now
        )
        if reserved is None or not self.claim([request], reserved):
            self.reconsider(model, count, request.deadline_ns - now)
            self._report([Outcome(request, dropped="deadline")])

    def _take_drops(self) -> list[Outcome]:
        """Takes the requests that the scheduler dropped. Call it with the lock held."""
        drops = self._scheduler.drops()
        return self._jobs.drop(drops) if drops else []
