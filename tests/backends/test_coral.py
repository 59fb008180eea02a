"""Edge TPUs, with a mock of libedgetpu; LiteRT, its delegates and the workers are real."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from edgesdk.backends import coral

from edgesdk.errors import (
    BackendError,
    BackendUnavailable,
    DeviceLost,
    DeviceUnavailable,
    InferFailed,
    ModelUnsupported,
    WorkerCrashed,
)
from edgesdk.inference import ModelFile, Session, open_session
from edgesdk.inference.session import samples
from edgesdk.models.card import load_card
from edgesdk.models.drafting.card_draft import write_draft
from edgesdk.models.validation.verify import check
from edgesdk.node.diagnostics import trials
from edgesdk.node.diagnostics.trials import try_devices
from edgesdk.testing.models import tflite_cnn, tflite_custom_operator, tflite_relu
from tests.backends import edgetpu


class Stick:
    """Controls the mock, and reads the options that it received."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        edgetpu.build(folder)
        self._fault, self._log = folder / "fault", folder / "log"
        monkeypatch.setenv("LD_LIBRARY_PATH", str(folder))
        monkeypatch.setenv("EDGETPU_FAULT", str(self._fault))
        monkeypatch.setenv("EDGETPU_LOG", str(self._log))
        self.backend = coral.Coral()
        monkeypatch.setattr(trials, "get_backend", lambda name: self.backend)
        self.models = edgetpu.models(folder)

    def fails(self, how: str) -> None:
        self._fault.write_text(how)

    def options(self) -> list[str]:
        return self._log.read_text().split()

    def open(self, device: str = "") -> Session:
        return open_session(self.backend, ModelFile.of(self.models.cnn), device)


