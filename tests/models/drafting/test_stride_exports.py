"""Exports that leave decoding to others: maps of each stride, and encodings against anchors.

As in ``test_exports``, each sees one thing of class 1 in the middle of its 64 x 64 input, 16 wide
and 32 high: of stride 16 that is the corner of the cell in row 2 and column 2.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from edgesdk.values import Detections, RawOutputs
from tests.models.conftest import build_onnx
from tests.models.drafting.test_exports import CORNERS, LETTERBOXED, STRETCHED, classes, column, run

pytestmark = pytest.mark.slow

Arrays = dict[str, np.ndarray]


def logit(p: np.ndarray) -> np.ndarray:
    p = np.clip(p, 1e-4, 1 - 1e-4)
    return np.log(p / (1 - p))


def maps(*codes: float, boxes: int = 1, rest: float = 0.001) -> list[np.ndarray]:
    """``[1, boxes * codes, rows, columns]`` of strides 8, 16 and 32, with *codes* in the middle."""
    found = [np.full((1, boxes * len(codes), side, side), rest) for side in (8, 4, 2)]
    found[1][0, : len(codes), 2, 2] = codes
    return found


def named(arrays: list[np.ndarray]) -> Arrays:
    return {str(300 + i): array for i, array in enumerate(arrays)}


def anchored(width: float, height: float) -> list[float]:
    """What YOLOv5 and v7 encode against an anchor of that size, as two classes have it."""
    return [0.25, 0.25, np.sqrt(16 / width) / 2, np.sqrt(32 / height) / 2, 0.95, 0, 0.95]


def binned(*distances: float, bins: int) -> list[float]:
    """Halves and wholes as the mean of the bins that they lie between."""
    return [9.0 if abs(n - d) < 1 else -9.0 for d in distances for n in range(bins)]


FROM_MIDDLE = (1, 1.5, 0, 0.5)  # of the cell, to the four sides
V5, V7 = (maps(*anchored(*size), boxes=3) for size in ((30, 61), (36, 75)))
V8 = maps(*binned(*FROM_MIDDLE, bins=16), rest=0), maps(*classes(3))
FACE = np.array([-1.25, -1.25, np.log(16 / 64) / 0.2, np.log(32 / 64) / 0.2])  # of 64 pixels
PRIOR = 2 * 64 + 2 * 10  # behind those of stride 8

EXPORTS: dict[str, tuple[Arrays, list[int]]] = {
    "yolov5 --train": (
        named([logit(a.reshape(1, 3, 7, *a.shape[2:])).transpose(0, 1, 3, 4, 2) for a in V5]),
        LETTERBOXED,
    ),
    "yolov7 for Rockchip": (named(V7), LETTERBOXED),
    "yolov7, channels last": (named([a.transpose(0, 2, 3, 1) for a in V7]), LETTERBOXED),
    "yolo-v3 of OpenVINO's zoo": (
        named(maps(0, 0, np.log(16 / 30), np.log(32 / 61), 0.95, 0, 0.95, boxes=3)),
        LETTERBOXED,
    ),
    "yolox for Rockchip": (
        named(maps(0, 0, 0, np.log(2), 1, *classes(80))),
        [75, 50, 125, 100],  # letterboxed from the top left
    ),
    "yolov8 for Rockchip": (
        named([a for layer in zip(*V8, maps(0.9), strict=True) for a in layer]),
        LETTERBOXED,
    ),
    "yolov8, scores not activated": (
        named([a for box, scores in zip(*V8, strict=True) for a in (box, logit(scores))]),
        LETTERBOXED,
    ),
    "NanoDet": (
        {"output": np.concatenate([
            a.reshape(1, -1, a.shape[2] ** 2).swapaxes(1, 2)
            for a in maps(*classes(5), *binned(*FROM_MIDDLE, bins=8))
        ], axis=1)},
        STRETCHED,
    ),
    "RetinaFace": (
        {
            "loc": np.where(np.arange(168)[:, None] == PRIOR, FACE, 0.5)[None],
            "landmarks": np.ones((1, 168, 10)),
            "conf": np.where(np.arange(168)[:, None] == PRIOR, [0.1, 0.9], [1, 0])[None],
        },
        STRETCHED,
    ),
    "yolo26 for Rockchip": (
        {"boxes": np.tile(np.array(CORNERS)[:, None], 84)[None], "s": column(*classes(5))},
        STRETCHED,
    ),
}  # fmt: skip


@pytest.mark.parametrize("name", EXPORTS)
def test_decoding_that_an_export_omits_is_done_here(tmp_path: Path, name: str) -> None:
    outputs, box = EXPORTS[name]
    model = build_onnx(tmp_path / f"{name.partition(' ')[0]}.onnx", outputs)
    found, card = run(model, "onnxruntime")
    assert isinstance(found, Detections), card
    assert found.label_ids.tolist() == [1], card
    np.testing.assert_allclose(found.boxes, [box], atol=0.2, err_msg=card)
    np.testing.assert_allclose(found.scores, [0.9], atol=0.01, err_msg=card)


def test_features_of_each_stride_are_no_boxes(tmp_path: Path) -> None:
    features = named(maps(*[1.0] * 96, rest=0.5))
    found, card = run(build_onnx(tmp_path / "m.onnx", features), "onnxruntime")
    assert isinstance(found, RawOutputs), card
