"""A camera's own detections in a ring, and the parser of their rows."""

import math
import os

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import edgesdk as edge
from edgesdk.core.detection_rows import MAX_ROWS, ROW_BYTES, pack_rows, unpack_rows
from edgesdk.core.ring import FrameProperties, PixelFormat, RingReader, RingWriter

GOOD = ([10, 20, 30, 40], 0.9, "person")


def detections(*rows):
    boxes, scores, labels = zip(*rows, strict=True) if rows else ((), (), ())
    ids = np.zeros(len(rows), np.int32)
    return edge.Detections(np.float32(boxes).reshape(-1, 4), np.float32(scores), ids, labels)


def test_a_reader_tells_no_list_from_an_empty_one():
    name = f"test.rows.{os.getpid()}"
    pixels, properties = (
        np.zeros((64, 64), np.uint8),
        FrameProperties(64, 64, PixelFormat.GRAY, 64, 0, 0),
    )
    with RingWriter(name, slot_bytes=pixels.size, slots=6) as ring, RingReader(name) as reader:
        for attached in detections(GOOD), None, detections():
            ring.publish(pixels, properties, detections=attached)
        full, unanalysed, empty = (frame.detections for frame in reader.take())
    assert (full.boxes.tolist(), full.labels) == ([GOOD[0]], ("person",))
    assert (unanalysed, len(empty)) == (None, 0)


@pytest.mark.parametrize(
    ("row", "fault"),
    [
        (([math.nan, 0, 9, 9], 0.9, "a"), "box"),
        (([0, 0, math.inf, 9], 0.9, "a"), "box"),
        (([30, 0, 10, 9], 0.9, "a"), "box"),
        (([70, 0, 90, 9], 0.9, "a"), "box"),
        (([0.1, 0.2, 0.3, 0.4], 0.9, "a"), "in pixels of 64x48"),
        (([0, 0, 9, 9], 87, "a"), "score 87"),
        (([0, 0, 9, 9], math.nan, "a"), "score"),
        *((([0, 0, 9, 9], 0.9, label), "label") for label in ("", " ", "a\0b", "a\n", "\udc80", 7)),
    ],
)
def test_a_bad_row_costs_only_itself(row, fault):
    received = unpack_rows(pack_rows(detections(row, GOOD)), 64, 48)
    assert received.detections.labels == ("person",)
    assert fault in received.fault


def test_a_box_is_clipped_and_a_label_cut_between_characters():
    received = unpack_rows(pack_rows(detections(([-5, 9, 99, 99], 1, "ü" * 40))), 64, 48)
    assert received.detections.boxes.tolist() == [[0, 9, 64, 48]]
    assert (received.detections.labels, received.fault) == (("ü" * 15,), "")


def test_of_too_many_rows_the_best_are_kept():
    rows = pack_rows(detections(*[([0, 0, 9, 9], 0.1, "car")] * 999, GOOD))
    kept = unpack_rows(rows, 64, 48).detections
    assert (len(kept), kept.labels[0]) == (MAX_ROWS, "person")


def test_columns_of_different_lengths_are_refused():
    with pytest.raises(ValueError, match="give each one a box"):
        pack_rows(edge.Detections(np.zeros((1, 4)), np.zeros(1), np.zeros(1, int), ()))


@given(st.lists(st.tuples(st.integers(0, 3 * ROW_BYTES - 1), st.binary(max_size=9)), max_size=6))
def test_any_damage_leaves_only_valid_rows(changes):
    rows = bytearray(pack_rows(detections(GOOD, GOOD, GOOD)))
    for position, data in changes:
        rows[position : position + len(data)] = data
    kept = unpack_rows(bytes(rows), 64, 48).detections
    assert (kept.boxes[:, :2] < kept.boxes[:, 2:]).all()
    assert ((kept.boxes >= 0) & (kept.boxes <= [64, 48, 64, 48])).all()
    assert ((kept.scores >= 0) & (kept.scores <= 1)).all()
    assert all(label.isprintable() and label.encode() for label in kept.labels)
