"""An overloaded node lowers its cameras' rates evenly, and accounts for the frames it leaves."""

import os
from collections import Counter
from contextlib import ExitStack
from unittest.mock import Mock

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.config import ApplicationConfig, CameraConfig, Config
from edgesdk.core.ring import FrameProperties, PixelFormat, RingWriter
from edgesdk.errors import ConfigError, UsageError
from edgesdk.runtime import Node
from edgesdk.runtime.accounting import analysis_rates
from edgesdk.runtime.execution import limits
from edgesdk.runtime.pipeline.feed import load_control
from edgesdk.runtime.pipeline.feed.load_control import DeviceLoad, LoadControl
from edgesdk.runtime.pipeline.feed.overload import (
    PERIOD_NS,
    CameraClaim,
    Pacing,
    PeriodLoad,
    Turns,
    pacing_for,
    urgent_claims,
)
from edgesdk.support.time_units import MILLISECOND, SECOND
from tests.runtime.mock_node import MockNode
from tests.waiting import wait_for

BUSY = PeriodLoad(
    PERIOD_NS, load=2.0, cameras=128, busiest_camera_frames=2, executed=200, deadline_ns=SECOND
)


@pytest.mark.parametrize("change", [{"cameras": 3}, {"load": 0.1}])
def test_few_cameras_or_a_light_load_wait_for_nothing(change):
    assert pacing_for(BUSY._replace(**change)) == Pacing()


def test_the_queue_is_short_unless_a_longer_one_brings_help():
    assert pacing_for(BUSY).max_jobs == 100  # a quarter of the deadline
    assert pacing_for(BUSY._replace(has_relief=True)).max_jobs is None


def test_a_pass_is_short_beside_the_deadline_and_the_fastest_camera():
    assert pacing_for(BUSY._replace(deadline_ns=120 * MILLISECOND)).pass_ns == 10 * MILLISECOND
    assert pacing_for(BUSY._replace(busiest_camera_frames=25)).pass_ns == 10 * MILLISECOND


def served(turns, weights, passes, is_ready=lambda camera, number: True):
    """Returns the cameras in the order of their turns, with room for three in each pass."""
    order = []
    for number in range(passes):
        turns.waiting.update(camera for camera in weights if is_ready(camera, number))
        for camera in turns.in_order()[:3]:
            turns.take(camera, 1 / weights[camera])
            order.append(camera)
    return order


def test_equal_cameras_get_their_turns_in_a_fixed_order():
    order = served(Turns(), dict.fromkeys(range(10), 1), 100)
    assert sorted(order[:10]) == list(range(10))
    assert order == order[:10] * 30


def test_turns_follow_the_weights_and_a_slow_camera_never_waits():
    weights = {"heavy": 2, "slow": 1, **dict.fromkeys(range(10), 1)}
    counts = Counter(served(Turns(), weights, 1000, lambda name, n: name != "slow" or n % 10 == 5))
    assert counts["slow"] == 100
    assert counts["heavy"] == pytest.approx(2 * counts[0], rel=0.05)


def test_a_camera_saves_up_only_two_turns_while_it_is_off():
    turns, weights = Turns(), dict.fromkeys(range(10), 1)
    served(turns, weights, 100, lambda camera, number: camera != 0)
    assert served(turns, weights, 10).count(0) <= 3 + 2


USUAL = CameraClaim(1, 2 * SECOND, 200 * MILLISECOND)


@pytest.mark.parametrize("change", [{"share": 2}, {"deadline_ns": SECOND}])
def test_a_camera_that_the_owner_has_put_first_does_not_wait(change):
    first = USUAL._replace(**change)
    assert urgent_claims([first, USUAL, USUAL, USUAL]) == {first}
    assert urgent_claims([first, first, first, USUAL]) == set()


@pytest.mark.parametrize(
    "change", [{"deadline_ns": 400 * MILLISECOND}, {"interval_ns": 2 * SECOND}]
)
def test_frames_that_would_expire_in_the_ring_do_not_wait(change):
    tight = USUAL._replace(**change)
    assert urgent_claims([tight] * 4) == {tight}


@edge.operator(version=1)
def brightness(frame) -> edge.Measurement:
    return edge.Measurement("brightness", {"mean": float(frame.mean())})


def mock_feed(open_tasks=0, *, keeps_inferring=True, may_wait=True, is_divided=False):
    graph = Mock(claim=USUAL, ladders=(), has_unshared_inferences=is_divided)
    pipeline = Mock(graph=graph, lossless=False, has_full_queue=False)
    pipeline.configure_mock(open_tasks=open_tasks, keeps_inferring=keeps_inferring)
    return Mock(pipeline=pipeline, may_wait=may_wait)


def read_beside_a_full_queue(feeds):
    """Returns the control, and which frames each of *feeds* has read in one pass."""
    control = LoadControl(lambda: DeviceLoad(waiting=50))
    control.pacing = Pacing(MILLISECOND, max_jobs=8)
    control.turns.waiting.update(feed for feed in feeds if feed.may_wait)
    read = Mock(return_value=1)
    control.give_turns(feeds, read, SECOND)
    return control, dict(call.args for call in read.call_args_list)


def test_a_full_queue_holds_up_only_cameras_that_need_a_model():
    busy, still = mock_feed(50), mock_feed(keeps_inferring=False)
    assert read_beside_a_full_queue([busy, still])[1] == {still: "all"}


