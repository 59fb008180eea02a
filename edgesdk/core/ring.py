"""A shared-memory frame ring with one writer and up to 32 readers, in any local processes.

This module wraps the C library (see ``native/include/edgesdk/ring.h``). Frames are numpy arrays
that point into the ring's segment, so neither writing nor reading copies them::

    with RingWriter("door", slot_bytes=1920 * 1080 * 3) as writer:
        writer.begin(1920 * 1080 * 3)[:] = pixels
        writer.commit(FrameProperties(1920, 1080, PixelFormat.BGR, 1920 * 3, mono_ns, utc_ns))

    with RingReader("door") as reader:
        while reader.wait(1.0):
            for frame in reader.take():
                process(frame.pixels())

A frame is held until the last array that refers to it is freed, or until :meth:`Frame.release`. Use
each writer or reader from one thread at a time; any thread may release frames. Handles do not
survive ``fork()``, so spawn processes instead.
"""

from __future__ import annotations

import time
from types import TracebackType
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.core._native import ffi, lib
from edgesdk.core.bell import Bell
from edgesdk.core.codes import RingFull, RingMissing, check, timeout_ns
from edgesdk.core.detection_rows import ROW_BYTES, pack_rows
from edgesdk.core.frames import (
    ColourRange,
    ColourSpace,
    Frame,
    FrameProperties,
    PixelFormat,
    Pixels,
    ReaderHandle,
    hold,
)
from edgesdk.values import Detections

__all__ = [
    "Bell",
    "ColourRange",
    "ColourSpace",
    "Frame",
    "FrameProperties",
    "PixelFormat",
    "RingFull",
    "RingMissing",
    "RingReader",
    "RingWriter",
    "unlink",
]

# Keeps a reader that holds its maximum number of frames from spinning until it releases one.
_HOLDS_PAUSE_S = 0.005
_REOPEN_RETRY_S = 0.001


def unlink(name: str) -> None:
    """Removes a ring whose writer has exited.

    Raises RingBusy if the writer is alive, and RingMissing if the ring does not exist.
    """
    check(lib.edge_ring_unlink(name.encode()), f"ring {name!r}", name)


