"""Graceful degradation: trades accuracy for throughput under overload.

Each stream has a *ladder*: its inference configurations (*rungs*) from the most accurate to the
cheapest, each with a measured accuracy. A *step* down to a cheaper rung has a *price*: the accuracy
that it gives up per second of accelerator time that it saves.

A node takes every step up to its current price, which rises while frames are lost and falls while
accelerators idle. Nodes exchange their frame loss ratios and prices, and all act on the means. The
cluster therefore first degrades the stream that loses the least accuracy, whichever node it is on.
"""

from __future__ import annotations

import math
import random
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from edgesdk.support.time_units import SECOND

PERIOD_NS = SECOND
"""The interval between two calls of :meth:`LadderPolicy.update`."""

# The frame loss ratios above which degradation starts, and continues. Bursts cause some loss even
# below a load of 1, and degrading would cost more than those frames.
_LOSS_TO_START = 0.08
_LOSS_TO_CONTINUE = 0.04

# Accuracy is raised again only once the loss ratio has stayed this low for this long.
_CALM_LOSS = 0.02
_CALM_PERIOD_NS = 2 * SECOND
_FULL_UTILISATION = 0.9
"""The utilisation above which accuracy is not raised."""
_MAX_PREDICTED_UTILISATION = 0.95
"""The highest predicted utilisation at which a more accurate rung is chosen."""

# The change in the price's logarithm per period: its rise per unit of loss ratio, its fall per
# unit of idle capacity, and the limit of that fall.
_RISE_RATE = 5.0
_FALL_RATE = 1.5
_MAX_FALL = 0.2
_PEER_PRICE_WEIGHT = 0.2
"""The fraction by which a node's price approaches the cluster's mean in each period."""

_COUNT_DECAY = 0.5
"""The factor by which the frame counts of earlier periods decay in each period."""
_PRICE_FACTOR_RANGE = (0.75, 1.33)


class Rung(NamedTuple):
    """One inference configuration of a stream.

    *accuracy* is the fraction of the best configuration's detections that it finds. *work_ns* is
    the accelerator time per frame, averaged over all frames, including skipped ones.
    """

    accuracy: float
    work_ns: float


class Pressure(NamedTuple):
    """Describes a node's load.

    *lost* is the fraction of its frames without a result in time. *price* is the accuracy that it
    gives up for a second of accelerator time. *busy* is the utilisation of its accelerator, 0 to 1.
    """

    lost: float = 0.0
    price: float = 0.0
    busy: float = 0.0


class _Step(NamedTuple):
    """A step down to the rung with the index *rung*, which is taken from this *price* on."""

    price: float
    rung: int


@dataclass(slots=True)
class _Stream:
    rungs: Sequence[Rung]
    steps: Sequence[_Step]
    price_factor: float
    """A random factor on the prices of its steps."""
    rung: int = 0

    def rung_at(self, price: float) -> int:
        """Returns the index of the rung after the last step that *price* pays for."""
        rung = 0
        for step in self.steps:
            if step.price * self.price_factor <= price:
                rung = step.rung
        return rung


