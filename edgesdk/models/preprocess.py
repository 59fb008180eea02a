"""Converts frames to input tensors: crop, resize, colour conversion, normalisation and
quantisation, in one pass of a C kernel. Only interpolations other than linear use OpenCV.

Coordinates are continuous: pixel *i* covers ``[i, i + 1)``. With that convention a resize by *s*
maps edge to edge, ``x * s``, and agrees with the half-pixel centres that ``cv2.resize`` samples at.

Pixels are 8-bit, so mean, scale and quantisation reduce to a function of 256 values per channel.
"""

from __future__ import annotations

import threading
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache, partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.core.boxes import FrameMapping
from edgesdk.core.frames import ColourRange
from edgesdk.core.images import ImagePlanes, Rectangle, TensorFormat, tensor_to_pixels, to_jfif
from edgesdk.core.memory import unused_array
from edgesdk.core.yuv import YuvImage
from edgesdk.errors import InputMismatch
from edgesdk.models.card import layout_of, size_of
from edgesdk.models.card_schema import InputTensor

_POOL_LIMIT = 40  # a full batch of single images for each lane
_DEFAULT_PAD = 114  # the gray of a letterbox's margins


Region = tuple[int, int, int, int]


@dataclass(frozen=True, slots=True)
class Geometry:
    """Maps input to frame, in pixels: ``frame = origin + input * step``."""

    frame_width: int
    frame_height: int
    origin_x: float
    origin_y: float
    step_x: float
    step_y: float

    @property
    def mapping(self) -> FrameMapping:
        """The same numbers, as the box kernels take them."""
        size = self.frame_width, self.frame_height
        return size, (self.origin_x, self.origin_y), (self.step_x, self.step_y)

    def to_frame(self, boxes: NDArray[np.float32]) -> NDArray[np.float32]:
        """Converts boxes ``[n, 4]`` in input pixels to frame pixels, clipped to the frame."""
        step = np.array([self.step_x, self.step_y] * 2, np.float64)
        origin = np.array([self.origin_x, self.origin_y] * 2, np.float64)
        high = np.array([self.frame_width, self.frame_height] * 2, np.float64)
        return np.minimum(np.maximum(boxes * step + origin, 0.0), high).astype(np.float32)


@dataclass(frozen=True, slots=True)
class ResizedRegion:
    """Describes a region of the frame, and where in the input it goes once it is resized."""

    region: Region  # x1, y1, x2, y2 in the frame
    left: int
    top: int
    width: int
    height: int

    def geometry(self, frame_width: int, frame_height: int) -> Geometry:
        x1, y1, x2, y2 = self.region
        step_x = (x2 - x1) / self.width
        step_y = (y2 - y1) / self.height
        return Geometry(
            frame_width,
            frame_height,
            x1 - self.left * step_x,
            y1 - self.top * step_y,
            step_x,
            step_y,
        )


def region_of(box: object, width: int, height: int) -> Region:
    """Returns the whole pixels that *box* (x1, y1, x2, y2, or None for all) touches; at least one.

    :raises ValueError: the box is not four finite numbers.
    """
    if box is None:
        return 0, 0, width, height
    sides = np.asarray(box, np.float64)
    if sides.shape != (4,) or not np.isfinite(sides).all():
        raise ValueError(f"a crop is four finite numbers x1, y1, x2, y2, not {box!r}")
    x1 = min(max(int(np.floor(sides[0])), 0), width - 1)
    y1 = min(max(int(np.floor(sides[1])), 0), height - 1)
    x2 = max(min(int(np.ceil(sides[2])), width), x1 + 1)
    y2 = max(min(int(np.ceil(sides[3])), height), y1 + 1)
    return x1, y1, x2, y2


