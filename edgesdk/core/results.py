"""Sends results to a camera's firmware, through ``NAME.results`` and ``NAME.measure``.

The C interface is ``native/include/edgesdk/results.h``. Records have a fixed size and are copied.
The agent writes them, and the firmware application (or :class:`ResultReader`) reads them.
"""

from __future__ import annotations

import math
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np

from edgesdk.core._native import ffi, lib
from edgesdk.core.codes import check, timeout_ns
from edgesdk.values import Detections

__all__ = ["Result", "ResultReader", "ResultWriter"]

STATE_NUMBERS = {
    "ok": lib.EDGE_RESULT_OK,
    "late": lib.EDGE_RESULT_LATE,
    "dropped": lib.EDGE_RESULT_DROPPED,
    "failed": lib.EDGE_RESULT_FAILED,
}
_STATE_NAMES = {number: name for name, number in STATE_NUMBERS.items()}
# The fields that a record of measurements shares with its frame's result.
_FRAME_FIELDS = "frame_sequence", "capture_mono_ns", "frame_epoch", "state", "application", "camera"
_RECORDS_PER_TAKE = 16
_INT64_MIN = -(2**63)
_INT64_MAX = 2**63 - 1
# These fields of counters follow all other values, by rank, so that they displace none that
# firmware for release 0.10 reads. Stays come last, because each frame repeats them.
_TRAILING_FIELDS = {
    "line_count": {"origin": 0, "speed": 0},
    "zone_count": {"exits": 0, "unmeasured": 1, "stays": 1},
    "reported_events": {"boxes": 1},
}


@dataclass(frozen=True, eq=False)
class Result:
    """The result of one application for one frame.

    *count* is the number of detected objects, and *detections* holds the first 64.
    """

    sequence: int
    epoch: int
    capture_mono_ns: int
    state: str
    count: int
    detections: Detections
    measure: tuple[int, int]
    application: str
    camera: str


class ResultWriter:
    """Writes ``NAME.results``, from one thread at a time. Raises RingBusy if it has a writer."""

    def __init__(self, name: str, *, records: int = 32, mode: int = 0o600) -> None:
        self.name = name
        out = ffi.new("edge_results_writer **")
        code = lib.edge_results_create(out, name.encode(), records, mode)
        check(code, f"results of {name!r}", f"{name}.results")
        self._writer: Any = out[0]
        self._record = ffi.new("edge_result *")
        self._record_count = records
        self._mode = mode
        self._measurements_writer: Any = None
        # The last record of each application, with the repr of its values. Most frames repeat them.
        self._last_measurements: dict[str, tuple[str, Any]] = {}

    def publish(
        self,
        sequence: int,
        capture_mono_ns: int,
        state: str = "ok",
        detections: Detections | None = None,
        *,
        epoch: int = 0,
        measure: tuple[int, int] = (0, 0),
        application: str = "",
        camera: str = "",
        measurements: Mapping[str, Any] | None = None,
    ) -> None:
        """Publishes one record without blocking. *sequence*, *epoch* and the time are the frame's.

        All detections are counted, but only the first 64 are included. *measure* holds two
        application-defined numbers, such as the current and total people count.

        *measurements* are JSON values by name. They go to ``NAME.measure``, which the first of them
        creates. If that raises RingError, the result is still published.
        """
        if self._writer is None:
            raise ValueError(f"results of {self.name!r} are closed")
        if detections is None:
            detections = Detections.empty()

        record = self._record
        record.frame_sequence = sequence
        record.frame_epoch = epoch
        record.capture_mono_ns = capture_mono_ns
        record.state = STATE_NUMBERS[state]
        record.measure[0], record.measure[1] = map(_clamp_to_int64, measure)
        record.application = _c_string(application)
        record.camera = _c_string(camera)
        _store_detections(record, detections)

        try:
            if measurements:
                self._publish_measurements(application, measurements)
        finally:
            check(lib.edge_results_publish(self._writer, record), f"results of {self.name!r}")

    def _publish_measurements(self, application: str, measurements: Mapping[str, Any]) -> None:
        subject = f"measurements of {self.name!r}"
        if self._measurements_writer is None:
            out = ffi.new("edge_results_writer **")
            name = self.name.encode()
            code = lib.edge_measurements_create(out, name, self._record_count, self._mode)
            check(code, subject, f"{self.name}.measure")
            self._measurements_writer = out[0]

        text = repr(measurements)  # unlike ==, it tells 1 from 1.0 and True
        last_text, record = self._last_measurements.get(application, ("", None))
        if text != last_text:
            record = ffi.new("edge_measurements *")
            record.count, items = measurement_items(measurements)
            record.items_count = len(items)
            record.items[0 : len(items)] = items
            self._last_measurements[application] = text, record

        for field in _FRAME_FIELDS:
            setattr(record, field, getattr(self._record, field))
        check(lib.edge_measurements_publish(self._measurements_writer, record), subject)

    def close(self, unlink: bool = True) -> None:
        """Closes the writer, and removes its rings if *unlink* is true. Idempotent."""
        if self._writer is not None:
            lib.edge_results_writer_close(self._writer, unlink)
            lib.edge_results_writer_close(self._measurements_writer or ffi.NULL, unlink)
            self._writer = None
            self._measurements_writer = None

    def __enter__(self) -> ResultWriter:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()


