"""The box kernels agree with NumPy on random outputs, including ties, NaN and infinity."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from edgesdk.core.boxes import BoxSelector, ScoredBoxes, YoloLayout
from edgesdk.models.postprocess.strides import grid_of
from edgesdk.models.preprocess import Geometry
from tests.kernels import reference_boxes as reference

SIZE = (96, 64)
CELLS = grid_of((8, 16, 32), SIZE)
WHOLE = Geometry(*SIZE, 0, 0, 1, 1)
HOSTILE = np.array([np.nan, np.inf, -np.inf, 3e38, -3e38, 0, -1], np.float32)


def random_rule(rng: np.random.Generator) -> dict[str, Any]:
    return {
        "keep": int(rng.choice([1, 7, 300])),
        "agnostic": bool(rng.integers(2)),
        "class_offset": int(rng.integers(-1, 2)),
        "ignore": rng.integers(0, 5, rng.integers(3)).tolist(),
    }


def random_geometry(rng: np.random.Generator) -> Geometry:
    return Geometry(200, 120, *rng.uniform(-30, 30, 2).tolist(), *rng.uniform(1, 3, 2).tolist())


def random_output(rng: np.random.Generator, layout: YoloLayout, columns: int) -> np.ndarray:
    # Scores in eighths tie often, and meet the threshold exactly.
    rows = rng.integers(-1, 10, (len(CELLS), columns)).astype(np.float32) / 8
    pixels = layout.cells is None and not layout.normalised and rng.random() < 0.7
    rows[:, :4] = rng.uniform(0, 80 if pixels else 1, (len(rows), 4))
    spoiled = rng.random(rows.shape) < rng.choice([0, 0.002, 0.05])
    # The last bit of an exponential or a cosine must not decide about huge boxes.
    exact = layout.cells is None and not layout.oriented
    rows[spoiled] = rng.choice(HOSTILE if exact else HOSTILE[[0, 2, 5]], spoiled.sum())
    return rows


def assert_same(got: ScoredBoxes, wanted: ScoredBoxes, pixels: float = 0) -> None:
    np.testing.assert_array_equal(got.scores, wanted.scores, strict=True)
    np.testing.assert_array_equal(got.classes, wanted.classes, strict=True)
    np.testing.assert_array_equal(got.rows, wanted.rows, strict=True)
    np.testing.assert_allclose(got.boxes, wanted.boxes, rtol=0, atol=pixels)


@pytest.mark.parametrize(
    "layout",
    [
        YoloLayout(SIZE, False, normalised=None),
        YoloLayout(SIZE, False, extra=3, normalised=True),
        YoloLayout(SIZE, False, extra=1, oriented=True, normalised=None),
        YoloLayout(SIZE, True, extra=2, normalised=None),
        YoloLayout(SIZE, True),
        YoloLayout(SIZE, True, cells=CELLS),
    ],
    ids=["v8", "v8-masks", "v8-oriented", "v5", "yolox-decoded", "yolox"],
)
def test_yolo_batches_decode_as_in_numpy(layout: YoloLayout) -> None:
    detections = 0
    for seed in range(60):
        rng = np.random.default_rng(seed)
        columns = 5 + layout.extra + int(rng.integers(0, 12))
        outputs = [random_output(rng, layout, columns) for _ in range(2)]
        if seed % 2:
            outputs = [np.asfortranarray(rows) for rows in outputs]
        geometries, rule = [random_geometry(rng) for _ in outputs], random_rule(rng)
        score, iou = float(rng.choice([0, 0.3, 0.5, 1])), float(rng.choice([0.1, 0.45, 0.9]))
        mappings = [geometry.mapping for geometry in geometries]
        batch = BoxSelector(**rule).decode_yolo(layout, outputs, mappings, score, iou)
        for got, rows, geometry in zip(batch, outputs, geometries, strict=True):
            with np.errstate(all="ignore"):
                candidates = reference.decode_yolo(layout, rows, score)
                wanted = reference.select(candidates, geometry, iou, **rule)
            assert_same(got, wanted, 1e-4 if layout.oriented or layout.cells is not None else 0)
            detections += len(got.scores)
    assert detections > 500


@pytest.mark.parametrize("iou", [None, 0.0, 0.5, 1.0])
def test_candidates_are_selected_as_in_numpy(iou: float | None) -> None:
    for seed in range(60):
        rng = np.random.default_rng(seed)
        n = int(rng.choice([0, 1, 2, 40, 200]))
        # On a coarse grid, boxes repeat, have no area, and overlap by exactly the threshold.
        corners = rng.integers(0, 6, (n, 2)) * 10
        boxes = np.hstack([corners, corners + rng.integers(-1, 4, (n, 2)) * 10]).astype(np.float32)
        boxes[rng.random(boxes.shape) < 0.02] *= np.float32(4e36)
        scores = rng.integers(0, 5, n).astype(np.float32) / 4
        found = ScoredBoxes(boxes, scores, rng.integers(0, 4, n, np.int32))
        geometry, rule = random_geometry(rng), random_rule(rng)
        with np.errstate(all="ignore"):
            wanted = reference.select(found, geometry, iou, **rule)
        assert_same(BoxSelector(**rule).select(found, geometry.mapping, iou), wanted)


def test_nms_considers_only_the_best_candidates_of_a_flood() -> None:
    rows = np.tile(np.array([48, 32, 10, 10, 1], np.float32), (200_000, 1))
    selector, layout = BoxSelector(10_000), YoloLayout(SIZE, False)
    (found,) = selector.decode_yolo(layout, [rows], [WHOLE.mapping], 0.5, 1.0)
    assert len(found.scores) == reference.MAX_CANDIDATES


def test_outputs_of_any_type_and_strides_are_read() -> None:
    rows = np.array([[20, 20, 10, 10, 0, 1], [60, 30, 10, 10, 1, 0]])
    for output in (rows, rows.astype(float), np.float32(rows).repeat(2, 1)[:, ::2]):
        layout = YoloLayout(SIZE, False)
        (found,) = BoxSelector(9).decode_yolo(layout, [output], [WHOLE.mapping], 0.5, 0.5)
        assert found.boxes.tolist() == [[15, 15, 25, 25], [55, 25, 65, 35]]
        assert found.classes.tolist() == [1, 0]


@pytest.mark.parametrize(
    ("layout", "shapes"),
    [
        (YoloLayout(SIZE, False), [(9, 4)]),
        (YoloLayout(SIZE, True, extra=3), [(9, 6)]),
        (YoloLayout(SIZE, False, oriented=True), [(9, 6)]),
        (YoloLayout(SIZE, True, cells=CELLS), [(len(CELLS) + 1, 6)]),
        (YoloLayout(SIZE, False), [(9, 6), (8, 6)]),
    ],
)
def test_outputs_that_do_not_fit_are_refused(layout: YoloLayout, shapes: list[Any]) -> None:
    outputs = [np.ones(shape, np.float32) for shape in shapes]
    with pytest.raises(ValueError, match="shape"):
        BoxSelector(9).decode_yolo(layout, outputs, [WHOLE.mapping] * len(shapes), 0.5, 0.5)


def test_candidates_of_unequal_lengths_are_refused() -> None:
    found = ScoredBoxes(np.ones((2, 4), np.float32), np.ones(3, np.float32), np.ones(3, np.int32))
    with pytest.raises(ValueError, match="differ"):
        BoxSelector(9).select(found, WHOLE.mapping, 0.5)
