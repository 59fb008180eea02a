"""Generates small models for testing backends.

Every function except :func:`cnn_answer` returns the contents of a model file. The ``.tflite``
models require ``ai-edge-litert``, and the ``.onnx`` models require ``onnx``. Weights are
deterministic.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

CLASSES = 10
Floats = NDArray[np.float32]
# The codes of TensorType in the TFLite schema.
_TYPES = {
    "float32": 0,
    "float16": 1,
    "int32": 2,
    "uint8": 3,
    "int64": 4,
    "bool": 6,
    "int8": 9,
}


def weights(*shape: int, seed: int) -> Floats:
    """Returns random weights scaled to preserve the magnitude of activations."""
    scale = 1.0 / np.sqrt(np.prod(shape[1:]) or 1)
    values = np.random.default_rng(seed).standard_normal(shape) * scale
    return np.asarray(values, np.float32)


def tflite_cnn(size: int = 32, width: int = 8, dtype: str = "float32") -> bytes:
    """Makes a small CNN: ``image`` [1, size, size, 3] -> ``scores`` [1, 10] and ``features``.

    The sides of ``features`` are a quarter of *size*. With *dtype* ``int8`` or ``uint8``, the input
    is quantised with scale 1/128, and the model dequantises it first.
    """
    writer = TfliteWriter()
    shape = [1, size, size, 3]
    if dtype == "float32":
        image = writer.tensor("image", shape)
        real_image = image
    else:
        image = writer.tensor("image", shape, dtype, (1 / 128, 0 if dtype == "int8" else 128))
        real_image = writer.tensor("real", shape)
        writer.operator("DEQUANTIZE", [image], [real_image])

    first = writer.tensor("first", [1, size // 2, size // 2, width])
    features = writer.tensor("features", [1, size // 4, size // 4, 2 * width])
    pooled = writer.tensor("pooled", [1, 2 * width])
    scores = writer.tensor("scores", [1, CLASSES])
    for source, target, kernel, bias in (
        (real_image, first, weights(width, 3, 3, 3, seed=1), weights(width, seed=2)),
        (first, features, weights(2 * width, 3, 3, width, seed=3), weights(2 * width, seed=4)),
    ):
        inputs = [
            source,
            writer.constant(f"kernel{target}", kernel),
            writer.constant(f"bias{target}", bias),
        ]
        options = {"strideW": 2, "strideH": 2, "padding": 0, "fusedActivationFunction": 1}
        writer.operator("CONV_2D", inputs, [target], options, "Conv2DOptions")

    axes = writer.constant("axes", np.array([1, 2], np.int32))
    writer.operator("MEAN", [features, axes], [pooled], {"keepDims": False}, "ReducerOptions")
    matrix = writer.constant("matrix", weights(CLASSES, 2 * width, seed=5))
    offset = writer.constant("offset", weights(CLASSES, seed=6))
    writer.operator(
        "FULLY_CONNECTED", [pooled, matrix, offset], [scores], {}, "FullyConnectedOptions"
    )
    return writer.finish([image], [scores, features])


def tflite_swallows_batch(length: int = 8) -> bytes:
    """Makes ``x`` [1, length] -> ``y`` by a Reshape to [1, -1]: a batch ends up in one row."""
    writer = TfliteWriter()
    x = writer.tensor("x", [1, length])
    y = writer.tensor("y", [1, length])
    target = writer.constant("target", np.array([1, -1], np.int32))
    writer.operator("RESHAPE", [x, target], [y], {"newShape": [1, -1]}, "ReshapeOptions")
    return writer.finish([x], [y])


def tflite_custom_operator(name: str = "edgesdk-unknown") -> bytes:
    """Makes ``x`` [1, 4] -> ``y`` by a custom operator that no runtime has."""
    writer = TfliteWriter()
    x = writer.tensor("x", [1, 4])
    y = writer.tensor("y", [1, 4])
    writer.operator(name, [x], [y])
    return writer.finish([x], [y])


def tflite_relu() -> bytes:
    """Makes ``x`` [1, 4] -> ``y`` = max(x, 0), the LiteRT backend's self-test model."""
    writer = TfliteWriter()
    x = writer.tensor("x", [1, 4])
    y = writer.tensor("y", [1, 4])
    writer.operator("RELU", [x], [y])
    return writer.finish([x], [y])