def test_the_jobs_of_others_leave_a_camera_its_turn():
    feed, client = mock_feed(), mock_feed(50, may_wait=False)
    assert read_beside_a_full_queue([feed, client])[1] == {feed: "all"}


@pytest.mark.parametrize(("other_frames", "is_read"), [(2, False), (30, True)])
def test_cameras_that_never_wait_do_not_get_the_devices_to_themselves(other_frames, is_read):
    feed, recorded = mock_feed(20), mock_feed(other_frames, may_wait=False)
    assert bool(read_beside_a_full_queue([feed, recorded])[1]) == is_read


@pytest.mark.parametrize("are_devices_busy", [False, True])
def test_a_busy_device_holds_up_no_application_for_another(monkeypatch, are_devices_busy):
    monkeypatch.setattr(LoadControl, "are_devices_busy", are_devices_busy)
    plain, divided = mock_feed(50), mock_feed(is_divided=True)
    assert list(read_beside_a_full_queue([plain, divided])[1]) == [divided] * are_devices_busy


@pytest.mark.parametrize(("has_model", "is_divided"), [(True, False), (False, True)])
def test_applications_share_a_turn_if_they_share_their_inferences(has_model, is_divided):
    @edge.app
    def look(camera, *, has_model: bool):
        return camera.detect("detect") if has_model else camera.apply(brightness)

    apps = [look._configured(name, {"has_model": name == "a" or has_model}) for name in "ab"]
    assert MockNode(apps).pipeline.graph.has_unshared_inferences == is_divided


def test_a_queue_that_stands_still_holds_up_the_cameras_for_one_period():
    feed = mock_feed(50)
    control, _ = read_beside_a_full_queue([feed])
    control.adjust([feed], SECOND)
    assert control.pacing == Pacing()


@pytest.mark.parametrize("busy_share", [0.3, 1])
def test_unread_frames_are_demand_for_peers_if_the_devices_are_the_limit(busy_share):
    now_ns, on_unserved, feed = 0, Mock(), mock_feed()
    control = LoadControl(lambda: DeviceLoad(busy_ns=busy_share * now_ns), on_unserved=on_unserved)
    for _ in range(8):
        now_ns += PERIOD_NS
        control.note_poll(feed, frames=2, unread_frames=3)
        control.adjust([feed], now_ns)
    assert {call.args for call in on_unserved.call_args_list} == (
        {(feed, 3)} if busy_share == 1 else set()
    )


@pytest.mark.slow
@pytest.mark.parametrize(("is_device", "cause"), [(False, "overrun"), (True, "inference")])
def test_frames_before_a_turn_have_no_record_and_the_problem_names_the_limit(
    cards, monkeypatch, is_device, cause
):
    slow_pacing = Pacing(100 * MILLISECOND, max_jobs=1)
    monkeypatch.setattr(load_control, "pacing_for", lambda period: slow_pacing)
    monkeypatch.setattr(LoadControl, "are_devices_busy", is_device)
    monkeypatch.setattr(analysis_rates, "_WINDOW_NS", 2 * SECOND)

    @edge.app(deadline="60s")
    def look(camera):
        return camera.sample(fps=25).detect(cards.cells)

    def causes():
        return [problem.cause for problem in node.analysis_rates.problems.values()]

    records = []
    cameras = dict.fromkeys("abcd", "synthetic:?width=128&height=96&fps=25")
    with Node([look], cameras, on_result=records.append) as node:
        wait_for(lambda: causes() == [cause] * 4, "a problem of each camera")
        for problem in node.analysis_rates.problems.values():
            assert ("own process" in problem.explanation) != is_device

    for camera in cameras:
        channel = node.result_streams["look", camera].channel
        assert channel.counts.balanced()
        assert channel.dropped_by_reason["overrun"] > 0
        assert any(record["camera"] == camera and record["state"] == "ok" for record in records)
    assert not any(record["reason"] == "overrun" for record in records)


def site(cards, cameras):
    params = {"model": cards.cells, "classes": ["bright"]}
    names = [f"c{number}" for number in range(cameras)]
    return Config(
        cameras={name: CameraConfig(uri=f"ring:many{os.getpid()}-{name}") for name in names},
        apps={
            name: ApplicationConfig(app="edgesdk.programs:watch", params=params, cameras=(name,))
            for name in names
        },
    )


@pytest.mark.slow
def test_a_node_runs_256_cameras_with_an_application_each(cards):
    config = site(cards, 256)
    records = []
    with ExitStack() as stack:
        uris = [camera.uri.removeprefix("ring:") for camera in config.cameras.values()]
        rings = [stack.enter_context(RingWriter(uri, slot_bytes=64 * 48, slots=4)) for uri in uris]
        stack.enter_context(Node(config=config, on_result=records.append))
        for ring in rings:
            ring.publish(
                np.zeros((48, 64), np.uint8), FrameProperties(64, 48, PixelFormat.GRAY, 64, 0, 0)
            )
        wait_for(lambda: len(records) == 256, "a record of each camera")
    assert {record["app"] for record in records} == config.apps.keys()


@pytest.mark.parametrize("limit", ["MAX_APPLICATIONS", "MAX_INFERENCES"])
def test_the_check_refuses_what_cannot_start(cards, monkeypatch, limit):
    monkeypatch.setattr(limits, limit, 2)
    edge.check_node(site(cards, 2))
    with pytest.raises(ConfigError, match=r"would have 3 .* the limit is 2; move cameras"):
        edge.check_node(site(cards, 3))
    with pytest.raises(UsageError, match="the limit is 2"), Node(config=site(cards, 3)):
        pass
