"""Counters that share a crowd give what they give alone, and handle only the tracks near them."""

import itertools

import numpy as np
import pytest

from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.graph.operators.count import Dwell, TrackCount, ZoneCount
from edgesdk.graph.operators.line_count import LineCount
from edgesdk.graph.operators.objects.crowd import Crowd
from edgesdk.graph.operators.state import RETENTION_STEPS, TrackMemory
from tests.graph.scripted_tracks import SIZE, detected, line_at, zone_at
from tests.graph.test_tracking import OPTIONS, frame


def random_counters(seed):
    random = np.random.default_rng(seed)
    counters = [TrackCount(), Dwell(polygon=None, anchor="bottom", confirm=2)]
    for anchor, confirm in itertools.product(("bottom", "centre"), (1, 2, 3)):
        options = {"anchor": anchor, "confirm": confirm}
        line = random.uniform(-0.1, 1.1, (2, 2)).clip(0, 1).tolist()
        polygon = (random.uniform(0, 1, 2) + random.uniform(-0.2, 0.2, (4, 2))).clip(0, 1).tolist()
        counters.append(LineCount(line=line, margin=0.01, **options))
        counters += [ZoneCount(polygon=polygon, **options), Dwell(polygon=polygon, **options)]
    return counters


def street(seed, frames):
    """Yields walkers, cyclists and fast cars, which are often missed, and at times half hidden."""
    random = np.random.default_rng(seed)
    sizes = {"person": (30, 80), "bicycle": (70, 50), "car": (120, 60)}
    movers = []
    for _ in range(frames):
        if random.random() < 0.4:
            label = random.choice(list(sizes))
            speed = random.normal(0, 45 if label == "car" else 10, 2)
            movers.append([str(label), random.uniform((0, 0), SIZE), speed])

        objects = []
        for label, position, speed in movers:
            speed *= -1 if random.random() < 0.02 else 1
            position += speed
            box = np.array([*position, *position + sizes[label]]) + random.normal(0, 1.5, 4)
            box[3] -= 30 * (random.random() < 0.1)
            if random.random() > 0.15:
                objects.append((label, box))
            if label == "bicycle":
                objects.append(("person", np.add(np.tile(position, 2), (20, -50, 50, 35))))
        movers = [each for each in movers if (abs(each[1] / SIZE - 0.5) < 0.55).all()]
        yield detected(objects)


def comparable(counter):
    state = counter.export_state()
    return {**state, "tracks": sorted(state["tracks"])}


@pytest.mark.parametrize("seed", range(3))
def test_a_crowd_changes_no_result_and_no_exported_state(seed):
    random = np.random.default_rng(seed)
    tracker, crowd = ByteTrack(**OPTIONS), None
    pairs = list(zip(random_counters(seed), random_counters(seed), strict=True))
    for number, detections in enumerate(street(seed, 150)):
        info = frame(number / 5)
        tracks = tracker.step(detections, info)
        context = tracker.context._replace(view_moves=number in (90, 91))
        is_useful = Crowd.is_useful(tracks, context, len(pairs))
        crowd = Crowd(tracks, info, context, crowd) if is_useful else None
        for sharing, alone in pairs:
            if random.random() < 0.01:  # this counter misses the frame
                continue
            expected = alone.step(tracks, info, context).fields
            assert sharing.step(tracks, info, context, crowd).fields == expected
            if number % 70 == 69:
                assert comparable(sharing) == comparable(alone)
    assert sum(sum(getattr(alone, "totals", {}).values()) for _, alone in pairs[2:]) > 10


def test_a_far_track_is_not_handled_and_not_forgotten(monkeypatch):
    handled = []
    observe = TrackMemory.observe

    def noting(memory, tracks, *rest):
        handled.extend(tracks)
        return observe(memory, tracks, *rest)

    standing = RETENTION_STEPS + 100
    line, zone, crowd = line_at(x=640), zone_at(900, 0, 1280, 720), None
    monkeypatch.setattr(TrackMemory, "observe", noting)
    for number, x in enumerate([100] * standing + [1000] * 2):
        tracks = detected([("person", (x, 300, x + 30, 380))]).with_track_ids(np.array([1]))
        info, context = frame(number / 5), ByteTrack(**OPTIONS).context
        crowd = Crowd(tracks, info, context, crowd)
        line.step(tracks, info, context, crowd)
        zone.step(tracks, info, context, crowd)
    assert (line.totals["in"], zone.totals["total"]) == (1, 1)
    assert len(handled) < 30