def onnx_cnn(
    size: int = 32, width: int = 8, batch: int | str = "n", dtype: str = "float32"
) -> bytes:
    """Makes ``image`` [batch, 3, size, size] -> ``scores`` [batch, 10], ``features``.

    A string for *batch* makes that dimension dynamic. With dtype ``uint8``, the input is first cast
    and scaled to [-1, 1).
    """
    from onnx import helper

    nodes = []
    image = "image"
    constants: dict[str, NDArray[Any]] = {}
    if dtype == "uint8":
        constants |= {"half": np.array(128, np.float32)}
        nodes += [
            helper.make_node("Cast", ["image"], ["cast"], to=1),
            helper.make_node("Sub", ["cast", "half"], ["centred"]),
            helper.make_node("Div", ["centred", "half"], ["real"]),
        ]
        image = "real"

    constants |= {
        "k1": weights(width, 3, 3, 3, seed=1),
        "b1": weights(width, seed=2),
        "k2": weights(2 * width, width, 3, 3, seed=3),
        "b2": weights(2 * width, seed=4),
        "matrix": weights(2 * width, CLASSES, seed=5),
        "offset": weights(CLASSES, seed=6),
    }

    conv: dict[str, Any] = {"strides": [2, 2], "pads": [1, 1, 1, 1], "kernel_shape": [3, 3]}
    nodes += [
        helper.make_node("Conv", [image, "k1", "b1"], ["c1"], **conv),
        helper.make_node("Relu", ["c1"], ["r1"]),
        helper.make_node("Conv", ["r1", "k2", "b2"], ["c2"], **conv),
        helper.make_node("Relu", ["c2"], ["features"]),
        helper.make_node("GlobalAveragePool", ["features"], ["pooled"]),
        helper.make_node("Flatten", ["pooled"], ["flat"]),
        helper.make_node("Gemm", ["flat", "matrix", "offset"], ["scores"]),
    ]
    return onnx_file(
        nodes,
        {"image": (dtype, [batch, 3, size, size])},
        {
            "scores": ("float32", [batch, CLASSES]),
            "features": ("float32", [batch, 2 * width, size // 4, size // 4]),
        },
        constants,
    )


def onnx_mixes_rows(length: int = 8) -> bytes:
    """Makes ``x`` [n, length] -> ``y`` = x - half the batch mean, so rows affect each other."""
    from onnx import helper

    nodes = [
        helper.make_node("ReduceMean", ["x"], ["mean"], axes=[0], keepdims=1),
        helper.make_node("Mul", ["mean", "half"], ["part"]),
        helper.make_node("Sub", ["x", "part"], ["y"]),
    ]
    shapes: dict[str, tuple[str, Sequence[int | str]]] = {"x": ("float32", ["n", length])}
    return onnx_file(
        nodes, shapes, {"y": ("float32", ["n", length])}, {"half": np.array(0.5, np.float32)}
    )


def onnx_custom_operator(name: str = "EdgesdkUnknown") -> bytes:
    """Makes ``x`` [1, 4] -> ``y`` by an operator that no runtime has."""
    from onnx import helper

    nodes = [helper.make_node(name, ["x"], ["y"], domain="org.edgesdk.test")]
    shape = ("float32", [1, 4])
    return onnx_file(nodes, {"x": shape}, {"y": shape}, {}, domains=("org.edgesdk.test",))


def onnx_relu() -> bytes:
    """Makes ``x`` [1, 4] -> ``y`` = max(x, 0), the ONNX Runtime backend's self-test model."""
    from onnx import helper

    shape = ("float32", [1, 4])
    return onnx_file([helper.make_node("Relu", ["x"], ["y"])], {"x": shape}, {"y": shape}, {})


def onnx_file(
    nodes: Sequence[Any],
    inputs: Mapping[str, tuple[str, Sequence[int | str]]],
    outputs: Mapping[str, tuple[str, Sequence[int | str]]],
    constants: dict[str, NDArray[Any]],
    domains: Sequence[str] = (),
) -> bytes:
    """Makes an ONNX file of those nodes, by opset 17."""
    from onnx import helper, numpy_helper

    def infos(tensors: Mapping[str, tuple[str, Sequence[int | str]]]) -> list[Any]:
        return [
            helper.make_tensor_value_info(
                name, helper.np_dtype_to_tensor_dtype(np.dtype(dtype)), list(shape)
            )
            for name, (dtype, shape) in tensors.items()
        ]

    graph = helper.make_graph(
        list(nodes),
        "edgesdk",
        infos(inputs),
        infos(outputs),
        [numpy_helper.from_array(value, name) for name, value in constants.items()],
    )
    opsets = [helper.make_opsetid("", 17), *(helper.make_opsetid(d, 1) for d in domains)]
    model = helper.make_model(graph, opset_imports=opsets, producer_name="edgesdk.testing")
    model.ir_version = 8
    return bytes(model.SerializeToString())


def cnn_answer(image: NDArray[Any], *, layout: str, width: int = 8) -> dict[str, Floats]:
    """Computes the reference output of ``onnx_cnn`` (``NCHW``) or ``tflite_cnn`` (``NHWC``) in
    numpy.

    Integer images are dequantised as in the models: zero point 128 for uint8 and 0 for int8, scale
    1/128. The two formats pad differently, so their outputs differ.
    """
    real_values: NDArray[Any] = image.astype(np.float32)
    if image.dtype.kind in "iu":
        real_values = (real_values - (128 if image.dtype == np.uint8 else 0)) / 128

    first_kernel = weights(width, 3, 3, 3, seed=1)
    second_kernel = weights(2 * width, 3, 3, width, seed=3)
    if layout == "NCHW":
        real_values = real_values.transpose(0, 2, 3, 1)
        first_kernel = weights(width, 3, 3, 3, seed=1).transpose(0, 2, 3, 1)
        second_kernel = weights(2 * width, width, 3, 3, seed=3).transpose(0, 2, 3, 1)
        leading_pad = 1
        matrix = weights(2 * width, CLASSES, seed=5)
    else:
        leading_pad = 0
        matrix = weights(CLASSES, 2 * width, seed=5).T

    hidden = _conv_relu(real_values, first_kernel, weights(width, seed=2), leading_pad)
    features = _conv_relu(hidden, second_kernel, weights(2 * width, seed=4), leading_pad)
    scores = features.mean(axis=(1, 2)) @ matrix + weights(CLASSES, seed=6)
    if layout == "NCHW":
        features = features.transpose(0, 3, 1, 2)
    return {"scores": scores.astype(np.float32), "features": features.astype(np.float32)}


def _conv_relu(
    x: NDArray[Any], kernel: NDArray[Any], bias: NDArray[Any], leading_pad: int
) -> Floats:
    """Convolves 3 x 3 with stride 2, for even sizes, and applies ReLU.

    The padding is *leading_pad* above and on the left, and one below and on the right.
    """
    padded = np.pad(x, ((0, 0), (leading_pad, 1), (leading_pad, 1), (0, 0)))
    windows = np.lib.stride_tricks.sliding_window_view(padded, (3, 3), axis=(1, 2))
    windows = windows[:, ::2, ::2][:, : x.shape[1] // 2, : x.shape[2] // 2]
    output = np.einsum("nhwcij,oijc->nhwo", windows, kernel, optimize=True) + bias
    return np.asarray(np.maximum(output, 0), np.float32)


class TfliteWriter:
    """Writes a ``.tflite`` file of one subgraph without a converter.

    Tensors are identified by the index that ``tensor`` or ``constant`` returned.
    """

    def __init__(self) -> None:
        from ai_edge_litert import schema_py_generated as schema

        self._schema: Any = schema
        self._buffers: list[Any] = [self._schema.BufferT()]
        self._tensors: list[Any] = []
        self._codes: dict[tuple[int, str], int] = {}
        self._operators: list[Any] = []

    def tensor(
        self,
        name: str,
        shape: Sequence[int],
        dtype: str = "float32",
        quantisation: tuple[float, int] | None = None,
    ) -> int:
        """Adds a tensor that is computed or fed; *quantisation* is (scale, zero point)."""
        tensor = self._schema.TensorT()
        tensor.name = name.encode()
        tensor.shape = list(shape)
        tensor.type = _TYPES[dtype]
        tensor.buffer = 0
        if quantisation is not None:
            parameters = self._schema.QuantizationParametersT()
            scale, zero_point = quantisation
            parameters.scale = [scale]
            parameters.zeroPoint = [zero_point]
            tensor.quantization = parameters
        self._tensors.append(tensor)
        return len(self._tensors) - 1

    def constant(self, name: str, value: NDArray[Any]) -> int:
        number = self.tensor(name, value.shape, str(value.dtype))
        buffer = self._schema.BufferT()
        buffer.data = np.frombuffer(np.ascontiguousarray(value).tobytes(), np.uint8)
        self._buffers.append(buffer)
        self._tensors[number].buffer = len(self._buffers) - 1
        return number

    def operator(
        self,
        name: str,
        inputs: Sequence[int],
        outputs: Sequence[int],
        options: Mapping[str, Any] | None = None,
        options_type: str = "",
    ) -> None:
        """Adds a builtin operator such as ``CONV_2D``, with the fields of its options table; a name
        that the schema lacks becomes a custom operator."""
        schema = self._schema
        builtin = getattr(schema.BuiltinOperator, name, None)
        key = (schema.BuiltinOperator.CUSTOM, name) if builtin is None else (builtin, "")
        index = self._codes.setdefault(key, len(self._codes))
        operator = schema.OperatorT()
        operator.opcodeIndex = index
        operator.inputs = list(inputs)
        operator.outputs = list(outputs)
        if options_type:
            table = getattr(schema, options_type + "T")()
            for field, value in (options or {}).items():
                setattr(table, field, value)
            operator.builtinOptions = table
            operator.builtinOptionsType = getattr(schema.BuiltinOptions, options_type)
        self._operators.append(operator)

    def finish(self, inputs: Sequence[int], outputs: Sequence[int]) -> bytes:
        """Returns the file's bytes."""
        import flatbuffers  # type: ignore[import-untyped]

        schema = self._schema
        graph = schema.SubGraphT()
        graph.name = b"main"
        graph.tensors = self._tensors
        graph.operators = self._operators
        graph.inputs = list(inputs)
        graph.outputs = list(outputs)

        model = schema.ModelT()
        model.version = 3
        model.description = b"edgesdk.testing"
        model.subgraphs = [graph]
        model.buffers = self._buffers
        model.operatorCodes = []
        for number, custom in self._codes:
            code = schema.OperatorCodeT()
            code.builtinCode = number
            code.version = 1
            code.deprecatedBuiltinCode = min(number, 127)
            if custom:
                code.customCode = custom.encode()
            model.operatorCodes.append(code)

        builder = flatbuffers.Builder(1024)
        builder.Finish(model.Pack(builder), b"TFL3")
        return bytes(builder.Output())
