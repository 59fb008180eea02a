"""Binds the box kernels: YOLO decoding, non-maximum suppression (NMS) and the mapping to the frame.

native/kernels/include/edgesdk/boxes.h defines the results.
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

_UNITS = {
    False: lib.EDGE_UNITS_PIXELS,
    True: lib.EDGE_UNITS_NORMALISED,
    None: lib.EDGE_UNITS_DETECT,
}


class ScoredBoxes(NamedTuple):
    """Holds one image's boxes: float32 ``[n, 4]`` x1, y1, x2, y2, float32 ``[n]`` scores and int32
    ``[n]`` classes. uint32 ``[n]`` *rows* is where the model's output has each; None stands for
    their positions here."""

    boxes: NDArray[np.float32]
    scores: NDArray[np.float32]
    classes: NDArray[np.int32]
    rows: NDArray[np.uint32] | None = None


class YoloLayout(NamedTuple):
    """Describes the rows of a YOLO's output: centre, size, an optional objectness, class scores.

    Attributes:
        size: The width and height of the input.
        objectness: Whether a row has one.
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
    """Holds the C arguments for outputs of one *form*, which take longer to build than the call.
    *keep_alive* is what they point to."""

    form: tuple[Any, ...]
    arguments: tuple[Any, Any]
    jobs: Any
    rooms: list[ScoredBoxes]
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
        self._keep, self._agnostic, self._class_offset = keep, agnostic, class_offset
        self._last = threading.local()
        self._ignored = ffi.new("int32_t[]", sorted(c for c in ignore if -(2**31) <= c < 2**31))

    def select(
        self, candidates: ScoredBoxes, mapping: FrameMapping, iou: float | None
    ) -> ScoredBoxes:
        """Selects from *candidates*, whose scores are not NaN; without NMS if *iou* is None."""
        count = len(candidates.scores)
        columns = [array for array in candidates if array is not None]
        if [array.shape for array in columns] != [(count, 4)] + [(count,)] * (len(columns) - 1):
            raise ValueError(f"boxes, scores and classes differ: {[a.shape for a in columns]}")
        dtypes = np.float32, np.float32, np.int32, np.uint32
        fields = _fields(ScoredBoxes(*map(dense, columns, dtypes)), count)
        room = self._allocate_output(count)
        out = ffi.new("edge_boxes *", _fields(room))
        code = lib.edge_boxes_select(
            ffi.new("edge_boxes *", fields),
            self._selection(iou),
            ffi.new("edge_mapping *", mapping),
            out,
            *_scratch_for(count),
        )
        check_sizes(code, f"{count} boxes")
        return _copy_first_rows(room, out.count)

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
        first = outputs[0]
        transposed = first.strides[0] < first.strides[1]
        form = layout[:-1], id(layout.cells), first.shape, len(outputs), transposed, score, iou
        call: _YoloCall | None = getattr(self._last, "call", None)
        if call is None or call.form != form:
            call = self._last.call = self._yolo_call(form, layout)
        numbers = []  # keeps the copies alive
        for job, output, mapping in zip(call.jobs, outputs, mappings, strict=True):
            if output.shape != first.shape:
                raise ValueError(f"outputs of shape {first.shape} do not fit the YOLO's layout")
            numbers.append(_floats(output.T if transposed else output))
            job.output, job.mapping = numbers[-1], mapping
        jobs = call.jobs
        code = lib.edge_yolo_detect(*call.arguments, jobs, len(jobs), *_scratch_for(len(first)))
        if code < 0:
            check_sizes(code, f"a YOLO's output of shape {first.shape}")
        return [
            _copy_first_rows(room, job.found.count)
            for room, job in zip(call.rooms, jobs, strict=True)
        ]

    def _yolo_call(self, form: tuple[Any, ...], layout: YoloLayout) -> _YoloCall:
        *_, (rows, columns), images, transposed, score, iou = form
        classes = columns - 4 - layout.objectness - layout.extra
        if classes < 0 or not (layout.cells is None or layout.cells.shape == (rows, 3)):
            raise ValueError(f"outputs of shape {(rows, columns)} do not fit the YOLO's layout")
        cells = ffi.NULL if layout.cells is None else _floats(layout.cells)
        yolo = (
            *(rows, classes, transposed, columns, layout.objectness, layout.oriented),
            *(_UNITS[layout.normalised], *layout.size, cells, score),
        )
        rooms = [self._allocate_output(rows) for _ in range(images)]
        jobs = ffi.new("edge_yolo_job[]", [{"found": _fields(room)} for room in rooms])
        arguments = ffi.new("edge_yolo *", yolo), self._selection(iou)
        return _YoloCall(form, arguments, jobs, rooms, (layout, cells))

    def _selection(self, iou: float | None) -> Any:
        rule = (self._keep, iou is not None, self._agnostic, iou or 0.0, self._class_offset)
        return ffi.new("edge_selection *", (*rule, self._ignored, len(self._ignored)))

    def _allocate_output(self, candidates: int) -> ScoredBoxes:
        n = min(self._keep, candidates)
        return ScoredBoxes(
            np.empty((n, 4), np.float32),
            np.empty(n, np.float32),
            np.empty(n, np.int32),
            np.empty(n, np.uint32),
        )


def _floats(array: NDArray[Any]) -> Any:
    return ffi.from_buffer("float[]", dense(array, np.float32))


def _fields(scored: ScoredBoxes, count: int = 0) -> tuple[Any, ...]:
    """Returns the fields of an ``edge_boxes``; they keep the arrays alive."""
    return (
        ffi.from_buffer("float[]", scored.boxes),
        ffi.from_buffer("float[]", scored.scores),
        ffi.from_buffer("int32_t[]", scored.classes),
        count,
        ffi.NULL if scored.rows is None else ffi.from_buffer("uint32_t[]", scored.rows),
    )


def _copy_first_rows(room: ScoredBoxes, count: int) -> ScoredBoxes:
    """Copies the rows, because views would keep all of *room* alive."""
    boxes, scores, classes, rows = room
    assert rows is not None
    return ScoredBoxes(
        boxes[:count].copy(), scores[:count].copy(), classes[:count].copy(), rows[:count].copy()
    )


def _scratch_for(boxes: int) -> tuple[Any, int]:
    # The kernel refuses more than the maximum, so no memory is needed for them.
    return scratch((min(boxes, lib.EDGE_BOXES_MAX) + lib.EDGE_BOXES_SPARE) * lib.EDGE_BOXES_SCRATCH)
