"""Under overload, still cameras give way first, and the others share the decoding equally."""

from __future__ import annotations

import os
import time
from functools import partial
from types import SimpleNamespace

import pytest

import edgesdk as edge
from edgesdk.capture import CameraStatus
from edgesdk.capture.demand import DecodeLimit
from edgesdk.inference import host
from edgesdk.runtime.pipeline.decode_limits import CameraLoad, DecodeControl, DecodePolicy
from tests.runtime.mock_node import MockNode

LOSING = CameraLoad(is_still=False, on_time=2, missed=8)
FINE = CameraLoad(is_still=False, on_time=10)
STILL = CameraLoad(is_still=True)
RESTING = CameraLoad(is_still=True, undecoded=9)
KEYFRAMES_ONLY = DecodeLimit(0.0)


def after(policy, loads, *, idle_cores, periods=2):
    for _ in range(periods):
        policy.update(loads, 1, idle_cores)
    return policy.limits({camera: load.is_still for camera, load in loads.items()})


def test_nothing_is_limited_unless_the_cpu_is_saturated_and_frames_are_lost():
    assert not after(DecodePolicy(), {"door": LOSING, "yard": STILL}, idle_cores=0.5)
    assert not after(DecodePolicy(), {"door": FINE, "yard": STILL}, idle_cores=0)


@pytest.mark.parametrize("door", [LOSING, CameraLoad(is_still=False, on_time=5, undecoded=5)])
def test_still_cameras_are_reduced_first_until_they_see_motion(door):
    policy = DecodePolicy()
    assert after(policy, {"door": door, "yard": STILL}, idle_cores=0) == {"yard": KEYFRAMES_ONLY}
    assert not policy.limits({"door": False, "yard": False})


def test_busy_cameras_then_take_equal_turns_but_keep_a_part_of_the_cpu():
    loads = {"door": LOSING, "till": LOSING, "yard": RESTING}
    limits = after(DecodePolicy(), loads, idle_cores=0, periods=100)
    assert limits == {
        "door": DecodeLimit(0.15, phase=0.0),
        "till": DecodeLimit(0.15, phase=0.5),
        "yard": KEYFRAMES_ONLY,
    }


def test_limits_are_lifted_in_the_opposite_order_as_the_cpu_allows():
    policy = DecodePolicy()
    still = {"yard": RESTING, "roof": RESTING}
    tight = after(policy, {"door": LOSING, **still}, idle_cores=0, periods=10)

    limited = CameraLoad(is_still=False, on_time=5, undecoded=5)
    looser = after(policy, {"door": limited, **still}, idle_cores=0.3)
    assert looser["door"].cores > tight["door"].cores

    assert after(policy, {"door": FINE, **still}, idle_cores=0.3).keys() == {"yard", "roof"}
    assert after(policy, {"door": FINE, **still}, idle_cores=0.3).keys() == {"roof"}
    after(policy, {"door": FINE, "yard": STILL, "roof": STILL}, idle_cores=0.3)
    assert not policy.has_limits


@edge.app
def gated(camera):
    return camera.sample(fps=5).gate(hold="0s", every="1s").detect("any")


@edge.app
def ungated(camera):
    return camera.sample(fps=1).detect("any")


@pytest.mark.parametrize(("apps", "can_be_still"), [([gated], True), ([gated, ungated], False)])
def test_a_camera_is_still_while_all_of_its_work_is_behind_gates_without_motion(apps, can_be_still):
    node = MockNode(apps, size=(320, 240))
    stillness = []
    for number in range(70):
        node.frame([(10 * number - 500, 50, 10 * number - 440, 200)] if number > 60 else [])
        node.drain()
        stillness.append(node.pipeline.graph.is_still)

    assert stillness[:20] == [False] * 20
    assert stillness[40:60] == [can_be_still] * 20, "a periodic frame is no motion"
    assert not stillness[-1]


def test_idle_cores_are_within_the_affinity_and_the_quota(monkeypatch):
    meter = host.IdleMeter()
    time.sleep(0.2)
    assert 0 <= meter.measure([]) <= 1.5 * len(os.sched_getaffinity(0))

    monkeypatch.setattr(host, "cpu_limit", lambda: 0.5)
    monkeypatch.setattr(host, "cpu_seconds", lambda pid: time.monotonic() * (pid == 1))
    meter = host.IdleMeter()
    assert meter.cores == 0.5
    assert meter.measure([1]) <= 0.5
    time.sleep(0.2)
    assert meter.measure([1]) == 0, "a worker that uses a core leaves none"


def test_the_ledger_and_the_gates_of_a_node_decide_its_limits(monkeypatch):
    monkeypatch.setattr(host.IdleMeter, "measure", lambda meter, workers: 0.0)
    limits = {}
    feeds = []
    for name in ("door", "yard"):
        node = MockNode([gated], size=(320, 240))
        feed = SimpleNamespace(name=name, node=node, pipeline=node.pipeline, status=CameraStatus())
        feed.decodes_live_video = True
        feed.limit_decoding = partial(limits.__setitem__, name)
        feeds.append(feed)
    door, yard = (feed.node for feed in feeds)
    control = DecodeControl(lambda: feeds)
    control.poll(0)

    for number in range(40):
        door.frame([(5 * number, 50, 5 * number + 60, 200)])
        while door.pending:
            door.answer(dropped="deadline")
        yard.frame([])
        yard.drain()
    control.poll(4 * 10**9)
    assert limits == {"door": None, "yard": KEYFRAMES_ONLY}

    for _ in range(2):
        yard.frame([(100, 50, 160, 200)])
    control.poll(4 * 10**9 + 1)
    assert limits == {"door": None, "yard": None}
