"""An object that is detected in two classes has one track, and two objects keep two."""

import numpy as np
import pytest

from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.values import Detections
from tests.graph.test_tracking import OPTIONS, frame

CLASSES = ["person", "bicycle", "motorcycle", "car", "Truck", "bus", "tram", "face", "helmet"]


def detected(*rows):
    """Returns detections from rows of label, score, left edge and height."""
    boxes = [(left, 0, left + 100, height) for _, _, left, height in rows]
    labels = tuple(row[0] for row in rows)
    label_ids = np.int32([CLASSES.index(label) for label in labels])
    return Detections(np.float32(boxes), np.float32([row[1] for row in rows]), label_ids, labels)


@pytest.mark.parametrize(
    ("labels", "overlap", "kept"),
    [
        (("car", "Truck"), 0.75, 1),
        (("car", "Truck", "bus"), 0.95, 1),
        (("bicycle", "motorcycle"), 0.75, 1),
        (("bus", "tram"), 0.95, 1),
        (("car", "Truck"), 0.5, 2),
        (("face", "helmet"), 0.8, 2),
        (("person", "bicycle"), 0.95, 2),
        (("motorcycle", "person"), 1.0, 2),
    ],
)
def test_coinciding_boxes(labels, overlap, kept):
    rows = [(label, 0.9 - k / 20, 0, 100 * overlap if k else 100) for k, label in enumerate(labels)]
    tracks = ByteTrack(**OPTIONS).step(detected(*rows[::-1]), frame(0))
    assert tracks.labels[::-1] == labels[:kept]
    assert tracks.label_ids.tolist()[::-1] == [CLASSES.index(label) for label in labels[:kept]]


def test_a_fast_vehicle_keeps_its_track_while_its_class_alternates():
    tracker, ids = ByteTrack(**OPTIONS), []
    for k in range(10):
        scores = (0.9, 0.7) if k % 2 else (0.7, 0.9)
        rows = [("car", scores[0], 45 * k, 60), ("Truck", scores[1], 45 * k + 2, 62)]
        ids += tracker.step(detected(*rows), frame(k / 5)).track_ids.tolist()
    assert ids == [1] * 10
