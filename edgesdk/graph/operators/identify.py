"""Assigns tracks an identity across cameras, from embeddings of a few of their crops.

The cameras share an :class:`~edgesdk.graph.identity.directory.IdentityDirectory`, to which the node
connects both operators. Without one, they select no crops and assign no identities.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from edgesdk.errors import GraphError
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.identity.directory import CameraIdentities
from edgesdk.graph.identity.similarity import Vector
from edgesdk.values import Detections, Embedding

__all__ = ["SKIPPED", "Identify", "TrackSample"]

SKIPPED = object()
"""Replaces the outputs for crops for which an overloaded node had no time."""


class TrackSample:
    """Selects the tracks to embed in this frame: each a few times while it is in view."""

    def __init__(self, *, classes: Sequence[str] = (), **_: Any) -> None:
        self.identities: CameraIdentities | None = None
        self._classes = {name.casefold() for name in classes}

    def step(self, tracks: Detections, info: FrameInfo) -> Detections:
        if self._classes:
            is_wanted = [label.casefold() in self._classes for label in tracks.labels]
            tracks = tracks.select(np.flatnonzero(is_wanted))

        due_rows = []
        if self.identities is not None:
            due_rows = self.identities.due(_ids_of(tracks), info.capture_utc_ns)
        return tracks.select(np.array(due_rows, np.int64))


class Identify:
    """Adds the column *name* with each track's identity, or None while it is unknown."""

    def __init__(self, *, name: str, **_: Any) -> None:
        self.identities: CameraIdentities | None = None
        self._name = name

    def step(
        self, tracks: Detections, sample: Detections, embeddings: Any, info: FrameInfo
    ) -> Detections:
        """*sample* has the tracks that :class:`TrackSample` selected, and *embeddings* has the
        embedder's output for them, or is :data:`SKIPPED`."""
        names: list[str | None] = [None] * len(tracks)
        if self.identities is not None:
            vectors: dict[int, Vector] = {}
            sampled_ids = _ids_of(sample)
            if embeddings is SKIPPED:
                self.identities.skip(sampled_ids, info.capture_utc_ns)
            else:
                vectors = dict(zip(sampled_ids, _vectors(embeddings, len(sample)), strict=True))
            names = self.identities.identify(_ids_of(tracks), vectors, info.capture_utc_ns)
        return tracks.with_attribute(self._name, tuple(names))


def _ids_of(tracks: Detections) -> list[int]:
    return [] if tracks.track_ids is None else [int(track) for track in tracks.track_ids]


def _vectors(embeddings: Any, count: int) -> list[Vector]:
    """Returns an embedder's output as *count* vectors of equal length. Raises GraphError, since a
    custom embedder may return anything."""
    items = list(embeddings) if isinstance(embeddings, (list, tuple, np.ndarray)) else []
    try:
        vectors = [
            np.asarray(item.vector if isinstance(item, Embedding) else item, np.float32).ravel()
            for item in items
        ]
    except (TypeError, ValueError):
        vectors = []

    lengths = {len(vector) for vector in vectors}
    if len(vectors) != count or len(lengths) > 1:
        raise GraphError(
            f"identify: the embedder returned {len(items)} embeddings for {count} tracks; "
            "expected a list with one numeric vector per track, all of equal length"
        )
    return vectors
