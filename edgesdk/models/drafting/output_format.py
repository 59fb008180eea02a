"""Infers a model's decoder from the names, shapes and values of its outputs.

The outputs are those for an image of noise. Each family of models has one recogniser, and the first
that accepts the outputs decides. Shapes narrow the choice; values settle the rest, because scores
for noise are low, probabilities lie in [0, 1], and corners are ordered.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.models.card_schema import Anchors
from edgesdk.models.metadata import COCO_KEYPOINTS, ExportedFacts
from edgesdk.models.postprocess.anchors import make_anchors
from edgesdk.models.postprocess.boxes import to_corners
from edgesdk.models.postprocess.detection import MAX_COLUMNS, MAX_NORMALISED, boxes_of_strides
from edgesdk.models.postprocess.outputs import infer_roles
from edgesdk.models.postprocess.strides import grid_of, maps_of


@dataclass(frozen=True, slots=True)
class OutputFormat:
    """Holds a card's task, its ``[outputs]`` by role, and the kind and options of its ``[decode]``.

    *assumption* lists the guesses that the user should check. *classes* is the class count, or 0
    if the outputs do not show it. *pixels* holds the usual ``[[inputs]]`` keys for such models, if
    any. With *has_label_file*, the exporter writes ``labels.txt`` beside the model, and *classes*
    counts a detector's classes only up to the highest one seen.
    """

    task: str
    kind: str = ""
    outputs: Mapping[str, str] = field(default_factory=dict)
    options: Mapping[str, object] = field(default_factory=dict)
    assumption: str = ""
    classes: int = 0
    pixels: Mapping[str, object] = field(default_factory=dict)
    has_label_file: bool = False


CORNER_COLUMNS = "x1 y1 x2 y2 score class"
CENTRE_COLUMNS = "cx cy w h score class"
RT_DETR_PIXELS = {"resize": "stretch", "scale": 255.0}
YOLO_PIXELS = {"resize": "letterbox", "scale": 255.0}
YOLOX_PIXELS = {"colour": "BGR", "resize": "letterbox", "align": "top-left"}

_NANODET = {"colour": "BGR", "mean": (103.53, 116.28, 123.675), "scale": (57.375, 57.12, 58.395)}
_RETINAFACE = {"colour": "BGR", "mean": (104.0, 117.0, 123.0)}

# the row layouts that exporters use after built-in NMS, by axes and columns
_ROWS = (
    (4, 7, "image class score x1 y1 x2 y2"),  # OpenVINO's DetectionOutput
    (3, 7, "image class score x1 y1 x2 y2"),
    (3, 7, "image y1 x1 y2 x2 score class"),  # EfficientDet
    (3, 7, "cx cy w h score class angle"),  # Ultralytics' oriented boxes
    (3, 6, CORNER_COLUMNS),
    (2, 7, "image x1 y1 x2 y2 class score"),  # YOLOv7
    (2, 7, "image x1 y1 x2 y2 score class"),  # YOLO-NAS
    (2, 6, "class score x1 y1 x2 y2"),  # PaddleDetection
    (2, 6, CORNER_COLUMNS),
)


# anchors of RetinaFace and of TensorFlow's detection API SSDs, with the card's other decode keys
_ANCHORS: tuple[tuple[dict[str, object], dict[str, object], Mapping[str, object]], ...] = (
    (
        {
            "strides": [8, 8, 16, 16, 32, 32],
            "scales": [16, 32, 64, 128, 256, 512],
            "aspects": [1],
            "interpolated_aspect": 0,
        },
        {"box_coding": "xywh", "variances": [0.1, 0.1, 0.2, 0.2], "activation": "softmax"},
        _RETINAFACE,
    ),
    (
        {"strides": [16, 32, 64, 128, 256, 512], "reduce_lowest": True},
        {},
        {"mean": 127.5, "scale": 127.5},
    ),
)

_CONVINCING_ROWS = 10  # with fewer rows, centres and sizes can resemble ordered corners by chance
_MAX_LOGIT = 60  # larger values are no class scores, but pixel coordinates of a face or a hand
MAX_GRID_CODE = 12  # larger box numbers are pixels, not encodings against a grid
_MAX_NEGATIVE_DISTANCE_SHARE = 0.02  # offsets from a cell are negative far more often
_DISTANCE_BINS = (16, 17, 8, 1)  # the usual numbers of values that encode one side of a box
_FACE_POINT_COLUMNS = 10
_FACE_STRIDES = (8, 16, 32)
_COCO_CLASSES = 80
_IMAGENET_CLASSES = (1000, 1001)  # without and with a background class


class OutputFormatDetector:
    """Infers the decoder for *arrays*, a model's outputs for noise, or zeros of their shapes if it
    could not be *tried*.

    *size* is the width and height of its image input, *batched* whether that has a batch axis, and
    *name* the file's name.
    """

    def __init__(
        self,
        arrays: Mapping[str, NDArray[Any]],
        facts: ExportedFacts,
        size: tuple[int, int],
        *,
        tried: bool,
        batched: bool,
        name: str = "",
    ) -> None:
        if not batched and len(arrays) == 1:  # no batch goes in, and none comes out
            arrays = {
                output: array[None] if array.ndim == 2 else array
                for output, array in arrays.items()
            }
        self._arrays = arrays
        self._facts = facts
        self._size = size
        self._tried = tried
        self._cell_count = boxes_of_strides(size)
        self._name = name

    def detect(self) -> OutputFormat:
        """Returns the likeliest decoding; of the task ``raw`` where no kind fits."""
        recognisers = (
            self._row_format,
            self._classifier_format,
            self._dense_format,
            self._stride_format,
            self._map_format,
            self._nanodet_format,
            self._anchor_format,
            self._separate_tensors,
        )
        for recognise in recognisers:
            if (output_format := recognise()) is not None:
                return output_format

        tensors = [f"{name!r} {list(array.shape)}" for name, array in self._arrays.items()]
        tensor_list = ", ".join(tensors) or "none"
        return OutputFormat(
            "raw",
            assumption=f"[decode], if a kind in docs/reference/model-cards.md fits the outputs "
            f'({tensor_list}); with the current task = "raw", they are passed undecoded to your '
            "program or operator",
        )

    def _arrays_where(self, condition: Callable[[NDArray[Any]], bool]) -> dict[str, NDArray[Any]]:
        """Returns the outputs that meet *condition*, by name."""
        return {name: array for name, array in self._arrays.items() if condition(array)}

    def _classifier_format(self) -> OutputFormat | None:
        """Recognises an embedding, or one row of scores per head. Axes of length 1 are ignored."""
        facts = self._facts
        if facts.task not in ("", "classify"):
            return None

        # A single number is an age, or the best class, which the scores also give.
        arrays = self._arrays_where(lambda array: array.size > 1)
        matching_labels = [name for name in arrays if arrays[name].size == len(facts.labels)]
        if len(matching_labels) == 1:  # features, or another head's scores, have no names
            arrays = {matching_labels[0]: arrays[matching_labels[0]]}
        widths = {name: array.size for name, array in arrays.items() if _is_vector(array)}

        if len(widths) == 1 and not facts.labels:
            ((name, _),) = widths.items()
            if re.search("embed|feature|pooler", name.lower()):  # maybe beside what it was made of
                return OutputFormat("embed", "embed", {"vector": name})

        has_boxes = any("box" in name.lower() for name in arrays)
        if not widths or len(widths) != len(arrays) or has_boxes:
            return None

        float_arrays = [array for array in arrays.values() if array.dtype.kind == "f"]
        has_coordinates = any(abs(array).max() > _MAX_LOGIT for array in float_arrays)
        if has_coordinates and not facts.task and not facts.labels:
            return None

        if len(arrays) > 1:
            heads = {re.sub(r"\W+", "_", name): name for name in arrays}
            assumption = (
                "task (each output is assumed to be the scores of one classification head; "
                'otherwise use "raw")'
            )
            return OutputFormat("classify", "classify", heads, assumption=assumption)

        ((name, width),) = widths.items()
        values = arrays[name].astype(np.float64)
        are_probabilities = self._tried and values.min() >= 0 and abs(values.sum() - 1) < 0.01
        if facts.task or are_probabilities or width in (len(facts.labels), *_IMAGENET_CLASSES):
            return OutputFormat("classify", "classify", {"scores": name}, classes=width)
        if width >= 128 and width % 32 == 0:
            assumption = (
                f'task ({width} numbers are usually an embedding; otherwise use "classify")'
            )
            return OutputFormat("embed", "embed", {"vector": name}, assumption=assumption)
        assumption = f'task ({width} numbers are usually class scores; otherwise use "raw")'
        return OutputFormat("classify", "classify", {"scores": name}, {}, assumption, width)

    def _row_format(self) -> OutputFormat | None:
        """Recognises boxes after built-in NMS, one row per box with its score and class."""
        tables = self._arrays_where(
            lambda array: array.ndim in (2, 3) or _is_detection_output(array)
        )
        if len(tables) != 1 or self._facts.task == "classify":  # masks and counts may be beside it
            return None
        ((name, array),) = tables.items()
        width = array.shape[-1]
        if not 6 <= width <= max(MAX_COLUMNS, 6 + self._facts.extra):
            return None
        if array.ndim > 2 and {self._cell_count, 3 * self._cell_count} & {*array.shape[-2:]}:
            return None

        facts = self._facts
        rows = array.reshape(-1, width)
        has_rows = bool(rows.any())

        def is_possible(axes: int, column_count: int, columns: str) -> bool:
            may_have_more = axes == 3 and column_count == 6  # masks or key points may follow
            if axes != array.ndim or (column_count != width and not may_have_more):
                return False
            if facts.yolo and ("angle" in columns) != (facts.extra == 1):
                return False
            return _fits(columns, rows) if has_rows else width in (7, 6 + facts.extra)

        fitting = [columns for axes, count, columns in _ROWS if is_possible(axes, count, columns)]
        if not fitting:
            return None

        if _is_detection_output(array):
            return OutputFormat("detect", "openvino-detection-output", {"detections": name})

        columns = fitting[0]
        if "flat" in name:
            columns = next((layout for layout in fitting if "score class" in layout), columns)
        keypoints, assumption = self._keypoints(width - len(columns.split()))
        layouts = [columns]
        layouts += [other for other in fitting if other != columns and len(other.split()) == width]
        if array.ndim == 3 and columns == CORNER_COLUMNS and width == len(columns.split()):
            layouts = _corners_or_centres(rows)
        columns, *alternatives = layouts
        if alternatives:
            assumption = _guess("decode.columns", columns, *alternatives)

        pixels = RT_DETR_PIXELS if columns == CENTRE_COLUMNS else {}
        options = keypoints if columns == CORNER_COLUMNS else {"columns": columns, **keypoints}
        outputs = {"predictions": name}
        return OutputFormat("detect", "yolo-nmsfree", outputs, options, assumption, pixels=pixels)

    def _dense_format(self) -> OutputFormat | None:
        """Recognises all boxes of a YOLO in one tensor, possibly beside masks or feature maps."""
        # YOLOv4's boxes [n, boxes, 1, 4] count as such a tensor.
        dense = self._arrays_where(lambda array: array.ndim < 4 or array.shape[-2:] == (1, 4))
        if len(dense) != 1:
            return None
        ((name, array),) = dense.items()
        if array.ndim != 3:
            return None

        facts = self._facts
        cells = self._cell_count
        sides = array.shape[1:]
        label_count = len(facts.labels)
        if _is_detr_table(array[0], cells) and label_count in (0, sides[1] - 4):
            options: dict[str, object] = {"normalised": True, "iou": 1.0}
            assumption = _guess("inputs.resize", "stretch", "letterbox")
            outputs = {"predictions": name}
            classes = sides[1] - 4
            return OutputFormat(
                "detect", "yolo-v8", outputs, options, assumption, classes, RT_DETR_PIXELS
            )

        for kind, leading_columns in (("yolo-v8", 4), ("yolo-v5", 5)):
            if label_count and leading_columns + label_count + facts.extra in sides:
                return self._yolo_format(kind, name, facts.extra)

        if not cells or not {cells, 3 * cells} & set(sides):
            return None
        box_count = 3 * cells if 3 * cells in sides else cells
        is_box_per_row = sides[0] == box_count and (box_count != cells or sides[1] != cells)
        rows = array[0] if is_box_per_row else array[0].T
        if box_count == cells and sides[1] != cells:
            return _yolox_format(name, rows)

        # The scores end before the first column with values outside [0, 1].
        kind, leading_columns = ("yolo-v8", 4) if box_count == cells else ("yolo-v5", 5)
        is_outside = ((rows < -0.01) | (rows > 1.01)).any(0)
        non_score_columns = np.flatnonzero(is_outside[leading_columns + 1 :])
        if label_count:
            classes = label_count
        elif len(non_score_columns):
            classes = int(non_score_columns[0]) + 1
        else:
            classes = rows.shape[1] - leading_columns
        return self._yolo_format(kind, name, rows.shape[1] - leading_columns - classes, classes)

    def _yolo_format(self, kind: str, name: str, extra: int, classes: int = 0) -> OutputFormat:
        """A YOLO whose output *name* has *extra* numbers after the scores of each box."""
        options, assumption = self._keypoints(extra)
        if extra > 0 and not options:
            options = {"extra": extra}
        return OutputFormat("detect", kind, {"predictions": name}, options, assumption, classes)

    def _keypoints(self, extra: int) -> tuple[dict[str, object], str]:
        """Returns the option for *extra* further numbers per box if they are key points, and the
        assumption if the file does not state that."""
        shape = self._facts.keypoints or COCO_KEYPOINTS
        if extra != math.prod(shape):
            return {}, ""
        assumption = f"decode.keypoints ({extra} numbers per box are usually COCO's key points)"
        return {"keypoints": shape}, "" if self._facts.keypoints else assumption

    def _stride_format(self) -> OutputFormat | None:
        """Recognises separate box and score tensors per stride, as face detectors have them."""
        box_tensors = self._arrays_where(
            lambda array: array.ndim in (2, 3) and array.shape[-1] == 4
        )
        if len(box_tensors) != len(_FACE_STRIDES):
            return None

        width, height = self._size
        box_counts = sorted((array.shape[-2] for array in box_tensors.values()), reverse=True)
        anchors_per_cell = set()
        for box_count, stride in zip(box_counts, _FACE_STRIDES, strict=True):
            cell_count = (width // stride) * (height // stride)
            if cell_count:
                anchors_per_cell.add(box_count / cell_count)
        if len(anchors_per_cell) != 1 or not min(anchors_per_cell).is_integer():
            return None

        negative_shares = [(array < 0).mean() for array in box_tensors.values()]
        are_distances = float(np.mean(negative_shares)) < _MAX_NEGATIVE_DISTANCE_SHARE
        coding = {"box_coding": "distances"} if are_distances else {}
        return OutputFormat("detect", "anchor-free", options=coding)

    def _map_format(self) -> OutputFormat | None:
        """Recognises undecoded maps per stride, which exporters for NPUs leave of a YOLO."""
        maps = maps_of([array[0] for array in self._arrays.values() if array.ndim > 3], self._size)
        layers = []  # for each stride, its maps as tables with one row per cell
        for stride_maps in maps.values():
            layers.append([grid.reshape(-1, math.prod(grid.shape[2:])) for grid in stride_maps])
        widths = {tuple(sorted(table.shape[1] for table in layer)) for layer in layers}
        if len(layers) < 2 or len(widths) != 1:
            return None

        (width, *other_widths) = widths.pop()
        label_count = len(self._facts.labels) or _COCO_CLASSES
        if other_widths or width == 64 + label_count:
            tables = [table for layer in layers for table in layer]
            return self._distance_format(tables, label_count)

        boxes_per_cell = 1 if width == 5 + label_count else 3
        if width % boxes_per_cell or width < 6 * boxes_per_cell:
            return None

        codes = np.concatenate([layer[0].reshape(-1, width // boxes_per_cell) for layer in layers])
        options = _activation_of(codes[:, 4:], "sigmoid")
        if options is None:
            return None
        if boxes_per_cell == 1:  # YOLOX, whose anchors have the size of a cell
            sides = [stride for stride in maps for _ in range(2)]
            options = {"version": "v3", "anchors": sides, **options}
            return OutputFormat(
                "detect", "yolo-anchors", options=options, classes=label_count, pixels=YOLOX_PIXELS
            )

        has_exponents = bool(options) and (codes[:, 2:4].min() < 0 or codes[:, 2:4].max() > 1)
        version_match = re.search(r"v([345]|7(?!.*tiny))", self._name.lower())
        if version_match:
            version = f"v{version_match[1]}"
        else:
            version = "v3" if has_exponents else "v5"
        assumption = f"decode.version (the file has no anchors; those of YOLO{version} are assumed)"
        options = {"version": version, **options}
        return OutputFormat(
            "detect", "yolo-anchors", {}, options, assumption, classes=width // boxes_per_cell - 5
        )

    def _distance_format(self, arrays: list[NDArray[Any]], label_count: int) -> OutputFormat | None:
        """Recognises a map of distances to the four sides, one of scores, and optionally one of
        their sum. Distances and scores may also share a map."""
        widths = {array.shape[1] for array in arrays}
        for bins in _DISTANCE_BINS:
            if 4 * bins in widths or 4 * bins + label_count in widths:
                break
        else:
            return None

        classes = max(widths - {4 * bins}, default=0)
        first_score_column = 0 if 4 * bins in widths else 4 * bins
        scores = [array[:, first_score_column:] for array in arrays if array.shape[1] == classes]
        activation = _activation_of(np.concatenate(scores), "none") if scores else None
        if activation is None:
            return None

        options = {"box_coding": "distances", "offset": 0.5, **activation}
        options |= {"bins": bins} if bins > 1 else {}
        classes -= first_score_column
        pixels = _NANODET if bins == 8 else YOLO_PIXELS
        return OutputFormat("detect", "anchor-free", {}, options, classes=classes, pixels=pixels)

    def _nanodet_format(self) -> OutputFormat | None:
        """NanoDet's scores and distances of all strides in one tensor."""
        if len(self._arrays) != 1:
            return None
        (array,) = self._arrays.values()
        for strides, offset in (((8, 16, 32), 0.5), ((8, 16, 32, 64), 0.0)):
            if array.ndim == 3 and array.shape[1] == len(grid_of(strides, self._size)):
                scores = array[0, :, :-32]
                if scores.size and _activation_of(scores, "none") is not None:
                    options = {"strides": strides, "box_coding": "distances", "offset": offset}
                    options |= {"bins": 8, "scores_first": True}
                    return OutputFormat(
                        "detect", "anchor-free", {}, options, "", scores.shape[1], _NANODET
                    )
        return None

    def _anchor_format(self) -> OutputFormat | None:
        """Recognises encodings against the anchors of well-known detectors, by their count."""
        arrays = self._arrays_where(lambda array: array.ndim == 3)
        boxes = [name for name, array in arrays.items() if array.shape[-1] == 4]
        if len(boxes) != 1:
            return None

        for anchors, options, pixels in _ANCHORS:
            count = len(make_anchors(msgspec.convert(anchors, Anchors), *self._size))
            per_anchor = [name for name, array in arrays.items() if array.shape[1] == count]
            fitting = [name for name in per_anchor if arrays[name].shape[-1] != _FACE_POINT_COLUMNS]
            if len(fitting) != 2 or boxes[0] not in fitting:
                continue

            (scores,) = set(fitting) - set(boxes)
            values = arrays[scores]
            activation = {"activation": "none"} if values.min() >= 0 and values.max() <= 1 else {}
            options = {**options, **activation, "background": 0, "anchors": anchors}
            outputs = {"boxes": boxes[0], "scores": scores}
            classes = values.shape[-1]
            return OutputFormat("detect", "ssd-anchors", outputs, options, "", classes, pixels)
        return None

    def _separate_tensors(self) -> OutputFormat | None:
        """Recognises boxes and scores in separate tensors, and classes in a third after built-in
        NMS.
        """
        arrays = {}
        for name, array in self._arrays.items():
            if array.dtype.kind != "f" and array.shape[-1:] == (3,):
                continue  # the indices that ONNX's NonMaxSuppression selected
            if array.ndim < 3 and array.any() and not (array % 1).any():
                array = array.astype(np.int64)  # classes or a count
            elif array.ndim == 3 and array.shape[1] == 4:
                array = array.swapaxes(1, 2)  # NPUs put the numbers of a box first
            arrays[name] = array

        roles = infer_roles(("boxes", "count", "classes", "scores"), arrays)
        if "boxes" not in roles:
            return None
        boxes = arrays[roles["boxes"]]
        box_count = math.prod(boxes.shape[:-1])
        has_class_per_box = "classes" in roles and arrays[roles["classes"]].size == box_count

        if has_class_per_box and ("scores" in roles or boxes.shape[-1] == 5):
            is_y_first = "detection_boxes" in roles["boxes"] or "Identity" in roles["boxes"]
            order, other_order = ("yxyx", "xyxy") if is_y_first else ("xyxy", "yxyx")
            is_named = re.search("box|dets", roles["boxes"])
            assumption = "" if is_named else _guess("decode.box_order", order, other_order)
            return OutputFormat("detect", "ssd-nms", roles, {"box_order": order}, assumption)
        return self._format_without_nms(roles, arrays)

    def _format_without_nms(
        self, roles: Mapping[str, str], arrays: Mapping[str, NDArray[Any]]
    ) -> OutputFormat | None:
        """Recognises boxes with one score per class. Anchor encodings differ in having many
        negative values.
        """
        if len(arrays) != 2 or not self._tried:
            return None
        boxes_name = roles["boxes"]
        scores_name = next(name for name in arrays if name != boxes_name)
        boxes = arrays[boxes_name].reshape(-1, arrays[boxes_name].shape[-1]).astype(np.float32)
        scores = arrays[scores_name]
        if scores.ndim == 3 and scores.shape[2] == len(boxes):
            scores = scores.swapaxes(1, 2)
        if boxes.shape[1] != 4 or len(boxes) not in scores.shape or (boxes < 0).mean() > 0.1:
            return None

        is_detr = boxes_name in ("pred_boxes", "dets")
        if is_detr:
            order = "centre"
        elif "yolonms" in boxes_name:
            order = "yxyx"
        else:
            order = _order_of(boxes, self._size)
        options: dict[str, object] = {"box_order": order}

        are_logits = bool(scores.min() < 0 or scores.max() > 1)
        last_column = scores.shape[-1] - 1
        # Most boxes in a noise image have no real class. In DETR, "nothing" is the last class.
        medians = np.median(scores.reshape(-1, last_column + 1), axis=0)
        is_mostly_high = medians > (0 if are_logits else 0.5)
        background_columns = [column for column in (0, last_column) if is_mostly_high[column]]
        if are_logits and last_column + 1 in (92, len(self._facts.labels) + 1):
            background_columns = [last_column]
        if background_columns and last_column:
            options |= {
                "activation": "softmax" if are_logits else "none",
                "background": background_columns[0],
            }
        elif are_logits:
            options["activation"] = "sigmoid"

        if is_detr:  # it predicts one box per object
            options["iou"] = 1.0
        classes = last_column if options.get("background") == last_column else last_column + 1
        outputs = {"boxes": boxes_name, "scores": scores_name}
        assumption = ""
        if not is_detr and order in ("centre", "xywh"):
            assumption = _guess("decode.box_order", order, "centre" if order == "xywh" else "xywh")
        return OutputFormat("detect", "boxes-scores", outputs, options, assumption, classes)


