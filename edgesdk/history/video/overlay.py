"""Reads the stored boxes of a short period, to show them over its video."""

from __future__ import annotations

import os
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from edgesdk.capture.recording.files import hour_folder
from edgesdk.history.events.cache import result_files
from edgesdk.history.events.result_columns import ResultLine, decode_lines
from edgesdk.history.video.packed_reader import read_packed
from edgesdk.support.time_units import HOUR, SECOND

HOLD_MS = 2000
"""How long a frame's boxes stay visible if no later frame was analysed."""

_MAX_BOXES = 100
_DECIMALS = 4
_BISECTION_BYTES = 1 << 16
# Late results are stored out of order.
_DISORDER_NS = 30 * SECOND


class OverlayBox(NamedTuple):
    """Holds a detection; its corners are fractions of the frame."""

    x1: float
    y1: float
    x2: float
    y2: float
    label: str
    score: float
    track: int | None


Overlay = Mapping[str, Sequence[tuple[float, Sequence[OverlayBox]]]]
"""By application: the capture time in UTC milliseconds and the boxes of each analysed frame."""


def results_between(camera: Path, start_ns: int, end_ns: int) -> dict[str, list[ResultLine]]:
    """Returns the results in the *camera* folder by application, in order. Raises HistoryError."""
    by_app: dict[str, list[ResultLine]] = {}
    packed: list[tuple[str, Path]] = []
    for begins_ns in range(start_ns - start_ns % HOUR, end_ns, HOUR):
        for files in result_files(str(hour_folder(camera, begins_ns))):
            packed += [(files.app, Path(files.folder, name)) for name, *_ in files.packed]
            with suppress(FileNotFoundError), open(files.path(".jsonl"), "rb") as stream:
                by_app.setdefault(files.app, []).extend(_lines_between(stream, start_ns, end_ns))

    packed_results = read_packed([file for _, file in packed], start_ns, end_ns)
    for (app, _), results in zip(packed, packed_results, strict=True):
        by_app.setdefault(app, []).extend(results)
    return {
        app: sorted(lines, key=lambda line: line.captured.utc_ns) for app, lines in by_app.items()
    }


def stored_overlay(camera: Path, start_ns: int, end_ns: int) -> Overlay:
    """Returns the boxes of the applications that output detections. Raises HistoryError."""
    overlay = {}
    for app, results in results_between(camera, start_ns - HOLD_MS * 1_000_000, end_ns).items():
        frames = [(result.captured.utc_ns / 1e6, _boxes(result)) for result in results]
        if with_boxes := [(time_ms, boxes) for time_ms, boxes in frames if boxes is not None]:
            overlay[app] = with_boxes
    return overlay


def boxes_at(overlay: Overlay, utc_ms: float) -> list[OverlayBox]:
    """Returns the boxes for the frame at *utc_ms*. Tracks move evenly between analysed frames."""
    unique: dict[tuple[float, ...], OverlayBox] = {}
    for frames in overlay.values():
        after = bisect_right(frames, utc_ms + 1, key=lambda frame: frame[0])
        if not after:
            continue
        since_ms, boxes = frames[after - 1]
        if utc_ms - since_ms > HOLD_MS:
            continue

        until_ms, later_boxes = frames[min(after, len(frames) - 1)]
        targets = {}
        if 0 < until_ms - since_ms <= HOLD_MS:
            targets = {box.track: box for box in later_boxes if box.track is not None}

        for box in boxes:
            shown_box = box
            if box.track in targets:
                share = max(0.0, utc_ms - since_ms) / (until_ms - since_ms)
                shown_box = _moved_towards(box, targets[box.track], share)
            unique.setdefault(box[:4], shown_box)
    return list(unique.values())


def _moved_towards(box: OverlayBox, target: OverlayBox, share: float) -> OverlayBox:
    pairs = zip(box[:4], target[:4], strict=True)
    x1, y1, x2, y2 = (start + (end - start) * share for start, end in pairs)
    return box._replace(x1=x1, y1=y1, x2=x2, y2=y2)


def _boxes(result: ResultLine) -> list[OverlayBox] | None:
    """Returns each box of *result* once; None if it has no output with detections."""
    outputs = [output.items for _, output in result.decoded_outputs() if output.items is not None]
    if not outputs:
        return None

    boxes_by_corners: dict[object, OverlayBox] = {}
    for items in outputs:
        for item in items:
            if item.box is None:
                continue
            # A detector and its tracker output the same box. The tracker's has an id.
            if item.track_id is not None or item.box not in boxes_by_corners:
                corners = _as_fractions(item.box, result)
                boxes_by_corners[item.box] = OverlayBox(
                    *corners, item.label, item.score, item.track_id
                )

    best_first = sorted(boxes_by_corners.values(), key=lambda box: -box.score)
    return best_first[:_MAX_BOXES]


def _as_fractions(box: Sequence[float], result: ResultLine) -> tuple[float, float, float, float]:
    x1, y1, x2, y2 = box
    width = max(1, result.width)
    height = max(1, result.height)
    return (
        round(x1 / width, _DECIMALS),
        round(y1 / height, _DECIMALS),
        round(x2 / width, _DECIMALS),
        round(y2 / height, _DECIMALS),
    )


def _lines_between(stream: BinaryIO, start_ns: int, end_ns: int) -> Iterator[ResultLine]:
    """Finds the period by bisection, because an hour has tens of megabytes."""
    low = 0
    high = stream.seek(0, os.SEEK_END)
    while high - low > _BISECTION_BYTES:
        middle = stream.seek((low + high) // 2)
        result = next(decode_lines(stream), None)
        if result is not None and result.captured.utc_ns < start_ns - _DISORDER_NS:
            low = middle
        else:
            high = middle

    stream.seek(low)
    for result in decode_lines(stream):
        if result.captured.utc_ns > end_ns + _DISORDER_NS:
            return
        if start_ns <= result.captured.utc_ns < end_ns:
            yield result
