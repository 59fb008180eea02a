"""The measured costs of models: their cache, and the batch sizes that follow from them."""

from __future__ import annotations

import os
import statistics
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
import numpy as np

from edgesdk.inference import IOSpec, Session
from edgesdk.inference.session import rows_agree
from edgesdk.support.files import write_atomically
from edgesdk.support.time_units import SECOND

_MAX_ENTRIES = 2000
_MAX_BYTES = 4 << 20
# A larger batch is used only if its cost per item is below this fraction of the next smaller one's.
_MIN_BATCH_SAVING = 0.95
# Beyond this, one timing after the first inference is precise enough.
_SLOW_NS = 40_000_000
_COMPARISON_S = 0.5
_FEWEST_ROUNDS = 3
_MOST_ROUNDS = 25


class BenchmarkCache:
    """Caches measured inference times in a file, as nanoseconds by key.

    An unusable file only causes a new measurement. Thread-safe. Several processes may share the
    file.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._costs_ns: dict[str, int] = {}
        self._is_saved = True
        self._lock = threading.RLock()
        self.get = self._costs_ns.get
        self.refresh()

    def refresh(self) -> None:
        """Reads the entries that other processes have stored."""
        if not self._is_saved:
            return  # the file is older
        with self._lock, suppress(OSError, msgspec.DecodeError), self._path.open("rb") as file:
            self._costs_ns.update(msgspec.json.decode(file.read(_MAX_BYTES), type=dict[str, int]))

    def put(self, key: str, nanoseconds: int) -> None:
        """Stores *nanoseconds* for *key*, evicting the oldest keys beyond the limit."""
        with self._lock:
            self.refresh()
            self._costs_ns.pop(key, None)
            self._costs_ns[key] = nanoseconds
            while len(self._costs_ns) > _MAX_ENTRIES:
                del self._costs_ns[next(iter(self._costs_ns))]

            self._is_saved = False
            if self._path != Path(os.devnull):
                with suppress(OSError):
                    write_atomically(self._path, msgspec.json.encode(self._costs_ns))
                    self._is_saved = True


def warm_up(session: Session) -> dict[int, int]:
    """Warms up a session on the CPU, and returns the duration of each batch size."""
    costs = session.warm(rounds=2)
    if quick_sizes := [size for size, cost in costs.items() if cost < _SLOW_NS]:
        for size, cost in session.warm(quick_sizes, rounds=1).items():
            costs[size] = min(costs[size], cost)
    return costs


def cpu_time_ns(session: Session, rounds: int) -> int:
    """Returns the least CPU time of up to *rounds* inferences, of which a slow model runs fewer."""
    threads = max(1, session.describe().threads)
    times_ns: list[int] = []
    while len(times_ns) < rounds and sum(times_ns[1:]) < _COMPARISON_S * SECOND:
        start_ns = time.process_time_ns()
        duration_ns = session.warm((1,), rounds=1)[1]
        # The process's time includes its other threads, and the duration other processes.
        times_ns.append(min(time.process_time_ns() - start_ns, threads * duration_ns))
    return max(1, min(times_ns))


def costs_under_load(session: Session, single_ns: int, check: Callable[[], None]) -> dict[int, int]:
    """Returns the duration of each batch size on an idle device, measured on a busy one.

    *single_ns* is the duration of one image on the idle device. *check* is called between
    inferences, and may raise.

    Each batch is timed against as many single inferences, so that other work disturbs both alike.
    """

    def duration_ns(size: int) -> int:
        check()
        return session.warm((size,), rounds=1)[size]

    costs = {1: single_ns}
    for size in session.describe().batches[1:]:
        ratios: list[float] = []
        until_s = time.monotonic() + _COMPARISON_S
        while len(ratios) < _MOST_ROUNDS:
            if len(ratios) >= _FEWEST_ROUNDS and time.monotonic() >= until_s:
                break
            batch_ns = duration_ns(size)
            singles_ns = sum(duration_ns(1) for _ in range(size))
            ratios.append(batch_ns / max(1, singles_ns))
        costs[size] = int(statistics.median(ratios) * size * single_ns)
    return costs


def worthwhile_sizes(costs: Mapping[int, int]) -> tuple[int, ...]:
    """Returns the batch sizes that lower the cost per item. On a CPU that is often only 1."""
    sizes = [1]
    for size in sorted(costs):
        previous_size = sizes[-1]
        max_cost_per_item = _MIN_BATCH_SAVING * costs[previous_size] / previous_size
        if size > 1 and costs[size] / size < max_cost_per_item:
            sizes.append(size)
    return tuple(sizes)


def equal_sizes(session: Session, spec: IOSpec, sizes: Sequence[int]) -> tuple[int, ...]:
    """Returns those of *sizes* whose results are bit-identical to single inferences.

    A runtime may use other kernels for a batch.
    """
    run = session.infer
    return tuple(
        size
        for size in sizes
        if size == 1 or rows_agree(spec.inputs, run, run, size, np.array_equal)
    )


def cost_by_items(
    costs: Mapping[int, int], sizes: Sequence[int], serial_ns: int, max_items: int
) -> tuple[int, ...]:
    """Returns the non-decreasing costs of 1, 2, ... items.

    Each is the cost of the smallest batch of *sizes* that holds the items. More items than the
    largest batch holds run as consecutive batches. The result covers those up to *max_items*, as
    long as all their batches together take at most *serial_ns*.
    """
    max_batch = sizes[-1]
    item_costs: list[int] = []
    cost = 1
    for item_count in range(1, max_batch + 1):
        batch_size = next(size for size in sizes if size >= item_count)
        cost = max(cost, costs[batch_size])
        item_costs.append(cost)

    full_batch_cost = item_costs[-1]
    for item_count in range(max_batch + 1, max_items + 1):
        remaining_count = item_count - max_batch
        cost = full_batch_cost + item_costs[remaining_count - 1]
        if cost > serial_ns:
            break
        item_costs.append(cost)
    return tuple(item_costs)
