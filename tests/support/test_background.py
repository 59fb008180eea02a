"""A background loop survives its errors, reports those that persist, and follows a test's clock."""

import gc
import logging
import weakref
from contextlib import ExitStack
from itertools import pairwise

import pytest

from edgesdk.errors import EdgeError
from edgesdk.support import background
from edgesdk.support.background import BackgroundLoop, advance_loop_time, failing_loops, loop_time
from tests.waiting import LONGER_THAN_PATIENCE, PATIENCE, wait_for

HOUR_S = 3600.0


class MockWork:
    """Notes the time of each step, and raises *error* while it has one."""

    def __init__(self, error=None):
        self.error = error
        self.times_s = []

    def step(self):
        self.times_s.append(loop_time())
        if self.error is not None:
            raise self.error

    def wait_for_steps(self, count, skip_s=0.0):
        wait_for(lambda: len(self.times_s) >= count, f"step {count}", skip_s=skip_s)


@pytest.fixture
def start():
    with ExitStack() as stack:

        def start_loop(step, interval_s, **options):
            loop = BackgroundLoop("mock work", step, interval_s, **options)
            stack.callback(loop.stop, PATIENCE)
            loop.start()
            return loop

        yield start_loop


def test_steps_follow_the_delay_and_the_interval_on_the_loops_clock(start):
    work = MockWork()
    start_s = loop_time()
    start(work.step, HOUR_S, delay_s=2 * HOUR_S)
    work.wait_for_steps(2, skip_s=HOUR_S / 2)
    assert work.times_s[0] - start_s >= 2 * HOUR_S
    assert work.times_s[1] - work.times_s[0] >= HOUR_S


def test_steps_repeat_in_real_time(start):
    work = MockWork()
    start(work.step, lambda: 0.001)
    work.wait_for_steps(5)


def test_a_wake_up_during_a_step_is_not_lost(start):
    work = MockWork()

    def step():
        if not work.times_s:
            loop.wake()
        work.step()

    loop = start(step, None, delay_s=None)
    loop.wake()
    work.wait_for_steps(2)


def test_a_burst_of_wake_ups_causes_one_step(start):
    work = MockWork()
    loop = start(work.step, None, delay_s=None, gather_s=HOUR_S)
    for _ in range(50):
        loop.wake()
    work.wait_for_steps(1, skip_s=HOUR_S)
    advance_loop_time(2 * HOUR_S)
    loop.stop(PATIENCE)
    assert len(work.times_s) == 1


@pytest.mark.parametrize("error", [EdgeError("no disk"), KeyError("door"), SystemExit(3)])
def test_a_failing_loop_is_retried_and_reported_until_it_recovers(start, caplog, error):
    work = MockWork(error)
    start(work.step, None)
    problem = wait_for(lambda: failing_loops().get("mock work"), skip_s=1.0)
    assert str(error) in problem
    work.wait_for_steps(5, skip_s=1.0)

    work.error = None
    wait_for(lambda: "mock work" not in failing_loops(), skip_s=1.0)
    failure, recovery = [r for r in caplog.records if "mock work" in r.getMessage()]
    assert failure.levelno == logging.ERROR
    assert bool(failure.exc_info) != isinstance(error, EdgeError)  # a traceback only for a bug
    assert recovery.getMessage() == "background task 'mock work' works again"


def test_a_single_failure_is_not_reported(start):
    work = MockWork(EdgeError("busy"))
    loop = start(work.step, None, retry_s=HOUR_S, max_retry_s=HOUR_S)
    wait_for(lambda: loop._failures)
    assert "mock work" not in failing_loops()


def test_retries_back_off_and_wake_ups_cannot_make_them_spin(start):
    work = MockWork(EdgeError("busy"))
    loop = start(work.step, 0.0, retry_s=HOUR_S, max_retry_s=4 * HOUR_S)
    work.wait_for_steps(4, skip_s=HOUR_S / 2)
    wait_for(lambda: loop.wake() or len(work.times_s) >= 6, skip_s=HOUR_S / 4)

    pauses_s = [later - earlier for earlier, later in pairwise(work.times_s)]
    for pause_s, hours in zip(pauses_s, (1, 2, 4, 1, 1), strict=False):
        assert pause_s >= hours * HOUR_S


def test_a_wake_up_shortens_the_back_off(start):
    work = MockWork(EdgeError("busy"))
    loop = start(work.step, None, retry_s=0.001, max_retry_s=LONGER_THAN_PATIENCE)
    wait_for(lambda: loop.wake() or len(work.times_s) > 25)  # unwoken, they would take 18 hours


def test_reports_and_logs_have_no_password(start, caplog):
    start(MockWork(OSError("rtsp://me:secret@door/ is gone")).step, None)
    problem = wait_for(lambda: failing_loops().get("mock work"), skip_s=1.0)
    assert "door" in problem
    assert "secret" not in problem + caplog.text


def test_stopping_ends_a_pause_and_the_report_and_cleans_up_once(start):
    cleanups = []
    work = MockWork(EdgeError("busy"))
    loop = start(work.step, None, on_stop=lambda: cleanups.append(loop.is_current))
    wait_for(failing_loops, skip_s=1.0)
    loop.stop(PATIENCE)
    loop.start()
    loop.stop(PATIENCE)
    assert (loop.is_running, cleanups) == (False, [True])
    assert loop not in background._running
    assert "mock work" not in failing_loops()


def test_a_step_can_stop_its_own_loop():
    loop = BackgroundLoop("mock work", lambda: loop.stop(LONGER_THAN_PATIENCE), 0.0)
    loop.start()
    wait_for(lambda: not loop.is_running)


def test_the_owner_of_a_stopped_loop_needs_no_garbage_collection():
    work = MockWork()
    work.loop = BackgroundLoop("mock work", work.step, None, on_stop=work.step)
    work.loop.start()
    work.loop.stop(PATIENCE)

    reference = weakref.ref(work)
    gc.disable()
    try:
        del work
        assert reference() is None
    finally:
        gc.enable()
