"""What the agent tells the firmware."""

from __future__ import annotations

import math
import os
from typing import Any

import numpy as np
import pytest

from edgesdk.core._native import ffi, lib
from edgesdk.core.results import ResultReader, ResultWriter
from edgesdk.core.ring import RingMissing, RingWriter
from edgesdk.errors import RingBusy, RingInvalid, RingStale
from edgesdk.values import Detections
from tests.waiting import PATIENCE


@pytest.fixture
def name() -> str:
    return f"pytest.results.{os.getpid()}"


def people(n: int) -> Detections:
    return Detections(
        boxes=np.arange(4 * n, dtype=np.float32).reshape(n, 4),
        scores=np.linspace(0, 1, n, dtype=np.float32),
        label_ids=np.arange(n, dtype=np.int32) - 1,
        labels=("persön",) * n,
        track_ids=np.arange(n, dtype=np.int64),
    )


def test_a_result_arrives_as_it_was_published(name: str) -> None:
    with pytest.raises(RingMissing):
        ResultReader(name)
    sent = people(3)
    with ResultWriter(name) as writer, ResultReader(name) as reader:
        assert reader.take() == []
        writer.publish(
            42, 99, "late", sent, epoch=2, measure=(3, -7), application="people", camera="door"
        )
        assert reader.wait(PATIENCE)
        (got,) = reader.take()
        assert (got.sequence, got.epoch, got.capture_mono_ns) == (42, 2, 99)
        assert (got.state, got.count, got.measure) == ("late", 3, (3, -7))
        assert (got.application, got.camera) == ("people", "door")
        assert got.detections.labels == sent.labels
        for field in ("boxes", "scores", "label_ids", "track_ids"):
            np.testing.assert_array_equal(getattr(got.detections, field), getattr(sent, field))


def test_more_than_64_detections_are_counted_and_the_first_64_sent(name: str) -> None:
    with ResultWriter(name) as writer, ResultReader(name) as reader:
        writer.publish(1, 1, detections=people(100))
        (got,) = reader.take()
        assert got.count == 100
        np.testing.assert_array_equal(got.detections.boxes, people(100).boxes[:64])


def test_long_texts_are_cut_between_characters(name: str) -> None:
    with ResultWriter(name) as writer, ResultReader(name) as reader:
        writer.publish(1, 1, application="ö" * 40)
        assert reader.take()[0].application == "ö" * 15


def test_a_slow_reader_loses_the_oldest_and_detects_it(name: str) -> None:
    with ResultWriter(name, records=8) as writer, ResultReader(name) as reader:
        for i in range(1, 21):
            writer.publish(i, i)
        got = [record.sequence for record in reader.take()]
        assert got == list(range(21 - len(got), 21))
        assert reader.lost == 20 - len(got) > 0


def test_a_name_has_one_writer_and_a_reader_detects_its_exit(name: str) -> None:
    writer = ResultWriter(name)
    with pytest.raises(RingBusy):
        ResultWriter(name)
    with ResultReader(name) as reader:
        writer.publish(1, 1)
        writer.close()
        assert len(reader.take()) == 1
        with pytest.raises(RingStale):
            reader.take()


def test_a_name_too_long_for_the_suffix_is_refused() -> None:
    with pytest.raises(RingInvalid, match="name"):
        ResultWriter("x" * 60)


