"""Custom operators skip frames only under lasting overload. Their clock and thread are mocks."""

import itertools

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.runtime.execution.request import Outcome, Times
from edgesdk.runtime.pipeline.backlog import MAX_BACKLOG
from edgesdk.support.time_units import MILLISECOND, SECOND
from tests.runtime import mock_node

FRAMES = 200
PIXEL_FRAMES = 8  # the smallest backlog of the mock node, whose queue has one frame


@edge.operator(version=1)
def stateless(value) -> edge.Measurement:
    return edge.Measurement("stateless", {})


@edge.operator(version=1)
class Stateful:
    def step(self, value) -> edge.Measurement:
        return edge.Measurement("stateful", {})


SHAPES = {
    "stateless": lambda camera: camera.apply(stateless),
    "stateful": lambda camera: camera.apply(Stateful),
    "chain": lambda camera: camera.apply(stateless).apply(Stateful),
    "branches": lambda camera: {"a": camera.apply(stateless), "b": camera.apply(Stateful)},
}


@pytest.fixture(params=SHAPES)
def states_of(request):
    """Plays a camera of *fps*. Calls take the given milliseconds, and then 20 each."""
    now_ns = SECOND

    @edge.app(deadline="2s")
    def app(camera):
        return SHAPES[request.param](camera)

    def play(run_times_ms, *, lossless=False, fps=10, frames=FRAMES):
        nonlocal now_ns
        run_times_ms = itertools.chain(run_times_ms, itertools.repeat(20))
        calls = []

        def call(thread, function, done, lossless):
            times = Times(infer=next(run_times_ms) * MILLISECOND)
            start_ns = calls[-1][0] if calls else now_ns
            calls.append((start_ns + times.infer, done, Outcome(values=[function()], times=times)))

        node = mock_node.MockNode([app], size=(8, 8), lossless=lossless, clock=lambda: now_ns)
        node.call = call
        while calls or node.frames < frames:
            frame_ns = SECOND + node.frames * SECOND // fps if node.frames < frames else np.inf
            if calls and calls[0][0] < frame_ns:
                now_ns, done, outcome = calls.pop(0)
                done(outcome)
            else:
                now_ns = frame_ns
                node.frame([])
            node.pipeline.tick(now_ns)

        assert not node.pipeline.open_tasks
        states = {sequence: state for sequence, state, _ in node.outputs("app")}
        return [states.get(sequence + 1, "dropped") for sequence in range(frames)]

    return play


def test_a_slow_operator_meets_the_deadline(states_of):
    states = states_of(itertools.repeat(500))
    assert states.count("ok") >= 20
    assert "late" not in states[10:]


def test_an_operator_slower_than_the_deadline_still_gives_results(states_of):
    states = states_of(itertools.repeat(4000))
    assert states.count("late") >= 3
    assert states[-1] == "late"


@pytest.mark.parametrize("run_times_ms", [[1800], ([20] * 40 + [900]) * 9])
def test_single_slow_calls_lose_nothing(states_of, run_times_ms):
    assert set(states_of(run_times_ms)) == {"ok"}


@pytest.mark.parametrize(
    ("fps", "fast_calls", "slow_ms"),
    [(5, 20, [2000]), (25, 20, [40_000]), (25, 20, [2000] * 8), (5, 0, [2000] * 4)],
    ids=["one", "long", "several", "warm-up"],
)
def test_a_passing_delay_keeps_the_frames_that_follow_it(states_of, fps, slow_ms, fast_calls):
    states = states_of([1] * fast_calls + slow_ms + [1] * 200, fps=fps, frames=100)
    waiting = states.index("dropped") if "dropped" in states else len(states)
    assert waiting >= fast_calls // 2 + PIXEL_FRAMES  # a frame has up to two calls


def test_a_passing_delay_loses_nothing_that_fits_the_backlog(states_of):
    assert "dropped" not in states_of([20] * 20 + [1500] * 2 + [20] * 150 + [250] * 12, fps=5)


def test_an_operator_that_becomes_slow_for_good_gets_recent_frames(states_of):
    states = states_of(itertools.chain([20] * 20, itertools.repeat(500)))
    assert "late" not in states[130:]
    assert "ok" in states[130:]


def test_an_operator_whose_few_slow_calls_overload_it_gets_recent_frames(states_of):
    states = states_of(itertools.cycle([1] * 4 + [1500]), frames=700)
    assert states[400:].count("ok") > states[400:].count("late")


def test_one_slow_call_in_fifty_can_be_an_overload(states_of):
    states = states_of(itertools.cycle([80] * 49 + [1500]), frames=700)
    assert states[400:].count("ok") > 10 * states[400:].count("late")


def test_the_backlog_of_a_call_that_hangs_is_bounded(states_of):
    states = states_of([150, 60_000])
    assert len(states) - states.count("dropped") <= MAX_BACKLOG + 1


def test_an_operator_that_becomes_fast_gets_every_frame_again(states_of):
    assert set(states_of([500] * 10)[50:]) == {"ok"}


def test_a_file_loses_nothing(states_of):
    assert set(states_of([4000] * 10, lossless=True)) == {"ok"}
