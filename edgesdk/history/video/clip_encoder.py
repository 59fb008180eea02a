"""Encodes decoded frames as H.264 of one size, optionally with their boxes drawn in."""

from __future__ import annotations

import colorsys
import weakref
from collections.abc import Callable
from fractions import Fraction
from typing import Any

import av
import cv2
import numpy as np

from edgesdk.capture.colours.conversion import (
    FrameConverter,
    default_colour_space,
    frame_colours,
    is_turned,
)
from edgesdk.capture.colours.tags import LIMITED_RANGE_TAG, MATRIX_TAGS, tag_colours
from edgesdk.capture.readers.geometry import AS_STATED, CameraGeometry
from edgesdk.core.limits import available_bytes
from edgesdk.core.ring import ColourRange, ColourSpace
from edgesdk.errors import HistoryError
from edgesdk.history.video.overlay import Overlay, OverlayBox, boxes_at
from edgesdk.support.durations import format_size
from edgesdk.support.images.captions import draw_caption

CLOCK = Fraction(1, 90_000)
"""The time base of clips."""

_SCALER_MATRICES = {ColourSpace.BT709: 1, ColourSpace.BT601: 5}  # FFmpeg's SWS_CS_*
_KEYFRAME_SECONDS = 2
_ROUNDING_PX = 2  # a frame that lacks no more than this fills the clip, without bars
_GOLDEN_RATIO = 0.618034  # as a step in hue, it gives neighbouring ids distinct colours
# Estimates of the memory of decoding, drawing and encoding, for each pixel of a clip's frame.
_BYTES_PER_PIXEL = 70
_PREVIEW_BYTES_PER_PIXEL = 50
_UNSCALED_HEIGHT = 540  # in taller frames, outlines and captions grow


def require_x264(purpose: str) -> None:
    """Raises HistoryError if PyAV has no libx264. *purpose* is the subject of its message."""
    if "libx264" not in av.codecs_available:
        raise HistoryError(
            f"{purpose} needs libx264, which this installation of PyAV lacks; "
            "PyAV's wheel from PyPI has it, under the GPL"
        )


