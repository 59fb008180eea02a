"""A pose export becomes a card that reports its key points, and a draft lists what it discards.

The models see one object in a 64 x 64 input, as in test_exports.py.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from edgesdk.errors import CardError, ModelInvalid
from edgesdk.models import Codec, load_card
from edgesdk.models.drafting.card_draft import draft_card, write_draft
from edgesdk.models.metadata import facts_of, ultralytics_sidecar
from edgesdk.models.preprocess import Geometry
from tests.models.conftest import build_onnx
from tests.models.drafting.test_exports import (
    CELLS,
    CENTRE,
    CORNERS,
    DETECTORS,
    YOLO,
    column,
    rows,
    run,
)

POINTS = np.array([[32, 24, 0.8], [28, 40, 0.3], [36, 60, 0.6]])
# Letterboxed into 200 x 100 pixels. The last point lies in the padding, and is clipped.
IN_FRAME = np.array([[100, 25, 0.8], [87.5, 75, 0.3], [112.5, 100, 0.6]])
UNIT_POINTS = POINTS / [64, 64, 1]
WHOLE_BODY = np.resize(POINTS, (133, 3))
LAYOUTS = {
    "raw head": (column(*CENTRE, 0, 0.9, *POINTS.flat), (3, 3)),
    "transposed": (rows(*CENTRE, 0, 0.9, *POINTS.flat, boxes=CELLS), (3, 3)),
    "no confidences": (column(*CENTRE, 0, 0.9, *POINTS[:, :2].flat), (3, 2)),
    "normalised": (column(*np.divide(CENTRE, 64), 0, 0.9, *UNIT_POINTS.flat), (3, 3)),
    "only boxes normalised": (column(*np.divide(CENTRE, 64), 0, 0.9, *POINTS.flat), (3, 3)),
    "objectness": (rows(*CENTRE, 1, 0, 0.9, *POINTS.flat, boxes=3 * CELLS), (3, 3)),
    "nms": (rows(*CORNERS, 0.9, 1, *POINTS.flat, boxes=300), (3, 3)),
    "nms, no confidences": (rows(*CORNERS, 0.9, 1, *POINTS[:, :2].flat, boxes=300), (3, 2)),
    "nms, normalised": (
        rows(*np.divide(CORNERS, 64), 0.9, 1, *UNIT_POINTS.flat, boxes=300),
        (3, 3),
    ),
    "nms, 133 points": (rows(*CORNERS, 0.9, 1, *WHOLE_BODY.flat, boxes=300), (133, 3)),
}
CARD = """
schema = 1
name = "pose"
task = "detect"
labels = ["person", "dog"]
[[variants]]
file = "pose.onnx"
backend = "onnxruntime"
sha256 = "0000000000000000000000000000000000000000000000000000000000000000"
[[inputs]]
shape = [1, 3, 64, 64]
[decode]
"""
SAME_PIXELS = Geometry(64, 64, 0, 0, 1, 1)


def pose_model(folder: Path, layout: str = "raw head") -> Path:
    output, shape = LAYOUTS[layout]
    metadata = YOLO | {"task": "pose", "kpt_shape": str(list(shape))}
    return build_onnx(folder / "pose.onnx", {"output0": output}, metadata=metadata)


def codec_of(folder: Path, decode: str) -> Codec:
    (folder / "pose.toml").write_text(CARD + decode)
    card = load_card(folder / "pose.toml")
    return Codec(card, card.variants[0])


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_key_points_arrive_in_pixels_of_the_frame(tmp_path: Path, layout: str) -> None:
    model, (count, numbers) = pose_model(tmp_path, layout), LAYOUTS[layout][1]
    assert not write_draft(model)[1].doubtful
    detections, card = run(model, "onnxruntime")
    expected = np.resize(IN_FRAME, (1, count, 3))
    expected[..., numbers:] = 1
    assert detections.label_ids.tolist() == [1], card
    np.testing.assert_allclose(detections.keypoints, expected, atol=1e-3, err_msg=card)


@pytest.mark.parametrize("kind", ["yolo-v8", "yolo-nmsfree"])
def test_key_points_stay_with_their_box(tmp_path: Path, kind: str) -> None:
    """Rows are dropped by score, by NMS, as not finite, as ignored and as empty, and sorted."""
    rng = np.random.default_rng(1)
    centres = rng.uniform(8, 56, (2, CELLS, 2)).astype(np.float32)
    scores, sides = rng.random((2, CELLS, 2)), np.full((2, CELLS, 2), 12.0)
    sides[:, ::7], sides[:, 1::9] = np.nan, 0
    if kind == "yolo-v8":
        columns = [centres, sides, scores]
    else:
        columns = [centres - sides / 2, centres + sides / 2, scores[..., :1], scores[..., 1:] > 0.5]
    output = np.concatenate([*columns, centres], 2, dtype=np.float32)
    codec = codec_of(tmp_path, f'kind = "{kind}"\nkeypoints = [1, 2]\nignore = [0]')
    crop = Geometry(1000, 800, 300, 200, 2, 3)
    for detections in codec.decode({"output0": output}, [SAME_PIXELS, crop]):
        assert 5 < len(detections) < CELLS / 2
        middles = (detections.boxes[:, :2] + detections.boxes[:, 2:]) / 2
        np.testing.assert_allclose(detections.keypoints[:, 0, :2], middles, atol=1e-3)


@pytest.mark.parametrize(("kind", "layout"), [("yolo-v8", "raw head"), ("yolo-nmsfree", "nms")])
def test_an_empty_frame_has_an_empty_array(tmp_path: Path, kind: str, layout: str) -> None:
    codec = codec_of(tmp_path, f'kind = "{kind}"\nkeypoints = [3, 3]')
    (detections,) = codec.decode({"output0": LAYOUTS[layout][0] * 0}, [SAME_PIXELS])
    assert detections.keypoints.shape == (0, 3, 3)


def test_a_point_that_is_not_finite_is_missing(tmp_path: Path) -> None:
    codec = codec_of(tmp_path, 'kind = "yolo-v8"\nkeypoints = [3, 3]')
    output = column(*CENTRE, 0, 0.9, np.nan, 5, 1, 6, 7, np.inf, 8, 9, 4)
    (detections,) = codec.decode({"output0": output}, [SAME_PIXELS])
    assert detections.keypoints.tolist() == [[[0, 0, 0], [0, 0, 0], [8, 9, 1]]]


@pytest.mark.parametrize(
    ("decode", "error", "message"),
    [
        ('kind = "yolo-v8"\nkeypoints = [3, 4]', CardError, "2 for x and y, 3 with a confidence"),
        ('kind = "yolo-v8"\nkeypoints = [0, 3]', CardError, "keypoints"),
        ('kind = "yolo-v8"\nkeypoints = [3, 3]\nextra = 32', CardError, "9 numbers.*remove extra"),
        ('kind = "yolo-v8"\nkeypoints = [2, 3]', CardError, "labels"),
        ('kind = "yolo-nmsfree"\nkeypoints = [3, 3]', ModelInvalid, r"keypoints = \[3, 3\]"),
    ],
)
def test_a_card_that_does_not_fit_is_refused(
    tmp_path: Path, decode: str, error: Any, message: str
) -> None:
    with pytest.raises(error, match=message):
        codec_of(tmp_path, decode).decode({"output0": LAYOUTS["raw head"][0]}, [SAME_PIXELS])


@pytest.mark.parametrize(
    ("decode", "digest"),
    [  # as release 7956fbe8 computes them
        ('kind = "yolo-v8"\nextra = 51', "7a18f13cc6754676"),
        ('kind = "yolo-v5"', "0767dbe778661c22"),
        ('kind = "yolo-nmsfree"', "fba3fe9580aa9a0b"),
    ],
)
def test_only_cards_with_key_points_have_a_new_digest(
    tmp_path: Path, decode: str, digest: str
) -> None:
    assert codec_of(tmp_path, decode).card.digest.startswith(digest)
    assert not codec_of(tmp_path, f"{decode}\nkeypoints = [17, 3]").card.digest.startswith(digest)


@pytest.mark.slow
def test_an_earlier_card_loads_and_names_the_line_to_add(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    model = pose_model(tmp_path)
    card, draft = write_draft(model)
    earlier = draft.text.replace("keypoints = [3, 3]", "extra = 9")
    card.write_text(earlier)
    with caplog.at_level(logging.WARNING):
        assert run(model, "onnxruntime")[0].keypoints is None
    assert "add keypoints = [3, 3] under [decode]" in caplog.text
    card.write_text(f"{earlier}keypoints = [3, 3]\n")
    np.testing.assert_allclose(run(model, "onnxruntime")[0].keypoints, [IN_FRAME], atol=1e-3)


@pytest.mark.parametrize(
    ("text", "keypoints"),
    [
        ("task: pose\nkpt_shape:\n- 12\n- 2\nnames:\n  0: cow\n", (12, 2)),
        ("task: pose\nkpt_shape: [99999999999, 3]", (17, 3)),
        ("task: detect", None),
        ("task: [pose", None),
        ("- pose", None),
    ],
)
def test_an_openvino_folder_has_the_shape_beside_the_model(
    tmp_path: Path, text: str, keypoints: tuple[int, int] | None
) -> None:
    (tmp_path / "metadata.yaml").write_text(text)
    assert facts_of(ultralytics_sidecar(tmp_path / "m.xml")).keypoints == keypoints
    assert not ultralytics_sidecar(tmp_path / "other.onnx")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "warning"), [(17, "usually COCO's key points"), (5, "15 numbers of each box are")]
)
def test_rows_without_metadata_lose_nothing_silently(
    tmp_path: Path, count: int, warning: str
) -> None:
    output = rows(*CORNERS, 0.9, 1, *WHOLE_BODY[:count].flat, boxes=300)
    draft = draft_card(build_onnx(tmp_path / "m.onnx", {"output0": output}))
    assert warning in " ".join(draft.doubtful)
    assert ("keypoints = [17, 3]" in draft.text) == (count == 17)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "warning"),
    [
        ("yolo v8 that segments", "masks are discarded"),
        ("yolo v5 that segments, as its own repository exports it", "masks are discarded"),
        ("torchvision with masks", "masks are discarded"),
        ("Mask R-CNN whose outputs have numbers for names", "discarded: '6887'"),
        ("YuNet", "key points are discarded"),
        ("yolo v8, turned by 90 degrees", "angles are discarded"),
        ("yolo v8 with nms, turned by 90 degrees", "angles are discarded"),
        ("yolo v8 for poses without metadata", ""),
        ("PaddleDetection", ""),
        ("yolo v8, v9, 11, 12", ""),
    ],
)
def test_a_draft_names_what_it_discards(tmp_path: Path, name: str, warning: str) -> None:
    outputs, metadata, _ = DETECTORS[name]
    draft = draft_card(build_onnx(tmp_path / "m.onnx", outputs, metadata=metadata))
    warnings = [text for text in draft.doubtful if "discarded" in text]
    assert [warning in text for text in warnings] == [True] * bool(warning)
    assert ("keypoints = [17, 3]" in draft.text) == ("poses" in name)
