"""Emulates an accelerator: real inference results with configured service times.

A device runs one batch at a time. A batch of *b* items completes at max(its arrival, the previous
completion) + base * (overlap + (1 - overlap) * b). The schedule is absolute, so host overhead
(decoding, thread switches) does not accumulate. Lateness is measured as ``overshoot``. Results are
marked ``"evidence": "stand-in"``.
"""

from __future__ import annotations

import select
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from edgesdk.config import EmulatedConfig, EmulatedModel
from edgesdk.errors import BackendError
from edgesdk.models.card import ModelCard
from edgesdk.models.preprocess import ResizedImage
from edgesdk.runtime.accounting.latency import LatencyHistogram
from edgesdk.runtime.execution.request import ImageRegion
from edgesdk.runtime.models.loaded_model import LoadedModel
from edgesdk.support.records import EmulatedTimes

_BATCHES = tuple(range(1, 9))
_HANDING_OVER_NS = 20_000_000


def service_ns(stated: EmulatedModel, items: int) -> int:
    """Returns the service time of a batch of *items*."""
    return round(stated.base * (stated.overlap + (1 - stated.overlap) * items))


class EmulatedDevice:
    """Keeps the schedule of a node's emulated accelerator. Thread-safe."""

    def __init__(self, config: EmulatedConfig) -> None:
        self.name = config.name
        self.device = f"emulated:{config.name}"
        self.residents = config.residents
        self._stated = config.models
        self._lock = threading.Lock()
        self._busy_until_ns = 0
        self._batches = 0
        self._overshoot = LatencyHistogram()

    def has_times(self, name: str) -> bool:
        return name in self._stated

    def states(self, card: ModelCard) -> EmulatedModel:
        """Returns the configured times for *card*. Raises BackendError if there are none."""
        times = self._stated.get(card.name)
        if times is None:
            raise BackendError(
                f"the emulated accelerator {self.name} has no service time for model "
                f"{card.name!r}: add [emulated.models.{card.name}] and set base",
                backend="emulated",
                device=self.name,
            )
        return times

    def load_ns(self, card: ModelCard) -> int:
        return int(self.states(card).load or 0)

    def costs_ns(self, card: ModelCard) -> tuple[int, ...]:
        """Returns the times of batches of 1, 2, ... Raises BackendError if none are configured."""
        stated = self.states(card)
        return tuple(service_ns(stated, items) for items in _BATCHES)

    def begin(self, service: int, ready_ns: int, now_ns: int) -> int:
        """Schedules a batch that became ready at *ready_ns*, and returns its completion time.

        The start is backdated by up to this machine's hand-over time. A batch that has waited
        longer was delayed deliberately, and starts now.
        """
        with self._lock:
            start_ns = max(self._busy_until_ns, ready_ns)
            if now_ns - start_ns > _HANDING_OVER_NS:
                start_ns = now_ns
            self._busy_until_ns = start_ns + service
            return self._busy_until_ns

    def await_end(self, ends_ns: int) -> None:
        """Sleeps until *ends_ns*; returns at once where that is past."""
        while (remaining_ns := ends_ns - time.monotonic_ns()) > 0:
            # As precise as time.sleep, which libfaketime breaks in the tests of clock skew.
            select.select((), (), (), remaining_ns / 1e9)
        overshoot_ns = time.monotonic_ns() - ends_ns
        with self._lock:
            self._batches += 1
            self._overshoot.add(overshoot_ns)

    def view(self) -> EmulatedTimes:
        """Returns its batch count and overshoot."""
        return EmulatedTimes(
            name=self.name,
            batches=self._batches,
            overshoot_p50_ms=self._overshoot.ms(0.5),
            overshoot_p99_ms=self._overshoot.ms(0.99),
        )


class _Batch(NamedTuple):
    """Passes a batch of the emulated device to the model behind it."""

    inputs: Any
    items: int


@dataclass(frozen=True, eq=False, kw_only=True)
class StandInModel(LoadedModel):
    """Returns the results of *real_model* with the service times of *device*. Thread-safe.

    Batches have up to eight items. *stated* holds the configured times.
    """

    device: EmulatedDevice
    stated: EmulatedModel
    real_model: LoadedModel

    @classmethod
    def for_model(cls, real_model: LoadedModel, device: EmulatedDevice) -> StandInModel:
        """Returns *real_model* on *device*. Raises BackendError where no service time is stated."""
        stated = device.states(real_model.card)
        return cls(
            real_model.card,
            real_model.variant,
            real_model.fingerprint,
            real_model.codec,
            real_model.session,
            replace(real_model.spec, device=device.device, evidence="stand-in"),
            _BATCHES,
            device.costs_ns(real_model.card),
            real_model.hardware,
            real_model.equal_batches,
            runs_on=device.device,
            device=device,
            stated=stated,
            real_model=real_model,
        )

    def encode(
        self,
        images: Sequence[ImageRegion | ResizedImage],
        *,
        exact: bool = False,
        options: object = (),
    ) -> tuple[Any, Sequence[Any]]:
        inputs, geometries = self.real_model.encode(images, exact=exact)
        return _Batch(inputs, len(images)), geometries

    def decode(
        self, outputs: Any, geometries: Sequence[Any], options: tuple[tuple[str, Any], ...]
    ) -> Sequence[Any]:
        return self.real_model.decode(outputs, geometries, options)

    def infer(self, inputs: Any, ready_ns: int = 0) -> Any:
        now = time.monotonic_ns()
        ends_ns = self.device.begin(service_ns(self.stated, inputs.items), ready_ns or now, now)
        try:
            return self.real_model.infer(inputs.inputs)
        finally:
            self.device.await_end(ends_ns)
