"""Every accelerator backend copes with a slow, crashing or wrong device. The processes are real."""

from __future__ import annotations

import importlib
import threading
from pathlib import Path

import numpy as np
import pytest
from edgesdk.backends import coral, delegate, hailo, onnxruntime, openvino, rknn, tensorrt

from edgesdk.errors import BackendError, Cancelled, OutOfMemory
from edgesdk.inference import LoadOptions, discovery, nvidia, open_session, selftest
from edgesdk.inference.artifacts import ArtifactCache
from edgesdk.models import memory
from edgesdk.models.card import load_card
from edgesdk.models.comparison.admission import Admission, Candidate, CpuComparison
from edgesdk.testing.models import TfliteWriter, onnx_cnn
from tests.backends import chips, edgetpu

pytestmark = pytest.mark.slow

CARD = """
schema = 1
name = "probe"
task = "embed"
variants = [{variants}]
inputs = [{{ name = "image", shape = {shape} }}]
decode = {{ kind = "embed" }}
"""
MODULES = {
    "tensorrt": tensorrt,
    "openvino": openvino,
    "onnxruntime": onnxruntime,
    "coral": coral,
    "delegate": delegate,
    "hailo": hailo,
    "rknn": rknn,
}


class CancelDuringBuild(threading.Event):
    def __init__(self, fault_file: Path) -> None:
        super().__init__()
        self._fault_file = fault_file

    def is_set(self) -> bool:
        return self._fault_file.read_text() == "building"


class Board:
    """A machine with the mock device of one backend, and a model for it and the CPU."""

    def __init__(self, name: str, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.fault_file = folder / "fault"
        self.precisions: list[str] = []
        self.store = ArtifactCache(folder / "artefacts")
        patch.setenv("PYTHONPATH", str(folder))
        chips.use(patch, CHIP_FAULT=str(self.fault_file), EDGETPU_FAULT=str(self.fault_file))

        is_npu = name in ("coral", "delegate", "hailo", "rknn")
        install = self._install_npu if is_npu else self._install_gpu
        (folder / "probe.toml").write_text(install(name, patch))
        card = load_card(folder / "probe.toml")
        backend = type(MODULES[name].backend())()
        patch.setitem(discovery._registered, name, backend)
        self.candidate = Candidate(
            card, card.variants[0], backend, backend.devices()[-1], backend.probe()
        )

    def _install_gpu(self, name: str, patch: pytest.MonkeyPatch) -> str:
        if name == "tensorrt":
            chips.use_jetson(patch, self.folder)
        else:
            library = chips.use_cuda(patch, self.folder)
            patch.setattr(nvidia, "cuda", lambda: library)
            (self.folder / "sitecustomize.py").write_text(f"import {name}_gpu as m; m.install()")
            importlib.import_module(f"{name}_gpu").install(patch.setattr)

        (self.folder / "cnn.onnx").write_bytes(onnx_cnn())
        variant = '{ file = "cnn.onnx", backend = "onnxruntime", outputs = { vector = "scores" } }'
        return CARD.format(variants=variant, shape=[1, 3, 32, 32])

    def _install_npu(self, name: str, patch: pytest.MonkeyPatch) -> str:
        edgetpu.build(self.folder)
        if name == "delegate":
            patch.setenv("EDGESDK_DEVICES", f"delegate:{edgetpu.build_other_npu(self.folder)}")
        chips.use(patch, LD_LIBRARY_PATH=str(self.folder), HAILO_CHIPS="HAILO8L")
        (self.folder / "compatible").write_text("rockchip,rk3588\0")
        patch.setattr(rknn, "COMPATIBLE", self.folder / "compatible")

        writer = TfliteWriter()
        image = writer.tensor("image", [1, 8, 8, 3])
        scores = writer.tensor("scores", [1, 8, 8, 3])
        writer.operator("SUB", [writer.constant("white", np.float32([255])), image], [scores])
        model = writer.finish([image], [scores])
        file, content = {
            "coral": ("npu.tflite", edgetpu.inverting()),
            "delegate": ("npu.tflite", model),
            "hailo": ("npu.hef", chips.hef(model, 3)),
            "rknn": ("npu.rknn", chips.rknn(model, "rk3588")),
        }[name]
        (self.folder / file).write_bytes(content)
        (self.folder / "cpu.tflite").write_bytes(model)
        variants = f'{{ file = "{file}", backend = "{name}" }}, '
        variants += '{ file = "cpu.tflite", backend = "litert" }'
        return CARD.format(variants=variants, shape=[1, 8, 8, 3])

    def start(self, fault: str, retests: bool = False) -> Admission:
        """Loads the model as a new node would."""
        candidate = self.candidate
        file = candidate.card.model_file(candidate.variant)

        def load(precision):
            self.precisions.append(precision)
            options = LoadOptions(precision=precision, store=self.store)
            return open_session(candidate.backend, file, candidate.device.name, options), {}

        self.fault_file.write_text(fault)
        comparison = CpuComparison(self.store, retests=retests)
        admission = comparison.admit(candidate, load, cancel=CancelDuringBuild(self.fault_file))
        admission.session.unload()
        return admission


@pytest.fixture
def board(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Board:
    return Board(name, tmp_path, monkeypatch)


@pytest.mark.parametrize("name", MODULES)
def test_only_wrong_results_exclude_a_device_until_it_is_tested_again(board: Board) -> None:
    with pytest.raises(Cancelled):
        board.start("slow")
    with pytest.raises(BackendError, match="SIGSEGV"):
        board.start("crash")
    for fault in ("blind", ""):
        with pytest.raises(BackendError, match=r"wrong results.*models verify probe"):
            board.start(fault)
    assert not board.start("", retests=True).fallback


@pytest.mark.parametrize("name", ["tensorrt", "openvino"])
@pytest.mark.parametrize("fault", ["overflow", "no-float16"])
def test_float32_replaces_a_broken_float16_also_at_the_next_start(board: Board, fault: str) -> None:
    first = board.start(fault)
    assert (first.session.describe().precision, first.is_confirmed) == ("fp32", True)
    second = board.start("")
    assert "uses float32" in second.fallback
    assert not second.is_confirmed


@pytest.mark.parametrize("name", ["openvino"])
def test_a_model_that_never_builds_is_tried_once_at_later_starts(board: Board) -> None:
    for _ in range(2):
        with pytest.raises(BackendError):
            board.start("unbuildable")
    assert not board.start("").fallback
    assert board.precisions == ["fast", "exact", "fast", "fast"]


@pytest.mark.parametrize("name", ["openvino"])
def test_a_hung_driver_fails_its_self_test(board: Board, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(selftest, "_COMPILE_S", 0.1)
    board.fault_file.write_text("slow")
    result = selftest.run_self_test(board.candidate.backend, "GPU")
    assert (result.outcome, "did not respond" in result.detail) == ("failed", True)


@pytest.mark.parametrize("name", ["tensorrt"])
def test_only_a_build_needs_the_builders_memory(
    board: Board, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = board.candidate.card.model_file(board.candidate.variant)
    backend = tensorrt.TensorRt()
    backend.prepare(file, "gpu:0", LoadOptions(store=board.store))

    monkeypatch.setattr(memory, "available_bytes", lambda: 300_000_000)
    monkeypatch.setattr(memory, "free_swap_bytes", lambda: 0)
    open_session(backend, file, "gpu:0", LoadOptions(store=board.store)).unload()
    with pytest.raises(OutOfMemory, match=r"0\.30 GB is free"):
        open_session(backend, file, "gpu:0")
