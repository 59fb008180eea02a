"""Binds the box kernels: YOLO decoding, non-maximum suppression (NMS) and the mapping to the frame.

It also binds those that unpack mosaics and merge regions. boxes.h and regions.h in
native/kernels/include/edgesdk define the results.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.core._native import ffi, lib
from edgesdk.core.memory import check_sizes, dense, scratch

FrameMapping = tuple[tuple[float, float], tuple[float, float], tuple[float, float]]
"""The frame's size, and the origin and step that map input pixels to it; each is x, y."""

RegionFields = tuple[Sequence[float], float, int]
"""A region's box, its scale, and the number of boxes that were found in it."""

_BOX_COLUMNS = 4
_POINT_COLUMNS = 3
_FLOATS = ffi.typeof("float[]")
_INTEGERS = ffi.typeof("int32_t[]")
_MARKS = ffi.typeof("uint8_t[]")
_SCORED_BOXES_DTYPES = np.float32, np.float32, np.int32, np.uint32
# By YoloLayout.normalised.
_UNITS = {
    False: lib.EDGE_UNITS_PIXELS,
    True: lib.EDGE_UNITS_NORMALISED,
    None: lib.EDGE_UNITS_DETECT,
}


class ScoredBoxes(NamedTuple):
    """Holds one image's boxes.

    Attributes:
        boxes: float32 ``[n, 4]``: x1, y1, x2, y2.
        scores: float32 ``[n]``.
        classes: int32 ``[n]``.
        rows: uint32 ``[n]``: each box's row in the model's output. None stands for 0 to n - 1.
    """

    boxes: NDArray[np.float32]
    scores: NDArray[np.float32]
    classes: NDArray[np.int32]
    rows: NDArray[np.uint32] | None = None


class YoloLayout(NamedTuple):
    """Describes the rows of a YOLO's output: centre, size, an optional objectness, class scores.

    Attributes:
        size: The width and height of the input.
        objectness: Whether a row has an objectness score.
        extra: The number of columns after the class scores.
        oriented: Whether the first of those is the box's angle.
        normalised: Whether boxes are in [0, 1] rather than pixels; None decides for each image.
        cells: For YOLOX's encoding, float32 ``[rows, 3]``: each row's column, row and stride.
    """

    size: tuple[int, int]
    objectness: bool
    extra: int = 0
    oriented: bool = False
    normalised: bool | None = False
    cells: NDArray[np.float32] | None = None


class _YoloCall(NamedTuple):
    """Holds the C arguments of ``edge_yolo_detect``, which take longer to build than the call.

    They are reused as long as the *key* is the same. The *jobs*, one per image, write to
    *result_buffers*. *keep_alive* is the other memory that the arguments point to.
    """

    key: tuple[Any, ...]
    yolo: Any
    selection: Any
    jobs: Any
    result_buffers: list[ScoredBoxes]
    keep_alive: object


