"""What an exporter states decides the card, and a guess that remains is reported with its key.

The models are stand-ins with the exporters' layouts. tests/exporters has the real ones.
"""

import json
import logging

import numpy as np
import pytest
import yaml

from edgesdk.inference import ModelFile
from edgesdk.models.drafting import direct
from edgesdk.models.drafting.card_draft import draft_card, write_draft
from edgesdk.models.metadata import ultralytics_sidecar
from tests.models.conftest import build_onnx
from tests.models.drafting.test_exports import CELLS, CENTRE, STRETCHED, YOLO, run

QUERIES = 30
BOX = [side / 64 for side in CENTRE]
RT_DETR = YOLO | {"head": "RTDETRDecoder"}
OLDER_RT_DETR = YOLO | {"description": "Ultralytics rtdetr-l model trained on data.yaml"}


def queries(idle, *objects):
    """Returns ``[1, QUERIES, columns]``: boxes with the *idle* numbers, and *objects* first."""
    boxes = np.random.default_rng(0).uniform(
        [0.1, 0.1, 0.02, 0.02], [0.9, 0.9, 0.2, 0.2], (QUERIES, 4)
    )
    table = np.hstack([boxes, np.tile(idle, (QUERIES, 1))])
    table[: len(objects)] = objects
    return table[None]


def as_ir(onnx, *, dynamic=False, **model_info):
    import openvino

    model = openvino.Core().read_model(onnx)
    if dynamic:
        model.reshape([-1, 3, -1, -1])
    for key, value in model_info.items():
        model.set_rt_info(value, ["model_info", key])
    openvino.save_model(model, onnx.with_suffix(".xml"), compress_to_fp16=False)
    return onnx.with_suffix(".xml")


def doubtful_keys(model):
    return [note.split()[0] for note in draft_card(model).doubtful]


WITH_CLASS = queries([0.01, 0], [*BOX, 0.9, 1])
WITH_SCORES = queries([0.01, 0.02], [*BOX, 0.01, 0.9])


@pytest.mark.parametrize(
    ("table", "metadata", "guessed"),
    [
        (WITH_CLASS, RT_DETR, []),
        (WITH_CLASS, OLDER_RT_DETR, []),
        (WITH_SCORES, OLDER_RT_DETR, []),
        (WITH_CLASS, YOLO, ["decode.columns"]),
        (WITH_CLASS, {}, ["decode.columns", "labels", "inputs.mean"]),
        (WITH_SCORES, YOLO, ["inputs.resize"]),
    ],
)
def test_rt_detr_has_centres_and_is_stretched(tmp_path, table, metadata, guessed):
    model = build_onnx(tmp_path / "m.onnx", {"output0": table}, metadata=metadata)
    detections, card = run(model, "onnxruntime")
    assert detections.label_ids.tolist() == [1], card
    np.testing.assert_allclose(detections.boxes, [STRETCHED], atol=0.1)
    assert doubtful_keys(model) == guessed


def test_an_earlier_card_of_an_rt_detr_is_reported(tmp_path, caplog):
    model = build_onnx(tmp_path / "m.onnx", {"output0": WITH_CLASS}, metadata=RT_DETR)
    card, draft = write_draft(model)
    card.write_text(draft.text.replace('columns = "cx cy w h score class"', ""))
    with caplog.at_level(logging.WARNING):
        run(model, "onnxruntime")
    assert "run edgesdk models add again" in caplog.text


@pytest.mark.parametrize(
    ("metadata", "guessed"),
    [
        (YOLO, ["decode.columns"]),
        (YOLO | {"args": "{'nms': True}"}, []),
        (YOLO | {"end2end": "True"}, []),
    ],
)
def test_rows_that_are_empty_for_noise_are_a_guess_unless_stated(tmp_path, metadata, guessed):
    model = build_onnx(tmp_path / "m.onnx", {"o": np.zeros((1, 300, 6))}, metadata=metadata)
    assert doubtful_keys(model) == guessed


