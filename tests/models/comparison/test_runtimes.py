"""A faster runtime on the CPU is used only if it agrees with the format's own."""

import numpy as np
import pytest
from edgesdk.backends import openvino

from edgesdk.inference.artifacts import ArtifactCache
from edgesdk.models import load_card
from edgesdk.models.comparison import runtimes
from edgesdk.models.comparison.device_tests import DeviceTests
from edgesdk.models.validation.verify import verify
from edgesdk.runtime.models import session
from edgesdk.runtime.models.session import ModelLoader
from tests.backends.test_cpu_comparison import CARD, detector

pytestmark = pytest.mark.slow


def mock_detector(folder, distort, precision, score, runtimes=("onnxruntime", "openvino")):
    """Writes a detector. Returns OpenVINO, and a load whose fast results pass *distort*."""
    (folder / "model.onnx").write_bytes(detector(score))
    variant = f'file = "model.onnx", backend = {list(runtimes)}, precision = "{precision}"'
    (folder / "probe.toml").write_text(
        f"{CARD.partition('variants')[0]}variants = [{{ {variant} }}]"
    )

    backend = openvino.backend()
    real_load = backend.load

    def mock_load(artifact, device, options):
        loaded = real_load(artifact, device, options)
        if options.precision == "fast":
            infer = loaded.infer
            loaded.infer = lambda inputs: {"rows": np.float32(distort(infer(inputs)["rows"]))}
        return loaded

    return backend, mock_load


def loaded_with(folder, monkeypatch, distort, *, precision="int8", score=0.48, backends=()):
    """Loads a detector for which OpenVINO is faster, and its fast results pass *distort*."""
    backend, mock_load = mock_detector(folder, distort, precision, score)
    durations_ns = {"onnxruntime": 20 * 10**6, "openvino": 10**7}
    with monkeypatch.context() as patch:
        patch.setattr(backend, "load", mock_load)
        patch.setattr(session, "warm_up", lambda timed: {1: durations_ns[timed.describe().backend]})
        loader = ModelLoader(
            threads=1,
            backends=backends,
            store=ArtifactCache(folder / "artefacts"),
            speeds=folder / "speeds.json",
        )
        model = loader.load(load_card(folder / "probe.toml"))
        inputs, _ = model.encode([(np.zeros((48, 48, 3), np.uint8), "BGR", None)])
        best_score = model.infer(inputs)["rows"][0, 4, 0]
        loader.close()
    return model.spec.backend, best_score


def scores_times(factor):
    return lambda rows: np.where(rows < 1, rows * factor, rows)


@pytest.mark.parametrize(
    ("distort", "options", "winner"),
    [
        pytest.param(scores_times(0.95), {}, "openvino", id="rounded"),
        pytest.param(scores_times(0.5), {}, "onnxruntime", id="saturated"),
        pytest.param(lambda rows: rows * 0.9, {"score": 0}, "onnxruntime", id="without objects"),
        pytest.param(scores_times(0.8), {"precision": "fp32"}, "openvino", id="bfloat16"),
        pytest.param(scores_times(0), {"precision": "fp32"}, "onnxruntime", id="blind"),
    ],
)
def test_the_choice_is_made_once(tmp_path, monkeypatch, distort, options, winner):
    assert loaded_with(tmp_path, monkeypatch, distort, **options)[0] == winner
    monkeypatch.delattr(runtimes, "cpu_session")
    assert loaded_with(tmp_path, monkeypatch, distort, **options)[0] == winner


def test_the_only_allowed_runtime_changes_to_float32_and_says_so(tmp_path, monkeypatch, caplog):
    backend, score = loaded_with(tmp_path, monkeypatch, scores_times(0.5), backends=["openvino"])
    assert (backend, score) == ("openvino", pytest.approx(0.48))
    assert "model.onnx on openvino disagrees with onnxruntime" in caplog.text


@pytest.mark.parametrize(
    ("names", "outcome"), [(["onnxruntime", "openvino"], "disagrees"), (["openvino"], "runs")]
)
def test_verify_fails_only_a_runtime_that_nodes_replace(tmp_path, monkeypatch, names, outcome):
    backend, mock_load = mock_detector(tmp_path, scores_times(0.5), "int8", 0.48, names)
    monkeypatch.setattr(backend, "load", mock_load)
    tests = DeviceTests(ArtifactCache(tmp_path / "artefacts"))
    *_, result = verify(load_card(tmp_path / "probe.toml"), device_test=tests)
    assert (result.backend, result.outcome) == ("openvino", outcome)
    assert result.milliseconds > 0
