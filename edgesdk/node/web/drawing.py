"""Draws a frame with its results, for the web UI and for :meth:`edgesdk.RunResult.plot`."""

from __future__ import annotations

import colorsys
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import cv2
import numpy as np
from numpy.typing import NDArray

from edgesdk.support.images.captions import draw_caption
from edgesdk.support.images.preview import PreviewFrame, PreviewShape
from edgesdk.values import Detections

_MIN_SIDE = 640
_QUALITY = 80
_MAX_BOXES = 1000
# Lines and labels grow with frames whose shorter side is longer than this.
_PLAIN_SIDE = 720
_MIN_KEYPOINT_SCORE = 0.5
# The limbs between COCO's 17 key points.
_LIMBS = (
    *((0, 1), (0, 2), (1, 3), (2, 4), (5, 6), (5, 7), (7, 9), (6, 8), (8, 10)),
    *((5, 11), (6, 12), (11, 12), (11, 13), (13, 15), (12, 14), (14, 16)),
)
_FONT = cv2.FONT_HERSHEY_SIMPLEX
_GREY = (150, 150, 150)
_SHAPE_COLOUR = (255, 200, 60)
_REGION_COLOUR = (120, 255, 120)
_DARK = (20, 20, 20)

Canvas = NDArray[np.uint8]
Colour = tuple[int, int, int]


def draw(frame: PreviewFrame, max_width: int = 960, *, regions: bool = False) -> bytes:
    """Draws *frame* with its bounding boxes, labels and track ids, and returns a JPEG.

    It is at most *max_width* pixels wide; a small one is enlarged, so that labels do not cover it.
    *regions* adds the outlines of the regions that detectors examined.
    """
    height, width = frame.pixels.shape[:2]
    scale = min(max(1.0, _MIN_SIDE / max(1, width, height)), max_width / max(1, width))
    size = (max(1, round(width * scale)), max(1, round(height * scale)))
    resized = cv2.resize(
        frame.pixels, size, interpolation=cv2.INTER_AREA if scale < 1 else cv2.INTER_CUBIC
    )
    if resized.ndim == 2:
        resized = cv2.cvtColor(resized, cv2.COLOR_GRAY2BGR)
    canvas = np.ascontiguousarray(resized, np.uint8)
    if canvas is frame.pixels:  # a resize to the same size may hand back its input
        canvas = canvas.copy()

    if regions:
        for examined in frame.regions:
            _draw_regions(canvas, examined, scale * frame.scale)
    _draw_results(canvas, frame, scale)
    return _encode(canvas)


def annotate(frame: PreviewFrame, note: str = "") -> Canvas:
    """Returns a BGR copy of *frame* at its own size, with its results drawn in.

    *note*, and the outputs that belong to no line or zone, are listed in the upper left corner.
    """
    canvas: Canvas = frame.pixels.copy()
    _draw_results(canvas, frame, 1.0)
    on_shapes = {name for shape in frame.shapes for name in shape.outputs}
    captions = [note] if note else []
    for name, value in frame.measurements.items():
        if name not in on_shapes and _summarise(value):
            captions.append(_describe_output(name, value))
    for row, caption in enumerate(captions):
        _draw_label(canvas, caption, 4, round((row + 1) * 22 * _zoom(canvas)), _SHAPE_COLOUR)
    return canvas


def _draw_results(canvas: Canvas, frame: PreviewFrame, scale: float) -> None:
    for shape in frame.shapes:
        _draw_shape(canvas, shape, frame.measurements)
    for detections in frame.detections.values():
        _draw_boxes(canvas, detections, scale * frame.scale)


def _zoom(canvas: Canvas) -> float:
    return max(1.0, float(min(canvas.shape[:2])) / _PLAIN_SIDE)


