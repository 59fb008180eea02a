"""Defines the frame metadata and the pixel view that operators receive."""

from __future__ import annotations

import itertools
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from edgesdk.core.yuv import YuvImage
    from edgesdk.graph.reduced_frames import ReducedFrame
    from edgesdk.values import Detections

Colour = Literal["BGR", "RGB", "GRAY"]
_serials = itertools.count(1)


@dataclass(frozen=True, slots=True)
class FrameInfo:
    """Identifies a frame. Times are integer nanoseconds.

    Attributes:
        incarnation: Counts the source's connections.
        sequence: Increases by one per frame. A jump indicates skipped or lost frames.
        capture_mono_ns: The capture time on the capturing node's CLOCK_MONOTONIC.
        capture_utc_ns: The capture time in UTC since 1970.
        width: The frame width in pixels.
        height: The frame height in pixels.
        frame_rate: The source's frames per second, or 0 if unknown.
        origin_ns: The time from which sampling and windows count. For a recording it is the first
            frame, so that runs are reproducible. For a live source it is 0.
        keyframe_interval_ns: 0 for a keyframe, and for every frame of a source without inter-frame
            coding. Otherwise the measured interval between keyframes.
    """

    sequence: int
    incarnation: int
    capture_mono_ns: int
    capture_utc_ns: int
    width: int
    height: int
    frame_rate: float = 0.0
    origin_ns: int = 0
    keyframe_interval_ns: int = 0


class _Conversion:
    """Converts the planes of one frame to BGR once, for all of its views. Thread-safe."""

    __slots__ = ("_bgr", "_lock", "planes", "serial")

    def __init__(self, planes: YuvImage) -> None:
        self.planes = planes
        self.serial = next(_serials)
        self._bgr: NDArray[np.uint8] | None = None
        self._lock = threading.Lock()

    def bgr(self) -> NDArray[np.uint8]:
        with self._lock:
            if self._bgr is None:
                self._bgr = self.planes.to_bgr()
                self._bgr.flags.writeable = False
            return self._bgr


@dataclass(frozen=True, eq=False)
class FrameView:
    """Provides access to a frame or a region of it.

    Attributes:
        image: uint8 ``[height, width, 3]`` in the channel order of *colour*, or ``[height, width]``
            for GRAY, always in whole-frame coordinates. It is read-only and valid for one step
            only: copy any data that you need later. A YUV frame is converted on first access.
        box: The region to process, ``x1, y1, x2, y2`` in pixels. None is the whole frame. Pixels
            outside it are undefined.
    """

    image: NDArray[np.uint8]
    colour: Colour = "BGR"
    box: tuple[int, int, int, int] | None = None

    @classmethod
    def of_planes(cls, planes: YuvImage) -> FrameView:
        """Returns a BGR view of a YUV frame, which is converted only if ``image`` is read."""
        view = cls.__new__(cls)
        vars(view).update(_conversion=_Conversion(planes), colour="BGR", box=None)
        return view

    @classmethod
    def of_reduced(cls, reduced: ReducedFrame) -> FrameView:
        """Returns a BGR view, at the main stream's size, of a frame from a sub-stream."""
        view = cls.__new__(cls)
        vars(view).update(_reduced=reduced, colour="BGR", box=None)
        return view

    if not TYPE_CHECKING:  # or a type checker would accept any attribute

        def __getattr__(self, name: str) -> Any:
            # of_planes and of_reduced leave `image` unset, so that it is computed only on demand.
            if name == "image" and "_conversion" in vars(self):
                return self._conversion.bgr()
            if name == "image" and "_reduced" in vars(self):
                return self._reduced.full_view.image
            raise AttributeError(f"'FrameView' object has no attribute {name!r}")

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.image, self.colour, self.box)

    @property
    def reduced(self) -> ReducedFrame | None:
        """The runtime's handle of a frame from a sub-stream; otherwise None."""
        return vars(self).get("_reduced")

    @property
    def size(self) -> tuple[int, int]:
        """The width and height of the whole frame."""
        if self.reduced is not None:
            return self.reduced.size
        height, width = self.source.shape[:2]
        return width, height

    @property
    def source(self) -> NDArray[np.uint8] | YuvImage:
        """The whole frame without conversion: its YUV planes, or else ``image``."""
        if self.reduced is not None:
            return self.reduced.full_view.source
        conversion: _Conversion | None = vars(self).get("_conversion")
        return self.image if conversion is None else conversion.planes

    @property
    def serial(self) -> int:
        """A number that only the views of one YUV frame share in this process; otherwise 0."""
        if self.reduced is not None:
            return self.reduced.full_view.serial
        conversion: _Conversion | None = vars(self).get("_conversion")
        return 0 if conversion is None else conversion.serial

    @property
    def area(self) -> tuple[int, int, int, int]:
        """``box``, or the box of the whole frame."""
        return self.box or (0, 0, *self.size)

    def with_box(self, box: tuple[int, int, int, int] | None) -> FrameView:
        """Returns a view of another region of the same frame, without converting it."""
        view = FrameView.__new__(FrameView)
        vars(view).update(vars(self), box=box)
        return view

    def pixels(self) -> NDArray[np.uint8]:
        """Returns the pixels within ``box``: a view, not a copy."""
        if self.box is None:
            return self.image
        x1, y1, x2, y2 = self.box
        return self.image[y1:y2, x1:x2]


def with_camera_detections(view: FrameView, detections: Detections | None) -> FrameView:
    """Returns a copy of *view* that carries the camera's own *detections*."""
    copy = view.with_box(view.box)
    vars(copy)["_camera_detections"] = detections
    return copy


def camera_detections_of(view: FrameView) -> Detections | None:
    """Returns the camera's own detections in *view*; None if it has not analysed that frame."""
    return vars(view).get("_camera_detections")