class ResultReader:
    """Reads ``NAME.results``, from one thread at a time. Raises RingMissing if it is absent."""

    def __init__(self, name: str, *, any_user: bool = False) -> None:
        self.name = name
        out = ffi.new("edge_results_reader **")
        flags = lib.EDGE_RING_ANY_USER if any_user else 0
        code = lib.edge_results_open(out, name.encode(), flags)
        check(code, f"results of {name!r}", f"{name}.results")
        self._reader: Any = out[0]
        self._records = ffi.new("edge_result[]", _RECORDS_PER_TAKE)

    def take(self) -> list[Result]:
        """Returns up to 16 unseen records, oldest first, without blocking.

        Raises RingStale if the ring must be reopened.
        """
        code = lib.edge_results_take(self._pointer(), self._records, len(self._records))
        if code == -lib.EDGE_E_ENDED:
            return []
        count = check(code, f"results of {self.name!r}")
        return [_read_result(self._records[index]) for index in range(count)]

    def wait(self, timeout: float) -> bool:
        """Waits up to *timeout* seconds for a record. Raises RingStale like :meth:`take`."""
        code = lib.edge_results_wait(self._pointer(), timeout_ns(timeout))
        return code != -lib.EDGE_E_ENDED and bool(check(code, f"results of {self.name!r}"))

    @property
    def lost(self) -> int:
        """The number of records that were overwritten before this reader took them."""
        return int(lib.edge_results_lost(self._pointer()))

    def close(self) -> None:
        """Closes the reader. Idempotent. Records already taken remain valid."""
        if self._reader is not None:
            lib.edge_results_reader_close(self._reader)
            self._reader = None

    def __enter__(self) -> ResultReader:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def _pointer(self) -> Any:
        if self._reader is None:
            raise ValueError(f"results of {self.name!r} are closed")
        return self._reader


def _store_detections(record: Any, detections: Detections) -> None:
    """Stores the number of *detections* in an ``edge_result``, and as many of them as fit."""
    record.count = len(detections)
    record.items_count = min(len(detections), lib.EDGE_RESULT_ITEMS)

    boxes = detections.boxes.tolist()
    scores = detections.scores.tolist()
    label_ids = detections.label_ids.tolist()
    track_ids = [0] * len(boxes) if detections.track_ids is None else detections.track_ids.tolist()
    for index in range(record.items_count):
        label = _c_string(detections.labels[index])
        track_id = max(0, int(track_ids[index]))
        record.items[index] = *boxes[index], scores[index], int(label_ids[index]), track_id, label


@lru_cache(maxsize=256)
def _c_string(text: str, size: int = lib.EDGE_RESULT_TEXT) -> bytes:
    """Encodes a C string of *size* bytes as UTF-8, truncated at a character boundary."""
    data = text.encode(errors="replace").partition(b"\0")[0]
    return data[: size - 1].decode(errors="ignore").encode()


