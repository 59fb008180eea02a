"""After a start or a light, cameras sweep their tiles in turns, and moving objects go first."""

from types import SimpleNamespace

import pytest

import edgesdk as edge
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.count import CountedBefore
from edgesdk.graph.operators.track_context import Arrival, TrackContext
from edgesdk.runtime.pipeline import regions
from edgesdk.runtime.pipeline.regions import SweepBudget
from edgesdk.support.time_units import MILLISECOND, SECOND
from tests.runtime.mock_node import MockNode

TILE_COUNT = 8
PARKED = (1700, 900, 1730, 980)  # too small to be found in the whole frame


@edge.app(deadline="600s")
def people(camera):
    return {"found": camera.gate().detect("mock", regions="auto")}


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_ns=SECOND)
    monkeypatch.setattr(regions, "time", SimpleNamespace(monotonic_ns=lambda: clock.now_ns))
    return clock


def analyse(node, objects):
    """Returns the inferences of one frame."""
    before = node.inferences
    node.frame(objects)
    node.drain()
    return node.inferences - before


def last_boxes(node):
    return [item["box"] for item in node.outputs("people")[-1][2]["found"]["items"]]


@pytest.mark.slow
def test_still_cameras_that_start_together_are_swept_one_after_the_other(clock):
    budget = SweepBudget(lambda: True)
    budget.expect_start()
    nodes = [MockNode([people], budget=budget) for _ in range(3)]
    assert [analyse(node, [PARKED]) for node in nodes] == [1, 1, 1]

    for _ in range(20):
        clock.now_ns += 500 * MILLISECOND
        inferences = [analyse(node, [PARKED]) for node in nodes]
        assert sum(count > 1 for count in inferences) <= 1
        assert max(inferences) < TILE_COUNT
    assert [last_boxes(node) for node in nodes] == [[list(PARKED)]] * 3


def test_a_moving_object_is_found_while_the_sweep_waits_for_the_device(clock):
    node = MockNode([people], budget=SweepBudget(lambda: False))
    assert analyse(node, [PARKED]) == 1
    for number in range(4):
        walker = (500 + 8 * number, 400, 530 + 8 * number, 480)
        # New motion gets the whole frame too, in case it is a part of something large.
        assert analyse(node, [PARKED, walker]) == (1 if number else 2)
        assert last_boxes(node) == [pytest.approx(walker, abs=2)]


@pytest.mark.parametrize(("is_searching", "counted"), [(True, []), (False, [7])])
def test_a_parked_car_that_a_late_tile_finds_is_not_counted_again(is_searching, counted):
    counted_before = CountedBefore()
    counted_before.expect(1)
    context = TrackContext(is_searching=is_searching)
    for second in range(1, 30):
        counted_before.remove_from([], FrameInfo(second, 1, second * SECOND, 0, 64, 64), context)
    info = FrameInfo(30, 1, 30 * SECOND, 0, 64, 64)
    standing = TrackContext(arrivals={7: Arrival(PARKED, PARKED)})
    assert counted_before.remove_from([7], info, standing) == counted
