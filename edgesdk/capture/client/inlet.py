"""Passes a client's frames from the agent to its camera's worker, through a ring."""

from __future__ import annotations

import threading
import time
import zlib
from collections import OrderedDict
from contextlib import suppress
from typing import Annotated

import msgspec
import numpy as np
from msgspec import Meta

from edgesdk.capture.client.lists import ClientList
from edgesdk.capture.status import CameraState, CameraStatus
from edgesdk.core.ring import ColourRange, ColourSpace, FrameProperties, PixelFormat, RingWriter
from edgesdk.errors import RingError
from edgesdk.support.time_units import SECOND

__all__ = ["ClientFrame", "FrameInlet"]

_MIN_SLOT_BYTES = 1 << 18
_REMEMBERED_FRAMES = 256
# After this long without a frame, the camera's frame rate is reported as 0.
_PAUSE_NS = 3 * SECOND
# The largest error of a capture time on this node's clock, which is estimated from its arrival.
_MAX_JITTER_NS = SECOND
_UNUSED_LISTS = (
    'it sends detections without images, which no application uses; set model = "camera"'
)
_SPACES = {int(space): space for space in ColourSpace}
_RANGES = {int(colour_range): colour_range for colour_range in ColourRange}

_Byte = Annotated[int, Meta(ge=0, lt=1 << 8)]
_Side = Annotated[int, Meta(ge=0, lt=1 << 16)]
_Unsigned = Annotated[int, Meta(ge=0)]
_Time = Annotated[int, Meta(gt=-(1 << 62), lt=1 << 62)]


class ClientFrame(msgspec.Struct, frozen=True, kw_only=True):
    """Holds a JPEG, or NV12 without padding, from *client*. With *detections*, *data* may be empty;
    the format is then GRAY.

    Attributes:
        request_id: The same if the client repeats the request, which it may until *deadline_ns*.
        capture_ns: On this node's monotonic clock, like *deadline_ns*.
        client_capture_ns: The same moment on the client's clock; 0 if the client sent none.
    """

    client: str
    request_id: _Unsigned
    format: PixelFormat
    data: bytes
    capture_ns: _Time
    deadline_ns: _Time
    client_capture_ns: _Unsigned = 0
    width: _Side = 0
    height: _Side = 0
    colour_space: _Byte = 0
    colour_range: _Byte = 0
    detections: ClientList | None = None

    @property
    def size_bytes(self) -> int:
        return len(self.data) + (0 if self.detections is None else len(self.detections.rows))

    def shifted(self, by_ns: int) -> ClientFrame:
        """Returns the frame with its times on another clock."""
        return msgspec.structs.replace(
            self, capture_ns=self.capture_ns + by_ns, deadline_ns=self.deadline_ns + by_ns
        )


