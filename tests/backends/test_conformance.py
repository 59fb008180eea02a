"""The shipped suite on each backend of ours, and the backends against each other."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from edgesdk.backends import coral, hailo, rknn, tensorrt

from edgesdk.inference import Backend, LoadOptions, ModelFile, discover, open_session
from edgesdk.inference.discovery import declare_devices
from edgesdk.inference.session import samples
from edgesdk.testing import models
from edgesdk.testing.conformance import BackendConformance, ConformanceModels
from tests.backends import chips, detection_server, edgetpu


def backend_named(name: str) -> Backend:
    (found,) = [e.backend for e in discover() if e.name == name and e.backend is not None]
    if not found.probe().available:
        pytest.skip(f"{name} is not available: {found.probe().detail}")
    return found


@pytest.mark.slow
class TestOpenVinoOnOnnx(BackendConformance):
    format = "onnx"

    def make_backend(self) -> Backend:
        return backend_named("openvino")


class TestOpenVinoOnTflite(BackendConformance):
    """Of a file in another format; its sessions are the same ones."""

    format = "tflite"
    test_the_gil_is_free_during_infer = None
    test_inferring_again_and_again_does_not_grow = None
    test_loading_again_and_again_does_not_grow = None

    def make_backend(self) -> Backend:
        return backend_named("openvino")


@pytest.mark.slow
class TestLiteRt(BackendConformance):
    format = "tflite"

    def make_backend(self) -> Backend:
        return backend_named("litert")


@pytest.mark.slow
class TestOnnxRuntime(BackendConformance):
    format = "onnx"

    def make_backend(self) -> Backend:
        return backend_named("onnxruntime")


class TestZmq(BackendConformance):
    """Of a server that is a stand-in; the socket and the protocol are real."""

    inferences = 300

    def make_backend(self) -> Backend:
        return backend_named("zmq")

    def make_models(self, directory: Path) -> ConformanceModels:
        return detection_server.models(directory)

    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def server(cls) -> Iterator[None]:
        server = detection_server.DetectionServer()
        declare_devices([f"zmq:{server.address}"])
        yield
        declare_devices([])
        server.close()


@pytest.mark.slow
class TestCoral(BackendConformance):
    """With a mock of libedgetpu; LiteRT, its delegate and the worker are real."""

    inferences = 300

    def make_backend(self) -> Backend:
        return coral.Coral()

    def make_models(self, directory: Path) -> ConformanceModels:
        return edgetpu.models(directory)

    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def library(cls, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
        folder = tmp_path_factory.mktemp("edgetpu")
        edgetpu.build(folder)
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("LD_LIBRARY_PATH", str(folder))
            yield


@pytest.mark.slow
class TestHailo(BackendConformance):
    """With a mock of HailoRT's package; the worker is real."""

    inferences = 300

    def make_backend(self) -> Backend:
        return hailo.Hailo()

    def make_models(self, directory: Path) -> ConformanceModels:
        return chips.models(directory, "hef")

    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def package(cls) -> Iterator[None]:
        with pytest.MonkeyPatch.context() as patch:
            chips.use(patch, HAILO_CHIPS="HAILO8L")
            yield


@pytest.mark.slow
class TestRknn(BackendConformance):
    """With a mock of rknn-toolkit-lite2; the worker is real."""

    inferences = 300

    def make_backend(self) -> Backend:
        return rknn.Rknn()

    def make_models(self, directory: Path) -> ConformanceModels:
        return chips.models(directory, "rknn")

    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def package(cls, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
        tree = tmp_path_factory.mktemp("rk3588") / "compatible"
        tree.write_text("rockchip,rk3588\0")
        with pytest.MonkeyPatch.context() as patch:
            chips.use(patch)
            patch.setattr(rknn, "COMPATIBLE", tree)
            yield


@pytest.mark.slow
class TestTensorRt(BackendConformance):
    """With mocks of TensorRT and CUDA; the memory that both share is real."""

    inferences = 500

    def make_backend(self) -> Backend:
        return tensorrt.TensorRt()

    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def jetson(cls, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
        with pytest.MonkeyPatch.context() as patch:
            chips.use_jetson(patch, tmp_path_factory.mktemp("jetson"))
            yield


@pytest.mark.newest
@pytest.mark.parametrize(
    ("suffix", "dtype", "backends"),
    [
        ("onnx", "float32", ("openvino", "onnxruntime")),
        ("onnx", "uint8", ("openvino", "onnxruntime")),
        ("tflite", "float32", ("openvino", "litert")),
        ("tflite", "uint8", ("openvino", "litert")),
        ("tflite", "int8", ("openvino", "litert")),
    ],
)
def test_backends_agree_on_one_file_to_five_digits(
    tmp_path: Path, suffix: str, dtype: str, backends: tuple[str, ...]
) -> None:
    make = {"onnx": models.onnx_cnn, "tflite": models.tflite_cnn}[suffix]
    path = tmp_path / f"cnn.{suffix}"
    path.write_bytes(make(dtype=dtype))
    answers = []
    for name in backends:
        session = open_session(
            backend_named(name), ModelFile.of(path), "CPU", LoadOptions(threads=1)
        )
        (inputs,) = samples(session.describe().inputs, 1)
        answers.append(session.infer(inputs))
        session.unload()
    layout = "NCHW" if suffix == "onnx" else "NHWC"
    want = models.cnn_answer(inputs["image"], layout=layout)
    for name in ("scores", "features"):
        np.testing.assert_allclose(answers[0][name], answers[1][name], rtol=1e-5, atol=1e-5)
        np.testing.assert_allclose(answers[0][name], want[name], rtol=1e-4, atol=1e-4)