def _yolox_format(name: str, rows: NDArray[Any]) -> OutputFormat | None:
    """Recognises YOLOX, and YOLOv6, which has the same columns, in *rows* with one box per cell."""
    if (rows[:, 4:] < 0).any() or (rows[:, 4:] > 1.01).any():
        return None
    outputs = {"predictions": name}
    classes = rows.shape[1] - 5

    is_decoded = np.abs(rows[:, :4]).max(initial=0) > MAX_GRID_CODE
    if not is_decoded:
        return OutputFormat("detect", "yolox", outputs, classes=classes)
    if name == "outputs":  # YOLOv6
        return OutputFormat("detect", "yolo-v5", outputs, classes=classes)
    # Without labels, the first class of a transposed YOLOv8 looks like an objectness.
    assumption = _guess("decode.kind", "yolox", "yolo-v8")
    return OutputFormat("detect", "yolox", outputs, {"decoded": True}, assumption, classes)


def _guess(key: str, chosen: str, *alternatives: str) -> str:
    """Returns the note on a value of the card's *key* that the file does not decide."""
    others = " or ".join(f'"{alternative}"' for alternative in alternatives)
    return f'{key} (the file does not state it; "{chosen}" is assumed, but it could be {others})'


def _corners_or_centres(rows: NDArray[Any]) -> list[str]:
    """Returns the layouts that *rows* of a box, a score and a class may have, the likelier first.

    A YOLO has corners. RT-DETR has centre and size in [0, 1], which are rarely ordered as corners.
    """
    scored = rows[rows[:, 4] > 0]
    is_ordered = (scored[:, 2:4] > scored[:, :2]).all(axis=1)
    if len(scored) >= _CONVINCING_ROWS and is_ordered.all():
        return [CORNER_COLUMNS]
    if len(scored) and is_ordered.mean() < 0.5 and scored[:, :4].max() <= MAX_NORMALISED:
        return [CENTRE_COLUMNS, CORNER_COLUMNS]
    return [CORNER_COLUMNS, CENTRE_COLUMNS]


