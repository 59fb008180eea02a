"""Encodes raw frames for a recording: as H.264, or as JPEG if PyAV was built without libx264."""

from __future__ import annotations

from fractions import Fraction
from typing import Any

import av
import numpy as np

from edgesdk.capture.colours.tags import FULL_RANGE_TAG, LIMITED_RANGE_TAG, tag_colours
from edgesdk.capture.readers.ring_images import RingImage
from edgesdk.core.ring import ColourRange, ColourSpace
from edgesdk.core.yuv import Plane, YuvImage
from edgesdk.errors import CaptureError

_X264_OPTIONS = {
    "preset": "ultrafast",
    "tune": "zerolatency",  # each frame yields its packet at once
    "crf": "31",
    "forced-idr": "1",
    "x264-params": "cabac=1:deblock=0,0",  # a fifth less data, for a seventh more CPU time
}
# A constant rate gives all files the same parameter sets, so clips join them by stream copy.
_NOMINAL_FPS = 5
_MAX_GOP_FRAMES = 50  # a thumbnail decodes up to this many
_JPEG_QUALITY = 80


class H264Encoder:
    """Encodes images that have the size and the colour space of *first_image*.

    H.264 with 4:2:0 chroma has only even sizes, so an odd last row or column is repeated.
    """

    codec = "h264"

    def __init__(self, first_image: RingImage) -> None:
        height, width = first_image.shape[:2]
        self.size = width + width % 2, height + height % 2
        self._reformatter: Any = av.video.reformatter.VideoReformatter()
        self._frame_count = 0

        context: Any = av.CodecContext.create("libx264", "w")
        context.options = dict(_X264_OPTIONS)
        context.width, context.height = self.size
        context.pix_fmt = "yuv420p"
        context.time_base = Fraction(1, _NOMINAL_FPS)
        context.framerate = Fraction(_NOMINAL_FPS)
        context.gop_size = _MAX_GOP_FRAMES
        context.thread_count = 1
        space = first_image.colour_space if isinstance(first_image, YuvImage) else ColourSpace.BT601
        tag_colours(context, space)
        self._context = context

    def encode(self, image: RingImage, *, is_rgb: bool, as_keyframe: bool) -> av.Packet[Any]:
        """Returns the packet of *image*. Raises FFmpegError."""
        frame = self._yuv_frame(image, is_rgb)
        if as_keyframe:
            frame.pict_type = av.video.frame.PictureType.I
        frame.pts = self._frame_count
        self._frame_count += 1
        packets: list[av.Packet[Any]] = self._context.encode(frame)
        return packets[0]

    def _yuv_frame(self, image: RingImage, is_rgb: bool) -> Any:
        if isinstance(image, YuvImage):
            frame: Any = av.VideoFrame(*self.size, "yuv420p")
            planes = _padded_to_even(image.luma), image.u, image.v
            for plane, pixels in zip(frame.planes, planes, strict=True):
                rows = np.frombuffer(plane, np.uint8).reshape(plane.height, plane.line_size)
                rows[:, : plane.width] = pixels
            if image.colour_range != ColourRange.FULL:
                return frame
        else:
            colour_format = "rgb24" if is_rgb else "bgr24"
            pixel_format = "gray" if image.ndim == 2 else colour_format
            frame = av.VideoFrame.from_ndarray(_padded_to_even(image), pixel_format)

        return self._reformatter.reformat(
            frame,
            format="yuv420p",
            src_colorspace="ITU601",  # equal matrices leave that of a YUV image as it is
            dst_colorspace="ITU601",
            src_color_range=FULL_RANGE_TAG,
            dst_color_range=LIMITED_RANGE_TAG,
            threads=1,
        )


class JpegEncoder:
    """Encodes images that have the size of *first_image*, each as a keyframe."""

    codec = "mjpeg"

    def __init__(self, first_image: RingImage) -> None:
        height, width = first_image.shape[:2]
        self.size = width, height

    def encode(self, image: RingImage, *, is_rgb: bool, as_keyframe: bool) -> av.Packet[Any]:
        """Returns the packet of *image*. Raises CaptureError."""
        import cv2  # it takes memory, and a node may not need it otherwise

        pixels = image.to_bgr() if isinstance(image, YuvImage) else image
        if is_rgb:
            pixels = pixels[..., ::-1]
        is_encoded, jpeg = cv2.imencode(".jpg", pixels, (cv2.IMWRITE_JPEG_QUALITY, _JPEG_QUALITY))
        if not is_encoded:
            raise CaptureError("the frame cannot be encoded as JPEG")

        packet = av.Packet(jpeg.tobytes())
        packet.is_keyframe = True
        return packet


def open_encoder(first_image: RingImage) -> H264Encoder | JpegEncoder:
    """Returns the best available encoder for images like *first_image*."""
    if "libx264" in av.codecs_available:
        return H264Encoder(first_image)
    return JpegEncoder(first_image)


def _padded_to_even(pixels: Plane) -> Plane:
    height, width = pixels.shape[:2]
    if height % 2 or width % 2:
        margins = [(0, height % 2), (0, width % 2), (0, 0)]
        return np.pad(pixels, margins[: pixels.ndim], "edge")
    return pixels
