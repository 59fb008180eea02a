"""Converts SigLIP's published weights to two ONNX graphs with 8-bit matrices.

Both are transformers of the same form; see ``modeling_siglip.py`` of Hugging Face's Transformers.
Only one matrix is in memory at a time.
"""

from __future__ import annotations

import json
import math
import shutil
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import onnx
from numpy.typing import NDArray
from onnx import helper, numpy_helper

from edgesdk.models.siglip import files
from edgesdk.models.siglip.files import DIMENSIONS, IMAGE_SIDE, TOKENS

_HEADS = 12
_HEAD_DIMENSIONS = DIMENSIONS // _HEADS
_EPSILON = 1e-6
_OPSET = 20  # the first with Gelu
_IR_VERSION = 9
_PAGE_BYTES = 4096  # ONNX Runtime maps weights that begin at a page
_VOCABULARY_CHUNK_ROWS = 4096
_LENGTH = struct.Struct("<Q")

_Array = NDArray[Any]


class _Checkpoint:
    """Maps the float32 tensors of a safetensors *file*, whose digest has been checked."""

    def __init__(self, file: Path) -> None:
        self._file = file
        with file.open("rb") as stream:
            (header_bytes,) = _LENGTH.unpack(stream.read(_LENGTH.size))
            self.entries: dict[str, Any] = json.loads(stream.read(header_bytes))
        self._data_offset = _LENGTH.size + header_bytes

    def tensor(self, name: str) -> _Array:
        entry = self.entries[name]
        offset = self._data_offset + entry["data_offsets"][0]
        return np.memmap(self._file, "<f4", "r", offset, tuple(entry["shape"]))


def convert(source: Path, folder: Path) -> None:
    """Replaces the files in *folder* by those converted from *source*. Raises OSError."""
    shutil.rmtree(folder, ignore_errors=True)  # a running node may have mapped the old ones
    folder.mkdir(parents=True)
    checkpoint = _Checkpoint(source / files.CHECKPOINT)

    shutil.copyfile(source / files.TOKENIZER, folder / files.TOKENIZER)
    _write_vocabulary(checkpoint, folder / files.VOCABULARY)
    _write_graph(checkpoint, "vision_model", _image_encoder, folder / files.IMAGE_GRAPH)
    _write_graph(checkpoint, "text_model", _text_encoder, folder / files.TEXT_GRAPH)


def _write_vocabulary(checkpoint: _Checkpoint, file: Path) -> None:
    name = "text_model.embeddings.token_embedding.weight"
    with file.open("wb") as stream:
        for first in range(0, len(checkpoint.tensor(name)), _VOCABULARY_CHUNK_ROWS):
            embeddings = checkpoint.tensor(name)[first : first + _VOCABULARY_CHUNK_ROWS]
            rows = np.empty(len(embeddings), files.VOCABULARY_ROW)
            rows["values"], rows["scale"] = _quantised(embeddings, bits=8)
            stream.write(rows.tobytes())


def _quantised(matrix: _Array, *, bits: int) -> tuple[_Array, _Array]:
    """Returns the int8 values of *matrix*, and the scale of each of its rows."""
    largest_value = 2 ** (bits - 1) - 1
    scales = np.maximum(np.abs(matrix).max(axis=1), _EPSILON**2) / np.float32(largest_value)
    return np.rint(matrix / scales[:, None]).astype(np.int8), scales