def _is_detr_table(rows: NDArray[Any], cells: int) -> bool:
    """Returns whether *rows* are an RT-DETR's queries, each with a box in [0, 1] and a score for
    each class. A YOLO has at least as many boxes as its strides have *cells*."""
    queries, width = rows.shape
    if not 4 < width < queries < cells:
        return False
    return bool(rows.min() >= 0 and rows.max() <= 1 and rows[:, 2:4].all())


def _activation_of(scores: NDArray[Any], default: str) -> dict[str, object] | None:
    """Returns the activation that *scores* need, if not the *default* one. Returns None if they
    cannot be scores, because most are high although the noise image shows nothing.
    """
    are_probabilities = bool(scores.min() >= 0 and scores.max() <= 1)
    if np.median(scores) > (0.2 if are_probabilities else -1):
        return None
    activation = "none" if are_probabilities else "sigmoid"
    return {} if activation == default else {"activation": activation}


def _is_vector(array: NDArray[Any]) -> bool:
    """Returns whether all axes of *array* but one have length 1."""
    return array.size == max(array.shape, default=0)


def _is_detection_output(array: NDArray[Any]) -> bool:
    """Returns whether *array* is what OpenVINO's DetectionOutput gives."""
    return array.ndim == 4 and array.shape[1] == 1 and array.shape[-1] == 7


