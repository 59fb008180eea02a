"""Reads a model file's shapes, names and metadata with OpenVINO, before compilation.

:func:`give_real_outputs` and :func:`skip_needless_resizing` modify the network that is compiled.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from edgesdk.errors import ModelInvalid
from edgesdk.inference.backend import batched
from edgesdk.inference.model_file import ModelFile, card_shapes

if TYPE_CHECKING:
    import openvino as ov  # type: ignore[import-untyped]

_READERS = {".xml": "ir", ".onnx": "onnx", ".pb": "tf", ".tflite": "tflite"}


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
    scores, priors = (layer.input_value(i).partial_shape for i in (1, 2))
    if stated_count > 0 or scores.is_dynamic or priors.is_dynamic:
        return max(stated_count, 0)
    return int(4 * scores[-1].get_length() // priors[-1].get_length())


def _card_dims(port: Any, card_shape: tuple[int, ...], batch: int) -> list[Any]:
    own = port.partial_shape
    if not own.rank.is_static or own.rank.get_length() != len(card_shape):
        return list(batched(card_shape, batch))  # reshape() reports the error
    dims = [own[axis] if size < 0 else size for axis, size in enumerate(card_shape)]
    if card_shape and card_shape[0] >= 0:
        dims[0] = card_shape[0] * batch
    return dims


def input_shapes(network: ov.Model, model: ModelFile, batch: int) -> dict[Any, Any]:
    """The shape of each input at *batch*: the card's, else the file's with an open axis 0 as 1."""
    import openvino as ov  # the adapter imported it first, without its telemetry

    shapes: dict[Any, Any] = {}
    card_input_shapes = card_shapes(model, [names_of(port) for port in network.inputs])
    for port, card_shape in zip(network.inputs, card_input_shapes, strict=True):
        if card_shape is not None:
            shapes[port] = ov.PartialShape(_card_dims(port, card_shape, batch))
            continue
        dims = list(port.partial_shape) if port.partial_shape.rank.is_static else []
        if dims:
            first = 1 if dims[0].is_dynamic else dims[0].get_length()
            dims[0] = ov.Dimension(first * batch)
        shapes[port] = ov.PartialShape(dims) if dims else port.partial_shape
    return shapes


def names_of(port: Any) -> list[str]:
    """Returns the names of a model's input or output, the most likely one first.

    TensorFlow's end in ``:0``, which cards leave out; inner names have a path.
    """
    names = sorted(port.names, key=lambda n: ("/" in n, len(n), n))
    if not names:
        # an output is named after the layer that produces it
        names = [port.node.friendly_name.partition("/sink_port_")[0]]
    bare = [n[:-2] for n in names if n.endswith(":0") and n[:-2] not in names]
    return names + bare


def give_real_outputs(network: ov.Model) -> None:
    """Dequantises the quantised outputs of a TFLite file to float32.

    OpenVINO would return the integers without their quantisation parameters.
    """
    for port in network.outputs:
        quantised = port.node.input_value(0)
        source = quantised.get_node()
        steps = source.input_values()[0].get_node() if source.get_type_name() == "Convert" else None
        if steps is None or steps.get_type_name() != "FakeQuantize":
            continue
        for ends, real_input in ((3, 1), (4, 2)):  # a quantising layer
            steps.input(ends).replace_source_output(steps.input_value(real_input))
        steps.output(0).set_names(port.names)
        port.node.input(0).replace_source_output(steps.output(0))


def skip_needless_resizing(network: ov.Model, core: ov.Core) -> None:
    """Removes loops that resize each image to its existing size and return its shape.

    Detectors from TensorFlow's Object Detection API begin with such a loop, which takes a tenth of
    the inference time. A loop is removed only if it leaves both noise and its negative unchanged.
    """
    if any(port.partial_shape.is_dynamic for port in network.inputs):
        return
    for loop in network.get_ordered_ops():
        if loop.get_type_name() == "Loop" and any(
            inner.get_type_name() == "Interpolate" for inner in loop.get_function().get_ops()
        ):
            _replace_if_idle(network, loop, core)


def _replace_if_idle(network: ov.Model, loop: Any, core: ov.Core) -> None:
    import openvino as ov

    copy = network.clone()
    copied_loop = next(op for op in copy.get_ops() if op.friendly_name == loop.friendly_name)
    used = [port for port in loop.outputs() if port.get_target_inputs()]
    rng = np.random.default_rng(20261223)
    noise = [rng.integers(0, 256, tuple(port.shape)) for port in network.inputs]
    try:
        isolated_model = ov.Model(
            [copied_loop.output(port.index) for port in used], copy.get_parameters()
        )
        compiled = core.compile_model(isolated_model, "CPU")
        first, second = (
            [np.copy(value) for value in compiled(inputs).values()]
            for inputs in (noise, [255 - values for values in noise])
        )
    except RuntimeError:  # the loop has inputs other than the images
        return
    replacements = []
    for port, first_output, other in zip(used, first, second, strict=True):
        same = [n for n, values in enumerate(noise) if np.array_equal(first_output, values)]
        if same and np.array_equal(other, 255 - noise[same[0]]):
            image_input = network.get_parameters()[same[0]]
            replacements.append(ov.opset13.convert(image_input, port.element_type.to_string()))
        elif np.array_equal(first_output, other):
            replacements.append(ov.opset13.constant(first_output))
        else:
            return
    for port, source in zip(used, replacements, strict=True):
        for target in port.get_target_inputs():
            target.replace_source_output(source.output(0))
