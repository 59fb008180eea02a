"""Mocks of DeepStream-Yolo's exports get NMS and labels, and models of the same shape do not."""

import msgspec
import numpy as np
import pytest

from edgesdk.models.card_schema import SsdNms, YoloNmsFree
from edgesdk.models.drafting.card_draft import draft_card
from edgesdk.models.drafting.deepstream import revise_format
from edgesdk.models.drafting.output_format import CENTRE_COLUMNS, CORNER_COLUMNS, OutputFormat
from tests.models.conftest import build_onnx
from tests.models.drafting.test_exports import CELLS, CENTRE, CORNERS, LETTERBOXED, STRETCHED, run

GUESS = OutputFormat("detect", "yolox")


def idle_rows(count, classes, *, corners, side=640):
    rng = np.random.default_rng(0)
    centres = rng.uniform(0, side, (count, 2))
    sizes = rng.uniform(2, side / 4, (count, 2))
    boxes = np.c_[centres - sizes / 2, centres + sizes / 2] if corners else np.c_[centres, sizes]
    return np.c_[boxes, rng.uniform(0, 0.01, count), rng.integers(0, classes, count)][None]


def revised(rows, input_name="input", file_name="best.onnx"):
    return revise_format(GUESS, {"output": rows}, (640, 640), input_name, file_name)


@pytest.mark.parametrize("count", [8400, 25200, 8500, 34000])
@pytest.mark.parametrize("classes", [1, 2, 80])
def test_any_class_count_and_strides_are_recognised(count, classes):
    for corners, columns in ((True, CORNER_COLUMNS), (False, CENTRE_COLUMNS)):
        options = revised(idle_rows(count, classes, corners=corners)).options
        assert options == {"columns": columns, "iou": 0.45}


def test_other_models_of_that_shape_keep_their_format():
    rows = idle_rows(8400, 1, corners=False)
    assert revised(rows, "images").kind == "yolox"  # its scores are rounded to zero

    rows[..., 5] = 0.7
    assert revised(rows) is GUESS

    rows[..., 5] = 1  # the score of an only class saturates
    assert revised(rows).kind == "yolox"
    assert "decode.kind" in revised(rows).assumption


def test_other_models_with_few_rows_keep_their_format():
    queries = idle_rows(300, 80, corners=True)
    assert revised(queries, "images") is GUESS

    best_first = queries[:, np.argsort(-queries[0, :, 4])]
    assert revised(best_first) is GUESS
    assert revised(best_first, file_name="dfine_s_coco.pth.onnx") is not GUESS
    assert revised(best_first, file_name="hard_finetuned.onnx") is GUESS
    assert revised(queries, file_name="yolov8n_nms.onnx") is GUESS
    assert revised(idle_rows(735, 80, corners=True)) is GUESS  # two heads at a small input

    by_class = best_first[:, np.argsort(best_first[0, :, 5], kind="stable")]
    assert revised(by_class) is GUESS
    assert revised(best_first, file_name="helmet_3d_finetuned.onnx") is GUESS
    assert revised(best_first, file_name="dfine_tuned.onnx") is not GUESS
    assert revise_format(GUESS, {"dets": queries}, (640, 640), "input", "best.onnx") is GUESS
    assert revise_format(GUESS, {"tmp_0": queries}, (640, 640), "image", "best.onnx") is not GUESS

    normalised = queries / [640, 640, 640, 640, 1, 1]
    assert revised(normalised, file_name="rtdetr-l.onnx") is GUESS

    queries[:, 20:] = 0
    assert revised(queries) is GUESS


def test_a_yolox_gets_unscaled_pixels():
    pixels = revised(idle_rows(8400, 2, corners=True), file_name="yolox_s.pth.onnx").pixels
    assert (pixels["colour"], pixels.get("scale")) == ("BGR", None)


def test_cards_without_iou_keep_their_digests():
    assert b"iou" not in msgspec.json.encode([SsdNms(), YoloNmsFree()])


@pytest.mark.parametrize("is_separate", [False, True])
def test_an_object_gets_one_box_and_its_name(tmp_path, is_separate):
    rows = idle_rows(CELLS, 2, corners=not is_separate, side=64)
    rows[0, 30:35] = [*(CENTRE if is_separate else CORNERS), 0.9, 1]
    separate = {"boxes": rows[..., :4], "scores": rows[..., 4:5], "classes": rows[..., 5:]}
    model = build_onnx(tmp_path / "m.onnx", separate if is_separate else {"output": rows})

    (tmp_path / "labels.txt").write_text("person\n")
    assert "labels.txt is not used" in str(draft_card(model).doubtful)

    (tmp_path / "labels.txt").write_text("30 kmh\n50 kmh\n")
    assert '"50 kmh"' in draft_card(model).text

    (tmp_path / "labels.txt").write_text("person\nhard hat\n")
    detections, _ = run(model, "onnxruntime")
    assert detections.labels == ("hard hat",)
    np.testing.assert_allclose(detections.boxes, [LETTERBOXED], atol=0.2)


@pytest.mark.parametrize("is_separate", [False, True])
def test_a_detr_is_stretched_and_gets_its_names_without_nms(tmp_path, is_separate):
    rows = idle_rows(300, 2, corners=not is_separate, side=64)
    rows[0, 30:32] = [*(CENTRE if is_separate else CORNERS), 0.9, 1]
    separate = {"boxes": rows[..., :4], "scores": rows[..., 4:5], "classes": rows[..., 5:]}
    model = build_onnx(tmp_path / "best.onnx", separate if is_separate else {"output": rows})
    (tmp_path / "labels.txt").write_text("person\nhard hat\nforklift\n")

    detections, _ = run(model, "onnxruntime")
    assert detections.labels == ("hard hat", "hard hat")
    np.testing.assert_allclose(detections.boxes, [STRETCHED] * 2, atol=0.2)
