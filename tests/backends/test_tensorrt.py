"""TensorRT's engines, with mocks of it and of CUDA, whose names NVIDIA's own bindings confirm."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from edgesdk.backends import tensorrt, tensorrt_engine
from onnx import helper

from edgesdk.errors import Cancelled, DeviceLost, ModelUnsupported, PrepareFailed
from edgesdk.inference import LoadOptions, ModelFile, open_session
from edgesdk.inference.artifacts import ArtifactCache
from edgesdk.testing import models
from tests.backends import chips
from tests.waiting import PATIENCE


@pytest.fixture
def model(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> ModelFile:
    chips.use_jetson(monkeypatch, tmp_path)
    path = tmp_path / "cnn.onnx"
    path.write_bytes(models.onnx_cnn())
    return ModelFile.of(path)


def test_an_engine_is_built_once_per_gpu_and_release(
    model: ModelFile, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend = tensorrt.TensorRt()
    (device,) = backend.devices()
    assert "compute capability 8.7" in device.full_name
    options = LoadOptions(batches=(1, 4), store=ArtifactCache(tmp_path / "engines"))
    told: list[float] = []
    first = backend.prepare(model, "gpu:0", options, lambda part, word: told.append(part))
    assert told == [0.0, 0.25, 0.5, 0.75, 1.0, 1.0]
    backend.prepare(model, "gpu:0", options, lambda part, word: told.append(part))
    assert told[6:] == [0.0, 1.0], "it was kept"
    session = backend.load(first, "gpu:0", options)
    spec = session.describe()
    assert (spec.compiled_from, spec.batches, spec.evidence) == ("cache", (1, 4), "stand-in")
    session.unload()
    monkeypatch.setattr(sys.modules["tensorrt"], "__version__", "11.4.0 stand-in")
    assert backend.prepare(model, "gpu:0", options).keys != first.keys


def test_an_incompatibility_is_reported_with_all_versions(
    model: ModelFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.modules["tensorrt"], "Runtime", lambda log: None + log)
    found = tensorrt.TensorRt().probe()
    assert "does not start" in found.detail
    assert [*found.versions.values()][1:] == ["12.6", "12.2"], "CUDA's, and what the driver can do"
    assert "pip" not in found.next_step


def test_tensorrt_8_is_refused_by_its_version(
    model: ModelFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tensorrt.TensorRt.imported(), "__version__", "8.5.2.2")
    found = tensorrt.TensorRt().probe()
    assert (found.available, found.reason) == (False, "version")
    assert "8.5.2.2 is too old" in found.detail
    assert "JetPack 6.1" in found.next_step


def test_a_build_stops_soon_after_it_is_cancelled(model: ModelFile, tmp_path: Path) -> None:
    options = LoadOptions(store=ArtifactCache(tmp_path / "engines"))
    cancel = threading.Event()
    told: list[float] = []

    def stop(part: float, word: str) -> None:
        told.append(part)
        if part:
            cancel.set()

    with pytest.raises(Cancelled, match=r"cnn\.onnx"):
        tensorrt.TensorRt().prepare(model, "gpu:0", options, stop, cancel)
    assert told == [0.0, 0.25]


def test_an_accelerator_of_a_jetson_is_a_device_once_it_is_declared(
    model: ModelFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("EDGESDK_DEVICES", "tensorrt:dla:1,tensorrt:dla:7")
    backend = tensorrt.TensorRt()
    assert [d.name for d in backend.devices()] == ["gpu:0", "dla:1"], "an Orin NX has two"
    session = open_session(backend, model, "dla:1")
    assert session.describe().precision == "fp16"
    session.unload()


def test_an_unsupported_operator_is_reported(model: ModelFile) -> None:
    model.path.write_bytes(models.onnx_custom_operator("Strange"))
    with pytest.raises(ModelUnsupported, match="Strange"):
        open_session(tensorrt.TensorRt(), ModelFile.of(model.path), "gpu:0")


@pytest.mark.parametrize("batch", [1, "n"])
def test_an_output_whose_size_depends_on_data_is_refused_before_the_build(
    model: ModelFile, tmp_path: Path, batch: int | str
) -> None:
    node = helper.make_node("NonZero", ["x"], ["found"])
    shapes = {"x": ("float32", [batch, 4])}, {"found": ("int64", [2, "k"])}
    model.path.write_bytes(models.onnx_file([node], *shapes, {}))
    options = LoadOptions(store=ArtifactCache(tmp_path / "engines"))
    steps: list[str] = []
    with pytest.raises(ModelUnsupported, match="'found' depends on data"):
        tensorrt.TensorRt().prepare(
            ModelFile.of(model.path), "gpu:0", options, lambda _, step: steps.append(step)
        )
    assert "building the engine" not in steps


def test_a_model_with_a_scalar_input_loads(model: ModelFile) -> None:
    node = helper.make_node("Mul", ["x", "factor"], ["y"])
    inputs = {"x": ("float32", [1, 4]), "factor": ("float32", [])}
    model.path.write_bytes(models.onnx_file([node], inputs, {"y": ("float32", [1, 4])}, {}))

    session = open_session(tensorrt.TensorRt(), ModelFile.of(model.path), "gpu:0")
    shapes = [tuple(tensor.shape) for tensor in session.describe().inputs]
    session.unload()
    assert shapes == [(1, 4), ()]


def test_errors_after_the_first_model_keep_their_reason(model: ModelFile) -> None:
    session = open_session(tensorrt.TensorRt(), model)
    with pytest.raises(PrepareFailed, match="Version tag does not match"):
        tensorrt_engine.Engine(sys.modules["tensorrt"], b"damaged", "gpu:0", model)
    session.unload()


@pytest.mark.slow
def test_a_fatal_cuda_error_ends_the_worker_and_the_cached_engine_loads_in_a_new_one(
    model: ModelFile, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_FAULT", str(tmp_path / "fault"))
    monkeypatch.setenv("CUDA_NO_SPIN", "1")
    backend = type(tensorrt.backend())()
    options = LoadOptions(store=ArtifactCache(tmp_path / "engines"))
    told: list[float] = []
    artifact = backend.prepare(model, "gpu:0", options, lambda part, _: told.append(part))
    assert told == [0.0, 0.25, 0.5, 0.75, 1.0, 1.0]
    first, second = (backend.load(artifact, "gpu:0", options) for _ in range(2))
    assert first.warm()
    (tmp_path / "fault").touch()
    with pytest.raises(DeviceLost, match="illegal memory access"):
        second.warm()
    (tmp_path / "fault").unlink()
    renewed = backend.load(artifact, "gpu:0", options)
    for session in (first, second):
        session.unload()
    assert renewed.warm()
    assert renewed.describe().compiled_from == "cache"
    renewed.unload()


_CHECK = """
import importlib.util, os, sys
sys.path.append(os.path.dirname(sys.argv[1]))
import tensorrt_bindings as real
spec = importlib.util.spec_from_file_location("stand_in", sys.argv[1])
stand_in = importlib.util.module_from_spec(spec)
spec.loader.exec_module(stand_in)
for name, kind in vars(stand_in).items():
    if getattr(kind, "__module__", "") != "stand_in" or name.startswith("_"):
        continue
    names = [n for n in vars(kind) if n[0] != "_"] if isinstance(kind, type) else []
    missing = [n for n in names if not hasattr(getattr(real, name), n)]
    print(real.__version__, name, *missing)
