"""Frames in a ring's shared memory, and their properties."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from edgesdk.core._native import ffi, lib
from edgesdk.errors import RingInvalid

Pixels: TypeAlias = NDArray[np.uint8]


class PixelFormat(IntEnum):
    """The pixel format of a frame. Planes are contiguous."""

    BGR = lib.EDGE_FORMAT_BGR
    RGB = lib.EDGE_FORMAT_RGB
    GRAY = lib.EDGE_FORMAT_GRAY
    NV12 = lib.EDGE_FORMAT_NV12
    I420 = lib.EDGE_FORMAT_I420
    JPEG = lib.EDGE_FORMAT_JPEG


class ColourSpace(IntEnum):
    """The YUV colour matrix of a frame."""

    UNKNOWN = lib.EDGE_COLOUR_UNKNOWN
    BT601 = lib.EDGE_COLOUR_BT601
    BT709 = lib.EDGE_COLOUR_BT709
    BT2020 = lib.EDGE_COLOUR_BT2020
    SRGB = lib.EDGE_COLOUR_SRGB


class ColourRange(IntEnum):
    """The luma range: 16 to 235 (limited) or 0 to 255 (full)."""

    UNKNOWN = lib.EDGE_RANGE_UNKNOWN
    LIMITED = lib.EDGE_RANGE_LIMITED
    FULL = lib.EDGE_RANGE_FULL


@dataclass(frozen=True, slots=True)
class FrameProperties:
    """A frame's metadata. Sizes are in pixels; *stride* is bytes per row of the first plane."""

    width: int
    height: int
    format: PixelFormat
    stride: int
    capture_mono_ns: int
    capture_utc_ns: int
    colour_space: ColourSpace = ColourSpace.UNKNOWN
    colour_range: ColourRange = ColourRange.UNKNOWN
    frame_rate: float = 0.0
    """Frames per second, or 0 if unknown."""
    qp: int = -1
    """The codec's mean quantisation parameter, or -1 if unknown."""


class Slot:
    """A reader's hold on the slot of one frame."""

    __slots__ = ("_hold",)

    def __init__(self, handle: ReaderHandle, c_frame: Any) -> None:
        self._hold = [(handle, c_frame)]  # a list, so that only one thread can pop it

    def release(self) -> None:
        """Returns the slot to the writer, which may then overwrite the pixels of arrays that still
        refer to it. Idempotent and thread-safe."""
        try:
            handle, c_frame = self._hold.pop()  # atomic; a lock could deadlock in a finaliser
        except IndexError:
            return
        lib.edge_ring_release(handle.pointer, c_frame, 1)


class Frame:
    """A frame in a ring. It holds its slot until it and all arrays that refer to it are freed."""

    __slots__ = ("_c_frame", "_data", "_properties", "epoch", "sequence", "slot")

    def __init__(self, held: Any, data: Pixels, slot: Slot | None = None) -> None:
        self.slot = slot
        """Its ``release()`` frees the slot at once. Arrays of the frame are then undefined."""
        self.sequence: int = held.sequence
        self.epoch: int = held.epoch
        """The epoch of the frame's writer, which increases each time the writer restarts."""
        self._c_frame = held  # the edge_frame that the reader has taken
        self._properties: FrameProperties | None = None
        self._data: Pixels | None = data

    @property
    def properties(self) -> FrameProperties:
        """The properties set by the writer. They remain readable after the frame is released."""
        if self._properties is None:
            c_frame = self._c_frame
            self._properties = FrameProperties(
                c_frame.width,
                c_frame.height,
                _FORMATS.get(c_frame.format, PixelFormat.JPEG),
                c_frame.stride,
                c_frame.capture_mono_ns,
                c_frame.capture_utc_ns,
                _SPACES.get(c_frame.colour_space, ColourSpace.UNKNOWN),
                _RANGES.get(c_frame.colour_range, ColourRange.UNKNOWN),
                c_frame.frame_rate_mhz / 1000,  # from millihertz
                c_frame.qp,
            )
        return self._properties

    @property
    def data(self) -> Pixels:
        """The frame's bytes in shared memory: read-only uint8 [n]. The array holds the slot."""
        if self._data is None:
            raise ValueError(f"frame {self.sequence} was already released")
        return self._data

    def pixels(self) -> Pixels:
        """Returns a read-only view of the pixels, with the frame's strides.

        The shape is [h, w, 3] for BGR and RGB, [h, w] for GRAY, [h * 3 / 2, w] for NV12 and I420,
        and [n] for JPEG. Raises RingInvalid if the properties do not match the data size.
        """
        data = self.data
        properties = self.properties
        if properties.format == PixelFormat.JPEG:
            return data

        width = properties.width
        stride = properties.stride
        channels = 3 if properties.format in (PixelFormat.BGR, PixelFormat.RGB) else 1
        is_yuv = properties.format in (PixelFormat.NV12, PixelFormat.I420)
        rows = properties.height * 3 // 2 if is_yuv else properties.height

        row_bytes = width * channels
        needed_bytes = (rows - 1) * stride + row_bytes  # the last row need not be padded
        if row_bytes > stride or rows == 0 or needed_bytes > data.nbytes:
            raise RingInvalid(
                f"frame {self.sequence}: {data.nbytes} bytes do not match "
                f"{width}x{properties.height} {properties.format.name} with {stride} bytes per row"
            )

        shape = (rows, width, 3) if channels == 3 else (rows, width)
        strides = (stride, 3, 1) if channels == 3 else (stride, 1)
        return np.lib.stride_tricks.as_strided(data, shape, strides, writeable=False)

    def detach(self) -> None:
        """Replaces :attr:`data` with a copy, and releases this object's hold on the slot."""
        self._data = self.data.copy()
        self._data.flags.writeable = False

    def release(self) -> None:
        """Releases this object's hold. The slot is freed once no array refers to it either."""
        self._data = None


class ReaderHandle:
    """Owns the C reader until the RingReader is closed and its last frame is released."""

    __slots__ = ("pointer",)

    def __init__(self, pointer: Any) -> None:
        self.pointer = pointer

    def __del__(self) -> None:
        lib.edge_ring_reader_close(self.pointer)


def hold(handle: ReaderHandle, taken_frame: Any) -> Frame:
    """Wraps the frame that edge_ring_take() stored in *taken_frame*; its last array releases it."""
    c_frame = ffi.new("edge_frame *", taken_frame)
    slot = Slot(handle, c_frame)

    # The arrays keep the ring mapped through *mapping*, also after the slot has been released.
    def release(_: object, mapping: ReaderHandle = handle) -> None:
        slot.release()

    owner = ffi.gc(c_frame.data, release)
    data = np.frombuffer(ffi.buffer(owner, c_frame.bytes), np.uint8)
    data.flags.writeable = False
    return Frame(c_frame, data, slot)


_FORMATS = {int(value): value for value in PixelFormat}
_SPACES = {int(value): value for value in ColourSpace}
_RANGES = {int(value): value for value in ColourRange}
