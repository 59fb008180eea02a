"""Encodes and decodes frame groups and their results for transfer between nodes.

A group is either a model's input images, resized to its input size, or one call of a custom
operator. It is sent as a :class:`GroupHeader` followed by byte parts. A result is sent as packed
values and their provenance. Received data is size-checked before parsing, and invalid data raises
WireError.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.balance.quality import FULL_QUALITY
from edgesdk.cluster.transport.group_format import (
    MAX_ARGUMENTS_BYTES,
    MAX_IMAGES,
    RAW,
    EncodedImage,
    GroupHeader,
    choose_codec,
    decode_images,
    encode_images,
    encodes_planes,
    jpeg_library,
)
from edgesdk.core.yuv import YuvImage
from edgesdk.errors import InputMismatch, WireError
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.models.preprocess import InputImage, ResizedImage, ResizedPlanes
from edgesdk.models.wire import Options, pack_reading, pack_values, unpack_reading, unpack_values
from edgesdk.runtime.execution.request import Execution, OperatorCall, Outcome, Request, Times
from edgesdk.runtime.models.loaded_model import KnownModel
from edgesdk.runtime.user_operators import RemoteOperator

if TYPE_CHECKING:
    from edgesdk.balance import FrameGroup
    from edgesdk.runtime.execution.request import ModelRef


_MAX_CALL_FRAME_BYTES = 64 << 20  # total for all frames of a call
_ARGUMENTS_GUESS = 1024  # initial estimate of the bytes of non-frame arguments
_JPEG_SHARE = 0.21  # JPEG size relative to raw, on a street scene with dense foliage

_KEY_HEX_DIGITS = 16  # eight bytes

_encoder = msgspec.msgpack.Encoder()


def model_key(digest: str) -> int:
    """Returns the u64 that identifies a model card or custom operator between nodes.

    It is the first 8 bytes of the card's digest or the operator's id.
    """
    return int(digest.removeprefix("sha256:")[:_KEY_HEX_DIGITS], 16)


def execution_key(execution: Execution) -> int:
    """Returns a nonzero u64 that is equal for executions with bit-identical results."""
    return int(execution.key[:_KEY_HEX_DIGITS], 16) or 1


class GroupCodec(ABC):
    """Encodes the inputs of one model or operator, and decodes them on the peer. Thread-safe."""

    @abstractmethod
    def is_compressed(self, image: Any, *, exact: bool) -> bool:
        """Returns whether *image* may be sent as JPEG."""

    @abstractmethod
    def expected_bytes(self, image: Any, *, exact: bool) -> float:
        """Estimates the encoded bytes of *image* at full quality before a similar one is sent.

        Returns infinity if it is too large to send.
        """

    @abstractmethod
    def detach(self, images: Sequence[Any], *, for_jpeg: bool = False) -> list[Any]:
        """Copies the data to be sent out of *images*, once each, to release their ring slots.

        The copies can still run locally. *for_jpeg* lets those of YUV frames stay YUV, with only
        the colour resolution that is sent.
        """

    @abstractmethod
    def encode_ahead(self, detached: Sequence[Any], *, exact: bool) -> None:
        """Encodes *detached* images and caches the bytes in them. Raises WireError.

        Must not run concurrently for the same image.
        """

    @abstractmethod
    def encode(
        self, group: FrameGroup, detached: Sequence[Any], options: Options, *, exact: bool
    ) -> tuple[GroupHeader, list[bytes]]:
        """Returns the header and parts of *group*. Raises WireError if it cannot be sent."""

    @abstractmethod
    def decode(
        self, header: GroupHeader, parts: Sequence[bytes | memoryview]
    ) -> tuple[Sequence[Any], Options]:
        """Returns a peer's images in the model's input format, and its decoding options.

        The images are decoded on first use. Raises WireError, then or now, if the sender's data is
        invalid.
        """


class LazyImages(Sequence[Any]):
    """The images *indices* of a peer's group, which *decode* returns when one is first needed.

    A group thus waits for its turn compressed, and one that is cancelled is never decoded. Slices
    are lazy too.
    """

    def __init__(self, indices: range, decode: Callable[[range], Sequence[Any]]) -> None:
        self._indices = indices
        self._decode = decode
        self._images: Sequence[Any] | None = None

    def __len__(self) -> int:
        return len(self._indices)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return LazyImages(self._indices[index], self._decode)
        if self._images is None:
            self._images = self._decode(self._indices)
        return self._images[index]


def group_codec(model: ModelRef, quality: int = FULL_QUALITY) -> GroupCodec:
    """Returns the codec of *model*, which encodes JPEG with *quality* and decodes any."""
    if isinstance(model, RemoteOperator):
        return OperatorCallCodec(model, quality)
    assert isinstance(model, KnownModel)
    return ModelGroupCodec(model, quality)


class OutgoingImage(ResizedImage):
    """An image resized to a model's input, with its encoded bytes once they are available.

    It is *subsampled* in JPEG if it comes from 4:2:0 video, which has little more colour to lose.
    """

    encoded: tuple[EncodedImage, bytes] | None = None
    quality = FULL_QUALITY
    subsampled = False


class OutgoingPlanes(ResizedPlanes):
    """Like :class:`OutgoingImage`, for a YUV frame that is encoded without converting it."""

    encoded: tuple[EncodedImage, bytes] | None = None
    quality = FULL_QUALITY
    subsampled = True


class ModelGroupCodec(GroupCodec):
    """Encodes a model's input images. Thread-safe."""

    def __init__(self, model: KnownModel, quality: int = FULL_QUALITY) -> None:
        self._codec = model.codec
        self._quality = quality

    def is_compressed(self, image: Any, *, exact: bool) -> bool:
        return choose_codec(self._codec.image_bytes, exact=exact) != RAW

    def expected_bytes(self, image: Any, *, exact: bool) -> float:
        return _expected_size(self._codec.image_bytes, exact=exact)

    def detach(self, images: Sequence[Any], *, for_jpeg: bool = False) -> list[Any]:
        # A backbone's outputs stay on this node and occupy no ring slot.
        if self._codec.features:
            return list(images)
        as_planes = for_jpeg and encodes_planes() and self._image_codec(exact=False) != RAW
        return [self._detach(image, as_planes) for image in images]

    def _detach(self, image: Any, as_planes: bool) -> OutgoingImage | OutgoingPlanes:
        if isinstance(image, OutgoingImage | OutgoingPlanes):
            return image
        if as_planes and (planes := self._codec.shrink_planes(image)) is not None:
            return OutgoingPlanes(*planes)
        resized = OutgoingImage(*self._codec.shrink([image])[0])
        # A client's tensor is Frigate's, which cuts it from a 4:2:0 frame.
        resized.subsampled = isinstance(image, InputImage) or isinstance(image[0], YuvImage)
        return resized

    def encode_ahead(self, detached: Sequence[OutgoingImage], *, exact: bool) -> None:
        missing = [
            image for image in detached if image.encoded is None or image.quality != self._quality
        ]
        if missing:
            images = [outgoing.image for outgoing in missing]
            subsampled = any(outgoing.subsampled for outgoing in missing)
            headers, parts = encode_images(
                images, self._image_codec(exact=exact), subsampled=subsampled
            )
            for image, header, part in zip(missing, headers, parts, strict=True):
                image.encoded = header, part
                image.quality = self._quality

    def encode(
        self,
        group: FrameGroup,
        detached: Sequence[OutgoingImage],
        options: Options,
        *,
        exact: bool,
    ) -> tuple[GroupHeader, list[bytes]]:
        self.encode_ahead(detached, exact=exact)
        encoded = [image.encoded for image in detached if image.encoded is not None]
        image_headers, parts = zip(*encoded, strict=True)
        reading = pack_reading([image.geometry for image in detached], options, self._codec.form)
        name = self._image_codec(exact=exact)
        header = GroupHeader(group.id, group.model, group.variant, name, image_headers, reading)
        return header, list(parts)

    def decode(
        self, header: GroupHeader, parts: Sequence[bytes | memoryview]
    ) -> tuple[Sequence[ResizedImage], Options]:
        geometries, options = unpack_reading(header.reading, self._codec.form)
        if not len(geometries) == len(header.image_headers) == len(parts):
            raise WireError(
                f"{len(header.image_headers)} images, but {len(geometries)} geometries and "
                f"{len(parts)} parts"
            )

        def decode(indices: range) -> list[ResizedImage]:
            selection = slice(indices.start, indices.stop)
            images = decode_images(parts[selection], header.image_headers[selection], header.codec)
            try:
                for image in images:
                    self._codec.check(image)
            except InputMismatch as error:
                raise WireError(str(error)) from None
            return [ResizedImage(*pair) for pair in zip(images, geometries[selection], strict=True)]

        return LazyImages(range(len(parts)), decode), options

    def _image_codec(self, *, exact: bool) -> str:
        return choose_codec(
            self._codec.image_bytes,
            exact=exact,
            colour=self._codec.input.colour,
            quality=self._quality,
        )


