"""Reads a model file's shapes, names and metadata with OpenVINO, before compilation.

:func:`dequantise_outputs` and :func:`skip_needless_resizing` modify the network that is compiled.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import ModelInvalid
from edgesdk.inference.backend import batched
from edgesdk.inference.model_file import ModelFile, card_shapes

if TYPE_CHECKING:
    import openvino as ov  # type: ignore[import-untyped]

_READERS = {".xml": "ir", ".onnx": "onnx", ".pb": "tf", ".tflite": "tflite"}
# The inputs of a FakeQuantize layer: each limit of its output range, with that of its input range.
_OUTPUT_AND_INPUT_LIMITS = ((3, 1), (4, 2))
_NOISE_SEED = 20261223


def check_format(path: Path) -> None:
    """Raises ModelInvalid if a file's content does not match its suffix. OpenVINO would try all of
    its formats, some of which print errors to the terminal.
    """
    from openvino.frontend import FrontEndManager  # type: ignore[import-untyped]

    reader = FrontEndManager().load_by_framework(_READERS[path.suffix.lower()])
    if not reader.supported(str(path)):
        kind = path.suffix.lstrip(".")
        raise ModelInvalid(
            f"OpenVINO cannot read {path}: it is damaged, or not a model in the format {kind}"
        )


def metadata_of(network: ov.Model) -> dict[str, str]:
    """Returns the metadata from ModelAPI and ONNX exporters, ``num_classes`` of the DetectionOutput
    layer, and ``MO_version`` if Model Optimizer created the file.
    """
    metadata: dict[str, str] = {}
    if network.has_rt_info("MO_version"):
        metadata["MO_version"] = str(network.get_rt_info("MO_version").value)

    for section in ("framework", "model_info"):
        try:
            values = network.get_rt_info([section]).astype(dict)
        except RuntimeError:  # it has no such section
            continue
        for key, value in values.items():
            text = getattr(value, "value", value)
            if isinstance(text, str | int | float | bool):
                metadata[key] = str(text)

    for layer in network.get_ops():
        if layer.get_type_name() == "DetectionOutput":
            metadata["num_classes"] = str(_classes_of(layer))
    return metadata


def _classes_of(layer: Any) -> int:
    """Derives the class count, which newer layer versions omit: there is one score per class, and 4
    numbers per prior.
    """
    stated_count = int(layer.get_attributes().get("num_classes", 0))
    scores_shape = layer.input_value(1).partial_shape
    priors_shape = layer.input_value(2).partial_shape
    if stated_count > 0 or scores_shape.is_dynamic or priors_shape.is_dynamic:
        return max(stated_count, 0)
    return int(4 * scores_shape[-1].get_length() // priors_shape[-1].get_length())


def _card_dims(port: Any, card_shape: tuple[int, ...], batch: int) -> list[Any]:
    """Returns the card's dimensions at *batch*, with the file's where the card has none."""
    file_shape = port.partial_shape
    if not file_shape.rank.is_static or file_shape.rank.get_length() != len(card_shape):
        return list(batched(card_shape, batch))  # reshape() reports the error

    dims = [file_shape[axis] if size < 0 else size for axis, size in enumerate(card_shape)]
    if card_shape and card_shape[0] >= 0:
        dims[0] = card_shape[0] * batch
    return dims


def input_shapes(network: ov.Model, model: ModelFile, batch: int) -> dict[Any, Any]:
    """Returns the shape of each input at *batch*, by port: the card's, or else the file's, in which
    a dynamic axis 0 counts as 1."""
    import openvino as ov  # the adapter imported it first, without its telemetry

    shapes: dict[Any, Any] = {}
    card_input_shapes = card_shapes(model, [names_of(port) for port in network.inputs])
    for port, card_shape in zip(network.inputs, card_input_shapes, strict=True):
        if card_shape is not None:
            shapes[port] = ov.PartialShape(_card_dims(port, card_shape, batch))
            continue

        dims = list(port.partial_shape) if port.partial_shape.rank.is_static else []
        if dims:
            single_size = 1 if dims[0].is_dynamic else dims[0].get_length()
            dims[0] = ov.Dimension(single_size * batch)
        shapes[port] = ov.PartialShape(dims) if dims else port.partial_shape
    return shapes


def names_of(port: Any) -> list[str]:
    """Returns the names of a model's input or output, the most likely one first.

    Names with a ``/`` belong to inner layers, so they come later. TensorFlow's names end in ``:0``,
    which cards leave out, so they are also listed without it.
    """
    names = sorted(port.names, key=lambda name: ("/" in name, len(name), name))
    if not names:
        # An output is named after the layer that produces it.
        names = [port.node.friendly_name.partition("/sink_port_")[0]]

    bare_names = [name.removesuffix(":0") for name in names]
    return names + [name for name in bare_names if name not in names]


def dequantise_outputs(network: ov.Model) -> None:
    """Dequantises the quantised outputs of a TFLite file to float32.

    OpenVINO would return the integers without their quantisation parameters.
    """
    for port in network.outputs:
        # A quantised output is a FakeQuantize layer, followed by a Convert to integers.
        producer = port.node.input_value(0).get_node()
        if producer.get_type_name() != "Convert":
            continue
        quantiser = producer.input_values()[0].get_node()
        if quantiser.get_type_name() != "FakeQuantize":
            continue

        # Make it map its levels back to the real range, and bypass the Convert.
        for output_limit, input_limit in _OUTPUT_AND_INPUT_LIMITS:
            quantiser.input(output_limit).replace_source_output(quantiser.input_value(input_limit))
        quantiser.output(0).set_names(port.names)
        port.node.input(0).replace_source_output(quantiser.output(0))


def skip_needless_resizing(network: ov.Model, core: ov.Core) -> None:
    """Removes loops that resize each image to its existing size and return its shape.

    Detectors from TensorFlow's Object Detection API begin with such a loop, which takes a tenth of
    the inference time. A loop is removed only if it leaves both noise and its negative unchanged.
    """
    if any(port.partial_shape.is_dynamic for port in network.inputs):
        return
    for layer in network.get_ordered_ops():
        if _is_resizing_loop(layer):
            _bypass_if_needless(network, layer, core)


def _is_resizing_loop(layer: Any) -> bool:
    if layer.get_type_name() != "Loop":
        return False
    return any(inner.get_type_name() == "Interpolate" for inner in layer.get_function().get_ops())


def _bypass_if_needless(network: ov.Model, loop: Any, core: ov.Core) -> None:
    """Bypasses *loop* if each of its outputs is either an input of the network or a constant."""
    import openvino as ov

    used_ports = [port for port in loop.outputs() if port.get_target_inputs()]
    rng = np.random.default_rng(_NOISE_SEED)
    noise = [rng.integers(0, 256, tuple(port.shape)) for port in network.inputs]
    negative = [255 - image for image in noise]

    network_copy = network.clone()
    loop_copy = next(op for op in network_copy.get_ops() if op.friendly_name == loop.friendly_name)
    try:
        loop_model = ov.Model(
            [loop_copy.output(port.index) for port in used_ports], network_copy.get_parameters()
        )
        compiled = core.compile_model(loop_model, "CPU")
        noise_outputs = [np.copy(output) for output in compiled(noise).values()]
        negative_outputs = [np.copy(output) for output in compiled(negative).values()]
    except RuntimeError:  # the loop has inputs other than the images
        return

    replacements = []
    for port, of_noise, of_negative in zip(
        used_ports, noise_outputs, negative_outputs, strict=True
    ):
        input_index = _index_of(of_noise, noise)
        if input_index is not None and np.array_equal(of_negative, negative[input_index]):
            image_input = network.get_parameters()[input_index]
            replacements.append(ov.opset13.convert(image_input, port.element_type.to_string()))
        elif np.array_equal(of_noise, of_negative):
            replacements.append(ov.opset13.constant(of_noise))
        else:
            return

    for port, replacement in zip(used_ports, replacements, strict=True):
        for consumer in port.get_target_inputs():
            consumer.replace_source_output(replacement.output(0))


def _index_of(array: NDArray[Any], candidates: Sequence[NDArray[Any]]) -> int | None:
    for index, candidate in enumerate(candidates):
        if np.array_equal(array, candidate):
            return index
    return None
