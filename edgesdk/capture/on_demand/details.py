"""Answers a node's requests for the main stream's frames, in a ring of their own."""

from __future__ import annotations

import contextlib
from collections import deque
from typing import NamedTuple

from edgesdk.capture.demand import TAG_BYTES, DetailRequest, FrameTag, detail_ring
from edgesdk.capture.frames import SPARE_BYTES, DecodedFrame, i420_bytes, write_nothing
from edgesdk.capture.readers.packet_buffer import RETENTION_NS
from edgesdk.core.ring import RingWriter
from edgesdk.errors import CaptureError, RingError

__all__ = ["DetailServer"]

_SLOTS = 3
_NO_FRAME = DecodedFrame(1, 1, write_nothing)  # the answer if a frame cannot be decoded


class _Offer(NamedTuple):
    """Holds a frame that can be requested by *sequence*, and the last keyframe before it."""

    sequence: int
    frame: DecodedFrame
    keyframe: DecodedFrame


class DetailServer:
    """Remembers the frames that were published without their own pixels. Not thread-safe.

    *ring* is the name of the camera's public ring.
    """

    def __init__(self, ring: str) -> None:
        self._ring = detail_ring(ring)
        self._writer: RingWriter | None = None
        self._offers: deque[_Offer] = deque()

    def offer(self, sequence: int, frame: DecodedFrame, keyframe: DecodedFrame) -> None:
        """Keeps *frame* for requests. Raises CaptureError if the ring cannot be created."""
        if self._writer is None:
            slot_bytes = i420_bytes(frame.width, frame.height) + SPARE_BYTES
            try:
                self._writer = RingWriter(self._ring, slot_bytes=slot_bytes, slots=_SLOTS)
            except RingError as error:
                raise CaptureError(f"ring {self._ring}: {error}") from error

        self._offers.append(_Offer(sequence, frame, keyframe))
        while self._offers[0].frame.taken_ns < frame.taken_ns - RETENTION_NS:
            self._offers.popleft()

    def answer(self, request: DetailRequest) -> tuple[DecodedFrame, DecodedFrame] | None:
        """Publishes the requested frame. Returns it and its pixels, unless it is unavailable or a
        keyframe has stood in for it."""
        for sequence, frame, keyframe in reversed(self._offers):
            if sequence != request.sequence:
                continue

            is_unchanged = frame.taken_ns - keyframe.taken_ns < request.still_ns
            pixels = (keyframe if is_unchanged else frame).loaded()
            self._publish(sequence, pixels or _NO_FRAME)
            return None if pixels is None or is_unchanged else (frame, pixels)

        self._publish(request.sequence, _NO_FRAME)
        return None

    def close(self) -> None:
        """Removes the ring. Idempotent."""
        if self._writer is not None:
            self._writer.close()
            self._writer = None

    def _publish(self, sequence: int, pixels: DecodedFrame) -> None:
        if self._writer is None:
            return
        properties = pixels.properties(capture_ns=0, rate=0.0, planar=True)
        write_pixels, frame_bytes = pixels.writer(properties)
        tag = FrameTag(sequence, keyframe_interval_ns=0, origin_ns=0)

        # The node goes on with the sub-stream's pixels if it gets no answer.
        with contextlib.suppress(RingError):
            slot = self._writer.begin(frame_bytes + SPARE_BYTES)
            write_pixels(slot, properties.stride)
            tag.write(slot, frame_bytes)
            self._writer.commit(properties, frame_bytes + TAG_BYTES)
