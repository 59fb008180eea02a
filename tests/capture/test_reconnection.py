"""A sleeping camera is tried often, and one that rejects its password seldom."""

import random

import pytest

from edgesdk.capture.frames import CameraRefusal
from edgesdk.capture.policies.reconnection import ReconnectionDelays


def delays_after(status, *, has_worked, is_public=False):
    delays = ReconnectionDelays(random.Random(1).random, is_public=is_public)
    if has_worked:
        delays.after_frames(8.0)
    return [delays.after_failure(status, 0.0) for _ in range(100)]


@pytest.mark.parametrize("has_worked", [False, True])
@pytest.mark.parametrize("status", [0, 404, 454, 503])
def test_a_camera_that_wakes_for_seconds_is_not_missed(status, has_worked):
    delays = delays_after(status, has_worked=has_worked)
    assert max(delays) <= 1.5
    assert min(delays[3:]) >= 1


@pytest.mark.parametrize("has_worked", [False, True])
def test_a_refused_password_is_tried_four_times_and_then_half_an_hour_apart(has_worked):
    delays = delays_after(401, has_worked=has_worked)
    assert delays[0] <= 5
    assert sum(delays[:3]) >= 115  # while it may be booting
    assert min(delays[3:]) > 1800


def test_frames_restart_the_pauses_between_logins():
    delays = ReconnectionDelays(random.Random(1).random)
    for _ in range(20):
        delays.after_failure(401, 0.0)
    assert delays.after(CameraRefusal("refused", 401), 60.0, has_delivered=True) == 5


@pytest.mark.parametrize(("status", "is_public"), [(403, False), (429, False), (404, True)])
def test_rejections_and_public_cameras_keep_a_long_backoff(status, is_public):
    assert min(delays_after(status, has_worked=True, is_public=is_public)[6:]) >= 10


def test_an_attempt_that_has_timed_out_is_repeated_at_once():
    assert ReconnectionDelays(random.Random(1).random).after_failure(0, 5.0) == 0


def test_a_stable_connection_is_restored_at_once():
    delays = ReconnectionDelays(random.Random(1).random)
    for _ in range(20):
        delays.after_failure(404, 0.0)
    assert delays.after_frames(60.0) <= 0.25
    assert delays.failures == 1
