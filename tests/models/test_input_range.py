"""A quantised input gets the normalisation that its model was trained with."""

import logging

import flatbuffers
import numpy as np
import pytest
from ai_edge_litert import schema_py_generated as schema

from edgesdk.inference import Quantisation, discover, open_session
from edgesdk.integrations.frigate.cards import InputForm, VariantFile, card_document
from edgesdk.models import load_card
from edgesdk.models.codec import Codec
from edgesdk.models.drafting.card_draft import write_draft
from edgesdk.models.input_range import CAFFE, IMAGENET, PIXELS, UNIT, input_range
from edgesdk.models.signature import tflite_signature

WIDE = Quantisation(0.01865845, -14)  # as in exports of Ultralytics 8.0


@pytest.mark.parametrize(
    ("dtype", "quantisation", "convention", "expected", "is_plain", "is_certain"),
    [
        ("int8", WIDE, UNIT, UNIT, False, True),
        ("uint8", Quantisation(0.01865845, 114), UNIT, UNIT, False, True),
        ("int8", Quantisation(1 / 255, -128), UNIT, UNIT, True, True),
        ("int8", Quantisation(1 / 127, 0), UNIT, UNIT, False, True),
        ("int8", Quantisation(0.9 / 255, -128), UNIT, UNIT, False, True),
        ("int8", Quantisation(1.0, -128), UNIT, PIXELS, True, True),
        ("int8", Quantisation(2.0, 0), PIXELS, PIXELS, False, True),
        ("uint8", Quantisation(1 / 128, 128), None, None, True, True),
        ("int8", Quantisation(1 / 127, 0), None, None, True, False),
        ("int8", WIDE, None, IMAGENET, False, False),
        ("int8", Quantisation(1.0774, -13), None, CAFFE, False, False),
    ],
)
def test_the_normalisation_follows_from_convention_and_range(
    dtype, quantisation, convention, expected, is_plain, is_certain
):
    real = input_range(dtype, quantisation, convention)
    assert (real.is_plain, real.is_certain) == (is_plain, is_certain)
    assert expected in (None, real.normalisation)


def brightness_detector(path, quantisation):
    """Writes a YOLOv8-shaped model whose first class score is the mean of its real input."""
    model, graph = schema.ModelT(), schema.SubGraphT()
    model.version, model.buffers, model.subgraphs = 3, [schema.BufferT()], [graph]
    model.operatorCodes, graph.tensors, graph.operators = [], [], []

    def tensor(shape, constant=None, kind=schema.TensorType.FLOAT32):
        graph.tensors.append(schema.TensorT())
        entry = graph.tensors[-1]
        entry.name, entry.shape, entry.type = f"t{len(graph.tensors)}", shape, kind
        if constant is not None:
            entry.buffer = len(model.buffers)
            model.buffers.append(schema.BufferT())
            model.buffers[-1].data = np.frombuffer(constant.tobytes(), np.uint8)
        return len(graph.tensors) - 1

    def layer(name, inputs, shape, options=""):
        code, operator = schema.OperatorCodeT(), schema.OperatorT()
        code.builtinCode = code.deprecatedBuiltinCode = getattr(schema.BuiltinOperator, name)
        operator.opcodeIndex, operator.inputs = len(model.operatorCodes), inputs
        operator.outputs = [tensor(shape)]
        if options:
            operator.builtinOptionsType = getattr(schema.BuiltinOptions, options)
            operator.builtinOptions = getattr(schema, f"{options}T")()
        model.operatorCodes.append(code)
        graph.operators.append(operator)
        return operator.outputs[0]

    image = tensor([1, 64, 64, 3], kind=schema.TensorType.INT8)
    codes = graph.tensors[image].quantization = schema.QuantizationParametersT()
    codes.scale, codes.zeroPoint = [quantisation.scale], [quantisation.zero_point]
    factors, boxes = np.zeros((2, 1, 7, 84), np.float32)
    factors[0, 4, 0], boxes[0, :4, 0] = 1, 0.5
    axes = tensor([3], np.int32([1, 2, 3]), schema.TensorType.INT32)
    mean = layer(
        "MEAN", [layer("DEQUANTIZE", [image], [1, 64, 64, 3]), axes], [1], "ReducerOptions"
    )
    scores = layer("MUL", [mean, tensor([1, 7, 84], factors)], [1, 7, 84], "MulOptions")
    rows = layer("ADD", [scores, tensor([1, 7, 84], boxes)], [1, 7, 84], "AddOptions")
    graph.inputs, graph.outputs = [image], [rows]
    builder = flatbuffers.Builder()
    builder.Finish(model.Pack(builder), b"TFL3")
    path.write_bytes(builder.Output())
    return path


def score_of(card_file, backend_name):
    """Returns the model's score for a frame of grey level 110."""
    card = load_card(card_file)
    backend = next(entry.backend for entry in discover() if entry.name == backend_name)
    session = open_session(backend, card.model_file(card.variants[0]))
    codec = Codec(card, card.variants[0], session.describe())
    feeds, geometries = codec.encode([(np.full((64, 64, 3), 110, np.uint8), "BGR", None)])
    (detections,) = codec.decode(session.infer(feeds), geometries, score=-1)
    session.unload()
    return detections.scores.max(initial=0)


def without_keys(card_file, *keys):
    lines = card_file.read_text().splitlines()
    card_file.write_text("\n".join(line for line in lines if not line.startswith(keys)))


@pytest.mark.parametrize("backend", ["litert", "openvino"])
@pytest.mark.parametrize("quantisation", [WIDE, Quantisation(1 / 255, -128)], ids=["wide", "exact"])
def test_a_drafted_card_gives_the_model_its_real_input(tmp_path, caplog, backend, quantisation):
    card_file, draft = write_draft(brightness_detector(tmp_path / "yard.tflite", quantisation))
    assert any("-2.13 to 2.63" in doubt for doubt in draft.doubtful) == (quantisation is WIDE)
    assert score_of(card_file, backend) == pytest.approx(110 / 255, abs=0.02)
    without_keys(card_file, "quantisation")
    assert score_of(card_file, backend) == pytest.approx(110 / 255, abs=0.02)
    assert "quantised input" not in caplog.text


@pytest.mark.parametrize("backend", ["litert", "openvino"])
def test_a_card_without_the_scale_is_reported_once(tmp_path, caplog, backend):
    card_file, _ = write_draft(brightness_detector(tmp_path / "yard.tflite", WIDE))
    without_keys(card_file, "quantisation", "scale")
    with caplog.at_level(logging.WARNING):
        assert score_of(card_file, backend) == score_of(card_file, backend) < 0.1
    assert caplog.text.count("it probably needs scale = 255.0 under [[inputs]]") == 1


@pytest.mark.parametrize(
    ("quantisation", "scale"), [(WIDE, 255), (Quantisation(1 / 255, -128), None)]
)
def test_a_model_from_frigate_gets_its_scale_too(tmp_path, quantisation, scale):
    signature = tflite_signature(brightness_detector(tmp_path / "yard.tflite", quantisation))
    file = VariantFile("yard.tflite", ".tflite", "0" * 64, signature)
    card = card_document("yard.tflite", [file], InputForm("yologeneric", 64, 64, False, "uint8", 1))
    assert card["variants"][0]["inputs"][0].get("scale") == scale
