"""ONNX Runtime's CUDA provider, with mocks of onnxruntime-gpu and libcudart; workers are real."""

from __future__ import annotations

import importlib
from pathlib import Path

import pytest
from edgesdk.backends import onnxruntime

from edgesdk.errors import DeviceLost, DeviceUnavailable
from edgesdk.inference import Backend, ModelFile, bus, discovery, nvidia, open_session
from edgesdk.inference.selftest import require_correct, run_self_test
from edgesdk.testing.models import onnx_cnn
from tests.backends import chips


@pytest.fixture
def backend(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Backend:
    library = chips.use_cuda(monkeypatch, tmp_path)
    monkeypatch.setattr(nvidia, "cuda", lambda: library)
    (tmp_path / "sitecustomize.py").write_text("import onnxruntime_gpu; onnxruntime_gpu.install()")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    faults = {"CUDA_FAULT": str(tmp_path / "fatal"), "CHIP_FAULT": str(tmp_path / "fault")}
    chips.use(monkeypatch, CUDA_NO_SPIN="1", **faults)
    importlib.import_module("onnxruntime_gpu").install(monkeypatch.setattr)
    found: Backend = type(onnxruntime.backend())()
    monkeypatch.setitem(discovery._registered, found.name, found)
    monkeypatch.setenv("EDGESDK_BACKENDS", found.name)
    return found


@pytest.fixture
def machine(tmp_path: Path) -> Path:
    """Returns the root of a machine with an NVIDIA GPU and its driver."""
    gpu = tmp_path / "sys/bus/pci/devices/0000:01:00.0"
    gpu.mkdir(parents=True)
    (gpu / "vendor").write_text("0x10de")
    (gpu / "class").write_text("0x030000")
    (tmp_path / "dev").mkdir()
    (tmp_path / "dev/nvidia0").touch()
    return tmp_path


@pytest.mark.slow
def test_a_fatal_error_ends_the_worker_and_a_new_one_works(backend: Backend, machine: Path) -> None:
    (machine / "cnn.onnx").write_bytes(onnx_cnn())
    session = open_session(backend, ModelFile.of(machine / "cnn.onnx"), "CUDA")
    assert session.describe().executed_on == "CUDA,CPU"
    (machine / "fatal").touch()
    with pytest.raises(DeviceLost, match="CUDA failure 700"):
        session.warm()
    (machine / "fatal").unlink()
    assert bus.unusable_accelerators(machine) == ()
    session.unload()


@pytest.mark.slow
def test_the_cpu_build_beside_a_gpu_is_reported_with_the_extra(machine: Path) -> None:
    ((name, reason),) = bus.unusable_accelerators(machine)
    assert name == "NVIDIA GPU"
    assert "pip install" in reason


@pytest.mark.slow
def test_missing_libraries_are_named(
    backend: Backend, machine: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_WHEELS", "missing")
    ((_, reason),) = bus.unusable_accelerators(machine)
    assert "libcublasLt.so.13 is not installed" in reason
    assert "pip install '.[cuda]'" in reason


@pytest.mark.parametrize(("capability", "remedy"), [("6.1", "<1.27"), ("5.2", "webgpu")])
def test_a_gpu_without_kernels_in_the_wheel_is_named(
    backend: Backend, monkeypatch: pytest.MonkeyPatch, capability: str, remedy: str
) -> None:
    monkeypatch.setenv("CUDA_CAPABILITY", capability.replace(".", ""))
    result = run_self_test(backend, "CUDA")
    assert f"compute capability {capability}, which is not supported" in result.detail
    assert remedy in result.detail


@pytest.mark.slow
def test_a_gpu_with_wrong_results_is_refused(backend: Backend, tmp_path: Path) -> None:
    (tmp_path / "fault").write_text("wrong")
    with pytest.raises(DeviceUnavailable, match="CUDA failed its self-test: its result differs"):
        require_correct(backend, backend.devices()[1])
