"""Nodes refuse wrong results of a device without a self-test, and accept quantisation."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from onnx import helper

from edgesdk.inference import Device, discovery
from edgesdk.inference.backend import Support
from edgesdk.models.card import ModelCard, load_card
from edgesdk.runtime.models.cpu_comparison import compare_with_cpu
from edgesdk.runtime.models.session import ModelLoader
from edgesdk.testing.devices import StandInBackend
from edgesdk.testing.models import onnx_file

CARD = """
schema = 1
name = "probe"
task = "detect"
labels = { 0 = "person" }
inputs = [{ name = "image", shape = [1, 3, 48, 48], scale = 255 }]
decode = { kind = "yolo-v8" }
variants = [
    { file = "npu.onnx", backend = "mock", outputs = { predictions = "rows" } },
    { file = "cpu.onnx", backend = "onnxruntime" },
]
"""


class MockNpu(StandInBackend):
    """An NPU that runs only its own compiler's files, and so has no self-test."""

    comes_later = True
    loads = 0

    def devices(self) -> list[Device]:
        return [replace(device, kind="npu") for device in super().devices()]

    def supports(self, model, device) -> Support:
        return Support("yes" if model.path.name == "npu.onnx" else "no")

    def load(self, artifact, device, options):
        self.loads += 1
        return super().load(artifact, device, options)


@pytest.fixture
def npu(monkeypatch: pytest.MonkeyPatch) -> MockNpu:
    backend = MockNpu("mock", 0)
    monkeypatch.setitem(discovery._registered, "mock", backend)
    monkeypatch.setenv("EDGESDK_BACKENDS", "mock,onnxruntime")
    return backend


def detector(score: float, label: int = 0, x: float = 12) -> bytes:
    """Returns a model that detects one object, and both classes faintly elsewhere."""
    rows = np.zeros((1, 6, 16), np.float32)
    rows[0, :4] = np.array([[30], [40], [4], [4]])
    rows[0, :4, 0], rows[0, 4 + label, 0] = (x, 12, 10, 10), score
    rows[0, 5, 1] = score / 1000
    nodes = [
        helper.make_node("ReduceMean", ["image"], ["mean"], keepdims=0),
        helper.make_node("Mul", ["mean", "zero"], ["nothing"]),
        helper.make_node("Add", ["nothing", "found"], ["rows"]),
    ]
    inputs, outputs = {"image": ("float32", [1, 3, 48, 48])}, {"rows": ("float32", [1, 6, 16])}
    return onnx_file(nodes, inputs, outputs, {"zero": np.zeros(1, np.float32), "found": rows})


def card_with(folder: Path, on_npu: bytes, on_cpu: float = 0.8) -> ModelCard:
    (folder / "npu.onnx").write_bytes(on_npu)
    (folder / "cpu.onnx").write_bytes(detector(on_cpu))
    (folder / "probe.toml").write_text(CARD)
    return load_card(folder / "probe.toml")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("on_npu", "on_cpu", "outcome"),
    [
        pytest.param((0.7, 0, 13), 0.8, "agrees", id="quantised"),
        pytest.param((0.3,), 0.8, "runs", id="coarsely quantised"),
        pytest.param((0.0,), 0.002, "runs", id="nothing to detect"),
        pytest.param((0.0,), 0.3, "disagrees", id="blind"),
        pytest.param((0.8, 1), 0.8, "disagrees", id="another class"),
        pytest.param((0.8, 0, 36), 0.8, "disagrees", id="another place"),
        pytest.param((0.9,), 0.002, "disagrees", id="invented"),
    ],
)
def test_a_node_leaves_out_exactly_the_devices_that_doctor_finds_wrong(
    npu: MockNpu, tmp_path: Path, on_npu: tuple, on_cpu: float, outcome: str
) -> None:
    card = card_with(tmp_path, detector(*on_npu), on_cpu)
    file = card.model_file(card.variants[0]).path
    assert compare_with_cpu(card, file, npu, "chip").outcome == outcome
    loader = ModelLoader(threads=1)
    used = {one.runs_on for one in loader.load(card).instances}
    loader.close()
    assert used == ({"CPU"} if outcome == "disagrees" else {"CPU", "mock:chip"})
    assert ("wrong results" in str(loader.failures)) == (outcome == "disagrees")


@pytest.mark.slow
def test_a_refused_device_is_not_loaded_again(npu: MockNpu, tmp_path: Path) -> None:
    loader = ModelLoader(threads=1)
    model = loader.load(card_with(tmp_path, detector(0)))
    loads = npu.loads
    assert not loader.spread(model, (1,))
    loader.close()
    assert npu.loads == loads


def test_the_comparison_does_not_warn_about_classes_without_labels(
    npu: MockNpu, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    card = card_with(tmp_path, detector(0.8))
    compare_with_cpu(card, card.model_file(card.variants[0]).path, npu, "chip")
    assert "no label" not in caplog.text
