"""Converts decoded frames to upright BGR or I420 directly in a ring slot.

PyAV converts only into its own buffers, which would cost an extra copy. This module therefore calls
the libswscale that PyAV has loaded, using five functions whose interface has been stable for
fifteen years. If the library is not found (a statically linked PyAV), it falls back to PyAV's
conversion and a copy.
"""

from __future__ import annotations

import ctypes
import gc
import re
from fractions import Fraction
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, cast

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.frames import SPARE_BYTES, DecodedFrame, row_bytes
from edgesdk.capture.readers.geometry import AS_STATED, CameraGeometry
from edgesdk.core.ring import ColourRange, ColourSpace
from edgesdk.errors import CaptureError

if TYPE_CHECKING:
    from av import VideoFrame
    from av.filter import Graph

# By FFmpeg's AVColorSpace. The BT.601 of PAL and of NTSC have the same matrix.
_SPACES = {
    0: ColourSpace.SRGB,
    1: ColourSpace.BT709,
    5: ColourSpace.BT601,
    6: ColourSpace.BT601,
    9: ColourSpace.BT2020,
    10: ColourSpace.BT2020,
}
_AVCOL_RANGE_MPEG = 1
_AVCOL_RANGE_JPEG = 2
_RANGES = {_AVCOL_RANGE_MPEG: ColourRange.LIMITED, _AVCOL_RANGE_JPEG: ColourRange.FULL}

# libswscale's matrices (SWS_CS_*) and flags.
_MATRICES = {ColourSpace.BT709: 1, ColourSpace.BT601: 5, ColourSpace.BT2020: 9}
_DEFAULT_MATRIX = _MATRICES[ColourSpace.BT601]
_SWS_BICUBIC = 4
_SWS_FULL_CHR_H_INT = 0x2000
_SWS_ACCURATE_RND = 0x40000
_FIXED_POINT_ONE = 1 << 16

# Formats that lose no colour resolution as I420.
_SUBSAMPLED = re.compile(r"yuvj?420p.*|nv12|nv21|p01\d.e")
_MAX_CONTEXTS = 4  # I420, BGR, a sub-stream's size and a thumbnail
_MIN_INTERLACED_HEIGHT = 4
_MILLISECOND = Fraction(1, 1000)

# The bytes of delta_qp in AVVideoBlockParams, behind src_x, src_y, w and h.
_DELTA_QP = slice(16, 20)

_FILTERS_BY_DEGREES = {  # anticlockwise
    -270: "transpose=cclock",
    90: "transpose=cclock",
    -90: "transpose=clock",
    180: "hflip,vflip",
    -180: "hflip,vflip",
}


