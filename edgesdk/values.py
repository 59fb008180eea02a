"""Defines the values that operators exchange: detections, classifications, embeddings and
measurements.

Values are immutable by convention: an operator returns a new value instead of changing one. Arrays
are C-contiguous numpy arrays. Boxes are ``x1, y1, x2, y2`` in float32 pixels of the original frame,
regardless of crops, zones and the model's input size.
"""

from __future__ import annotations

import importlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

__all__ = [
    "Classification",
    "Detections",
    "Embedding",
    "JpegImage",
    "JsonValue",
    "Measurement",
    "Picture",
    "RawOutputs",
    "plain",
]

JsonValue = Any  # any value that the json module can write
# The built-in keys of a detection in a record, which attributes must not use.
OWN_COLUMNS = ("box", "score", "label_id", "label", "track_id")
# The keys of key points in the data of supervision's detections.
_SV_XY = "keypoints_xy"
_SV_CONFIDENCE = "keypoints_confidence"
_SV_SLOTS = "keypoints_class_id"
_SV_KEYPOINTS = (_SV_SLOTS, "keypoints_class_name", "keypoints_visible")
_PLAIN_TYPES = frozenset({int, float, str, bool, type(None)})


def plain(value: Any) -> JsonValue:
    """Converts numpy scalars, arrays and images in *value* to JSON-compatible types."""
    if type(value) in _PLAIN_TYPES:
        return value
    if isinstance(value, (np.generic, np.ndarray)):
        return value.tolist()
    if isinstance(value, Picture):
        return value.to_json()
    if isinstance(value, Mapping):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [plain(item) for item in value]
    return value


