"""Decodes a single recorded frame."""

from __future__ import annotations

from contextlib import closing, suppress
from fractions import Fraction
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.frames import FrameConverter
from edgesdk.capture.recording.recorder import video_name
from edgesdk.errors import CaptureError


def pixels_of(camera: Path, row: np.void) -> NDArray[np.uint8]:
    """Returns the BGR pixels of the frame in *row* (SELECTED_ROW), from the folder *camera*. Raises
    CaptureError if it can no longer be read.
    """
    import av

    from edgesdk.history.video.open_gop import preceding_gop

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
                    with closing(FrameConverter()) as converter:
                        return converter.pixels(frame, aspect=_pixel_aspect(stream))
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


def displayed_size(file: Path) -> tuple[int, int] | None:
    """Returns the width and height at which a player shows *file*; None if it is unreadable."""
    import av

    with suppress(av.error.FFmpegError, IndexError, OSError), av.open(str(file)) as video:
        stream = video.streams.video[0]
        for frame in video.decode(stream):
            picture = FrameConverter().picture(frame, aspect=_pixel_aspect(stream))
            return picture.width, picture.height
    return None


def _microseconds(timed: Any, stream: Any) -> int:
    # PyAV 17 gives the last frames of a file no time base.
    return int(timed.pts * (timed.time_base or stream.time_base) * 1_000_000 + Fraction(1, 2))


def _pixel_aspect(stream: Any) -> float:
    # The pixel density in a JPEG header is meant for printing.
    return 1.0 if stream.codec_context.name == "mjpeg" else float(stream.sample_aspect_ratio or 1)
