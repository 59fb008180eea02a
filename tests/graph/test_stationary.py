"""Stationary objects survive occlusions, and a line counter warns of a low frame rate."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.graph import FrameInfo
from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.graph.operators.count import LineCount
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


@pytest.mark.parametrize(
    ("camera_fps", "fps", "speed", "warnings"),
    [(2, 2, 0, 1), (25, 1, 40, 1), (25, 5, 40, 0), (25, 0.2, 0, 0)],
    ids=["slow camera", "dropped frames", "fast enough", "still scene behind a gate"],
)
def test_a_line_counter_warns_once_of_a_low_frame_rate(
    caplog: pytest.LogCaptureFixture, camera_fps: float, fps: float, speed: float, warnings: int
) -> None:
    warn_too_slow.cache_clear()
    tracks = tracker()
    count = LineCount(line=((0.5, 0), (0.5, 1)), margin=0.01, anchor="bottom", confirm=2)
    for k in range(30):
        x, now = speed * k / fps, round(k / fps * SECOND)
        info = FrameInfo(k, 1, now, now, 1280, 720, camera_fps)
        count.step(tracks.step(detections((x, 0, x + 160, 80)), info), info)
    assert caplog.text.count("frame rate is too low") == warnings
    assert caplog.text.count(f"gives {fps} FPS") == warnings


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
