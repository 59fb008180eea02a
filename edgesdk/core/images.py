"""Binds the image kernels: resizing, colour conversion and normalisation in one pass.

Every array is checked here, because the kernels trust the shapes and strides that they are given.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import DTypeLike, NDArray

from edgesdk.core._native import ffi, lib
from edgesdk.core.memory import check_sizes, dense, scratch

Rectangle = tuple[int, int, int, int]
"""x, y, width and height in pixels."""

_KINDS = {"GRAY": lib.EDGE_PLANES_GRAY, "RGB": lib.EDGE_PLANES_RGB, "BGR": lib.EDGE_PLANES_BGR}
_BYTE_POINTER = ffi.typeof("uint8_t *")
_BYTES = ffi.typeof("uint8_t[]")
_MAX_COLUMN_STRIDE = 4  # the most bytes between a row's pixels that the kernels support
_LEVELS = 256  # of a uint8


class ImagePlanes(NamedTuple):
    """Describes an image to the kernels: the *fields* of an ``edge_image``, and the *arrays* that
    they point into, which this keeps alive."""

    width: int
    height: int
    fields: tuple[Any, ...]
    arrays: tuple[NDArray[np.uint8], ...]

    @classmethod
    def of_pixels(cls, pixels: NDArray[np.uint8], colour: str) -> ImagePlanes:
        """Describes uint8 ``[height, width, 3]`` pixels that are ``BGR`` or ``RGB``, or ``GRAY``
        ones ``[height, width]``, with any strides. Raises ValueError for anything else.
        """
        channels = _channel_count(pixels)
        has_right_channels = channels == 1 if colour == "GRAY" else channels in (3, 4)
        if not has_right_channels or pixels.dtype != np.uint8 or not pixels.size:
            raise ValueError(f"an array {pixels.shape} of {pixels.dtype} is not a {colour} image")

        pixels = _with_supported_strides(pixels)
        first_channel = _pointer(pixels)
        planes = [first_channel]
        if channels > 1:
            channel_stride = pixels.strides[2]
            planes += [first_channel + channel_stride, first_channel + 2 * channel_stride]

        height, width = pixels.shape[:2]
        fields = (planes, _KINDS[colour], width, height, *pixels.strides[:2])
        return cls(width, height, fields, (pixels,))

    @classmethod
    def of_yuv(
        cls,
        planes: Sequence[NDArray[np.uint8]],
        colour_space: int,
        colour_range: int,
        within: tuple[NDArray[np.uint8], int, int] | None = None,
    ) -> ImagePlanes:
        """Describes the Y, U and V *planes* of a 4:2:0 image; see :func:`check_yuv`.

        *within* is a contiguous array that starts with Y, and the offsets of U and V in it, if the
        caller has checked that. It saves asking NumPy for three addresses, which is slow.
        """
        y, u, v = planes
        if within is None:
            check_yuv(y, u, v)
            y, u, v = map(_with_supported_strides, planes)
            if u.strides != v.strides:
                u = u.copy()
                v = v.copy()
            pointers = [_pointer(y), _pointer(u), _pointer(v)]
        else:
            buffer, u_offset, v_offset = within
            start = ffi.from_buffer(_BYTES, buffer) + 0  # adding turns a C array into a pointer
            pointers = [start, start + u_offset, start + v_offset]

        height, width = y.shape
        strides = (*y.strides, *u.strides)
        fields = (
            pointers,
            lib.EDGE_PLANES_YUV,
            width,
            height,
            *strides,
            colour_space,
            colour_range,
        )
        return cls(width, height, fields, (y, u, v))


def check_yuv(y: NDArray[Any], u: NDArray[Any], v: NDArray[Any]) -> None:
    """Raises ValueError unless the planes are uint8, and U and V have half the size, rounded up."""
    if (
        y.ndim != 2
        or not y.size
        or not u.shape == v.shape == ((y.shape[0] + 1) // 2, (y.shape[1] + 1) // 2)
        or not y.dtype == u.dtype == v.dtype == np.uint8
    ):
        planes = ", ".join(f"{plane.dtype} {plane.shape}" for plane in (y, u, v))
        raise ValueError(f"the planes {planes} are not those of an 8-bit YUV 4:2:0 image")


def _channel_count(pixels: NDArray[Any]) -> int:
    """Returns the number of channels of an image, or 0 if *pixels* has no image's shape."""
    if pixels.ndim == 3:
        return int(pixels.shape[2])
    return 1 if pixels.ndim == 2 else 0


