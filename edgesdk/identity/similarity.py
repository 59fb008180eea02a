"""Measures the similarity of people's appearance, with a metric learnt from the site's
own images.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection

import numpy as np
from numpy.typing import NDArray

Vector = NDArray[np.float32]

# Until tracks have told how alike the pictures of one person are.
_USUAL, _GUESSES = 0.9, 3
_REMEMBERED = 1000
# What all people's embeddings have in common counts as known once so many tracks were seen.
_COMMON = 5
# So many differences between pictures of one person are kept.
_CHANGES = 100


class PersonSimilarity:
    """Compares embeddings by what tells people apart. Not thread-safe.

    What all people have in common does not count, and what changes from one picture of somebody to
    the next (pose, light, what is behind them) counts less: the inverse covariance within tracks
    (M. Koestinger et al., "Large scale metric learning from equivalence constraints", CVPR 2012).

    least: from which similarity two are one person; None: as alike as a track's first picture and
    its later ones are in the mean.
    """

    def __init__(self, least: float | None = None) -> None:
        self.least = _USUAL if least is None else least
        self._learns, self._compared = least is None, _GUESSES
        self._sum: Vector = np.zeros(1, np.float32)
        self._tracks = 0
        self._changes: deque[Vector] = deque(maxlen=_CHANGES)
        self._weights: tuple[Vector, Vector] | None = None

    def learn(self, vector: Vector, track: Collection[Vector]) -> None:
        """Learns from the next picture of a *track*, of which the earlier ones are given."""
        if not self._learns:
            return
        if self._sum.shape != vector.shape:
            self._sum, self._tracks = np.zeros_like(vector), 0
            self._changes.clear()
        if not track:
            self._sum, self._tracks = self._sum + vector, self._tracks + 1
            return
        self._compared = min(self._compared + 1, _REMEMBERED)
        self.least += (self.of(vector, [next(iter(track))]) - self.least) / self._compared
        self._changes.append(vector - np.mean(list(track), axis=0))
        self._weights = None

    def of(self, vector: Vector, others: Collection[Vector]) -> float:
        """Returns the cosine, in that measure, between *vector* and the mean of *others*, all of
        length 1. Other numbers of dimensions, which a peer may have sent, are not alike."""
        same = [other for other in others if other.shape == vector.shape]
        if not same:
            return -1.0
        common = self._sum / (self._tracks + _COMMON)
        both = np.stack([vector, np.mean(same, axis=0)]) - common
        products = both @ both.T
        if self._changes and self._changes[0].shape == vector.shape:
            changes, weights = self._weighted()
            along = both @ changes.T
            products = products - along @ weights @ along.T
        return float(products[0, 1] / max(1e-9, np.sqrt(products[0, 0] * products[1, 1])))

    def _weighted(self) -> tuple[Vector, Vector]:
        """Returns the changes, and how much less what lies along them counts."""
        if self._weights is None:
            changes = np.stack(list(self._changes))
            products = changes @ changes.T
            usual = max(1e-9, float(np.trace(products)) / len(changes))
            self._weights = changes, np.linalg.inv(products + usual * np.eye(len(changes)))
        return self._weights