_Side = Annotated[int, msgspec.Meta(ge=1, le=1 << 14)]
_Coordinate = Annotated[int, msgspec.Meta(ge=0, le=1 << 14)]
_Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_Instant = Annotated[int, msgspec.Meta(ge=-(1 << 63), le=(1 << 63) - 1)]


class _Info(msgspec.Struct, frozen=True, array_like=True):
    """A serialized FrameInfo. Its times are passed to the operator; the peer does not use them."""

    sequence: _Count
    incarnation: _Count
    capture_mono_ns: _Instant
    capture_utc_ns: _Instant
    width: _Count
    height: _Count
    frame_rate: float
    origin_ns: _Instant


class _Frame(msgspec.Struct, frozen=True, array_like=True):
    """Marks the next image as argument number *position*.

    The image is a whole frame, or the region *box* (x1, y1, x2, y2) of a frame of *size* (height,
    width).
    """

    position: Annotated[int, msgspec.Meta(ge=0, lt=MAX_IMAGES)]
    colour: Literal["BGR", "RGB", "GRAY"]
    size: tuple[_Side, _Side] | None = None
    box: tuple[_Coordinate, _Coordinate, _Coordinate, _Coordinate] | None = None


class _Arguments(msgspec.Struct, frozen=True, array_like=True):
    """A call's serialized arguments. *values* holds the packed non-frame arguments in order."""

    info: _Info
    frames: Annotated[tuple[_Frame, ...], msgspec.Meta(max_length=MAX_IMAGES)]
    values: bytes


