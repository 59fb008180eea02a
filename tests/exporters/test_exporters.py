"""The card drafted for a real export finds what the exporter's own code finds.

EDGESDK_TEST_EXPORTS names the folder that export.py has filled.
"""

import json
import os
from pathlib import Path

import cv2
import numpy as np
import pytest

from edgesdk.inference import LoadOptions, get_backend, open_session
from edgesdk.models import Codec, load_card
from edgesdk.models.drafting.card_draft import draft_card

EXPORTS = sorted(Path(os.environ["EDGESDK_TEST_EXPORTS"]).iterdir())


def decode(card, frame, **thresholds):
    variant = card.variants[0]
    backend = get_backend("openvino" if variant.file.endswith(".xml") else own_runtime(variant))
    session = open_session(backend, card.model_file(variant), "CPU", LoadOptions(1))
    try:
        codec = Codec(card, variant, session.describe())
        feeds, geometries = codec.encode([(frame, "BGR", None)])
        return codec.decode(session.infer(feeds), geometries, **thresholds)[0]
    finally:
        session.unload()


def own_runtime(variant):
    return "litert" if variant.file.endswith(".tflite") else "onnxruntime"


@pytest.mark.parametrize("folder", EXPORTS, ids=lambda folder: folder.name)
def test_a_drafted_card_decodes_as_the_exporter(folder):
    expected = json.loads((folder / "expected.json").read_text())
    frame = cv2.imread(str(folder / "frame.png"))
    model = folder / expected["file"]

    draft = draft_card(model)
    assert not draft.missing_keys
    assert [note for note in draft.doubtful if "discarded" not in note] == []
    card_path = model.with_name("drafted.card.toml")
    card_path.write_text(draft.text)
    card = load_card(card_path)

    if "class_scores" in expected:
        classification = decode(card, frame)
        scores = dict(zip(classification.labels, classification.scores, strict=True))
        assert scores == pytest.approx(expected["class_scores"], abs=0.002)
        return

    detections = decode(card, frame, score=expected["score"])
    height, width = frame.shape[:2]
    boxes = np.clip(expected["boxes"], 0, [width, height, width, height])
    is_visible = (boxes[:, 2:] > boxes[:, :2]).all(
        axis=1
    )  # the exporters keep those in the padding
    assert len(detections) == is_visible.sum() > 2

    for row in np.flatnonzero(is_visible):
        is_match = np.array(detections.labels) == expected["labels"][row]
        is_match &= np.abs(detections.scores - expected["scores"][row]) < 0.002
        is_match &= np.abs(detections.boxes - boxes[row]).max(axis=1) < 0.5
        assert is_match.any(), (row, detections)
        if "keypoints" in expected:
            points = detections.keypoints[is_match.argmax(), :, :2]
            np.testing.assert_allclose(points, expected["keypoints"][row], atol=0.5)
