"""The measured costs of models: their cache, and the batch sizes that follow from them."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import accumulate
from pathlib import Path

import msgspec
import numpy as np

from edgesdk.inference import IOSpec, Session
from edgesdk.inference.session import rows_agree
from edgesdk.runtime.execution.request import MAX_GROUP
from edgesdk.support.files import write_atomically

_MAX_ENTRIES = 2000
_MAX_BYTES = 4 << 20
# A larger batch is used only if its cost per item is below this fraction of the next smaller one's.
_MIN_BATCH_SAVING = 0.95


class BenchmarkCache:
    """Caches measured inference times in a file, as nanoseconds by key.

    An unusable file only causes a new measurement. Not thread-safe. Several processes may share the
    file; the last writer wins.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._costs_ns: dict[str, int] = {}
        with suppress(OSError, msgspec.DecodeError), path.open("rb") as file:
            self._costs_ns = msgspec.json.decode(file.read(_MAX_BYTES), type=dict[str, int])
        self.get = self._costs_ns.get

    def put(self, key: str, nanoseconds: int) -> None:
        """Stores *nanoseconds* for *key*, evicting the oldest keys beyond the limit."""
        self._costs_ns.pop(key, None)
        self._costs_ns[key] = nanoseconds
        while len(self._costs_ns) > _MAX_ENTRIES:
            del self._costs_ns[next(iter(self._costs_ns))]
        if self._path != Path(os.devnull):
            with suppress(OSError):
                write_atomically(self._path, msgspec.json.encode(self._costs_ns))


def worthwhile_sizes(costs: Mapping[int, int]) -> tuple[int, ...]:
    """Returns the batch sizes that lower the cost per item. On a CPU that is often only 1."""
    sizes = [1]
    for size in sorted(costs):
        if size > 1 and costs[size] / size < _MIN_BATCH_SAVING * costs[sizes[-1]] / sizes[-1]:
            sizes.append(size)
    return tuple(sizes)


def equal_sizes(session: Session, spec: IOSpec, sizes: Sequence[int]) -> tuple[int, ...]:
    """Returns those of *sizes* whose results are bit-identical to single inferences: a runtime may
    use other kernels for a batch."""
    run = session.infer
    return tuple(
        size
        for size in sizes
        if size == 1 or rows_agree(spec.inputs, run, run, size, np.array_equal)
    )


def cost_by_items(
    costs: Mapping[int, int], sizes: Sequence[int], serial_ns: int
) -> tuple[int, ...]:
    """Returns the non-decreasing costs of 1, 2, ... items.

    Each is the cost of the smallest batch that holds the items. Beyond the largest batch, it is the
    cost of consecutive batches, up to *serial_ns*.
    """
    padded_sizes = [
        next(size for size in sizes if size >= items) for items in range(1, sizes[-1] + 1)
    ]
    item_costs = list(accumulate((max(1, costs[size]) for size in padded_sizes), max))
    max_batch, full = len(item_costs), item_costs[-1]
    while len(item_costs) < MAX_GROUP and item_costs[-max_batch] + full <= serial_ns:
        item_costs.append(item_costs[-max_batch] + full)
    return tuple(item_costs)
