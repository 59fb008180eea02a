"""Measures the similarity of people's appearance, with a metric learnt from the site's
own images.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection

import numpy as np
from numpy.typing import NDArray

Vector = NDArray[np.float32]

# The threshold until one has been learnt from tracks.
_DEFAULT_THRESHOLD, _GUESSES = 0.9, 3
_REMEMBERED = 1000
# The mean embedding of all people is considered known after this many tracks.
_COMMON = 5
# The number of within-track differences that are kept.
_CHANGES = 100


class PersonSimilarity:
    """Compares embeddings with a metric that emphasises differences between people. Not
    thread-safe.

    The component common to all people is removed. Variation between images of one person (pose,
    lighting, background) is down-weighted by the inverse covariance within tracks (M. Koestinger et
    al., "Large scale metric learning from equivalence constraints", CVPR 2012).

    *threshold* is the match threshold. None uses the mean similarity between a track's first image
    and its later ones.
    """

    def __init__(self, threshold: float | None = None) -> None:
        self.threshold = _DEFAULT_THRESHOLD if threshold is None else threshold
        self._learns, self._compared = threshold is None, _GUESSES
        self._sum: Vector = np.zeros(1, np.float32)
        self._tracks = 0
        self._changes: deque[Vector] = deque(maxlen=_CHANGES)
        self._weights: tuple[Vector, Vector] | None = None

    def learn(self, vector: Vector, track: Collection[Vector]) -> None:
        """Learns from the next embedding of a *track*, given its earlier ones."""
        if not self._learns:
            return
        if self._sum.shape != vector.shape:
            self._sum, self._tracks = np.zeros_like(vector), 0
            self._changes.clear()
        if not track:
            self._sum, self._tracks = self._sum + vector, self._tracks + 1
            return
        self._compared = min(self._compared + 1, _REMEMBERED)
        self.threshold += (
            self.score(vector, [next(iter(track))]) - self.threshold
        ) / self._compared
        self._changes.append(vector - np.mean(list(track), axis=0))
        self._weights = None

    def score(self, vector: Vector, others: Collection[Vector]) -> float:
        """Returns the cosine similarity, in this metric, of *vector* and the mean of *others*.

        All are unit vectors. Vectors of another dimension, which a peer may send, never match.
        """
        same = [other for other in others if other.shape == vector.shape]
        if not same:
            return -1.0
        common = self._sum / (self._tracks + _COMMON)
        pair = np.stack([vector, np.mean(same, axis=0)]) - common
        products = pair @ pair.T
        if self._changes and self._changes[0].shape == vector.shape:
            changes, weights = self._variation_weights()
            along = pair @ changes.T
            products = products - along @ weights @ along.T
        return float(products[0, 1] / max(1e-9, np.sqrt(products[0, 0] * products[1, 1])))

    def _variation_weights(self) -> tuple[Vector, Vector]:
        """Returns the directions of within-track variation, and their down-weighting."""
        if self._weights is None:
            changes = np.stack(list(self._changes))
            products = changes @ changes.T
            mean_variance = max(1e-9, float(np.trace(products)) / len(changes))
            self._weights = changes, np.linalg.inv(products + mean_variance * np.eye(len(changes)))
        return self._weights
