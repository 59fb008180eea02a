"""A device counts as working only once its result agrees with the CPU's."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import onnx
import pytest
from edgesdk.backends import coral

from edgesdk.inference import Device, discovery, get_backend
from edgesdk.inference.selftest import self_test_of
from edgesdk.models import ModelRegistry
from edgesdk.models.card import load_card
from edgesdk.node.diagnostics import trials
from edgesdk.node.diagnostics.accelerators import check_accelerators
from edgesdk.node.diagnostics.conformance import check_conformance
from edgesdk.runtime.models.session import ModelLoader
from edgesdk.testing.devices import StandInBackend
from edgesdk.testing.models import TfliteWriter, onnx_cnn
from tests.backends import edgetpu

CARD = """
schema = 1
name = "probe"
task = "raw"
variants = [{variants}]
inputs = [{{ name = "image", shape = {shape} }}]
[decode]
kind = "raw"
"""


class MockGpu(StandInBackend):
    """A GPU that multiplies every result by *factor*."""

    factor = 1

    def devices(self) -> list[Device]:
        return [replace(device, kind="gpu") for device in super().devices()]

    def load(self, artifact, device, options):
        session = super().load(artifact, device, options)
        run = session._run
        session._run = lambda *given: {k: v * self.factor for k, v in run(*given).items()}
        return session


@pytest.fixture
def gpu(monkeypatch: pytest.MonkeyPatch) -> MockGpu:
    backend = MockGpu("mock", 0)
    monkeypatch.setitem(discovery._registered, "mock", backend)
    monkeypatch.setenv("EDGESDK_BACKENDS", "mock,onnxruntime")
    return backend


def test_the_self_test_is_a_valid_onnx_model() -> None:
    test = self_test_of(get_backend("onnxruntime"), "CPU")
    onnx.checker.check_model(onnx.load_from_string(test.content), full_check=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("factor", "fault", "state", "level"),
    [(1, "", "ok", "agrees"), (0, "", "broken", "ran"), (1, "fails", "broken", "loads")],
)
def test_only_a_gpu_that_passes_the_self_test_is_ok_and_gets_the_model(
    gpu: MockGpu, tmp_path: Path, factor: int, fault: str, state: str, level: str
) -> None:
    gpu.factor, gpu.fault = factor, fault
    (tmp_path / "cnn.onnx").write_bytes(onnx_cnn())
    variants = '{ file = "cnn.onnx", backend = ["mock", "onnxruntime"] }'
    (tmp_path / "cnn.toml").write_text(CARD.format(variants=variants, shape=[1, 3, 32, 32]))
    loader = ModelLoader(threads=1)
    used = {one.runs_on for one in loader.load(load_card(tmp_path / "cnn.toml")).instances}
    loader.close()
    assert used == ({"CPU", "mock:chip"} if state == "ok" else {"CPU"})
    devices = {"mock": ["chip"]}
    (found,) = check_accelerators(tmp_path, {}, devices, trials.try_devices(devices, tmp_path))
    assert (found.state, found.level) == (state, level)


@pytest.mark.slow
def test_the_report_has_the_conformance_checks_of_every_device(gpu: MockGpu, in_process) -> None:
    gpu.factor = 2
    _, shown, _ = in_process("doctor", "--report")
    assert "reached 3 of 4" in shown
    wrong, cpu = json.loads(Path("edgesdk-report.json").read_text())["conformance"]
    assert (cpu["device"], cpu["outcome"], len(cpu["checks"])) == ("CPU", "passed", 12)
    failed = [check["name"] for check in wrong["checks"] if not check["passed"]]
    assert (wrong["outcome"], failed) == ("failed", ["outputs match the cpu"])


@pytest.mark.slow
@pytest.mark.parametrize(("white", "outcome"), [(255, "agrees"), (99, "disagrees"), (0, "runs")])
def test_an_edge_tpu_is_compared_with_the_cpu_variant_of_an_installed_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, white: int, outcome: str
) -> None:
    edgetpu.build(tmp_path)
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path))
    backend = coral.Coral()
    monkeypatch.setattr(trials, "get_backend", lambda name: backend)
    w = TfliteWriter()
    image, out = w.tensor("image", [1, 8, 8, 3]), w.tensor("scores", [1, 8, 8, 3])
    w.operator("SUB", [w.constant("white", np.array([white], np.float32)), image], [out])
    folder = tmp_path / "models" / "probe"
    folder.mkdir(parents=True)
    (folder / "cpu.tflite").write_bytes(w.finish([image], [out]))
    (folder / "tpu.tflite").write_bytes(edgetpu.inverting())
    variants = '{ file = "tpu.tflite", backend = "coral" }'
    variants += ', { file = "cpu.tflite", backend = "litert" }' * bool(white)
    (folder / "probe.toml").write_text(CARD.format(variants=variants, shape=[1, 8, 8, 3]))
    ModelRegistry(tmp_path / "cache").add(folder / "probe.toml")
    (trial,) = trials.try_devices({"coral": ["usb:0"]}, tmp_path / "cache")
    assert trial.outcome == outcome
    if outcome == "agrees":
        assert check_conformance(backend, "usb:0", tmp_path / "cache")["outcome"] == "passed"