def test_a_task_without_a_decoder_is_not_taken_for_boxes(tmp_path):
    metadata = YOLO | {"task": "semantic"}
    model = build_onnx(tmp_path / "m.onnx", {"o": np.zeros((1, 64, 6))}, metadata=metadata)
    assert 'task = "raw"' in draft_card(model).text


IR_FACTS = {"model_type": "YOLO", "resize_type": "fit_to_window_letterbox", "iou_threshold": 0.7}
SIDECAR = {"author": "Ultralytics", "task": "detect", "stride": 32, "imgsz": [64, 64]}


@pytest.mark.slow
@pytest.mark.parametrize("table", [WITH_CLASS, WITH_SCORES])
def test_an_ir_has_its_names_size_and_head_beside_it(tmp_path, table):
    onnx = build_onnx(tmp_path / "m.onnx", {"output0": table})
    model = as_ir(onnx, dynamic=True, labels=["no_helmet", "safety_vest"], **IR_FACTS)
    assert {"labels", "inputs.shape"} <= set(doubtful_keys(model))
    without_sidecar = direct.card_of_file(model, tmp_path / "cache")

    names = {0: "no_helmet", 1: "safety vest"}
    sidecar = SIDECAR | {"head": "RTDETRDecoder", "names": names}
    (tmp_path / "metadata.yaml").write_text(yaml.safe_dump(sidecar))
    card = direct.card_of_file(model, tmp_path / "cache")
    assert card.labels == names != without_sidecar.labels
    assert (card.document.inputs[0].shape, card.document.inputs[0].resize) == (
        (1, 3, 64, 64),
        "stretch",
    )
    assert doubtful_keys(model) == []


def test_the_sidecar_of_another_model_is_ignored(tmp_path):
    onnx = build_onnx(tmp_path / "m.onnx", {"output0": np.zeros((1, 6, CELLS))})
    model = as_ir(onnx, labels=["cat", "dog"], **IR_FACTS)
    (tmp_path / "metadata.yaml").write_text(yaml.safe_dump(SIDECAR | {"names": ["cow"]}))
    assert 'labels = ["cat", "dog"]' in draft_card(model).text


def test_a_damaged_sidecar_is_reported(tmp_path, caplog):
    (tmp_path / "metadata.yaml").write_text("names:\n\t0: cow")
    assert ultralytics_sidecar(tmp_path / "m.xml") == {}
    assert "metadata.yaml is not used, because it is damaged" in caplog.text


def test_aliases_in_a_sidecar_are_not_expanded(tmp_path):
    levels = [f"l{n}: &l{n} [{', '.join([f'*l{n - 1}'] * 10)}]" for n in range(1, 12)]
    text = "\n".join(["l0: &l0 x", *levels, "names: *l11", "task: detect"])
    (tmp_path / "metadata.yaml").write_text(text)
    assert ultralytics_sidecar(tmp_path / "m.xml") == {"task": "detect"}


def rfdetr_outputs(columns):
    """One box scores on the classes 1 and 2, and another on the spare column."""
    logits = np.full((1, QUERIES, columns), -6.0)
    logits[0, 0, 1:3] = 2.0, 1.0
    logits[0, 1, -1] = 3.0
    return {"dets": queries(np.zeros(0), BOX), "labels": logits}


def rfdetr_statement(labels, outputs=("dets", "labels")):
    return {
        "input_shape": [1, 3, 64, 64],
        "outputs": dict(zip(("pred_boxes", "pred_logits"), outputs, strict=True)),
        "means": [0.5, 0.25, 0.0],
        "stds": [0.2, 0.2, 0.4],
        "class_id_to_name": labels,
    }


