"""Nodes refuse wrong results of a device without a self-test, and accept quantisation."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from onnx import helper

from edgesdk.errors import PrepareFailed
from edgesdk.inference import Device, discovery
from edgesdk.inference.artifacts import ArtifactCache
from edgesdk.inference.backend import Support
from edgesdk.models import ModelRegistry
from edgesdk.models.card import ModelCard, load_card
from edgesdk.models.comparison import admission, verdicts
from edgesdk.models.comparison.admission import compare_with_cpu
from edgesdk.node.diagnostics.accelerators import check_accelerators
from edgesdk.node.diagnostics.trials import try_devices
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
        pytest.param((0.7, 0, 13), 0.8, "runs", id="quantised"),
        pytest.param((0.3,), 0.8, "runs", id="coarsely quantised"),
        pytest.param((0.0,), 0.002, "runs", id="nothing to detect"),
        pytest.param((0.0,), 0.3, "disagrees", id="blind"),
        pytest.param((0.8, 1), 0.8, "disagrees", id="another class"),
        pytest.param((0.8, 0, 36), 0.8, "disagrees", id="another place"),
        pytest.param((0.9, 0, 36), 0.3, "disagrees", id="invented"),
        pytest.param((0.9,), 0.002, "runs", id="the CPU finds nothing"),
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
def test_doctor_does_not_confirm_a_device_on_drawn_figures(npu: MockNpu, tmp_path: Path) -> None:
    card_with(tmp_path, detector(0.8))
    ModelRegistry(tmp_path / "cache").add(tmp_path / "probe.toml")
    devices = {"mock": ["chip"]}
    (trial,) = try_devices(devices, tmp_path / "cache")
    (check,) = check_accelerators(tmp_path, {}, devices, [trial])
    assert (trial.outcome, check.state, check.level) == ("runs", "limited", "ran")
    assert "real ones may differ" in check.next_step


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


class MockGpu(StandInBackend):
    """A GPU whose float16 passes the detector's rows through *distort*."""

    distort = staticmethod(np.float16)

    def devices(self) -> list[Device]:
        return [replace(device, kind="gpu") for device in super().devices()]

    def load(self, artifact, device, options):
        session = super().load(artifact, device, options)
        if options.precision == "fast" and artifact.model.path.name == "gpu.onnx":
            run = session._run
            session._run = lambda *given: {"rows": np.float32(self.distort(run(*given)["rows"]))}
            session._spec = replace(session._spec, precision="fp16")
        return session


@pytest.fixture
def gpu(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> MockGpu:
    backend = MockGpu("mock", 0)
    monkeypatch.setitem(discovery._registered, "mock", backend)
    monkeypatch.setenv("EDGESDK_BACKENDS", "mock,onnxruntime")
    (tmp_path / "gpu.onnx").write_bytes(detector(0.8))
    variants = 'variants = [{ file = "gpu.onnx", backend = ["mock", "onnxruntime"] }]'
    (tmp_path / "probe.toml").write_text(CARD.partition("variants")[0] + variants)
    return backend


def precision_at_start(folder: Path) -> str:
    loader = ModelLoader(threads=1, backends=["mock"], store=ArtifactCache(folder / "artefacts"))
    precision = loader.load(load_card(folder / "probe.toml")).execution().precision
    loader.close()
    assert ("uses float32" in str(loader.failures)) == (precision == "fp32")
    return precision


@pytest.mark.parametrize(
    ("distort", "precision"),
    [
        pytest.param(lambda rows: rows * 0.97, "fp16", id="rounded"),
        pytest.param(lambda rows: np.where(rows, rows, -np.inf), "fp16", id="masked"),
        pytest.param(lambda rows: np.where(rows < 1, rows * 0.7, rows), "fp32", id="less certain"),
        pytest.param(lambda rows: np.where(rows, rows, np.nan), "fp32", id="partly NaN"),
        pytest.param(lambda rows: rows * 0, "fp32", id="blind"),
    ],
)
def test_float16_is_used_if_it_only_rounds(
    gpu: MockGpu, tmp_path: Path, distort, precision: str
) -> None:
    gpu.distort = distort
    assert precision_at_start(tmp_path) == precision


@pytest.mark.parametrize("event", ["verify", "new driver", "damage"])
def test_a_verdict_lasts_until(
    gpu: MockGpu, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, in_process, event: str
) -> None:
    gpu.distort = np.zeros_like
    precision_at_start(tmp_path)
    gpu.distort = np.float16
    with monkeypatch.context() as patch:
        patch.delattr(admission, "cpu_session")
        assert precision_at_start(tmp_path) == "fp32"

    if event == "verify":
        code, shown, _ = in_process(
            "models", "verify", str(tmp_path / "probe.toml"), "--cache", str(tmp_path)
        )
        assert (code, "fp16" in shown) == (0, True)
    elif event == "new driver":
        monkeypatch.setattr(verdicts, "driver_versions", lambda: ["new"])
    else:
        for file in tmp_path.glob("artefacts/verdict-*"):
            file.write_bytes(b"\xff")
    assert precision_at_start(tmp_path) == "fp16"


@pytest.mark.parametrize(
    ("is_wrong_on", "precision"),
    [
        pytest.param(lambda image: image.min() == image.max(), "fp16", id="blank images"),
        pytest.param(lambda image: image.max() < 0.2, "fp32", id="dark images"),
        pytest.param(lambda image: image.min() > 0.8, "fp32", id="bright images"),
    ],
)
def test_a_difference_on_blank_images_alone_is_no_fault(
    gpu: MockGpu, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_wrong_on, precision: str
) -> None:
    real_load = gpu.load

    def load(artifact, device, options):
        session = real_load(artifact, device, options)
        real_infer = session.infer

        def infer(inputs):
            gpu.distort = np.zeros_like if is_wrong_on(inputs["image"]) else np.float16
            return real_infer(inputs)

        session.infer = infer
        return session

    monkeypatch.setattr(gpu, "load", load)
    assert precision_at_start(tmp_path) == precision


@pytest.mark.parametrize(
    ("verdict", "holds"),
    [
        ("correct", True),
        ("a.xml gives wrong results on GPU: its output 'vector' is not finite", True),
        ("a.xml gives wrong results on GPU: its output 'vector' differs from the CPU's", False),
        ("a.hef gives wrong results on NPU: it detects only objects that the CPU does not", False),
        (
            "a.xml gives wrong results on GPU: compared with the CPU, it misses 1 of 1 objects",
            False,
        ),
    ],
)
def test_only_the_faults_that_release_0_9_may_have_found_without_objects_are_tested_again(
    tmp_path: Path, verdict: str, holds: bool
) -> None:
    store = ArtifactCache(tmp_path)
    store.put("verdict-0", lambda path: path.write_text(verdict))
    assert verdicts.Verdicts(store).get("verdict-0") == (verdict if holds else "")

    verdicts.Verdicts(store).put("verdict-0", verdict)
    assert verdicts.Verdicts(store).get("verdict-0") == verdict


def test_a_lack_of_memory_is_no_verdict(gpu: MockGpu, tmp_path: Path) -> None:
    def fail(rows):
        raise PrepareFailed("Error Code 2: OutOfMemory")

    gpu.distort = fail
    assert precision_at_start(tmp_path) == "fp32"
    gpu.distort = np.float16
    assert precision_at_start(tmp_path) == "fp16"


def test_an_unwritable_cache_is_harmless(gpu: MockGpu, tmp_path: Path) -> None:
    (tmp_path / "artefacts").touch()
    gpu.distort = np.zeros_like
    assert precision_at_start(tmp_path) == "fp32"