class ClipEncoder:
    """Adds a video stream of *size* to *output*. Frames of another shape get black bars.

    *step_us* is the usual frame interval. *overlay* returns the boxes of a period in UTC
    nanoseconds. With *preview*, the longest side in pixels, it is quick to encode. Raises
    HistoryError without libx264.
    """

    def __init__(
        self,
        output: Any,
        size: tuple[int, int],
        step_us: int,
        overlay: Callable[[int, int], Overlay] | None,
        *,
        preview: int,
    ) -> None:
        require_x264("encoding")

        scale = min(1.0, preview / max(*size, 1)) if preview else 1.0
        self._size = _even_size(size, scale)
        _require_memory(self._size, is_preview=bool(preview))
        self._inner = self._size  # the size of a frame between its bars
        # Some players ignore the tag, so the matrix is the one that they assume for this size.
        self._space = default_colour_space(*self._size)
        self._step = max(1, round(step_us * CLOCK.denominator / 1e6))
        self._output = output
        self._has_failed = False
        self._stream = self._add_stream(step_us, is_preview=bool(preview))

        self._overlay_of = overlay
        self._overlay: Overlay = {}

        self._scaler = av.video.reformatter.VideoReformatter()
        self._shrinker = av.video.reformatter.VideoReformatter()  # each caches one conversion
        self._converter = FrameConverter(accurate=True)
        weakref.finalize(self, self._converter.close)  # also if the clip is aborted

    def _add_stream(self, step_us: int, is_preview: bool) -> Any:
        rate = Fraction(1_000_000, step_us).limit_denominator(1001)
        preset, quality = ("ultrafast", "26") if is_preview else ("veryfast", "22")
        options = {"preset": preset, "crf": quality, "bf": "0"}
        if not is_preview:
            options["rc-lookahead"] = "3"  # at 1080p, the preset's ten frames take 45 MB more
        stream = self._output.add_stream("libx264", rate=rate, options=options)
        stream.time_base = CLOCK

        context = stream.codec_context
        context.width, context.height = self._size
        context.pix_fmt = "yuv420p"
        context.time_base = CLOCK
        context.gop_size = max(1, round(_KEYFRAME_SECONDS * rate))
        context.thread_count = 2
        tag_colours(context, self._space)
        return stream

    def begin(
        self,
        size: tuple[int, int],
        start_us: int,
        end_us: int,
        geometry: CameraGeometry = AS_STATED,
    ) -> None:
        """Prepares for frames of the displayed *size*, captured in a period of UTC microseconds."""
        self._converter.geometry = geometry
        width, height = size
        clip_width, clip_height = self._size
        scale = min(clip_width / max(1, width), clip_height / max(1, height))
        self._inner = _even_size(size, scale)
        if max(self._margins()) <= _ROUNDING_PX:
            self._inner = self._size

        if self._overlay_of is not None:
            self._overlay = self._overlay_of(start_us * 1000, end_us * 1000)

    def add(self, frame: Any, tick: int, utc_us: int) -> None:
        """Encodes *frame*, which is shown at *tick* of :data:`CLOCK`."""
        space, levels = frame_colours(frame)
        source_range = "JPEG" if levels is ColourRange.FULL else "MPEG"
        is_rotated = bool(self._converter.geometry.rotate) or is_turned(frame)
        is_unchanged = self._overlay_of is None and self._inner == self._size
        if is_unchanged and space is self._space and not is_rotated:
            frame = _as_yuv(self._scaler, frame, self._size, space, source_range)
        else:
            is_plain = space in _SCALER_MATRICES and not (frame.interlaced_frame or is_rotated)
            if is_plain and frame.height > self._inner[1]:  # conversion costs more than scaling
                frame = _as_yuv(self._shrinker, frame, self._inner, space, source_range)
            frame = self._composed(frame, utc_us)

        frame.pts = tick
        frame.time_base = CLOCK
        frame.pict_type = av.video.frame.PictureType.NONE  # or MJPEG would give only key frames
        self._write(frame)

    def _composed(self, frame: Any, utc_us: int) -> Any:
        """Returns *frame* upright, with its boxes and its bars."""
        pixels: Any = self._converter.pixels(frame)
        if pixels.shape[1::-1] != self._inner:
            pixels = cv2.resize(pixels, self._inner, interpolation=cv2.INTER_AREA)
        for box in boxes_at(self._overlay, utc_us / 1000):
            _draw(pixels, box)

        left, top = (margin // 2 for margin in self._margins())
        if left or top:
            pixels = np.pad(pixels, ((top, top), (left, left), (0, 0)))
        bgr_frame = av.VideoFrame.from_ndarray(pixels, "bgr24")
        return _as_yuv(self._scaler, bgr_frame, self._size, self._space, "JPEG")

    def _margins(self) -> tuple[int, int]:
        """Returns the total width and height of the bars."""
        return self._size[0] - self._inner[0], self._size[1] - self._inner[1]

    def close(self) -> None:
        """Writes the frames that the encoder still holds, unless a write has failed."""
        if not self._has_failed:  # FFmpeg's muxer may crash if it is used after an error
            self._write(None)

    def _write(self, frame: Any) -> None:
        try:
            for packet in self._stream.encode(frame):
                packet.duration = self._step
                self._output.mux_one(packet)
        except BaseException:
            self._has_failed = True
            raise


def _as_yuv(
    scaler: Any, frame: Any, size: tuple[int, int], space: ColourSpace, source_range: str
) -> Any:
    """Converts an RGB frame, or one in *space*, to limited-range 4:2:0 of *size* in *space*."""
    matrix = _SCALER_MATRICES[space]
    converted = scaler.reformat(
        frame,
        *size,
        "yuv420p",
        src_colorspace=matrix,
        dst_colorspace=matrix,
        src_color_range=source_range,
        dst_color_range="MPEG",
        interpolation="AREA",
    )
    converted.colorspace = MATRIX_TAGS[space]
    converted.color_range = LIMITED_RANGE_TAG
    return converted


def _even_size(size: tuple[int, int], scale: float) -> tuple[int, int]:
    width, height = (max(2, round(side * scale) // 2 * 2) for side in size)
    return width, height


def _draw(pixels: Any, box: OverlayBox) -> None:
    height, width = pixels.shape[:2]
    corners = np.nan_to_num(np.array(box[:4])).clip(0, 1) * (width, height, width, height)
    x1, y1, x2, y2 = corners.round().astype(int).tolist()

    number = sum(box.label.encode()) if box.track is None else box.track
    colour = [255 * part for part in colorsys.hsv_to_rgb(number * _GOLDEN_RATIO % 1, 0.7, 1.0)]
    scale = max(1.0, height / _UNSCALED_HEIGHT)
    cv2.rectangle(pixels, (x1, y1), (x2, y2), colour, round(2 * scale))
    caption = f"{box.label} {box.score:.2f}" if box.track is None else f"{box.label} #{box.track}"
    draw_caption(pixels, caption, x1, y1, colour, scale)


def _require_memory(size: tuple[int, int], *, is_preview: bool) -> None:
    """Raises HistoryError if encoding frames of *size* could get the node killed."""
    width, height = size
    needed_bytes = width * height * (_PREVIEW_BYTES_PER_PIXEL if is_preview else _BYTES_PER_PIXEL)
    free_bytes = available_bytes()
    if needed_bytes > free_bytes:
        raise HistoryError(
            f"encoding this clip at {width}x{height} needs about {format_size(needed_bytes)} of "
            f"memory, and {format_size(free_bytes)} are free; export it without boxes, or on "
            "another machine"
        )