_arguments_decoder = msgspec.msgpack.Decoder(_Arguments)


class OutgoingCall(OperatorCall):
    """An operator call with a copy of its pixels, and its encoded bytes once they are available."""

    encoded: tuple[str, tuple[EncodedImage, ...], list[bytes]] | None = None
    quality = FULL_QUALITY


class OperatorCallCodec(GroupCodec):
    """Encodes calls of a custom operator, one call per group. Thread-safe.

    For each frame argument, the region that the operator processes is sent as an image. All other
    arguments follow in one final part.
    """

    def __init__(self, operator: RemoteOperator, quality: int = FULL_QUALITY) -> None:
        self._operator = operator
        self._quality = quality

    def is_compressed(self, call: OperatorCall, *, exact: bool) -> bool:
        # A small region is sent raw, but reading its size would convert the frame.
        return not exact and any(isinstance(value, FrameView) for value in call.values)

    def expected_bytes(self, call: OperatorCall, *, exact: bool) -> float:
        frames = [value for value in call.values if isinstance(value, FrameView)]
        size = sum(view.image.nbytes for view in frames)
        if len(call.values) > MAX_IMAGES or size > _MAX_CALL_FRAME_BYTES:
            return math.inf
        return _ARGUMENTS_GUESS + sum(
            _expected_size(view.pixels().nbytes, exact=exact) for view in frames
        )

    def detach(self, calls: Sequence[OperatorCall], *, for_jpeg: bool = False) -> list[Any]:
        if all(isinstance(call, OutgoingCall) for call in calls):
            return list(calls)
        return [OutgoingCall(*call) for call in self._operator.shrink(calls)]

    def encode_ahead(self, detached: Sequence[OutgoingCall], *, exact: bool) -> None:
        for call in detached:
            _encode_call(call, self._quality, exact=exact)

    def encode(
        self, group: FrameGroup, detached: Sequence[OutgoingCall], options: Options, *, exact: bool
    ) -> tuple[GroupHeader, list[bytes]]:
        (call,) = detached
        name, image_headers, parts = _encode_call(call, self._quality, exact=exact)
        size = len(parts[-1])
        header = GroupHeader(
            group.id, group.model, group.variant, name, image_headers, arguments=size
        )
        return header, parts

    def decode(
        self, header: GroupHeader, parts: Sequence[bytes | memoryview]
    ) -> tuple[Sequence[Any], Options]:
        if not header.arguments:
            raise WireError("received model input images, but an operator call was offered")
        return LazyImages(range(1), lambda _: [self._decode_call(header, parts)]), ()

    def _decode_call(
        self, header: GroupHeader, parts: Sequence[bytes | memoryview]
    ) -> OperatorCall:
        *images, packed = parts
        try:
            arguments = _arguments_decoder.decode(packed)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise WireError(f"malformed arguments: {error}") from None

        decoded_images = decode_images(images, header.image_headers, header.codec)
        frames = arguments.frames
        if len(frames) != len(decoded_images):
            raise WireError(f"{len(decoded_images)} images for {len(frames)} arguments")
        frame_pixels = sum(math.prod(frame.size) for frame in frames if frame.size)
        if frame_pixels * 3 > _MAX_CALL_FRAME_BYTES:
            raise WireError(f"frames of more than {_MAX_CALL_FRAME_BYTES >> 20} MB in one call")
        views = {}
        for frame, image in zip(frames, decoded_images, strict=True):
            views[frame.position] = _to_frame_view(frame, image)

        count = self._operator.arguments
        if len(views) != len(decoded_images) or any(position >= count for position in views):
            raise WireError(f"the frame positions do not match the operator's {count} arguments")
        other_values = iter(unpack_values(arguments.values, expected=count - len(views)))
        if not math.isfinite(arguments.info.frame_rate):
            raise WireError("the frame rate is not a number")

        info = FrameInfo(*msgspec.structs.astuple(arguments.info))
        values = tuple(views[i] if i in views else next(other_values) for i in range(count))
        return OperatorCall(values, info)