class FrameConverter:
    """Converts the decoded frames of one stream to :class:`DecodedFrame`. Not thread-safe.

    The output matches what a player shows: upright, not mirrored, with square pixels and
    deinterlaced. Rotation comes from the container, H.264 messages or EXIF. Non-square pixels are
    rescaled during colour conversion. Only one field of an interlaced frame is used, because the
    two were captured at different times. Frames that need no correction have no extra cost.

    The fast conversion to BGR is up to four levels too dark. With *accurate* it is rounded.

    Attributes:
        geometry: The corrections beyond those that the stream states.
        widened_from: The last frame's encoded size if it was widened by default, or else None.
    """

    def __init__(self, geometry: CameraGeometry = AS_STATED, *, accurate: bool = False) -> None:
        self.geometry = geometry
        self.widened_from: tuple[int, int] | None = None
        self._flags = _SWS_BICUBIC
        if accurate:
            self._flags |= _SWS_ACCURATE_RND | _SWS_FULL_CHR_H_INT
        self._scaler = _Scaler.load()
        self._contexts: dict[tuple[Any, ...], int] = {}  # by what they convert
        self._graph: Graph | None = None
        self._graph_key: tuple[Any, ...] = ()

    def wrap(self, frame: VideoFrame, *, aspect: float = 0.0, qp: int = -1) -> DecodedFrame:
        """Wraps *frame*. Its pixels are converted when it is written.

        *aspect* is the pixel aspect ratio (width / height), or 0 if unknown. *qp* overrides the
        decoder's value.
        """
        colour_space, colour_range = frame_colours(frame)
        rotation, decoder_qp = _side_data(frame)
        if qp < 0:
            qp = decoder_qp

        geometry = self.geometry
        coded_size = frame.width, frame.height
        width = geometry.scaled_width(*coded_size, aspect)
        self.widened_from = coded_size if geometry.widens_by_default(*coded_size, aspect) else None

        if geometry.rotate:
            rotation = f"{rotation},{_FILTERS_BY_DEGREES[-geometry.rotate]}".lstrip(",")
        is_transposed = rotation.count("transpose") % 2 == 1
        size = (frame.height, width) if is_transposed else (width, frame.height)
        return self._at_size(frame, rotation, colour_space, colour_range, qp, size)

    def _at_size(
        self,
        frame: VideoFrame,
        rotation: str,
        colour_space: ColourSpace,
        colour_range: ColourRange,
        qp: int,
        size: tuple[int, int],
    ) -> DecodedFrame:
        """Wraps *frame* so that it is written with the width and height *size*."""
        width, height = size
        write = partial(self._write, frame, size, rotation, colour_space, colour_range)
        is_even = width % 2 == 0 and height % 2 == 0 and frame.width % 2 == 0
        has_i420 = is_even and self._scaler is not None and _SUBSAMPLED.fullmatch(frame.format.name)
        return DecodedFrame(
            width=width,
            height=height,
            write=write,
            write_i420=partial(write, planar=True) if has_i420 else None,
            resized=partial(self._at_size, frame, rotation, colour_space, colour_range, qp),
            colour_space=colour_space,
            colour_range=colour_range,
            qp=qp,
        )

    def pixels(self, frame: VideoFrame, *, aspect: float = 0.0) -> NDArray[np.uint8]:
        """Returns *frame* as a new BGR array, (height, width, 3), whose rows may be padded."""
        decoded_frame = self.wrap(frame, aspect=aspect)
        width, height = decoded_frame.size
        stride = row_bytes(width)
        slot = np.empty(height * stride + SPARE_BYTES, np.uint8)
        decoded_frame.write(slot, stride)

        rows = slot[: height * stride].reshape(height, stride)
        return rows[:, : width * 3].reshape(height, width, 3)

    def _write(
        self,
        frame: VideoFrame,
        size: tuple[int, int],
        rotation: str,
        colour_space: ColourSpace,
        colour_range: ColourRange,
        slot: NDArray[np.uint8],
        stride: int,
        *,
        planar: bool = False,
    ) -> None:
        """Converts *frame* into *slot* at *size*: as I420 if *planar*, and otherwise as BGR."""
        takes_one_field = bool(frame.interlaced_frame) and frame.height >= _MIN_INTERLACED_HEIGHT
        if rotation:
            frame = self._rotate(frame, rotation, takes_one_field)
            takes_one_field = False  # the filters have done that
        if self._scaler is None:
            _write_with_pyav(frame, size, slot, stride, colour_space, colour_range)
            return

        row_step = 2 if takes_one_field else 1
        rows = frame.height // row_step
        conversion = (frame.width, rows, frame.format.name, *size, colour_space, colour_range)
        key = (planar, *conversion)
        context = self._contexts.get(key)
        if context is None:
            if len(self._contexts) >= _MAX_CONTEXTS:
                self._free_contexts()
            context = self._scaler.create_context(*conversion, planar=planar, flags=self._flags)
            self._contexts[key] = context

        _, height = size
        targets = _target_planes(slot.ctypes.data, height, stride, planar=planar)
        self._scaler.scale(context, frame, rows, row_step, height, targets)

    def _rotate(self, frame: VideoFrame, rotation: str, takes_one_field: bool) -> VideoFrame:
        """Applies FFmpeg's filters *rotation*, such as ``transpose=clock``, to *frame*."""
        key = (rotation, takes_one_field, frame.width, frame.height, frame.format.name)
        if self._graph is None or key != self._graph_key:
            filters = rotation.split(",")
            if takes_one_field:
                filters.insert(0, "field=top")
            self._graph = _filter_graph(frame, filters)
            self._graph_key = key

        self._graph.push(frame)
        return cast("VideoFrame", self._graph.pull())

    def _free_contexts(self) -> None:
        while self._scaler is not None and self._contexts:
            _, context = self._contexts.popitem()
            self._scaler.free_context(context)

    def close(self) -> None:
        """Frees the conversion contexts. Idempotent."""
        self._free_contexts()
        if self._graph is not None:
            self._graph = None
            gc.collect()  # PyAV's graph and its filters refer to each other, and hold frames

    def __del__(self) -> None:
        self.close()  # buffered frames are converted after their reader has closed


