"""Chooses the frames to record of a raw camera that no application analyses."""

from __future__ import annotations

import time
from dataclasses import replace

import cv2
import numpy as np

from edgesdk.capture.demand import THUMBNAIL_SIZE, FrameDemand, Rate
from edgesdk.capture.on_demand.thumbnails import Thumbnail, differ
from edgesdk.capture.readers.ring_images import RingImage, image_of
from edgesdk.capture.recording.raw_recorder import RawRecorder
from edgesdk.core.ring import Frame, RingMissing, RingReader
from edgesdk.core.yuv import YuvImage
from edgesdk.errors import RingStale
from edgesdk.support.background import BackgroundLoop

_INTERVAL_S = 0.2
_MISSING_RING_INTERVAL_S = 1.0
_PAUSE_NS = 100_000_000  # the frames of an interval's first half would be overwritten unread

SAMPLER_DEMAND = FrameDemand(rates=(Rate(2 / _INTERVAL_S),))
"""The frames that a capture worker must publish, so that each sample finds a new one."""


class RingSampler:
    """Passes the newest frame of *ring* to *recorder* five times per second, until it is stopped.

    No results refer to these frames, so they get its own numbers and times, in one *incarnation*.
    """

    def __init__(self, ring: str, recorder: RawRecorder, incarnation: int, max_pixels: int) -> None:
        self._ring = ring
        self._recorder = recorder
        self._incarnation = incarnation
        self._max_pixels = max_pixels
        self._reader: RingReader | None = None
        self._sequence = 0
        self._recorded_thumbnail: Thumbnail | None = None
        self.loop = BackgroundLoop(
            f"recording of ring {ring}", self._sample, self._wait_s, on_stop=self._close_ring
        )

    def _wait_s(self) -> float:
        if self._reader is None:
            return _MISSING_RING_INTERVAL_S
        return _INTERVAL_S - time.monotonic() % _INTERVAL_S

    def _sample(self) -> None:
        try:
            if self._reader is None:
                self._reader = RingReader(self._ring)
            if not self._reader.writer_alive:
                self._close_ring()  # the next writer may create another ring of that name
                return
            frames = self._reader.take(1, latest=True)
        except (RingMissing, RingStale):
            self._close_ring()
            return

        for frame in frames:
            now_ns = time.monotonic_ns()
            self._reader.pause(now_ns, now_ns + _PAUSE_NS)
            frame.detach()
            self._record(frame)

    def _record(self, frame: Frame) -> None:
        image = image_of(frame, self._max_pixels)
        properties = replace(
            frame.properties,
            capture_mono_ns=time.monotonic_ns(),
            capture_utc_ns=time.time_ns(),
            frame_rate=1 / _INTERVAL_S,
        )
        self._sequence += 1

        thumbnail = _thumbnail_of(image)
        previous_thumbnail = self._recorded_thumbnail
        is_still = previous_thumbnail is not None and not differ(previous_thumbnail, thumbnail)
        frame_id = self._incarnation, self._sequence
        if self._recorder.add(image, *frame_id, properties, is_still=is_still):
            self._recorded_thumbnail = thumbnail

    def _close_ring(self) -> None:
        if self._reader is not None:
            self._reader.close()
            self._reader = None


def _thumbnail_of(image: RingImage) -> Thumbnail:
    pixels = image.luma if isinstance(image, YuvImage) else image
    grey = pixels if pixels.ndim == 2 else pixels[..., 1]  # green is close to the luma
    return cv2.resize(grey, THUMBNAIL_SIZE, interpolation=cv2.INTER_AREA).astype(np.int16)