@dataclass(frozen=True, eq=False)
class Detections:
    """Holds the ``n`` objects detected in one frame, one per row.

    Attributes:
        boxes: float32 ``[n, 4]``: ``x1, y1, x2, y2`` in pixels of the original frame.
        scores: float32 ``[n]`` in [0, 1].
        label_ids: int32 ``[n]``, the model's class ids.
        labels: ``n`` class names.
        track_ids: int64 ``[n]``, or None before tracking.
        attributes: Further columns of length ``n`` by name, such as a classification or a speed.
        keypoints: float32 ``[n, k, 3]``, or None unless the model estimates poses: ``x, y`` in
            pixels of the original frame, and a confidence in [0, 1] (1 if the model has none).
            Another shape raises ValueError.
    """

    boxes: NDArray[np.float32]
    scores: NDArray[np.float32]
    label_ids: NDArray[np.int32]
    labels: tuple[str, ...]
    track_ids: NDArray[np.int64] | None = None
    attributes: Mapping[str, tuple[JsonValue, ...]] = field(default_factory=dict)
    keypoints: NDArray[np.float32] | None = None

    def __post_init__(self) -> None:
        if self.keypoints is None:
            return
        points = np.ascontiguousarray(self.keypoints, np.float32)
        if points.ndim != 3 or points.shape[::2] != (len(self), 3):
            raise ValueError(
                f"keypoints has shape {list(points.shape)}; expected [{len(self)}, k, 3], with x, "
                "y and confidence for each detection. Use select() to remove rows"
            )
        object.__setattr__(self, "keypoints", points)

    @classmethod
    def empty(cls) -> Detections:
        """Returns detections with no rows and no track ids."""
        return cls(np.zeros((0, 4), np.float32), np.zeros(0, np.float32), np.zeros(0, np.int32), ())

    def __len__(self) -> int:
        return len(self.scores)

    def select(self, rows: NDArray[Any] | Sequence[bool] | Sequence[int]) -> Detections:
        """Returns the rows selected by a boolean mask or an index array, in that order.

        Examples:
            >>> tracks = next(edge.run(people, "clip.mp4"))["tracks"]
            >>> confident = tracks.select(tracks.scores > 0.8)
        """
        selection = np.asarray(rows) if len(rows) else np.zeros(0, np.intp)
        index = np.flatnonzero(selection) if selection.dtype == np.bool_ else selection
        positions = index.tolist()

        columns: dict[str, Any] = {
            "boxes": self.boxes[index],
            "scores": self.scores[index],
            "label_ids": self.label_ids[index],
            "labels": tuple([self.labels[i] for i in positions]),
            "track_ids": None if self.track_ids is None else self.track_ids[index],
            "attributes": {k: tuple([v[i] for i in positions]) for k, v in self.attributes.items()},
            "keypoints": None if self.keypoints is None else self.keypoints[index],
        }
        if type(self) is not Detections:  # a subclass may have more fields, or derive some
            return replace(self, **columns)

        # Rows of valid columns are valid, so the copy bypasses the constructor, which is slow.
        selected = object.__new__(Detections)
        selected.__dict__.update(columns)
        return selected

    def with_track_ids(self, track_ids: NDArray[np.int64]) -> Detections:
        """Returns a copy with *track_ids*, one per row. It shares the other columns."""
        return type(self)(
            self.boxes,
            self.scores,
            self.label_ids,
            self.labels,
            track_ids,
            self.attributes,
            self.keypoints,
        )

    def with_attribute(self, name: str, column: tuple[JsonValue, ...]) -> Detections:
        """Returns a copy with an additional column; *column* has one entry per row."""
        if len(column) != len(self):
            raise ValueError(f"attribute {name!r} has {len(column)} entries for {len(self)} rows")
        return replace(self, attributes={**self.attributes, name: column})

    def to_supervision(self) -> Any:
        """Converts to ``supervision.Detections``, for its annotators; needs the package
        ``supervision``.

        Labels go into ``data["class_name"]``, attributes into ``data`` by name. Key points go
        where ``supervision.KeyPoints.from_detections`` reads them.
        """
        supervision_detections = importlib.import_module("supervision").Detections
        data = {name: _column(column) for name, column in self.attributes.items()}
        if self.keypoints is not None:
            # Attributes that came from supervision describe another order of the points.
            data = {name: column for name, column in data.items() if name not in _SV_KEYPOINTS}
            data[_SV_XY] = self.keypoints[..., :2].copy()
            data[_SV_CONFIDENCE] = self.keypoints[..., 2].copy()
        return supervision_detections(
            xyxy=self.boxes.copy(),
            confidence=self.scores.copy(),
            class_id=self.label_ids.astype(int),
            tracker_id=None if self.track_ids is None else self.track_ids.astype(int),
            data={**data, "class_name": np.array(self.labels, dtype=str)},
        )

    @classmethod
    def from_supervision(cls, other: Any) -> Detections:
        """Converts from ``supervision.Detections``, with defaults for missing fields."""
        count = len(other.xyxy)
        label_ids = np.zeros(count) if other.class_id is None else other.class_id
        labels = other.data.get("class_name", [str(int(i)) for i in label_ids])
        keypoints = _keypoints_of(other)
        is_converted = keypoints is not None and _SV_SLOTS not in other.data
        converted_keys = ("class_name", _SV_XY, _SV_CONFIDENCE) if is_converted else ("class_name",)

        if other.confidence is None:
            scores = np.ones(count, np.float32)
        else:
            scores = np.ascontiguousarray(other.confidence, np.float32)
        return cls(
            np.ascontiguousarray(other.xyxy, np.float32).reshape(count, 4),
            scores,
            np.ascontiguousarray(label_ids, np.int32),
            tuple(str(name) for name in labels),
            None if other.tracker_id is None else np.ascontiguousarray(other.tracker_id, np.int64),
            {
                name: tuple(np.asarray(column).tolist())
                for name, column in other.data.items()
                if name not in converted_keys and len(column) == count
            },
            keypoints,
        )

    def to_json(self) -> JsonValue:
        """Returns ``{"type": "detections", "items": [...]}``, with one item per row.

        With key points, each item has ``keypoints`` and the whole has ``keypoint_count``. If an
        attribute has that name, it keeps it, and the key points are ``keypoints_``.
        """
        # Lists, because reading an array item by item costs more than the rest together.
        boxes = _rounded(self.boxes, 2)
        scores = _rounded(self.scores, 5)
        label_ids = _as_list(self.label_ids)
        track_ids = None if self.track_ids is None else _as_list(self.track_ids)
        rows = [
            {
                "box": boxes[i],
                "score": score,
                "label_id": int(label_ids[i]),
                "label": self.labels[i] if i < len(self.labels) else "",
                "track_id": None if track_ids is None else int(track_ids[i]),
            }
            for i, score in enumerate(scores)
        ]
        for name, column in self.attributes.items():
            for i, row in enumerate(rows):
                row[name] = plain(column[i])

        document: dict[str, JsonValue] = {"type": "detections", "items": rows}
        if self.keypoints is not None:
            key = "keypoints"
            while key in self.attributes:
                key += "_"
            for row, points in zip(rows, _rounded_keypoints(self.keypoints), strict=True):
                row[key] = points
            if key == "keypoints":
                document["keypoint_count"] = self.keypoints.shape[1]
        return document


