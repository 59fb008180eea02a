"""The frame group header, and image encoding: JPEG, or raw pixels for exact results.

Headers are msgpack arrays with a fixed field order. Later versions append fields, and unknown
trailing fields are ignored, which allows rolling upgrades.

Images are already resized to the model's input, so no unused pixels are sent. They are encoded with
simplejpeg if it is installed (there is no wheel for musl or 32-bit ARM), and otherwise with OpenCV,
which is two to three times slower. The two may differ in the lowest bit of a pixel.
"""

from __future__ import annotations

import importlib
import math
import re
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache, lru_cache
from importlib.metadata import PackageNotFoundError, version
from typing import Annotated, Any, NamedTuple, TypeVar

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.balance.quality import FULL_QUALITY
from edgesdk.core.memory import unused_array
from edgesdk.core.yuv import YuvImage
from edgesdk.errors import WireError
from edgesdk.inference.host import cores
from edgesdk.support.images.jpeg_header import DamagedJpeg, read_header
from edgesdk.support.images.opencv import active_wheel

TOKEN_BYTES = 16
MAX_HEADER_BYTES = 8 << 10
MAX_ARGUMENTS_BYTES = 1 << 20
MAX_GROUP_BYTES = 12 << 20
MAX_REPLY_BYTES = 8 << 20
MAX_IMAGES = 32
MAX_SIDE = 1 << 14

RAW = "raw"
DEFAULT_CODEC = f"jpeg-{FULL_QUALITY}"
MIN_FULL_COLOUR_QUALITY = 90
"""Below this JPEG quality, every image is sent as 4:2:0."""

_MAX_RAW_IMAGE_BYTES = 32 << 10  # JPEG would save little on a smaller image, such as a crop
MAX_DECODED_BYTES = 64 << 20

# Reusable buffers for decoded images: enough for two groups of four detector inputs.
_POOL_BYTES = 3 << 20
_buffers: list[NDArray[np.uint8]] = []
_buffers_lock = threading.Lock()

_POOL_THREADS = max(1, min(3, cores() - 1))

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")

_JPEG_CODEC = re.compile(r"jpeg-(?P<quality>[1-9]\d?|100)(?P<bgr>-bgr)?")


_Side = Annotated[int, msgspec.Meta(ge=1, le=MAX_SIDE)]


class EncodedImage(msgspec.Struct, frozen=True, array_like=True):
    """One image of a group: u8, *height* x *width* x *channels*, or H x W if *channels* is 0.

    *size* is its length in the payload, compressed or raw. Images are stored back to back.
    """

    height: _Side
    width: _Side
    channels: Annotated[int, msgspec.Meta(ge=0, le=4)]
    size: Annotated[int, msgspec.Meta(ge=1, le=MAX_GROUP_BYTES)]


class GroupHeader(msgspec.Struct, frozen=True, array_like=True):
    """The header of a frame group: its id at the origin, its model and its encoding.

    *model* is the key of the card or custom operator, and *variant* is the requested execution key
    or 0 (all u64). For *codec*, see :func:`choose_codec`. *reading* maps results to frame
    coordinates (:func:`edgesdk.models.wire.pack_reading`). A custom operator call has *arguments*
    bytes after its images, and may have no images.
    """

    group: Annotated[int, msgspec.Meta(ge=0)]
    model: Annotated[int, msgspec.Meta(ge=0)]
    variant: Annotated[int, msgspec.Meta(ge=0)]
    codec: Annotated[str, msgspec.Meta(min_length=1, max_length=32)]
    image_headers: Annotated[tuple[EncodedImage, ...], msgspec.Meta(max_length=MAX_IMAGES)]
    reading: Annotated[bytes, msgspec.Meta(max_length=4 << 10)] = b""
    arguments: Annotated[int, msgspec.Meta(ge=0, le=MAX_ARGUMENTS_BYTES)] = 0

    @property
    def sizes(self) -> list[int]:
        sizes = [image.size for image in self.image_headers]
        return [*sizes, self.arguments] if self.arguments else sizes


def split(payload: bytes | memoryview, sizes: Sequence[int]) -> list[memoryview]:
    """Splits *payload* into views. The caller must have checked *sizes* against its length."""
    parts = []
    offset = 0
    view = memoryview(payload)
    for size in sizes:
        parts.append(view[offset : offset + size])
        offset += size
    return parts


class _Jpeg(NamedTuple):
    quality: int
    order: str
    subsampling: str


@cache
def jpeg_library() -> str:
    """Returns the JPEG library's name and version, which affect the decoded pixels."""
    if _simplejpeg() is None:
        return str(active_wheel())
    name = "simplejpeg"
    try:
        return f"{name} {version(name)}"
    except PackageNotFoundError:
        return name


def encodes_planes() -> bool:
    """Returns whether :func:`encode_images` takes YUV planes."""
    return hasattr(_simplejpeg(), "encode_jpeg_yuv_planes")


