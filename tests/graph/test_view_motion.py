"""A view that pans or zooms is told from shaking, light, noise and large objects."""

import subprocess
import sys
from unittest import mock

import cv2
import numpy as np
import pytest

from edgesdk.capture.readers.synthetic import scene
from edgesdk.graph import FrameInfo, FrameView
from edgesdk.graph.operators import view_motion
from edgesdk.graph.operators.view_motion import ViewMotion

STILL_FRAMES = 8
RANDOM = np.random.default_rng(2)
WORLD = sum(
    cv2.resize(RANDOM.integers(0, 80, (600 // cell, 1200 // cell), np.uint8), (1200, 600))
    for cell in (60, 24, 10)
)


def view(x=0.0, zoom=1.0):
    transform = np.float32([[zoom, 0, 320 - zoom * (x + 420)], [0, zoom, 180 - zoom * 300]])
    return cv2.warpAffine(WORLD, transform, (640, 360))


def verdicts(images, boxes=(), still_frames=STILL_FRAMES, fps=5):
    """Returns for each of *images*, after a still view, "." or "pan" or "moves"."""
    motion, verdict_list = ViewMotion(), []
    for number, image in enumerate([view()] * still_frames + images):
        info = FrameInfo(number, 1, number * 10**9 // fps, 0, 640, 360)
        motion.observe(FrameView(image, "GRAY"), info)
        moves = motion.moves(np.reshape(boxes, (-1, 4)), info)
        verdict_list.append("." if not moves else "pan" if motion.is_pan else "moves")
    return verdict_list[still_frames:]


@pytest.mark.parametrize("pixels", [3, 12, 40])
def test_a_pan_is_noticed_and_ends_a_second_after_the_camera_stops(pixels):
    images = [view(pixels * min(step, 10)) for step in range(1, 18)]
    result = verdicts(images)
    assert set(result[3:10]) == {"pan"}
    assert result[-1] == "."


def test_a_pan_is_noticed_if_more_than_half_the_view_is_plain():
    world = WORLD[:360].copy()
    world[:, :200] = 60
    world[:, 470:] = 60
    offsets = [200] * STILL_FRAMES + [180, 160, 140]
    images = [world[:, offset : offset + 640].copy() for offset in offsets]
    assert verdicts(images, still_frames=0)[-1] == "pan"


def test_a_pan_just_after_darkness_is_noticed():
    darkness = [np.zeros_like(view())] * 3
    assert verdicts(darkness + [view(12 * step) for step in range(4)])[-1] == "pan"


def test_a_zoom_is_noticed():
    assert verdicts([view(zoom=1.04**step) for step in range(8)])[-1] == "pan"


def test_a_cut_and_a_camera_that_was_never_still_move_without_panning():
    assert set(verdicts([view(450)] * 3)) == {"moves"}
    assert verdicts([view(12 * step) for step in range(8)], still_frames=0)[-1] == "moves"


def test_shaking_and_changes_of_light_are_no_motion():
    shaking = [view(x) for x in (3, -3, 2, -2) * 5]
    side_light = (view() * np.linspace(0.3, 1, 640)).astype(np.uint8)
    lights = [view() // 10, view(), np.full_like(view(), 255), side_light, view()]
    assert set(verdicts(shaking + lights)) == {"."}


def test_noise_is_no_motion():
    noise = [RANDOM.integers(0, 255, (360, 640), np.uint8) for _ in range(10)]
    assert set(verdicts(noise, still_frames=0)) == {"."}


def test_a_detected_object_that_fills_the_frame_is_no_motion():
    lorry = [view(20 * step) for step in range(1, 8)]
    assert verdicts(lorry)[-1] == "pan"
    assert set(verdicts(lorry, boxes=[0, 0, 640, 340])) == {"."}


def test_a_crowd_that_the_detector_misses_is_no_motion():
    clothes = cv2.resize(
        np.random.default_rng(0).integers(130, 256, (4, 4), np.uint8),
        (80, 260),
        interpolation=cv2.INTER_NEAREST,
    )
    images = []
    for step in range(20):
        image = view() // 3
        for start in (0, 190, 370):
            left = (start + 25 * step) % 560
            image[60:320, left : left + 80] = clothes
        images.append(image)
    assert set(verdicts([view() // 3] * 8 + images, still_frames=0)) == {"."}


@pytest.mark.parametrize("still_frames", range(40, 45))
def test_a_fast_pan_is_noticed_in_its_first_frame_at_any_rate(still_frames):
    assert verdicts([view(12)], still_frames=still_frames, fps=30) == ["pan"]


def test_a_busy_scene_is_not_compared_in_every_frame(monkeypatch):
    flow = mock.Mock(wraps=view_motion._flow)
    monkeypatch.setattr(view_motion, "_flow", flow)
    images = [view() for _ in range(60)]
    for step, image in enumerate(images):
        image[:, 4 * step : 4 * step + 160] = 255
    assert set(verdicts(images, fps=30)) == {"."}
    assert 0 < flow.call_count <= len(images) / 4


@pytest.mark.parametrize("size", [(64, 64), (128, 96), (640, 360)])
@pytest.mark.parametrize("step", [2, 30])
def test_undetected_objects_before_a_plain_background_are_no_motion(size, step):
    objects = scene(3, 128, 96)
    motion = ViewMotion()
    for index in range(0, 60 * step, step):
        image = np.empty((96, 128, 3), np.uint8)
        objects.draw(index, image)
        info = FrameInfo(index, 1, index * 100_000_000, 0, *size)
        motion.observe(FrameView(cv2.resize(image, size)), info)
        assert not motion.moves(np.zeros((0, 4)), info)


@pytest.mark.parametrize("lanes", [(250,), (20, 250, 480)])
def test_undetected_cars_that_drive_together_on_plain_asphalt_are_no_motion(lanes):
    images = []
    for step in range(30):
        road = np.full((1200, 640), 70, np.uint8)
        for left in lanes:
            road[25 * step : 25 * step + 280, left : left + 140] = WORLD[:280, :140]
        images.append(road[400:760])
    assert set(verdicts(images, still_frames=0)) == {"."}


def test_opencv_is_loaded_before_the_first_frame():
    code = (
        "import sys; from edgesdk.graph.operators.view_motion import ViewMotion; "
        "ViewMotion(); sys.exit('cv2' not in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], cwd="/").returncode == 0
