"""``models verify`` compares what a detector's variants detect."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import onnx
import pytest
from onnx import TensorProto, helper, numpy_helper

from edgesdk.models import ModelCard, load_card
from edgesdk.models.validation.verify import record_golden, verify

GOLDEN = 'golden = { outputs = "golden.json", tolerance = 0.02 }'


def predictions(score: float = 0.9, label: int = 0, x: float = 100, cell: int = 7) -> np.ndarray:
    """Returns a YOLOv8 output with one object, in a cell that the sampled outputs skip."""
    values = np.zeros((1, 6, 2100), np.float32)
    values[0, :4] = np.linspace(10, 320, 2100)
    values[0, :4, cell] = x, 100, 40, 80
    values[0, 4 + label, cell] = score
    return values


def card_of(
    folder: Path, *variants: np.ndarray, kind: str = "yolo-v8", more: str = ""
) -> ModelCard:
    for i, values in enumerate(variants):
        graph = helper.make_graph(
            [helper.make_node("Identity", ["values"], ["out"])],
            "constant",
            [helper.make_tensor_value_info("image", TensorProto.FLOAT, [1, 3, 320, 320])],
            [helper.make_tensor_value_info("out", TensorProto.FLOAT, values.shape)],
            [numpy_helper.from_array(values, "values")],
        )
        opset = [helper.make_opsetid("", 17)]
        onnx.save(helper.make_model(graph, opset_imports=opset, ir_version=8), folder / f"{i}.onnx")
    files = (f'{{ file = "{i}.onnx", backend = "onnxruntime" }}' for i in range(len(variants)))
    (folder / "card.toml").write_text(
        f'schema = 1\nname = "pets"\ntask = "detect"\nlabels = ["cat", "dog"]\n{more}\n'
        f'variants = [{", ".join(files)}]\ndecode = {{ kind = "{kind}" }}\n'
        'inputs = [{ name = "image", shape = [1, 3, 320, 320] }]\n'
    )
    return load_card(folder / "card.toml")


def outcomes(card: ModelCard) -> list[str]:
    return [verdict.outcome for verdict in verify(card)]


@pytest.mark.parametrize(
    "change", [{"score": 0}, {"score": 0.4}, {"label": 1}, {"x": 200}], ids=str
)
def test_a_variant_that_detects_something_else_disagrees(tmp_path: Path, change: dict) -> None:
    _, second = verify(card_of(tmp_path, predictions(), predictions(**change)))
    assert second.outcome == "disagrees"
    assert "missing cat with score 0.90" in second.detail


@pytest.mark.slow
def test_rounding_and_another_layout_agree(tmp_path: Path) -> None:
    turned = np.ascontiguousarray(predictions().transpose(0, 2, 1))
    card = card_of(tmp_path, predictions(), predictions(0.82, x=102), turned)
    assert outcomes(card) == ["runs", "agrees", "agrees"]


def test_a_variant_whose_scores_are_all_zero_fails_and_is_no_reference(tmp_path: Path) -> None:
    assert outcomes(card_of(tmp_path, predictions(0), predictions())) == ["failed", "runs"]


def test_two_empty_results_do_not_agree(tmp_path: Path) -> None:
    empty = np.zeros((1, 300, 6), np.float32)
    verdicts = list(verify(card_of(tmp_path, empty, empty, kind="yolo-nmsfree")))
    assert [verdict.outcome for verdict in verdicts] == ["runs", "runs"]
    assert "golden.input" in verdicts[1].detail


@pytest.mark.slow
def test_recorded_detections_judge_a_single_variant(tmp_path: Path) -> None:
    (first,) = verify(card_of(tmp_path, predictions(), more=GOLDEN), recording=True)
    (tmp_path / "golden.json").write_bytes(record_golden(first))
    assert outcomes(card_of(tmp_path, predictions(), more=GOLDEN)) == ["agrees"]
    assert outcomes(card_of(tmp_path, predictions(label=1), more=GOLDEN)) == ["disagrees"]


@pytest.mark.slow
def test_a_golden_file_without_detections_still_works(tmp_path: Path) -> None:
    (first,) = verify(card_of(tmp_path, predictions()))
    document = json.loads(record_golden(first))
    del document["detections"]
    (tmp_path / "golden.json").write_text(json.dumps(document))
    card = card_of(tmp_path, predictions(), predictions(label=1), more=GOLDEN)
    assert outcomes(card) == ["agrees", "disagrees"]
