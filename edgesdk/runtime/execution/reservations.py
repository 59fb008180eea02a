"""Reserves time on a node's devices for offloaded groups that have not arrived yet."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from edgesdk.core.sched import Reservation, Scheduler, SchedulerFull
from edgesdk.runtime.execution.request import Runnable, batch_sizes

# The scheduler discards a reservation this long after its release time.
_GRACE_NS = 100_000_000


@dataclass(frozen=True, slots=True)
class GroupReservation:
    """Holds the reservations of one group: *items* of *model*, whose data come by *release_ns*."""

    ends_ns: int
    model: Runnable
    items: int
    release_ns: int
    reservations: tuple[Reservation, ...]


class Reservations:
    """Makes and keeps the reservations on *scheduler*, which knows models by *numbers*. Not
    thread-safe: its owner holds the scheduler's lock."""

    def __init__(self, scheduler: Scheduler, numbers: Mapping[Runnable, int]) -> None:
        self._scheduler = scheduler
        self._numbers = numbers
        self._open: dict[int, GroupReservation] = {}

    def quote(self, model: Runnable, items: int, **timing: int) -> int | None:
        """Returns when such a group would end if :meth:`make` reserved it; None where it would be
        too late."""
        if items <= model.max_batch:
            try:
                return self._scheduler.quote(self._numbers[model], items, **timing)
            except (KeyError, SchedulerFull):
                return None
        reserved = self._make(model, items, **timing)
        if reserved is None:
            return None
        self._cancel(reserved.reservations)
        return reserved.ends_ns

    def make(self, model: Runnable, items: int, **timing: int) -> GroupReservation | None:
        """Reserves time that is guaranteed if it is claimed by the release time. Returns None if
        that would break another reservation.

        *timing* holds ``release_ns``, ``deadline_ns`` and ``now_ns``, as in
        :meth:`Scheduler.reserve`.
        """
        self._forget_expired(timing["now_ns"])
        reserved = self._make(model, items, **timing)
        if reserved is not None:
            self._open[reserved.reservations[0].id] = reserved
        return reserved

    def take(self, reserved: GroupReservation) -> bool:
        """Removes *reserved*, to be claimed now; False if it was claimed, cancelled or has
        expired."""
        return self._open.pop(reserved.reservations[0].id, None) is not None

    def cancel(self, reserved: GroupReservation) -> None:
        """Releases the reservation. Does nothing if it was claimed or has expired."""
        if self.take(reserved):
            self._cancel(reserved.reservations)

    def work(self, now_ns: int) -> Counter[tuple[Runnable, int]]:
        """Returns how many jobs of each model and size are reserved."""
        self._forget_expired(now_ns)
        promises = self._open.values()
        return Counter(
            (p.model, n) for p in promises for n in batch_sizes(p.items, p.model.max_batch)
        )

    def _make(self, model: Runnable, items: int, **timing: int) -> GroupReservation | None:
        reservations: list[Reservation] = []
        for count in batch_sizes(items, model.max_batch):
            try:
                reservation = self._scheduler.reserve(self._numbers[model], count, **timing)
            except (KeyError, SchedulerFull):
                reservation = None
            if reservation is None:
                self._cancel(reservations)
                return None
            reservations.append(reservation)
        ends = max(reservation.ends_ns for reservation in reservations)
        return GroupReservation(ends, model, items, timing["release_ns"], tuple(reservations))

    def _cancel(self, reservations: Iterable[Reservation]) -> None:
        for reservation in reservations:
            self._scheduler.cancel(reservation)

    def _forget_expired(self, now_ns: int) -> None:
        self._scheduler.expire(now_ns)
        for key, reserved in list(self._open.items()):
            if reserved.release_ns + _GRACE_NS < now_ns:
                del self._open[key]