class FrameInlet:
    """Writes the frames of *client* to the ring *ring*, once each and in order. Thread-safe.

    Their lists stay in this process, where the camera's feed asks for them by capture time.

    Attributes:
        is_connected: Whether the client has a connection to any node. Set by the supervisor.
        wants_lists: Whether an application uses the client's detections. Set by the feed.
        images: The number of images that it has written.
    """

    def __init__(self, client: str, ring: str) -> None:
        self.client = client
        self.ring = ring
        self.is_connected = False
        self.wants_lists = False
        self.images = 0
        self.sequence = 0
        """The ring's number of the newest frame."""
        self._lock = threading.Lock()
        self._writer: RingWriter | None = None
        self._error = ""
        self._was_connected = False
        self._newest_capture_ns = 0
        self._newest_client_ns = 0
        self._has_unused_lists = False

        # Of the recent frames: the deadline by request id and checksum, which identifies a repeated
        # request, and the client's capture time and its list by this node's capture time.
        self._deadlines_ns: OrderedDict[tuple[int, int], int] = OrderedDict()
        self._client_times_ns: OrderedDict[int, int] = OrderedDict()
        self._lists: OrderedDict[int, ClientList] = OrderedDict()

    def open(self) -> None:
        """Creates the ring, unless it exists. Raises RingError."""
        with self._lock:
            if self._writer is None:
                self._writer = RingWriter(self.ring, slot_bytes=_MIN_SLOT_BYTES)

    def close(self) -> None:
        with self._lock:
            writer, self._writer = self._writer, None
            if writer is not None:
                with suppress(RingError):
                    writer.close()

    def put(self, frame: ClientFrame) -> bool:
        """Writes *frame*, unless an earlier attempt has. Never waits for the worker.

        Returns False if a newer frame has overtaken it, or if the ring is unusable.
        """
        self._has_unused_lists = not frame.data and not self.wants_lists
        if self._has_unused_lists:
            return True

        request_key = frame.request_id, zlib.crc32(frame.data)
        with self._lock:
            is_repeat = time.monotonic_ns() < self._deadlines_ns.get(request_key, 0)
            if is_repeat:
                return True
            is_between_lists = self._is_between_lists(frame)
            if self._writer is None or (self._is_overtaken(frame) and not is_between_lists):
                return False

            capture_ns = max(
                0 if is_between_lists else frame.capture_ns, self._newest_capture_ns + 1
            )
            frame = msgspec.structs.replace(frame, capture_ns=capture_ns)
            # Before the write, after which the feed may read them at any moment.
            self._client_times_ns[capture_ns] = frame.client_capture_ns
            if frame.detections is not None and self.wants_lists:
                self._lists[capture_ns] = frame.detections
            for table in (self._deadlines_ns, self._client_times_ns, self._lists):
                if len(table) > _REMEMBERED_FRAMES:
                    table.popitem(last=False)

            try:
                self.sequence = _write(self._writer, frame)
            except RingError as error:
                self._error = f"its frames are lost: {error}"
                return False

            self._error = ""
            self._newest_capture_ns = frame.capture_ns
            self._deadlines_ns[request_key] = frame.deadline_ns
            if not is_between_lists:
                self._newest_client_ns = frame.client_capture_ns
            self.images += bool(frame.data)
            return True

    def _is_between_lists(self, frame: ClientFrame) -> bool:
        """Returns whether *frame* is an image that is dated directly after the newest list.

        A camera's encoder and detector have different delays, so neither may overtake the other.
        """
        is_near = abs(frame.capture_ns - self._newest_capture_ns) < _MAX_JITTER_NS
        return frame.detections is None and is_near and self._newest_capture_ns in self._lists

    def _is_overtaken(self, frame: ClientFrame) -> bool:
        """Returns whether *frame* is older than the newest one that was written.

        The client's clock decides if both frames have its time, unless that clock has restarted.
        """
        newest_client_ns = self._newest_client_ns
        later_by_ns = frame.capture_ns - self._newest_capture_ns
        if frame.client_capture_ns and newest_client_ns and later_by_ns < _MAX_JITTER_NS:
            return frame.client_capture_ns < newest_client_ns
        return later_by_ns < 0

    def client_time_ns(self, capture_ns: int) -> int:
        """Returns the ``client_capture_ns`` of a recent frame, or 0. Never blocks."""
        return self._client_times_ns.get(capture_ns, 0)

    def list_at(self, capture_ns: int) -> ClientList | None:
        """Returns the list of a recent frame, if it has one. Never blocks."""
        return self._lists.get(capture_ns)

    def status(self, reported: CameraStatus) -> CameraStatus:
        """Returns the worker's *reported* status with the state of the client's connection."""
        if reported.state not in (CameraState.CONNECTING, CameraState.STREAMING):
            return reported

        self._was_connected |= self.is_connected
        if not self.is_connected:
            state = CameraState.RECONNECTING if self._was_connected else CameraState.CONNECTING
            reason = f"the client {self.client} is connected to no node"
            return msgspec.structs.replace(reported, state=state, reason=reason, fps=0.0)

        is_paused = time.monotonic_ns() - self._newest_capture_ns > _PAUSE_NS
        return msgspec.structs.replace(
            reported,
            state=CameraState.STALLED if self._error else CameraState.STREAMING,
            reason=self._error or None,
            fps=0.0 if is_paused else reported.fps,
            advice=reported.advice + ((_UNUSED_LISTS,) if self._has_unused_lists else ()),
        )


def _write(writer: RingWriter, frame: ClientFrame) -> int:
    """Commits *frame* to the ring, and returns its sequence number."""
    data = frame.data or b"\0"  # a ring's frame cannot be empty
    size = len(data)
    slot_bytes = size
    if frame.format is PixelFormat.JPEG:
        # JPEGs vary in size, and each one that exceeds the slots makes the ring move.
        slot_bytes = 1 << size.bit_length()  # the next power of two
    writer.begin(slot_bytes)[:size] = np.frombuffer(data, np.uint8)

    properties = FrameProperties(
        width=frame.width,
        height=frame.height,
        format=frame.format,
        stride=frame.width,
        capture_mono_ns=frame.capture_ns,
        capture_utc_ns=0,
        colour_space=_SPACES.get(frame.colour_space, ColourSpace.UNKNOWN),
        colour_range=_RANGES.get(frame.colour_range, ColourRange.UNKNOWN),
    )
    return writer.commit(properties, size)
