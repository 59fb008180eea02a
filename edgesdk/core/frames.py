"""Frames in a ring's shared memory, and their properties."""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from edgesdk.core._native import ffi, lib
from edgesdk.core.detection_rows import MAX_ROWS, ROW_BYTES, unpack_rows
from edgesdk.core.yuv import YuvImage
from edgesdk.errors import RingInvalid
from edgesdk.values import Detections

Pixels: TypeAlias = NDArray[np.uint8]

_ROW_ALIGNMENTS = 8, 16, 32, 64  # to which camera chips round a height up
_PAGE_BYTES = 4096
_BLACK = 16  # padding is zero, or black luma; no image has a row of such chroma


class PixelFormat(IntEnum):
    """The pixel format of a frame. Planes are contiguous, unless it has a ``chroma_offset``."""

    BGR = lib.EDGE_FORMAT_BGR
    RGB = lib.EDGE_FORMAT_RGB
    GRAY = lib.EDGE_FORMAT_GRAY
    NV12 = lib.EDGE_FORMAT_NV12
    I420 = lib.EDGE_FORMAT_I420
    JPEG = lib.EDGE_FORMAT_JPEG
    NV21 = lib.EDGE_FORMAT_NV21
    YUYV = lib.EDGE_FORMAT_YUYV


_PLANAR_FORMATS = PixelFormat.NV12, PixelFormat.NV21, PixelFormat.I420
_CHANNELS = {PixelFormat.BGR: 3, PixelFormat.RGB: 3, PixelFormat.YUYV: 2}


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
    chroma_offset: int = 0
    """The byte at which the chroma of NV12, NV21 or I420 starts, or 0 if it follows the luma. The V
    plane of I420 starts a quarter of this after the U plane."""


class Padding(NamedTuple):
    """Describes padding that a frame does not declare: its luma plane has *rows* rows. Unless it
    *is_certain*, only the frame's size suggests that."""

    rows: int
    is_certain: bool


def undeclared_padding(data: Pixels, properties: FrameProperties) -> Padding | None:
    """Returns the padding that the size of a frame's *data* betrays, or None.

    Contiguous planes may lie in a buffer of the same size, so the unused rows decide: they are
    either between the planes or after them.
    """
    height = properties.height
    stride = properties.stride
    chroma_rows = (height + 1) // 2
    has_spare_rows = 0 < (height + chroma_rows + 1) * stride <= data.nbytes
    if properties.format not in _PLANAR_FORMATS or properties.chroma_offset or not has_spare_rows:
        return None

    def is_blank(row: int) -> bool:
        return bool(data[row * stride :][: properties.width].max(initial=0) <= _BLACK)

    padding = None
    for alignment in _ROW_ALIGNMENTS:
        rows = height + -height % alignment
        size = rows * stride * 3 // 2
        sizes = [size, size + -size % _PAGE_BYTES]
        short_size = (rows + chroma_rows) * stride  # if only the luma is padded
        if rows == height or data.nbytes not in (*sizes, short_size):
            continue

        fits_planes = data.nbytes >= size or properties.format is not PixelFormat.I420
        if fits_planes and is_blank(height) and is_blank(rows - 1) and not is_blank(rows):
            return Padding(rows, is_certain=True)
        # The row after contiguous planes, and the last one of padded chroma.
        has_blank_end = is_blank(height + chroma_rows) and is_blank(rows + chroma_rows - 1)
        if is_blank(height) or not has_blank_end:
            padding = Padding(rows, is_certain=False)
    return padding


def yuv_image(data: Pixels, properties: FrameProperties) -> YuvImage:
    """Returns views of the planes of a YUV frame's *data*, uint8 [n]. Raises ValueError if the
    *properties* do not match it."""
    layout = properties.width, properties.height, properties.stride
    if properties.format is PixelFormat.YUYV:
        return YuvImage.from_yuyv(data, *layout, properties.colour_space, properties.colour_range)

    return YuvImage.from_buffer(
        data,
        *layout,
        nv12=properties.format is not PixelFormat.I420,
        is_v_first=properties.format is PixelFormat.NV21,
        chroma_offset=_chroma_offset(data, properties),
        colour_space=properties.colour_space,
        colour_range=properties.colour_range,
    )


