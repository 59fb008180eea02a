"""Converts frames to input tensors: crop, resize, colour conversion, normalisation and
quantisation, in one pass where possible.

Coordinates are continuous: pixel *i* covers ``[i, i + 1)``. With that convention a resize by *s*
maps edge to edge, ``x * s``, and agrees with the half-pixel centres that ``cv2.resize`` samples at.

Pixels are 8-bit, so mean, scale and quantisation reduce to a function of 256 values per channel. It
is applied as an in-place affine map if it is the same for all channels, and as a lookup table
otherwise.
"""

from __future__ import annotations

import sys
import threading
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import cv2
import numpy as np
from numpy.typing import NDArray

from edgesdk.core.yuv import YuvImage
from edgesdk.errors import InputMismatch
from edgesdk.inference import Quantisation
from edgesdk.models.card import layout_of, size_of
from edgesdk.models.card_schema import InputTensor

_INTERPOLATION = {
    "linear": cv2.INTER_LINEAR,
    "nearest": cv2.INTER_NEAREST,
    "area": cv2.INTER_AREA,
    "cubic": cv2.INTER_CUBIC,
}
_TO_BGR = {"NV12": cv2.COLOR_YUV2BGR_NV12, "I420": cv2.COLOR_YUV2BGR_I420}
_CONVERT = {
    ("BGR", "RGB"): cv2.COLOR_BGR2RGB,
    ("RGB", "BGR"): cv2.COLOR_RGB2BGR,
    ("BGR", "GRAY"): cv2.COLOR_BGR2GRAY,
    ("RGB", "GRAY"): cv2.COLOR_RGB2GRAY,
    ("GRAY", "BGR"): cv2.COLOR_GRAY2BGR,
    ("GRAY", "RGB"): cv2.COLOR_GRAY2RGB,
}
_POOL_LIMIT = 40  # a full batch of single images for each lane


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
        step_x, step_y = (x2 - x1) / self.width, (y2 - y1) / self.height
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
    w, h = x2 - x1, y2 - y1
    if resize == "letterbox":
        ratio = min(width / w, height / h)
        new_w = max(1, min(width, round(w * ratio)))
        new_h = max(1, min(height, round(h * ratio)))
        left, top = ((width - new_w) // 2, (height - new_h) // 2) if centred else (0, 0)
        return ResizedRegion(region, left, top, new_w, new_h)
    if resize == "crop":
        ratio = max(width / w, height / h) / crop_fraction
        cut_w = max(1, min(w, round(width / ratio)))
        cut_h = max(1, min(h, round(height / ratio)))
        x1, y1 = x1 + (w - cut_w) // 2, y1 + (h - cut_h) // 2
        return ResizedRegion((x1, y1, x1 + cut_w, y1 + cut_h), 0, 0, width, height)
    return ResizedRegion(region, 0, 0, width, height)


class ResizedImage(NamedTuple):
    """Holds an image at a model's input size, before normalisation. This is what is sent to a peer.

    *image* is uint8 ``[height, width, channels]``, C-contiguous, in the card's colour. *geometry*
    is its position in the frame.
    """

    image: NDArray[np.uint8]
    geometry: Geometry


Image = tuple[NDArray[np.uint8] | YuvImage, Any, Any] | ResizedImage


class ImageEncoder:
    """Fills one image input. Thread-safe: scratch memory is per thread.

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
        self._pad = 114 if spec.pad is None else spec.pad
        self._centred = align == "centre"
        self._interpolation = _INTERPOLATION[spec.interpolation]
        mean = np.broadcast_to(
            np.asarray(0 if spec.mean is None else spec.mean, np.float64), spec.channels
        )
        scale = np.broadcast_to(
            np.asarray(1 if spec.scale is None else spec.scale, np.float64), spec.channels
        )
        self._factor = (1.0 / scale).astype(np.float32)
        self._shift = (-mean / scale).astype(np.float32)
        self._uniform = bool((self._factor == self._factor[0]).all()) and bool(
            (self._shift == self._shift[0]).all()
        )
        self._table = self._make_table(mean, scale, spec.quantisation)
        self._direct = (
            self.layout == "NHWC"
            and self._table is None
            and self.dtype == np.dtype(np.uint8)
            and spec.channels == self.channels
        )
        self._scratch = threading.local()
        self._pool: list[NDArray[Any]] = []
        self._pool_lock = threading.Lock()

    def encode(self, images: Sequence[Image], batch: int) -> tuple[NDArray[Any], list[Geometry]]:
        """Returns the tensor ``[batch, ...]`` of *images*, zero after the last, and geometries."""
        out = self._take(batch)
        out[len(images) :] = 0
        geometries = []
        for image, row in zip(images, out, strict=False):
            if isinstance(image, ResizedImage):
                small, geometry = image
                self.check(small)
                if self._direct:
                    np.copyto(row, small)
            else:
                small = row if self._direct else self._scratch_image("resized", self.channels)
                geometry = self._resize(image, small)
            if not self._direct:
                self._normalise(small, row)
            geometries.append(geometry)
        return out if len(self._spec.shape) == 4 else out.reshape(-1, *out.shape[2:]), geometries

    def shrink(self, images: Sequence[Image]) -> list[ResizedImage]:
        """Does the first half of encode(): crop, resize and colour conversion. Encoding the results
        produces the same bytes. The caller owns the arrays.
        """
        small = []
        for image in images:
            if not isinstance(image, ResizedImage):
                target = np.empty((self.height, self.width, self.channels), np.uint8)
                image = ResizedImage(target, self._resize(image, target))
            small.append(image)
        return small

    @property
    def picture_bytes(self) -> int:
        """Returns the bytes of one image of shrink()."""
        return self.height * self.width * self.channels

    @cached_property
    def form(self) -> int:
        """Returns a u32 hash of the settings of shrink()."""
        spec = self._spec
        said = (
            *(self.width, self.height, self._colour, spec.resize, spec.interpolation),
            *(self._centred, self._pad, spec.crop_fraction),
        )
        return zlib.crc32(repr(said).encode())

    def check(self, image: NDArray[Any]) -> None:
        """Raises InputMismatch unless *image* has the form that shrink() produces."""
        expected = (self.height, self.width, self.channels)
        if image.shape != expected or image.dtype != np.uint8:
            raise InputMismatch(
                f"an image {image.shape} of {image.dtype} does not fit an input {expected} of uint8"
            )

    def _resize(self, image: tuple[Any, Any, Any], target: NDArray[Any]) -> Geometry:
        """Writes *image*, in the model's colour and size, into *target* ``[height, width,
        channels]``; returns where it lies in its frame."""
        pixels, colour, box = image
        colour = getattr(colour, "name", colour)
        if isinstance(pixels, YuvImage):
            pixels, colour = pixels.to_bgr(), "BGR"
        elif colour in _TO_BGR:
            pixels, colour = _u8(cv2.cvtColor(pixels, _TO_BGR[colour])), "BGR"
        elif colour not in ("BGR", "RGB", "GRAY"):
            raise ValueError(f"an image is BGR, RGB, GRAY, NV12 or I420, not {colour}")
        height, width = pixels.shape[:2]
        at = place(
            region_of(box, width, height),
            self.width,
            self.height,
            resize=self._spec.resize,
            centred=self._centred,
            crop_fraction=self._spec.crop_fraction,
        )
        x1, y1, x2, y2 = at.region
        source = pixels[y1:y2, x1:x2]
        convert = _CONVERT.get((colour, self._colour))
        size = (at.width, at.height)
        if size != (self.width, self.height):
            target[...] = self._pad
            target = target[at.top : at.top + at.height, at.left : at.left + at.width]
        if source.shape[:2] != target.shape[:2]:
            between = target
            if convert is not None:
                channels = 1 if source.ndim == 2 else source.shape[2]
                between = self._scratch_image("between", channels)[: at.height, : at.width]
            how = self._interpolation
            source = _u8(cv2.resize(source, size, dst=_for_cv2(between), interpolation=how))
        if convert is not None:
            source = _u8(cv2.cvtColor(source, convert, dst=_for_cv2(target)))
        # cv2 writes into dst if its layout is suitable, and otherwise returns a new array.
        if not np.shares_memory(source, target):
            np.copyto(target, source.reshape(target.shape))
        return at.geometry(width, height)

    def _normalise(self, pixels: NDArray[np.uint8], out: NDArray[Any]) -> None:
        """8-bit *pixels* ``[h, w, c]`` as values of the input's dtype and layout, into *out*."""
        if self._spec.channels > self.channels:
            pixels = _u8(cv2.cvtColor(pixels, cv2.COLOR_BGR2BGRA))
        if self.layout == "NCHW":
            planes = [pixels[..., 0]] if self.channels == 1 else cv2.split(pixels)
            for c, plane in enumerate(planes):
                self._map_plane(_u8(plane), out[c], c)
        elif self.channels == 1:
            self._map_plane(pixels[..., 0], out[..., 0], 0)
        elif self._table is None:
            np.copyto(out, pixels)
        elif self.dtype.itemsize == 1 or not self._uniform:
            table = self._table.T.reshape(1, 256, self._spec.channels)
            mapped = cv2.LUT(pixels, np.ascontiguousarray(table))
            np.copyto(out, mapped.view(out.dtype) if out.dtype == np.int8 else mapped)
        else:
            self._affine(pixels, out, 0)

    def _map_plane(self, plane: NDArray[np.uint8], out: NDArray[Any], channel: int) -> None:
        if self._table is None:
            np.copyto(out, plane)
        elif self.dtype.itemsize == 1:
            mapped = cv2.LUT(plane, np.ascontiguousarray(self._table[channel]))
            np.copyto(out, mapped.view(np.int8) if out.dtype == np.int8 else mapped)
        else:
            self._affine(plane, out, channel)

    def _affine(self, pixels: NDArray[np.uint8], out: NDArray[Any], channel: int) -> None:
        factor, shift = self._factor[channel], self._shift[channel]
        work = out if out.dtype == np.float32 else np.empty(out.shape, np.float32)
        np.copyto(work, pixels)
        if factor != 1:
            np.multiply(work, factor, out=work)
        if shift != 0:
            np.add(work, shift, out=work)
        if work is not out:
            np.copyto(out, work, casting="same_kind")

    def _make_table(
        self, mean: NDArray[Any], scale: NDArray[Any], quantisation: Quantisation | None
    ) -> NDArray[Any] | None:
        """Returns the lookup table ``[channels, 256]`` of pixel values; None if pixels are used
        unchanged.

        8-bit inputs without mean and scale take pixels unchanged (int8: minus 128), regardless of
        the file's quantisation, as is conventional for image models.
        """
        normalised = self._spec.mean is not None or self._spec.scale is not None
        real = (np.arange(256.0)[None, :] - mean[:, None]) / scale[:, None]
        if self.dtype.kind == "f":
            return np.asarray(real, np.float32)
        if not normalised:
            if self.dtype != np.int8:
                return None
            return np.broadcast_to(np.arange(256, dtype=np.uint8) ^ 128, (self._spec.channels, 256))
        info = np.iinfo(self.dtype)
        if quantisation is not None:
            real = real / quantisation.scale + quantisation.zero_point
        whole = np.clip(np.round(real), info.min, info.max).astype(self.dtype)
        return np.asarray(whole.view(np.uint8))

    def _scratch_image(self, use: str, channels: int) -> NDArray[np.uint8]:
        key = f"{use}{channels}"
        held: NDArray[np.uint8] | None = getattr(self._scratch, key, None)
        if held is None:
            held = np.empty((self.height, self.width, channels), np.uint8)
            setattr(self._scratch, key, held)
        return held

    def _take(self, batch: int) -> NDArray[Any]:
        """Returns an array for the caller, reusing one that is no longer referenced."""
        size, channels = (self.height, self.width), self._spec.channels
        shape = (batch, *size, channels) if self.layout == "NHWC" else (batch, channels, *size)
        with self._pool_lock:
            for i in range(len(self._pool)):
                # 2: the pool's reference and the argument of getrefcount itself
                if self._pool[i].shape == shape and sys.getrefcount(self._pool[i]) == 2:
                    return self._pool[i]
            fresh = np.empty(shape, self.dtype)
            if len(self._pool) == _POOL_LIMIT:
                self._pool.pop(0)
            self._pool.append(fresh)
            return fresh


def _for_cv2(target: NDArray[Any]) -> NDArray[Any]:
    return target[..., 0] if target.shape[-1] == 1 else target


def _u8(image: Any) -> NDArray[np.uint8]:
    """What cv2 returns, whose stubs do not know its dtype."""
    pixels: NDArray[np.uint8] = image
    return pixels