def _keypoints_of(detections: Any) -> NDArray[np.float32] | None:
    """Returns the key points ``[n, k, 3]`` in the data of a ``supervision.Detections``, if any."""
    xy = detections.data.get(_SV_XY)
    confidence = detections.data.get(_SV_CONFIDENCE)
    if getattr(xy, "shape", ())[2:] != (2,):
        return None
    if _SV_SLOTS in detections.data:  # missing points are left out, and the others have moved up
        unpack = getattr(importlib.import_module("supervision").KeyPoints, "from_detections", None)
        if unpack is None:  # an older release; they remain attributes
            return None
        unpacked = unpack(detections)
        xy = unpacked.xy
        confidence = unpacked.keypoint_confidence
    if confidence is None:
        confidence = xy.any(axis=2)  # supervision has a missing point at 0, 0
    return np.dstack([xy, confidence]).astype(np.float32)


def _rounded_keypoints(keypoints: NDArray[np.float32]) -> Any:
    """Returns nested lists, with positions as precise as boxes, and confidences to 3 digits."""
    factors = np.array([100.0, 100.0, 1000.0])
    return (np.rint(keypoints * factors) / factors).tolist()


def _as_list(column: Any) -> Any:
    """Returns an array as a list. A custom operator may have given a list already."""
    return column.tolist() if isinstance(column, np.ndarray) else column


def _rounded(numbers: Any, digits: int) -> Any:
    """Returns nested lists of *numbers*, each rounded as ``round`` does."""
    if isinstance(numbers, np.ndarray) and numbers.dtype == np.float32:
        # A float32 times such a power of ten is exact in float64.
        return (np.rint(numbers.astype(np.float64) * 10.0**digits) / 10.0**digits).tolist()
    if np.ndim(numbers) == 0:
        return round(float(numbers), digits)
    return [_rounded(number, digits) for number in _as_list(numbers)]


def _column(values: tuple[JsonValue, ...]) -> NDArray[Any]:
    """Returns an object array with one entry per row; entries that are lists stay lists."""
    column = np.empty(len(values), dtype=object)
    for i, value in enumerate(values):
        column[i] = value
    return column


@dataclass(frozen=True, eq=False)
class Classification:
    """Holds a classifier's result for one image, highest score first.

    Attributes:
        label_ids: The model's class ids.
        labels: The class names.
        scores: One score in [0, 1] per class.
        heads: For a classifier with several heads, such as type and colour, each head's result by
            name. The other fields then repeat the first head.
    """

    label_ids: tuple[int, ...]
    labels: tuple[str, ...]
    scores: tuple[float, ...]
    heads: Mapping[str, Classification] = field(default_factory=dict)

    def to_json(self) -> JsonValue:
        """Returns ``{"type": "classification", "items": [...]}``, highest score first. With several
        heads it also has ``"heads": {"colour": [...]}``.
        """
        document: dict[str, JsonValue] = {"type": "classification", "items": self._items()}
        if self.heads:
            document["heads"] = {name: head._items() for name, head in self.heads.items()}
        return document

    def _items(self) -> JsonValue:
        return [
            {"label_id": i, "label": name, "score": round(score, 5)}
            for i, name, score in zip(self.label_ids, self.labels, self.scores, strict=True)
        ]