def choose_codec(
    raw_bytes: int, *, exact: bool, colour: str = "RGB", quality: int = FULL_QUALITY
) -> str:
    """Returns the codec for images of *raw_bytes* each, with channel order *colour*.

    The codec is ``raw`` for *exact* results and for small images (classifier crops), where encoding
    costs more than it saves. Otherwise it is ``jpeg-QUALITY``, with the suffix ``-bgr`` for BGR.
    """
    if exact or raw_bytes <= _MAX_RAW_IMAGE_BYTES:
        return RAW
    return f"jpeg-{quality}-bgr" if colour == "BGR" else f"jpeg-{quality}"


def encode_images(
    images: Sequence[NDArray[np.uint8] | YuvImage],
    codec: str = DEFAULT_CODEC,
    *,
    subsampled: bool = False,
) -> tuple[tuple[EncodedImage, ...], list[bytes]]:
    """Encodes *images* and returns the description and bytes of each. Thread-safe.

    The images are u8 with shape H x W x 3 (in the channel order of *codec*), H x W x 1 or H x W.
    JPEG also takes the planes of a ``ResizedPlanes``, and keeps their 4:2:0 sampling. Other images
    get it if *subsampled* or below quality 90. The images are not modified or retained.

    Raises ValueError for any other type or shape, and WireError for an unknown codec.
    """
    jpeg = None if codec == RAW else _jpeg_of(codec, subsampled)
    if not 0 < len(images) <= MAX_IMAGES:
        raise ValueError(f"a group must have 1 to {MAX_IMAGES} images, not {len(images)}")
    shapes = [_wire_shape(image) for image in images]
    if jpeg is None:
        parts = [np.asarray(image).tobytes() for image in images]
    else:
        parts = [_encode_image(image, jpeg) for image in images]
    pairs = zip(shapes, parts, strict=True)
    return tuple(EncodedImage(*shape, len(part)) for shape, part in pairs), parts


def _wire_shape(image: NDArray[np.uint8] | YuvImage) -> tuple[int, int, int]:
    """Returns height, width and channels (0 for H x W). Raises ValueError if it cannot be sent."""
    if isinstance(image, YuvImage):
        return image.shape[0], image.shape[1], 3

    if image.ndim == 3:
        height, width, channels = image.shape
    elif image.ndim == 2:
        height, width, channels = *image.shape, 0
    else:
        height, width, channels = 0, 0, 0
    if image.dtype != np.uint8 or not image.size or channels not in (0, 1, 3):
        raise ValueError(f"an image must be u8 H x W or H x W x C, not {image.dtype} {image.shape}")
    if max(height, width) > MAX_SIDE:
        raise ValueError(f"an image of shape {image.shape} cannot be sent")
    return height, width, channels


def decode_images(
    parts: Sequence[bytes | memoryview], image_headers: Sequence[EncodedImage], codec: str
) -> list[NDArray[np.uint8]]:
    """Decodes *parts*, one for each entry of *image_headers*. Thread-safe.

    The caller owns the returned arrays; their memory is reused once the last reference is gone.
    Each part's dimensions are checked from its header before it is decoded. Only baseline JPEG is
    accepted, because a small progressive JPEG can keep a decoder busy for seconds.

    Raises WireError if a part is damaged or does not match its description.
    """
    jpeg = None if codec == RAW else _jpeg_of(codec)
    if len(parts) != len(image_headers):
        raise WireError(f"{len(parts)} parts for {len(image_headers)} images")
    shapes = [_shape_of(image) for image in image_headers]
    if sum(math.prod(shape) for shape in shapes) > MAX_DECODED_BYTES:
        raise WireError(f"images of more than {MAX_DECODED_BYTES >> 20} MB in one group")
    pairs = list(zip(parts, shapes, strict=True))
    if jpeg is None:
        return [_copy_raw(part, shape) for part, shape in pairs]
    return _parallel_map(lambda pair: _decode_image(*pair, jpeg), pairs)


def jpeg_size(data: bytes | memoryview) -> tuple[int, int, int]:
    """Reads height, width and components from the header of a baseline JPEG. Raises WireError."""
    try:
        header = read_header(data)
    except DamagedJpeg as error:
        raise WireError(f"invalid JPEG: {error}") from None
    if not header.is_baseline:
        raise WireError("unsupported JPEG: not baseline")
    if header.bits != 8 or header.components not in (1, 3):
        raise WireError(f"a JPEG of {header.bits} bits and {header.components} components")
    return header.height, header.width, header.components


@lru_cache(maxsize=16)
def _jpeg_of(codec: str, subsampled: bool = False) -> _Jpeg:
    match = _JPEG_CODEC.fullmatch(codec)
    if match is None:
        raise WireError(f"unknown codec {codec[:32]!r}; expected raw or jpeg-1 to jpeg-100")
    quality = int(match["quality"])
    order = "BGR" if match["bgr"] else "RGB"
    return _Jpeg(
        quality, order, "420" if subsampled or quality < MIN_FULL_COLOUR_QUALITY else "444"
    )