class LadderPolicy:
    """Chooses the rung of each stream of one node. Pure; not thread-safe.

    *rng* varies the streams' prices a little, so that equal streams do not all step at once.
    """

    def __init__(self, rng: random.Random) -> None:
        self.pressure = Pressure()
        """The state to send to other nodes."""
        self._rng = rng
        self._streams: dict[Hashable, _Stream] = {}
        # Decaying counts.
        self._ended_frames = 0.0
        self._lost_frames = 0.0
        self._calm_since_ns = 0

    def add(self, key: Hashable, rungs: Sequence[Rung], *, floor: float, weight: float) -> None:
        """Adds or replaces a stream. It begins with the first of *rungs*, the most accurate.

        No rung below the accuracy *floor* is ever chosen. *weight* multiplies its accuracy losses.
        """
        price_factor = self._rng.uniform(*_PRICE_FACTOR_RANGE)
        self._streams[key] = _Stream(rungs, _steps(rungs, floor, weight), price_factor)

    def remove(self, key: Hashable) -> None:
        self._streams.pop(key, None)

    def record(self, frames: int, lost: int) -> None:
        """Counts ended frames, of which *lost* had no result in time.

        It covers all of this node's cameras, with or without a ladder.
        """
        self._ended_frames += frames
        self._lost_frames += lost

    def rung(self, key: Hashable) -> int:
        """Returns the index of the current rung of the stream *key*."""
        return self._streams[key].rung

    def update(self, peers: Iterable[Pressure], busy: float, now_ns: int) -> None:
        """Selects all rungs from the latest period, the local utilisation *busy*, and *peers*."""
        own_loss = self._lost_frames / self._ended_frames if self._ended_frames else 0.0
        self._ended_frames *= _COUNT_DECAY
        self._lost_frames *= _COUNT_DECAY

        mean = _mean_pressure([*peers, Pressure(own_loss, self.pressure.price, busy)])
        if mean.lost > _CALM_LOSS:
            self._calm_since_ns = now_ns
        price = self._next_price(mean, now_ns)

        self.pressure = Pressure(own_loss, price, busy)
        for stream in self._streams.values():
            stream.rung = stream.rung_at(price)

    def _next_price(self, mean: Pressure, now_ns: int) -> float:
        """Returns this node's price for the next period, given the *mean* of all nodes."""
        old_price = self.pressure.price
        price = old_price + _PEER_PRICE_WEIGHT * (mean.price - old_price)

        min_price, max_price = self._step_price_range()
        is_degrading = price >= min_price
        if mean.lost > (_LOSS_TO_CONTINUE if is_degrading else _LOSS_TO_START):
            raised_price = max(price, min_price) * math.exp(_RISE_RATE * mean.lost)
            # A price above all steps frees no more capacity and would only take longer to fall.
            return max(price, min(raised_price, max_price))

        if now_ns - self._calm_since_ns <= _CALM_PERIOD_NS:
            return price

        idle_capacity = max(0.0, _FULL_UTILISATION - mean.busy)
        lowered_price = price * math.exp(-min(_MAX_FALL, _FALL_RATE * idle_capacity))
        # Do not try a rung that would not fit, because each attempt would lose frames.
        old_work_ns = self._work_ns(old_price)
        if mean.busy * self._work_ns(lowered_price) <= _MAX_PREDICTED_UTILISATION * old_work_ns:
            return lowered_price
        return max(price, old_price)

    def _work_ns(self, price: float) -> float:
        """Returns the total cost of one frame of each stream at *price*."""
        return sum(stream.rungs[stream.rung_at(price)].work_ns for stream in self._streams.values())

    def _step_price_range(self) -> tuple[float, float]:
        """Returns the lowest and the highest price of a step on this node."""
        prices = []
        for stream in self._streams.values():
            for step in stream.steps:
                prices.append(step.price * stream.price_factor)
        return min(prices, default=0.0), max(prices, default=0.0)


def _mean_pressure(nodes: Sequence[Pressure]) -> Pressure:
    return Pressure(
        lost=sum(node.lost for node in nodes) / len(nodes),
        price=sum(node.price for node in nodes) / len(nodes),
        busy=sum(node.busy for node in nodes) / len(nodes),
    )


def _steps(rungs: Sequence[Rung], floor: float, weight: float) -> list[_Step]:
    """Returns the steps down from the best rung, cheapest first, omitting dominated rungs."""
    steps: list[_Step] = []
    current_index = 0
    while True:
        current_rung = rungs[current_index]
        candidates = []
        for index, rung in enumerate(rungs):
            saved_ns = current_rung.work_ns - rung.work_ns
            if rung.accuracy >= floor and saved_ns > 0:
                accuracy_loss = weight * max(0.0, current_rung.accuracy - rung.accuracy)
                price = accuracy_loss / saved_ns * SECOND
                candidates.append((price, -saved_ns, index))
        if not candidates:
            return steps

        # Of steps with equal prices, the one that saves the most time is taken.
        price, _, current_index = min(candidates)
        steps.append(_Step(price, current_index))
