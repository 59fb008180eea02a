"""Converts decoded frames to upright BGR or I420 directly in a ring slot.

PyAV converts only into its own buffers, which would cost an extra copy. This module therefore calls
the libswscale that PyAV has loaded, using five functions whose interface has been stable for
fifteen years. If the library is not found (a statically linked PyAV), it falls back to PyAV's
conversion and a copy.
"""

from __future__ import annotations

import ctypes
import re
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from fractions import Fraction
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Protocol, cast

import numpy as np
from numpy.typing import NDArray

from edgesdk.core.ring import ColourRange, ColourSpace, FrameProperties, PixelFormat
from edgesdk.errors import CaptureError

if TYPE_CHECKING:
    from av import VideoFrame
    from av.filter import Graph

__all__ = [
    "SPARE_BYTES",
    "CameraRefusal",
    "DecodedFrame",
    "FrameConverter",
    "Reader",
    "Silent",
    "i420_bytes",
    "is_turned",
    "luma_row_bytes",
    "row_bytes",
    "write_nothing",
]


SPARE_BYTES = 64
"""Padding after the last row, because FFmpeg's vectorized conversion writes past it."""

# AVColorSpace -> ours. The 601 of PAL and of NTSC have the same matrix.
_SPACES = {
    0: ColourSpace.SRGB,
    1: ColourSpace.BT709,
    5: ColourSpace.BT601,
    6: ColourSpace.BT601,
    9: ColourSpace.BT2020,
    10: ColourSpace.BT2020,
}
_RANGES = {1: ColourRange.LIMITED, 2: ColourRange.FULL}
# ours -> SWS_CS_*
_MATRICES = {ColourSpace.BT709: 1, ColourSpace.BT601: 5, ColourSpace.BT2020: 9}
_BICUBIC = 4
_ACCURATE = 0x40000 | 0x2000  # SWS_ACCURATE_RND and SWS_FULL_CHR_H_INT
# Formats that lose no colour resolution as I420.
_SUBSAMPLED = re.compile(r"yuvj?420p.*|nv12|nv21|p01\d.e")
_MAX_CONTEXTS = 4  # I420, BGR, a sub-stream's size and a thumbnail
_FIXED_POINT_ONE = 1 << 16
_MILLISECOND = Fraction(1, 1000)

# A pixel aspect ratio beyond this is an error in the stream. One within 2 % of square is not worth
# a resize.
_ASPECT_MAX = 3.0
_SQUARE = 0.02
# delta_qp in AVVideoBlockParams, behind src_x, src_y, w, h.
_DELTA_QP = slice(16, 20)