class RingWriter:
    """Writes frames to the ring *name*. Raises RingBusy if it already has a writer.

    *slot_bytes* is the size of the largest expected frame. A larger frame moves the ring to a new
    segment, and readers get :class:`RingStale`. The *slots* are allocated and prefaulted in
    /dev/shm. *max_holds* limits the frames that one reader can hold (default: all slots that the
    writer does not need). A segment left by a dead writer is reused: sequence numbers continue and
    :attr:`epoch` increases.
    """

    def __init__(
        self, name: str, *, slot_bytes: int, slots: int = 4, max_holds: int = 0, mode: int = 0o600
    ) -> None:
        self.name = name
        self.epoch = 0
        """The number of this writer among the ring's writers, from 1."""
        self._has_begun_frame = False
        self._writer: Any = None
        self._frame = ffi.new("edge_frame *")

        config = ffi.new(
            "edge_ring_config *",
            {"slot_bytes": slot_bytes, "slots": slots, "max_holds": max_holds, "mode": mode},
        )
        out = ffi.new("edge_ring_writer **")
        self._check(lib.edge_ring_create(out, name.encode(), config))
        self._writer = out[0]
        self.epoch = int(lib.edge_ring_epoch(self._writer))

    def is_wanted(self, capture_mono_ns: int = 0) -> bool:
        """Returns whether a reader wants the frame that was captured at that time (0: now).

        Ask for each frame of the sensor, and copy only the wanted ones. A reader wants every frame
        unless it has called :meth:`RingReader.pause`. Without readers, no frame is wanted, and the
        ring's frames are discarded.
        """
        return bool(self._check(lib.edge_ring_wanted(self._pointer(), capture_mono_ns)))

    def begin(self, nbytes: int) -> Pixels:
        """Returns a writable array of *nbytes*, valid until :meth:`commit` or :meth:`abort`.

        The array points into the segment. An uncommitted earlier frame is discarded. Raises
        RingFull if no slot is free at the moment; try again.
        """
        if self._has_begun_frame:
            self.abort()
        self._check(lib.edge_ring_begin(self._pointer(), nbytes, self._frame))
        self._has_begun_frame = True
        return np.frombuffer(ffi.buffer(self._frame.data, nbytes), np.uint8)

    def commit(
        self,
        properties: FrameProperties,
        nbytes: int | None = None,
        *,
        detections: Detections | None = None,
    ) -> int:
        """Publishes the begun frame, or its first *nbytes*, and returns its sequence number.

        *detections* are the camera's own, in the frame's pixels, for ``model = "camera"``. None
        means that it has not analysed this frame. Of more than 256, the best are kept.

        Raises ValueError if the ``chroma_offset`` is not within the frame, or the columns of
        *detections* differ in length.
        """
        if not self._has_begun_frame:
            raise ValueError(f"ring {self.name!r}: commit without begin")

        frame = self._frame
        if nbytes is not None:
            frame.bytes = nbytes
        frame.width = properties.width
        frame.height = properties.height
        frame.format = properties.format
        frame.stride = properties.stride
        frame.capture_mono_ns = properties.capture_mono_ns
        frame.capture_utc_ns = properties.capture_utc_ns
        frame.colour_space = properties.colour_space
        frame.colour_range = properties.colour_range
        frame.frame_rate_mhz = round(properties.frame_rate * 1000)  # millihertz
        frame.qp = properties.qp

        offset = properties.chroma_offset
        if offset and not 0 < offset < frame.bytes:
            raise ValueError(
                f"ring {self.name!r}: the chroma offset {offset} is not within the frame's "
                f"{frame.bytes} bytes; expected the stride times the padded height"
            )
        self._check(lib.edge_ring_set_chroma_offset(self._pointer(), frame, offset))
        if detections is not None:
            rows = pack_rows(detections)
            items = ffi.from_buffer("edge_detection[]", rows)
            count = len(rows) // ROW_BYTES
            self._check(lib.edge_ring_set_detections(self._pointer(), frame, items, count))

        self._check(lib.edge_ring_commit(self._pointer(), frame))
        self._has_begun_frame = False
        return int(frame.sequence)

    def abort(self) -> None:
        """Discards the begun frame without using a sequence number."""
        if self._has_begun_frame:
            self._has_begun_frame = False
            self._check(lib.edge_ring_abort(self._pointer(), self._frame))

    def publish(
        self,
        array: NDArray[np.uint8],
        properties: FrameProperties,
        *,
        detections: Detections | None = None,
    ) -> int:
        """Copies *array* into the ring as one frame and returns its sequence number. See
        :meth:`commit` for *detections*."""
        self.begin(array.nbytes).reshape(array.shape)[...] = array
        return self.commit(properties, detections=detections)

    def wait_taken(self, timeout: float) -> bool:
        """Waits until every live reader has taken or skipped the newest frame.

        Returns False on timeout. Use it for lossless sources that can wait, such as files.
        """
        code = lib.edge_ring_wait_taken(self._pointer(), timeout_ns(timeout))
        return bool(self._check(code))

    def end(self) -> None:
        """Marks the end of the stream. Readers report ``ended`` once they have seen every frame."""
        self._check(lib.edge_ring_end(self._pointer()))

    def close(self, unlink: bool = True) -> None:
        """Closes the writer. With *unlink* the ring is removed; otherwise a writer reuses it."""
        if self._writer is not None:
            lib.edge_ring_writer_close(self._writer, unlink)
            self._writer = None
            self._has_begun_frame = False

    def __del__(self) -> None:
        # A leaked writer must not block other writers until the process exits.
        if getattr(self, "_writer", None) is not None:
            self.close(unlink=False)

    def __enter__(self) -> RingWriter:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def _pointer(self) -> Any:
        if self._writer is None:
            raise ValueError(f"ring {self.name!r} is closed")
        return self._writer

    def _check(self, code: int) -> int:
        return code if code >= 0 else check(code, f"ring {self.name!r}", self.name)


