"""Tracks the amount spent on machines and the remaining budget. Pure."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from edgesdk.errors import UsageError
from edgesdk.support.files import write_atomically
from edgesdk.support.stores import DamagedDocument, read_document

log = logging.getLogger(__name__)

_FORMAT = 1
_MAX_BYTES = 4 << 20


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
        self._ended = 0.0
        self._running: dict[str, tuple[float, float]] = {}
        self._due: tuple[float, float] | None = None  # a time, and the dollars committed then

    def may_launch(self, price: float, now_s: float) -> bool:
        """Returns whether the budget allows another machine at *price* dollars per hour."""
        return self.committed(now_s) + price * self.billed_s / 3600 <= self.usd + 1e-9

    def record_launch(self, machine: str, price: float, now_s: float) -> None:
        if self._due is not None and self._due[0] == now_s and machine not in self._running:
            self._due = now_s, self._due[1] + self._cost(price, now_s, now_s)
        else:
            self._due = None
        self._running[machine] = (price, now_s)

    @contextmanager
    def batched(self) -> Iterator[None]:
        """Groups many changes, so that a stored budget is written once."""
        yield

    def is_billed(self, machine: str) -> bool:
        """Returns whether the machine is being paid for."""
        return machine in self._running

    @property
    def machines(self) -> Collection[str]:
        """Returns those that are being paid for."""
        return self._running.keys()

    def returned(self, machine: str, now_s: float) -> None:
        """Ends the payment for a machine; unknown ones are ignored."""
        price, since = self._running.pop(machine, (0.0, now_s))
        self._ended += self._cost(price, since, now_s)
        self._due = None

    def committed(self, now_s: float) -> float:
        """Dollars that are due even if every machine is terminated now."""
        if self._due is None or self._due[0] != now_s:  # a whole plan is launched at one time
            running = (self._cost(price, since, now_s) for price, since in self._running.values())
            self._due = now_s, self._ended + sum(running)
        return self._due[1]

    def must_stop(self, now_s: float, within_s: float) -> list[str]:
        """Returns the machines to terminate because the budget cannot cover their next period.

        Only periods that start within *within_s* seconds count. The most expensive machines come
        first, and no more are returned than necessary.
        """
        horizon_s = now_s + within_s
        due = self._ended + sum(self._cost(p, s, horizon_s) for p, s in self._running.values())
        stop = []
        for machine, (price, since) in sorted(self._running.items(), key=lambda item: -item[1][0]):
            if due <= self.usd + 1e-9:
                break
            saved = self._cost(price, since, horizon_s) - self._cost(price, since, now_s)
            if saved > 0:
                due -= saved
                stop.append(machine)
        return stop

    def _cost(self, price: float, since: float, now_s: float) -> float:
        periods = max(1, math.ceil((now_s - since) / self.billed_s - 1e-9))
        return price * periods * self.billed_s / 3600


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
        self._deferred: int | None = None  # the changes in the current batch
        self._seen_s = time.monotonic()
        before = _read(path)
        if before is None:
            return
        now_s, now_utc_s = time.monotonic(), time.time()

        def to_monotonic(utc_s: float) -> float:
            return now_s - max(0.0, now_utc_s - utc_s)

        self._ended = before.ended_usd
        self._running = {
            id_: (paid.price, to_monotonic(paid.since_utc_s))
            for id_, paid in before.running.items()
        }
        self._seen_s = to_monotonic(before.as_of_utc_s)

    def begin(self, existing: Collection[str], *, ended_with_it: bool) -> None:
        """Settles machines that are not *existing* any more.

        With *ended_with_it*, they stopped with the previous manager and are charged until this
        account was last written. Otherwise their end is unknown, and they are charged until now.

        :raises UsageError: the file cannot be written.
        """
        until_s = self._seen_s if ended_with_it else time.monotonic()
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
        self._deferred = 0
        try:
            yield
        finally:
            changes, self._deferred = self._deferred, None
            if changes:
                self.keep()

    def keep(self) -> None:
        """Writes the file, whole or not at all."""
        if self._deferred is not None:
            self._deferred += 1
            # The 1st, 2nd, 4th... change is saved at once: a crash loses at most half of a batch.
            if self._deferred.bit_count() > 1:
                return
        try:
            self._write()
        except UsageError as error:
            log.error("%s", error)

    def _write(self) -> None:
        now_s, now_utc_s = time.monotonic(), time.time()
        self._seen_s = now_s
        running = {
            id_: _Paid(price, now_utc_s - (now_s - since))
            for id_, (price, since) in self._running.items()
        }
        data = msgspec.json.encode(_File(_FORMAT, self._ended, running, now_utc_s))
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