def place(
    region: Region, width: int, height: int, *, resize: str, centred: bool, crop_fraction: float
) -> ResizedRegion:
    """Fits *region* to an input of *width* x *height* by the policy *resize*.

    ``stretch`` fills the input and ignores the aspect ratio. ``letterbox`` keeps the ratio and
    pads. ``crop`` keeps the ratio and cuts off the sides, then keeps *crop_fraction* of the rest.
    """
    x1, y1, x2, y2 = region
    region_width = x2 - x1
    region_height = y2 - y1
    if resize == "letterbox":
        ratio = min(width / region_width, height / region_height)
        new_width = max(1, min(width, round(region_width * ratio)))
        new_height = max(1, min(height, round(region_height * ratio)))
        left, top = ((width - new_width) // 2, (height - new_height) // 2) if centred else (0, 0)
        return ResizedRegion(region, left, top, new_width, new_height)
    if resize == "crop":
        ratio = max(width / region_width, height / region_height) / crop_fraction
        crop_width = max(1, min(region_width, round(width / ratio)))
        crop_height = max(1, min(region_height, round(height / ratio)))
        x1 = x1 + (region_width - crop_width) // 2
        y1 = y1 + (region_height - crop_height) // 2
        return ResizedRegion((x1, y1, x1 + crop_width, y1 + crop_height), 0, 0, width, height)
    return ResizedRegion(region, 0, 0, width, height)


class ResizedImage(NamedTuple):
    """Holds an image at a model's input size, before normalisation. This is what is sent to a peer.

    *image* is uint8 ``[height, width, channels]``, C-contiguous, in the card's colour. *geometry*
    is its position in the frame.
    """

    image: NDArray[np.uint8]
    geometry: Geometry


class ResizedPlanes(NamedTuple):
    """Holds an image at a model's input size as the planes that JPEG compresses: 4:2:0, in the full
    range of BT.601. *geometry* is its position in the frame."""

    image: YuvImage
    geometry: Geometry


class InputImage(NamedTuple):
    """Holds an image that a client has already made into a tensor, which is only read.

    *tensor* is ``[1, 3, height, width]`` or ``[1, height, width, 3]``, at the model's input size
    and in the card's colour. It is uint8, or floats that are pixel values divided by *scale*.
    """

    tensor: NDArray[Any]
    geometry: Geometry
    scale: float = 1


Image = tuple[NDArray[np.uint8] | YuvImage, Any, Any] | ResizedImage | ResizedPlanes | InputImage


class ImageEncoder:
    """Fills one image input. Thread-safe.

    The caller owns a returned array until its last reference is gone. The memory is then reused,
    because first touching a fresh megabyte costs as much as resizing into it.
    """

    def __init__(self, spec: InputTensor, *, align: str) -> None:
        self.name = spec.name
        self.layout = layout_of(spec) or "NHWC"
        self.width, self.height = size_of(spec)
        # Frames have no alpha channel, so an opaque one is added last.
        self._colour = spec.colour.removesuffix("A")
        self.channels = min(spec.channels, 3)
        self.dtype = np.dtype(spec.dtype)
        self._spec = spec
        self._pad = _DEFAULT_PAD if spec.pad is None else spec.pad
        self._centred = align == "centre"

        size = self.width, self.height
        self._full_rectangle = (0, 0, *size)
        self._resized_format = TensorFormat(*size, self._colour, pad=self._pad)
        self._tensor_format = TensorFormat(
            *size, spec.colour, planar=self.layout == "NCHW", pad=self._pad, **_normalisation(spec)
        )
        self._plain_scale = _plain_scale(spec)

        # A cache of a method would be a reference cycle, which keeps the pool's tensors.
        self._cached_place = lru_cache(maxsize=64)(partial(_place, spec, self._centred))
        self._pool: list[NDArray[Any]] = []
        self._pool_lock = threading.Lock()

    def encode(self, images: Sequence[Image], batch: int) -> tuple[NDArray[Any], list[Geometry]]:
        """Returns the tensor ``[batch, ...]`` of *images*, zero after the last, and geometries.

        The tensor of a lone :class:`InputImage` is returned itself if the model takes it as it is.
        """
        if batch == len(images) == 1 and isinstance(images[0], InputImage):
            tensor, geometry, _ = images[0]
            if self._takes_unchanged(images[0]):
                has_batch_axis = len(self._spec.shape) == 4
                return (tensor if has_batch_axis else tensor[0]), [geometry]

        out = self._pooled_array(batch)
        if len(images) < batch:
            out[len(images) :] = 0
        planned = [self._plan(image) for image in images]
        self._tensor_format.fill(out, [job for job, _ in planned])
        geometries = [geometry for _, geometry in planned]
        if len(self._spec.shape) == 4:
            return out, geometries
        return out.reshape(-1, *out.shape[2:]), geometries

    def shrink(self, images: Sequence[Image]) -> list[ResizedImage]:
        """Does the first half of encode(): crop, resize and colour conversion. Encoding the results
        produces the same bytes. The arrays are new, unless an image has that form already.
        """
        planned = [
            self._plan(image)
            for image in images
            if not isinstance(image, InputImage | ResizedImage)
        ]
        arrays = np.empty((len(planned), *self._resized_format.shape), np.uint8)
        if planned:  # in one call, because each one must wait for the GIL afterwards
            self._resized_format.fill(arrays, [job for job, _ in planned])
        new_images = map(ResizedImage, arrays, [geometry for _, geometry in planned])

        resized = []
        for image in images:
            if isinstance(image, InputImage):
                resized.append(self._pixels_of(image))
            else:
                resized.append(image if isinstance(image, ResizedImage) else next(new_images))
        return resized

    def shrink_planes(self, image: Image) -> ResizedPlanes | None:
        """Crops and resizes a YUV frame without converting it to the model's colour.

        Returns None for any other image, and for an input that is gray, has an odd size or is not
        interpolated linearly.
        """
        if len(image) != 3 or not isinstance(image[0], YuvImage):
            return None
        width = self.width
        height = self.height
        if self.channels != 3 or width % 2 or height % 2 or self._spec.interpolation != "linear":
            return None
        job, geometry = self._plan(image)
        data = to_jfif(*job, (width, height), self._pad)
        planes = YuvImage.from_buffer(data, width, height, width, colour_range=ColourRange.FULL)
        return ResizedPlanes(planes, geometry)

    @property
    def image_bytes(self) -> int:
        """Returns the bytes of one image of shrink()."""
        return self.height * self.width * self.channels

    @cached_property
    def form(self) -> int:
        """Returns a u32 hash of the settings of shrink()."""
        spec = self._spec
        hashed_fields = (
            *(self.width, self.height, self._colour, spec.resize, spec.interpolation),
            *(self._centred, self._pad, spec.crop_fraction),
        )
        return zlib.crc32(repr(hashed_fields).encode())

    def check(self, image: NDArray[Any]) -> None:
        """Raises InputMismatch unless *image* has the form that shrink() produces."""
        expected = (self.height, self.width, self.channels)
        if image.shape != expected or image.dtype != np.uint8:
            raise InputMismatch(
                f"an image {image.shape} of {image.dtype} does not fit an input {expected} of uint8"
            )

    def _takes_unchanged(self, image: InputImage) -> bool:
        tensor = image.tensor
        return (
            tensor.shape == (1, *self._tensor_format.shape)
            and tensor.dtype == self.dtype
            and (image.scale if tensor.dtype.kind == "f" else 1) == self._plain_scale
            and tensor.flags.c_contiguous
            and tensor.flags.aligned
        )

    def _pixels_of(self, image: InputImage) -> ResizedImage:
        tensor = image.tensor
        size = (self.height, self.width)
        planar = tensor.shape == (1, 3, *size)
        if self.channels != 3 or not (planar or tensor.shape == (1, *size, 3)):
            raise InputMismatch(
                f"a tensor {tensor.shape} does not fit an input {(*size, self.channels)}"
            )
        pixels = tensor_to_pixels(tensor[0], planar=planar, scale=image.scale)
        return ResizedImage(np.ascontiguousarray(pixels), image.geometry)

    def _plan(self, image: Image) -> tuple[tuple[ImagePlanes, Rectangle, Rectangle], Geometry]:
        """Returns the kernel's job for *image*, and where the result lies in its frame.

        A job is the source planes, the rectangle to read, and the rectangle of the input to fill.
        """
        if isinstance(image, InputImage):
            image = self._pixels_of(image)
        if isinstance(image, ResizedImage):
            self.check(image.image)
            planes = ImagePlanes.of_pixels(image.image, self._colour)
            return (planes, self._full_rectangle, self._full_rectangle), image.geometry
        if isinstance(image, ResizedPlanes):
            job = image.image.planes(), self._full_rectangle, self._full_rectangle
            return job, image.geometry

        pixels, colour, box = image
        colour = str(getattr(colour, "name", colour))
        if not isinstance(pixels, YuvImage) and colour not in ("BGR", "RGB", "GRAY"):
            pixels = _as_yuv(pixels, colour)
        planes = _planes_of(pixels, colour)
        region = region_of(box, planes.width, planes.height)
        placement, geometry, source, target = self._cached_place(
            region, planes.width, planes.height
        )
        if self._spec.interpolation != "linear" and source[2:] != target[2:]:
            planes = _resized_by_opencv(pixels, colour, placement, self._spec.interpolation)
            source = (0, 0, placement.width, placement.height)
        return (planes, source, target), geometry

    def _pooled_array(self, batch: int) -> NDArray[Any]:
        """Returns an array for the caller, reusing one that is no longer referenced."""
        shape = (batch, *self._tensor_format.shape)
        with self._pool_lock:
            if (unused := unused_array(self._pool, shape)) is not None:
                return unused
            array = np.empty(shape, self.dtype)
            if len(self._pool) == _POOL_LIMIT:
                self._pool.pop(0)
            self._pool.append(array)
            return array


def _place(
    spec: InputTensor, centred: bool, region: Region, width: int, height: int
) -> tuple[ResizedRegion, Geometry, Rectangle, Rectangle]:
    """Fits *region* of a frame to the input. The rectangles are those of a kernel's job."""
    placement = place(
        region,
        *size_of(spec),
        resize=spec.resize,
        centred=centred,
        crop_fraction=spec.crop_fraction,
    )
    x1, y1, x2, y2 = placement.region
    source = (x1, y1, x2 - x1, y2 - y1)
    target = (placement.left, placement.top, placement.width, placement.height)
    return placement, placement.geometry(width, height), source, target


def _normalisation(spec: InputTensor) -> dict[str, Any]:
    """Returns the arguments of TensorFormat that map pixel values to the input's values.

    Integer inputs without mean and scale take pixels unchanged (int8: minus 128), regardless of the
    file's quantisation; :mod:`~edgesdk.models.input_range` tells whether that is right.
    """
    dtype = np.dtype(spec.dtype)
    mean = np.asarray(0 if spec.mean is None else spec.mean, np.float64)
    mean = np.broadcast_to(mean, spec.channels)
    scale = np.asarray(1 if spec.scale is None else spec.scale, np.float64)
    scale = np.broadcast_to(scale, spec.channels)
    if dtype.kind == "f":
        factor = (1.0 / scale).astype(np.float32)
        shift = (-mean / scale).astype(np.float32)
        return {"affine": (factor, shift), "dtype": dtype}

    normalised = (np.arange(256.0) - mean[:, None]) / scale[:, None]
    if spec.mean is None and spec.scale is None:
        if dtype == np.uint8:
            return {}
        normalised -= 128 if dtype == np.int8 else 0
    elif spec.quantisation is not None:
        normalised = normalised / spec.quantisation.scale + spec.quantisation.zero_point
    limits = np.iinfo(dtype)
    return {"table": np.clip(np.round(normalised), limits.min, limits.max).astype(dtype)}


def _plain_scale(spec: InputTensor) -> float | None:
    """Returns the number that the input divides all pixels by, if it does nothing else to them."""
    if not spec.dtype.startswith("float"):
        return 1 if spec.dtype == "uint8" and spec.mean is None and spec.scale is None else None
    scales = np.unique(spec.scale or 1)
    return float(scales[0]) if len(scales) == 1 and not np.any(spec.mean or 0) else None


def _as_yuv(rows: NDArray[np.uint8], colour: object) -> YuvImage:
    """Wraps an NV12 or I420 image in OpenCV's form, ``[height * 3 / 2, width]``."""
    if colour not in ("NV12", "I420"):
        raise ValueError(f"an image is BGR, RGB, GRAY, NV12 or I420, not {colour}")
    if rows.ndim < 2 or rows.shape[2:] not in ((), (1,)) or len(rows) % 3 or rows.dtype != np.uint8:
        raise ValueError(f"an array {rows.shape} of {rows.dtype} is not an {colour} image")
    height = len(rows) * 2 // 3
    width = rows.shape[1]
    return YuvImage.from_buffer(rows.ravel(), width, height, width, nv12=colour == "NV12")


def _planes_of(pixels: NDArray[np.uint8] | YuvImage, colour: str) -> ImagePlanes:
    return (
        pixels.planes() if isinstance(pixels, YuvImage) else ImagePlanes.of_pixels(pixels, colour)
    )


def _resized_by_opencv(
    pixels: NDArray[np.uint8] | YuvImage, colour: str, placement: ResizedRegion, interpolation: str
) -> ImagePlanes:
    import cv2

    x1, y1, x2, y2 = placement.region
    if isinstance(pixels, YuvImage):
        part = pixels.to_bgr(placement.region)
        colour = "BGR"
    else:
        part = pixels[y1:y2, x1:x2]
    opencv_modes = {"nearest": cv2.INTER_NEAREST, "area": cv2.INTER_AREA, "cubic": cv2.INTER_CUBIC}
    resized = cv2.resize(
        part, (placement.width, placement.height), interpolation=opencv_modes[interpolation]
    )
    return ImagePlanes.of_pixels(np.asarray(resized, np.uint8), colour)