def _chroma_offset(data: Pixels, properties: FrameProperties) -> int:
    """Returns the declared or evident offset of the chroma, or 0."""
    padding = undeclared_padding(data, properties)
    if padding is not None and padding.is_certain:
        return padding.rows * properties.stride
    return properties.chroma_offset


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

    __slots__ = (
        "_c_frame",
        "_chroma_offset",
        "_data",
        "_properties",
        "detection_rows",
        "epoch",
        "sequence",
        "slot",
    )

    def __init__(
        self, held: Any, data: Pixels, slot: Slot | None = None, chroma_offset: int = 0
    ) -> None:
        self.slot = slot
        """Its ``release()`` frees the slot at once. Arrays of the frame are then undefined."""
        self.sequence: int = held.sequence
        self.epoch: int = held.epoch
        """The epoch of the frame's writer, which increases each time the writer restarts."""
        self.detection_rows: bytes | None = None
        """The writer's unchecked ``edge_detection`` array; see :attr:`detections`."""
        self._c_frame = held  # the edge_frame that the reader has taken
        self._chroma_offset = chroma_offset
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
                self._chroma_offset,
            )
        return self._properties

    @property
    def detections(self) -> Detections | None:
        """The valid ones of the camera's own detections; None if the frame has no list."""
        if self.detection_rows is None:
            return None
        size = self._c_frame.width or math.inf, self._c_frame.height or math.inf
        return unpack_rows(self.detection_rows, *size).detections

    @property
    def data(self) -> Pixels:
        """The frame's bytes in shared memory: read-only uint8 [n]. The array holds the slot."""
        if self._data is None:
            raise ValueError(f"frame {self.sequence} was already released")
        return self._data

    def pixels(self) -> Pixels:
        """Returns a read-only view of the pixels, with the frame's strides.

        The shape is [h, w, 3] for BGR and RGB, [h, w] for GRAY, [h * 3 / 2, w] for NV12, NV21 and
        I420, [h, w, 2] for YUYV, and [n] for JPEG. Planes with padding between them are copied
        together. Raises RingInvalid if the properties do not match the data size.
        """
        data = self.data
        properties = self.properties
        if properties.format == PixelFormat.JPEG:
            return data

        width = properties.width
        stride = properties.stride
        channels = _CHANNELS.get(properties.format, 1)
        rows = properties.height
        if properties.format in _PLANAR_FORMATS:
            rows = properties.height * 3 // 2
            data = self._contiguous_planes()

        row_bytes = width * channels
        needed_bytes = (rows - 1) * stride + row_bytes  # the last row need not be padded
        if row_bytes > stride or rows == 0 or needed_bytes > data.nbytes:
            raise self._mismatch()

        shape = (rows, width, channels) if channels > 1 else (rows, width)
        strides = (stride, channels, 1) if channels > 1 else (stride, 1)
        return np.lib.stride_tricks.as_strided(data, shape, strides, writeable=False)

    def planes(self) -> YuvImage:
        """Returns views of the planes of an NV12, NV21, I420 or YUYV frame, wherever they lie.

        Raises RingInvalid if the properties do not match the data size.
        """
        data = self.data
        try:
            return yuv_image(data, self.properties)
        except (ValueError, TypeError):
            raise self._mismatch() from None

    def _contiguous_planes(self) -> Pixels:
        data = self.data
        properties = self.properties
        luma_bytes = properties.height * properties.stride
        offset = _chroma_offset(data, properties)
        if offset in (0, luma_bytes):
            return data

        self.planes()  # checks the offset
        if properties.format is not PixelFormat.I420:
            return np.concatenate([data[:luma_bytes], data[offset:]])
        u_bytes = (properties.height + 1) // 2 * (properties.stride // 2)
        v_offset = offset + max(u_bytes, offset // 4)
        return np.concatenate([data[:luma_bytes], data[offset:][:u_bytes], data[v_offset:]])

    def _mismatch(self) -> RingInvalid:
        properties = self.properties
        text = (
            f"frame {self.sequence}: {self.data.nbytes} bytes do not match {properties.width}x"
            f"{properties.height} {properties.format.name} with {properties.stride} bytes per row"
        )
        if properties.chroma_offset and properties.format in _PLANAR_FORMATS:
            text += (
                f" and a chroma offset of {properties.chroma_offset}; the chroma must start after "
                "the luma's last row, and end within the frame"
            )
        return RingInvalid(text)

    def detach(self) -> None:
        """Replaces :attr:`data` with a copy, and releases this object's hold on the slot."""
        self._data = self.data.copy()
        self._data.flags.writeable = False

    def release(self) -> None:
        """Releases this object's hold. The slot is freed once no array refers to it either."""
        self._data = None


class ReaderHandle:
    """Owns the C reader until the RingReader is closed and its last frame is released."""

    __slots__ = ("pointer", "rows")

    def __init__(self, pointer: Any) -> None:
        self.pointer = pointer
        self.rows = ffi.new("edge_detection[]", MAX_ROWS)  # for the thread that takes frames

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
    frame = Frame(c_frame, data, slot, lib.edge_ring_chroma_offset(handle.pointer, c_frame))
    count = lib.edge_ring_detections(handle.pointer, c_frame, handle.rows, MAX_ROWS)
    if count >= 0:
        frame.detection_rows = ffi.buffer(handle.rows, count * ROW_BYTES)[:]
    return frame


_FORMATS = {int(value): value for value in PixelFormat}
_SPACES = {int(value): value for value in ColourSpace}
_RANGES = {int(value): value for value in ColourRange}