class BoxSelector:
    """Turns candidates in input pixels into detections in frame pixels, by descending score.
    Thread-safe; a method makes one C call, which releases the GIL if it is long.

    Args:
        keep: The most detections per image.
        agnostic: Whether NMS compares boxes of different classes.
        class_offset: Is added to each class; it must fit int32.
        ignore: The classes to drop, after the offset.
    """

    def __init__(
        self,
        keep: int,
        *,
        agnostic: bool = False,
        class_offset: int = 0,
        ignore: Iterable[int] = (),
    ) -> None:
        self._keep = keep
        self._agnostic = agnostic
        self._class_offset = class_offset
        self._thread_local = threading.local()  # has each thread's last _YoloCall

        int32_classes = [class_id for class_id in ignore if -(2**31) <= class_id < 2**31]
        self._ignored = ffi.new("int32_t[]", sorted(int32_classes))

    def select(
        self, candidates: ScoredBoxes, mapping: FrameMapping, iou: float | None
    ) -> ScoredBoxes:
        """Selects from *candidates*, whose scores are not NaN; without NMS if *iou* is None."""
        count = len(candidates.scores)
        columns = [array for array in candidates if array is not None]
        shapes = [array.shape for array in columns]
        expected_shapes = [(count, _BOX_COLUMNS)] + [(count,)] * (len(columns) - 1)
        if shapes != expected_shapes:
            raise ValueError(f"boxes, scores and classes differ: {shapes}")

        dense_candidates = ScoredBoxes(*map(dense, columns, _SCORED_BOXES_DTYPES))
        candidate_fields = _c_fields(dense_candidates, count)
        result_buffer = self._allocate_results(count)
        c_results = ffi.new("edge_boxes *", _c_fields(result_buffer))

        code = lib.edge_boxes_select(
            ffi.new("edge_boxes *", candidate_fields),
            self._c_selection(iou),
            ffi.new("edge_mapping *", mapping),
            c_results,
            *_scratch_for(count),
        )
        check_sizes(code, f"{count} boxes")
        return _copy_first_rows(result_buffer, c_results.count)

    def decode_yolo(
        self,
        layout: YoloLayout,
        outputs: Sequence[NDArray[Any]],
        mappings: Sequence[FrameMapping],
        score: float,
        iou: float | None,
    ) -> list[ScoredBoxes]:
        """Decodes and selects the boxes of a batch that reach *score*.

        *outputs* has ``[rows, columns]`` for each image. C-contiguous float32 arrays and their
        transposes are not copied. Raises ValueError if their shapes do not fit *layout*.
        """
        if not outputs:
            return []
        shape = outputs[0].shape
        strides = outputs[0].strides
        is_transposed = strides[0] < strides[1]
        call = self._yolo_call(layout, shape, len(outputs), is_transposed, score, iou)

        c_outputs = []  # keeps any copies alive during the call
        for job, output, mapping in zip(call.jobs, outputs, mappings, strict=True):
            if output.shape != shape:
                raise ValueError(f"outputs of shape {shape} do not fit the YOLO's layout")
            c_output = _c_floats(output.T if is_transposed else output)
            c_outputs.append(c_output)
            job.output = c_output
            job.mapping = mapping

        row_count = shape[0]
        code = lib.edge_yolo_detect(
            call.yolo, call.selection, call.jobs, len(call.jobs), *_scratch_for(row_count)
        )
        if code < 0:
            check_sizes(code, f"a YOLO's output of shape {shape}")
        return [
            _copy_first_rows(result_buffer, job.found.count)
            for result_buffer, job in zip(call.result_buffers, call.jobs, strict=True)
        ]

    def _yolo_call(
        self,
        layout: YoloLayout,
        shape: tuple[int, ...],
        image_count: int,
        is_transposed: bool,
        score: float,
        iou: float | None,
    ) -> _YoloCall:
        """Returns the C arguments for a batch: this thread's last ones, if they still apply."""
        # The layout's last field is an array, which is compared by identity.
        key = layout[:-1], id(layout.cells), shape, image_count, is_transposed, score, iou
        call: _YoloCall | None = getattr(self._thread_local, "call", None)
        if call is not None and call.key == key:
            return call

        yolo, c_cells = _c_yolo(layout, shape, is_transposed, score)
        row_count = shape[0]
        result_buffers = [self._allocate_results(row_count) for _ in range(image_count)]
        job_fields = [{"found": _c_fields(result_buffer)} for result_buffer in result_buffers]
        jobs = ffi.new("edge_yolo_job[]", job_fields)

        call = _YoloCall(key, yolo, self._c_selection(iou), jobs, result_buffers, (layout, c_cells))
        self._thread_local.call = call
        return call

    def _c_selection(self, iou: float | None) -> Any:
        suppresses = iou is not None
        fields = (
            self._keep,
            suppresses,
            self._agnostic,
            iou or 0.0,
            self._class_offset,
            self._ignored,
            len(self._ignored),
        )
        return ffi.new("edge_selection *", fields)

    def _allocate_results(self, candidate_count: int) -> ScoredBoxes:
        capacity = min(self._keep, candidate_count)
        return ScoredBoxes(
            np.empty((capacity, _BOX_COLUMNS), np.float32),
            np.empty(capacity, np.float32),
            np.empty(capacity, np.int32),
            np.empty(capacity, np.uint32),
        )


