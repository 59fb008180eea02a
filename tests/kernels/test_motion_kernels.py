"""The motion kernels agree with NumPy and OpenCV on random images, with and without vectors."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import pytest

from edgesdk.core import motion
from edgesdk.core.images import use_vectors
from tests.kernels import reference_motion as reference
from tests.kernels.reference_motion import Array

CASES = 100
RULE = motion.ChangeRule(6.0, 12.0, 24.0, 4)


@pytest.fixture(params=[True, False], ids=["vectors", "portable"])
def rng(request: pytest.FixtureRequest) -> Iterator[np.random.Generator]:
    use_vectors(request.param)
    yield np.random.default_rng(int(request.param))
    use_vectors(True)


def random_shape(rng: np.random.Generator) -> tuple[int, int]:
    rows, columns = rng.integers(1, rng.choice([4, 30, 100], 2)).tolist()
    return rows, columns


def random_grey(rng: np.random.Generator, shape: tuple[int, ...]) -> Array:
    darkest, brightest = np.sort(rng.integers(0, 256, 2))
    return rng.integers(darkest, brightest, shape, np.uint8, endpoint=True)


def random_mask(rng: np.random.Generator, shape: tuple[int, ...]) -> Array:
    return (rng.random(shape) < rng.choice([0, 0.02, 0.06, 0.4, 0.7, 1])).view(np.uint8)


def test_a_copy_has_the_bytes_of_opencv(rng: np.random.Generator) -> None:
    for _ in range(CASES):
        frame = random_grey(rng, tuple(rng.integers(4, 400, 2)))
        plane = frame[1:, 2 :: rng.integers(1, 4)]
        levels = random_grey(rng, (256,)) if rng.integers(2) else None
        arguments = plane, random_shape(rng), int(rng.choice([2, 4])), levels
        median = bool(rng.integers(2))
        expected = reference.shrink(*arguments, median=median)
        assert np.array_equal(motion.shrink(*arguments, median=median), expected)


def test_lighting_is_measured_and_normalised(rng: np.random.Generator) -> None:
    for _ in range(CASES):
        grey = random_grey(rng, random_shape(rng))
        medians = reference.row_medians(grey)
        mask = random_mask(rng, grey.shape) if rng.integers(2) else None
        lighting = motion.measure_lighting(grey, None if mask is None else (mask, medians))
        assert np.array_equal(lighting.medians, medians)
        assert lighting[1:] == pytest.approx(reference.lighting(grey, medians, mask), rel=1e-12)

        gain = float(rng.uniform(0.6, 6.4))
        expected = reference.normalise(grey, medians, gain)
        assert np.array_equal(motion.normalise(grey, medians, gain), expected)


def test_changed_pixels_are_marked_and_counted(rng: np.random.Generator) -> None:
    for _ in range(CASES):
        shape = random_shape(rng)
        grey = random_grey(rng, shape)
        earlier = random_grey(rng, shape)
        watched = random_mask(rng, shape)
        sensitivity = float(rng.choice([1, 10, 10.5, 200, 255]))
        expected = (np.abs(grey.astype(int) - earlier) > sensitivity) & watched
        changed, count = motion.compare(grey, earlier, watched, sensitivity)
        assert np.array_equal(changed, expected)
        assert count == expected.sum()


def test_changes_are_told_from_noise_and_exposure(rng: np.random.Generator) -> None:
    for _ in range(CASES):
        shape = random_shape(rng)
        earlier = random_grey(rng, shape)
        noise = rng.standard_t(2, shape) * rng.uniform(0, 6) + rng.uniform(-300, 300) ** 3 / 1e5
        grey = np.clip(earlier + noise, 0, 255).astype(np.uint8)
        ignored = random_mask(rng, shape).view(np.bool_)
        expected, expected_extent = reference.find_changes(grey, earlier, ignored)
        changed, extent = motion.find_changes(grey, earlier, ignored, RULE)
        assert np.array_equal(changed, expected)
        assert extent == expected_extent


def test_blobs_come_in_the_order_of_opencv(rng: np.random.Generator) -> None:
    for _ in range(CASES):
        cells = random_mask(rng, random_shape(rng))
        ignored = random_mask(rng, cells.shape)
        assert motion.blob_boxes(cells, None, 1) == reference.blob_boxes(cells, 1)
        assert motion.blob_boxes(cells, ignored, 3) == reference.blob_boxes(cells & ~ignored, 3)


def test_objects_are_told_from_specks(rng: np.random.Generator) -> None:
    for _ in range(CASES):
        changed = random_mask(rng, random_shape(rng))
        foreground = 255 * (1 - random_mask(rng, changed.shape))
        min_area = float(rng.choice([0, 3.5, 4, 9.6]))
        blobs, solid, specks = motion.find_objects(changed, foreground, min_area)
        expected = reference.find_objects(changed & foreground, min_area)
        assert blobs == expected[0]
        if blobs:
            assert np.array_equal(solid, expected[1])
            assert specks == expected[2]


def test_boxes_with_motion_are_marked(rng: np.random.Generator) -> None:
    area = (30, 20, 670, 381)
    for _ in range(CASES):
        cells = random_mask(rng, random_shape(rng))
        corners = rng.uniform(-100, 800, (rng.integers(20), 2, 2)).round(rng.integers(2))
        boxes = np.sort(corners, axis=1).reshape(-1, 4).astype(np.float32)
        expected = reference.affected_boxes(cells, area, boxes, 0.02)
        assert np.array_equal(motion.affected_boxes(cells, area, boxes, 0.02), expected)


@pytest.mark.parametrize(
    "other",
    [np.zeros((4, 5), np.uint8), np.zeros((4, 6), np.int16), np.zeros((4, 12), np.uint8)[:, ::2]],
    ids=["shape", "type", "strides"],
)
def test_arrays_that_do_not_fit_are_refused(other: Array) -> None:
    with pytest.raises(ValueError, match=r"expected bytes|contiguous"):
        motion.compare(np.zeros((4, 6), np.uint8), other, None, 10)
