"""The errors and the cost of ``watch`` on real footage, with its defaults and YOLOX-Nano."""

import os
from collections import Counter
from pathlib import Path

import av
import cv2
import pytest

from benchmarks.real_scenes import HEIGHT, RATE, measure, read_scenes, score

# The most wrong crossings, wrong events and inferences per frame. The frames are not encoded, so
# the figures may differ a little from the benchmark's. With -s, the test prints them.
LIMITS = {
    "cars_above": (3, 3, 0.81),
    "room": (0, 0, 0.49),
    "aisle": (0, 0, 1.45),
    "classroom": (0, 0, 1.6),
    "highway": (0, 0, 1.27),
    "fireplace": (0, 0, 1.43),
}
# The short form: the seconds of a scene's beginning, and the limits for them.
EXCERPTS = {
    "aisle": (4, LIMITS["aisle"]),
    "highway": (7, (0, 0, 1.37)),
    "fireplace": (4, (0, 0, 2.0)),
}
# Another CPU's rounding can move a score across a threshold.
SPARE_ERRORS = 1  # in all scenes together
SPARE_INFERENCES = 0.1  # per frame


def sampled_images(scene, path):
    """Yields the first frame at or after each sampling time, enlarged."""
    start_s = scene.get("start", 0)
    with av.open(str(path)) as video:
        if start_s:
            video.seek(round(start_s * av.time_base))
        frames = video.decode(video=0)
        frame = next(frames)
        size = 2 * round(frame.width * HEIGHT / frame.height / 2), HEIGHT

        for index in range(round(scene["seconds"] * RATE)):
            while frame.time < round(start_s + index / RATE, 3):
                frame = next(frames)
            yield cv2.resize(frame.to_ndarray(format="bgr24"), size)


@pytest.mark.slow
def test_watch_stays_within_its_limits_on_real_scenes():
    check_limits({name: (None, limits) for name, limits in LIMITS.items()})


@pytest.mark.slow
def test_watch_stays_within_its_limits_on_excerpts():
    check_limits(EXCERPTS)


def check_limits(excerpts):
    model = os.environ.get("EDGESDK_TEST_YOLOX")
    folder = os.environ.get("EDGESDK_TEST_SCENES")
    if not model or not folder:
        pytest.skip("EDGESDK_TEST_YOLOX and EDGESDK_TEST_SCENES are not set")

    scenes = read_scenes(Path(folder))
    excess_errors = Counter()
    too_expensive = []
    for name, (seconds, limits) in excerpts.items():
        crossing_limit, event_limit, inference_limit = limits
        scene = scenes[name] if seconds is None else scenes[name] | {"seconds": seconds}
        figures = measure(scene, sampled_images(scene, Path(folder, scene["file"])), Path(model))
        wrong_crossings = figures["missed"] + figures["extra"]
        wrong_events = figures["lacking"] + figures["surplus"]
        inferences = figures["inferences"] / figures["frames"]
        print(f'"{name}": ({wrong_crossings}, {wrong_events}, {inferences:.2f}),')

        excess_errors[name] += max(wrong_crossings - crossing_limit, 0)
        excess_errors[name] += max(wrong_events - event_limit, 0)
        if inferences > inference_limit + SPARE_INFERENCES:
            too_expensive.append(name)

    assert excess_errors.total() <= SPARE_ERRORS
    assert not too_expensive


@pytest.mark.parametrize(
    ("direction", "times", "missed", "extra"),
    [
        pytest.param("in", [3.5, 5.5], 0, 0, id="a little early or late"),
        pytest.param("in", [0.2, 4, 4.2], 0, 0, id="with the optional crossing"),
        pytest.param("in", [4], 1, 0, id="one count for two"),
        pytest.param("in", [4, 4.2, 4.4], 0, 1, id="a duplicate"),
        pytest.param("in", [3, 6], 2, 2, id="too early or late"),
        pytest.param("out", [4, 4.2], 2, 2, id="the wrong direction"),
    ],
)
def test_a_count_matches_one_crossing(direction, times, missed, extra):
    scene = {"seconds": 10, "lines": {"door": {"in": [0.2, 4, 4.2], "out": []}}}
    figures = score(scene, {("door", direction): times}, events=0)
    assert figures == Counter(crossings=2, missed=missed, extra=extra)


@pytest.mark.parametrize(("events", "lacking", "surplus"), [(0, 2, 0), (3, 0, 0), (5, 0, 1)])
def test_events_are_wrong_outside_the_range_of_objects(events, lacking, surplus):
    figures = score({"seconds": 10, "lines": {}, "objects": [2, 4]}, {}, events)
    assert figures == Counter(objects=2, lacking=lacking, surplus=surplus)