def _python_string(c_string: Any) -> str:
    return str(ffi.string(c_string).decode(errors="replace"))


def _clamp_to_int64(number: float) -> int:
    return int(max(_INT64_MIN, min(_INT64_MAX, number)))


def measurement_items(measurements: Mapping[str, Any]) -> tuple[int, list[dict[str, Any]]]:
    """Returns the number of nested values, and the ``edge_value`` fields of each one that fits."""
    count = 0
    items: list[dict[str, Any]] = []
    for path, value in _flatten(measurements):
        count += 1
        name = path.encode(errors="replace")
        is_valid_name = len(name) < lib.EDGE_MEASUREMENT_TEXT and b"\0" not in name
        if is_valid_name and len(items) < lib.EDGE_MEASUREMENT_ITEMS:
            items.append({"name": name, **_value_fields(value)})
    return count, items


def _flatten(values: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yields all nested values except mappings with their dotted names: breadth first, and then
    the trailing fields of counters."""
    pending = deque((name, value, _trailing_fields(value)) for name, value in values.items())
    trailing = []
    while pending:
        name, value, ranks = pending.popleft()
        if isinstance(value, Mapping):
            for key, item in value.items():
                if key in ranks:
                    trailing.append((ranks[key], f"{name}.{key}", item))
                else:
                    pending.append((f"{name}.{key}", item, ranks))
            continue
        if isinstance(value, list):
            pending.extend((f"{name}.{index}", item, ranks) for index, item in enumerate(value))
        yield name, value

    for _, name, value in sorted(trailing, key=lambda field: field[0]):
        yield from _flatten({name: value})


def _trailing_fields(output: Any) -> Mapping[str, int]:
    return _TRAILING_FIELDS.get(str(output.get("type")), {}) if isinstance(output, Mapping) else {}


def _value_fields(value: Any) -> dict[str, Any]:
    """Returns the fields of the ``edge_value`` that holds *value*."""
    if isinstance(value, str):
        text = _c_string(value, lib.EDGE_MEASUREMENT_TEXT)
        return {"type": lib.EDGE_VALUE_TEXT, "text": text, "truncated": text.decode() != value}
    if isinstance(value, list):
        return {"type": lib.EDGE_VALUE_LIST, "integer": len(value), "number": len(value)}

    if isinstance(value, float):
        value_type = lib.EDGE_VALUE_NUMBER
        number = value
    elif isinstance(value, int):
        value_type = lib.EDGE_VALUE_BOOLEAN if isinstance(value, bool) else lib.EDGE_VALUE_INTEGER
        number = max(-sys.float_info.max, min(sys.float_info.max, value))
    else:
        return {"type": lib.EDGE_VALUE_NULL}

    # Every number is stored both as a double and as an int64.
    value_or_zero = 0 if math.isnan(number) else value
    is_clamped = not _INT64_MIN <= value_or_zero <= _INT64_MAX
    integer = _clamp_to_int64(value_or_zero)
    return {"type": value_type, "integer": integer, "number": number, "truncated": is_clamped}


def _read_result(record: Any) -> Result:
    """Copies an ``edge_result``."""
    items = [record.items[index] for index in range(record.items_count)]
    boxes = [(item.x1, item.y1, item.x2, item.y2) for item in items]
    detections = Detections(
        boxes=np.array(boxes, np.float32).reshape(-1, 4),
        scores=np.array([item.score for item in items], np.float32),
        label_ids=np.array([item.label_id for item in items], np.int32),
        labels=tuple(_python_string(item.label) for item in items),
        track_ids=np.array([item.track_id for item in items], np.int64),
    )
    return Result(
        sequence=record.frame_sequence,
        epoch=record.frame_epoch,
        capture_mono_ns=record.capture_mono_ns,
        state=_STATE_NAMES.get(record.state, "failed"),
        count=record.count,
        detections=detections,
        measure=(record.measure[0], record.measure[1]),
        application=_python_string(record.application),
        camera=_python_string(record.camera),
    )
