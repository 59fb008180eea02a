"""Decodes the single images of one camera: JPEG, and PNG, WebP or BMP."""

from __future__ import annotations

import contextlib
import re
from typing import TYPE_CHECKING, cast

from edgesdk.capture.colours.conversion import FrameConverter
from edgesdk.capture.frames import DecodedFrame
from edgesdk.capture.jpeg import DamagedJpeg, JpegCheck, read_header
from edgesdk.capture.source import Source

if TYPE_CHECKING:
    from av import VideoCodecContext, VideoFrame

__all__ = ["ImageDecoder", "still_image_codec"]

# A regular expression for the first bytes of each format other than JPEG.
_SIGNATURES = {"png": b"\x89PNG\r\n", "webp": b"RIFF....WEBP", "bmp": b"BM....\0\0\0\0"}


class ImageDecoder:
    """Decodes the images of *source*. Not thread-safe.

    Attributes:
        codec: The codec of the last image.
        coded_size: The width and height of the last frame as it was encoded; zeros at first.
        size: The width and height of the last frame as it is displayed.
    """

    def __init__(self, source: Source) -> None:
        self.codec = "mjpeg"
        self.coded_size = (0, 0)
        self.size = (0, 0)
        self._source = source
        self._decoder = _create_decoder(source, self.codec)
        self._jpeg_check = JpegCheck(source.max_pixels)
        self.converter = FrameConverter(source.geometry)

    def decode(self, data: bytes) -> DecodedFrame | None:
        """Returns None for a damaged image. Raises CaptureError if it exceeds ``max_pixels``."""
        import av

        codec = still_image_codec(data) or "mjpeg"
        if codec != self.codec:
            self.codec = codec
            self._decoder = _create_decoder(self._source, codec)

        qp = -1
        with contextlib.suppress(av.error.FFmpegError, DamagedJpeg):
            if codec == "mjpeg":
                header = read_header(data)
                self._source.refuse_bomb(header.width, header.height)
                qp = header.qp

            packet = av.Packet(data)
            packet.is_keyframe = True  # otherwise a PNG is added to the previous one
            frames = self._decoder.decode(packet)
            if frames and (codec != "mjpeg" or self._jpeg_check.is_whole(data)):
                return self.wrap(frames[-1], qp)
        return None

    def wrap(self, video_frame: VideoFrame, qp: int = -1) -> DecodedFrame:
        """Takes a frame that is decoded already, with its mean quantisation if that is known."""
        frame = self.converter.wrap(video_frame, qp=qp)
        self.coded_size = video_frame.width, video_frame.height
        self.size = frame.size
        return frame

    def close(self) -> None:
        self.converter.close()


def still_image_codec(data: bytes) -> str:
    """Returns the codec of an image other than a JPEG by its signature, or else an empty string."""
    for codec, signature in _SIGNATURES.items():
        if re.match(signature, data, re.DOTALL):
            return codec
    return ""


def _create_decoder(source: Source, codec: str) -> VideoCodecContext:
    import av

    context = cast("VideoCodecContext", av.CodecContext.create(codec, "r"))
    context.thread_count = 1
    # Without "explode", a truncated image is silently completed from the previous one.
    context.options = {"max_pixels": str(source.max_pixels), "err_detect": "crccheck+explode"}
    return context