def _with_supported_strides(array: NDArray[np.uint8]) -> NDArray[np.uint8]:
    return array if 0 < array.strides[1] <= _MAX_COLUMN_STRIDE else array.copy()


def _pointer(array: NDArray[np.uint8]) -> Any:
    """Returns a C pointer to the first byte of *array*. It does not keep the array alive."""
    if array.flags.c_contiguous:
        return ffi.from_buffer(_BYTES, array) + 0  # adding turns a C array into a pointer
    return ffi.cast(_BYTE_POINTER, array.ctypes.data)


class TensorFormat:
    """Converts images to one format of tensor. Immutable and thread-safe.

    Args:
        colour: ``GRAY``, ``RGB`` or ``BGR``; ``RGBA`` and ``BGRA`` add an opaque channel.
        planar: Whether an image is ``[channels, height, width]`` rather than channels last.
        pad: The pixel value around an image that does not fill the tensor.
        table: ``[channels, 256]``, the value of each pixel value, in the tensor's dtype. Without
            it, the tensor has the uint8 pixels.
        affine: Instead of *table*, a factor and a shift per channel for a tensor of floats. They
            are applied in float32.
        dtype: The type of a tensor with *affine*.

    Attributes:
        shape: Of one image in the tensor.
        dtype: Of the tensor.
    """

    def __init__(
        self,
        width: int,
        height: int,
        colour: str,
        *,
        planar: bool = False,
        pad: int = 0,
        table: NDArray[Any] | None = None,
        affine: tuple[NDArray[np.float32], NDArray[np.float32]] | None = None,
        dtype: DTypeLike = np.float32,
    ) -> None:
        has_alpha = colour in ("RGBA", "BGRA")
        colour_channels = 1 if colour == "GRAY" else 3
        channels = colour_channels + 1 if has_alpha else colour_channels
        self.shape = (channels, height, width) if planar else (height, width, channels)

        kind = _KINDS[colour.removesuffix("A")]
        self._format = ffi.new(
            "edge_tensor_format *", (width, height, kind, has_alpha, planar, pad)
        )
        self._scratch_bytes = _scratch_bytes(width)

        if affine is not None:
            factor, shift = affine
            levels = np.arange(_LEVELS, dtype=np.float32)
            table = (levels * factor[:, None] + shift[:, None]).astype(dtype)
            self._format.affine = table.dtype == np.float32
            self._format.factor = factor.tolist()
            self._format.shift = shift.tolist()

        self.dtype = np.dtype(np.uint8) if table is None else table.dtype
        self._format.item_bytes = self.dtype.itemsize
        if table is not None:
            if table.shape != (channels, _LEVELS):
                raise ValueError(f"a table {table.shape} does not fit {channels} channels")
            self._table = ffi.from_buffer(table.copy())  # the C format does not keep it alive
            self._format.table = self._table

    def fill(
        self, out: NDArray[Any], jobs: Sequence[tuple[ImagePlanes, Rectangle, Rectangle]]
    ) -> None:
        """Writes the first images of *out*, C-contiguous ``[batch, *shape]``, without the GIL.

        Each job is an image, the part of it to take, and where in the tensor's image that goes.
        Raises ValueError if *out* or a rectangle does not fit.
        """
        holds_images = out.shape[1:] == self.shape and out.dtype == self.dtype
        if not holds_images or len(out) < len(jobs) or not out.flags.carray:
            raise ValueError(
                f"{len(jobs)} images {self.shape} of {self.dtype} need a writable, contiguous "
                f"array of that form, not {out.shape} of {out.dtype}"
            )

        c_jobs = ffi.new(
            "edge_image_job[]", [(image.fields, part, target) for image, part, target in jobs]
        )
        code = lib.edge_image_convert(
            c_jobs, len(jobs), self._format, ffi.from_buffer(out), *scratch(self._scratch_bytes)
        )
        check_sizes(code, "an image")

    def convert(self, image: ImagePlanes, part: Rectangle, to: Rectangle) -> NDArray[Any]:
        """Returns a new array of :attr:`shape` with the result of one job of :meth:`fill`."""
        out = np.empty(self.shape, self.dtype)
        self.fill(out[None], [(image, part, to)])
        return out