@pytest.mark.parametrize(
    ("columns", "labels"),
    [(4, {0: "a", 1: "b", 2: "c"}), (9, {0: "a", 1: "b", 2: "c"}), (9, {1: "b", 2: "c", 7: "h"})],
)
def test_rf_detr_is_decoded_as_it_states(tmp_path, columns, labels):
    metadata = {"rfdetr_inference": json.dumps(rfdetr_statement(labels))}
    model = build_onnx(tmp_path / "m.onnx", rfdetr_outputs(columns), metadata=metadata)
    detections, card = run(model, "onnxruntime")
    assert detections.labels == ("b", "c")
    np.testing.assert_allclose(detections.boxes, [STRETCHED] * 2, atol=0.1)
    assert "mean = [127.5, 63.75, 0.0]\nscale = [51.0, 51.0, 102.0]" in card
    assert doubtful_keys(model) == []


def test_rf_detr_has_its_statement_beside_an_ir_unless_that_is_stale(tmp_path):
    model = as_ir(build_onnx(tmp_path / "m.onnx", rfdetr_outputs(4)), dynamic=True)
    statement = rfdetr_statement({0: "a", 1: "b", 2: "c"}, outputs=(0, 1))
    for digest, is_read in (ModelFile.of(model).sha256, True), ("0" * 64, False):
        sidecar = {"artifact_sha256": digest, "metadata": statement}
        (tmp_path / "m.xml.rfdetr.json").write_text(json.dumps(sidecar))
        card = draft_card(model).text
        assert 'boxes = "dets"\nscores = "labels"' in card
        assert ('labels = ["a", "b", "c"]' in card and "[1, 3, 64, 64]" in card) is is_read


@pytest.mark.parametrize("columns", [4, 5, 16])
@pytest.mark.parametrize("statement", ["", "{", '{"outputs": 3}'])
def test_rf_detr_without_a_statement_is_recognised_by_its_names(tmp_path, columns, statement):
    metadata = {"rfdetr_inference": statement}
    model = build_onnx(tmp_path / "m.onnx", rfdetr_outputs(columns), metadata=metadata)
    detections, _ = run(model, "onnxruntime")
    np.testing.assert_allclose(detections.boxes[detections.label_ids == 1], [STRETCHED], atol=0.1)


@pytest.mark.parametrize("unit", [1, 64], ids=["pixels", "normalised"])
@pytest.mark.parametrize("lorries", [6, 400], ids=["few", "more than the limit"])
def test_oriented_boxes_are_suppressed_by_their_own_overlap(tmp_path, unit, lorries):
    """Lorries at 45 degrees, each proposed twice, and the first also as another class."""
    pitch = 30 / lorries
    rows = [[17, 47, 20, pitch, 0.6, 0, np.pi / 4]]
    for number in range(lorries):
        centre = [17 + number * pitch, 47 - number * pitch]
        rows.append([*centre, 20, pitch, 0, 0.9 - number / 10_000, np.pi / 4])
        rows.append([*centre, 19, pitch, 0, 0.7, np.pi / 4])
    table = np.array(rows) / [unit, unit, unit, unit, 1, 1, 1]

    metadata = YOLO | {"task": "obb"}
    model = build_onnx(tmp_path / "m.onnx", {"o": table.T[None]}, metadata=metadata)
    detections, _ = run(model, "onnxruntime", np.zeros((64, 64, 3), np.uint8))
    assert detections.label_ids.tolist() == ([1] * lorries + [0])[:300]
    assert detections.scores[detections.label_ids == 1].min() > 0.8


@pytest.mark.parametrize(("last_logit", "has_thresholds"), [(5.0, True), (-6.0, False)])
def test_only_a_detr_with_a_softmax_gets_high_thresholds(tmp_path, last_logit, has_thresholds):
    outputs = rfdetr_outputs(9)
    outputs["labels"][..., -1] = last_logit
    renamed = {"pred_boxes": outputs["dets"], "logits": outputs["labels"]}
    _, card = run(build_onnx(tmp_path / "m.onnx", renamed), "onnxruntime")
    assert ("thresholds = { high = 0.9, start = 0.95 }" in card) is has_thresholds
