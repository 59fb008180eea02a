"""Hailo's and Rockchip's accelerators, with mocks of their packages; the processes are real."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from edgesdk.backends import hailo, rknn

from edgesdk.errors import (
    BackendUnavailable,
    DeviceLost,
    DeviceUnavailable,
    InferFailed,
    ModelInvalid,
    ModelUnsupported,
    WorkerCrashed,
)
from edgesdk.inference import ModelFile, Session, open_session
from edgesdk.inference.session import samples
from edgesdk.testing.models import tflite_cnn
from tests.backends import chips

CARD = """
schema = 1
name = "door"
task = "raw"
variants = [{ file = "door.hef", backend = "hailo" }]
inputs = [{ name = "image", shape = [1, 32, 32, 3] }]
[decode]
kind = "raw"
"""
IMAGE = {"inputs": {"image": (1, 32, 32, 3)}, "dtypes": {"image": "float32"}}


@pytest.fixture
def boards(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """A Hailo-8, a Hailo-8L and an RK3588; returns the file that says what goes wrong."""
    fault = tmp_path / "fault"
    chips.use(monkeypatch, HAILO_CHIPS="HAILO8,HAILO8L", CHIP_FAULT=str(fault))
    (tmp_path / "compatible").write_text("radxa,rock-5b\0rockchip,rk3588\0")
    monkeypatch.setattr(rknn, "COMPATIBLE", tmp_path / "compatible")
    return fault


@pytest.mark.slow
def test_a_hef_runs_on_its_own_accelerator_and_is_refused_elsewhere(
    boards: Path, tmp_path: Path
) -> None:
    backend = hailo.Hailo()
    first, second = backend.devices()
    assert (first.full_name, second.kind) == ("HAILO8 at 0000:01:00.0", "npu")
    for chip, runs in ((0, [True, False]), (3, [True, True]), (103, [False, False])):
        path = tmp_path / f"{chip}.hef"
        path.write_bytes(chips.hef(tflite_cnn(), chip))
        model = ModelFile.of(path, **IMAGE)
        assert [bool(backend.supports(model, d.name)) for d in (first, second)] == runs
    with pytest.raises(ModelUnsupported, match=r"103.hef is compiled for Hailo-10H, .* Hailo-8L"):
        open_session(backend, model, second.name)
    path.write_bytes(b"\x01HEF")
    with pytest.raises(ModelInvalid, match="not a HEF file"):
        open_session(backend, ModelFile.of(path), first.name)


@pytest.mark.slow
def test_show_and_add_report_a_hef_for_another_accelerator(
    boards: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, in_process: Callable[..., Any]
) -> None:
    monkeypatch.setattr(hailo, "backend", hailo.Hailo)
    (tmp_path / "door.hef").write_bytes(chips.hef(tflite_cnn(), 103))
    (tmp_path / "door.toml").write_text(CARD)
    _, shown, _ = in_process("models", "show", str(tmp_path / "door.toml"))
    assert "nothing yet: door.hef is compiled for Hailo-10H, and 0000:01:00.0 is" in shown
    _, _, refused = in_process("models", "add", str(tmp_path / "door.hef"))
    assert "door.hef is compiled for Hailo-10H" in refused


def open_detector(folder: Path, backend: hailo.Hailo, order: bytes = b"nms") -> Session:
    (folder / "yolo.hef").write_bytes(chips.hef(order, 0))
    return open_session(backend, ModelFile.of(folder / "yolo.hef"))


@pytest.mark.slow
@pytest.mark.parametrize(("release", "order"), [("4.23.0", b"nms by score"), ("5.2.0", b"nms")])
def test_built_in_nms_gives_boxes_by_descending_score(
    boards: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, release: str, order: bytes
) -> None:
    monkeypatch.setenv("HAILO_VERSION", release)
    monkeypatch.setenv("HAILO_REBUILT", "1")
    session = open_detector(tmp_path, hailo.Hailo(), order)
    spec = session.describe()
    assert (spec.decoded, spec.evidence, spec.inputs[0].dtype) == (True, "stand-in", "uint8")
    (inputs,) = samples(spec.inputs, 1)
    inputs["image"].flags.writeable = False
    found = session.infer(inputs)
    assert found["count"] == [2]
    np.testing.assert_allclose(found["scores"][0, :3], [0.9, 0.7, 0])
    np.testing.assert_allclose(found["boxes"][0, 0], [0.1, 0.2, 0.3, 0.4])
    session.unload()


@pytest.mark.slow
def test_a_failed_hailo_job_is_an_error_and_three_in_a_row_lose_the_device(
    boards: Path, tmp_path: Path
) -> None:
    session = open_detector(tmp_path, hailo.Hailo())
    (inputs,) = samples(session.describe().inputs, 1)
    for errors in ([InferFailed], [InferFailed, InferFailed, DeviceLost]):
        boards.write_text("")
        assert session.infer(inputs)["count"] == [2]
        boards.write_text("error")
        for error in errors:
            with pytest.raises(error, match="HAILO_DRIVER_OPERATION_FAILED"):
                session.infer(inputs)
    session.unload()


@pytest.mark.slow
@pytest.mark.skipif(np.__version__.startswith("1."), reason="the conflict needs NumPy 2")
def test_hailort_4_with_numpy_2_is_explained(
    boards: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HAILO_VERSION", "4.23.0")
    backend = hailo.Hailo()
    assert "pip install 'numpy<2'" in backend.probe().warning
    session = open_detector(tmp_path, backend)
    with pytest.raises(BackendUnavailable, match=r"needs NumPy 1.*'numpy<2'") as caught:
        session.warm()
    assert caught.value.reason == "abi"
    session.unload()


def test_a_driver_of_another_release_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    backend = hailo.Hailo()
    monkeypatch.setattr(hailo.Hailo, "package", "json")
    monkeypatch.setattr(backend, "ask", lambda _: {"HailoRT": "4.23.0", "driver": "4.20.0"})
    probe = backend.probe()
    assert (probe.available, probe.reason) == (False, "version")
    assert "HailoRT is version 4.23.0, but its driver is 4.20.0" in probe.detail


@pytest.mark.slow
def test_an_rknn_file_runs_on_each_npu_core_separately(boards: Path, tmp_path: Path) -> None:
    backend = rknn.Rknn()
    assert [d.name for d in backend.devices()] == ["npu:0", "npu:1", "npu:2"]
    paths = {}
    for chip in ("rk3588", "rk3566"):
        paths[chip] = tmp_path / f"{chip}.rknn"
        paths[chip].write_bytes(chips.rknn(tflite_cnn(), chip))
    session = open_session(backend, ModelFile.of(paths["rk3588"], **IMAGE), "npu:2")
    inputs = samples(session.describe().inputs, 1)[0]
    assert session.infer(inputs)["0"].shape == (1, 10)
    boards.write_text("error")
    with pytest.raises(InferFailed, match=r"its log: .*E Catch exception when running"):
        session.infer(inputs)
    boards.write_text("abort")
    with pytest.raises(WorkerCrashed, match="npu:2 was terminated by SIGABRT"):
        session.infer(inputs)
    session.unload()
    boards.write_text("no driver")
    with pytest.raises(DeviceUnavailable, match=r"log: .*E Catch .* RKNN_ERR_DEVICE_UNAVAILABLE"):
        open_session(backend, ModelFile.of(paths["rk3588"], **IMAGE))
    boards.unlink()
    with pytest.raises(ModelUnsupported, match="is converted for RK3566, and this is a rk3588"):
        open_session(backend, ModelFile.of(paths["rk3566"], **IMAGE))


@pytest.mark.slow
def test_without_an_accelerator_there_is_no_device(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    chips.use(monkeypatch)
    monkeypatch.setattr(rknn, "COMPATIBLE", tmp_path / "none")
    for backend in (hailo.Hailo(), rknn.Rknn()):
        assert backend.probe().available
        assert backend.devices() == []
        with pytest.raises(DeviceUnavailable, match="available: none"):
            backend.require("0")