def _encode_call(
    call: OutgoingCall, quality: int, *, exact: bool
) -> tuple[str, tuple[EncodedImage, ...], list[bytes]]:
    """Returns the image codec, the image headers and the parts. Raises WireError."""
    if call.encoded is not None and call.quality == quality:
        return call.encoded

    views = {
        position: value
        for position, value in enumerate(call.values)
        if isinstance(value, FrameView)
    }
    other_values = [value for value in call.values if not isinstance(value, FrameView)]
    images = [view.pixels() for view in views.values()]
    largest_bytes = max((image.nbytes for image in images), default=0)
    colour = next(iter(views.values())).colour if views else "BGR"
    codec = choose_codec(largest_bytes, exact=exact, colour=colour, quality=quality)

    info = _Info(*(getattr(call.info, field) for field in _Info.__struct_fields__))
    frames = tuple(_describe_frame(position, view) for position, view in views.items())
    arguments = _encoder.encode(_Arguments(info, frames, pack_values(other_values)))
    if len(arguments) > MAX_ARGUMENTS_BYTES:
        raise WireError(
            f"arguments of {len(arguments)} bytes: at most {MAX_ARGUMENTS_BYTES} can be sent"
        )

    try:
        image_headers, parts = encode_images(images, codec) if images else ((), [])
    except ValueError as error:
        raise WireError(str(error)) from None
    call.encoded = codec, image_headers, [*parts, arguments]
    call.quality = quality
    return call.encoded