@pytest.fixture
def stick(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Stick:
    return Stick(tmp_path, monkeypatch)


@pytest.mark.slow
def test_a_model_runs_on_each_stick_with_its_own_clock(
    stick: Stick, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("EDGETPU_COUNT", "3")
    monkeypatch.setenv("EDGESDK_DEVICES", "coral:usb:1?performance=low")
    assert [d.name for d in stick.backend.devices()] == ["usb:0", "usb:1", "pci:0"]
    sessions = [stick.open(name) for name in ("usb:0", "usb:1")]
    assert stick.options() == ["device=usb:0", "device=usb:1", "Performance=Low"]
    spec = sessions[1].describe()
    assert (spec.backend, spec.device, spec.evidence) == ("coral", "usb:1", "stand-in")
    (inputs,) = samples(spec.inputs, 1)
    for session in sessions:
        assert (session.infer(inputs)["scores"] == 255 - inputs["image"]).all()
        session.unload()


@pytest.mark.slow
def test_googles_pycoral_is_used_where_it_is_installed_and_its_namesake_is_not(
    stick: Stick, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Mocks of the two packages named pycoral, on top of the installed LiteRT.
    (tmp_path / "tflite_runtime").mkdir()
    (tmp_path / "tflite_runtime/interpreter.py").write_text(
        "from ai_edge_litert.interpreter import *"
    )
    (tmp_path / "pycoral").mkdir()
    (tmp_path / "pycoral/__init__.py").write_text("__version__ = '2.0.0'")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert [*stick.backend.probe().versions] == ["tflite-runtime", "libedgetpu"]
    (tmp_path / "pycoral/utils").mkdir()
    (tmp_path / "pycoral/utils/edgetpu.py").write_text(
        "from tflite_runtime.interpreter import load_delegate\n"
        "def load_edgetpu_delegate(options):\n"
        "    return load_delegate('libedgetpu.so.1', {**options, 'by': 'pycoral'})\n"
    )
    assert [*stick.backend.probe().versions] == ["tflite-runtime", "libedgetpu", "pycoral"]
    stick.open("usb:0").unload()
    assert stick.options() == ["device=usb:0", "by=pycoral"]


@pytest.mark.slow
def test_a_mismatched_library_is_named_with_or_without_a_model(
    stick: Stick, tmp_path: Path
) -> None:
    assert try_devices({"coral": ["usb:0"]}, tmp_path / "cache") == []
    edgetpu.build(tmp_path, mismatched=True)
    names = r"version mismatch: libedgetpu \(.*\) and ai-edge-litert \d.* install libedgetpu1-std"
    with pytest.raises(BackendError, match=names):
        stick.open().warm()
    (trial,) = try_devices({"coral": ["usb:0"]}, tmp_path / "cache")
    assert trial.outcome == "failed"
    assert re.search(names, trial.detail)


def install_as_debian_package(folder, monkeypatch, version):
    script = f'[ "$1" = --search ] && echo "libedgetpu1-std:arm64: $2" || echo {version}'
    (folder / "dpkg-query").write_text(f"#!/bin/sh\n{script}\n")
    (folder / "dpkg-query").chmod(0o755)
    monkeypatch.setenv("PATH", str(folder), prepend=":")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("package", "available", "built_for"),
    [("16.0", False, "2.5"), ("16.0tf2.13.1-2", True, "2.13.1")],
)
def test_the_debian_package_names_the_release_that_the_library_is_built_for(
    stick, tmp_path, monkeypatch, package, available, built_for
):
    install_as_debian_package(tmp_path, monkeypatch, package)
    probe = stick.backend.probe()
    assert probe.available == available
    message = probe.warning if available else probe.detail
    assert f"libedgetpu (built for TensorFlow {built_for}) and ai-edge-litert" in message


@pytest.mark.slow
@pytest.mark.parametrize("package", ["16.0tf2.17.1-1", "16.0tf2.19.1-1"])
def test_a_recent_library_runs_under_litert_without_a_warning(
    stick, tmp_path, monkeypatch, package
):
    install_as_debian_package(tmp_path, monkeypatch, package)
    # PyPI's last tflite-runtime, which is left over from an earlier installation.
    (tmp_path / "tflite_runtime-2.14.0.dist-info").mkdir()
    (tmp_path / "tflite_runtime-2.14.0.dist-info/METADATA").write_text("Version: 2.14.0\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    probe = stick.backend.probe()
    assert (probe.available, probe.warning) == (True, "")
    assert next(iter(probe.versions)) == "ai-edge-litert"
    session = stick.open()
    (inputs,) = samples(session.describe().inputs, 1)
    assert (session.infer(inputs)["scores"] == 255 - inputs["image"]).all()
    session.unload()


@pytest.mark.slow
def test_a_stick_that_another_process_has_claimed_is_not_reset(stick, tmp_path, monkeypatch):
    monkeypatch.setenv("EDGETPU_PATH", str(tmp_path / "2-1"))
    first = stick.open("usb:0")
    (tmp_path / "2-1").mkdir()
    (tmp_path / "2-1:1.0/driver").mkdir(parents=True)
    stick.open("usb:0").unload()  # the claim is this worker's own
    first.unload()
    with pytest.raises(DeviceUnavailable, match="in use by another process"):
        stick.open("usb:0")
    assert stick.options() == ["device=usb:0"] * 2


def test_the_version_of_litert_is_not_taken_for_a_tensorflow_release():
    assert not coral._matches("2.5", "ai-edge-litert", "2.5.0")


def test_the_embedded_model_is_the_generated_one() -> None:
    assert tflite_custom_operator("edgetpu-custom-op") == coral._EMPTY_OPERATOR


@pytest.mark.slow
def test_a_worker_crash_caused_by_the_usb_device_is_reported_and_a_new_session_works(
    stick: Stick, monkeypatch: pytest.MonkeyPatch
) -> None:
    session = stick.open()
    (inputs,) = samples(session.describe().inputs, 1)
    stick.fails("error")
    with pytest.raises(InferFailed, match="told to fail"):
        session.infer(inputs)
    stick.fails("abort")
    with pytest.raises(WorkerCrashed, match="usb:0 was terminated by SIGABRT") as crashed:
        session.infer(inputs)
    assert "HandleQueuedBulkIn" in crashed.value.detail
    session.unload()
    stick.fails("")
    session = stick.open()
    monkeypatch.setattr(session, "_seconds", 0.3)
    stick.fails("hang")
    with pytest.raises(DeviceLost, match="did not respond within"):
        session.infer(inputs)
    session.unload()
    stick.fails("")
    session = stick.open()
    assert session.infer(inputs)
    session.unload()


@pytest.mark.slow
def test_a_missing_stick_and_a_file_for_the_cpu_are_refused_with_the_reason(
    stick: Stick, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plain = tmp_path / "plain.tflite"
    plain.write_bytes(tflite_relu())
    with pytest.raises(ModelUnsupported, match="edgetpu_compiler"):
        open_session(stick.backend, ModelFile.of(plain))
    stick.fails("gone")
    stick.backend = coral.Coral()
    assert stick.backend.devices() == []
    assert stick.backend.probe().detail == "no Edge TPU was found"
    with pytest.raises(DeviceUnavailable, match="available: none"):
        stick.open("usb:0")
    monkeypatch.setattr(coral, "backend", lambda: stick.backend)
    with pytest.raises(
        BackendUnavailable, match="is compiled for an Edge TPU, and none is available"
    ):
        write_draft(stick.models.cnn)


@pytest.mark.slow
@pytest.mark.parametrize("added", ["colour.tflite", "colour_edgetpu.tflite"])
def test_a_file_for_the_stick_and_its_twin_have_one_card_though_the_stick_is_busy(
    stick: Stick, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, added: str
) -> None:
    (tmp_path / "colour.tflite").write_bytes(tflite_cnn())
    (tmp_path / "colour_edgetpu.tflite").write_bytes(stick.models.cnn.read_bytes())
    monkeypatch.setattr(coral, "backend", lambda: stick.backend)
    path, _ = write_draft(tmp_path / added)
    card = load_card(path)
    found = {variant.file: variant.backends for variant in card.variants}
    assert found["colour_edgetpu.tflite"] == ("coral",)
    assert found["colour.tflite"] == ("litert", "openvino")
    monkeypatch.setattr(stick.backend, "load", _busy)
    check(card)


def _busy(*_: object) -> Session:
    raise DeviceUnavailable("another process is using it", backend="coral")
