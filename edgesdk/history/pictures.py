"""Decodes a single recorded frame."""

from __future__ import annotations

from fractions import Fraction
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.picture import SPARE_BYTES, FrameConverter, row_bytes
from edgesdk.capture.recorder import video_name
from edgesdk.errors import CaptureError


def pixels_of(camera: Path, row: np.void) -> NDArray[np.uint8]:
    """Returns the BGR pixels of the frame in *row* (SELECTED_ROW), from the folder *camera*. Raises
    CaptureError if it can no longer be read.
    """
    import av

    from edgesdk.history.open_gop import preceding_gop

    path = camera / row["hour"].decode() / video_name(int(row["file_ms"]))
    av.logging.set_level(None)
    try:
        with av.open(str(path)) as video:
            stream = video.streams.video[0]
            # The file has no index: packets are read from its start, and decoded from the last key
            # frame that is shown before the wanted one.
            needed: list[Any] = []
            for packet in video.demux(stream):
                shown_us = -1 if packet.pts is None else _microseconds(packet, stream)
                if packet.is_keyframe and shown_us <= int(row["file_us"]):
                    needed.clear()
                elif packet.is_keyframe and not needed:
                    needed = preceding_gop(path)
                needed.append(packet)
                if shown_us == int(row["file_us"]):
                    break
            context = stream.codec_context
            frames = [f for packet in needed if packet.size for f in context.decode(packet)]
            frames += context.decode(None)
            for frame in frames:
                if frame.pts is not None and _microseconds(frame, stream) == int(row["file_us"]):
                    aspect = float(stream.sample_aspect_ratio or 1)
                    return _converted(frame, 1.0 if context.name == "mjpeg" else aspect)
    except (av.error.FFmpegError, IndexError, OSError) as error:
        raise CaptureError(f"{path}: {error}") from None
    raise CaptureError(f"{path}: the frame is missing")


def jpeg_of(camera: Path, row: np.void, quality: int = 85) -> bytes:
    """Returns the frame of *row* as a JPEG. Raises CaptureError, as :func:`pixels_of`."""
    import cv2

    done, data = cv2.imencode(".jpg", pixels_of(camera, row), (cv2.IMWRITE_JPEG_QUALITY, quality))
    if not done:
        raise CaptureError("the frame cannot be encoded")
    return data.tobytes()


def _microseconds(timed: Any, stream: Any) -> int:
    # PyAV 17 gives the last frames of a file no time base.
    return int(timed.pts * (timed.time_base or stream.time_base) * 1_000_000 + Fraction(1, 2))


def _converted(frame: Any, aspect: float) -> NDArray[np.uint8]:
    converter = FrameConverter()
    try:
        picture = converter.picture(frame, aspect=aspect, qp=-1)
        stride = row_bytes(picture.width)
        slot = np.empty(picture.height * stride + SPARE_BYTES, np.uint8)
        picture.write(slot, stride)
    finally:
        converter.close()
    pixels = slot[: picture.height * stride].reshape(picture.height, stride)
    return pixels[:, : picture.width * 3].reshape(picture.height, picture.width, 3)
