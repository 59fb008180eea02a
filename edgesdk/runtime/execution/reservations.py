"""Reserves time on a node's devices for frame groups whose data has not arrived yet.

A reservation guarantees that a group ends by its deadline, if it is *claimed* with the data by its
*release time*. The scheduler reserves one batch at a time, so a larger group has several.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from edgesdk.core.sched import Reservation, Scheduler, SchedulerFull
from edgesdk.runtime.execution.request import Runnable, batch_sizes
from edgesdk.support.time_units import MILLISECOND

# The scheduler discards a reservation this long after its release time.
_GRACE_NS = 100 * MILLISECOND


@dataclass(frozen=True, slots=True)
class GroupReservation:
    """Holds the reservations of one group: *items* of *model*, whose data comes by *release_ns*."""

    ends_ns: int
    model: Runnable
    items: int
    release_ns: int
    reservations: tuple[Reservation, ...]


class Reservations:
    """Makes and keeps the reservations on *scheduler*, which knows models by *model_numbers*.

    The *timing* arguments are ``release_ns``, ``deadline_ns`` and ``now_ns``, as in
    :meth:`Scheduler.reserve`. Not thread-safe: its owner holds the scheduler's lock.
    """

    def __init__(self, scheduler: Scheduler, model_numbers: Mapping[Runnable, int]) -> None:
        self._scheduler = scheduler
        self._model_numbers = model_numbers
        self._unclaimed: dict[int, GroupReservation] = {}  # by the id of its first reservation

    def quote(self, model: Runnable, items: int, **timing: int) -> int | None:
        """Returns when a group would end if :meth:`make` reserved it; None if it does not fit."""
        if items <= model.max_batch:
            try:
                return self._scheduler.quote(self._model_numbers[model], items, **timing)
            except (KeyError, SchedulerFull):
                return None

        # The scheduler quotes single batches only, so reserve all of them on trial.
        group = self._reserve_batches(model, items, **timing)
        if group is None:
            return None
        self._cancel_all(group.reservations)
        return group.ends_ns

    def make(self, model: Runnable, items: int, **timing: int) -> GroupReservation | None:
        """Reserves time for a group. Returns None if it, or another reservation, would be late."""
        self._forget_expired(timing["now_ns"])
        group = self._reserve_batches(model, items, **timing)
        if group is not None:
            self._unclaimed[group.reservations[0].id] = group
        return group

    def take(self, group: GroupReservation) -> bool:
        """Removes *group*, to be claimed now. Returns False if it is no longer reserved."""
        return self._unclaimed.pop(group.reservations[0].id, None) is not None

    def cancel(self, group: GroupReservation) -> None:
        """Releases the time of *group*. Does nothing if it was claimed or has expired."""
        if self.take(group):
            self._cancel_all(group.reservations)

    def job_counts(self, now_ns: int) -> Counter[tuple[Runnable, int]]:
        """Returns the number of reserved batches by (model, number of images)."""
        self._forget_expired(now_ns)
        counts: Counter[tuple[Runnable, int]] = Counter()
        for group in self._unclaimed.values():
            for size in batch_sizes(group.items, group.model.max_batch):
                counts[group.model, size] += 1
        return counts

    def _reserve_batches(
        self, model: Runnable, items: int, **timing: int
    ) -> GroupReservation | None:
        """Reserves all batches of a group, or none."""
        reservations: list[Reservation] = []
        for size in batch_sizes(items, model.max_batch):
            try:
                reservation = self._scheduler.reserve(self._model_numbers[model], size, **timing)
            except (KeyError, SchedulerFull):
                reservation = None
            if reservation is None:
                self._cancel_all(reservations)
                return None
            reservations.append(reservation)

        ends_ns = max(reservation.ends_ns for reservation in reservations)
        return GroupReservation(ends_ns, model, items, timing["release_ns"], tuple(reservations))

    def _cancel_all(self, reservations: Iterable[Reservation]) -> None:
        for reservation in reservations:
            self._scheduler.cancel(reservation)

    def _forget_expired(self, now_ns: int) -> None:
        self._scheduler.expire(now_ns)
        for key, group in list(self._unclaimed.items()):
            if group.release_ns + _GRACE_NS < now_ns:
                del self._unclaimed[key]