def _fits(columns: str, rows: NDArray[Any]) -> bool:
    """Returns whether *rows* fit *columns*: image and class numbers are integers, scores are in [0,
    1], and corners are ordered.
    """
    values = dict(zip(columns.split(), rows.T, strict=False))
    has_valid_ids = not (values["class"] % 1).any()
    if "image" in values:  # 0 for the only image; -1 ends the list
        has_valid_ids &= bool((values["image"] <= 0).all() and not (values["image"] % 1).any())
    has_valid_scores = values["score"].min() >= -0.001 and values["score"].max() <= 1.001
    if "x1" not in values or (columns.startswith("x1") and len(rows) > 1):
        return has_valid_ids and has_valid_scores

    is_ordered = (values["x2"] > values["x1"]) & (values["y2"] > values["y1"])
    is_ordered = is_ordered[values["score"] > 0]
    # Without boxes, -1 ends an empty list; one row of zeros and a one is a classifier's.
    has_valid_corners = is_ordered.mean() > 0.5 if is_ordered.size else rows[0, 0] == -1
    return has_valid_ids and has_valid_scores and bool(has_valid_corners)


def _order_of(boxes: NDArray[Any], size: tuple[int, int]) -> str:
    """Returns the coordinate order in which most *boxes* are valid within an image of *size*."""
    if (boxes[:, 2:] >= boxes[:, :2]).mean() > 0.99:
        return "xyxy"
    extent = np.array(size if boxes.max() > 2 else (1, 1)) * 1.01
    share_inside = {}
    for order in ("centre", "xywh"):
        corners = to_corners(boxes, order)
        is_inside = (corners[:, :2] >= -0.01 * extent) & (corners[:, 2:] <= extent)
        share_inside[order] = np.mean(is_inside)
    return "xywh" if share_inside["xywh"] > 0.99 > share_inside["centre"] else "centre"
