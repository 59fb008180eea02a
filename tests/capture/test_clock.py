"""When pictures were taken, whatever the camera's or the recording's clock says."""

from __future__ import annotations

import random
from collections.abc import Callable

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgesdk.capture.clock import ArrivalClock, MediaTime, Pace, PacketClock
from edgesdk.support.backoff import Backoff

MS = 1_000_000


def test_a_real_pace_waits_until_each_frame_is_due() -> None:
    pace = Pace(is_real_time=True)
    assert pace.place(500 * MS, 1000 * MS) == (1000 * MS, 0)
    assert pace.place(540 * MS, 1010 * MS) == (1040 * MS, 30 * MS)


def test_capture_times_do_not_tremble_with_the_clock() -> None:
    pace = Pace(is_real_time=True)
    times = [pace.place(i * 40 * MS, i * 40 * MS + jitter)[0] for i, jitter in enumerate([0, 9, 3])]
    assert times == [0, 40 * MS, 80 * MS]


def test_a_decoder_that_is_too_slow_moves_the_present_and_not_the_past() -> None:
    pace = Pace(is_real_time=True)
    pace.place(0, 0)
    assert pace.place(40 * MS, 2000 * MS) == (2000 * MS, 0)
    assert pace.place(80 * MS, 2000 * MS) == (2040 * MS, 40 * MS)
    assert pace.origin_ns == 1960 * MS


def test_the_first_frame_moves_with_those_that_follow_it() -> None:
    pace = Pace(is_real_time=True)
    assert pace.origin_ns == 0
    assert pace.place(500 * MS, 1000 * MS)[0] == pace.origin_ns == 1000 * MS
    pace.shift(300 * MS)
    captured, _ = pace.place(540 * MS, 1310 * MS)
    assert captured - pace.origin_ns == 40 * MS


@given(st.lists(st.integers(1, 10**9), min_size=1), st.lists(st.integers(0, 10**9), min_size=1))
def test_a_fast_pace_never_waits_and_keeps_distances(steps: list[int], clock: list[int]) -> None:
    pace, media = Pace(is_real_time=False), 0
    previous: tuple[int, int] | None = None
    for index, step in enumerate(steps):
        media += step
        capture, wait = pace.place(media, sum(clock[: index + 1]))
        assert wait == 0
        if previous is not None:
            assert capture - previous[0] == media - previous[1]
        previous = (capture, media)


@pytest.mark.slow
@given(st.lists(st.floats(0, 1, exclude_max=True), min_size=1, max_size=80))
def test_a_backoff_grows_to_its_cap_and_starts_anew_after_success(draws: list[float]) -> None:
    drawn = iter([*draws, 0.0])
    backoff = Backoff(lambda: next(drawn), first=0.25, cap=15.0, jitter=0.3)
    for number, draw in enumerate(draws):
        expected = min(15.0, 0.25 * 2.0 ** min(number, 30)) * (1 - 0.3 * draw)
        assert backoff.next() == pytest.approx(expected)
    backoff.reset()
    assert backoff.next() == 0.25


@given(
    delays=st.lists(st.integers(0, 900 * MS), min_size=2, max_size=60),
    skew=st.integers(-(10**15), 10**15),
)
def test_live_capture_times_are_ordered_and_never_in_the_future(
    delays: list[int], skew: int
) -> None:
    clock, last = ArrivalClock(), -1
    now = 10**16
    for index, delay in enumerate(delays):
        now = max(now, 10**16 + index * 40 * MS + delay)
        clock.arrived(index * 40 * MS + skew, now)
        taken = clock.capture_time(index * 40 * MS + skew, now)
        assert last < taken <= max(now, last + 1)
        last = taken


def test_jitter_of_the_network_leaves_no_mark_on_capture_times() -> None:
    clock, taken = ArrivalClock(), []
    for index, delay in enumerate([5, 0, 30, 7, 100, 2]):
        now = 10**15 + (index * 40 + delay) * MS
        clock.arrived(index * 40 * MS, now)
        taken.append(clock.capture_time(index * 40 * MS, now))
    assert np.allclose(np.diff(taken[1:]), 40 * MS, atol=0.5 * MS)


# What a camera stamps on the picture that it takes at *t* seconds, the *i*-th one.
CAMERA_CLOCKS: dict[str, Callable[[float, int], float]] = {
    "is right": lambda t, i: t,
    "runs slow": lambda t, i: t * 10 / 12,
    "runs very slow": lambda t, i: t / 2,
    "runs fast": lambda t, i: t * 1.2,
    "runs three times too fast": lambda t, i: t * 3,
    "stands still": lambda t, i: 5.0,
    "stands still for a while": lambda t, i: t if not 5 < t < 10 else 5.0,
    "stops and goes on": lambda t, i: min(t, 5.0) + max(0.0, t - 10),
    "is set back": lambda t, i: t + 100 - (t > 5),
    "is set back far": lambda t, i: t + 100 - 50 * (t > 5),
    "is set forward": lambda t, i: t + (t > 5),
    "is set forward by an hour": lambda t, i: t + 3600 * (t > 5),
    "is corrected every few seconds": lambda t, i: t // 5 * 5 + t % 5 * 0.9,
    "wraps": lambda t, i: t % 4,
    "stamps two pictures alike": lambda t, i: i // 2 * 0.2,
    "knows whole seconds only": lambda t, i: float(int(t)),
    "says anything": lambda t, i: random.Random(i).random() * 100,
}


