"""TensorRT 11 gets models in float16. The converter is real, and TensorRT and CUDA are mocks."""

import sys
from enum import Enum
from types import SimpleNamespace

import numpy as np
import onnx
import pytest
from edgesdk.backends import tensorrt, tensorrt_engine
from edgesdk.backends.tensorrt_float16 import converter, file_types, to_float16
from onnx import TensorProto, numpy_helper
from onnx.helper import make_function, make_graph, make_node, make_opsetid, make_tensor_value_info
from onnx.reference import ReferenceEvaluator

from edgesdk.errors import DeviceUnavailable, ModelInvalid, ModelUnsupported, PrepareFailed
from edgesdk.inference import LoadOptions, ModelFile, open_session
from edgesdk.inference.artifacts import ArtifactCache
from edgesdk.node.diagnostics.machine import backend_checks
from edgesdk.testing import models
from tests.backends import chips

SHAPE = [1, 2, 4, 4]
PIXELS = np.linspace(1, 255, 32, dtype=np.float32).reshape(SHAPE)
WEIGHTS = np.float32([[2, 0.5], [0.25, 3]]).reshape(2, 2, 1, 1)


def conv(source, target):
    return make_node("Conv", [source, "w"], [target])


def write(path, nodes, **constants):
    tensors = {"x": ("float32", SHAPE)}, {"y": ("float32", SHAPE)}
    path.write_bytes(models.onnx_file(nodes, *tensors, {"w": WEIGHTS, **constants}))
    return path


def convolution_types(content):
    graph = onnx.shape_inference.infer_shapes(onnx.load_from_string(content)).graph
    types = {v.name: v.type.tensor_type.elem_type for v in (*graph.value_info, *graph.output)}
    return {types[node.output[0]] for node in graph.node if node.op_type == "Conv"}


def assert_converts(path):
    """ONNX's reference evaluator really computes in float16, unlike ONNX Runtime's CPU."""
    content = to_float16(path)
    onnx.checker.check_model(content, full_check=True)
    assert convolution_types(content) == {TensorProto.FLOAT16}
    (expected,) = ReferenceEvaluator(onnx.load(path)).run(None, {"x": PIXELS})
    (result,) = ReferenceEvaluator(content).run(None, {"x": PIXELS})
    assert result.dtype == np.float32
    np.testing.assert_allclose(result, expected, rtol=5e-3)


def between_convolutions(*nodes):
    return [conv("x", "a"), *nodes, conv("b", "y")]


def branch(name):
    output = make_tensor_value_info(name, TensorProto.FLOAT, SHAPE)
    return make_graph([make_node("Relu", ["a"], [name])], name, [], [output])


GRAPHS = {
    "normalisation": between_convolutions(
        make_node("Mul", ["a", "a"], ["squares"]),
        make_node("ReduceMean", ["squares"], ["mean"]),
        make_node("Sqrt", ["mean"], ["deviation"]),
        make_node("Div", ["a", "deviation"], ["b"]),
    ),
    "large constant": between_convolutions(
        make_node("Mul", ["a", "million"], ["large"]),
        make_node("Div", ["large", "thousand"], ["smaller"]),
        make_node("Div", ["smaller", "thousand"], ["b"]),
    ),
    "large input": [
        make_node("Mul", ["x", "thousand"], ["large"]),
        make_node("Div", ["large", "thousand"], ["a"]),
        conv("a", "y"),
    ],
    "large output": [conv("x", "a"), make_node("Mul", ["a", "thousand"], ["y"])],
    "weights in a node": [
        make_node("Constant", [], ["kernel"], value=numpy_helper.from_array(WEIGHTS)),
        make_node("Conv", ["x", "kernel"], ["y"]),
    ],
    "branch": between_convolutions(
        make_node("If", ["yes"], ["b"], then_branch=branch("t"), else_branch=branch("e"))
    ),
}


@pytest.mark.filterwarnings("ignore:overflow encountered in cast")  # in casts that nothing uses
@pytest.mark.parametrize("name", GRAPHS)
def test_a_converted_model_has_the_same_results(tmp_path, name):
    constants = {"million": np.float32(1e6), "thousand": np.float32(1e3), "yes": np.array(True)}
    assert_converts(write(tmp_path / "a.onnx", GRAPHS[name], **constants))


def test_external_weights_and_weights_among_the_inputs_are_converted(tmp_path):
    path = write(tmp_path / "a.onnx", [conv("x", "y")])
    model = onnx.load(path)
    model.graph.input.append(make_tensor_value_info("w", TensorProto.FLOAT, WEIGHTS.shape))
    onnx.save(model, path, save_as_external_data=True, location="a.data", size_threshold=0)
    assert file_types(path).is_convertible
    assert_converts(path)


def test_a_convolution_in_a_function_is_converted(tmp_path):
    path = write(tmp_path / "a.onnx", [make_node("Block", ["x", "w"], ["y"], domain="local")])
    model = onnx.load(path)
    block = make_function("local", "Block", ["x", "w"], ["y"], [conv("x", "y")], model.opset_import)
    model.functions.append(block)
    model.opset_import.append(make_opsetid("local", 1))
    onnx.save(model, path)
    assert_converts(path)


