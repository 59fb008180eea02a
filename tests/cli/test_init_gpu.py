"""``init`` writes a list of models, and ``join`` suggests one, only where a GPU works."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from edgesdk.cli.init import _gpu_models
from edgesdk.config import load_config
from edgesdk.inference.discovery import get_backend
from edgesdk.inference.selftest import SelfTest
from edgesdk.models import ModelRegistry
from edgesdk.node.diagnostics import gpu


@pytest.mark.parametrize(("kind", "difference"), [("gpu", 0.0), ("gpu", 1.0), ("cpu", 0.0)])
def test_only_a_working_gpu_gets_a_list(in_process, monkeypatch, kind, difference):
    backend = get_backend("onnxruntime")
    mock_device = replace(backend.devices()[-1], kind=kind, full_name="Mock GPU")
    monkeypatch.setattr(backend, "devices", lambda: [mock_device])
    monkeypatch.setattr(SelfTest, "difference", lambda test, session: difference)
    monkeypatch.setattr(gpu, "call_once", lambda *arguments, seconds: gpu.probe_here())

    code, _, errors = in_process("init", "--no-test", "--camera", "door=rtsp://127.0.0.1:1/a")
    assert code == 0, errors
    params = load_config("node.toml").apps["door"].params
    if kind == "gpu" and not difference:
        assert params["model"] == ["yolox-s", "detect, has class person"]
        assert gpu.gpu_advice()[-1].strip() == 'model = ["yolox-s", "yolox-nano"]'
    else:
        assert (params, gpu.gpu_advice()) == ({"classes": ["person"]}, [])


@pytest.mark.parametrize(
    ("name", "keypoints", "models"), [("pose", ("nose",), ()), ("yolox-s", (), gpu.GPU_MODELS)]
)
def test_a_list_ends_only_with_a_cheaper_plain_detector(monkeypatch, name, keypoints, models):
    mock_card = SimpleNamespace(name=name, keypoints=keypoints)
    monkeypatch.setattr(ModelRegistry, "resolve", lambda registry, reference: mock_card)
    assert _gpu_models() == models
