"""Makes the image of an event, for Home Assistant and for notifications."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from edgesdk.graph.frames import FrameView

_IMAGE_SIDE = 1280
_BOX_COLOUR = (60, 220, 255)


def when_detailed(view: FrameView | None, use: Callable[[], None]) -> None:
    """Calls *use* on the dispatcher once *view* has the pixels of the camera's main stream."""
    if view is not None and view.reduced is not None and view.reduced.lacks_detail():
        view.reduced.request_detail(use)
    else:
        use()


def marked_copy(view: FrameView, boxes: Iterable[Sequence[float] | None]) -> NDArray[np.uint8]:
    """Returns the frame in BGR, small enough for a notification, with *boxes* in its pixels."""
    import cv2

    height, width = view.image.shape[:2]
    scale = min(1.0, _IMAGE_SIDE / max(width, height))
    size = max(1, round(width * scale)), max(1, round(height * scale))
    image = cv2.resize(view.image, size)
    if view.colour != "BGR":
        conversion = cv2.COLOR_RGB2BGR if view.colour == "RGB" else cv2.COLOR_GRAY2BGR
        image = cv2.cvtColor(image, conversion)

    for box in filter(None, boxes):
        corners = np.clip(np.nan_to_num(box) * scale, 0, _IMAGE_SIDE).astype(int).tolist()
        cv2.rectangle(image, corners[:2], corners[2:], _BOX_COLOUR, 2)
    return np.asarray(image, np.uint8)


def as_jpeg(image: NDArray[np.uint8]) -> bytes:
    import cv2

    return cv2.imencode(".jpg", image, (cv2.IMWRITE_JPEG_QUALITY, 80))[1].tobytes()