def _target_planes(
    address: int, height: int, stride: int, *, planar: bool
) -> list[tuple[int, int]]:
    """Returns the address and stride of each plane of an I420 or BGR frame at *address*."""
    if not planar:
        return [(address, stride)]

    luma_bytes = height * stride
    u_address = address + luma_bytes
    v_address = u_address + luma_bytes // 4
    return [(address, stride), (u_address, stride // 2), (v_address, stride // 2)]


def _filter_graph(frame: VideoFrame, filters: list[str]) -> Graph:
    """Returns a chain of *filters* (``NAME`` or ``NAME=ARGUMENTS``) for frames like *frame*."""
    import av

    graph: Graph = av.filter.Graph()
    source = graph.add_buffer(
        width=frame.width,
        height=frame.height,
        format=frame.format,
        time_base=frame.time_base or _MILLISECOND,
    )
    nodes = [source]
    for description in filters:
        name, _, arguments = description.partition("=")
        nodes.append(graph.add(name, arguments or None))
    nodes.append(graph.add("buffersink"))

    graph.link_nodes(*nodes).configure()
    return graph


def default_colour_space(width: int, height: int) -> ColourSpace:
    """Returns the colour space that players assume for untagged video of this size."""
    return ColourSpace.BT709 if width >= 1280 or height >= 720 else ColourSpace.BT601


def frame_colours(frame: VideoFrame) -> tuple[ColourSpace, ColourRange]:
    """Returns the colour space and range of a decoded frame, using players' defaults if unset.

    The default range is limited. JPEG's ``yuvj`` formats are full range, and RGB formats are sRGB.
    """
    if frame.format.is_rgb:
        return ColourSpace.SRGB, ColourRange.FULL

    colour_space = _SPACES.get(int(frame.colorspace))
    if colour_space is None or colour_space is ColourSpace.SRGB:
        colour_space = default_colour_space(frame.width, frame.height)

    is_jpeg = frame.format.name.startswith("yuvj")
    default_range = ColourRange.FULL if is_jpeg else ColourRange.LIMITED
    return colour_space, _RANGES.get(int(frame.color_range), default_range)


def is_turned(frame: VideoFrame) -> bool:
    """Returns whether a player rotates or mirrors *frame*."""
    rotation, _ = _side_data(frame)
    return bool(rotation)


def _side_data(frame: VideoFrame) -> tuple[str, int]:
    """Returns the filters that make the frame upright, and its mean quantisation parameter.

    The filters are empty for an upright frame. The parameter is 0 (lossless) to 51 for H.264, and
    -1 for other codecs, whose FFmpeg decoders do not export it.
    """
    from av.sidedata.sidedata import SideDataContainer

    # frame.side_data would create a reference cycle, which keeps each frame's 3 MB alive until the
    # garbage collector happens to run.
    container: Any = SideDataContainer
    try:
        entries = container(frame)
    except ValueError:
        # PyAV 17, the last release for Python 3.10, has no names for some side data types. It still
        # reports rotation, but not mirroring.
        return _FILTERS_BY_DEGREES.get(frame.rotation, ""), -1

    rotation = ""
    qp = -1
    # By index: iteration gives the entries up to PyAV 18.0, and their types from 18.1 on.
    for index in range(len(entries)):
        entry = entries[index]
        if getattr(entry, "nb_blocks", None) is not None:
            qp = _mean_qp(entry)
        elif entry.type.name == "DISPLAYMATRIX":
            rotation = _rotation_filters(np.frombuffer(entry, np.int32))
    return rotation, qp


def _mean_qp(block_parameters: Any) -> int:
    """Returns the rounded mean quantisation parameter of a frame's macroblocks, or -1."""
    block_count = block_parameters.nb_blocks
    if block_count == 0:
        return int(block_parameters.qp)
    block_bytes = block_parameters.block_size
    if block_bytes < _DELTA_QP.stop:
        return -1

    data = np.frombuffer(block_parameters, np.uint8)[block_parameters.blocks_offset :]
    blocks = data[: block_count * block_bytes].reshape(block_count, block_bytes)
    delta_qps = blocks[:, _DELTA_QP].copy().view("<i4")
    return round(float(block_parameters.qp + delta_qps.mean()))


def _rotation_filters(matrix: NDArray[np.int32]) -> str:
    """Returns FFmpeg's filters for a display matrix, rounded to quarter turns.

    *matrix* is 3 x 3, flattened. Its upper left part maps x' = a x + c y and y' = b x + d y.
    """
    if len(matrix) < 5:
        return ""
    a, b, c, d = (int(matrix[index]) for index in (0, 1, 3, 4))

    swaps_axes = abs(b) + abs(c) > abs(a) + abs(d)
    if swaps_axes:
        if c < 0:
            return "transpose=clock_flip" if b < 0 else "transpose=clock"
        return "transpose=cclock" if b < 0 else "transpose=cclock_flip"

    flips = []
    if a < 0:
        flips.append("hflip")
    if d < 0:
        flips.append("vflip")
    if flips == ["vflip"]:
        flips.append("copy")  # the stride is negative, and PyAV's releases differ in its address
    return ",".join(flips)


def _declare(function: Any, arguments: list[Any], result: Any) -> Any:
    """Sets the ctypes signature of a C *function*, and returns the function."""
    function.argtypes = arguments
    function.restype = result
    return function


class _Scaler:
    """Binds libswscale. A *context* is the address of an ``SwsContext``."""

    _Planes = ctypes.c_void_p * 4
    _Strides = ctypes.c_int * 4

    def __init__(self, swscale: ctypes.CDLL) -> None:
        pointer = ctypes.c_void_p
        integer = ctypes.c_int
        image = [self._Planes, self._Strides]

        self._get_pixel_format = _declare(swscale.av_get_pix_fmt, [ctypes.c_char_p], integer)
        self._get_context = _declare(swscale.sws_getContext, [integer] * 7 + [pointer] * 3, pointer)
        self._get_coefficients = _declare(swscale.sws_getCoefficients, [integer], pointer)
        self._set_colour_details = _declare(
            swscale.sws_setColorspaceDetails,
            [pointer, pointer, integer, pointer, integer, integer, integer, integer],
            integer,
        )
        self._scale = _declare(
            swscale.sws_scale, [pointer, *image, integer, integer, *image], integer
        )
        self.free_context = _declare(swscale.sws_freeContext, [pointer], None)

    @staticmethod
    @lru_cache(maxsize=1)
    def load() -> _Scaler | None:
        """Returns the libswscale that PyAV uses, or None if it cannot be found."""
        from av.video import reformatter

        try:
            # Symbols are sought in this module's dependencies. OpenCV loads another FFmpeg.
            return _Scaler(ctypes.CDLL(reformatter.__file__))
        except (OSError, AttributeError):
            return None

    def create_context(
        self,
        width: int,
        height: int,
        format_name: str,
        to_width: int,
        to_height: int,
        colour_space: ColourSpace,
        colour_range: ColourRange,
        *,
        planar: bool,
        flags: int,
    ) -> int:
        """Returns a context that converts to I420 if *planar*, or else BGR. Raises CaptureError."""
        # I420 keeps the matrix and the range. swscale would narrow the range of a "yuvj" format.
        source_name = format_name.replace("yuvj", "yuv") if planar else format_name
        from_format = self._get_pixel_format(source_name.encode())
        to_format = self._get_pixel_format(b"yuv420p" if planar else b"bgr24")
        context: int | None = self._get_context(
            width, height, from_format, to_width, to_height, to_format, flags, None, None, None
        )
        if not context:
            raise CaptureError(f"cannot convert {width}x{height} {format_name} frames")

        if not planar:
            self._set_colours(context, colour_space, colour_range)
        return context

    def _set_colours(
        self, context: int, colour_space: ColourSpace, colour_range: ColourRange
    ) -> None:
        """Sets the source's matrix and range for a conversion to full-range BGR."""
        matrix = self._get_coefficients(_MATRICES.get(colour_space, _DEFAULT_MATRIX))
        from_full_range = int(colour_range is ColourRange.FULL)
        to_full_range = 1
        brightness = 0
        contrast = _FIXED_POINT_ONE
        saturation = _FIXED_POINT_ONE

        # RGB sources have no matrix; the call then fails, and there is nothing to set.
        self._set_colour_details(
            context,
            matrix,
            from_full_range,
            matrix,
            to_full_range,
            brightness,
            contrast,
            saturation,
        )

    def scale(
        self,
        context: int,
        frame: VideoFrame,
        rows: int,
        row_step: int,
        to_height: int,
        targets: list[tuple[int, int]],
    ) -> None:
        """Converts *rows* rows of *frame*, which are *row_step* apart, into *to_height* rows.

        *targets* has the address and stride of each output plane. Raises CaptureError.
        """
        planes = frame.planes
        from_planes = self._Planes(*(plane.buffer_ptr for plane in planes))
        from_strides = self._Strides(*(plane.line_size * row_step for plane in planes))

        addresses, strides = zip(*targets, strict=True)
        to_planes = self._Planes(*addresses)
        to_strides = self._Strides(*strides)

        output_rows = self._scale(
            context, from_planes, from_strides, 0, rows, to_planes, to_strides
        )
        if output_rows != to_height:
            raise CaptureError(
                f"converting a {frame.width}x{frame.height} frame failed ({output_rows})"
            )


def _write_with_pyav(
    frame: VideoFrame,
    size: tuple[int, int],
    slot: NDArray[np.uint8],
    stride: int,
    colour_space: ColourSpace,
    colour_range: ColourRange,
) -> None:
    """Converts *frame* to BGR with PyAV, and copies it into *slot*."""
    width, height = size
    matrix = _MATRICES.get(colour_space, _DEFAULT_MATRIX)
    is_full_range = colour_range is ColourRange.FULL
    bgr = frame.reformat(
        width=width,
        height=height,
        format="bgr24",
        src_colorspace=matrix,
        dst_colorspace=matrix,
        src_color_range=_AVCOL_RANGE_JPEG if is_full_range else _AVCOL_RANGE_MPEG,
        dst_color_range=_AVCOL_RANGE_JPEG,
    )

    rows = slot[: height * stride].reshape(height, stride)
    rows[:, : width * 3] = bgr.to_ndarray().reshape(height, -1)