@dataclass(frozen=True, eq=False)
class Embedding:
    """Holds the embedding of one image.

    Attributes:
        vector: float32 ``[d]``, with unit length unless the card sets ``normalise = false``.
    """

    vector: NDArray[np.float32]

    def to_json(self) -> JsonValue:
        """Returns ``{"type": "embedding", "vector": [...]}``."""
        return {"type": "embedding", "vector": [round(float(v), 6) for v in self.vector]}


@dataclass(frozen=True, eq=False)
class RawOutputs:
    """Holds the undecoded outputs of a model whose task is ``raw``.

    Attributes:
        arrays: By output name in the model file, in the model's dtype. The shape is ``[1, ...]`` if
            the model has a batch dimension.
        geometry: The position of the input image in its frame, for downstream models (see
            :class:`~edgesdk.models.preprocess.Geometry`).
    """

    arrays: Mapping[str, NDArray[Any]]
    geometry: tuple[Any, ...] = ()

    def to_json(self) -> JsonValue:
        """Returns ``{"type": "raw", "arrays": {...}}``: each with shape, dtype and data in C
        order."""
        return {
            "type": "raw",
            "arrays": {
                name: {"shape": list(a.shape), "dtype": str(a.dtype), "data": a.ravel().tolist()}
                for name, a in self.arrays.items()
            },
        }


@dataclass(frozen=True, eq=False)
class Measurement:
    """Holds a counting operator's state after one frame, by field name (``now``, ``total``...)."""

    kind: str
    fields: Mapping[str, JsonValue]

    def to_json(self) -> JsonValue:
        """Returns the fields, and ``kind`` under the key ``type``."""
        return {"type": self.kind, **plain(self.fields)}


@dataclass(frozen=True, eq=False)
class Picture:
    """Holds an image that an operator produced, as an output or as a field of a measurement.

    Attributes:
        jpeg: The JPEG file's bytes.
        width: The width in pixels.
        height: The height in pixels.
    """

    jpeg: bytes
    width: int
    height: int

    @classmethod
    def encode(cls, image: NDArray[Any], *, quality: int = 85) -> Picture:
        """Compresses *image*: uint8 ``[height, width, 3]`` BGR, or ``[height, width]`` grey or
        bool (true is white). Raises ValueError for anything else.

        Examples:
            >>> edge.JpegImage.encode(np.zeros((120, 160, 3), np.uint8)).width
            160
        """
        import cv2

        pixels = image.astype(np.uint8) * 255 if image.dtype == np.bool_ else image
        if pixels.dtype != np.uint8 or pixels.ndim not in (2, 3) or not pixels.size:
            raise ValueError(
                f"an array of {image.dtype} and shape {image.shape} is not an image: expected "
                "uint8 or bool, [height, width, 3] or [height, width]"
            )
        is_encoded, data = cv2.imencode(".jpg", pixels, (cv2.IMWRITE_JPEG_QUALITY, quality))
        if not is_encoded:
            raise ValueError(f"an image of shape {image.shape} cannot be encoded as JPEG")
        return cls(data.tobytes(), pixels.shape[1], pixels.shape[0])

    def to_json(self) -> JsonValue:
        """Returns ``{"type": "picture", "width": ..., "height": ..., "jpeg": ...}``.

        ``jpeg`` is bytes, which JSON encodes as base64. A results file has ``file`` instead.
        """
        return {
            "type": "picture",
            "width": self.width,
            "height": self.height,
            "jpeg": self.jpeg,
        }


JpegImage = Picture
"""The preferred name of :class:`Picture`. Both are the same class."""
