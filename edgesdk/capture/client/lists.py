"""The detections that a client has made itself, and their place in its camera's frames. Pure."""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated

import msgspec
import numpy as np
from msgspec import Meta

from edgesdk.capture.readers.geometry import CameraGeometry
from edgesdk.core.detection_rows import MAX_ROWS, ROW_BYTES, CheckedDetections, unpack_rows

_Side = Annotated[int, Meta(gt=0, lt=1 << 16)]


class ClientList(msgspec.Struct, frozen=True):
    """Holds unchecked *rows* of ``edge_detection``, in pixels of a frame of that size."""

    width: _Side
    height: _Side
    rows: Annotated[bytes, Meta(max_length=MAX_ROWS * ROW_BYTES)] = b""

    @property
    def size(self) -> tuple[int, int]:
        return self.width, self.height

    def displayed_size(self, geometry: CameraGeometry) -> tuple[int, int]:
        """Returns the width and height of the frame after the camera's *geometry*."""
        width = geometry.scaled_width(self.width, self.height, 0.0)
        return (self.height, width) if geometry.rotate in (90, 270) else (width, self.height)

    def displayed(self, geometry: CameraGeometry) -> CheckedDetections:
        """Returns the valid detections, in pixels of :meth:`displayed_size`."""
        detections, fault = unpack_rows(self.rows, self.width, self.height)
        width = geometry.scaled_width(self.width, self.height, 0.0)
        height = self.height
        boxes = detections.boxes * np.array([width / self.width, 1] * 2, np.float32)
        for _ in range(geometry.rotate // 90):
            left, top, right, bottom = boxes.T
            boxes = np.column_stack([height - bottom, left, height - top, right])
            width, height = height, width
        return CheckedDetections(replace(detections, boxes=boxes), fault)
