"""What only OpenVINO does: artefacts, formats with shapes left open, names, hints, telemetry."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from edgesdk.backends.openvino import OpenVino, _precision, runtime

from edgesdk.errors import BackendUnavailable, Cancelled, ModelInvalid
from edgesdk.inference import LoadOptions, ModelFile, get_backend, open_session
from edgesdk.inference.artifacts import ArtifactCache
from edgesdk.inference.session import samples
from edgesdk.testing import models

try:
    ov = runtime()
except BackendUnavailable as error:
    pytest.skip(str(error), allow_module_level=True)


class Store(ArtifactCache):
    """The cache on disk, which counts what is put into it."""

    writes = 0

    def put(self, key: str, write: Callable[[Path], None]) -> Path:
        self.writes += 1
        return super().put(key, write)


@pytest.fixture
def cnn(tmp_path: Path) -> ModelFile:
    path = tmp_path / "cnn.onnx"
    path.write_bytes(models.onnx_cnn())
    return ModelFile.of(path)


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path / "artefacts")


def right(session, image) -> bool:
    want = models.cnn_answer(image, layout="NCHW")
    got = session.infer({"image": image})
    # bfloat16 would be off by a hundred times as much.
    return all(np.allclose(got[k], want[k], rtol=1e-4, atol=1e-5) for k in want)


@pytest.mark.slow
def test_a_second_load_comes_from_the_store_and_answers_the_same(cnn, store):
    backend = get_backend("openvino")
    options = LoadOptions(threads=1, batches=(1, 2), store=store)
    for turn in ("first", "second"):
        session = open_session(backend, cnn, "CPU", options)
        spec = session.describe()
        assert (spec.compiled_from, spec.batches, spec.precision) == ("cache", (1, 2), "fp32"), turn
        assert right(session, samples(spec.inputs, 1)[0]["image"])
        session.unload()
    assert store.writes == 2, "one compilation a batch size, none in the second turn"


@pytest.mark.slow
def test_without_a_store_a_model_is_compiled_from_its_file(cnn):
    session = open_session(get_backend("openvino"), cnn, "CPU", LoadOptions(threads=1))
    assert session.describe().compiled_from == "model"
    session.unload()


@pytest.mark.slow
def test_an_artefact_that_the_runtime_refuses_is_made_anew(cnn, store):
    backend = get_backend("openvino")
    options = LoadOptions(threads=1, store=store)
    artifact = backend.prepare(cnn, "CPU", options)
    key = artifact.keys[1]
    half = store.get(key).read_bytes()[:5000]
    store.discard(key)
    store.put(key, lambda path: path.write_bytes(half))
    session = backend.load(artifact, "CPU", options)
    assert session.describe().compiled_from == "model"
    assert right(session, samples(session.describe().inputs, 1)[0]["image"])
    session.unload()
    again = backend.load(artifact, "CPU", options)
    assert again.describe().compiled_from == "cache"
    again.unload()


@pytest.mark.slow
def test_a_flipped_byte_in_an_artefact_is_never_loaded(cnn, store):
    backend = get_backend("openvino")
    options = LoadOptions(threads=1, store=store)
    open_session(backend, cnn, "CPU", options).unload()
    (blob,) = store.folder.glob("*.blob")
    changed = bytearray(blob.read_bytes())
    changed[len(changed) // 2] ^= 0x40
    blob.write_bytes(changed)
    session = open_session(backend, cnn, "CPU", options)
    assert right(session, samples(session.describe().inputs, 1)[0]["image"])
    session.unload()
    assert store.writes == 2, "compiled again"


@pytest.mark.slow
@pytest.mark.parametrize(
    "other",
    [LoadOptions(threads=2), LoadOptions(threads=1, precision="fast")],
    ids=["threads", "precision"],
)
def test_other_options_are_another_artefact(cnn, store, other):
    backend = get_backend("openvino")
    options = LoadOptions(threads=1)
    keys = set()
    for chosen in (options, other):
        full = LoadOptions(chosen.threads, (1,), chosen.precision, store)
        keys.add(backend.prepare(cnn, "CPU", full).keys[1])
    assert len(keys) == 2


@pytest.mark.slow
def test_preparing_reports_progress_and_stops_between_batches(cnn, store):
    backend = get_backend("openvino")
    cancel = threading.Event()
    told = []

    def progress(fraction: float, word: str) -> None:
        told.append(fraction)
        cancel.set()

    with pytest.raises(Cancelled):
        backend.prepare(cnn, "CPU", LoadOptions(batches=(1, 2), store=store), progress, cancel)
    assert store.writes == 1
    backend.prepare(cnn, "CPU", LoadOptions(batches=(1, 2), store=store), progress)
    assert told == [0.0, 0.0, 0.5, 1.0]


@pytest.mark.slow
def test_open_sizes_are_fixed_by_the_card_and_else_free(tmp_path):
    from onnx import helper

    path = tmp_path / "open.onnx"
    shape = ("float32", ["n", 3, "h", "w"])
    path.write_bytes(
        models.onnx_file(
            [helper.make_node("Relu", ["image"], ["out"])], {"image": shape}, {"out": shape}, {}
        )
    )
    backend = get_backend("openvino")
    half = ModelFile(path, inputs={"image": (1, 3, 8, -1)})
    session = open_session(backend, half, "CPU")
    assert session.describe().inputs[0].shape == (1, 3, 8, None)
    session.unload()
    carded = ModelFile(path, inputs={"image": (1, 3, 8, 6)})
    session = open_session(backend, carded, "CPU", LoadOptions(batches=(1, 2)))
    assert session.describe().inputs[0].shape == (1, 3, 8, 6)
    assert session.describe().batches == (1, 2)
    session.unload()
    session = open_session(backend, ModelFile(path), "CPU")
    assert session.describe().inputs[0].shape == (1, 3, None, None)
    for size in ((5, 7), (2, 2)):
        image = np.full((1, 3, *size), -1, np.float32)
        assert session.infer({"image": image})["out"].shape == image.shape
        assert session.submit({"image": image}).result(10)["out"].sum() == 0
    session.unload()


@pytest.mark.slow
def test_an_ir_is_checked_with_the_weights_beside_it(tmp_path, cnn):
    path = tmp_path / "ir.xml"
    ov.save_model(ov.Core().read_model(cnn.path), path, compress_to_fp16=False)
    model = ModelFile.of(path)
    session = open_session(get_backend("openvino"), model, "CPU", LoadOptions(threads=1))
    assert right(session, samples(session.describe().inputs, 1)[0]["image"])
    session.unload()
    weights = path.with_suffix(".bin")
    changed = bytearray(weights.read_bytes())
    changed[100] ^= 1
    weights.write_bytes(changed)
    assert ModelFile.of(path).sha256 != model.sha256
    weights.unlink()
    with pytest.raises(ModelInvalid, match=r"ir\.xml"):
        open_session(get_backend("openvino"), ModelFile(path), "CPU")


@pytest.mark.slow
@pytest.mark.parametrize(("dtype", "zero"), [("uint8", 0), ("int8", -128)])
def test_quantised_outputs_of_a_tflite_file_are_real_numbers(tmp_path, store, dtype, zero):
    writer, quantisation = models.TfliteWriter(), (1 / 256, zero)
    image = writer.tensor("image", [1, 8, 8, 3], dtype, quantisation)
    scores = writer.tensor("scores", [1, 3], dtype, quantisation)
    axes = writer.constant("axes", np.array([1, 2], np.int32))
    writer.operator("MEAN", [image, axes], [scores], {"keepDims": False}, "ReducerOptions")
    path = tmp_path / "mean.tflite"
    path.write_bytes(writer.finish([image], [scores]))
    session = open_session(
        get_backend("openvino"), ModelFile.of(path), "CPU", LoadOptions(store=store)
    )
    picture = np.full((1, 8, 8, 3), 64 + zero, dtype)
    np.testing.assert_allclose(session.infer({"image": picture})["scores"], 0.25, atol=1e-6)


@pytest.mark.slow
def test_the_number_of_threads_is_that_of_the_options(cnn):
    for threads in (1, 2):
        session = open_session(get_backend("openvino"), cnn, "CPU", LoadOptions(threads))
        assert session.describe().threads == threads
        session.unload()


@pytest.mark.slow
def test_auto_reports_the_actual_device(cnn):
    session = open_session(get_backend("openvino"), cnn, "AUTO:CPU")
    assert (session.describe().device, session.describe().executed_on) == ("AUTO:CPU", "CPU")
    session.unload()


@pytest.mark.parametrize(
    ("text", "operators"),
    [
        (
            "FrontEnd API failed:\nNo translator found for edgetpu-custom-op node.\n",
            ("edgetpu-custom-op",),
        ),
        ("-- No conversion rule found for operations: a.B, a.C\nTo facilitate", ("a.B", "a.C")),
        ("something else", ()),
    ],
)
def test_unsupported_operators_are_parsed_from_openvinos_error(text, operators):
    assert OpenVino.lacks(text) == operators


def test_the_choice_among_devices_is_openvinos_where_that_is_declared(cnn, store, monkeypatch):
    monkeypatch.setenv("EDGESDK_DEVICES", "openvino:AUTO")
    backend = get_backend("openvino")
    (device,) = backend.devices()
    assert (device.name, "CPU" in device.full_name) == ("AUTO", True)
    session = open_session(backend, cnn, options=LoadOptions(store=store))
    assert (session.describe().device, session.describe().executed_on) == ("AUTO", "CPU")
    assert right(session, samples(session.describe().inputs, 1)[0]["image"])
    session.unload()


F32 = {"INFERENCE_PRECISION_HINT": "f32"}


@pytest.mark.parametrize(
    ("device", "expected"),
    [
        *[(name, F32) for name in ("CPU", "GPU", "GPU.1", "AUTO:GPU,CPU", "BATCH:GPU(4)")],
        ("NPU", {}),
        ("HETERO:NPU,CPU", {"DEVICE_PROPERTIES": {"CPU": F32}}),
        ("AUTO", {"DEVICE_PROPERTIES": {"CPU": F32, "GPU": F32}}),
    ],
)
def test_exact_precision_is_requested_from_every_device_that_has_float32(
    device, expected, monkeypatch
):
    mock_core = SimpleNamespace(available_devices=["CPU", "GPU", "NPU"])
    monkeypatch.setattr(OpenVino, "core", staticmethod(lambda: mock_core))
    latency = {"PERFORMANCE_HINT": "LATENCY"}
    if device.startswith("GPU"):
        latency["GPU_QUEUE_THROTTLE"] = "LOW"
    assert OpenVino()._config(device, LoadOptions(precision="exact")) == latency | expected
    assert OpenVino()._config(device, LoadOptions(precision="fast")) == latency


@pytest.mark.parametrize("device", ["AUTO", "AUTO:CPU", "HETERO:CPU"])
def test_virtual_devices_accept_exact_precision(cnn, device):
    session = open_session(OpenVino(), cnn, device=device, options=LoadOptions(precision="exact"))
    assert right(session, samples(session.describe().inputs, 1)[0]["image"])
    session.unload()


def resizing_loop(path: Path, size: int) -> ModelFile:
    """As detectors of TensorFlow begin: a loop over the batch's 8 x 8 pictures resizes each, and
    gives its shape."""
    op = ov.opset13
    pictures = op.parameter([1, 8, 8, 3], np.uint8, name="pictures")
    one = op.parameter([1, 8, 8, 3], np.float32)
    small = op.interpolate(one, np.array([size, size]), "linear_onnx", "sizes", axes=[1, 2])
    go_on = op.constant(True)
    loop = op.loop(op.constant(1), op.constant(True))
    loop.set_function(ov.Model([go_on, small, op.shape_of(small)], [one]))
    loop.set_special_body_ports([-1, 0])
    loop.set_sliced_input(one, op.convert(pictures, np.float32).output(0), 0, 1, 1, -1, 0)
    resized = loop.get_concatenated_slices(small.output(0), 0, 1, 1, -1, 0)
    shape = loop.get_iter_value(loop.get_function().results[2].input_value(0), -1)
    ends = [op.result(op.add(resized, op.constant(np.float32(1)))), op.result(shape)]
    ov.save_model(ov.Model(ends, [pictures]), path, compress_to_fp16=False)
    return ModelFile.of(path)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "loops"), [(8, 0), (4, 1)])
def test_a_loop_that_resizes_images_to_their_own_size_is_removed(tmp_path, size, loops):
    model = resizing_loop(tmp_path / "resizing.xml", size)
    session = open_session(get_backend("openvino"), model, "CPU", LoadOptions(threads=1))
    layers = session._compiled[1].model.get_runtime_model().get_ops()
    kinds = [layer.get_rt_info()["layerType"].value for layer in layers]
    assert kinds.count("TensorIterator") + kinds.count("Loop") == loops
    pictures = np.random.default_rng(1).integers(0, 256, (1, 8, 8, 3), np.uint8)
    resized, shape = session.infer({"pictures": pictures}).values()
    assert shape.tolist() == [1, size, size, 3]
    assert size != 8 or np.array_equal(resized, pictures + np.float32(1))


def test_a_runtime_model_without_layer_types_has_the_precision_of_its_hint():
    """OpenVINO 2025's NPU plugin returns such a placeholder."""
    value = ov.opset13.parameter([1], ov.Type.f32)
    mock_compiled_model = SimpleNamespace(
        get_property=lambda name: ov.Type.f16,
        get_runtime_model=lambda: ov.Model([ov.opset13.relu(value)], [value]),
    )
    assert _precision(mock_compiled_model) == "fp16"


def test_another_vendors_gpu_is_not_offered(monkeypatch):
    names = {"GPU.0": "Intel(R) UHD Graphics (iGPU)", "GPU.1": "NVIDIA GeForce RTX 3060 (dGPU)"}
    mock_core = SimpleNamespace(available_devices=names, get_property=lambda name, key: names[name])
    monkeypatch.setattr(OpenVino, "core", staticmethod(lambda: mock_core))
    monkeypatch.setattr(OpenVino, "_pci", lambda self, device: "")
    assert [device.name for device in OpenVino().devices()] == ["GPU.0"]