@pytest.mark.parametrize("fps", [4, 10, 30])
@pytest.mark.parametrize("clock", CAMERA_CLOCKS)
def test_capture_times_are_near_the_truth_when_the_cameras_clock(clock: str, fps: int) -> None:
    arrivals, camera_time = ArrivalClock(), CAMERA_CLOCKS[clock]
    jitter, start, taken, errors = random.Random(1), 10**15, [], []
    for index in range(20 * fps):
        truth = start + index * 1000 * MS // fps
        now = truth + jitter.randrange(10 * MS)
        stamp = round(camera_time(index / fps, index) * 1e9)
        arrivals.arrived(stamp, now)
        taken.append(arrivals.capture_time(stamp, now))
        errors.append(abs(taken[-1] - truth) / MS)
    assert (np.diff(taken) > 0).all()
    assert np.percentile(errors, 95) < 60
    assert max(errors) < 300, "at the worst, before the clock is known"
    assert np.median(np.diff(taken)) == pytest.approx(1000 * MS / fps, rel=0.1)


def test_b_frames_are_evenly_spaced_and_not_old_when_they_are_decoded() -> None:
    # Each group is a P-frame, and the B-frames that are shown before it.
    order, shown = [0], 0
    for size in [4, 1, 1, 1, 3, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 2, 5] * 3:
        order += [shown + size, *range(shown + 1, shown + size)]
        shown += size
    clock, ages = ArrivalClock(), []
    for index, number in enumerate(order):
        now = 10**15 + index * 100 * MS
        clock.arrived(number * 100 * MS, now, (index - 1) * 100 * MS)
        if index:  # the decoder holds one frame back
            ages.append(now - clock.capture_time((index - 1) * 100 * MS, now))
    assert set(ages[1:]) == {0}


def test_a_decoder_delay_without_b_frames_does_not_move_capture_times() -> None:
    clock = ArrivalClock()
    for index in range(5):
        clock.arrived(index * 500 * MS, 10**15 + index * 500 * MS, (index - 1) * 500 * MS)
    assert clock.capture_time(1500 * MS, 10**15 + 2000 * MS) == 10**15 + 1500 * MS


def test_frames_delayed_by_the_link_keep_their_times() -> None:
    arrivals, taken = ArrivalClock(), []
    for index in range(100):
        truth = 10**15 + index * 100 * MS
        now = max(truth, 10**15 + 5800 * MS) if 50 <= index < 58 else truth
        arrivals.arrived(index * 100 * MS, now)
        taken.append(arrivals.capture_time(index * 100 * MS, now))
    assert np.allclose(np.diff(taken), 100 * MS, atol=MS)


@pytest.mark.parametrize(
    ("stamps", "steps"),
    [
        ([0, 100, 200, 3600200, 3600300], [100, 100, 100, 100]),
        ([0, 3600000, 3600100, 3600200], [100, 100, 100]),
        ([5000, 5100, 100, 200], [100, 100, 100]),
        ([0, 0, 0], [100, 100]),
        ([0, 0, 200, 200, 400], [100, 100, 100, 100]),
        ([0, 0, 150, 300], [100, 50, 150]),
        ([0, 100, 1600, 1700], [100, 1500, 100]),
        ([0, 60000, 120000, 180000], [100, 60000, 60000]),
        ([0, None, 200], [100, 100]),
    ],
)
def test_a_recordings_time_goes_forwards_without_jumps(
    stamps: list[int | None], steps: list[int]
) -> None:
    media = MediaTime()
    times = [media.place(None if s is None else s * MS, 100 * MS) for s in stamps]
    assert np.diff(times).tolist() == [step * MS for step in steps]


@pytest.mark.parametrize("stamped_ms", [67, 100, 150])
def test_undecoded_packets_follow_real_time_in_display_order(stamped_ms: int) -> None:
    clock, taken = PacketClock(), {}
    order = [0, *(first + step for first in range(0, 300, 3) for step in (3, 1, 2))]
    for position, number in enumerate(order):
        now_ns = 5000 * MS + max(order[: position + 1]) * 100 * MS
        stamps = number * stamped_ms * MS, (position - 1) * stamped_ms * MS
        taken[number] = clock.capture_time(*stamps, now_ns)
    times = np.array([taken[number] for number in range(301)])
    assert (np.diff(times) > 1000).all()
    assert np.abs(times - 5000 * MS - np.arange(301) * 100 * MS)[50:].max() < 300 * MS
