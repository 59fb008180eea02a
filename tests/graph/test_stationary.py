"""Stationary objects survive occlusions and gaps, and a line counter warns of a low frame rate."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.graph.operators.frame_rate import warn_too_slow
from tests.graph.test_tracking import OPTIONS, SECOND, detections, frame

Box = tuple[float, ...]
Scene = Callable[[float], list[Box]]
CAR = (400.0, 300.0, 560.0, 380.0)


def tracker(lost_s: float = 2) -> ByteTrack:
    return ByteTrack(**{**OPTIONS, "lost_ns": round(lost_s * SECOND)})


def ids(scene: Scene, end: float, *, fps: float = 5, lost_s: float = 2, move_at: float = -1) -> set:
    """Returns the ids given to the jittering boxes of *scene*; the state migrates at *move_at*."""
    tracks, seen, rng = tracker(lost_s), set(), np.random.default_rng(0)
    for t in np.arange(round(end * fps)) / fps:
        if t == move_at:
            state, tracks = tracks.export_state(), tracker(lost_s)
            assert set(state) == {"v", "last_id", "frames", "seen_ns", "tracks"}
            tracks.import_state(state)
        boxes = [tuple(box + rng.normal(0, 1.5, 4)) for box in scene(t)]
        seen |= set(tracks.step(detections(*boxes), frame(t)).track_ids.tolist())
    return seen


def hidden(start: float, seconds: float) -> Scene:
    return lambda t: [] if start <= t < start + seconds else [CAR]


@pytest.mark.parametrize("fps", [1, 5, 25])
@pytest.mark.parametrize(("seconds", "expected"), [(3, {1}), (25, {1}), (35, {1, 2})])
def test_a_parked_car_keeps_its_id_for_half_a_minute(
    fps: float, seconds: float, expected: set
) -> None:
    assert ids(hidden(15, seconds), 18 + seconds, fps=fps) == expected


def test_a_car_that_is_covered_and_uncovered_gradually_keeps_its_id() -> None:
    def scene(t: float) -> list[Box]:
        x1, y1, x2, y2 = CAR
        front = x1 + 80 * (t - 10)  # of a bus, 400 pixels long, that the detector ignores
        left, right = (max(x1, front), x2) if front < x2 else (x1, min(x2, front - 400))
        return [(left, y1, right, y2)] if right - left > 50 else []

    assert ids(scene, 22) == {1}


def test_a_brief_stop_earns_little_patience_and_lost_zero_none() -> None:
    assert ids(hidden(3, 12), 17) == {1, 2}
    assert ids(hidden(15, 3), 20, lost_s=0) == {1, 2}


def test_a_car_that_drove_off_does_not_lend_its_id_to_the_next() -> None:
    def scene(t: float) -> list[Box]:
        x = 100 * max(0, t - 10)
        return [(CAR[0] + x, CAR[1], CAR[2] + x, CAR[3])] if t < 13 else [CAR] * bool(t > 17)

    assert ids(scene, 20) == {1, 2}


def test_a_passing_car_does_not_take_the_id_of_a_hidden_one() -> None:
    tracks = tracker()
    for t in np.arange(150) / 5:
        x = 100 * (t - 20)
        passing = (CAR[0] + x, CAR[1], CAR[2] + x, CAR[3])
        boxes = [passing] if 16 <= t < 24 else hidden(12, 14)(t)
        found = tracks.step(detections(*boxes), frame(t)).track_ids.tolist()
        assert set(found) <= ({2} if 16 <= t < 24 else {1})
    assert found == [1]


@pytest.mark.parametrize("move_at", [14, 20])
def test_a_parked_car_keeps_its_id_when_its_stream_migrates(move_at: float) -> None:
    assert ids(hidden(15, 10), 28, move_at=move_at) == {1}


def ids_of_frames(frames: list[tuple[float, list[Box]]]) -> set:
    """Returns the ids given in *frames*, which are times with boxes."""
    tracks = tracker()
    steps = (tracks.step(detections(*boxes), frame(t)) for t, boxes in frames)
    return {track for step in steps for track in step.track_ids.tolist()}


def frames_from(start: float, count: int, boxes: list[Box]) -> list[tuple[float, list[Box]]]:
    return [(start + k / 5, boxes) for k in range(count)]


@pytest.mark.parametrize("gap", [3, 40, 3600])
@pytest.mark.parametrize("misses", [1, 2, 15])
@pytest.mark.parametrize("seen", [1, 20])
def test_time_without_analysed_frames_is_no_absence(gap: float, misses: int, seen: int) -> None:
    frames = frames_from(0, seen, [CAR])
    for turn in range(1, 4):  # misses after a gap and before one
        frames += frames_from(turn * (2 * gap + 9) - gap - 4, misses, [])
        frames += frames_from(turn * (2 * gap + 9), 3, [CAR])
    assert ids_of_frames(frames) == {1}


def test_misses_after_the_heartbeats_of_a_gate_do_not_end_a_track() -> None:
    heartbeats = [(60.0 * k, [CAR]) for k in range(5)]
    assert ids_of_frames(heartbeats + frames_from(300, 5, []) + frames_from(301, 3, [CAR])) == {1}


def test_a_parked_car_that_analysed_frames_keep_missing_ends() -> None:
    absent = [step for turn in range(1, 9) for step in frames_from(100 * turn, 25, [])]
    assert ids_of_frames(frames_from(0, 50, [CAR]) + absent + frames_from(900, 3, [CAR])) == {1, 2}


@pytest.mark.parametrize("misses", [1, 2])
def test_an_object_that_left_before_the_gate_closed_does_not_lend_its_id(misses: int) -> None:
    def box(x: float) -> list[Box]:
        return [(x, 300.0, x + 40, 400.0)]

    leaving = [(k / 5, box(10 * k)) for k in range(20)]
    entering = [(60 + k / 5, box(230 - 10 * k)) for k in range(10)]
    assert ids_of_frames(leaving + frames_from(4, misses, []) + entering) == {1, 2}


@pytest.mark.parametrize("seen", [1, 20])
@pytest.mark.parametrize("back_at", [0.1, 19, 4000])
def test_a_parked_car_keeps_its_id_when_the_camera_reconnects(seen: int, back_at: float) -> None:
    tracks = tracker()
    for t, boxes in frames_from(1, seen, [CAR]):
        tracks.step(detections(*boxes), frame(t))
    newcomer = (700.0, 300.0, 860.0, 380.0)
    for t, boxes in frames_from(back_at, 15, []) + frames_from(back_at + 3, 3, [newcomer, CAR]):
        latest = tracks.step(detections(*boxes), frame(t, incarnation=2))
    assert latest.track_ids.tolist() == [2, 1]


@pytest.mark.parametrize(("fps", "warnings"), [(1, 1), (5, 0)])
def test_sampling_too_slowly_for_a_line_counter_warns_when_the_application_is_built(
    caplog: pytest.LogCaptureFixture, fps: float, warnings: int
) -> None:
    warn_too_slow.cache_clear()

    @edge.app(deadline="1s")
    def door(camera: edge.Camera):
        people = camera.sample(fps=fps).gate().detect("person-ssdlite")
        return people.track().line_count(line=[(0.5, 0), (0.5, 1)])

    for name in ("front", "back"):
        door.build(name)
    assert caplog.text.count("sample() in application 'door' gives 1 FPS") == warnings