sys.modules["tensorrt"] = real
from edgesdk.backends import tensorrt_engine as engine
try:
    engine.instantiate(real.Runtime, engine.cleared_log(real))
except Exception as error:
    print("Error:", error)
"""


@pytest.mark.slow
@pytest.mark.parametrize("release", ["10.3.0", "11.4.0.106"])
def test_nvidias_own_bindings_have_every_name_that_the_stand_in_has(
    release: str, tmp_path: Path
) -> None:
    """The bindings are real; the libraries behind them are empty."""
    package = f"tensorrt-cu12-bindings=={release}"
    pip = [sys.executable, "-m", "pip", "install", "-q", "--no-deps", "--only-binary=:all:"]
    done = subprocess.run(
        [*pip, "--target", str(tmp_path), package], capture_output=True, text=True, timeout=PATIENCE
    )
    if done.returncode:
        pytest.skip(f"NVIDIA's bindings cannot be had: {done.stderr[-200:]}")
    empty_libraries(tmp_path / "tensorrt_bindings/tensorrt.so", tmp_path)
    checked = subprocess.run(
        [sys.executable, "-c", _CHECK, str(chips.FOLDER / "tensorrt.py")],
        env={**os.environ, "PYTHONPATH": str(tmp_path), "LD_LIBRARY_PATH": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    *lines, last = checked.stdout.splitlines() or [""]
    assert last.startswith("Error: TensorRT does not start"), checked.stderr
    rows = [line.split() for line in lines]
    assert len(rows) > 10
    assert {row[1]: row[2:] for row in rows if len(row) > 2} in ({}, {"BuilderFlag": ["FP16"]})


def empty_libraries(bindings: Path, folder: Path) -> None:
    """Writes the libraries that *bindings* want, whose functions return null."""
    data = bindings.read_bytes()
    wanted = sorted(set(re.findall(rb"libnv\w+\.so\.\d+", data)))
    pattern = rb"\0((?:create|get|init)\w*(?:_INTERNAL|Registry|ParserVersion|Plugins))(?=\0)"
    functions = sorted({name.decode() for name in re.findall(pattern, data)})
    source = "".join(f"void *{name}(void) {{ return 0; }}\n" for name in functions)
    for library in map(bytes.decode, wanted):
        command = ["cc", "-shared", "-fPIC", "-x", "c", "-", f"-Wl,-soname,{library}"]
        has = source if library.startswith("libnvinfer.") else ""
        subprocess.run([*command, "-o", str(folder / library)], input=has, text=True, check=True)
