"""Returns a video's first frame as a JPEG. The portal calls it in a separate process, because
malicious data may crash a decoder.
"""

from __future__ import annotations

import time
from typing import Any

import cv2
import numpy as np

from edgesdk.capture import parse_source
from edgesdk.capture.frames import SPARE_BYTES, row_bytes
from edgesdk.capture.worker import open_reader
from edgesdk.errors import CaptureError

__all__ = ["first_frame"]

_MAX_WIDTH = 1280


def first_frame(address: str) -> bytes:
    """Returns the first frame of *address*, 1280 pixels wide at most. Raises EdgeError."""
    reader = open_reader(parse_source(address), time.sleep)
    try:
        frame = next(iter(reader), None)
        if frame is None:
            raise CaptureError("its video has no frame")

        height = frame.height
        width = frame.width
        stride = row_bytes(frame.width)
        slot = np.zeros(height * stride + SPARE_BYTES, np.uint8)
        frame.write(slot, stride)
        rows = slot[: height * stride].reshape(height, stride)
        image = rows[:, : 3 * width].reshape(height, width, 3)

        if width > _MAX_WIDTH:
            size = _MAX_WIDTH, max(1, height * _MAX_WIDTH // width)
            return _jpeg(cv2.resize(image, size, interpolation=cv2.INTER_AREA))
        return _jpeg(image)
    finally:
        reader.close()


def _jpeg(image: Any) -> bytes:
    return cv2.imencode(".jpg", image)[1].tobytes()


def reply(address: bytes) -> bytes:
    """Calls :func:`first_frame` for a :class:`~edgesdk.support.child.Child`."""
    return first_frame(address.decode())