class MergedBoxes(NamedTuple):
    """Holds the objects of one frame, best first.

    Attributes:
        boxes: float32 ``[objects, 4]``.
        best_rows: int32 ``[objects]``: the candidate that gives each its score and class.
        owners: int32 ``[candidates]``: the object whose extent each defines, or -1.
    """

    boxes: NDArray[np.float32]
    best_rows: NDArray[np.int32]
    owners: NDArray[np.int32]


class RegionMerger:
    """Compares boxes with the regions of a frame. *rules* are the fields of ``edge_merge_rules``.
    Thread-safe. Its methods raise ValueError if the shapes of their arrays do not fit."""

    def __init__(self, **rules: float | Sequence[float]) -> None:
        self._rules = ffi.new("edge_merge_rules *", rules)

    def merge(
        self, candidates: ScoredBoxes, regions: Sequence[RegionFields], examined_count: int
    ) -> MergedBoxes:
        """Joins the *candidates* of all *regions*, which are in that order. Regions after the first
        *examined_count* hold repeated boxes."""
        count = len(candidates.scores)
        boxes = np.empty((count, _BOX_COLUMNS), np.float32)
        best_rows = np.empty(count, np.int32)
        owners = np.empty(count, np.int32)
        fields = (
            ffi.new("edge_region[]", regions),
            len(regions),
            examined_count,
            count,
            _c_array(candidates.boxes, boxes.shape),
            _c_array(candidates.scores, (count,)),
            _c_array(candidates.classes, (count,), np.int32),
            ffi.from_buffer(_FLOATS, boxes),
            ffi.from_buffer(_INTEGERS, best_rows),
            ffi.from_buffer(_INTEGERS, owners),
        )

        pair_bytes = min(count, lib.EDGE_MERGE_CANDIDATES) ** 2 * lib.EDGE_MERGE_PAIR_SCRATCH
        memory = scratch(count * lib.EDGE_MERGE_SCRATCH + pair_bytes)
        code = lib.edge_regions_merge(self._rules, [fields], *memory)
        object_count = check_sizes(code, "the boxes of regions")
        return MergedBoxes(boxes[:object_count], best_rows[:object_count], owners)

    def shown(
        self, boxes: NDArray[Any], regions: Sequence[RegionFields], margin: float
    ) -> NDArray[np.bool_]:
        """Marks each of *boxes* ``[n, 4]`` that one of *regions* shows well."""
        count = len(boxes)
        c_boxes = _c_array(boxes, (count, _BOX_COLUMNS))
        is_shown = np.empty(count, np.bool_)
        marks = ffi.from_buffer(_MARKS, is_shown)
        lib.edge_regions_show(self._rules, regions, len(regions), c_boxes, count, margin, marks)
        return is_shown


def unpack_boxes(
    patches: Sequence[tuple[Sequence[float], Sequence[float]]],
    min_share: float,
    boxes: NDArray[Any],
    keypoints: NDArray[Any] | None,
) -> tuple[list[int], NDArray[np.float32], NDArray[np.float32] | None]:
    """Returns the patch of each of a mosaic's *boxes* ``[n, 4]`` or -1, and copies of *boxes* and
    *keypoints* ``[n, k, 3]`` in frame pixels. Each of *patches* is a box in the frame and its place
    in the mosaic. Raises ValueError for other shapes."""
    count = len(boxes)
    boxes = boxes.astype(np.float32, "C")
    c_boxes = _c_array(boxes, (count, _BOX_COLUMNS))
    c_points = ffi.NULL
    point_count = 0
    if keypoints is not None:
        keypoints = keypoints.astype(np.float32, "C")
        point_count = keypoints.shape[1]
        c_points = _c_array(keypoints, (count, point_count, _POINT_COLUMNS))

    owners = ffi.new(_INTEGERS, count)
    lib.edge_mosaic_unpack(
        patches, len(patches), min_share, c_boxes, count, c_points, point_count, owners
    )
    return list(owners), boxes, keypoints