def placeholder(text: str) -> bytes:
    """Returns a dark JPEG that shows *text*."""
    canvas = np.full((360, 640, 3), 28, np.uint8)
    (width, _), _ = cv2.getTextSize(text, _FONT, 0.7, 1)
    cv2.putText(canvas, text, ((640 - width) // 2, 188), _FONT, 0.7, _GREY, 1, cv2.LINE_AA)
    return _encode(canvas)


def _draw_shape(canvas: Canvas, shape: PreviewShape, measured: Mapping[str, Any]) -> None:
    height, width = canvas.shape[:2]
    points = np.asarray(shape.points, np.float64) * (width, height)
    corners = points.round().astype(np.int32)
    if not shape.is_line:
        filled = canvas.copy()
        cv2.fillPoly(filled, [corners], _SHAPE_COLOUR, cv2.LINE_AA)
        cv2.addWeighted(filled, 0.15, canvas, 0.85, 0, dst=canvas)

    for colour, weight in ((_DARK, 4), (_SHAPE_COLOUR, 2)):  # visible on light and dark frames
        thickness = round(weight * _zoom(canvas))
        cv2.polylines(canvas, [corners], not shape.is_line, colour, thickness, cv2.LINE_AA)
        if shape.is_line:
            _draw_arrow(canvas, points, colour, thickness)

    x, y = points.mean(axis=0) if shape.is_line else points[points[:, 1].argmin()]
    captions = [_describe_output(name, measured.get(name)) for name in shape.outputs]
    if captions:
        _draw_label(canvas, "   ".join(captions), round(x) + 8, round(y) - 4, _SHAPE_COLOUR)


def _draw_arrow(canvas: Canvas, line: NDArray[np.float64], colour: Colour, thickness: int) -> None:
    """Shows which way a crossing counts as ``in``: from the line's left to its right."""
    (x1, y1), (x2, y2) = line
    length = float(np.hypot(x2 - x1, y2 - y1))
    if length < 1:
        return
    middle = line.mean(axis=0)
    tip = middle + np.array([y1 - y2, x2 - x1]) / length * 28 * _zoom(canvas)
    start, end = ((round(x), round(y)) for x, y in (middle.tolist(), tip.tolist()))
    cv2.arrowedLine(canvas, start, end, colour, thickness, cv2.LINE_AA, tipLength=0.4)


def _describe_output(output: str, value: Any) -> str:
    """Describes an output in a few words: ``line  in 3  out 1``."""
    return "  ".join([output.partition(".")[2], *_summarise(value)])


def _summarise(value: Any) -> list[str]:
    """Returns the numbers of an output's JSON form, or the best class of a classification."""
    if not isinstance(value, Mapping):
        return [str(value)[:80]] if isinstance(value, int | float | str) else []
    if value.get("type") == "picture":
        return []
    if value.get("type") == "classification" and "items" in value:
        return [f"{item['label']} {item['score']:.2f}" for item in value["items"][:1]]
    return [
        f"{field} {number}" if isinstance(number, int) else f"{field} {number:.4g}"
        for field, number in value.items()
        if isinstance(number, int | float) and not isinstance(number, bool)
    ]


def _draw_regions(canvas: Canvas, regions: Detections, scale: float) -> None:
    corners = (regions.boxes * scale).round().astype(int).tolist()
    for (x1, y1, x2, y2), kind in zip(corners, regions.labels, strict=True):
        if kind != "frame":
            cv2.rectangle(canvas, (x1, y1), (x2 - 1, y2 - 1), _REGION_COLOUR, 1)
            _draw_label(canvas, kind, x1, y2, _REGION_COLOUR)


def _draw_boxes(canvas: Canvas, detections: Detections, scale: float) -> None:
    thickness = round(2 * _zoom(canvas))
    boxes = _to_pixels(canvas, detections.boxes[:_MAX_BOXES], scale)
    for row, (x1, y1, x2, y2) in enumerate(boxes):
        track = None if detections.track_ids is None else int(detections.track_ids[row])
        label = detections.labels[row]
        colour = _colour(label if track is None else track)
        caption = f"{label} {detections.scores[row]:.2f}" if track is None else f"{label} #{track}"
        cv2.rectangle(canvas, (x1, y1), (x2, y2), colour, thickness, cv2.LINE_AA)
        if detections.keypoints is not None:
            _draw_keypoints(canvas, detections.keypoints[row], scale, colour, thickness)
        _draw_label(canvas, caption, x1, y1, colour)


def _draw_keypoints(
    canvas: Canvas, keypoints: NDArray[np.float32], scale: float, colour: Colour, thickness: int
) -> None:
    points = _to_pixels(canvas, keypoints[:, :2], scale)
    is_visible = keypoints[:, 2] >= _MIN_KEYPOINT_SCORE
    if len(points) == 17:
        for start, end in _LIMBS:
            if is_visible[start] and is_visible[end]:
                cv2.line(canvas, points[start], points[end], colour, thickness, cv2.LINE_AA)
    for index in np.flatnonzero(is_visible):
        cv2.circle(canvas, points[index], thickness + 1, colour, cv2.FILLED, cv2.LINE_AA)


def _to_pixels(canvas: Canvas, coordinates: NDArray[np.float32], scale: float) -> list[list[int]]:
    # Huge or NaN coordinates would overflow OpenCV's 32-bit integers.
    limit = 2.0 * max(canvas.shape[:2])
    finite = np.nan_to_num(np.asarray(coordinates) * scale, nan=0.0, posinf=limit, neginf=-limit)
    pixels: list[list[int]] = np.clip(finite, -limit, limit).round().astype(int).tolist()
    return pixels


def _draw_label(canvas: Canvas, caption: str, x: int, y: int, colour: Colour) -> None:
    draw_caption(canvas, caption, x, y, colour, _zoom(canvas))


@lru_cache(maxsize=1024)
def _colour(key: str | int) -> Colour:
    """Returns a bright colour, always the same for a track or label; neighbours differ."""
    number = key if isinstance(key, int) else sum(key.encode())
    hue = 0.1 + (number * 0.618034) % 1.0  # steps of the golden ratio
    red, green, blue = colorsys.hsv_to_rgb(hue, 0.55, 1.0)
    return round(blue * 255), round(green * 255), round(red * 255)


def _encode(canvas: Canvas) -> bytes:
    is_encoded, data = cv2.imencode(".jpg", canvas, (cv2.IMWRITE_JPEG_QUALITY, _QUALITY))
    if not is_encoded:
        raise ValueError(f"cannot encode an image of {canvas.shape[1]}x{canvas.shape[0]}")
    return data.tobytes()
