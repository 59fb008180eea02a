"""Frames whose writer sets one capture time or none."""

from __future__ import annotations

import itertools

import pytest

from edgesdk.capture.policies.capture_times import CaptureTimeEstimator
from edgesdk.core.ring import FrameProperties, PixelFormat
from edgesdk.support.time_units import MILLISECOND, SECOND

START, TO_UTC, PERIOD = 1000 * SECOND, 1_800_000_000 * SECOND, 40 * MILLISECOND


def complete(
    estimator: CaptureTimeEstimator, now_ns: int, mono_ns: int = 0, utc_ns: int = 0, newer: int = 0
) -> tuple[int, int]:
    properties = FrameProperties(4, 4, PixelFormat.GRAY, 4, mono_ns, utc_ns, frame_rate=25)
    return estimator.complete(properties, newer, now_ns, now_ns + TO_UTC)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ((5, 7), (5, 7)),
        ((0, 0), (START, START + TO_UTC)),
        ((START - PERIOD, 0), (START - PERIOD, START - PERIOD + TO_UTC)),
        ((0, START - PERIOD + TO_UTC), (START - PERIOD, START - PERIOD + TO_UTC)),
        ((2 * START, 0), (2 * START, START + TO_UTC)),  # another monotonic clock
        ((0, 7), (START, 7)),  # a camera that believes it is 1970
        ((0, 2 * TO_UTC), (START, 2 * TO_UTC)),
    ],
)
def test_only_missing_times_are_estimated(
    given: tuple[int, int], expected: tuple[int, int]
) -> None:
    assert complete(CaptureTimeEstimator(), START, *given) == expected


@pytest.mark.parametrize(
    "kinds", list(itertools.product(["both", "mono", "utc", "none"], repeat=2))
)
def test_mixed_frames_keep_their_spacing_despite_the_cameras_latency(
    kinds: tuple[str, ...],
) -> None:
    estimator = CaptureTimeEstimator()
    for index, kind in enumerate(("both", *kinds * 8)):
        captured = START + index * PERIOD
        mono_ns = captured * (kind in ("both", "mono"))
        utc_ns = (captured + TO_UTC) * (kind in ("both", "utc"))
        times = complete(estimator, captured + 3 * PERIOD, mono_ns, utc_ns)
        assert times == (captured, captured + TO_UTC)


def test_frames_that_waited_in_the_ring_are_spread_over_their_wait() -> None:
    estimator = CaptureTimeEstimator()
    times = [complete(estimator, START, newer=newer)[0] for newer in (2, 1, 0)]
    assert times == [START - 2 * PERIOD, START - PERIOD, START]
    faster = [complete(estimator, START + 30, newer=newer)[0] for newer in (2, 1, 0)]
    assert faster == [START + 10, START + 20, START + 30]


def test_utc_in_whole_seconds_does_not_stop_the_monotonic_time() -> None:
    estimator, times = CaptureTimeEstimator(), []
    for now_ns in range(START, START + 3 * SECOND, PERIOD):
        times.append(complete(estimator, now_ns, 0, (now_ns + TO_UTC) // SECOND * SECOND)[0])
    assert times == list(range(START, START + 3 * SECOND, PERIOD))


def test_an_old_frame_does_not_age_the_next_ones() -> None:
    estimator = CaptureTimeEstimator()
    complete(estimator, START, START - 60 * SECOND)
    assert complete(estimator, START + PERIOD)[0] == START + PERIOD
