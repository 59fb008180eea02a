"""Sampling and the motion gate: which frames are looked at."""

import importlib
import random
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgesdk.graph import FrameInfo, FrameView
from edgesdk.graph.operators.gate import Gate
from edgesdk.graph.operators.sample import Sample

SECOND = 1_000_000_000


def frame(seconds: float, *, incarnation: int = 1, rate: float = 0.0) -> FrameInfo:
    nanoseconds = round(seconds * SECOND)
    return FrameInfo(1, incarnation, nanoseconds, nanoseconds, 640, 360, rate)


def picked(sample: Sample, times: list[float], **facts: float) -> list[float]:
    return [t for t in times if sample.step(None, frame(t, **facts))]


@given(st.integers(1, 10**15), st.floats(1, 20))
def test_a_recording_is_sampled_alike_whenever_it_is_played(began, fps) -> None:
    def played(origin: int) -> list[int]:
        sample = Sample(fps=fps)
        infos = [
            FrameInfo(k, 1, origin + k * SECOND // 25, 0, 8, 8, 0.0, origin) for k in range(100)
        ]
        return [info.sequence for info in infos if sample.step(None, info)]

    assert played(began) == played(0)


def test_the_first_frame_at_or_after_each_multiple_of_the_period_is_picked() -> None:
    times = [k / 30 + 0.011 for k in range(60)]
    found = picked(Sample(fps=10), times)
    assert found == [next(t for t in times if t >= k / 10) for k in range(20)]


@given(st.floats(0, 1), st.floats(1, 20), st.integers(0, 90))
def test_equal_rates_pick_equal_frames_whenever_they_began(phase, fps, begun) -> None:
    times = [phase + k / 25 for k in range(150)]
    from_start = picked(Sample(fps=fps), times)
    later = picked(Sample(fps=fps), times[begun:])
    # The first frame that a sampler sees passes; from the next period on it is in step.
    step = times[begun] + 1 / fps
    assert [t for t in later if t > step] == [t for t in from_start if t > step]


@given(st.floats(0, 1), st.integers(0, 1000))
def test_a_camera_no_faster_than_the_rate_is_passed_whole_however_it_trembles(phase, seed) -> None:
    trembling = random.Random(seed)
    times = [phase + k / 10 + trembling.uniform(-0.03, 0.03) + 1 for k in range(50)]
    assert picked(Sample(fps=10), times, rate=10.0) == times


@given(st.floats(0, 1), st.integers(0, 1000))
def test_trembling_time_stamps_of_a_fast_camera_lose_no_period(phase, seed) -> None:
    trembling = random.Random(seed)
    times = [phase + k / 30 + trembling.uniform(-0.008, 0.008) + 1 for k in range(150)]
    assert abs(len(picked(Sample(fps=10), times)) - 50) <= 1


def test_a_frame_that_is_early_by_a_rounding_error_is_on_time() -> None:
    times = [k / 10 + (-1) ** k * 1e-6 for k in range(1, 30)]
    assert picked(Sample(fps=10), times) == times


def test_a_long_gap_is_no_reason_to_pick_several() -> None:
    assert picked(Sample(fps=10), [1.0, 9.0, 9.01, 9.02, 9.11]) == [1.0, 9.0, 9.11]


def test_a_clock_that_went_back_does_not_stop_the_sampling() -> None:
    assert picked(Sample(fps=10), [100.0, 5.0, 5.11]) == [100.0, 5.0, 5.11]


OPTIONS = {
    "threshold": 0.004,
    "hold_ns": SECOND // 2,
    "sensitivity": 10.0,
    "adapt_ns": 5 * SECOND,
    "every_ns": None,
    "zone": None,
}


def street(noise: int = 3, seed: int = 1, size: tuple[int, int] = (360, 640)) -> Callable:
    """Frames of a still, noisy scene, with a bright square at (x, y) where one is given."""
    rng = np.random.default_rng(seed)
    scene = np.repeat(rng.integers(40, 200, (size[0] // 8, size[1] // 8, 3)), 8, axis=0)
    scene = np.repeat(scene, 8, axis=1).astype(np.int16)
    # Each frame has another window of this noise, since drawing it takes longer than the gate.
    grain = rng.integers(-noise, noise + 1, 2 * scene.size, np.int16)

    def shot(square: tuple[int, int] | None = None, light: int = 0) -> FrameView:
        offset = rng.integers(scene.size)
        image = scene + grain[offset : offset + scene.size].reshape(scene.shape) + light
        if square is not None:
            x, y = square
            image[y : y + 60, x : x + 40] = 255
        return FrameView(np.clip(image, 0, 255).astype(np.uint8))

    return shot


def passes(
    gate: Gate, shots: list[FrameView], *, start: float = 1.0, fps: float = 10
) -> list[bool]:
    return [gate.step(shot, frame(start + k / fps)) for k, shot in enumerate(shots)]


def test_the_first_frame_passes_and_a_still_scene_is_held() -> None:
    shot = street()
    assert passes(Gate(**OPTIONS), [shot() for _ in range(30)]) == [True] + [False] * 29


def test_motion_passes_and_goes_on_passing_for_the_hold_time() -> None:
    shot = street()
    shots = [shot() for _ in range(20)] + [shot((100 + 15 * k, 100)) for k in range(10)]
    found = passes(Gate(**OPTIONS), shots)
    assert found == [True] + [False] * 19 + [True] * 10
    gate = Gate(**OPTIONS)
    gate.step(shot(), frame(1.0))
    assert gate.step(shot((100, 100)), frame(1.1))
    later = [gate.step(shot(), frame(1.1 + t)) for t in (0.2, 0.4, 0.9, 1.5)]
    assert later == [True, True, False, False]


def test_a_light_that_changes_everywhere_is_no_motion() -> None:
    shot = street()
    shots = [shot() for _ in range(10)] + [shot(light=25) for _ in range(20)]
    assert not any(passes(Gate(**OPTIONS), shots)[1:])


@pytest.mark.slow
def test_the_background_absorbs_stationary_objects() -> None:
    shot = street()
    parked = [shot() for _ in range(5)] + [shot((300, 200)) for _ in range(100)]
    found = passes(Gate(**{**OPTIONS, "adapt_ns": SECOND}), parked)
    assert found[5]
    assert not any(found[-50:])


def test_another_resolution_begins_anew() -> None:
    gate = Gate(**OPTIONS)
    passes(gate, [street()() for _ in range(5)])
    taller = street(size=(480, 640))
    assert passes(gate, [taller() for _ in range(5)], start=3) == [True] + [False] * 4


@pytest.mark.parametrize(
    "there", [frame(2.0, incarnation=2), frame(0.5)], ids=["source came back", "clock went back"]
)
def test_the_first_frame_passes_again_when(there: FrameInfo) -> None:
    shot, gate = street(), Gate(**OPTIONS)
    assert passes(gate, [shot() for _ in range(5)])[1:] == [False] * 4
    assert gate.step(shot(), there)


def test_a_gap_of_lost_frames_is_no_motion() -> None:
    shot, gate = street(), Gate(**OPTIONS)
    passes(gate, [shot() for _ in range(5)])
    assert not gate.step(shot(), frame(500.0))


def test_an_object_that_appears_after_a_gap_is_not_background_at_once() -> None:
    shot, gate = street(), Gate(**{**OPTIONS, "hold_ns": 0})
    passes(gate, [shot() for _ in range(5)])
    assert gate.step(shot((100, 100)), frame(500.0))
    assert gate.step(shot((100, 100)), frame(500.1))


def test_a_frame_passes_at_least_as_often_as_asked() -> None:
    shot = street()
    gate = Gate(**{**OPTIONS, "every_ns": SECOND})
    passed = passes(gate, [shot() for _ in range(45)])
    # The first frame starts the hold, so that a second of results does not rest on it alone.
    assert np.flatnonzero(passed).tolist() == [0, 1, 2, 3, 4, 14, 24, 34, 44]


def test_motion_outside_the_zone_does_not_count() -> None:
    shot = street()
    left = {**OPTIONS, "zone": ((0.0, 0.0), (0.5, 0.0), (0.5, 1.0), (0.0, 1.0))}
    still = [shot() for _ in range(5)]
    assert not any(passes(Gate(**left), [*still, shot((500, 100))])[1:])
    assert passes(Gate(**left), [*still, shot((100, 100))])[-1]


LEFT = ((0.0, 0.0), (0.33, 0.0), (0.33, 1.0), (0.0, 1.0))
RIGHT = ((0.33, 0.0), (1.0, 0.0), (1.0, 1.0), (0.33, 1.0))
MIDDLE = ((0.25, 0.0), (0.75, 0.0), (0.75, 1.0), (0.25, 1.0))


@pytest.mark.parametrize(
    "areas", [{"zone": LEFT}, {"ignore": [RIGHT]}, {"ignore_until_entered": [RIGHT]}], ids=str
)
def test_a_bus_in_a_masked_area_does_not_change_what_the_rest_looks_like(areas) -> None:
    shot = street()
    shots = [shot() for _ in range(30)]
    for number, with_bus in enumerate(shots[10:]):
        with_bus.image[15 * number : 15 * number + 150, 260:] = 240
    passed = passes(Gate(**{**OPTIONS, **areas}), [*shots, shot((100, 100))])
    assert passed[1:] == [False] * 29 + [True]


def test_an_object_that_fills_a_narrow_zone_from_side_to_side_passes() -> None:
    door = ((0.5, 0.0), (0.55, 0.0), (0.55, 1.0), (0.5, 1.0))
    shots = [FrameView(np.full((360, 640), 90, np.uint8), "GRAY") for _ in range(6)]
    shots[-1].image[100:220, 300:380] = 200
    assert passes(Gate(**{**OPTIONS, "zone": door}), shots)[1:] == [False] * 4 + [True]


@pytest.mark.slow
def test_an_entered_area_counts_until_its_visitor_has_left() -> None:
    shot = street()
    waving = [shot((300 + 30 * (number % 3), 250)) for number in range(40)]
    walking = [shot((x, 100)) for x in range(0, 600, 10)]
    gate = Gate(**{**OPTIONS, "ignore_until_entered": [MIDDLE]})
    passed = passes(gate, [*waving, *walking, shot(), *waving])
    assert not any(passed[1:40])
    assert all(passed[40:100])
    assert not any(passed[110:])


def test_a_visitor_who_never_comes_out_opens_an_area_for_half_a_minute() -> None:
    shot = street()
    rng = random.Random(0)
    entering = [shot((x, 100)) for x in range(0, 300, 20)]
    inside = [shot((rng.randrange(200, 400), rng.randrange(300))) for _ in range(80)]
    gate = Gate(**{**OPTIONS, "ignore_until_entered": [MIDDLE]})
    passed = passes(gate, [*entering, *inside], fps=2)
    assert sum(passed[15:60]) > 35
    assert not any(passed[75:])


def test_grey_frames_and_crops_are_accepted() -> None:
    shot = street()
    for see in (
        lambda view: FrameView(view.image[..., 0], "GRAY"),
        lambda view: FrameView(view.image, "BGR", (64, 36, 400, 300)),
        lambda view: FrameView(view.image, "RGB"),
    ):
        shots = [see(shot()) for _ in range(5)] + [see(shot((100, 100)))]
        assert passes(Gate(**OPTIONS), shots) == [True] + [False] * 4 + [True]


@pytest.mark.parametrize("shape", [(1, 1, 3), (3000, 1, 3), (1, 3000, 3), (3000, 700, 3), (5, 4)])
def test_a_frame_of_any_shape_is_accepted_and_never_enlarged(shape: tuple[int, ...]) -> None:
    gate, image = Gate(**OPTIONS), np.zeros(shape, np.uint8)
    assert [gate.step(FrameView(image), frame(k / 10)) for k in range(3)] == [True, False, False]
    assert max(gate._recent_images[0].image.shape) <= (80 if max(shape) <= 1024 else 400)


@pytest.mark.slow
def test_the_gate_is_deterministic() -> None:
    def run() -> list[bool]:
        shot = street(noise=20)
        return passes(
            Gate(**OPTIONS), [shot((10 * k, 100) if k % 7 < 3 else None) for k in range(60)]
        )

    assert run() == run()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["night", "rain", "lamps", "sign", "dense"])
def test_a_gate_sees_all_that_moves_and_holds_as_much_as_mog2(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmarks")
    benchmark = importlib.import_module("gate")
    shots = list(benchmark.generate_video(kind, seconds=25))
    gate, mog2 = (benchmark.judge(benchmark.GATES[name](), shots) for name in ("edgesdk", "MOG2"))
    assert gate.unseen == 0
    assert gate.missed <= 0.04 * gate.moving
    assert gate.held >= 0.95 * mog2.held


def test_a_car_is_seen_in_a_twentieth_of_the_light() -> None:
    shot = street()
    film = [*(shot() for _ in range(20)), *(shot((40 * k, 200)) for k in range(1, 8))]
    dark = [FrameView(view.image // 20) for view in film]
    assert passes(Gate(**OPTIONS), dark)[1:] == [False] * 19 + [True] * 7


def test_a_lamp_that_is_on_in_every_second_frame_is_learnt_within_seconds() -> None:
    off = street()()
    on = FrameView(off.image.copy())
    on.image[:100, :150] = 250
    assert not any(passes(Gate(**OPTIONS), [off, on] * 50)[50:])


@pytest.mark.slow
def test_where_a_car_was_parked_nothing_moves_once_it_has_left() -> None:
    shot, gate = street(), Gate(**OPTIONS)
    parked = [shot((300, 200)) for _ in range(200)]  # the background has taken it in
    leaves = [shot((300 + 40 * k, 200)) for k in range(1, 8)]
    found = passes(gate, [*parked, *leaves, *(shot() for _ in range(20))])
    assert found[200:207] == [True] * 7
    assert not any(found[-12:])


@pytest.mark.slow
@pytest.mark.parametrize("width", [1280, 1920, 2560])
@pytest.mark.parametrize("sign", [1, -1], ids=["lit", "dark"])
def test_rain_in_a_large_frame_is_held_and_a_distant_walker_passes(width: int, sign: int) -> None:
    import cv2

    rng, height = np.random.default_rng(3), width * 9 // 16
    yard = cv2.resize(rng.integers(90, 130, (9, 16), np.uint8), (width, height))
    images = []
    for k in range(55):
        image, streaks = yard.copy(), np.zeros_like(yard)
        if k >= 40:
            image[400:480, 12 * k : 12 * k + 30] = 200
        drops = rng.integers((0, 0, 25, 40, 1), (width, height, 90, 90, 4), (400, 5))
        for x, y, length, level, thickness in drops.tolist():
            cv2.line(streaks, (x, y), (x + length // 4, y + length), level, thickness)
        images.append(cv2.add(image, streaks) if sign > 0 else cv2.subtract(image, streaks))
    gate = Gate(**{**OPTIONS, "hold_ns": 0})
    passed = [gate.step(FrameView(image, "GRAY"), frame(k / 5)) for k, image in enumerate(images)]
    assert sum(passed[20:40]) <= 2
    assert sum(passed[40:]) >= 10
