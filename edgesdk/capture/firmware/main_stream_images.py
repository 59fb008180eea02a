"""Provides the large live view of a firmware's camera, whose analysis sees only small frames."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture import CaptureSupervisor
from edgesdk.capture.readers.ring_images import image_of
from edgesdk.core.ring import RingReader
from edgesdk.core.yuv import YuvImage
from edgesdk.errors import RingError, UsageError

# After this long without a new image, the main stream has stopped.
_MAX_AGE_S = 2.0


class MainStreamImage(NamedTuple):
    """Holds uint8 BGR ``[h, w, 3]`` pixels. Do not write to them."""

    pixels: NDArray[np.uint8]
    capture_utc_ns: int


class MainStreamImages:
    """Has the main stream of *camera* decoded while it is shown. Thread-safe."""

    def __init__(self, supervisor: CaptureSupervisor, camera: str, max_pixels: int) -> None:
        self._supervisor = supervisor
        self._camera = camera
        self._max_pixels = max_pixels
        self._lock = threading.Lock()
        self._ring = ""  # empty while it is not shown
        self._reader: RingReader | None = None
        self._image: MainStreamImage | None = None
        self._taken_s = 0.0

    def show(self, is_shown: bool) -> None:
        """Starts or stops the decoding."""
        with self._lock, suppress(UsageError):  # the supervisor is closing
            if is_shown != bool(self._ring):
                self._forget()
                self._ring = self._supervisor.show_main_stream(self._camera, is_shown)

    def close(self) -> None:
        """Lets go of the ring. The camera's name may belong to another one by now."""
        with self._lock:
            self._forget()
            self._ring = ""

    def latest(self) -> MainStreamImage | None:
        """Returns the newest image, and the same object until there is another; None while the
        main stream is not shown or has stopped."""
        with self._lock:
            if time.monotonic() - self._taken_s > _MAX_AGE_S:
                self._forget()  # a new worker may have made a new ring
            try:
                self._take_image()
            except RingError:
                self._forget()
            return self._image

    def _take_image(self) -> None:
        if self._reader is None and self._ring:
            self._reader = RingReader(self._ring)
            self._reader.take(latest=True)  # it may be old
            self._taken_s = time.monotonic()

        for frame in self._reader.take(latest=True) if self._reader else ():
            image = image_of(frame, self._max_pixels)
            pixels = image.to_bgr() if isinstance(image, YuvImage) else image.copy()
            self._image = MainStreamImage(pixels, frame.properties.capture_utc_ns)
            self._taken_s = time.monotonic()

    def _forget(self) -> None:
        self._image = None
        if self._reader is not None:
            self._reader.close()
            self._reader = None
