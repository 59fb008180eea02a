"""Publishes results to the firmware that writes a camera's ring."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from typing import Any

from edgesdk.core.results import ResultWriter
from edgesdk.core.ring import RingFull
from edgesdk.errors import RingError
from edgesdk.runtime.delivery.results import FrameResult
from edgesdk.support.time_units import SECOND
from edgesdk.values import Detections, Measurement

log = logging.getLogger(__name__)

_RING_RETRY_NS = SECOND


class ResultsRing:
    """Publishes frame results in ``NAME.results`` for the firmware that writes the ring *ring*.

    The firmware may restart at any time. *epoch_of* maps an incarnation to the ring's epoch. A
    result carries the application's first detections (tracks are preferred) and the first two
    integers of its first measurement. All measurements, and outputs that are a number or a text, go
    to ``NAME.measure``. If another agent owns the results ring, that is logged once and opening is
    retried. Owned by the dispatcher.
    """

    def __init__(self, ring: str, camera: str, epoch_of: Callable[[int], int]) -> None:
        self._ring = ring
        self._camera = camera
        self._epoch_of = epoch_of
        self._writer: ResultWriter | None = None
        self._retry_at_ns = 0
        self._has_logged_failure = False

    def publish(self, result: FrameResult) -> None:
        """Publishes a frame's result. Never blocks or raises."""
        if self._writer is None and time.monotonic_ns() >= self._retry_at_ns:
            self._open()
        if self._writer is None:
            return

        record = result.record
        values = result.values or {}
        try:
            self._writer.publish(
                record.sequence,
                record.captured.mono_ns,
                record.state,
                _main_detections(values),
                epoch=max(0, self._epoch_of(record.incarnation)),
                measure=_first_two_integers(values),
                application=record.app,
                camera=self._camera,
                measurements=measurements_of(result),
            )
        except RingFull as error:
            log.debug("camera %s: a result was not sent to its firmware: %s", self._camera, error)
        except RingError as error:
            if not self._has_logged_failure:
                log.warning("camera %s: %s; its firmware misses them", self._camera, error)
            self._has_logged_failure = True

    def close(self) -> None:
        """Closes the results ring."""
        if self._writer is not None:
            self._writer.close()
            self._writer = None

    def _open(self) -> None:
        try:
            self._writer = ResultWriter(self._ring)
            self._has_logged_failure = False
        except (RingError, OSError) as error:
            self._retry_at_ns = time.monotonic_ns() + _RING_RETRY_NS
            if not self._has_logged_failure:
                log.warning("camera %s: %s; its firmware receives no results", self._camera, error)
            self._has_logged_failure = True


def measurements_of(result: FrameResult) -> dict[str, Any]:
    """Returns the outputs that firmware receives by name, as JSON values."""
    outputs = result.record.outputs or {}
    return {
        name: outputs[name]
        for name, value in (result.values or {}).items()
        if isinstance(value, (Measurement, int, float, str))
    }


def _main_detections(values: Mapping[str, Any]) -> Detections | None:
    """Returns the first output with tracks, or else the first with detections."""
    outputs = [value for value in values.values() if isinstance(value, Detections)]
    for detections in outputs:
        if detections.track_ids is not None:
            return detections
    return outputs[0] if outputs else None


def _first_two_integers(values: Mapping[str, Any]) -> tuple[int, int]:
    """Returns the first two integer fields of the first measurement; 0 for each that it lacks."""
    for value in values.values():
        if isinstance(value, Measurement):
            integers = [field for field in value.fields.values() if type(field) is int]
            integers += (0, 0)
            return integers[0], integers[1]
    return 0, 0
