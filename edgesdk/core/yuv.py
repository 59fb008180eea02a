"""A YUV 4:2:0 image whose planes stay where they are until pixels are needed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.core.images import ImagePlanes, TensorFormat, check_yuv

Plane = NDArray[np.uint8]


class YuvImage:
    """Holds views of the planes of a YUV image, and never writes to them. The views keep
    their memory, such as a ring slot, alive. Raises ValueError if the planes do not fit together.

    Attributes:
        luma: uint8 ``[height, width]``, in the image's range.
        u: uint8 ``[ceil(height / 2), ceil(width / 2)]``; likewise *v*.
        colour_space: A ``ColourSpace``; BT.601 applies unless it is BT.709 or BT.2020.
        colour_range: A ``ColourRange``; limited unless it is full.
        shape: ``(height, width, 3)``, the shape of :meth:`to_bgr`.
    """

    __slots__ = ("_buffer", "colour_range", "colour_space", "luma", "shape", "u", "v")

    def __init__(
        self, luma: Plane, u: Plane, v: Plane, colour_space: int = 0, colour_range: int = 0
    ) -> None:
        check_yuv(luma, u, v)
        self.luma = luma
        self.u = u
        self.v = v
        self.colour_space = colour_space
        self.colour_range = colour_range
        self.shape = (*luma.shape, 3)
        self._buffer: tuple[Plane, int, int] | None = None  # with the offsets of U and V

    @classmethod
    def from_buffer(
        cls,
        data: Plane,
        width: int,
        height: int,
        stride: int,
        *,
        nv12: bool = False,
        is_v_first: bool = False,
        chroma_offset: int = 0,
        colour_space: int = 0,
        colour_range: int = 0,
    ) -> YuvImage:
        """Wraps *data*, uint8 ``[n]`` in the ring's layout: *height* luma rows of *stride* bytes,
        then U and V with ``stride / 2`` bytes per row, or with *nv12* interleaved in *stride*.

        NV21 is *nv12* with *is_v_first*. The chroma starts at *chroma_offset*, unless that is 0,
        and a separate U plane is then padded like the luma. Raises ValueError if *stride* or *data*
        is too short, or if the planes overlap.
        """
        chroma_rows = (height + 1) // 2
        chroma_columns = (width + 1) // 2
        row_step = stride if nv12 else stride // 2
        column_step = 2 if nv12 else 1

        luma_bytes = height * stride
        u_offset = chroma_offset or luma_bytes
        u_bytes = max(chroma_rows * row_step, chroma_offset // 4)
        v_offset = u_offset + 1 if nv12 else u_offset + u_bytes
        last_offset = v_offset + (chroma_rows - 1) * row_step + (chroma_columns - 1) * column_step
        has_overlap = stride < 2 * chroma_columns or u_offset < luma_bytes
        if min(width, height) < 1 or has_overlap or last_offset >= data.nbytes:
            raise ValueError(
                f"{data.nbytes} bytes do not match {width}x{height} {'NV12' if nv12 else 'I420'} "
                f"with {stride} bytes per row"
            )
        if is_v_first:
            u_offset, v_offset = v_offset, u_offset

        chroma_shape = chroma_rows, chroma_columns
        chroma_strides = row_step, column_step
        luma: Plane = np.ndarray((height, width), np.uint8, data, 0, (stride, 1))
        u: Plane = np.ndarray(chroma_shape, np.uint8, data, u_offset, chroma_strides)
        v: Plane = np.ndarray(chroma_shape, np.uint8, data, v_offset, chroma_strides)
        image = cls(luma, u, v, colour_space, colour_range)
        image._buffer = data, u_offset, v_offset
        return image

    @classmethod
    def from_yuyv(
        cls,
        data: Plane,
        width: int,
        height: int,
        stride: int,
        colour_space: int = 0,
        colour_range: int = 0,
    ) -> YuvImage:
        """Wraps *data*, uint8 ``[n]`` with *height* rows of *stride* bytes in the order Y, U, Y, V.
        The odd rows' chroma is not used. Raises ValueError if *stride* or *data* is too short.
        """
        chroma_shape = (height + 1) // 2, (width + 1) // 2
        row_bytes = 4 * chroma_shape[1]
        needed_bytes = (height - 1) * stride + row_bytes
        if min(width, height) < 1 or stride < row_bytes or needed_bytes > data.nbytes:
            raise ValueError(
                f"{data.nbytes} bytes do not match {width}x{height} YUYV "
                f"with {stride} bytes per row"
            )

        luma: Plane = np.ndarray((height, width), np.uint8, data, 0, (stride, 2))
        u: Plane = np.ndarray(chroma_shape, np.uint8, data, 1, (2 * stride, 4))
        v: Plane = np.ndarray(chroma_shape, np.uint8, data, 3, (2 * stride, 4))
        image = cls(luma, u, v, colour_space, colour_range)
        image._buffer = data, 1, 3
        return image

    def __reduce__(self) -> tuple[Any, ...]:
        """Leaves out the buffer, which the copied planes no longer lie in."""
        return type(self), (self.luma, self.u, self.v, self.colour_space, self.colour_range)

    def planes(self) -> ImagePlanes:
        """Describes the image to the kernels."""
        planes = self.luma, self.u, self.v
        return ImagePlanes.of_yuv(planes, self.colour_space, self.colour_range, self._buffer)

    def to_bgr(
        self, box: Sequence[int] | None = None, size: tuple[int, int] | None = None
    ) -> Plane:
        """Returns new uint8 ``[height, width, 3]`` BGR pixels.

        Args:
            box: The part to convert, as whole pixels x1, y1, x2, y2; by default all.
            size: The width and height to resize it to, bilinearly.

        Raises ValueError if *box* is empty or not within the image.
        """
        height, width = self.shape[:2]
        x1, y1, x2, y2 = (0, 0, width, height) if box is None else map(int, box)
        if not (0 <= x1 < x2 <= width and 0 <= y1 < y2 <= height):
            raise ValueError(f"the box {box} is empty or not within a {width}x{height} image")

        box_size = x2 - x1, y2 - y1
        size = size or box_size
        return TensorFormat(*size, "BGR").convert(self.planes(), (x1, y1, *box_size), (0, 0, *size))
