"""Deadlines, and the fallbacks of a list of models. The clock and the models are mocks."""

import gc
import weakref
from unittest.mock import Mock

import pytest

import edgesdk as edge
from edgesdk.errors import InferFailed
from edgesdk.runtime.execution.request import Outcome
from edgesdk.support.time_units import HOUR, MILLISECOND, SECOND
from tests.runtime.mock_node import MockNode

START_NS = 100 * SECOND
DEADLINE_NS = START_NS + SECOND
# The last model needs time for two inferences of 50 ms, and a tenth of the deadline as a margin.
GIVE_UP_NS = DEADLINE_NS - 200 * MILLISECOND
PEOPLE = [(10, 10, 30, 50)]


def node_with_frame(*, lossless=False, unloaded=(), **options):
    @edge.app(deadline="1s")
    def app(camera):
        return camera.detect(["best", "better", "mock"], **options)

    node = MockNode([app], size=(64, 64), lossless=lossless, clock=Mock(return_value=START_NS))
    node.unloaded.update(unloaded)
    node.frame(PEOPLE)
    return node


def tick(node, now_ns):
    node.clock.return_value = now_ns
    node.pipeline.tick(now_ns)


def requests(node):
    return [(request.model.name, request.deadline_ns) for request in node.pending]


def states(node):
    return [state for _, state, _ in node.outputs("app")]


@pytest.fixture
def no_collector():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize(("delay_ns", "state"), [(0, "ok"), (1, "late")])
def test_a_result_is_late_only_after_its_deadline(delay_ns, state):
    node = node_with_frame(unloaded=["best", "better"])
    assert requests(node) == [("mock", DEADLINE_NS)]

    tick(node, DEADLINE_NS + delay_ns)
    node.answer()
    assert states(node) == [state]


@pytest.mark.parametrize(
    ("end", "state"), [({"dropped": "deadline"}, "dropped"), ({"error": InferFailed("")}, "failed")]
)
def test_each_model_is_tried_in_turn_and_only_the_last_ends_the_frame(end, state):
    node = node_with_frame()
    for expected in [("best", GIVE_UP_NS), ("better", GIVE_UP_NS), ("mock", DEADLINE_NS)]:
        assert requests(node) == [expected]
        assert states(node) == []
        request = node.pending.pop()
        request.done(Outcome(request, **end))

    assert states(node) == [state]


def test_a_silent_model_gives_way_to_the_last_one_and_its_late_answer_is_ignored():
    node = node_with_frame()
    tick(node, GIVE_UP_NS - 1)
    assert requests(node) == [("best", GIVE_UP_NS)]

    tick(node, GIVE_UP_NS)
    node.answer()
    assert states(node) == []
    assert requests(node) == [("mock", DEADLINE_NS)]

    node.answer()
    assert states(node) == ["ok"]


def test_a_lossless_source_keeps_waiting_for_the_best_model():
    node = node_with_frame(lossless=True)
    tick(node, START_NS + HOUR)
    assert [name for name, _ in requests(node)] == ["best"]


def test_a_frame_with_regions_that_falls_back_does_not_overtake():
    node = node_with_frame(regions="tiles")
    node.frame(PEOPLE)
    node.answer(1, dropped="queue")
    node.answer(1)
    assert node.pipeline.open_tasks == 2

    node.answer()
    assert states(node) == ["ok", "ok"]


def test_a_pipeline_and_its_pixels_live_exactly_as_long_as_its_requests(no_collector):
    node = node_with_frame()
    pipeline = weakref.ref(node.pipeline)
    pixels = weakref.ref(node.pending[0].images[0].image)
    del node.pipeline

    node.answer(dropped="queue")
    node.answer()
    assert states(node) == ["ok"]
    assert pipeline() is None
    assert pixels() is None


class MockHistory:
    def __init__(self):
        self.stored = {}

    def keep(self, camera, key, info, values, provenance):
        self.stored[key, info.sequence] = Mock(values=values, provenance=provenance)

    def keep_gate(self, camera, key, info, passed):
        self.stored[key, info.sequence] = passed

    def value(self, camera, key, info, count=None):
        return self.stored.get((key, info.sequence))

    gate = value


def test_a_tracker_knows_each_frames_model_also_from_stored_detections():
    @edge.app(deadline="1s")
    def app(camera):
        return camera.detect(["best", "better", "mock"]).filter(score=0.5).track().count()

    history = MockHistory()
    for inferences in (15, 0):
        node = MockNode([app], size=(64, 64), history=history)
        for number in range(15):
            is_best = number % 5 == 2
            node.unloaded = set() if is_best else {"best"}
            node.frame(PEOPLE if is_best else [])
            node.drain()

        assert node.inferences == inferences
        present = [outputs["output"]["now"] for *_, outputs in node.outputs("app")]
        assert present == [0] * 7 + [1] * 8


@pytest.mark.parametrize(("pause_ns", "in_flight"), [(MILLISECOND, 1), (5 * SECOND, 6)])
def test_a_missed_deadline_does_not_limit_the_frames_after_a_pause(pause_ns, in_flight):
    node = node_with_frame(unloaded=["best", "better"], regions="auto")
    node.answer(dropped="deadline")

    tick(node, START_NS + pause_ns)
    for _ in range(6):
        node.frame(PEOPLE)
    assert len(node.pending) == in_flight
