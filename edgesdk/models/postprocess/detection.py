"""Decodes a detector's outputs to boxes, by the card's kind."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from msgspec import UNSET
from numpy.typing import NDArray

from edgesdk.core.boxes import BoxSelector, FrameMapping, ScoredBoxes, YoloLayout
from edgesdk.errors import CardError, ModelInvalid
from edgesdk.models.card import ModelCard, extra_columns, roles_of
from edgesdk.models.card_schema import (
    MAX_DETECTIONS,
    AnchorFree,
    BoxesAndScores,
    Classify,
    Decode,
    DetectionOutput,
    Embed,
    Raw,
    SsdAnchors,
    SsdNms,
    TflitePostprocess,
    YoloAnchors,
    YoloNmsFree,
    YoloV5,
    YoloV8,
    YoloX,
)
from edgesdk.models.postprocess.anchors import decode_anchors, load_anchors
from edgesdk.models.postprocess.boxes import best_class, finite_boxes, sigmoid, softmax, to_corners
from edgesdk.models.postprocess.keypoints import decode_keypoints
from edgesdk.models.postprocess.oriented import suppress_oriented
from edgesdk.models.postprocess.strides import (
    Candidates,
    decode_anchors_of_cells,
    decode_cells,
    grid_of,
)

MAX_COLUMNS = 256  # x1, y1, x2, y2, score, class, and what a mask adds; key points come on top
_CORNERS = ("x1", "y1", "x2", "y2")
_CENTRE = ("cx", "cy", "w", "h")
_COLUMNS_OF_ORDER = {"turned": (*_CENTRE, "angle"), "centre": _CENTRE, "xyxy": _CORNERS}
MAX_NORMALISED = 2.0  # boxes in pixels span the input, and those in [0, 1] never reach this
# As a probability or a logit, the first passes every threshold, and the second none.
_CERTAIN = 10.0
_IMPOSSIBLE = -100.0
_NO_BOXES = ScoredBoxes(
    np.empty((0, 4), np.float32), np.empty(0, np.float32), np.empty(0, np.int32)
)


class Detector:
    """Finds boxes in the outputs of a batch. Immutable after construction.

    *classes* is the minimum class count, by the highest id that has a label. The tensors may have
    more.
    """

    def __init__(
        self, card: ModelCard, kind: Decode, size: tuple[int, int], classes: int | None
    ) -> None:
        assert not isinstance(kind, Classify | Embed | Raw)
        self._name = card.name
        self._kind = kind
        self._size = size
        self._classes = classes
        self._anchors = load_anchors(card, kind, size) if isinstance(kind, SsdAnchors) else None
        self._required_roles = roles_of(kind)[0]
        iou = getattr(kind, "iou", UNSET)
        self._iou: float | None = None if iou is UNSET else iou
        if abs(kind.class_offset) >= 2**31:
            raise CardError(f"{card.path}: decode.class_offset: {kind.class_offset} is too large")
        self._yolo = _yolo_layout(kind, size)
        self._is_oriented = self._yolo is not None and self._yolo.oriented
        self._is_agnostic: bool = getattr(kind, "agnostic", False)
        self._selector = BoxSelector(
            # Oriented boxes are suppressed and limited after the selection.
            MAX_DETECTIONS if self._is_oriented else kind.max_detections,
            agnostic=self._is_agnostic,
            class_offset=kind.class_offset,
            ignore=kind.ignore,
        )
        self._keypoints = card.keypoints

    def check(self, shapes: Mapping[str, tuple[int | None, ...]]) -> None:
        """Tries to decode zeros of *shapes*, by role, where all of them are known.

        :raises ModelInvalid: no frame could be decoded from such outputs.
        """
        if shapes and all(shape and all(shape) for shape in shapes.values()):
            zeros = {r: np.zeros([n or 0 for n in s], np.float32) for r, s in shapes.items()}
            self.detect(zeros, [(self._size, (0, 0), (1, 1))], 1.0, None)

    def detect(
        self,
        roles: Mapping[str, NDArray[Any]],
        mappings: Sequence[FrameMapping],
        score: float,
        iou: float | None,
    ) -> list[ScoredBoxes]:
        """Returns each image's boxes at or above *score*, after NMS, in frame pixels and with the
        card's class offset. *iou* overrides the card's threshold, if the kind has one.

        :raises ModelInvalid: the outputs do not have the shape that the card's kind implies.
        """
        if any(roles[role].size == 0 for role in self._required_roles if role in roles):
            return [_NO_BOXES] * len(mappings)  # whatever shape a runtime gives to no boxes
        if iou is None or self._iou is None:
            iou = self._iou
        if self._yolo is not None:
            outputs = [self._predictions(roles, i, self._yolo) for i in range(len(mappings))]
            if not self._is_oriented or iou is None:
                return self._selector.decode_yolo(self._yolo, outputs, mappings, score, iou)
            selected = self._selector.decode_yolo(self._yolo, outputs, mappings, score, None)
            return [
                self._suppress_oriented(boxes, output, iou)
                for boxes, output in zip(selected, outputs, strict=True)
            ]

        detections = []
        for image, mapping in enumerate(mappings):
            candidates = self._candidates(roles, image, score)
            if len(candidates.scores):
                candidates = self._selector.select(candidates, mapping, iou)
            detections.append(candidates)
        return detections

    def may_hide_objects(self, roles: Mapping[str, NDArray[Any]], image: int, score: float) -> bool:
        """Returns whether NaN or infinity may be why image number *image* has no detections.

        They are harmless in padding, in the box of a row below *score*, and as a score of minus
        infinity.
        """
        if all(np.isfinite(array).all() for array in roles.values()):
            return False

        if self._yolo is not None:
            rows = self._predictions(roles, image, self._yolo)
            scores = rows[:, 4 : rows.shape[1] - self._yolo.extra]
            best_scores = scores[:, 0] if self._yolo.objectness else scores.max(axis=1)
            has_boxes = np.isfinite(rows[best_scores >= score, :4]).all()
            return not (has_boxes and (scores < np.inf).all() and np.isfinite(rows).any())

        deciding_roles = {"count"} & roles.keys() or roles.keys() - {"boxes", "classes"}
        if any(roles[role].size and not (roles[role] < np.inf).any() for role in deciding_roles):
            return True

        finite_roles = {
            role: np.nan_to_num(array, nan=_CERTAIN, posinf=_CERTAIN, neginf=_IMPOSSIBLE)
            for role, array in roles.items()
        }
        possible = self._candidates(finite_roles, image, score)
        return len(possible.scores) > len(self._candidates(roles, image, score).scores)

    def keypoints(
        self,
        roles: Mapping[str, NDArray[Any]],
        image: int,
        mapping: FrameMapping,
        score: float,
        detected: ScoredBoxes,
    ) -> NDArray[np.float32] | None:
        """Returns the key points ``[n, k, 3]``, in frame pixels, of the boxes *detected*; None
        unless the card has key points.

        *detected* is the result of :meth:`detect` for image number *image* at *score*.
        """
        kind = self._kind
        shape = self._keypoints
        if shape is None:
            return None
        if not len(detected.scores):
            return np.zeros((0, shape[0], 3), np.float32)

        assert isinstance(kind, YoloV5 | YoloV8 | YoloNmsFree)
        if isinstance(kind, YoloNmsFree):
            names, table = self._table(kind, roles, image, score)
            rows = table[detected.rows]
            first_point_column = len(names)
            boxes = rows[:, [i for i, name in enumerate(names) if name in _CORNERS + _CENTRE]]
        else:
            assert self._yolo is not None
            rows = self._predictions(roles, image, self._yolo)[detected.rows]
            boxes = rows[:, :4]
            first_point_column = rows.shape[1] - self._yolo.extra
        points = rows[:, first_point_column:].reshape(len(rows), *shape)
        return decode_keypoints(points, boxes, kind.normalised, self._size, mapping)

    def raw_scores(
        self, roles: Mapping[str, NDArray[Any]], image: int, detected: ScoredBoxes
    ) -> tuple[Any, ...]:
        """Returns a new array for each box *detected* in image number *image*: its objectness, and
        then the score of each class. The kind must be YOLOX."""
        assert self._yolo is not None
        if not len(detected.scores):
            return ()
        return tuple(self._predictions(roles, image, self._yolo)[detected.rows, 4:])

    def _suppress_oriented(
        self, selected: ScoredBoxes, predictions: NDArray[Any], iou: float
    ) -> ScoredBoxes:
        """Drops the duplicates among *selected* by their oriented boxes in *predictions*, since the
        upright bounds of separate objects overlap."""
        assert self._yolo is not None
        assert selected.rows is not None
        boxes = predictions[selected.rows][:, [0, 1, 2, 3, -1]].astype(np.float32)
        normalised = self._yolo.normalised
        if normalised is None:
            normalised = bool(boxes[:, :4].max(initial=0) <= MAX_NORMALISED)
        if normalised:
            boxes[:, :4] *= (*self._size, *self._size)

        classes = None if self._is_agnostic else selected.classes
        survivors = suppress_oriented(boxes, classes, iou, self._kind.max_detections)
        return ScoredBoxes(
            selected.boxes[survivors],
            selected.scores[survivors],
            selected.classes[survivors],
            selected.rows[survivors],
        )

    def _candidates(
        self, roles: Mapping[str, NDArray[Any]], image: int, score: float
    ) -> ScoredBoxes:
        """Returns the boxes of image number *image*, in input pixels, at or above *score*."""
        kind = self._kind
        order = "xyxy"
        normalised = getattr(kind, "normalised", True)
        match kind:
            case SsdNms() | TflitePostprocess():
                order = kind.box_order if isinstance(kind, SsdNms) else "yxyx"
                boxes, scores, classes = self._decode_after_nms(roles, image, score)
            case SsdAnchors():
                boxes, scores, classes = self._by_anchors(kind, roles, image, score)
            case BoxesAndScores():
                order = kind.box_order
                boxes, scores, classes = self._by_class(kind, roles, image, score)
            case DetectionOutput() | YoloNmsFree():
                order, boxes, scores, classes = self._rows(kind, roles, image, score)
            case AnchorFree() | YoloAnchors():
                are_distances = isinstance(kind, AnchorFree) and kind.box_coding == "distances"
                order = "xyxy" if are_distances else "centre"
                normalised = False
                boxes, scores, classes = self._by_stride(kind, roles, image, score)

        if not len(boxes):
            return _NO_BOXES
        if normalised is None:
            normalised = bool(np.nanmax(boxes[:, :4]) <= MAX_NORMALISED)
        if normalised:
            sides = self._size[::-1] if order == "yxyx" else self._size
            boxes = boxes * np.array([*sides, *sides, 1][: boxes.shape[1]], np.float32)
        return finite_boxes(to_corners(boxes, order), scores, classes)

    def _decode_after_nms(
        self, roles: Mapping[str, NDArray[Any]], image: int, score: float
    ) -> Candidates:
        """Decodes boxes after built-in NMS, of which the first ``count`` are valid."""

        def column(role: str) -> NDArray[Any]:
            array = roles[role]  # [batch, n] or [batch, n, 1]
            values = array[..., 0] if array.ndim == 3 and array.shape[2] == 1 else array
            return self._image_of(values, image, 2)

        boxes = self._image_of(roles["boxes"], image, 3)
        if boxes.shape[-1] not in ((4, 5) if "scores" in roles else (5,)):
            raise self._shape_error("boxes", roles["boxes"].shape, "[n, boxes, 4]")
        scores = column("scores") if "scores" in roles else boxes[:, 4]
        classes = column("classes")

        valid_count = min(len(boxes), len(scores), len(classes))
        count = roles.get("count")
        if count is not None and count.size > image:
            stated_count = float(count.flat[image])
            valid_count = min(valid_count, int(stated_count)) if 0 < stated_count < np.inf else 0
        rows = np.flatnonzero(scores[:valid_count] >= score)
        return boxes[rows, :4], scores[rows], classes[rows]

    def _by_class(
        self, kind: BoxesAndScores, roles: Mapping[str, NDArray[Any]], image: int, score: float
    ) -> Candidates:
        def of_image(array: NDArray[Any]) -> NDArray[Any]:
            if array.ndim == 4:  # YOLOv4's boxes are [n, boxes, 1, 4]
                array = array.reshape(array.shape[0], -1, array.shape[-1])
            return self._image_of(array, image, 3)

        boxes, scores = map(of_image, (roles["boxes"], roles["scores"]))
        if boxes.shape[1] != 4 and len(boxes) == 4:
            boxes = boxes.T
        if len(scores) != len(boxes):
            scores = scores.T
        if boxes.shape[1] != 4 or len(scores) != len(boxes):
            expected = "[n, boxes, 4], as many boxes as there are rows of scores"
            raise self._shape_error("boxes", roles["boxes"].shape, expected)

        if kind.activation != "none":
            scores = sigmoid(scores) if kind.activation == "sigmoid" else softmax(scores)
        if kind.background is not None:
            scores = scores.copy()
            scores[:, kind.background] = -np.inf
        if kind.multi_label is True:
            rows, columns = np.nonzero(scores >= score)
            return boxes[rows], scores[rows, columns], columns
        rows, classes, best = best_class(scores, score)
        return boxes[rows], best, classes

    def _by_anchors(
        self, kind: SsdAnchors, roles: Mapping[str, NDArray[Any]], image: int, score: float
    ) -> Candidates:
        assert self._anchors is not None
        count = len(self._anchors)
        parts = []
        for role, min_width in (("boxes", 4), ("scores", 1)):
            part = self._image_of(roles[role], image, 3)
            if part.size % count or part.size < min_width * count:
                expected = f"as many as the {count} anchors of the card"
                raise self._shape_error(role, roles[role].shape, expected)
            parts.append(part.reshape(count, -1))
        return decode_anchors(parts[0], parts[1], self._anchors, kind, score)

    def _by_stride(
        self,
        kind: AnchorFree | YoloAnchors,
        outputs: Mapping[str, NDArray[Any]],
        image: int,
        score: float,
    ) -> Candidates:
        """Decodes all *outputs*, which hold numbers for each cell of the strides' grids."""
        arrays = [self._image_of(a, image, max(a.ndim, 3)) for a in outputs.values() if a.ndim > 1]
        if isinstance(kind, YoloAnchors):
            candidates = decode_anchors_of_cells(kind, arrays, self._size, score)
        else:
            candidates = decode_cells(kind, arrays, self._size, self._classes, score)
        if candidates is None:
            expected = f"boxes for each cell of an input of {self._size[0]} x {self._size[1]}"
            raise self._shape_error("an output", next(iter(outputs.values())).shape, expected)
        return candidates

    def _rows(
        self,
        kind: DetectionOutput | YoloNmsFree,
        roles: Mapping[str, NDArray[Any]],
        image: int,
        score: float,
    ) -> tuple[str, NDArray[Any], NDArray[Any], NDArray[Any]]:
        """Decodes boxes after built-in NMS, one per row, in the card's column order."""
        names, rows = self._table(kind, roles, image, score)
        order = next(order for order, columns in _COLUMNS_OF_ORDER.items() if columns[-1] in names)
        boxes = rows[:, [names.index(name) for name in _COLUMNS_OF_ORDER[order]]]
        return order, boxes, rows[:, names.index("score")], rows[:, names.index("class")]

    def _table(
        self,
        kind: DetectionOutput | YoloNmsFree,
        roles: Mapping[str, NDArray[Any]],
        image: int,
        score: float,
    ) -> tuple[list[str], NDArray[Any]]:
        """Returns the names of the leading columns, and the image's rows at or above *score*."""
        ((role, rows),) = roles.items()
        columns = kind.columns if isinstance(kind, YoloNmsFree) else "image class score x1 y1 x2 y2"
        if columns is None:
            has_image_column = rows.ndim == 2 and rows.shape[1] == 7
            columns = (
                "image x1 y1 x2 y2 class score" if has_image_column else "x1 y1 x2 y2 score class"
            )
        names = columns.split()

        if self._keypoints is not None:
            if rows.shape[-1] != len(names) + extra_columns(kind):
                expected = f"rows of {columns!r} and keypoints = {list(self._keypoints)}"
                raise self._shape_error(role, rows.shape, expected)
        elif not len(names) <= rows.shape[-1] <= MAX_COLUMNS:
            raise self._shape_error(role, rows.shape, f"rows of {columns!r}")

        if "image" in names:
            rows = rows.reshape(-1, rows.shape[-1])
            image_numbers = rows[:, names.index("image")]
            # A negative number ends the list.
            is_before_end = np.minimum.accumulate(image_numbers) >= 0
            rows = rows[is_before_end & (image_numbers == image)]
        else:
            rows = self._image_of(rows, image, 3)
        return names, rows[rows[:, names.index("score")] >= score]

    def _predictions(
        self, roles: Mapping[str, NDArray[Any]], image: int, layout: YoloLayout
    ) -> NDArray[Any]:
        """Returns ``[boxes, columns]`` for one image, in either layout of the model.

        The layout is inferred from the number of labels, then from the usual number of boxes, and
        otherwise the shorter axis is the columns. If both are equal, the family's default applies.
        """
        rows = self._image_of(roles["predictions"], image, 3)
        height, width = rows.shape
        leading_columns = 4 + layout.objectness
        extra = layout.extra
        columns = None if self._classes is None else leading_columns + self._classes + extra
        usual_boxes = boxes_of_strides(self._size) * (3 if isinstance(self._kind, YoloV5) else 1)
        if columns is not None and (height == columns) != (width == columns):
            is_transposed = height == columns
        elif (height == usual_boxes) != (width == usual_boxes):
            is_transposed = width == usual_boxes
        else:
            is_transposed = height < width or (height == width and isinstance(self._kind, YoloV8))

        rows = rows.T if is_transposed else rows
        if rows.shape[1] - extra <= 4:
            expected = f"at least {leading_columns + 1 + extra} numbers per box"
            raise self._shape_error("predictions", roles["predictions"].shape, expected)
        if layout.cells is not None and len(rows) != len(layout.cells):
            expected = f"{len(layout.cells)} boxes for its strides"
            raise self._shape_error("predictions", rows.shape, expected)
        return rows

    def _image_of(self, array: NDArray[Any], image: int, dimensions: int) -> NDArray[Any]:
        """Returns one image's part of *array*, which has *dimensions* axes if it is a batch.

        An array without the batch axis holds one image.
        """
        while array.ndim > dimensions and array.shape[0] == 1:
            array = array[0]
        if array.ndim == dimensions - 1 and image == 0:
            return array
        if array.ndim != dimensions or image >= array.shape[0]:
            raise self._shape_error(
                "an output", array.shape, f"{dimensions} dimensions, batch first"
            )
        return np.asarray(array[image])

    def _shape_error(self, role: str, shape: Sequence[int], expected: str) -> ModelInvalid:
        return ModelInvalid(
            f"{self._name}: {role} has shape {list(shape)}; "
            f"decoding {type(self._kind).__struct_config__.tag!r} expects {expected}"
        )


def _yolo_layout(kind: Decode, size: tuple[int, int]) -> YoloLayout | None:
    """Returns the layout of a kind with one row of predictions per box; None for other kinds."""
    match kind:
        case YoloV8():
            return YoloLayout(size, False, extra_columns(kind), kind.extra == 1, kind.normalised)
        case YoloV5():
            return YoloLayout(size, True, extra_columns(kind), normalised=kind.normalised)
        case YoloX():
            return YoloLayout(
                size, True, cells=None if kind.decoded else grid_of(kind.strides, size)
            )
    return None


def boxes_of_strides(size: tuple[int, int]) -> int:
    """Returns how many cells the usual strides of a YOLO (8, 16, 32) make of an input of *size*."""
    width, height = size
    return sum((width // s) * (height // s) for s in (8, 16, 32))