def overlap_any(boxes: Sequence[Sequence[float]], others: Sequence[Sequence[float]]) -> list[int]:
    """Returns 1 for each of *boxes* that shares an area with any of *others*, and otherwise 0. All
    are lists or tuples."""
    overlaps = ffi.new(_MARKS, len(boxes))
    lib.edge_boxes_overlap(boxes, len(boxes), others, len(others), overlaps)
    return list(overlaps)


def measure_boxes(
    boxes: NDArray[Any], scores: NDArray[Any], min_score: float
) -> tuple[NDArray[np.float32], NDArray[np.float32]]:
    """Returns the object size of each of *boxes* ``[n, 4]``, and that of the largest box around its
    centre among those whose *scores* reach *min_score*. Raises ValueError for other shapes."""
    count = len(boxes)
    sizes = np.empty(count, np.float32)
    enclosing_sizes = np.empty(count, np.float32)
    lib.edge_boxes_measure(
        _c_array(boxes, (count, _BOX_COLUMNS)),
        count,
        _c_array(scores, (count,)),
        min_score,
        ffi.from_buffer(_FLOATS, sizes),
        ffi.from_buffer(_FLOATS, enclosing_sizes),
    )
    return sizes, enclosing_sizes


def _c_array(
    array: NDArray[Any], shape: tuple[int, ...], dtype: type[np.generic] = np.float32
) -> Any:
    """Returns *array* as C floats or int32, if it has this *shape*; a copy only if necessary."""
    if array.shape != shape:
        raise ValueError(f"expected an array of shape {shape}, not {array.shape}")
    return ffi.from_buffer(_FLOATS if dtype is np.float32 else _INTEGERS, dense(array, dtype))


def _c_yolo(
    layout: YoloLayout, shape: tuple[int, ...], is_transposed: bool, score: float
) -> tuple[Any, Any]:
    """Returns the ``edge_yolo`` for outputs of *shape*, and the cells that it points to."""
    rows, columns = shape
    objectness_columns = 1 if layout.objectness else 0
    classes = columns - _BOX_COLUMNS - objectness_columns - layout.extra
    has_wrong_cells = layout.cells is not None and layout.cells.shape != (rows, 3)
    if classes < 0 or has_wrong_cells:
        raise ValueError(f"outputs of shape {(rows, columns)} do not fit the YOLO's layout")

    width, height = layout.size
    c_cells = ffi.NULL if layout.cells is None else _c_floats(layout.cells)
    fields = {
        "rows": rows,
        "classes": classes,
        "transposed": is_transposed,
        "columns": columns,
        "objectness": layout.objectness,
        "oriented": layout.oriented,
        "units": _UNITS[layout.normalised],
        "width": width,
        "height": height,
        "cells": c_cells,
        "threshold": score,
    }
    return ffi.new("edge_yolo *", fields), c_cells


def _c_floats(array: NDArray[Any]) -> Any:
    return ffi.from_buffer(_FLOATS, dense(array, np.float32))


def _c_fields(scored: ScoredBoxes, count: int = 0) -> tuple[Any, ...]:
    """Returns the fields of an ``edge_boxes``; they keep the arrays alive."""
    return (
        ffi.from_buffer("float[]", scored.boxes),
        ffi.from_buffer("float[]", scored.scores),
        ffi.from_buffer("int32_t[]", scored.classes),
        count,
        ffi.NULL if scored.rows is None else ffi.from_buffer("uint32_t[]", scored.rows),
    )


def _copy_first_rows(result_buffer: ScoredBoxes, count: int) -> ScoredBoxes:
    """Copies the rows, because views would keep all of *result_buffer* alive."""
    boxes, scores, classes, rows = result_buffer
    assert rows is not None
    return ScoredBoxes(
        boxes[:count].copy(), scores[:count].copy(), classes[:count].copy(), rows[:count].copy()
    )


def _scratch_for(box_count: int) -> tuple[Any, int]:
    # The kernel refuses more than the maximum, so no memory is needed for them.
    capacity = min(box_count, lib.EDGE_BOXES_MAX) + lib.EDGE_BOXES_SPARE
    return scratch(capacity * lib.EDGE_BOXES_SCRATCH)
