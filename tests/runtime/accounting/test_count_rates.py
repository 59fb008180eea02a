"""Counts are reported as unreliable while too few frames reach a counting operator."""

import time
from types import SimpleNamespace

import numpy as np
import pytest
from prometheus_client import generate_latest

import edgesdk as edge
from edgesdk.cli.display import summary_lines
from edgesdk.graph import FrameInfo
from edgesdk.node.web.metrics import make_registry
from edgesdk.runtime import Node
from edgesdk.runtime.accounting.count_rates import CountRates

COUNT = SimpleNamespace(id="count", kind="count", camera="door", params={})
LINE = SimpleNamespace(id="line", kind="line_count", camera="door", params={"confirm": 2})


def play(rates, counter, outcomes, *, start=0.0, fps=10, incarnation=1):
    """Plays frames that are analysed (a), dropped (d) or held (h)."""
    for number, outcome in enumerate(outcomes):
        now_ns = round((start + number / fps) * 1e9)
        info = FrameInfo(number, incarnation, now_ns, now_ns, 640, 480)
        if outcome == "h":
            rates.hold(counter, info)
        else:
            rates.offer(counter, info)
            rates.finish(counter, analysed=outcome == "a")
    return rates.problem


@pytest.mark.parametrize(
    ("counter", "outcomes", "problem"),
    [
        (COUNT, "ad" * 60, ""),
        (COUNT, "addddddddd" * 12, "1 FPS are analysed, and count needs 2"),
        (COUNT, "d" * 120, "0 FPS are analysed, and count needs 2"),
        (COUNT, ("aa" + "h" * 100) * 60, ""),
        (COUNT, ("addddddddd" + "h" * 20) * 12, "1 FPS are analysed, and count needs 2"),
        (LINE, "ad" * 60, ""),
        (LINE, "adddd" * 24, ""),
        (LINE, "addddddddd" * 12, "1 FPS are analysed, and line_count needs 2"),
    ],
)
def test_the_analysed_rate_leaves_out_held_frames(counter, outcomes, problem):
    assert play(CountRates(), counter, outcomes) == problem


def test_the_absence_of_a_counter_from_the_plan_is_not_a_low_rate():
    rates = CountRates()
    play(rates, LINE, "a" * 10)
    rates.restart(LINE)
    assert play(rates, LINE, "a" * 10, start=30) == ""


def test_the_rare_frames_of_a_still_scene_are_not_a_low_rate():
    assert play(CountRates(), LINE, ("h" * 9 + "a") * 50, fps=1) == ""


@pytest.mark.parametrize(("may_pause", "is_reliable"), [(True, True), (False, False)])
def test_the_silence_between_motion_events_is_not_a_low_rate(may_pause, is_reliable):
    rates = CountRates()
    for number in range(100):
        now_ns = round((number // 10 * 60 + number % 10 / 5) * 1e9)
        rates.offer(LINE, FrameInfo(number, 1, now_ns, now_ns, 640, 480), may_pause=may_pause)
        rates.finish(LINE, analysed=True)
    assert (rates.unreliable_ns == 0) == is_reliable


@pytest.mark.parametrize("later", ["a" * 110, "h" * 700], ids=["recovered", "still scene"])
def test_the_problem_ends_and_its_duration_stays(later):
    rates = CountRates()
    assert play(rates, COUNT, "d" * 101)
    assert not play(rates, COUNT, later, start=10.1)
    assert rates.unreliable_ns == 10**10


def test_a_very_slow_camera_stays_unreliable_and_a_reconnection_is_not_slow():
    rates = CountRates()
    assert all(play(rates, COUNT, "aa", start=240 * k, fps=1 / 120) for k in range(3))
    rates = CountRates()
    play(rates, COUNT, "a" * 20)
    assert not play(rates, COUNT, "a" * 40, start=600, incarnation=2)


@edge.operator(version=1)
def nothing(frame: np.ndarray) -> edge.Detections:
    return edge.Detections.empty()


@edge.operator(version=1)
def slowly_nothing(frame: np.ndarray) -> edge.Detections:
    time.sleep(1.2)  # the overload
    return edge.Detections.empty()


@pytest.mark.slow
def test_only_the_application_with_too_few_frames_is_reported():
    @edge.app(deadline="60s")
    def sparse(camera):
        return camera.sample(fps=1).apply(nothing).track().count()

    @edge.app(deadline="60s")
    def gated(camera):
        counts = camera.gate(threshold=1, every="3s").sample(fps=5).apply(nothing).track().count()
        return {"counts": counts, "detections": camera.sample(fps=1).apply(nothing)}

    source = "synthetic:?width=64&height=64&fps=10&frames=1500&pace=fast"
    with Node([sparse, gated], {"door": source}) as node:
        assert node.wait(120)
        summary = node.summary()
    assert summary.applications["gated"].cameras["door"].counts_unreliable_seconds == 0
    assert summary.applications["sparse"].cameras["door"].counts_unreliable_seconds > 140
    assert "warning: counts are unreliable: 1 FPS" in "\n".join(summary_lines(summary))


@pytest.mark.slow
def test_overload_shows_in_the_status_and_the_metric():
    @edge.app(deadline="60s")
    def people(camera):
        return camera.apply(slowly_nothing).track().count()

    with Node([people], {"door": "synthetic:?width=64&height=64&fps=10"}) as node:
        until = time.monotonic() + 60
        while not node.snapshot().applications["people"].cameras["door"].counts_unreliable:
            assert time.monotonic() < until
            assert not node.wait(0.1)
        metrics = generate_latest(make_registry(node)).decode()
    assert 'edgesdk_counts_unreliable{app="people",camera="door"} 1.0' in metrics
