"""The kernels that draw, unpack and merge regions agree with NumPy bit for bit, including ties."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from edgesdk.core.boxes import measure_boxes, overlap_any
from edgesdk.core.images import TensorFormat, draw_patches
from edgesdk.core.yuv import YuvImage
from edgesdk.graph.regions import Layout, Region, merge
from edgesdk.graph.regions.layout import object_sizes
from edgesdk.graph.regions.merging import shown_by
from edgesdk.graph.regions.mosaics import pack, unpack
from edgesdk.values import Detections
from tests.kernels import reference_regions as reference

LAYOUT = Layout((10, 20, 700, 500), (128, 128))


def random_boxes(rng: np.random.Generator, count: int, longest_side: int) -> np.ndarray:
    """Returns boxes that start in the layout's area. Half of the time, many of their edges tie."""
    starts = rng.uniform((10, 20), (600, 400), (count, 2))
    boxes = np.hstack([starts, starts + rng.uniform(0, longest_side, (count, 2))])
    return (boxes // 20 * 20 if rng.integers(2) else boxes).astype(np.float32)


def random_regions(rng: np.random.Generator, count: int) -> list[Region]:
    starts = rng.integers((-200, -200), (400, 300), (count, 2))
    boxes = np.hstack([starts, starts + rng.integers(250, 600, (count, 2))])
    boxes = boxes.clip(LAYOUT.area[:2] * 2, LAYOUT.area[2:] * 2)
    return [Region(tuple(box), "object") for box in boxes.tolist()]


def detected(rng: np.random.Generator, boxes: np.ndarray, has_points: bool) -> Detections:
    label_ids = (rng.random(len(boxes)) < 0.2).astype(np.int32)
    points = rng.uniform(0, 600, (len(boxes), 3, 3))
    points[..., 2] = rng.integers(0, 3, (len(boxes), 3)) / 2
    return Detections(
        boxes.astype(np.float32),
        (rng.integers(0, 11, len(boxes)) / 10).astype(np.float32),
        label_ids,
        tuple(map(str, label_ids)),
        keypoints=points if has_points else None,
    )


def seen_in(rng: np.random.Generator, region: Region, objects: np.ndarray) -> np.ndarray:
    """Returns the parts of most *objects* that lie in *region*, a little displaced."""
    boxes = objects + rng.normal(0, rng.choice([0, 2, 10]), objects.shape)
    boxes = boxes.clip(region.box[:2] * 2, region.box[2:] * 2)
    has_area = (boxes[:, :2] < boxes[:, 2:]).all(axis=1)
    return boxes[has_area & (rng.random(len(boxes)) < 0.9)]


def assert_identical(actual: Detections, expected: Detections) -> None:
    assert actual.labels == expected.labels
    for column in ("boxes", "scores", "label_ids", "keypoints"):
        np.testing.assert_array_equal(
            getattr(actual, column), getattr(expected, column), strict=True
        )


def check_merge(seed: int) -> None:
    rng = np.random.default_rng(seed)
    has_points = seed % 3 == 0
    objects = random_boxes(rng, rng.integers(25), 300)
    regions = [*random_regions(rng, rng.integers(6)), *[LAYOUT.whole] * rng.integers(2)]
    scales = rng.uniform(3, 7, len(regions)).tolist()
    parts = [detected(rng, seen_in(rng, region, objects), has_points) for region in regions]
    still = detected(rng, objects[: rng.integers(4)], has_points)

    arguments = parts, regions, LAYOUT, still, scales
    assert_identical(merge(*arguments), reference.merge(*arguments))
    arguments = objects, regions, scales, LAYOUT, 1 + seed % 2 / 2
    np.testing.assert_array_equal(shown_by(*arguments), reference.shown_by(*arguments), strict=True)


def test_regions_are_merged_like_numpy() -> None:
    for seed in range(150):
        check_merge(seed)


def test_only_the_best_boxes_of_a_crowd_are_merged() -> None:
    rng = np.random.default_rng(1)
    objects = random_boxes(rng, 1200, 30)
    regions = [LAYOUT.whole] * 2
    parts = [detected(rng, seen_in(rng, region, objects), False) for region in regions]
    merged = merge(parts, regions, LAYOUT)
    assert len(merged) == 500
    assert_identical(merged, reference.merge(parts, regions, LAYOUT))


def test_mosaics_are_unpacked_like_numpy() -> None:
    rng = np.random.default_rng(2)
    for case in range(60):
        regions = random_regions(rng, rng.integers(1, 9))
        mosaic = pack(regions, rng.uniform(1, 3, len(regions)).tolist(), (640, 480))[0]
        detections = detected(rng, random_boxes(rng, rng.integers(40), 90), case % 2 == 0)
        parts = unpack(mosaic, detections)
        for actual, expected in zip(parts, reference.unpack(mosaic, detections), strict=True):
            assert_identical(actual, expected)


def test_sizes_and_overlaps_equal_those_of_numpy() -> None:
    rng = np.random.default_rng(3)
    for _ in range(100):
        found = detected(rng, random_boxes(rng, rng.integers(30), 200), False)
        is_credible = found.scores >= 0.5
        sizes, enclosing_sizes = measure_boxes(found.boxes, found.scores, 0.5)
        assert sizes.tolist() == object_sizes(found.boxes).tolist()
        expected_sizes = reference.enclosing_sizes(found.boxes[is_credible])
        assert enclosing_sizes[is_credible].tolist() == expected_sizes.tolist()

        others = random_boxes(rng, rng.integers(6), 100)
        overlaps = overlap_any(found.boxes.tolist(), others.tolist())
        assert overlaps == reference.overlap_any(found.boxes, others).tolist()


def test_each_drawn_patch_equals_its_own_conversion() -> None:
    rng = np.random.default_rng(4)
    pixels = rng.integers(0, 256, 700 * 500 * 3 // 2, np.uint8)
    for case in range(20):
        planes = YuvImage.from_buffer(pixels, 700, 500, 700, nv12=case % 2 == 0).planes()
        regions = random_regions(rng, rng.integers(1, 9))
        mosaic = pack(regions, rng.uniform(1, 12, len(regions)).tolist(), (320, 256))[0]

        patches = []
        expected = np.full((256, 320, 3), 114, np.uint8)
        for ((x1, y1, x2, y2), _), (left, top, right, bottom) in mosaic.patches:
            part = x1, y1, x2 - x1, y2 - y1
            size = right - left, bottom - top
            patches.append((part, (left, top, *size)))
            converted = TensorFormat(*size, "BGR").convert(planes, part, (0, 0, *size))
            expected[top:bottom, left:right] = converted
        assert np.array_equal(draw_patches(planes, patches, (320, 256), 114), expected)

    with pytest.raises(ValueError, match="out of bounds"):
        draw_patches(planes, [((0, 0, 10, 10), (315, 0, 10, 10))], (320, 256), 114)


def test_columns_of_different_lengths_are_refused() -> None:
    rng = np.random.default_rng(5)
    found = detected(rng, random_boxes(rng, 3, 100), False)
    with pytest.raises(ValueError, match="shape"):
        merge([found, replace(found, boxes=found.boxes[:2])], [LAYOUT.whole] * 2, LAYOUT)
    with pytest.raises(ValueError, match="shape"):
        measure_boxes(found.boxes, found.scores[:2], 0.5)