@pytest.fixture
def model(monkeypatch, tmp_path):
    """A model on a mock Jetson with TensorRT 10 and a DLA."""
    chips.use_jetson(monkeypatch, tmp_path)
    monkeypatch.setenv("EDGESDK_DEVICES", "tensorrt:dla:0")
    converter.cache_clear()
    yield ModelFile.of(write(tmp_path / "a.onnx", [conv("x", "y")]))
    converter.cache_clear()


@pytest.fixture
def release_11(model, monkeypatch):
    flags = Enum("BuilderFlag", ["GPU_FALLBACK", "TF32"])
    monkeypatch.setattr(sys.modules["tensorrt"], "BuilderFlag", flags)


def remove_converter(patch):
    patch.setitem(sys.modules, "onnxruntime.transformers.float16", None)
    converter.cache_clear()


def loaded(model, device="gpu:0", precision="fast"):
    """Returns the reported precision, and the model in the engine."""
    options = LoadOptions(precision=precision, store=ArtifactCache(model.path.parent / "engines"))
    session = open_session(tensorrt.TensorRt(), model, device, options)
    content = session._engine.plan.partition(b"\n")[2]
    session.unload()
    return session.describe().precision, content


@pytest.mark.parametrize(
    ("device", "precision", "expected"),
    [("gpu:0", "fast", "fp16"), ("gpu:0", "exact", "fp32"), ("dla:0", "exact", "fp16")],
)
def test_the_engine_has_the_reported_precision(model, release_11, device, precision, expected):
    reported, content = loaded(model, device, precision)
    element_type = TensorProto.FLOAT16 if expected == "fp16" else TensorProto.FLOAT
    assert (reported, convolution_types(content)) == (expected, {element_type})


def test_release_10_keeps_the_file_and_its_cache_key(model):
    assert loaded(model) == ("fp16", model.path.read_bytes())
    traits = tensorrt.TensorRt().traits("gpu:0", LoadOptions(precision="fast"))
    assert traits == ["10.3.0 stand-in", "8.7", "fast", 8]


def test_without_the_converter_float32_is_reported_until_it_is_installed(model, release_11):
    with pytest.MonkeyPatch.context() as patch:
        remove_converter(patch)
        probe = tensorrt.TensorRt().probe()
        assert loaded(model) == ("fp32", model.path.read_bytes())
        with pytest.raises(DeviceUnavailable, match=r"a DLA has no float32.*\[tensorrt\]"):
            loaded(model, "dla:0")

    backend = {"name": "tensorrt", "devices": tensorrt.TensorRt().devices()}
    backend |= {name: getattr(probe, name) for name in probe.__slots__}
    (check,) = backend_checks({"backends": [backend], "trials": []})
    assert check.state == "limited"
    assert "float32" in check.next_step
    assert ".[tensorrt]" in check.next_step

    converter.cache_clear()
    assert convolution_types(loaded(model)[1]) == {TensorProto.FLOAT16}
    assert tensorrt.TensorRt().probe().versions != probe.versions, "verdicts are keyed by them"


def test_a_node_is_warned_once_of_float32(model, release_11, monkeypatch, caplog):
    remove_converter(monkeypatch)
    backend = tensorrt.IsolatedTensorRt()
    monkeypatch.setattr(backend, "_survey", tensorrt.survey)
    monkeypatch.setattr(backend, "_workers", SimpleNamespace(load=tensorrt.load_here))
    for _ in range(2):
        open_session(backend, model, "gpu:0", LoadOptions(precision="fast")).unload()
    (message,) = caplog.messages
    assert "engines use float32" in message


@pytest.mark.parametrize("precision", ["fp16", "int8"])
def test_a_file_of_lower_precision_needs_no_converter(model, release_11, monkeypatch, precision):
    if precision == "fp16":
        model.path.write_bytes(to_float16(model.path))
    else:
        quantise = make_node("QuantizeLinear", ["x", "scale"], ["q"])
        dequantise = make_node("DequantizeLinear", ["q", "scale"], ["a"])
        write(model.path, [quantise, dequantise, conv("a", "y")], scale=np.float32(1))
    model = ModelFile.of(model.path)

    assert loaded(model) == (precision, model.path.read_bytes())
    remove_converter(monkeypatch)
    assert loaded(model, "dla:0") == (precision, model.path.read_bytes())


def test_a_dla_refuses_a_model_that_stays_in_float32(model, release_11):
    model = ModelFile.of(write(model.path, [make_node("Relu", ["x"], ["y"])]))
    assert loaded(model)[0] == "fp32"
    with pytest.raises(ModelUnsupported, match="a DLA has no float32"):
        loaded(model, "dla:0")


@pytest.mark.parametrize("convert", [lambda path: 1 / 0, lambda path: b"damaged"])
def test_a_failed_conversion_leaves_float32(model, release_11, monkeypatch, convert):
    monkeypatch.setattr(tensorrt_engine, "to_float16", convert)
    with pytest.raises(PrepareFailed, match="to float16"):
        loaded(model)
    assert loaded(model, precision="exact")[0] == "fp32"


def test_a_damaged_file_is_invalid(model, release_11):
    model.path.write_bytes(b"\0damaged")
    with pytest.raises(ModelInvalid):
        loaded(ModelFile.of(model.path))
