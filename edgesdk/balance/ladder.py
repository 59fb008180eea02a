"""Graceful degradation: trades accuracy for throughput under overload.

Each stream has a ladder: its inference configurations from the most accurate to the cheapest, each
with a measured accuracy. Nodes exchange their frame loss ratio and the accuracy that they give up
per unit of accelerator time. All nodes act on the mean, so the cluster first degrades the stream
that loses the least accuracy, whichever node it is on.
"""

from __future__ import annotations

import math
import random
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from edgesdk.support.time_units import SECOND

PERIOD_NS = SECOND
"""Between two calls of :meth:`LadderPolicy.update`."""

_BEGIN, _LOST = 0.08, 0.04
"""The frame loss ratios at which degradation starts, and at which it continues. Bursts cause some
loss even below a load of 1, and degrading would cost more than those frames.
"""
_CALM = 0.02
_FULL = 0.9
"""The utilisation above which accuracy is not raised."""
_FITS = 0.95
"""The highest predicted utilisation at which a more accurate rung is chosen."""
_CALM_PERIOD_NS = 2 * SECOND
"""How long the load must stay low before accuracy is raised again."""
_RISE, _FALL = 5.0, 1.5
"""How fast the price reacts to lost frames and to idle capacity."""
_MAX_FALL = 0.2
_PEER_PRICE_WEIGHT = 0.2
"""The fraction by which a node's price approaches the cluster's mean in each period."""
_MEMORY = 0.5
"""The weight of the previous period."""


class Rung(NamedTuple):
    """One inference configuration of a stream.

    *accuracy* is the fraction of the best configuration's detections that it finds. *work_ns* is
    the accelerator time per frame, averaged over all frames, including skipped ones.
    """

    accuracy: float
    work_ns: float


class Pressure(NamedTuple):
    """A node's load: the fraction of frames *lost*, its *price* and how *busy* it is.

    *price* is the accuracy given up per second of accelerator time. *busy* is the utilisation of
    its accelerator, 0 to 1.
    """

    lost: float = 0.0
    price: float = 0.0
    busy: float = 0.0


class _Step(NamedTuple):
    """Leads down to *rung*, for accuracy at this *price*."""

    price: float
    rung: int


@dataclass(slots=True)
class _Stream:
    rungs: Sequence[Rung]
    steps: Sequence[_Step]
    lean: float
    rung: int = 0

    def rung_at(self, price: float) -> int:
        affordable = [step.rung for step in self.steps if step.price * self.lean <= price]
        return affordable[-1] if affordable else 0


class LadderPolicy:
    """Chooses the rung of each stream of one node. Pure; not thread-safe.

    *rng* spreads the streams a little, so that equal ones do not all step at once.
    """

    def __init__(self, rng: random.Random) -> None:
        self.pressure = Pressure()
        """The state to send to other nodes."""
        self._rng = rng
        self._streams: dict[Hashable, _Stream] = {}
        self._frames = self._lost = 0.0
        self._calm_ns = 0

    def add(self, key: Hashable, rungs: Sequence[Rung], *, floor: float, weight: float) -> None:
        """Adds a stream, or changes it; it begins with the first of *rungs*, the best.

        No rung below the accuracy *floor* is ever chosen. A loss counts by *weight*.
        """
        lean = self._rng.uniform(0.75, 1.33)
        self._streams[key] = _Stream(rungs, _steps(rungs, floor, weight), lean)

    def remove(self, key: Hashable) -> None:
        self._streams.pop(key, None)

    def record(self, frames: int, lost: int) -> None:
        """Counts ended frames, of which *lost* had no result in time.

        It covers all of this node's cameras, with or without a ladder.
        """
        self._frames += frames
        self._lost += lost

    def rung(self, key: Hashable) -> int:
        return self._streams[key].rung

    def update(self, peers: Iterable[Pressure], busy: float, now_ns: int) -> None:
        """Selects all rungs from the latest period, the local utilisation *busy*, and *peers*."""
        own = self._lost / self._frames if self._frames else 0.0
        self._frames *= _MEMORY
        self._lost *= _MEMORY
        nodes = [*peers, Pressure(own, self.pressure.price, busy)]
        lost, price, load = (sum(parts) / len(nodes) for parts in zip(*nodes, strict=True))
        price = self.pressure.price + _PEER_PRICE_WEIGHT * (price - self.pressure.price)
        if lost > _CALM:
            self._calm_ns = now_ns
        min_price, max_price = self._step_prices()
        if lost > (_LOST if price >= min_price else _BEGIN):
            # A price above all steps frees no more capacity and would only take longer to fall.
            price = max(price, min(max(price, min_price) * math.exp(_RISE * lost), max_price))
        elif now_ns - self._calm_ns > _CALM_PERIOD_NS:
            lower = price * math.exp(-min(_MAX_FALL, _FALL * max(0.0, _FULL - load)))
            # Do not try a rung that would not fit, because each attempt would lose frames.
            if load * self._work_ns(lower) <= _FITS * self._work_ns(self.pressure.price):
                price = lower
            else:
                price = max(price, self.pressure.price)
        self.pressure = Pressure(own, price, busy)
        for stream in self._streams.values():
            stream.rung = stream.rung_at(price)

    def _work_ns(self, price: float) -> float:
        """Returns the total cost of one frame of each stream at *price*."""
        return sum(s.rungs[s.rung_at(price)].work_ns for s in self._streams.values())

    def _step_prices(self) -> tuple[float, float]:
        """Returns the prices of this node's first step and of its last one."""
        prices = [step.price * s.lean for s in self._streams.values() for step in s.steps]
        return min(prices, default=0.0), max(prices, default=0.0)


def _steps(rungs: Sequence[Rung], floor: float, weight: float) -> list[_Step]:
    """Returns the steps down from the best rung, cheapest first, omitting dominated rungs."""
    steps: list[_Step] = []
    current_index = 0
    while True:
        current_rung = rungs[current_index]
        options = []
        for number, rung in enumerate(rungs):
            relief = current_rung.work_ns - rung.work_ns
            if rung.accuracy >= floor and relief > 0:
                loss = weight * max(0.0, current_rung.accuracy - rung.accuracy)
                options.append((loss / relief * SECOND, -relief, number))
        if not options:
            return steps
        price, _, current_index = min(options)
        steps.append(_Step(price, current_index))
