"""Adapts a camera's feed to a client that sends its own detections, and few images or none."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from edgesdk.capture import CaptureSupervisor, Source
from edgesdk.capture.client.lists import ClientList
from edgesdk.capture.demand import FrameDemand
from edgesdk.core.detection_rows import CheckedDetections
from edgesdk.core.ring import Frame
from edgesdk.core.yuv import YuvImage
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.reduced_frames import ReducedFrame
from edgesdk.runtime.pipeline.feed.producer import FrameProducer

_BLANK_SHAPE = 360, 640, 3
_BLANK_GREY = 64


class ClientProducer(FrameProducer):
    """Stands for the worker of a ``client:`` source, and takes the lists from its inlet.

    While an application uses them, all frames have the size of the lists' frame, so that tracks
    continue. Each shows the client's newest image, or grey until there is one.
    """

    def __init__(self, camera: str, source: Source, supervisor: CaptureSupervisor) -> None:
        super().__init__()
        self._camera = camera
        self._source = source
        self._supervisor = supervisor
        self._wants_lists = False
        self._size: tuple[int, int] | None = None
        self._image: FrameView | None = None
        self._view: FrameView | None = None  # of that image at that size

    def follow(self, demand: FrameDemand) -> None:
        self._wants_lists = demand.needs_detections
        if inlet := self._supervisor.inlets.get(self._camera):
            inlet.wants_lists = demand.needs_detections

    def presented(
        self, frame: Frame, info: FrameInfo, view: FrameView
    ) -> tuple[FrameInfo, FrameView]:
        has_image = view.reduced is None
        if has_image and not self._wants_lists:
            return info, view

        if has_image:
            self._image = _copy_of(view)
        elif self._image is None:
            self._image = FrameView(np.full(_BLANK_SHAPE, _BLANK_GREY, np.uint8))
        if (detections := self._list_of(frame)) is not None:
            size = detections.displayed_size(self._source.geometry)
            self._source.refuse_bomb(*size)
            self._size = size

        size = self._size or view.size
        if has_image or self._view is None or self._view.size != size:
            self._view = self._image
            if self._image.size != size:
                self._view = FrameView.of_reduced(ReducedFrame(self._image, size, None))
        return replace(info, width=size[0], height=size[1]), self._view

    def detections_of(self, frame: Frame, size: tuple[int, int]) -> CheckedDetections | None:
        detections = self._list_of(frame)
        return None if detections is None else detections.displayed(self._source.geometry)

    def _list_of(self, frame: Frame) -> ClientList | None:
        inlet = self._supervisor.inlets.get(self._camera)
        return None if inlet is None else inlet.list_at(frame.properties.capture_mono_ns)


def _copy_of(view: FrameView) -> FrameView:
    """Returns *view* with pixels that outlast its slot in the ring."""
    source = view.source
    if not isinstance(source, YuvImage):
        image = source.copy()
        image.flags.writeable = False
        return FrameView(image, view.colour)
    planes = source.luma.copy(), source.u.copy(), source.v.copy()
    return FrameView.of_planes(YuvImage(*planes, source.colour_space, source.colour_range))
