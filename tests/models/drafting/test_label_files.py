"""A draft takes the label file beside its model if the number of classes matches."""

import numpy as np
import pytest

from edgesdk.models.card import load_card
from edgesdk.models.drafting import direct
from edgesdk.models.drafting.card_draft import write_draft
from edgesdk.models.drafting.label_files import labels_beside
from edgesdk.models.drafting.output_format import OutputFormat
from edgesdk.models.labels import LABEL_FILE
from tests.models import blobs
from tests.models.conftest import build_onnx

YOLO = (OutputFormat("detect", "yolo-v8", classes=2), 0)
SSD = (OutputFormat("detect", "ssd-anchors", options={"background": 0}, classes=3), 0)
OPERATOR = (OutputFormat("detect", "tflite-postprocess"), 3)
LAYER = (OutputFormat("detect", "openvino-detection-output"), 3)
CLASSIFIER = (OutputFormat("classify", "classify", classes=3), 0)
UNCOUNTED = (OutputFormat("detect", "yolo-nmsfree"), 0)
FROM_0 = {0: "cat", 1: "dog"}
FROM_1 = {1: "cat", 2: "dog"}


@pytest.mark.parametrize(
    ("model", "text", "labels"),
    [
        (YOLO, "\ufeffcat\r\ndog\r\n\r\n", FROM_0),
        (YOLO, "1 dog\n0 cat", FROM_0),
        (YOLO, "1 cat\n2 dog", FROM_0),
        (YOLO, "__background__\ncat\ndog", FROM_0),
        (YOLO, "30 kmh\n50 kmh", {0: "30 kmh", 1: "50 kmh"}),
        (YOLO, "1 euro\n2 euro", {0: "1 euro", 1: "2 euro"}),
        (YOLO, "cat\ndog\nfox", {}),
        (YOLO, "background\ncat", {0: "background", 1: "cat"}),
        (YOLO, "cat\nd\0g", {}),
        (YOLO, "", {}),
        (SSD, "cat\ndog", FROM_1),
        (SSD, "???\ncat\ndog", FROM_1),
        (SSD, "none\ncat\ndog", FROM_1),
        (SSD, "item { id: 1 name: 'cat' }\nitem { id: 2 name: 'dog' }", FROM_1),
        (SSD, "background\ncat", {}),
        (OPERATOR, "cat\ndog", FROM_0),
        (OPERATOR, "???\ncat\ndog", FROM_0),
        (OPERATOR, "0 cat\n2 dog", {0: "cat", 2: "dog"}),
        (OPERATOR, "cat", {}),
        (LAYER, "background\ncat\ndog", {0: "background", **FROM_1}),
        (LAYER, "cat\ndog", {}),  # its background may be the first class or the last
        (CLASSIFIER, "background\ncat\ndog", {0: "background", **FROM_1}),
        (CLASSIFIER, "1 cat\n2 dog", {}),
        (UNCOUNTED, "cat\ndog", {}),
    ],
)
def test_a_file_is_used_if_it_fits(tmp_path, model, text, labels):
    (tmp_path / "labelmap.txt").write_bytes(text.encode())
    found, (note,) = labels_beside(tmp_path / "m.onnx", *model)
    assert found == labels
    assert ("read from labelmap.txt" if labels else "labelmap.txt is not used") in note


def test_each_model_in_a_folder_gets_the_file_that_fits(tmp_path):
    (tmp_path / "labels.txt").write_text("cat\ndog\n")
    (tmp_path / "labelmap.txt").write_text("???\nred\ngreen\nblue\nyellow\n")
    for count, first in ((2, "cat"), (3, None), (4, "red")):
        model = build_onnx(tmp_path / f"{count}.onnx", {"y": np.full((1, count), 1 / count)})
        assert load_card(write_draft(model)[0]).labels.get(0) == first


def test_the_operators_classes_skip_the_background(tmp_path):
    (tmp_path / "labelmap.txt").write_text("???\nred\ngreen\nblue\n")
    path, _ = write_draft(blobs.tflite_ssd(tmp_path / "detect.tflite", post_processing=True))
    assert load_card(path).classes == ("red", "green", "blue")


def test_a_cached_draft_follows_the_file_unless_it_predates_the_rule(tmp_path, monkeypatch):
    model = build_onnx(tmp_path / "m.onnx", {"y": np.array([[0.2, 0.8]])})
    with monkeypatch.context() as earlier:
        earlier.setattr(direct, "_DRAFTING_REVISION", 3)
        earlier.setattr(direct, "LABEL_FILES", (LABEL_FILE,))
        digest = direct.card_of_file(model, tmp_path / "old").digest
    assert not direct.card_of_file(model, tmp_path / "new").labels

    (tmp_path / "labelmap.txt").write_text("cat\ndog\n")
    assert direct.card_of_file(model, tmp_path / "old").digest == digest
    assert direct.card_of_file(model, tmp_path / "new").labels == FROM_0


def test_darknets_names_get_cocos_spelling(tmp_path):
    names = ["motorbike", "aeroplane", "sofa", "tvmonitor", *(f"class {n}x" for n in range(76))]
    (tmp_path / "labels.txt").write_text("\n".join(names))
    model = blobs.yolo_v8(tmp_path / "m.onnx")
    assert load_card(write_draft(model)[0]).labels[3] == "motorcycle"


@pytest.mark.parametrize("respell", [str.title, lambda name: name.replace(" ", "_")])
def test_cocos_list_in_another_spelling_changes_no_card(tmp_path, respell):
    model = blobs.yolo_v8(tmp_path / "m.onnx")
    labels = load_card(write_draft(model)[0]).labels
    (tmp_path / "copy").mkdir()
    (tmp_path / "copy" / "labels.txt").write_text("\n".join(map(respell, labels.values())))
    model = blobs.yolo_v8(tmp_path / "copy" / "m.onnx")
    assert load_card(write_draft(model)[0]).labels == labels
