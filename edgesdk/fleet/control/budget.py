"""Tracks the amount spent on machines and the remaining budget, in memory or in a file."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec

from edgesdk.errors import UsageError
from edgesdk.support.files import write_atomically
from edgesdk.support.stores import DamagedDocument, read_document

log = logging.getLogger(__name__)

_FORMAT = 1
_MAX_BYTES = 4 << 20
_STEP_S = 60.0  # of a forecast
_ENDLESS_S = 1e9
_ROUNDING_ERROR = 1e-9


class _Rental(NamedTuple):
    """A machine that has been billed at *price* dollars per hour since *since_s*."""

    price: float
    since_s: float


class _Commitment(NamedTuple):
    """The dollars that are due at the time *at_s*."""

    at_s: float
    usd: float


class Budget:
    """Limits total spending to *usd* (default: unlimited), billed per started *billed_s* seconds.

    A machine is launched only if the budget covers all machines until the end of their current
    billing periods. The budget is therefore never exceeded if the machines returned by
    :meth:`must_stop` are terminated before their next period starts. Times are seconds of one
    clock.
    """

    def __init__(self, usd: float = 1e12, *, billed_s: float = 3600.0) -> None:
        if not usd >= 0 or math.isinf(usd):
            raise UsageError(f"invalid budget {usd}: expected dollars, 0 or more")
        if not billed_s > 0:
            raise UsageError(f"invalid billing increment {billed_s} s: expected more than 0")
        self.usd = usd
        self.billed_s = billed_s
        self._ended_usd = 0.0  # the cost of the machines that have been terminated
        self._running: dict[str, _Rental] = {}
        # Caches `committed`, because all machines of a plan are launched at one time.
        self._commitment: _Commitment | None = None

    def may_launch(self, price: float, now_s: float) -> bool:
        """Returns whether the budget allows another machine at *price* dollars per hour."""
        return self.committed(now_s) + price * self.billed_s / 3600 <= self.usd + _ROUNDING_ERROR

    def record_launch(self, machine: str, price: float, now_s: float) -> None:
        """Begins the payment for a machine at *price* dollars per hour."""
        cached = self._commitment
        if cached is not None and cached.at_s == now_s and machine not in self._running:
            self._commitment = _Commitment(now_s, cached.usd + self._cost(price, now_s, now_s))
        else:
            self._commitment = None
        self._running[machine] = _Rental(price, now_s)

    @contextmanager
    def batched(self) -> Iterator[None]:
        """Groups many changes, so that a stored budget is written once."""
        yield

    def is_billed(self, machine: str) -> bool:
        """Returns whether the machine is being paid for."""
        return machine in self._running

    @property
    def machines(self) -> Collection[str]:
        """Returns the machines that are being paid for."""
        return self._running.keys()

    def returned(self, machine: str, now_s: float) -> None:
        """Ends the payment for a machine; unknown ones are ignored."""
        price, since_s = self._running.pop(machine, _Rental(0.0, now_s))
        self._ended_usd += self._cost(price, since_s, now_s)
        self._commitment = None

    def committed(self, now_s: float) -> float:
        """Returns the dollars that are due even if every machine is terminated now."""
        if self._commitment is None or self._commitment.at_s != now_s:
            self._commitment = _Commitment(now_s, self._total_cost(now_s))
        return self._commitment.usd

    def must_stop(self, now_s: float, within_s: float) -> list[str]:
        """Returns the machines to terminate because the budget cannot cover their next period.

        Only periods that start within *within_s* seconds count. The most expensive machines come
        first, and no more are returned than necessary.
        """
        horizon_s = now_s + within_s
        due_usd = self._total_cost(horizon_s)
        by_price = sorted(self._running.items(), key=lambda item: -item[1].price)
        to_terminate = []
        for machine, (price, since_s) in by_price:
            if due_usd <= self.usd + _ROUNDING_ERROR:
                break
            saved_usd = self._cost(price, since_s, horizon_s) - self._cost(price, since_s, now_s)
            if saved_usd > 0:
                due_usd -= saved_usd
                to_terminate.append(machine)
        return to_terminate

    def covered_until(self, now_s: float, within_s: float) -> dict[str, float]:
        """Returns the end of each machine's last period, if all run until :meth:`must_stop` names
        them, when it is asked with *within_s*."""
        future = Budget(self.usd, billed_s=self.billed_s)
        future._ended_usd, future._running = self._ended_usd, dict(self._running)
        ends_s = dict.fromkeys(self._running, now_s + _ENDLESS_S)
        at_s = now_s
        while at_s < now_s + _ENDLESS_S and any(one.price for one in future._running.values()):
            for machine in future.must_stop(at_s, max(within_s, _STEP_S)):
                since_s = self._running[machine].since_s
                ends_s[machine] = since_s + self._periods(since_s, at_s) * self.billed_s
                future.returned(machine, at_s)
            at_s += max(_STEP_S, future._further_s(at_s, 0.0) - self.billed_s - within_s)
        return ends_s

    def covered_for_new(self, price: float, planned_price: float, now_s: float) -> float:
        """Returns for how many seconds a further machine at *price* can run beside all others. The
        whole fleet may soon cost *planned_price* dollars per hour."""
        running_price = sum(rental.price for rental in self._running.values())
        return self.billed_s + self._further_s(now_s, max(price, planned_price - running_price))

    def _further_s(self, now_s: float, added_price: float) -> float:
        """Returns for how long after their present periods all machines can run on, with further
        ones that cost *added_price* dollars per hour."""
        hours = self.billed_s / 3600
        price = added_price + sum(rental.price for rental in self._running.values())
        left_usd = self.usd - self.committed(now_s) - added_price * hours + _ROUNDING_ERROR
        return max(0, left_usd // (price * hours)) * self.billed_s if price else 0.0

    def _total_cost(self, until_s: float) -> float:
        """Returns the dollars for all machines if the running ones end at *until_s*."""
        costs = (self._cost(price, since_s, until_s) for price, since_s in self._running.values())
        return self._ended_usd + sum(costs)

    def _cost(self, price: float, since_s: float, until_s: float) -> float:
        return price * self._periods(since_s, until_s) * self.billed_s / 3600

    def _periods(self, since_s: float, until_s: float) -> int:
        return max(1, math.ceil((until_s - since_s) / self.billed_s - _ROUNDING_ERROR))


class _Paid(msgspec.Struct, forbid_unknown_fields=True):
    price: float
    since_utc_s: float


class _File(msgspec.Struct, forbid_unknown_fields=True):
    schema: int
    ended_usd: float
    running: dict[str, _Paid]
    as_of_utc_s: float


class Account(Budget):
    """Keeps a :class:`Budget` of *usd* whose spending is stored in the file *path*.

    Times are ``time.monotonic`` values, but are stored as UTC because the file outlives a reboot.
    If the clock was set back in between, a machine's time is reduced by that much, but not below
    zero. After the start, a write failure is reported and accounting continues in memory.

    :raises UsageError: the budget is invalid, or *path* is not a spending record.
    """

    def __init__(self, path: Path, usd: float, *, billed_s: float = 3600.0) -> None:
        super().__init__(usd, billed_s=billed_s)
        self.path = path
        self._batch_changes: int | None = None  # their number so far; None outside a batch
        self._written_s = time.monotonic()  # when the file was last written
        record = _read(path)
        if record is None:
            return
        now_s = time.monotonic()
        now_utc_s = time.time()

        def to_monotonic(utc_s: float) -> float:
            return now_s - max(0.0, now_utc_s - utc_s)

        self._ended_usd = record.ended_usd
        self._running = {
            id_: _Rental(paid.price, to_monotonic(paid.since_utc_s))
            for id_, paid in record.running.items()
        }
        self._written_s = to_monotonic(record.as_of_utc_s)

    def begin(self, existing: Collection[str], *, ended_with_it: bool) -> None:
        """Settles machines that are not *existing* any more.

        With *ended_with_it*, they stopped with the previous manager and are charged until this
        account was last written. Otherwise their end is unknown, and they are charged until now.

        :raises UsageError: the file cannot be written.
        """
        until_s = self._written_s if ended_with_it else time.monotonic()
        for id_ in [id_ for id_ in self._running if id_ not in existing]:
            super().returned(id_, until_s)
        self._write()

    def record_launch(self, machine: str, price: float, now_s: float) -> None:
        super().record_launch(machine, price, now_s)
        self.keep()

    def returned(self, machine: str, now_s: float) -> None:
        super().returned(machine, now_s)
        self.keep()

    @contextmanager
    def batched(self) -> Iterator[None]:
        self._batch_changes = 0
        try:
            yield
        finally:
            changes, self._batch_changes = self._batch_changes, None
            if changes:
                self.keep()

    def keep(self) -> None:
        """Writes the file, whole or not at all."""
        if self._batch_changes is not None:
            self._batch_changes += 1
            # The 1st, 2nd, 4th... change is saved at once: a crash loses at most half of a batch.
            if self._batch_changes.bit_count() > 1:
                return
        try:
            self._write()
        except UsageError as error:
            log.error("%s", error)

    def _write(self) -> None:
        now_s = time.monotonic()
        now_utc_s = time.time()
        self._written_s = now_s
        running = {
            id_: _Paid(price, now_utc_s - (now_s - since))
            for id_, (price, since) in self._running.items()
        }
        data = msgspec.json.encode(_File(_FORMAT, self._ended_usd, running, now_utc_s))
        try:
            write_atomically(self.path, data, durable=True)
        except OSError as error:
            raise UsageError(
                f"{self.path}: cannot save the spending record: {error.strerror}"
            ) from None


def _read(path: Path) -> _File | None:
    try:
        record = read_document(path, _File, _FORMAT, max_bytes=_MAX_BYTES)
        if record is not None:
            amounts = [record.ended_usd, *(paid.price for paid in record.running.values())]
            if record.schema != _FORMAT or not all(amount >= 0 for amount in amounts):
                raise DamagedDocument("unsupported version, or negative amounts")
    except OSError as error:
        raise UsageError(f"{path}: cannot read the spending record: {error.strerror}") from None
    except DamagedDocument as error:
        raise UsageError(
            f"{path} is not a valid spending record ({error}); remove it to start at 0"
        ) from None
    return record