class RingReader:
    """Reads frames from the ring *name*.

    With a *bell*, every commit also rings that bell. The first :meth:`take` starts at the oldest
    frame still in the ring. Raises RingMissing, RingInvalid, or RingBusy if the ring already has 32
    readers. Without *prefault*, opening is quick, and the first look at each slot is slow.
    """

    def __init__(
        self, name: str, *, bell: Bell | None = None, any_user: bool = False, prefault: bool = True
    ) -> None:
        self.name = name
        self._bell = bell
        self._flags = lib.EDGE_RING_ANY_USER if any_user else 0
        self._flags |= 0 if prefault else lib.EDGE_RING_NO_PREFAULT
        self._tag = bell.admit(self) if bell is not None else 0
        self._handle: ReaderHandle | None = None
        self._earlier_overruns = 0  # before the last reopen()
        self._frames = ffi.new("edge_frame[]", lib.EDGE_RING_SLOTS_MAX)
        self._info = ffi.new("edge_ring_info *")
        try:
            self._handle = self._attach()
        except BaseException:
            if bell is not None:
                bell.dismiss(self._tag)
            raise

    def take(self, n: int = 8, *, latest: bool = False) -> list[Frame]:
        """Returns up to *n* unseen frames in order, or only the newest one. Never blocks.

        Returns [] if there are none. A reader can hold at most ``RingWriter.max_holds`` frames and
        gets the rest after releasing some. Raises RingStale if the ring has moved and no frames
        remain; call :meth:`reopen`.
        """
        handle = self._live_handle()
        mode = lib.EDGE_TAKE_LATEST if latest else lib.EDGE_TAKE_NEXT
        n = min(n, len(self._frames))
        count = lib.edge_ring_take(handle.pointer, mode, self._frames, n)
        if count in (-lib.EDGE_E_ENDED, -lib.EDGE_E_HOLDS):
            return []
        self._check(count)
        return [hold(handle, self._frames[i]) for i in range(count)]

    def wait(self, timeout: float) -> bool:
        """Waits up to *timeout* seconds for an unseen frame that can be taken.

        Returns False immediately if the stream has ended, and within 5 ms if this reader holds its
        maximum number of frames. Raises RingStale like :meth:`take`.
        """
        code = lib.edge_ring_wait(self._live_handle().pointer, timeout_ns(timeout))
        if code == -lib.EDGE_E_HOLDS:
            time.sleep(min(timeout, _HOLDS_PAUSE_S))
            return False
        return code != -lib.EDGE_E_ENDED and bool(self._check(code))

    def pause(self, after_mono_ns: int, before_mono_ns: int) -> None:
        """Tells the writer that this reader needs no frame that is captured between the two times.

        It replaces the previous pause; two zeros or :meth:`reopen` end that. The reader still
        receives such a frame if it is published, but its bell may stay silent for it.
        """
        handle = self._live_handle()
        self._check(lib.edge_ring_pause(handle.pointer, after_mono_ns, before_mono_ns))

    def skip_paused(self) -> int:
        """Skips the frames for which the bell has stayed silent, and returns their number."""
        return self._check(lib.edge_ring_skip_paused(self._live_handle().pointer))

    def reopen(self, timeout: float = 0.2) -> None:
        """Reopens the ring after RingStale or a restart of its writer.

        Held frames stay valid. If the new segment continues the sequence numbers, the reader
        resumes where it was. Waits up to *timeout* seconds for a ring that is being moved, then
        raises RingMissing.
        """
        last_seen = self._read_info().seen
        overruns = self.overruns

        handle = self._attach_within(timeout)
        self._handle = handle
        self._earlier_overruns = overruns
        if self._read_info().sequence >= last_seen:
            self._check(lib.edge_ring_skip(handle.pointer, last_seen))

    @property
    def ended(self) -> bool:
        """Whether the writer has ended the stream and this reader has seen every frame."""
        info = self._read_info()
        return bool(info.ended) and info.seen >= info.sequence

    @property
    def epoch(self) -> int:
        """The number of writers that this ring has had."""
        return int(self._read_info().epoch)

    @property
    def writer_alive(self) -> bool:
        """Whether a process currently has the ring open for writing."""
        return bool(self._read_info().writer)

    @property
    def stale(self) -> bool:
        """Whether the ring has moved to another segment or was removed."""
        return bool(self._read_info().stale)

    @property
    def sequence(self) -> int:
        """The sequence number of the newest frame in the ring, or 0 before the first frame."""
        return int(self._read_info().sequence)

    @property
    def max_holds(self) -> int:
        """The number of frames that this reader can hold at a time."""
        return int(self._read_info().max_holds)

    @property
    def overruns(self) -> int:
        """The number of frames overwritten before they were taken, excluding ``latest`` skips."""
        return self._earlier_overruns + int(self._read_info().overruns)

    def close(self) -> None:
        """Closes the reader. Frames still held stay valid until they are released."""
        if self._handle is not None:
            self._handle = None
            if self._bell is not None:
                self._bell.dismiss(self._tag)

    def __enter__(self) -> RingReader:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def _attach(self) -> ReaderHandle:
        out = ffi.new("edge_ring_reader **")
        bell = ffi.NULL if self._bell is None else self._bell.pointer()
        code = lib.edge_ring_open(out, self.name.encode(), self._flags, bell, self._tag)
        self._check(code)
        return ReaderHandle(out[0])

    def _attach_within(self, timeout: float) -> ReaderHandle:
        """Like :meth:`_attach`, but waits up to *timeout* seconds for a missing ring."""
        deadline = time.monotonic() + timeout
        while True:
            try:
                return self._attach()
            except RingMissing:  # noqa: PERF203
                if time.monotonic() >= deadline:
                    raise
                time.sleep(_REOPEN_RETRY_S)

    def _live_handle(self) -> ReaderHandle:
        if self._handle is None:
            raise ValueError(f"ring {self.name!r} is closed")
        return self._handle

    def _read_info(self) -> Any:
        self._check(lib.edge_ring_get_info(self._live_handle().pointer, self._info))
        return self._info

    def _check(self, code: int) -> int:
        return code if code >= 0 else check(code, f"ring {self.name!r}", self.name)
