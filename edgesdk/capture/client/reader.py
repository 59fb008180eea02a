"""Reads a client's frames in its camera's worker."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from fractions import Fraction
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from edgesdk.capture.client.lists import ClientList
from edgesdk.capture.frames import DecodedFrame, write_nothing
from edgesdk.capture.readers.images import ImageDecoder
from edgesdk.capture.recording.recorder import Recorder
from edgesdk.capture.source import Source
from edgesdk.core.images import to_jfif
from edgesdk.core.ring import FrameProperties, PixelFormat, RingMissing, RingReader
from edgesdk.core.yuv import YuvImage
from edgesdk.errors import CaptureError, RingStale

if TYPE_CHECKING:
    from av import VideoCodecContext, VideoFrame

__all__ = ["ClientReader"]

_WAIT_S = 2.0  # a client that sends nothing for this long has paused
_BT601 = 5  # AVCOL_SPC_BT470BG
_JPEG_QUANTISER = "3"  # of 2 (best) to 31


class ClientReader:
    """Yields the frames of a ``client:`` source, however long the client is silent.

    While it waits, it calls ``sleep(0)`` regularly, which shows that the worker is not hung. JPEGs
    are decoded only by their ``load``. With a *recorder*, NV12 is compressed to JPEG first, so that
    a replay sees the same pixels. A frame that has only detections yields a tiny one with undefined
    pixels, whose place the node's feed fills with the last image.

    Raises:
        CaptureError: the source has no inlet, because no node runs it.
    """

    def __init__(
        self, source: Source, sleep: Callable[[float], None], recorder: Recorder | None
    ) -> None:
        if not source.inlet:
            raise CaptureError(
                f"{source.redacted}: a client sends its frames only to running nodes; start the "
                "agent, and see edgesdk top"
            )
        self.codec = ""
        self.damaged = 0
        self._source = source
        self._sleep = sleep
        self._recorder = recorder
        self._ring = RingReader(source.inlet)
        self._images = ImageDecoder(source)
        self._encoder: VideoCodecContext | None = None
        self._size = 0, 0  # of the last frame
        self._last_image_s = 0.0

    def __iter__(self) -> Iterator[DecodedFrame]:
        last_sequence = self._source.inlet_sequence
        while True:
            sequence, properties, data = self._next_image()
            if sequence <= last_sequence:
                continue  # it may be the frame that has crashed the previous worker

            overwritten_count = sequence - last_sequence - 1
            yield from self._skipped_frames(overwritten_count, properties.capture_mono_ns)
            last_sequence = sequence

            frame = self._frame_of(properties, data)
            if frame is not None:
                self._size = frame.size
                yield frame

    def close(self) -> None:
        self._ring.close()
        self._images.close()

    def _next_image(self) -> tuple[int, FrameProperties, bytes]:
        """Waits for the next frame. Returns its number, its properties and a copy of its data."""
        while True:
            self._sleep(0)
            try:
                for frame in self._ring.take(1):
                    return frame.sequence, frame.properties, frame.data.tobytes()
                if not self._ring.wait(_WAIT_S) and self._recorder is not None:
                    self._recorder.pause()
            except RingStale:
                with suppress(RingMissing):  # the camera is closing
                    self._ring.reopen(_WAIT_S)

    def _skipped_frames(self, count: int, before_ns: int) -> Iterator[DecodedFrame]:
        """Yields a frame without pixels for each of *count* frames that were overwritten in the
        inlet, with distinct capture times just before *before_ns*."""
        size = self._size
        if size != (0, 0):
            for taken_ns in range(before_ns - count, before_ns):
                yield DecodedFrame(*size, write_nothing, taken_ns=taken_ns, is_skipped=True)

    def _frame_of(self, properties: FrameProperties, data: bytes) -> DecodedFrame | None:
        """Returns the frame of a client's image, or None if that is damaged."""
        received_ns = time.monotonic_ns()
        if properties.format is not PixelFormat.GRAY:
            self.codec = "mjpeg" if properties.format is PixelFormat.JPEG else "nv12"
            self._last_image_s = time.monotonic()

        frame: DecodedFrame | None
        if properties.format is PixelFormat.GRAY:
            frame = self._without_image(properties)
        elif properties.format is PixelFormat.JPEG:
            frame = self._from_jpeg(data, properties)
        elif not self._is_valid_nv12(properties, data):
            self.damaged += 1
            frame = None
        elif self._recorder is None:
            frame = self._images.wrap(_video_frame(properties, data))
        else:
            frame = self._from_jpeg(self._compress(_video_frame(properties, data)), properties)

        if frame is not None:
            frame.taken_ns = properties.capture_mono_ns
            # The upload must not use up the applications' deadlines.
            frame.delay_ns = max(0, received_ns - properties.capture_mono_ns)
        return frame

    def _without_image(self, properties: FrameProperties) -> DecodedFrame:
        if self._recorder is not None and time.monotonic() - self._last_image_s > _WAIT_S:
            self._recorder.pause()  # or the last image would stay unwritten until the next one
        size = ClientList(properties.width, properties.height).displayed_size(self._source.geometry)
        return DecodedFrame(*size, write_nothing, reduced=DecodedFrame(2, 2, write_nothing))

    def _is_valid_nv12(self, properties: FrameProperties, data: bytes) -> bool:
        pixels = properties.width * properties.height
        is_even = properties.width % 2 == 0 and properties.height % 2 == 0
        return is_even and 0 < pixels <= self._source.max_pixels and len(data) == pixels * 3 // 2

    def _from_jpeg(self, data: bytes, properties: FrameProperties) -> DecodedFrame | None:
        frame: DecodedFrame | None
        if (properties.width, properties.height) == self._images.coded_size:
            frame = DecodedFrame(*self._images.size, write_nothing, load=partial(self._load, data))
        else:
            frame = self._load(data)  # which gives its size as displayed

        if frame is not None and self._recorder is not None:
            age_ns = time.monotonic_ns() - properties.capture_mono_ns
            size = self._images.coded_size
            frame.recorded = self._recorder.write_image(data, "mjpeg", size, age_ns)
        return frame

    def _load(self, data: bytes) -> DecodedFrame | None:
        frame = None
        with suppress(CaptureError):  # it exceeds max_pixels
            frame = self._images.decode(data)
        if frame is None:
            self.damaged += 1
        return frame

    def _compress(self, frame: VideoFrame) -> bytes:
        import av

        encoder = self._encoder
        if encoder is None or (encoder.width, encoder.height) != (frame.width, frame.height):
            encoder = av.CodecContext.create("mjpeg", "w")
            encoder.width = frame.width
            encoder.height = frame.height
            encoder.pix_fmt = "yuvj420p"
            encoder.time_base = Fraction(1, 1000)
            encoder.thread_count = 1
            encoder.options = {"qmin": _JPEG_QUANTISER, "qmax": _JPEG_QUANTISER}
            self._encoder = encoder
        return b"".join(map(bytes, encoder.encode(frame)))


def _video_frame(properties: FrameProperties, nv12: bytes) -> VideoFrame:
    """Converts *nv12* to the planes, colour space and range of a JPEG."""
    import av

    width = properties.width
    height = properties.height
    image = YuvImage.from_buffer(
        np.frombuffer(nv12, np.uint8),
        width,
        height,
        width,
        nv12=True,
        colour_space=properties.colour_space,
        colour_range=properties.colour_range,
    )
    full_rectangle = 0, 0, width, height
    planes = to_jfif(image.planes(), full_rectangle, full_rectangle, (width, height), pad=0)
    frame = av.VideoFrame.from_ndarray(planes.reshape(-1, width), format="yuvj420p")
    frame.colorspace = _BT601
    return frame
