"""A frame that has its sub-stream's pixels, and gets those of its main stream on request."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from edgesdk.core.yuv import YuvImage
from edgesdk.graph.frames import FrameView

# A model may enlarge the sub-stream's pixels by this much before it needs the main stream.
_MAX_ENLARGEMENT = 1.25


class ReducedFrame:
    """Presents the sub-stream's frame *small* as a frame of *size*, the main stream's width and
    height. *small* must own its pixels. The dispatcher's thread calls the methods that request and
    deliver the main stream's frame; any thread may read the views.

    *fetch* requests the main stream's frame, and must lead to one later call of :meth:`settle`. It
    is None if the main stream has failed.

    Attributes:
        has_detail: Whether the main stream's frame has arrived.
    """

    def __init__(
        self,
        small: FrameView,
        size: tuple[int, int],
        fetch: Callable[[ReducedFrame], None] | None,
    ) -> None:
        self.small = small
        self.size = size
        self.has_detail = False
        self._fetch = fetch
        self._full_view: FrameView | None = None
        self._callbacks: list[Callable[[], object]] = []

    @property
    def full_view(self) -> FrameView:
        """The main stream's frame if it has arrived, and otherwise the enlarged small one."""
        if self._full_view is None:
            self._full_view = _enlarged(self.small, self.size)
        return self._full_view

    def small_view(self, box: tuple[int, int, int, int]) -> FrameView:
        """Returns the part of the small frame that shows *box* of the full one."""
        width, height = self.small.size
        left = box[0] * width // self.size[0]
        top = box[1] * height // self.size[1]
        right = math.ceil(box[2] * width / self.size[0])
        bottom = math.ceil(box[3] * height / self.size[1])
        return self.small.with_box((left, top, right, bottom))

    def undistorted_image(self) -> NDArray[np.uint8]:
        """Returns the small frame as BGR, at its own width and the main stream's aspect ratio."""
        width = self.small.size[0]
        size = width, max(1, round(width * self.size[1] / self.size[0]))
        source = self.small.source
        return source.to_bgr(size=size) if isinstance(source, YuvImage) else _resized(source, size)

    def lacks_detail(self, scale: float = 0.0) -> bool:
        """Returns whether the main stream's frame can still be requested, and would show more to a
        reader that scales it down by *scale*."""
        width, height = self.small.size
        reduction = math.sqrt(self.size[0] * self.size[1] / (width * height))
        return self._fetch is not None and scale * _MAX_ENLARGEMENT < reduction

    def request_detail(self, on_settled: Callable[[], object]) -> None:
        """Requests the main stream's frame, and calls *on_settled* later, whether or not it has
        arrived. Only valid while :meth:`lacks_detail`."""
        assert self._fetch is not None
        self._callbacks.append(on_settled)
        if len(self._callbacks) == 1:
            self._fetch(self)

    def settle(self, detail: FrameView | None) -> None:
        """Ends the request with the main stream's frame *detail*, which must own its pixels, or
        with None if that is not available."""
        if detail is not None and detail.size == self.size:
            self._full_view = detail
            self.has_detail = True
        self._fetch = None

        callbacks, self._callbacks = self._callbacks, []
        for on_settled in callbacks:
            on_settled()


def _enlarged(small: FrameView, size: tuple[int, int]) -> FrameView:
    source = small.source
    if not isinstance(source, YuvImage):
        image = _resized(source, size)
        image.flags.writeable = False
        return FrameView(image)

    chroma_size = (size[0] + 1) // 2, (size[1] + 1) // 2
    planes = YuvImage(
        _resized(source.luma, size),
        _resized(source.u, chroma_size),
        _resized(source.v, chroma_size),
        source.colour_space,
        source.colour_range,
    )
    return FrameView.of_planes(planes)


def _resized(pixels: NDArray[np.uint8], size: tuple[int, int]) -> NDArray[np.uint8]:
    import cv2

    return np.asarray(cv2.resize(pixels, size, interpolation=cv2.INTER_LINEAR), np.uint8)
