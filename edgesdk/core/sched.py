"""The deadline scheduler for a node's accelerators; wraps the C API in ``edgesdk/sched.h``.

The scheduler has no clock or thread: calls take ``now_ns``, and the results are deterministic. It
is not thread-safe, so guard all calls on a scheduler with one lock. Times are integer nanoseconds
of one monotonic clock.

In C, each kind of id is a struct with one field. It is passed as a tuple, such as ``(model,)``.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from edgesdk.core._native import ffi, lib
from edgesdk.errors import AdmissionRefused, EdgeError, UsageError

__all__ = ["Batch", "Reservation", "Scheduler", "SchedulerFull"]

_REASONS = {
    lib.EDGE_DROP_DEADLINE: "deadline",
    lib.EDGE_DROP_QUEUE: "queue",
    lib.EDGE_DROP_THINNED: "thinned",
    lib.EDGE_DROP_SHUTDOWN: "shutdown",
}
_DROPS_PER_CALL = 64


class SchedulerFull(EdgeError):
    """A scheduler pool is exhausted. The message names the size to increase."""


@dataclass(frozen=True, slots=True)
class Batch:
    """A batch for a device to run now. Report its completion with :meth:`Scheduler.done`."""

    id: int
    model: int
    jobs: tuple[int, ...]
    """The caller's job ids, most urgent first."""
    items: int
    """The batch size: the total number of items in all jobs."""
    ends_ns: int
    """The expected completion time, based on the upper cost estimate."""


@dataclass(frozen=True, slots=True)
class Reservation:
    """A guarantee that a job claimed by its release time finishes by its deadline."""

    id: int
    ends_ns: int