def _parallel_map(call: Callable[[_Item], _Result], items: Sequence[_Item]) -> list[_Result]:
    """Applies *call* to each of *items*, in parallel if a core is free.

    The JPEG codec releases the GIL. The calling thread processes every item that no pool thread has
    started, so the pool adds no delay when all cores are busy.
    """
    futures = [_pool().submit(call, item) for item in items[1:]]
    results = [call(items[0])]
    for item, future in zip(items[1:], futures, strict=True):
        results.append(call(item) if future.cancel() else future.result())
    return results


@cache
def _pool() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(_POOL_THREADS, "coding")


def _shape_of(image: EncodedImage) -> tuple[int, ...]:
    if image.channels not in (0, 1, 3):
        raise WireError(f"unsupported image with {image.channels} channels")
    plane = (image.height, image.width)
    return (*plane, image.channels) if image.channels else plane


def _buffer(shape: tuple[int, ...]) -> NDArray[np.uint8]:
    """Returns an image buffer, reused if possible: page faults add a fifth to decoding time."""
    with _buffers_lock:
        if (unused := unused_array(_buffers, shape)) is not None:
            return unused
        allocated = np.empty(shape, np.uint8)
        if allocated.nbytes <= _POOL_BYTES // 4:
            _buffers.append(allocated)
            while sum(buffer.nbytes for buffer in _buffers) > _POOL_BYTES:
                _buffers.pop(0)
        return allocated


def _copy_raw(part: bytes | memoryview, shape: tuple[int, ...]) -> NDArray[np.uint8]:
    if len(part) != math.prod(shape):
        raise WireError(f"{len(part)} bytes do not match a raw image of shape {shape}")
    pixels = _buffer(shape)
    np.copyto(pixels, np.frombuffer(part, np.uint8).reshape(shape))
    return pixels


def _encode_image(pixels: NDArray[np.uint8] | YuvImage, jpeg: _Jpeg) -> bytes:
    library = _simplejpeg()
    if isinstance(pixels, YuvImage):
        planes = pixels.luma, pixels.u, pixels.v
        return bytes(library.encode_jpeg_yuv_planes(*planes, jpeg.quality, fastdct=False))
    is_colour = pixels.ndim == 3 and pixels.shape[2] == 3
    if library is not None:
        data: bytes = library.encode_jpeg(
            np.ascontiguousarray(pixels if pixels.ndim == 3 else pixels[:, :, None]),
            quality=jpeg.quality,
            colorspace=jpeg.order if is_colour else "GRAY",
            colorsubsampling=jpeg.subsampling if is_colour else "Gray",
            fastdct=False,
        )
        return data

    import cv2

    if is_colour and jpeg.order == "RGB":
        pixels = np.asarray(cv2.cvtColor(pixels, cv2.COLOR_RGB2BGR), np.uint8)
    factor = getattr(cv2, f"IMWRITE_JPEG_SAMPLING_FACTOR_{jpeg.subsampling}")
    options = [cv2.IMWRITE_JPEG_QUALITY, jpeg.quality, cv2.IMWRITE_JPEG_SAMPLING_FACTOR, factor]
    succeeded, coded = cv2.imencode(".jpg", pixels, options)
    if not succeeded:
        raise ValueError(f"cannot encode an image of shape {pixels.shape}")
    return coded.tobytes()


def _decode_image(
    part: bytes | memoryview, shape: tuple[int, ...], jpeg: _Jpeg
) -> NDArray[np.uint8]:
    height, width, components = jpeg_size(part)
    expected_channels = 3 if len(shape) == 3 and shape[2] == 3 else 1
    if (height, width, components) != (shape[0], shape[1], expected_channels):
        raise WireError(
            f"a JPEG of {height} x {width} x {components} that was announced as {shape}"
        )
    if bytes(part[-2:]) != b"\xff\xd9":
        raise WireError("truncated JPEG")
    try:
        pixels = _decode_jpeg(part, (height, width, expected_channels), jpeg)
    except Exception as error:
        raise WireError(f"a damaged JPEG: {error}") from None
    if pixels.size != math.prod(shape):
        raise WireError(f"a JPEG decoded to shape {pixels.shape}, not {shape}")
    return np.asarray(pixels, np.uint8).reshape(shape)


def _decode_jpeg(
    part: bytes | memoryview, shape: tuple[int, int, int], jpeg: _Jpeg
) -> NDArray[Any]:
    is_colour = shape[2] == 3
    library = _simplejpeg()
    if library is not None:
        decoded: NDArray[Any] = library.decode_jpeg(
            part,
            colorspace=jpeg.order if is_colour else "GRAY",
            fastdct=False,
            fastupsample=False,
            strict=True,
            buffer=_buffer(shape),
        )
        return decoded
    import cv2

    kind = cv2.IMREAD_COLOR if is_colour else cv2.IMREAD_GRAYSCALE
    flags = kind | cv2.IMREAD_IGNORE_ORIENTATION
    pixels = cv2.imdecode(np.frombuffer(part, np.uint8), flags)
    if pixels is None:
        raise ValueError("OpenCV cannot read it")
    return cv2.cvtColor(pixels, cv2.COLOR_BGR2RGB) if is_colour and jpeg.order == "RGB" else pixels


@cache
def _simplejpeg() -> Any:
    try:
        return importlib.import_module("simplejpeg")
    except ImportError:
        return None
