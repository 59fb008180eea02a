"""Optional work gets the device time that required work leaves, by its streams' weights."""

import pytest

from edgesdk.runtime.execution.spare_time import SpareTime
from edgesdk.support.time_units import MILLISECOND, SECOND

PERIOD_NS = 200 * MILLISECOND
FRAMES = 300


def admits(spare, now_ns, cost_ms, backlog_ns=0, key=0, weight=1, left_ms=1600, uses_cpu=False):
    times = {"cost_ns": cost_ms * MILLISECOND, "left_ns": left_ms * MILLISECOND, "now_ns": now_ns}
    return spare.admit(key, weight, backlog_ns=backlog_ns, uses_cpu=uses_cpu, **times)


def device_shares(weights, cost_ms, *, is_staggered=False, spare=None, **options):
    """Returns each camera's share of a minute of one device's time."""
    spare = spare or SpareTime()
    free_ns = 0
    shares = [0.0] * len(weights)
    for frame in range(FRAMES):
        for camera, weight in enumerate(weights):
            now_ns = frame * PERIOD_NS + is_staggered * camera * PERIOD_NS // len(weights)
            if admits(spare, now_ns, cost_ms, max(0, free_ns - now_ns), camera, weight, **options):
                free_ns = max(free_ns, now_ns) + cost_ms * MILLISECOND
                shares[camera] += cost_ms * MILLISECOND / (FRAMES * PERIOD_NS)
    return shares


@pytest.mark.parametrize("is_staggered", [False, True])
@pytest.mark.parametrize(("cost_ms", "left_ms"), [(100, 1600), (100, 400), (300, 700), (900, 1600)])
@pytest.mark.parametrize("weights", [(1, 1, 1, 1), (1, 1, 2, 2), (3, 1, 1, 1), (1, 1, 1, 3)])
def test_cameras_fill_a_device_and_share_it_by_weight(weights, cost_ms, left_ms, is_staggered):
    shares = device_shares(weights, cost_ms, left_ms=left_ms, is_staggered=is_staggered)
    assert sum(shares) > 0.85
    expected = [sum(shares) * weight / sum(weights) for weight in weights]
    assert shares == pytest.approx(expected, abs=0.08)


def test_a_heavy_camera_leaves_what_it_cannot_use():
    assert device_shares((1, 1, 100), 100) == pytest.approx([0.25, 0.25, 0.5], abs=0.04)


def test_a_device_with_capacity_refuses_nothing():
    assert device_shares((1, 5, 1, 1), 45) == pytest.approx([0.225] * 4)


def test_required_work_limits_the_backlog_until_it_is_forgotten():
    spare = SpareTime()
    spare.expect_required(300 * MILLISECOND, 0, 10 * SECOND)
    spare.expect_required(3 * SECOND, SECOND, 20 * SECOND)
    assert admits(spare, SECOND, 150)
    assert not admits(spare, SECOND, 150, backlog_ns=100 * MILLISECOND)
    assert not admits(spare, 9 * SECOND, 400)
    assert admits(spare, 12 * SECOND, 400)


def test_a_stream_that_can_never_fit_holds_up_no_other():
    spare = SpareTime()
    for now_ns in range(0, 5 * SECOND, SECOND):
        assert not admits(spare, now_ns, 900, key="hurried", left_ms=500)
        assert admits(spare, now_ns, 900)


@pytest.mark.parametrize(("uses_cpu", "share"), [(True, 0.24), (False, 1.0)])
def test_a_full_cpu_limits_only_models_that_run_on_it(uses_cpu, share):
    spare = SpareTime()
    for _ in range(4):
        spare.record_cpu(0.0, has_lost_frames=False, now_ns=0)
    assert device_shares([1], 300, spare=spare, uses_cpu=uses_cpu) == [
        pytest.approx(share, abs=0.02)
    ]


def test_frames_that_a_full_cpu_loses_pause_optional_work():
    spare = SpareTime()
    spare.record_cpu(0.5, has_lost_frames=True, now_ns=0)
    assert admits(spare, 0, 100, uses_cpu=True)
    spare.record_cpu(0.0, has_lost_frames=True, now_ns=0)
    assert not admits(spare, 5 * SECOND, 100, uses_cpu=True)
    assert admits(spare, 11 * SECOND, 100, uses_cpu=True)