def row_bytes(width: int) -> int:
    """Returns the stride of a BGR frame: 3 bytes per pixel, with *width* rounded up to 16.

    FFmpeg converts 8 or 16 pixels at a time. With a tighter stride it skips the last pixels or
    writes past the end of the row. Common widths are multiples of 16 and need no padding.
    """
    return -(-width // 16) * 48


def luma_row_bytes(width: int) -> int:
    """Returns the stride of an I420 frame, at which its chroma rows too are multiples of 16."""
    return -(-width // 32) * 32


def i420_bytes(width: int, height: int) -> int:
    """Returns the size of an I420 frame in a ring."""
    return height * luma_row_bytes(width) * 3 // 2


def write_nothing(slot: NDArray[np.uint8], stride: int) -> None:
    """The ``write`` of a frame without pixels."""


@dataclass(slots=True, eq=False)
class DecodedFrame:
    """A decoded frame that has not been copied yet.

    ``write(slot, stride)`` converts it to BGR in one pass into *slot*, a one-dimensional uint8
    array of ``height * stride + SPARE_BYTES``. Call it before requesting the next frame.
    """

    width: int
    height: int
    write: Callable[[NDArray[np.uint8], int], None]
    media_ns: int | None = None
    """The media time in a file or in video that arrives faster than real time, or None."""
    taken_ns: int = 0
    """The estimated capture time of a live frame, in nanoseconds of CLOCK_MONOTONIC."""
    delay_ns: int = 0
    """For how long after that it was buffered on purpose, as every frame of HLS is."""
    is_skipped: bool = False
    """Whether it has no pixels, because the decoder was too far behind."""
    colour_space: ColourSpace = ColourSpace.UNKNOWN
    """Refers to the encoded frame, before conversion to BGR."""
    colour_range: ColourRange = ColourRange.UNKNOWN
    frame_rate: float = 0.0
    qp: int = -1
    recorded: Any = None
    """The frame's location in the recording, or None if it is not recorded."""
    key: bool = True
    """Whether it is a keyframe. Every frame of a source without inter-frame coding is one."""
    write_i420: Callable[[NDArray[np.uint8], int], None] | None = None
    """Like ``write``, for ``height * 3 / 2`` rows of I420. None if that would lose detail."""
    load: Callable[[], DecodedFrame | None] | None = None
    """Set if the frame is not decoded yet. It returns the frame with its pixels and true size but
    without times, or None if it is damaged. Call it at most once, before requesting the next frame,
    unless the frame ``is_buffered``.
    """
    resized: Callable[[tuple[int, int]], DecodedFrame] | None = None
    """Returns the frame at another width and height, without times."""
    packet_bytes: int = 0
    """The size of the encoded frame, or 0 if it is unknown."""
    is_buffered: bool = False
    """Whether ``load`` stays valid for some seconds, and the size is true without it."""
    is_idle: bool = False
    """Whether it is not needed whatever the demand, because nothing has moved."""
    reduced: DecodedFrame | None = None
    """The frame of a sub-stream whose pixels are published in place of this one's."""
    has_detail: bool = False
    """Whether the pixels that ``reduced`` stands in for can be requested."""

    @property
    def size(self) -> tuple[int, int]:
        return self.width, self.height

    def loaded(self) -> DecodedFrame | None:
        """Returns the frame with its pixels, or None if it is damaged."""
        return self if self.load is None else self.load()

    def properties(self, capture_ns: int, rate: float, *, planar: bool) -> FrameProperties:
        """Describes it as I420 if *planar* and it has that form, and otherwise as BGR."""
        planar = planar and self.write_i420 is not None
        return FrameProperties(
            width=self.width,
            height=self.height,
            format=PixelFormat.I420 if planar else PixelFormat.BGR,
            stride=luma_row_bytes(self.width) if planar else row_bytes(self.width),
            capture_mono_ns=capture_ns,
            capture_utc_ns=capture_ns + time.time_ns() - time.monotonic_ns(),
            colour_space=self.colour_space,
            colour_range=self.colour_range,
            frame_rate=rate,
            qp=self.qp,
        )

    def writer(
        self, properties: FrameProperties
    ) -> tuple[Callable[[NDArray[np.uint8], int], None], int]:
        """Returns the function that writes it in the format of *properties*, and the bytes."""
        if properties.format is PixelFormat.I420 and self.write_i420 is not None:
            return self.write_i420, i420_bytes(self.width, self.height)
        return self.write, self.height * properties.stride


class Silent(CaptureError):
    """Reports a source that is connected and gives nothing."""


class CameraRefusal(CaptureError):
    """The camera responded but refused the stream. *status* is the HTTP or RTSP status code."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status


class Reader(Protocol):
    """Reads one connection to a source."""

    @property
    def codec(self) -> str:
        """The source's codec, for display."""
        ...

    @property
    def damaged(self) -> int:
        """Frames and packets that were skipped because they were damaged."""
        ...

    def __iter__(self) -> Iterator[DecodedFrame]:
        """Yields frames until the source ends. Raises CaptureError, including Silent."""
        ...

    def close(self) -> None:
        """Closes the file, socket or device. Idempotent."""
        ...


class FrameConverter:
    """Converts the decoded frames of one stream to :class:`DecodedFrame`. Not thread-safe.

    The output matches what a player shows: upright, not mirrored, with square pixels and
    deinterlaced. Rotation comes from the container, H.264 messages or EXIF. Non-square pixels are
    rescaled during colour conversion. Only one field of an interlaced frame is used, because the
    two were captured at different times. Frames that need no correction have no extra cost.

    The fast conversion to BGR is up to four levels too dark. With *accurate* it is rounded.
    """

    def __init__(self, *, accurate: bool = False) -> None:
        self._flags = _BICUBIC | (_ACCURATE if accurate else 0)
        self._scaler = _Scaler.load()
        self._contexts: dict[tuple[Any, ...], int] = {}  # by what they convert
        self._graph: Graph | None = None
        self._graph_key: tuple[Any, ...] = ()

    def wrap(self, frame: VideoFrame, *, aspect: float = 1.0, qp: int = -1) -> DecodedFrame:
        """Wraps *frame*. Its pixels are converted when it is written.

        *aspect* is the pixel aspect ratio (width / height), or 0 if unknown. *qp* overrides the
        decoder's value.
        """
        space, full = frame_colours(frame)
        rotation, stream_qp = _side_data(frame)
        width, height = frame.width, frame.height
        if 1 / _ASPECT_MAX <= aspect <= _ASPECT_MAX and abs(aspect - 1) > _SQUARE:
            width = round(width * aspect / 2) * 2
        size = (height, width) if rotation.startswith("transpose") else (width, height)
        return self._at_size(frame, rotation, space, full, qp if qp >= 0 else stream_qp, size)

    def _at_size(
        self,
        frame: VideoFrame,
        rotation: str,
        space: ColourSpace,
        full: ColourRange,
        qp: int,
        size: tuple[int, int],
    ) -> DecodedFrame:
        write = partial(self._write, frame, size, rotation, space, full)
        even = not (size[0] | size[1] | frame.width) & 1
        planar = even and self._scaler is not None and _SUBSAMPLED.fullmatch(frame.format.name)
        return DecodedFrame(
            width=size[0],
            height=size[1],
            write=write,
            write_i420=partial(write, planar=True) if planar else None,
            resized=partial(self._at_size, frame, rotation, space, full, qp),
            colour_space=space,
            colour_range=full,
            qp=qp,
        )

    def pixels(self, frame: VideoFrame, *, aspect: float = 1.0) -> NDArray[np.uint8]:
        """Returns *frame* as a new BGR array, (height, width, 3), whose rows may be padded."""
        decoded_frame = self.wrap(frame, aspect=aspect)
        stride = row_bytes(decoded_frame.width)
        slot = np.empty(decoded_frame.height * stride + SPARE_BYTES, np.uint8)
        decoded_frame.write(slot, stride)
        rows = slot[: decoded_frame.height * stride].reshape(decoded_frame.height, stride)
        return rows[:, : decoded_frame.width * 3].reshape(
            decoded_frame.height, decoded_frame.width, 3
        )

    def _write(
        self,
        frame: VideoFrame,
        size: tuple[int, int],
        rotation: str,
        space: ColourSpace,
        full: ColourRange,
        slot: NDArray[np.uint8],
        stride: int,
        *,
        planar: bool = False,
    ) -> None:
        field = bool(frame.interlaced_frame) and frame.height >= 4
        if rotation:
            frame, field = self._rotate(frame, rotation, field), False
        if self._scaler is None:
            _by_pyav(frame, size, slot, stride, space, full)
            return
        rows = frame.height // 2 if field else frame.height
        shape = (frame.width, rows, frame.format.name, *size, space, full)
        key = (planar, *shape)
        context = self._contexts.get(key)
        if context is None:
            if len(self._contexts) >= _MAX_CONTEXTS:
                self._free_contexts()
            context = self._scaler.context(*shape, planar=planar, flags=self._flags)
            self._contexts[key] = context
        targets = [(slot.ctypes.data, stride)]
        if planar:
            u = targets[0][0] + size[1] * stride
            targets += [(u, stride // 2), (u + size[1] * stride // 4, stride // 2)]
        self._scaler.scale(context, frame, rows, 2 if field else 1, size[1], targets)

    def _rotate(self, frame: VideoFrame, rotation: str, field: bool) -> VideoFrame:
        """Applies FFmpeg's filters *rotation*, such as ``transpose=clock``, to *frame*."""
        import av

        key = (rotation, field, frame.width, frame.height, frame.format.name)
        if self._graph is None or key != self._graph_key:
            graph = av.filter.Graph()
            links = [
                graph.add_buffer(
                    width=frame.width,
                    height=frame.height,
                    format=frame.format,
                    time_base=frame.time_base or _MILLISECOND,
                )
            ]
            for step in (["field=top"] if field else []) + rotation.split(","):
                name, _, arguments = step.partition("=")
                links.append(graph.add(name, arguments or None))
            links.append(graph.add("buffersink"))
            graph.link_nodes(*links).configure()
            self._graph, self._graph_key = graph, key
        self._graph.push(frame)
        return cast("VideoFrame", self._graph.pull())

    def _free_contexts(self) -> None:
        while self._scaler is not None and self._contexts:
            self._scaler.free(self._contexts.popitem()[1])

    def close(self) -> None:
        """Frees the conversion contexts. Idempotent."""
        self._free_contexts()
        self._graph, self._graph_key = None, ()

    def __del__(self) -> None:
        self.close()  # buffered frames are converted after their reader has closed


def default_colour_space(width: int, height: int) -> ColourSpace:
    """Returns the colour space that players assume for untagged video of this size."""
    return ColourSpace.BT709 if width >= 1280 or height >= 720 else ColourSpace.BT601


def frame_colours(frame: VideoFrame) -> tuple[ColourSpace, ColourRange]:
    """Returns the colour space and range of a decoded frame, using players' defaults if unset.

    The default range is limited. JPEG's ``yuvj`` formats are full range, and RGB formats are sRGB.
    """
    name = frame.format.name
    if frame.format.is_rgb:
        return ColourSpace.SRGB, ColourRange.FULL
    space = _SPACES.get(int(frame.colorspace))
    if space is None or space is ColourSpace.SRGB:
        space = default_colour_space(frame.width, frame.height)
    implied = ColourRange.FULL if name.startswith("yuvj") else ColourRange.LIMITED
    return space, _RANGES.get(int(frame.color_range), implied)


_QUARTERS = {
    90: "transpose=cclock",
    -90: "transpose=clock",
    180: "hflip,vflip",
    -180: "hflip,vflip",
}


def is_turned(frame: VideoFrame) -> bool:
    """Returns whether a player rotates or mirrors *frame*."""
    return bool(_side_data(frame)[0])


def _side_data(frame: VideoFrame) -> tuple[str, int]:
    """Returns the filters that make the frame upright, and its mean quantisation parameter.

    The filters are empty for an upright frame. The parameter is 0 (lossless) to 51 for H.264, and
    -1 for other codecs, whose FFmpeg decoders do not export it.
    """
    from av.sidedata.sidedata import SideDataContainer

    # Not frame.side_data, which the frame keeps: a cycle, and with it 3 MB a frame until the
    # garbage collector happens to run.
    container: Any = SideDataContainer
    try:
        entries = container(frame)
    except ValueError:
        # PyAV 17, the last release for Python 3.10, has no names for some side data types. It still
        # reports rotation, but not mirroring.
        return _QUARTERS.get(frame.rotation, ""), -1
    rotation, qp = "", -1
    # By number: iteration gives the entries up to PyAV 18.0, and their types from 18.1 on.
    for number in range(len(entries)):
        entry = entries[number]
        if getattr(entry, "nb_blocks", None) is not None:
            qp = _mean_qp(entry)
        elif entry.type.name == "DISPLAYMATRIX":
            rotation = _rotation_filters(np.frombuffer(entry, np.int32))
    return rotation, qp


def _mean_qp(block_parameters: Any) -> int:
    """Returns the mean over the macroblocks, rounded."""
    count = block_parameters.nb_blocks
    if count == 0:
        return int(block_parameters.qp)
    if block_parameters.block_size < _DELTA_QP.stop:
        return -1
    raw = np.frombuffer(block_parameters, np.uint8)[block_parameters.blocks_offset :]
    blocks = raw[: count * block_parameters.block_size].reshape(count, block_parameters.block_size)
    return round(float(block_parameters.qp + blocks[:, _DELTA_QP].copy().view("<i4").mean()))


def _rotation_filters(matrix: NDArray[np.int32]) -> str:
    """Returns FFmpeg's filters for a display matrix: x' = a x + c y, y' = b x + d y, by quarter
    turns."""
    if len(matrix) < 5:
        return ""
    a, b, c, d = (int(matrix[i]) for i in (0, 1, 3, 4))
    if abs(a) + abs(d) >= abs(b) + abs(c):
        return ",".join(["hflip"] * (a < 0) + ["vflip"] * (d < 0))
    directions = {(False, False): "cclock_flip", (True, False): "clock", (False, True): "cclock"}
    return "transpose=" + directions.get((c < 0, b < 0), "clock_flip")


class _Scaler:
    _Planes = ctypes.c_void_p * 4
    _Strides = ctypes.c_int * 4

    def __init__(self, swscale: ctypes.CDLL) -> None:
        pointer, number = ctypes.c_void_p, ctypes.c_int
        self._format = swscale.av_get_pix_fmt
        self._format.argtypes, self._format.restype = [ctypes.c_char_p], number
        self._create = swscale.sws_getContext
        self._create.argtypes, self._create.restype = [*[number] * 7, *[pointer] * 3], pointer
        self._matrix = swscale.sws_getCoefficients
        self._matrix.argtypes, self._matrix.restype = [number], pointer
        self._details = swscale.sws_setColorspaceDetails
        self._details.argtypes = [pointer, pointer, number, pointer, *[number] * 4]
        self._details.restype = number
        planes: tuple[Any, ...] = (self._Planes, self._Strides)
        scale: Any = swscale.sws_scale
        scale.argtypes = [pointer, *planes, number, number, *planes]
        scale.restype = number
        self._scale = scale
        self.free = swscale.sws_freeContext
        self.free.argtypes, self.free.restype = [pointer], None

    @staticmethod
    @lru_cache(maxsize=1)
    def load() -> _Scaler | None:
        from av.video import reformatter

        try:
            # Symbols are sought in this module's dependencies. OpenCV loads another FFmpeg.
            return _Scaler(ctypes.CDLL(reformatter.__file__))
        except (OSError, AttributeError):
            return None

    def context(
        self,
        width: int,
        height: int,
        name: str,
        to_width: int,
        to_height: int,
        space: ColourSpace,
        full: ColourRange,
        *,
        planar: bool,
        flags: int,
    ) -> int:
        # I420 keeps the matrix and the range. swscale would narrow the range of a "yuvj" format.
        source = self._format((name.replace("yuvj", "yuv") if planar else name).encode())
        target = self._format(b"yuv420p" if planar else b"bgr24")
        context: int | None = self._create(
            *(width, height, source, to_width, to_height, target), flags, None, None, None
        )
        if not context:
            raise CaptureError(f"cannot convert {width}x{height} {name} frames")
        if planar:
            return context
        matrix = self._matrix(_MATRICES.get(space, 5))
        is_full = int(full is ColourRange.FULL)
        # RGB sources have no matrix; the call then fails, and there is nothing to set.
        self._details(context, matrix, is_full, matrix, 1, 0, _FIXED_POINT_ONE, _FIXED_POINT_ONE)
        return context

    def scale(
        self,
        context: int,
        frame: VideoFrame,
        rows: int,
        row_step: int,
        to_height: int,
        targets: list[tuple[int, int]],
    ) -> None:
        """Converts *rows* rows of *frame*, one of *row_step*, into *to_height* rows of the
        *targets*: the address and stride of each plane."""
        planes = frame.planes
        source = self._Planes(*(plane.buffer_ptr for plane in planes))
        strides = self._Strides(*(plane.line_size * row_step for plane in planes))
        addresses, steps = zip(*targets, strict=True)
        target = self._Planes(*addresses)
        done = self._scale(context, source, strides, 0, rows, target, self._Strides(*steps))
        if done != to_height:
            raise CaptureError(f"converting a {frame.width}x{frame.height} frame failed ({done})")


def _by_pyav(
    frame: VideoFrame,
    size: tuple[int, int],
    slot: NDArray[np.uint8],
    stride: int,
    space: ColourSpace,
    full: ColourRange,
) -> None:
    matrix = _MATRICES.get(space, 5)
    bgr = frame.reformat(
        width=size[0],
        height=size[1],
        format="bgr24",
        src_colorspace=matrix,
        dst_colorspace=matrix,
        src_color_range=2 if full is ColourRange.FULL else 1,
        dst_color_range=2,
    )
    rows = slot[: size[1] * stride].reshape(size[1], stride)
    rows[:, : size[0] * 3] = bgr.to_ndarray().reshape(size[1], -1)
