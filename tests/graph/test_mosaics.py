"""Patches share a mosaic without touching, and their detections return to their frame."""

import itertools
import random

import cv2
import numpy as np
import pytest

from edgesdk.core.yuv import YuvImage
from edgesdk.graph.frames import FrameView
from edgesdk.graph.regions import Layout, RegionPlanner
from edgesdk.graph.regions.layout import Region, Target, contains, intersects, object_size
from edgesdk.graph.regions.mosaic_images import BLANK, draw_mosaic
from edgesdk.graph.regions.mosaics import GUTTER, Mosaic, Patch, pack, unpack
from edgesdk.graph.regions.patches import mosaics_for
from edgesdk.runtime.execution.request import ImageRegion
from edgesdk.values import Detections
from tests.graph.test_keypoints import assert_at_corners, poses
from tests.graph.test_regions import HD, MODEL, frame_with, info_of, person
from tests.runtime.mock_node import mock_detect

LAYOUT = Layout((0, 0, *HD), MODEL)
# Two regions that are far apart in the frame, at half their size.
PAIR = Mosaic(
    [
        Patch(Region((100, 200, 300, 400), "object"), (0, 0, 100, 100)),
        Patch(Region((1500, 800, 1700, 1000), "object"), (108, 0, 208, 100)),
    ],
    100,
)


def random_box(dice, longest_side):
    width = dice.randint(1, longest_side)
    height = dice.randint(1, longest_side)
    left = dice.randrange(HD[0] - width + 1)
    top = dice.randrange(HD[1] - height + 1)
    return left, top, left + width, top + height


def patches_of(mosaics):
    return [patch for mosaic in mosaics for patch in mosaic.patches]


@pytest.mark.parametrize("model_size", [MODEL, (640, 384), (64, 128)])
def test_each_region_is_packed_once_with_a_gutter_around_it(model_size):
    dice = random.Random(1)
    for _ in range(40):
        longest_side = dice.choice([20, 200, 1000])
        boxes = {random_box(dice, longest_side) for _ in range(dice.randrange(30))}
        scales = {Region(box, "object"): dice.uniform(1, 5) for box in boxes}
        mosaics = pack(list(scales), list(scales.values()), model_size)
        assert sorted(patch.region for patch in patches_of(mosaics)) == sorted(scales)

        for mosaic in mosaics:
            assert mosaic.height <= model_size[1]
            used_area = (0, 0, model_size[0], mosaic.height)
            assert all(contains(used_area, patch.place) for patch in mosaic.patches)
            for first, second in itertools.combinations(mosaic.patches, 2):
                with_gutter = np.add(first.place, (-GUTTER, -GUTTER, GUTTER, GUTTER))
                assert not intersects(with_gutter, second.place)


def test_every_object_lies_whole_in_a_patch():
    dice = random.Random(2)
    for _ in range(60):
        heights = [dice.randint(60, 900) for _ in range(dice.randint(1, 12))]
        boxes = [person(dice.randrange(1500), dice.randrange(1080 - h), h) for h in heights]
        mosaics = mosaics_for([Target(box, "object", object_size(box)) for box in boxes], LAYOUT)
        for box in boxes:
            assert any(contains(patch.region.box, box) for patch in patches_of(mosaics))


def test_a_person_beside_a_bus_has_a_finer_patch_than_the_bus():
    bus = (600, 400, 1000, 560)
    passenger = person(990, 480, 80)
    (mosaic,) = mosaics_for(
        [Target(box, "object", object_size(box)) for box in (bus, passenger)], LAYOUT
    )
    fine, coarse = sorted(mosaic.patches, key=lambda patch: patch.scale)
    assert contains(fine.region.box, passenger)
    assert contains(coarse.region.box, bus)
    assert coarse.scale > 2 * fine.scale


def test_boxes_and_key_points_return_to_the_frame():
    left, right = unpack(PAIR, poses((118, 10, 148, 90), (20, 30, 50, 103)))
    assert left.boxes.tolist() == [[140, 260, 200, 400]]
    assert right.boxes.tolist() == [[1520, 820, 1580, 980]]
    assert_at_corners(left)
    assert_at_corners(right)


@pytest.mark.parametrize(
    "box",
    [(60, 10, 150, 90), (10, 10, 110, 90), (20, 60, 60, 200), (300, 300, 340, 400), (5, 5, 5, 5)],
    ids=["in both", "just in both", "mostly below", "in neither", "empty"],
)
def test_a_box_that_is_not_in_one_patch_is_discarded(box):
    assert [len(part) for part in unpack(PAIR, poses(box))] == [0, 0]


def test_a_mosaic_is_cut_from_yuv_planes_without_converting_the_frame(monkeypatch):
    image = np.zeros((1080, 1920, 3), np.uint8)
    image[200:400, 100:300] = (200, 40, 40)
    image[800:1000, 1500:1700] = (40, 40, 200)
    planes = YuvImage.from_buffer(cv2.cvtColor(image, cv2.COLOR_BGR2YUV_I420).ravel(), *HD, HD[0])
    monkeypatch.delattr(YuvImage, "to_bgr")

    expected = np.full((416, 416, 3), BLANK)
    expected[:100, :100] = (200, 40, 40)
    expected[:100, 108:208] = (40, 40, 200)
    for view in (FrameView(image), FrameView.of_planes(planes)):
        np.testing.assert_allclose(draw_mosaic(PAIR, view, MODEL), expected, atol=3)


def run(objects_at, frames, detect_in_mosaic=mock_detect):
    """Yields the plan and the detections of each frame."""
    planner = RegionPlanner("auto", MODEL, packs=True)
    for number in range(frames):
        view = frame_with(objects_at(number), HD)
        plan = planner.plan(view, info_of(number, HD))
        mosaics = [ImageRegion(draw_mosaic(mosaic, view, MODEL), "BGR") for mosaic in plan.mosaics]
        crops = [ImageRegion(view.image, "GRAY", crop.box) for crop in plan.crops]
        per_image = [*map(detect_in_mosaic, mosaics), *map(mock_detect, crops)]
        yield plan, planner.finish(plan, plan.by_region(per_image))


def scattered_walkers(number):
    corners = [(100, 100), (700, 800), (1100, 200), (1600, 700)]
    return [person(x + 8 * number, y, 80) for x, y in corners]


def test_scattered_people_take_part_of_one_input_and_a_parked_car_stays():
    def scene(number):
        return sorted([*scattered_walkers(number), (300, 900, 450, 980)])

    frames = list(run(scene, 8))
    for number, (_, detections) in enumerate(frames):
        np.testing.assert_allclose(sorted(detections.boxes.tolist()), scene(number), atol=2)
    for plan, _ in frames[2:]:
        assert (len(plan.mosaics), plan.image_count) == (1, 1)
        assert plan.mosaics[0].height < MODEL[1] / 2


def test_a_dense_crowd_gets_a_crop():
    def crowd(number):
        corners = itertools.product(range(600, 1050, 50), range(300, 750, 95))
        return [person(x + 8 * number, y, 80) for x, y in corners]

    for plan, detections in list(run(crowd, 4))[1:]:
        assert not plan.mosaics
        assert len(detections) == len(crowd(0))


@pytest.mark.slow
def test_a_model_that_finds_nothing_in_patches_gets_crops():
    frames = list(run(scattered_walkers, 20, lambda mosaic: Detections.empty()))
    assert any(plan.mosaics for plan, _ in frames)
    for plan, detections in frames[10:]:
        assert not plan.mosaics
        assert len(detections) == 4