def _describe_frame(position: int, view: FrameView) -> _Frame:
    if view.box is None:
        return _Frame(position, view.colour)
    height, width = view.image.shape[:2]
    return _Frame(position, view.colour, (height, width), view.box)


def _to_frame_view(frame: _Frame, pixels: NDArray[np.uint8]) -> FrameView:
    if (pixels.ndim == 2) != (frame.colour == "GRAY") or pixels.shape[2:] not in ((), (3,)):
        raise WireError(f"an image of shape {pixels.shape} cannot be {frame.colour}")
    image = pixels.view()  # the decoder may reuse the array itself
    if frame.box is not None:
        x1, y1, x2, y2 = frame.box
        if (
            frame.size is None
            or (y2 - y1, x2 - x1) != pixels.shape[:2]
            or y2 > frame.size[0]
            or x2 > frame.size[1]
        ):
            raise WireError("a region lies outside its frame")
        image = np.zeros((*frame.size, *pixels.shape[2:]), np.uint8)
        image[y1:y2, x1:x2] = pixels
    image.flags.writeable = False
    return FrameView(image, frame.colour, frame.box)


_Time = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]


class _Provenance(msgspec.Struct, frozen=True, array_like=True):
    """The execution that produced the values, and the duration of each step in ns."""

    execution: Execution
    queue: _Time = 0
    prepare: _Time = 0
    infer: _Time = 0
    decode: _Time = 0


_provenance_decoder = msgspec.msgpack.Decoder(_Provenance)


def pack_outcome(outcome: Outcome, execution: Execution, codec: str) -> tuple[bytes, bytes]:
    """Packs the values and provenance of a peer's group that ran on this node.

    *codec* is the codec of the group's images. Raises WireError if a value cannot be sent.
    """
    assert outcome.values is not None
    codec_description = None if codec == RAW else f"{codec}, decoded by {jpeg_library()}"
    execution = msgspec.structs.replace(execution, codec=codec_description)
    times = outcome.times
    details = _Provenance(execution, times.queue, times.prepare, times.infer, times.decode)
    return pack_values(outcome.values), _encoder.encode(details)


def unpack_outcomes(
    body: bytes,
    provenance: bytes,
    requests: Sequence[Request],
    counts: Sequence[int],
    *,
    wire_ns: int,
    subsampled: bool = False,
) -> list[Outcome]:
    """Converts a peer's response to the outcomes of *requests*, which had *counts* images each.

    *wire_ns* is the transfer time of the group and the response. *subsampled* is whether
    images were sent as 4:2:0. Raises WireError.
    """
    values = iter(unpack_values(body, expected=sum(counts)))
    try:
        details = _provenance_decoder.decode(provenance)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise WireError(f"malformed provenance in a response: {error}") from None
    execution = details.execution
    if execution.codec is not None:
        sampling = " as 4:2:0" if subsampled else ""
        codec_description = f"{execution.codec}, coded by {jpeg_library()}{sampling}"[:256]
        execution = msgspec.structs.replace(execution, codec=codec_description)
    times = Times(details.queue, details.prepare, details.infer, details.decode, wire_ns)
    return [
        Outcome(request, values=list(islice(values, count)), times=times, execution=execution)
        for request, count in zip(requests, counts, strict=True)
    ]


def _expected_size(raw: int, *, exact: bool) -> float:
    return raw if choose_codec(raw, exact=exact) == RAW else raw * _JPEG_SHARE
