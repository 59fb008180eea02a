"""Measures a detector on this node again while nobody uses it.

Cost estimates are learnt from real work. A device that was slow for a minute, during a backup for
example, would get no more work and would never be measured again.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from edgesdk.runtime.execution.request import ImageRegion, Outcome, Request
from edgesdk.runtime.models.session import LoadedModel

if TYPE_CHECKING:
    from edgesdk.runtime.execution.executor import Executor
    from edgesdk.runtime.execution.request import Runnable

_UNUSED_NS = 10_000_000_000
_DEADLINE_NS = 60_000_000_000
_SPREAD = 1.25  # an estimate of up to this multiple of the measured time is left alone
_STEPS = 32  # each lowers an estimate by an eighth


@dataclass(slots=True)
class _Record:
    used_ns: int
    took_ns: int = 0  # the measured time, until it has been applied


class SpeedCheck:
    """Runs a blank image through a model that was unused for 10 s, and corrects its estimate.

    The caller serializes all calls. None of them blocks.
    """

    def __init__(self) -> None:
        self._records: dict[str, _Record] = {}

    def used(self, model: Runnable, now_ns: int) -> None:
        self._records[model.digest] = _Record(now_ns)

    def forget_all(self) -> None:
        self._records = {}

    def check(self, executor: Executor, model: Runnable, now_ns: int) -> None:
        """Starts a measurement if one is due, or applies the last one."""
        if not isinstance(model, LoadedModel) or not executor.is_idle:
            return
        if model.card.task != "detect" or model.card.backbone is not None:
            return
        record = self._records.setdefault(model.digest, _Record(now_ns))
        if record.took_ns:
            for _ in range(_STEPS):
                executor.reconsider(model, 1, int(record.took_ns * _SPREAD))
            record.took_ns = 0
        elif now_ns - record.used_ns >= _UNUSED_NS:
            record.used_ns = now_ns
            width, height = model.card.input_size
            blank = ImageRegion(np.zeros((height, width, 3), np.uint8), "BGR")
            done = partial(_measured, record, time.monotonic_ns())
            deadline = now_ns + _DEADLINE_NS
            # With an origin, the outcome is not counted as the result of a camera.
            executor.submit(Request(-1, model, [blank], deadline, done, origin="speed check"))


def _measured(record: _Record, began_ns: int, outcome: Outcome) -> None:
    if outcome.values is not None:
        record.took_ns = time.monotonic_ns() - began_ns
