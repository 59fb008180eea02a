"""Mocks of Teachable Machine's exports get its crop and labels, and other classifiers do not."""

import zipfile

import numpy as np
import pytest

from edgesdk.errors import ModelError
from edgesdk.inference import TensorSpec
from edgesdk.models.drafting.direct import card_of_file
from edgesdk.models.drafting.importing import model_in
from edgesdk.models.drafting.output_format import OutputFormat
from edgesdk.models.drafting.teachable_machine import revise_format
from tests.models.conftest import build_onnx

NUMBERED = "0 Class 1\r\n1 Class 2\r\n"
SCORES = {"scores": np.array([[0.2, 0.8]])}


@pytest.mark.parametrize(
    ("file", "input_name", "side", "labels", "is_cropped"),
    [
        ("model.tflite", "serving_default_sequential_1_input:0", 224, NUMBERED, True),
        ("model_edgetpu.tflite", "sequential_5_input", 224, NUMBERED, True),
        ("model_unquant.tflite", "sequential_1_input", 224, "cat\ndog\n", True),
        ("model.tflite", "sequential_1_input", 224, "cat\ndog\n", False),
        ("model.tflite", "sequential_1_input", 180, NUMBERED, False),
        ("model.tflite", "input", 224, NUMBERED, False),
    ],
)
def test_it_takes_two_signs(tmp_path, file, input_name, side, labels, is_cropped):
    (tmp_path / "labels.txt").write_text(labels)
    image = TensorSpec(name=input_name, shape=(1, side, side, 3), dtype="uint8")
    revised = revise_format(OutputFormat("classify"), SCORES, image, tmp_path / file)
    assert (revised.pixels.get("resize") == "crop") == is_cropped


def test_the_card_follows_the_label_file(tmp_path):
    model = build_onnx(tmp_path / "model_unquant.onnx", SCORES, shape=(1, 224, 224, 3))
    for text, labels in ((NUMBERED, {0: "Class 1", 1: "Class 2"}), (NUMBERED + "2 More", {})):
        (tmp_path / "labels.txt").write_text(text)
        card = card_of_file(model, tmp_path / "cache")
        assert (card.labels, card.document.inputs[0].resize) == (labels, "crop")


def test_a_download_gives_its_model(tmp_path):
    download = tmp_path / "converted_tflite.zip"
    with zipfile.ZipFile(download, "w") as archive:
        archive.writestr("export/model.tflite", "a mock")
        archive.writestr("export/labels.txt", NUMBERED)
    model = model_in(download, tmp_path / "cache")
    assert model.with_name("labels.txt").exists()
    assert model_in(model.parent, tmp_path / "cache") == model

    download.write_bytes(download.read_bytes()[:50])
    with pytest.raises(ModelError, match="download it again"):
        model_in(download, tmp_path / "cache")
