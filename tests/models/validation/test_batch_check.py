"""Batch sizes are validated on images that produce detections."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from edgesdk.inference.backend import Tensors
from edgesdk.inference.session import Run
from edgesdk.models import load_card
from edgesdk.models.codec import Codec
from edgesdk.models.validation.batch_check import validate_batches

CARD = """
schema = 1
name = "red"
variants = [{ file = "red.onnx", backend = "onnxruntime" }]
inputs = [{ name = "image", shape = [-1, 32, 32, 3], dtype = "uint8", colour = "RGB" }]
"""
DETECT = 'task = "detect"\ndecode = { kind = "yolo-nmsfree", normalised = false }\n'
Fault = Callable[[np.ndarray], np.ndarray]
FAULTS: dict[str, Fault] = {
    "first image only": lambda scores: scores * (np.arange(len(scores)) == 0),
    "first result for all": lambda scores: np.full_like(scores, scores[0]),
    "rows reversed": lambda scores: scores[::-1],
    "NMS across images": lambda scores: scores * (np.cumsum(scores > 0) == 1),
}


def codec(folder: Path, rest: str = DETECT) -> Codec:
    (folder / "red.toml").write_text(CARD + rest)
    card = load_card(folder / "red.toml")
    return Codec(card, card.variants[0])


def mock_detector(colour: tuple[int, int, int], fault: Fault = lambda scores: scores) -> Run:
    """Returns a mock of a model with built-in NMS that detects only an image of one *colour*."""

    def run(feeds: Tensors) -> Tensors:
        scores = fault(0.9 * (feeds["image"] == colour).all(axis=(1, 2, 3)))
        rows = np.zeros((len(scores), 5, 6), np.float32)
        rows[scores > 0, 0, :4] = 4, 4, 20, 28
        rows[:, 0, 4] = scores
        return {"rows": rows}

    return run


@pytest.mark.parametrize("rest", [DETECT, 'task = "raw"'])
def test_a_correct_model_is_batched(tmp_path: Path, rest: str) -> None:
    valid = validate_batches(codec(tmp_path, rest), mock_detector((255, 255, 255)), (1, 2, 4))
    assert valid == {1: True, 2: True, 4: True}


@pytest.mark.parametrize("rest", [DETECT, 'task = "raw"'])
@pytest.mark.parametrize("fault", FAULTS)
def test_a_model_that_mixes_up_rows_is_not_batched(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, fault: str, rest: str
) -> None:
    run = mock_detector((255, 255, 255), FAULTS[fault])
    assert validate_batches(codec(tmp_path, rest), run, (1, 2, 4)) == {1: True}
    assert "red runs without batches of 2, 4" in caplog.text


def test_batches_that_differ_slightly_are_valid_but_not_identical(tmp_path: Path) -> None:
    run = mock_detector((255, 255, 255), lambda scores: scores * (1 + 1e-4 * len(scores)))
    assert validate_batches(codec(tmp_path), run, (1, 2)) == {1: True, 2: False}


def test_without_a_detection_there_is_no_batching_until_the_card_supplies_an_image(
    tmp_path: Path,
) -> None:
    run = mock_detector((255, 0, 0))
    assert validate_batches(codec(tmp_path), run, (1, 2)) == {1: True}
    np.save(tmp_path / "red.npy", np.full((32, 32, 3), (255, 0, 0), np.uint8))
    golden = 'golden = { input = "red.npy", outputs = "red.golden.json" }'
    assert validate_batches(codec(tmp_path, DETECT + golden), run, (1, 2)) == {1: True, 2: True}