class _Graph:
    """Collects the nodes of one *tower* of the model. Its methods take and return tensors' names.

    Large constants are appended to the open file *weights*.
    """

    def __init__(self, checkpoint: _Checkpoint, tower: str, weights: BinaryIO) -> None:
        self.nodes: list[onnx.NodeProto] = []
        self.constants: list[onnx.TensorProto] = []
        self._checkpoint = checkpoint
        self._tower = tower
        self._weights = weights

    def parameter(self, name: str) -> _Array:
        return self._checkpoint.tensor(f"{self._tower}.{name}")

    def add(self, operator: str, *inputs: str | _Array, **attributes: Any) -> str:
        output = f"{operator}{len(self.nodes)}"
        names = [value if isinstance(value, str) else self._constant(value) for value in inputs]
        self.nodes.append(helper.make_node(operator, names, [output], **attributes))
        return output

    def _constant(self, values: _Array) -> str:
        name = f"constant{len(self.constants)}"
        if values.nbytes < _PAGE_BYTES:
            self.constants.append(numpy_helper.from_array(np.asarray(values), name))
            return name

        self._weights.write(bytes(-self._weights.tell() % _PAGE_BYTES))
        tensor = onnx.TensorProto(
            name=name,
            dims=values.shape,
            data_type=helper.np_dtype_to_tensor_dtype(values.dtype),
            data_location=onnx.TensorProto.EXTERNAL,
        )
        tensor.external_data.add(key="location", value=Path(self._weights.name).name)
        tensor.external_data.add(key="offset", value=str(self._weights.tell()))
        tensor.external_data.add(key="length", value=str(self._weights.write(values.tobytes())))
        self.constants.append(tensor)
        return name

    def reshape(self, tensor: str, *shape: int) -> str:
        return self.add("Reshape", tensor, np.array(shape, np.int64))

    def normalise(self, tokens: str, layer: str) -> str:
        scale = self.parameter(f"{layer}.weight")
        bias = self.parameter(f"{layer}.bias")
        return self.add("LayerNormalization", tokens, scale, bias, epsilon=_EPSILON)

    def linear(self, tokens: str, layer: str) -> str:
        weight = self.parameter(f"{layer}.weight")
        return self.project(tokens, weight, self.parameter(f"{layer}.bias"))

    def project(self, tokens: str, weight: _Array, bias: _Array) -> str:
        """Computes a linear layer in integers."""
        # A few tokens have huge values, so each token gets a scale of its own.
        largest = self.add("ReduceMax", self.add("Abs", tokens), np.array([-1], np.int64))
        token_scales = self.add("Add", largest, np.array(_EPSILON, np.float32))
        self.add("DynamicQuantizeLinear", self.add("Div", tokens, token_scales))
        quantiser = self.nodes[-1]
        quantiser.output.extend([f"{quantiser.output[0]}_{part}" for part in ("scale", "zero")])
        integers, scale, zero_point = quantiser.output

        # With eight bits, the 16-bit sums of an x86 CPU without VNNI would saturate.
        values, scales = _quantised(weight, bits=7)
        sums = self.add("MatMulInteger", integers, values.T, zero_point)
        floats = self.add("Cast", sums, to=onnx.TensorProto.FLOAT)
        product = self.add("Mul", floats, self.add("Mul", scale, scales))
        return self.add("Add", self.add("Mul", product, token_scales), bias)

    def attend(self, queries: str, keys: str, values: str) -> str:
        def by_head(tokens: str, order: list[int]) -> str:
            split = self.reshape(tokens, 1, -1, _HEADS, _HEAD_DIMENSIONS)
            return self.add("Transpose", split, perm=order)

        scores = self.add("MatMul", by_head(queries, [0, 2, 1, 3]), by_head(keys, [0, 2, 3, 1]))
        scores = self.add("Div", scores, np.array(math.sqrt(_HEAD_DIMENSIONS), np.float32))
        mixed = self.add("MatMul", self.add("Softmax", scores), by_head(values, [0, 2, 1, 3]))
        return self.reshape(self.add("Transpose", mixed, perm=[0, 2, 1, 3]), 1, -1, DIMENSIONS)

    def feed_forward(self, tokens: str, block: str, normalisation: str) -> str:
        hidden = self.linear(self.normalise(tokens, f"{block}.{normalisation}"), f"{block}.mlp.fc1")
        hidden = self.add("Gelu", hidden, approximate="tanh")
        return self.add("Add", tokens, self.linear(hidden, f"{block}.mlp.fc2"))

    def encode(self, tokens: str) -> str:
        """Applies the positions and all blocks to *tokens*, ``[1, count, DIMENSIONS]``."""
        tokens = self.add("Add", tokens, self.parameter("embeddings.position_embedding.weight"))
        for block in self._blocks():
            normalised = self.normalise(tokens, f"{block}.layer_norm1")
            parts = [self.linear(normalised, f"{block}.self_attn.{part}_proj") for part in "qkv"]
            attended = self.linear(self.attend(*parts), f"{block}.self_attn.out_proj")
            tokens = self.feed_forward(self.add("Add", tokens, attended), block, "layer_norm2")
        return tokens

    def _blocks(self) -> list[str]:
        ending = ".layer_norm1.weight"
        names = self._checkpoint.entries
        count = sum(name.startswith(self._tower) and name.endswith(ending) for name in names)
        return [f"encoder.layers.{number}" for number in range(count)]


def _image_encoder(graph: _Graph) -> tuple[list[int], str]:
    """Its input is an RGB image with values from -1 to 1."""
    kernel = graph.parameter("embeddings.patch_embedding.weight")
    bias = graph.parameter("embeddings.patch_embedding.bias")
    patches = graph.add("Conv", "input", kernel, bias, strides=kernel.shape[2:])
    tokens = graph.add("Transpose", graph.reshape(patches, 1, DIMENSIONS, -1), perm=[0, 2, 1])
    tokens = graph.normalise(graph.encode(tokens), "post_layernorm")

    # A learnt query pools the patches. Its three projections are stored as one.
    probe = graph.add("Identity", graph.parameter("head.probe"))
    weights = np.split(graph.parameter("head.attention.in_proj_weight"), 3)
    biases = np.split(graph.parameter("head.attention.in_proj_bias"), 3)
    parts = map(graph.project, (probe, tokens, tokens), weights, biases)
    pooled = graph.linear(graph.attend(*parts), "head.attention.out_proj")
    return [1, 3, IMAGE_SIDE, IMAGE_SIDE], graph.feed_forward(pooled, "head", "layernorm")


def _text_encoder(graph: _Graph) -> tuple[list[int], str]:
    """Its input has the tokens' rows of the vocabulary. The last token stands for the text."""
    last_token = graph.add("Gather", graph.encode("input"), np.array([-1], np.int64), axis=1)
    vector = graph.linear(graph.normalise(last_token, "final_layer_norm"), "head")
    return [1, TOKENS, DIMENSIONS], vector


def _write_graph(
    checkpoint: _Checkpoint,
    tower: str,
    build: Callable[[_Graph], tuple[list[int], str]],
    file: Path,
) -> None:
    """*build* returns the shape of the graph's input, and the name of its output."""
    with file.with_suffix(".weights").open("wb") as weights:
        graph = _Graph(checkpoint, tower, weights)
        input_shape, output = build(graph)

    inputs = [helper.make_tensor_value_info("input", onnx.TensorProto.FLOAT, input_shape)]
    outputs = [helper.make_tensor_value_info(output, onnx.TensorProto.FLOAT, [1, 1, DIMENSIONS])]
    model = helper.make_model(
        helper.make_graph(graph.nodes, tower, inputs, outputs, graph.constants),
        opset_imports=[helper.make_opsetid("", _OPSET)],
        ir_version=_IR_VERSION,
    )
    file.write_bytes(model.SerializeToString())
