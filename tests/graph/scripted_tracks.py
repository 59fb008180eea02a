"""Plays scripted detections through a tracker and one operator, in frames of 1280x720."""

import numpy as np

from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.graph.operators.count import ZoneCount
from edgesdk.graph.operators.line_count import LineCount
from edgesdk.values import Detections
from tests.graph.test_tracking import OPTIONS, frame

SIZE = 1280, 720
LABELS = ("person", "car", "truck", "bus", "bicycle", "standing", "fallen")


def detected(objects):
    """Returns detections from rows of label, box and an optional score, clipped to the frame."""
    labels = tuple(row[0] for row in objects)
    boxes = np.reshape([row[1] for row in objects], (-1, 4)).clip(0, SIZE * 2)
    scores = [row[2] if len(row) > 2 else 0.85 for row in objects]
    label_ids = [LABELS.index(label) for label in labels]
    return Detections(np.float32(boxes), np.float32(scores), np.int32(label_ids), labels)


def play(operator, script, fps=5, between=lambda tracks: tracks):
    """Returns the operator's value for each frame. *between* acts on the tracks before it."""
    tracker = ByteTrack(**OPTIONS)
    values = []
    for number, objects in enumerate([[], *script]):
        info = frame(number / fps)
        tracks = between(tracker.step(detected(objects), info))
        values.append(operator.step(tracks, info, tracker.context))
    return values[1:]


def glide(label, *keyframes, fps=5):
    """Returns the script of a jittering box, from *keyframes* of seconds and box."""
    seconds, boxes = zip(*keyframes, strict=True)
    times = np.arange(0, seconds[-1], 1 / fps)
    path = np.transpose([np.interp(times, seconds, edge) for edge in np.transpose(boxes)])
    return [[(label, box)] for box in path + np.random.default_rng(1).normal(0, 1.5, path.shape)]


def line_at(*, x=None, y=None, anchor="bottom"):
    ends = [(x, 720), (x, 0)] if y is None else [(0, y), (1280, y)]
    return LineCount(line=np.divide(ends, SIZE).tolist(), margin=0.01, anchor=anchor, confirm=2)


def rectangle(x1, y1, x2, y2):
    return np.divide([(x1, y1), (x2, y1), (x2, y2), (x1, y2)], SIZE).tolist()


def zone_at(*box, confirm=2):
    return ZoneCount(polygon=rectangle(*box), anchor="bottom", confirm=confirm)


def counted(counter, script, **options):
    """Returns the class of each crossing or entry."""
    field = "crossings" if isinstance(counter, LineCount) else "entries"
    values = play(counter, script, **options)
    return [item["label"] for value in values for item in value.fields[field]]
