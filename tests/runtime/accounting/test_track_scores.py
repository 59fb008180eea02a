"""A tracker whose detector scores too low says so, instead of silently counting nothing."""

import pytest

import edgesdk as edge
from edgesdk.programs import watch
from edgesdk.testing import ScriptedDetector


@edge.app(deadline="60s")
def people(camera, *, high: float = 0.5, start: float = 0.6):
    return {"objects": camera.detect("any").track(high=high, start=start).count()}


def count(app, scores):
    """Returns the total for a walking person with one score per frame; 0 is a missed detection."""
    detector = ScriptedDetector(
        [("person", (4 * index, 100, 4 * index + 100, 400), score)] if score else []
        for index, score in enumerate(scores)
    )
    *_, last = edge.run(detector.replace_in(app), detector.frames())
    return last["objects"].fields["total"]


def warnings(caplog):
    return [message for message in caplog.messages if "no track has started" in message]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("app", "score", "threshold"),
    [
        (people, 0.55, 0.6),
        (people, 0.45, 0.6),
        (people.with_params(start=0.3), 0.45, 0.5),
        (watch, 0.55, 0.6),
    ],
    ids=["below start", "below both", "below high", "watch"],
)
def test_an_object_that_stays_below_the_threshold_is_reported_once(app, score, threshold, caplog):
    assert count(app, [score] * 100) == 0
    (message,) = warnings(caplog)
    assert f"the best score was {score}, and a new track needs {threshold}." in message


@pytest.mark.parametrize(
    ("scores", "total"),
    [([0] * 30, 0), ([0.3] * 30, 0), ([0.55, 0.55, 0] * 10, 0), ([0.9] * 2 + [0.55] * 30, 1)],
    ids=["empty scene", "noise", "flicker", "tracked"],
)
def test_ordinary_weak_detections_are_not_reported(scores, total, caplog):
    assert count(people, scores) == total
    assert not warnings(caplog)


@pytest.mark.slow
@pytest.mark.parametrize(
    "app", [people.with_params(high=0.4, start=0.5), watch.with_params(score=0.4)]
)
def test_the_suggested_remedies_start_the_track(app, caplog):
    assert count(app, [0.55] * 100) == 1
    assert not warnings(caplog)