def _scratch_bytes(output_width: int) -> int:
    return int((output_width + lib.EDGE_IMAGE_SPARE_COLUMNS) * lib.EDGE_IMAGE_SCRATCH)


def draw_patches(
    image: ImagePlanes,
    patches: Sequence[tuple[Rectangle, Rectangle]],
    size: tuple[int, int],
    pad: int,
) -> NDArray[np.uint8]:
    """Returns a new BGR image ``[height, width, 3]`` of *size*, drawn without the GIL.

    Each of *patches* is a part of *image* and where that goes. The rest is gray *pad*. Raises
    ValueError if a rectangle does not fit.
    """
    width, height = size
    out = np.empty((height, width, 3), np.uint8)
    code = lib.edge_image_draw(
        [image.fields],
        patches,
        len(patches),
        width,
        height,
        pad,
        ffi.from_buffer(_BYTES, out),
        *scratch(_scratch_bytes(width)),
    )
    check_sizes(code, "an image")
    return out


def to_jfif(
    image: ImagePlanes, part: Rectangle, to: Rectangle, size: tuple[int, int], pad: int
) -> NDArray[np.uint8]:
    """Resizes *part* of a YUV *image* into the planes that JPEG compresses, without the GIL.

    Returns uint8 ``[width * height * 3 / 2]``: I420 of *size* (width and height, both even) in the
    full range of BT.601, with gray *pad* around *to*. Raises ValueError if a size does not fit.
    """
    width, height = size
    out = np.empty(width * height * 3 // 2, np.uint8)
    job = ffi.new("edge_image_job *", (image.fields, part, to))
    code = lib.edge_image_to_jfif(
        job, width, height, pad, ffi.from_buffer(_BYTES, out), *scratch(_scratch_bytes(width))
    )
    check_sizes(code, "an image")
    return out


def tensor_to_pixels(tensor: NDArray[Any], *, planar: bool, scale: float = 1) -> NDArray[np.uint8]:
    """Returns the uint8 ``[height, width, 3]`` pixels of one image of a tensor.

    *tensor* is ``[3, height, width]`` if *planar*, and ``[height, width, 3]`` otherwise. Floats are
    multiplied by *scale*, rounded and saturated; NaN becomes 0. A uint8 tensor that is not planar
    is returned itself. Raises ValueError for another shape or dtype.
    """
    has_floats = tensor.dtype.kind == "f"
    channel_axis = 0 if planar else 2
    has_three_channels = tensor.ndim == 3 and tensor.shape[channel_axis] == 3
    if not has_three_channels or not (has_floats or tensor.dtype == np.uint8):
        raise ValueError(f"a tensor {tensor.shape} of {tensor.dtype} is not an image of 3 channels")

    height, width = tensor.shape[1:] if planar else tensor.shape[:2]
    if has_floats:
        out = np.empty((height, width, 3), np.uint8)
        values = ffi.from_buffer("float[]", dense(tensor, np.float32))
        pixels = ffi.from_buffer("uint8_t[]", out)
        lib.edge_image_from_floats(values, height * width, planar, scale, pixels)
        return out
    if not planar:
        return tensor

    image = ImagePlanes.of_pixels(tensor.transpose(1, 2, 0), "RGB")
    full_rectangle = 0, 0, width, height
    return TensorFormat(width, height, "RGB").convert(image, full_rectangle, full_rectangle)


def use_vectors(allowed: bool) -> str:
    """Allows or forbids the hand-written vector code in this process, for tests. Returns the
    instruction set now in use: ``avx2``, ``neon`` or ``portable``."""
    return str(ffi.string(lib.edge_image_use_vectors(allowed)).decode())
