"""Feeds one model's outputs to another: heads on a shared backbone."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import CardError, ModelInvalid
from edgesdk.models.card import ModelCard, layout_of
from edgesdk.models.card_schema import InputTensor
from edgesdk.models.preprocess import Geometry
from edgesdk.values import RawOutputs


class FeatureEncoder:
    """Fills the inputs of a head with its backbone's outputs. Thread-safe.

    It replaces the :class:`~edgesdk.models.preprocess.ImageEncoder` of other models. Its width and
    height are those of the backbone's image input.
    """

    form = 0

    def __init__(self, card: ModelCard, inputs: Sequence[InputTensor]) -> None:
        self._card = card
        self._inputs = inputs
        self.image_bytes = sum(
            math.prod(spec.shape[1:]) * np.dtype(spec.dtype).itemsize for spec in inputs
        )
        self.width, self.height = _image_size(card)

    def encode(
        self, values: Sequence[RawOutputs], batch: int
    ) -> tuple[dict[str, NDArray[Any]], list[Geometry]]:
        """Returns the tensors by name, zero-padded, and each image's geometry.

        Raises ModelInvalid if the backbone's outputs do not match the head's inputs.
        """
        feeds = {}
        for spec in self._inputs:
            name = spec.output or spec.name
            parts = [self._part(value, name, spec) for value in values]
            if batch > len(parts):
                parts.append(np.zeros((batch - len(parts), *parts[0].shape[1:]), spec.dtype))
            feeds[spec.name] = parts[0] if len(parts) == 1 else np.concatenate(parts)
        return feeds, [Geometry(*value.geometry) for value in values]

    def shrink(self, values: Sequence[RawOutputs]) -> list[RawOutputs]:
        """Returns *values* unchanged, since they hold no ring slot."""
        return list(values)

    def check(self, image: NDArray[Any]) -> None:
        """Raises ModelInvalid: heads run where their backbone ran, and take no images."""
        raise ModelInvalid(f"{self._card.name} takes the outputs of another model, not images")

    def example(self) -> RawOutputs:
        """Returns features to try the head with, the same each time."""
        draw = np.random.default_rng(0).standard_normal
        arrays = {
            spec.output or spec.name: draw((1, *spec.shape[1:])).astype(spec.dtype)
            for spec in self._inputs
        }
        return RawOutputs(arrays, (self.width, self.height, 0.0, 0.0, 1.0, 1.0))

    def _part(self, value: RawOutputs, name: str, spec: InputTensor) -> NDArray[Any]:
        array = value.arrays.get(name)
        if array is None:
            available = ", ".join(map(repr, value.arrays))
            raise ModelInvalid(
                f"{self._card.name} takes the output {name!r} of {self._card.document.backbone}, "
                f"which has {available}"
            )
        shape = tuple(spec.shape[1:])
        if array.size != math.prod(shape):
            raise ModelInvalid(
                f"{self._card.name} takes {name!r} as {list(shape)}, but "
                f"{self._card.document.backbone} produces {list(array.shape[1:])}"
            )
        return np.asarray(array, spec.dtype).reshape(1, *shape)


def _image_size(card: ModelCard) -> tuple[int, int]:
    """Returns the width and height of the first backbone's image input; 1, 1 if unknown."""
    while card.backbone is not None:
        card = card.backbone
    inputs = card.inputs_of(card.variants[0])
    spec = next((tensor for tensor in inputs if tensor.constant is None), None)
    if spec is None or card.document.backbone:
        return 1, 1

    layout = layout_of(spec)
    if layout is None:
        raise CardError(f"{card.path}: neither NHWC nor NCHW; set layout")
    return spec.shape[layout.index("W")], spec.shape[layout.index("H")]