class Scheduler:
    """Schedules the jobs of many streams with deadlines, batching and fair sharing.

    A job is a group of 1 to 32 items for one model. It ends exactly once: in a batch passed to
    :meth:`done`, or in :meth:`drops`.
    """

    def __init__(
        self,
        *,
        devices: int = 1,
        max_streams: int = 1024,
        max_models: int = 32,
        max_apps: int = 64,
        max_jobs: int = 8192,
        max_reservations: int = 256,
    ) -> None:
        config = ffi.new(
            "edge_sched_config *",
            {
                "devices": devices,
                "streams": max_streams,
                "models": max_models,
                "apps": max_apps,
                "jobs": max_jobs,
                "reservations": max_reservations,
            },
        )
        out = ffi.new("edge_sched **")
        if lib.edge_sched_create(config, out) < 0:
            raise UsageError(
                f"cannot create a scheduler with devices={devices}, max_streams={max_streams}, "
                f"max_models={max_models}, max_apps={max_apps}, max_jobs={max_jobs}, "
                f"max_reservations={max_reservations}: a size is out of range"
            )
        self._sched = ffi.gc(out[0], lib.edge_sched_destroy)

        # Arguments and results of C calls, allocated once.
        self._job = ffi.new("edge_sched_job *")
        self._batch = ffi.new("edge_sched_batch *")
        self._drops = ffi.new("edge_sched_drop[]", _DROPS_PER_CALL)
        self._out_ns = ffi.new("edge_ns *")

    def add_app(self, weight: float = 1.0, *, archive: bool = False) -> int:
        """Adds an application with a relative weight under overload (0.001 to 1000).

        An *archive* application gets the capacity that live ones leave unused, and at least 1 %.
        """
        spec = ffi.new("edge_sched_app_spec *", (_weight_in_thousandths(weight), archive))
        app = ffi.new("edge_sched_app *")
        _check(lib.edge_sched_add_app(self._sched, spec, app), "max_apps")
        return int(app.id)

    def add_model(self, cost_ns: Sequence[int], *, devices: Iterable[int] = ()) -> int:
        """Adds a model with initial cost estimates for batches of 1 to ``len(cost_ns)`` items.

        Costs must not decrease with batch size. They are updated per device from :meth:`done`.
        *devices* lists the devices that can run the model; empty means all.
        """
        model = ffi.new("edge_sched_model *")
        device_mask = sum(1 << device for device in set(devices))
        costs = ffi.new("edge_ns[]", list(cost_ns))
        code = lib.edge_sched_add_model(self._sched, costs, len(costs), device_mask, model)
        if code == -errno.EINVAL:
            raise UsageError(
                f"invalid model with cost_ns={list(cost_ns)}, devices={sorted(set(devices))}: "
                f"expected 1 to {lib.EDGE_SCHED_BATCH_MAX} positive, non-decreasing costs, and "
                "devices of this scheduler"
            )
        _check(code, "max_models")
        return int(model.id)

    def set_device(self, model: int, device: int, cost_ns: Sequence[int] | None) -> bool:
        """Enables *model* on *device*, with an initial cost estimate for each batch size.

        A cost of None disables the model on that device and moves its queued jobs to its other
        devices. If it has no other device, nothing changes and the result is False.
        """
        costs = ffi.NULL if cost_ns is None else ffi.new("edge_ns[]", list(cost_ns))
        code = lib.edge_sched_set_device(self._sched, (model,), device, costs)
        if code == -errno.EBUSY:
            return False
        return _check(code) == 0

    def add_stream(
        self, app: int, model: int, *, period_ns: int, deadline_ns: int, depth: int = 1
    ) -> int:
        """Adds a stream whose queue holds *depth* jobs. A depth of 1 keeps only the latest job.

        Raises:
            AdmissionRefused: the deadline is too short to guarantee. The message gives the minimum.
        """
        stream = ffi.new("edge_sched_stream *")
        spec = ffi.new(
            "edge_sched_stream_spec *", ((app,), (model,), period_ns, deadline_ns, depth)
        )
        code = lib.edge_sched_add_stream(self._sched, spec, stream, self._out_ns)
        if code == -errno.EDQUOT:
            needed_ns = int(self._out_ns[0])
            raise AdmissionRefused(
                f"a deadline of {deadline_ns / 1e6:g} ms cannot be met on this node: the model "
                f"and the work that may run before it take {needed_ns / 1e6:g} ms; allow at least "
                "that, or use a smaller model",
                needed_ns=needed_ns,
            )
        _check(code, "max_streams")
        return int(stream.id)

    def remove_stream(self, stream: int) -> None:
        """Removes a stream. Its queued jobs are dropped (``shutdown``); running jobs complete."""
        _check(lib.edge_sched_remove_stream(self._sched, (stream,)))

    def remove_app(self, app: int) -> None:
        """Removes an application that has no streams. Its id may be reused.

        Raises:
            UsageError: it still has streams, or jobs of removed streams are running.
        """
        _check(lib.edge_sched_remove_app(self._sched, (app,)))

    def remove_model(self, model: int) -> None:
        """Removes a model that has no streams or reservations; see :meth:`remove_app`."""
        _check(lib.edge_sched_remove_model(self._sched, (model,)))

    def set_weight(self, app: int, weight: float) -> None:
        """Changes the weight of *app* (0.001 to 1000)."""
        _check(lib.edge_sched_set_weight(self._sched, (app,), _weight_in_thousandths(weight)))

    def submit(
        self, stream: int, job: int, *, items: int = 1, deadline_ns: int, now_ns: int
    ) -> bool:
        """Submits *job*, a caller-chosen id below 2**64, with an absolute deadline.

        Returns whether the job was queued. If not, it appears in :meth:`drops`, as does any older
        job that it displaced.

        Raises:
            SchedulerFull: ``max_jobs`` jobs are queued, running or uncollected in :meth:`drops`.
                The job was not submitted.
        """
        spec = self._job
        spec.stream.id = stream
        spec.items = items
        spec.job = job
        spec.deadline = deadline_ns
        return bool(_check(lib.edge_sched_submit(self._sched, spec, 1, now_ns), "max_jobs"))

    def next(self, device: int, now_ns: int) -> Batch | int | None:
        """Returns the batch that *device* should run now.

        Returns a time instead if nothing may start before a reserved job. Call again at that time,
        or after the next :meth:`submit`, :meth:`claim` or :meth:`done`. Returns None if there is
        nothing to run.

        Raises:
            UsageError: the device's previous batch is not done.
        """
        batch = self._batch
        code = lib.edge_sched_next(self._sched, device, batch, now_ns)
        if code > 0:  # the number of jobs
            jobs = tuple(ffi.unpack(batch.jobs, code))
            return Batch(batch.id, batch.model.id, jobs, batch.items, batch.ends)
        if code == -errno.EBUSY:
            raise UsageError(f"device {device} is still running a batch: call done() first")
        _check(code)
        return int(batch.wait_until) or None

    def done(self, batch_id: int, now_ns: int, *, took_ns: int, ok: bool = True) -> None:
        """Reports that a batch completed after *took_ns* of device time.

        A failed batch does not update the cost estimate.
        """
        _check(lib.edge_sched_done(self._sched, batch_id, took_ns, ok, now_ns))

    def drops(self) -> list[tuple[int, str]]:
        """Returns each dropped job once, oldest first, with the reason used in result records."""
        dropped_jobs: list[tuple[int, str]] = []
        while count := lib.edge_sched_drops(self._sched, self._drops, _DROPS_PER_CALL):
            for index in range(count):
                drop = self._drops[index]
                dropped_jobs.append((drop.job, _REASONS[drop.reason]))
        return dropped_jobs

    def shutdown(self) -> None:
        """Drops all queued jobs and cancels all reservations. Later submissions are dropped."""
        _check(lib.edge_sched_shutdown(self._sched))

    def reserve(
        self, model: int, items: int, *, release_ns: int, deadline_ns: int, now_ns: int
    ) -> Reservation | None:
        """Reserves time for another node's job, or returns None if that would break a deadline.

        The reservation holds regardless of later submissions if it is claimed by *release_ns*.
        """
        reservation = ffi.new("edge_sched_reservation *")
        code = lib.edge_sched_reserve(
            self._sched, (model,), items, release_ns, deadline_ns, now_ns, reservation, self._out_ns
        )
        if code == -errno.EAGAIN:
            return None
        _check(code, "max_reservations")
        return Reservation(int(reservation.id), int(self._out_ns[0]))

    def quote(
        self, model: int, items: int, *, release_ns: int, deadline_ns: int, now_ns: int
    ) -> int | None:
        """Returns the completion time that :meth:`reserve` would give, without reserving."""
        code = lib.edge_sched_quote(
            self._sched, (model,), items, release_ns, deadline_ns, now_ns, self._out_ns
        )
        if code == -errno.EAGAIN or _check(code, "max_reservations") != 0:
            return None
        return int(self._out_ns[0])

    def claim(self, reservation: Reservation, job: int, *, now_ns: int) -> bool:
        """Converts a reservation whose data has arrived into the submitted job *job*.

        Returns False if the data arrived after the release time and the job no longer fits. The job
        then appears in :meth:`drops`.

        Raises:
            KeyError: the reservation was cancelled, claimed or has expired. Nothing was submitted.
        """
        code = lib.edge_sched_claim(self._sched, (reservation.id,), job, now_ns)
        if code == -errno.ENOENT:
            raise KeyError(f"reservation {reservation.id} is no longer open")
        return bool(_check(code, "max_jobs"))

    def cancel(self, reservation: Reservation) -> bool:
        """Cancels a reservation. Returns False if it was no longer open."""
        code = lib.edge_sched_cancel(self._sched, (reservation.id,))
        if code == -errno.ENOENT:
            return False
        _check(code)
        return True

    def expire(self, now_ns: int) -> int:
        """Removes reservations whose data is more than 100 ms overdue, and returns their number."""
        return _check(lib.edge_sched_expire(self._sched, now_ns))

    def cost(self, model: int, batch: int, *, device: int = 0) -> int:
        """Returns the current estimate of the mean cost of a batch, in nanoseconds."""
        return int(self._cost(model, batch, device))

    def cost_upper(self, model: int, batch: int, *, device: int = 0) -> int:
        """Returns the cost estimate used for deadline tests, which 1 batch in 64 exceeds."""
        self._cost(model, batch, device)
        return int(self._out_ns[0])

    def _cost(self, model: int, batch: int, device: int) -> int:
        """Returns the mean cost, and leaves the upper estimate in ``_out_ns``."""
        mean_ns: int = lib.edge_sched_cost(self._sched, (model,), device, batch, self._out_ns)
        if not mean_ns:
            raise UsageError(f"model {model} has no batch of {batch} on device {device}")
        return mean_ns

    def stats(self) -> dict[str, int]:
        """Returns cumulative counters; submitted = done + dropped + queued + running always holds.

        ``late`` and ``failed`` are included in ``done``. The ``dropped_<reason>`` counters add up
        to ``dropped``.
        """
        c_stats = ffi.new("edge_sched_stats *")
        _check(lib.edge_sched_get_stats(self._sched, c_stats))

        counts = {name: int(getattr(c_stats, name)) for name in _COUNTS}
        counts["dropped"] = int(c_stats.dropped[0])  # the total; the other entries are by reason
        for number, reason in _REASONS.items():
            counts[f"dropped_{reason}"] = int(c_stats.dropped[number])
        return counts

    def app_stats(self, app: int) -> dict[str, int]:
        """Returns an application's counters.

        ``keep_ppm`` is the share of its jobs that it is entitled to, in parts per million.
        """
        c_stats = ffi.new("edge_sched_app_stats *")
        _check(lib.edge_sched_get_app_stats(self._sched, (app,), c_stats))
        return {name: int(getattr(c_stats, name)) for name in _APP_COUNTS}


def _scalar_fields(struct: str) -> list[str]:
    return [name for name, field in ffi.typeof(struct).fields if field.type.kind == "primitive"]


_COUNTS = _scalar_fields("edge_sched_stats")
_APP_COUNTS = _scalar_fields("edge_sched_app_stats")


def _weight_in_thousandths(weight: float) -> int:
    if not 0.001 <= weight <= 1000:
        raise UsageError(f"weight is {weight}; it must be between 0.001 and 1000")
    return round(weight * 1000)


def _check(code: Any, pool: str = "") -> int:
    """Returns a C call's result, or raises its error. *pool* names the limit that it may hit."""
    if code >= 0:
        return int(code)
    if code == -errno.ENOSPC:
        raise SchedulerFull(
            f"all of the scheduler's {pool} are in use; create it with a higher limit"
        )
    text = ffi.string(lib.edge_strerror(code)).decode()
    raise UsageError(f"the scheduler rejected the call: {text} (an argument may be out of range)")