def measured(name: str, measurements: dict[str, Any]) -> tuple[int, dict[str, Any]]:
    """Returns the count and the values, by name, that firmware receives."""
    record, out = ffi.new("edge_measurements *"), ffi.new("edge_results_reader **")
    with ResultWriter(name) as writer:
        writer.publish(1, 1)
        assert lib.edge_measurements_open(out, name.encode(), 0) < 0
        writer.publish(42, 99, "late", epoch=2, application="people", measurements=measurements)
        assert lib.edge_measurements_open(out, name.encode(), 0) == 0
    assert lib.edge_measurements_take(out[0], record, 1) == 1
    lib.edge_results_reader_close(out[0])
    assert not os.path.exists(f"/dev/shm/edgesdk.ring.{name}.measure")
    assert (record.frame_sequence, record.capture_mono_ns, record.frame_epoch) == (42, 99, 2)
    assert (record.state, ffi.string(record.application)) == (lib.EDGE_RESULT_LATE, b"people")
    return record.count, {
        ffi.string(v.name).decode(): (v.type, v.integer, v.number, ffi.string(v.text), v.truncated)
        for v in record.items[0 : record.items_count]
    }


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (None, (lib.EDGE_VALUE_NULL, 0, 0, b"", 0)),
        (True, (lib.EDGE_VALUE_BOOLEAN, 1, 1, b"", 0)),
        (2**53 + 1, (lib.EDGE_VALUE_INTEGER, 2**53 + 1, 2.0**53, b"", 0)),
        (-(2**64), (lib.EDGE_VALUE_INTEGER, -(2**63), -(2.0**64), b"", 1)),
        (10**400, (lib.EDGE_VALUE_INTEGER, 2**63 - 1, pytest.approx(1.797693e308), b"", 1)),
        (-2.5, (lib.EDGE_VALUE_NUMBER, -2, -2.5, b"", 0)),
        (math.inf, (lib.EDGE_VALUE_NUMBER, 2**63 - 1, math.inf, b"", 1)),
        (math.nan, (lib.EDGE_VALUE_NUMBER, 0, pytest.approx(math.nan, nan_ok=True), b"", 0)),
        ("a" * 63, (lib.EDGE_VALUE_TEXT, 0, 0, b"a" * 63, 0)),
        ("ö" * 32, (lib.EDGE_VALUE_TEXT, 0, 0, "ö".encode() * 31, 1)),
        ("a\0b", (lib.EDGE_VALUE_TEXT, 0, 0, b"a", 1)),
        ([], (lib.EDGE_VALUE_LIST, 0, 0, b"", 0)),
    ],
    ids=lambda value: repr(value)[:12],
)
def test_each_type_of_value_arrives(name: str, value: Any, expected: tuple[Any, ...]) -> None:
    assert measured(name, {"zone": {"field": value}}) == (1, {"zone.field": expected})


def test_a_long_list_displaces_no_field_of_a_later_measurement(name: str) -> None:
    tracks = [{"seconds": i} for i in range(500)]
    count, values = measured(name, {"dwell": {"tracks": tracks}, "line": {"in": 4}})
    assert (count, len(values)) == (502, lib.EDGE_MEASUREMENT_ITEMS)
    assert [values[n][1] for n in ("dwell.tracks", "line.in", "dwell.tracks.9.seconds")] == [
        500,
        4,
        9,
    ]


def test_a_name_that_does_not_fit_is_counted_and_never_cut(name: str) -> None:
    count, values = measured(name, {"a" * 64: 1, "b\0c": 2, "d" * 63: 3})
    assert (count, list(values)) == (3, ["d" * 63])


@pytest.mark.parametrize("people", [2, 100])
def test_speeds_and_stays_displace_no_other_value(name: str, people: int) -> None:
    crossing = {"track_id": 7, "label": "car", "direction": "in"}
    zone = {"type": "zone_count", "now": people, "inside": [*range(people)]}
    line = {"type": "line_count", "in": 1, "crossings": [crossing]}
    own = {"type": "own", "speed": 1, "stays": [2]}
    _, before = measured(name, {"queue": zone, "gate": line, "own": own})

    zone |= {"stays": [1.5] * people, "exits": [{"track_id": 3, "label": "car", "seconds": 9.5}]}
    crossing |= {"origin": "west", "speed": 12.5}
    _, values = measured(name, {"queue": zone, "gate": line, "own": own})
    assert list(values.items())[: len(before)] == list(before.items())
    assert values["queue.exits.0.seconds"][2] == 9.5
    assert values["gate.crossings.0.speed"][2] == 12.5
    assert values["gate.crossings.0.origin"][3] == b"west"
    assert values["queue.stays.1"][2] == 1.5


def test_a_result_is_published_even_if_its_measurements_cannot_be(name: str) -> None:
    other = RingWriter(f"{name}.measure", slot_bytes=8)
    with other, ResultWriter(name) as writer, ResultReader(name) as reader:
        with pytest.raises(RingBusy, match="measurements"):
            writer.publish(1, 1, measure=(2**70, 0), measurements={"count": 1})
        assert reader.take()[0].measure == (2**63 - 1, 0)
