"""The verdict of ``serve --frigate-config``, with a mock of libedgetpu and real runtimes."""

import numpy as np
import pytest
from edgesdk.backends import coral

from edgesdk.integrations.frigate.config import read_frigate_config
from edgesdk.integrations.frigate.models import FrigateModels
from edgesdk.integrations.frigate.readiness import check_readiness
from edgesdk.integrations.frigate.settings import settings_for
from edgesdk.models import ModelRegistry
from edgesdk.support.listen import free_port
from edgesdk.testing.models import TfliteWriter
from tests.backends import edgetpu
from tests.backends.test_coral import install_as_debian_package
from tests.integrations.frigate.test_server import BOXES, SIDE, Client, serving, yolo

pytestmark = pytest.mark.slow

CORAL = "detectors: {c: {type: edgetpu, device: usb}}\n"
YOLO = f"model_type: yolo-generic, width: {SIDE}, height: {SIDE}"
CORAL_YOLO = f"{CORAL}model: {{path: /config/yolo_edgetpu.tflite, {YOLO}}}"
ONNX_YOLO = f"detectors: {{o: {{type: onnx}}}}\nmodel: {{path: /config/yolo.onnx, {YOLO}}}"


def yolo_for_coral():
    writer = TfliteWriter()
    image = writer.tensor("image", [1, SIDE, SIDE, 3])
    output = writer.tensor("output0", [1, 84, BOXES])
    writer.operator("edgetpu-custom-op", [image], [output])
    return writer.finish([image], [output])


@pytest.fixture
def check(tmp_path, monkeypatch, in_process):
    """Returns the verdict for a config.yml. No libedgetpu loads until a test builds the mock."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path))
    monkeypatch.setenv("EDGETPU_FAULT", str(tmp_path / "fault"))
    (tmp_path / "libedgetpu.so.1").write_text("hides the machine's own")
    (tmp_path / "yolo_edgetpu.tflite").write_bytes(yolo_for_coral())
    (tmp_path / "yolo.onnx").write_bytes(yolo(2))

    def run(text, *options):
        coral.backend.cache_clear()  # it remembers its devices
        (tmp_path / "config.yml").write_text(f"cameras: {{}}\n{text}")
        arguments = ("--frigate-config", str(tmp_path), "--answer-limit", "9s", *options)
        code, output, errors = in_process("serve", "--print-only", *arguments)
        assert code == 0, errors
        return output.rpartition("\n\n")[2]

    yield run
    coral.backend.cache_clear()


@pytest.mark.parametrize("text", [CORAL, CORAL_YOLO])
def test_a_coral_is_ready_only_with_a_runtime_that_works(check, tmp_path, text):
    verdict = check(text)
    assert verdict.startswith("Do not switch yet")
    assert "libedgetpu1-std" in verdict
    edgetpu.build(tmp_path, mismatched=True)
    assert "version mismatch" in check(text)
    edgetpu.build(tmp_path)
    assert check(text).startswith("Ready")
    (tmp_path / "fault").write_text("gone")
    assert "no Edge TPU was found" in check(text)


def test_a_coral_that_frigate_has_open_needs_versions_that_match(check, tmp_path, monkeypatch):
    edgetpu.build(tmp_path)
    (tmp_path / "fault").write_text("busy")
    assert "not known to match" in check(CORAL)
    install_as_debian_package(tmp_path, monkeypatch, "16.0tf2.19.1-1")
    verdict = check(CORAL)
    assert verdict.startswith("Ready")
    assert "The model was not run" in verdict
    monkeypatch.setenv("EDGETPU_PATH", str(tmp_path))  # in sysfs, and no interface is claimed
    assert "no process is using it" in check(CORAL)


@pytest.mark.parametrize("with_option", [True, False])
def test_a_variant_added_in_advance_serves_the_first_upload(
    check, tmp_path, in_process, with_option
):
    variant = str(tmp_path / "yolo.onnx")
    if with_option:
        verdict = check(CORAL_YOLO, "--frigate-variant", variant)
    else:
        assert check(CORAL_YOLO).startswith("Do not switch yet")
        assert in_process("models", "variant", "yolo_edgetpu.tflite", variant)[0] == 0
        verdict = check(CORAL_YOLO)
    assert verdict.startswith("Ready")
    assert "but yolo_edgetpu.tflite needs coral" in verdict
    (tmp_path / "edgesdk").rename(tmp_path / "cache")
    with serving(tmp_path, f"tcp://127.0.0.1:{free_port()}") as served:
        client = Client(served.endpoint)
        client.send_model(tmp_path / "yolo_edgetpu.tflite")
        rows = client.detect(np.full((1, SIDE, SIDE, 3), 0.8, np.float32))
        client.close()
    assert rows[0, :2] == pytest.approx([2, 0.8], abs=0.01)


def test_a_variant_of_another_size_or_for_an_unknown_model_is_refused(check, tmp_path, in_process):
    check(CORAL_YOLO.replace(f"width: {SIDE}", "width: 320"))
    for name, message in (("yolo_edgetpu.tflite", "takes 96x96"), ("typo", "has not uploaded")):
        code, _, errors = in_process("models", "variant", name, str(tmp_path / "yolo.onnx"))
        assert code != 0
        assert message in errors
        assert not FrigateModels(ModelRegistry()).variants_for(name)


def test_a_cpu_model_is_ready_unless_it_is_missing_damaged_or_misconfigured(check, tmp_path):
    assert check("").startswith("Ready")
    assert "yolo.onnx ran on" in check(ONNX_YOLO)
    assert "set model_type" in check(ONNX_YOLO.replace("yolo-generic", "ssd"))
    assert "First upgrade Frigate" in check(f"version: 0.15-1\n{ONNX_YOLO}")
    assert "is not in" in check(ONNX_YOLO.replace("yolo.onnx", "absent.onnx"))
    (tmp_path / "yolo.onnx").write_bytes(yolo(2)[:100])
    assert check(ONNX_YOLO).startswith("Do not switch yet")


def test_a_model_that_is_too_slow_or_on_an_excluded_backend_is_not_ready(check, tmp_path):
    check(ONNX_YOLO)
    config, registry = read_frigate_config(tmp_path), ModelRegistry()
    settings = settings_for(config, registry)
    for options, cause in (
        ({"answer_limit_ms": 1e-6}, "the answer limit"),
        ({"backends": ["litert"]}, "excluded"),
    ):
        findings = check_readiness(config, settings, registry, **options)
        assert findings
        assert all(not finding.passed and cause in finding.text for finding in findings)
