"""Measures the similarity of people's appearance, with a metric learnt from the site's images."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection

import numpy as np
from numpy.typing import NDArray

Vector = NDArray[np.float32]

# A learnt threshold is a running mean of similarities. It starts at the default, which has the
# weight of a few samples, and its memory is limited.
_DEFAULT_THRESHOLD = 0.9
_DEFAULT_THRESHOLD_SAMPLES = 3
_MAX_THRESHOLD_SAMPLES = 1000
# The mean embedding of all people starts at zero, which has the weight of this many tracks.
_ZERO_MEAN_TRACKS = 5
# The number of within-track differences that are kept.
_MAX_DIFFERENCES = 100
_EPSILON = 1e-9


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
        self._is_learning = threshold is None
        self._threshold_samples = _DEFAULT_THRESHOLD_SAMPLES
        self._first_embeddings_sum: Vector = np.zeros(1, np.float32)  # one term for each track
        self._track_count = 0
        # Each is an embedding minus the mean of its track's earlier ones.
        self._differences: deque[Vector] = deque(maxlen=_MAX_DIFFERENCES)
        self._variation_cache: tuple[Vector, Vector] | None = None

    def learn(self, vector: Vector, track: Collection[Vector]) -> None:
        """Learns from *vector*, the next embedding of a *track*, given its earlier ones."""
        if not self._is_learning:
            return
        if self._first_embeddings_sum.shape != vector.shape:
            self._first_embeddings_sum = np.zeros_like(vector)
            self._track_count = 0
            self._differences.clear()

        if not track:
            self._first_embeddings_sum = self._first_embeddings_sum + vector
            self._track_count += 1
            return

        self._threshold_samples = min(self._threshold_samples + 1, _MAX_THRESHOLD_SAMPLES)
        similarity_to_first = self.score(vector, [next(iter(track))])
        self.threshold += (similarity_to_first - self.threshold) / self._threshold_samples

        self._differences.append(vector - np.mean(list(track), axis=0))
        self._variation_cache = None

    def score(self, vector: Vector, others: Collection[Vector]) -> float:
        """Returns the cosine similarity, in this metric, of *vector* and the mean of *others*.

        All are unit vectors. Vectors of another dimension, which a peer may send, never match.
        """
        comparable = [other for other in others if other.shape == vector.shape]
        if not comparable:
            return -1.0

        population_mean = self._first_embeddings_sum / (self._track_count + _ZERO_MEAN_TRACKS)
        pair = np.stack([vector, np.mean(comparable, axis=0)]) - population_mean
        gram = pair @ pair.T  # [2, 2]: the inner products of the pair
        if self._differences and self._differences[0].shape == vector.shape:
            differences, weights = self._variation_weights()
            projections = pair @ differences.T
            gram = gram - projections @ weights @ projections.T
        return float(gram[0, 1] / max(_EPSILON, np.sqrt(gram[0, 0] * gram[1, 1])))

    def _variation_weights(self) -> tuple[Vector, Vector]:
        """Returns the within-track differences ``[n, dimensions]``, and the matrix ``[n, n]`` that
        down-weights projections onto them."""
        if self._variation_cache is None:
            differences = np.stack(list(self._differences))
            gram = differences @ differences.T
            mean_variance = max(_EPSILON, float(np.trace(gram)) / len(differences))
            weights = np.linalg.inv(gram + mean_variance * np.eye(len(differences)))
            self._variation_cache = differences, weights
        return self._variation_cache
