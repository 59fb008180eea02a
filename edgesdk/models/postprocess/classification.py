"""Decodes whole-image outputs: scores to the top classes, and vectors to embeddings."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.models.card_schema import Classify, Embed
from edgesdk.models.postprocess.boxes import sigmoid, softmax
from edgesdk.values import Classification, Embedding


def classify(
    scores: NDArray[Any],
    images: int,
    spec: Classify,
    labels: Mapping[int, str],
    width: int | None = None,
) -> Iterator[Classification]:
    """Returns the best ``spec.top`` classes of each image; scores: see :func:`rows_of`."""
    for row in rows_of(scores, images, width):
        values = activate(row, spec)
        if values.size == 1 and len(labels) == 2:  # "no" and "yes": the model outputs the second
            values = np.array([1 - values[0], values[0]])
        best = np.argsort(-values, kind="stable")[: spec.top]
        ids = [int(i) + spec.class_offset for i in best]
        names = tuple(labels.get(i) or str(i) for i in ids)
        yield Classification(tuple(ids), names, tuple(float(v) for v in values[best]))


def activate(row: NDArray[Any], spec: Classify) -> NDArray[np.float32]:
    """Converts raw scores of one image to probabilities."""
    values: NDArray[np.float32] = row.astype(np.float32)
    activation = spec.activation
    if activation == "auto":
        # Not by their sum: quantised probabilities of 1000 classes may add up to anything near 1.
        are_probabilities = values.size > 0 and values.min() >= -1e-6 and values.max() <= 1.0001
        if are_probabilities:
            activation = "none"
        else:
            activation = "softmax" if values.size > 1 else "sigmoid"
    if activation == "sigmoid":
        return sigmoid(values)
    return softmax(values) if activation == "softmax" else values


def embed(
    vectors: NDArray[Any], images: int, spec: Embed, width: int | None = None
) -> Iterator[Embedding]:
    """Returns one vector per image, with unit length if the card requests it. A zero vector stays
    zero.
    """
    for row in rows_of(vectors, images, width):
        vector = row.astype(np.float32)
        if spec.normalise:
            vector /= max(float(np.linalg.norm(vector)), 1e-12)
        yield Embedding(vector)


def rows_of(array: NDArray[Any], images: int, width: int | None) -> NDArray[Any]:
    """Returns ``[images, n]`` with one row per image, ignoring axes of length 1, as in ``[1, n, 1,
    1]`` or ``[n]``.

    *width* is the number of values per image, if the runtime reports it. Otherwise axis 0 is the
    batch.
    """
    if width:
        return array.reshape(-1, width)[:images]
    if images == 1 and (array.ndim < 2 or array.size == array.shape[0]):
        return array.reshape(1, -1)
    return array.reshape(array.shape[0], -1)[:images]
