"""Rotates what an operator knows of a frame, clockwise by 90, 180 or 270 degrees.

Rotated boxes are float64, so that rotating them back gives exactly the float32 originals.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.track_context import ObjectEstimate, TrackContext
from edgesdk.values import Detections

_QUARTER_TURN = 90


def rotated_frame(info: FrameInfo, degrees: int) -> FrameInfo:
    """Returns *info* with the size of the rotated frame."""
    if degrees // _QUARTER_TURN % 2 == 0:
        return info
    return replace(info, width=info.height, height=info.width)


def rotated_detections(detections: Detections, info: FrameInfo, degrees: int) -> Detections:
    """Returns *detections* of the frame *info* with rotated boxes. Key points stay as they are."""
    return replace(detections, boxes=_rotated_boxes(detections.boxes, info, degrees))


def rotated_context(context: TrackContext, info: FrameInfo, degrees: int) -> TrackContext:
    """Returns the *context* of the frame *info* with rotated boxes."""
    arrivals = {}
    for track, arrival in context.arrivals.items():
        first_box, box = _rotated_boxes(arrival[:2], info, degrees).tolist()
        arrivals[track] = arrival._replace(first_box=first_box, box=box)
    return context._replace(
        arrivals=arrivals,
        estimates=_rotated_estimates(context.estimates, info, degrees),
        vehicles=_rotated_estimates(context.vehicles, info, degrees),
    )


def _rotated_estimates(
    estimates: Mapping[int, ObjectEstimate], info: FrameInfo, degrees: int
) -> dict[int, ObjectEstimate]:
    rotated = {}
    for track, estimate in estimates.items():
        box, row_box = _rotated_boxes([estimate.box, estimate.row_box], info, degrees).tolist()
        # The edge that was uncovered is no longer the bottom.
        rotated[track] = estimate._replace(box=box, row_box=row_box, uncovered=0.0)
    return rotated


def _rotated_boxes(boxes: Any, info: FrameInfo, degrees: int) -> NDArray[Any]:
    rotated = np.array(boxes, np.float64).reshape(-1, 4)
    width = info.width
    height = info.height
    for _ in range(degrees // _QUARTER_TURN):
        x1, y1, x2, y2 = rotated.T
        rotated = np.stack([height - y2, x1, height - y1, x2], axis=1)
        width, height = height, width
    return rotated
