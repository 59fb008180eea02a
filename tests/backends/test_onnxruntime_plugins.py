"""Execution providers that come as packages: found by themselves, and held to what they run."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from edgesdk.backends import onnxruntime as onnxruntime_backend

from edgesdk.errors import DeviceUnavailable, EdgeError
from edgesdk.inference import LoadOptions, ModelFile, open_session
from edgesdk.testing import models

ort = pytest.importorskip("onnxruntime")


def test_a_plugin_that_fails_to_load_is_reported_and_harmless(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    package = tmp_path / "onnxruntime_ep_of_a_test"
    package.mkdir()
    (package / "__init__.py").write_text(
        "def get_library_path():\n    return '/no/such/plugin.so'\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))
    assert "CPU" in [device.name for device in onnxruntime_backend.OnnxRuntime().devices()]
    assert "onnxruntime_ep_of_a_test cannot be used" in caplog.text


def test_a_plugin_is_registered_by_provider_name_and_reports_its_device(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As Qualcomm's does, this one calls its provider what it is registered as."""
    package = tmp_path / "onnxruntime_ep_of_a_chip"
    package.mkdir()
    (package / "__init__.py").write_text(
        "def get_library_path():\n    return ''\ndef get_ep_name():\n    return 'ChipProvider'\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))
    kind = SimpleNamespace(name="GPU")
    chip = SimpleNamespace(type=kind, vendor="Acme", metadata={"pci_bus_id": "0000:03:00.0"})
    names: list[str] = []
    own = ort.get_available_providers()
    monkeypatch.setattr(
        ort, "register_execution_provider_library", lambda name, path: names.append(name)
    )
    monkeypatch.setattr(ort, "get_available_providers", lambda: [*own, *names])
    monkeypatch.setattr(
        ort, "get_ep_devices", lambda: [SimpleNamespace(ep_name=n, device=chip) for n in names]
    )
    *_, found = onnxruntime_backend.OnnxRuntime().devices()
    assert (found.name, found.kind, found.pci) == ("ChipProvider", "gpu", "0000:03:00.0")


@pytest.mark.parametrize(("kind", "library"), [("GPU", "gpu.so"), ("NPU", "htp.so")])
def test_qualcomms_provider_is_configured_with_its_library(
    monkeypatch: pytest.MonkeyPatch, kind: str, library: str
) -> None:
    package = SimpleNamespace(get_qnn_gpu_path=lambda: "gpu.so", get_qnn_htp_path=lambda: "htp.so")
    monkeypatch.setitem(sys.modules, "onnxruntime_qnn", package)
    chip = SimpleNamespace(type=SimpleNamespace(name=kind))
    plugin = SimpleNamespace(ep_name="QNNExecutionProvider", device=chip)
    assert onnxruntime_backend._plugin_options(plugin) == {"backend_path": library}


def test_a_provider_that_runs_no_operator_of_the_model_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "cnn.onnx"
    path.write_bytes(models.onnx_cnn())
    backend = onnxruntime_backend.OnnxRuntime()
    backend.devices()
    # The processor's own provider stands in for a plugin's: what it runs is said to be CPU's.
    monkeypatch.setattr(backend, "_plugins", {"Chip": ort.get_ep_devices()[0]})
    assert "Chip" in [device.name for device in backend.devices()]
    with pytest.raises(
        DeviceUnavailable, match=r"runs no part of .* on Chip; all of it runs on CPU"
    ):
        open_session(backend, ModelFile.of(path), "Chip")


@pytest.mark.parametrize(
    ("precision", "provider"),
    [("exact", ("CUDAExecutionProvider", {"use_tf32": "0"})), ("fast", "CUDAExecutionProvider")],
)
def test_exact_precision_switches_off_tf32_on_cuda(tmp_path, monkeypatch, precision, provider):
    requested = []

    def mock_session(path, options, providers, **_):
        requested.extend(providers)
        raise RuntimeError("no GPU")

    backend = onnxruntime_backend.OnnxRuntime()
    monkeypatch.setattr(backend, "require", lambda device: None)
    monkeypatch.setattr(ort, "InferenceSession", mock_session)
    (tmp_path / "relu.onnx").write_bytes(models.onnx_relu())
    artifact = SimpleNamespace(model=ModelFile.of(tmp_path / "relu.onnx"))
    with pytest.raises(EdgeError):
        backend.load(artifact, "CUDA", LoadOptions(precision=precision))
    assert requested == [provider, "CPUExecutionProvider"]
