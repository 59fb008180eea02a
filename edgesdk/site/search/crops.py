"""Cuts a track's object out of its best recorded frame."""

from __future__ import annotations

import math
from fractions import Fraction
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.recording.files import video_name
from edgesdk.history.events.listing import EventRow
from edgesdk.history.events.summary import Box
from edgesdk.history.store.archive import Archive
from edgesdk.history.video.frames import pixels_in
from edgesdk.models.siglip.files import IMAGE_SIDE
from edgesdk.support.time_units import MICROSECOND, MILLISECOND, SECOND

_MARGIN = 0.15  # on each side, as a fraction of the box; more surroundings lower the precision
_MIN_SIDE = 2
_JPEG_QUANTISER = "2"


class ObjectCrop(NamedTuple):
    """Holds a *jpeg*, and the UTC time at which its video file begins."""

    jpeg: bytes
    video_ns: int


def crop_of(archive: Archive, track: EventRow, *, is_being_written: bool) -> ObjectCrop | None:
    """Returns None if no frame within a second is recorded, or if the video *is_being_written*
    and ends before the best frame. Raises CaptureError."""
    assert track.box is not None
    best_ns = track.best_us * MICROSECOND
    nearest_rows = []
    last_ns = 0
    for hour, rows in archive.indexes(track.camera, best_ns - SECOND, best_ns + SECOND):
        nearest_rows.append((hour, rows[abs(rows["utc_ns"] - best_ns).argmin()]))
        last_ns = max(last_ns, int(rows["utc_ns"].max()))
    if not nearest_rows or (is_being_written and last_ns < best_ns - MILLISECOND):
        return None

    hour, row = min(nearest_rows, key=lambda entry: abs(int(entry[1]["utc_ns"]) - best_ns))
    file_ms = int(row["file_ms"])
    pixels = pixels_in(hour.folder / video_name(file_ms), int(row["file_us"]))
    return ObjectCrop(_as_jpeg(_around(pixels, track.box)), hour.begins_ns + file_ms * MILLISECOND)


def _around(pixels: NDArray[np.uint8], box: Box) -> NDArray[np.uint8]:
    height, width = pixels.shape[:2]
    left, top, right, bottom = box
    return pixels[_with_margin(top, bottom, height), _with_margin(left, right, width)]


def _with_margin(start: float, end: float, size: int) -> slice:
    margin = _MARGIN * (end - start)
    first = max(0, min(math.floor((start - margin) * size), size - _MIN_SIDE))
    return slice(first, max(math.ceil((end + margin) * size), first + _MIN_SIDE))


def _as_jpeg(bgr: NDArray[np.uint8]) -> bytes:
    """Stretches a crop to the model's size first, since that would enlarge the artefacts of JPEG.

    PyAV does it, because OpenCV would add 20 MB to a node.
    """
    import av

    encoder = av.CodecContext.create("mjpeg", "w")
    encoder.height = IMAGE_SIDE
    encoder.width = IMAGE_SIDE
    encoder.pix_fmt = "yuvj420p"
    encoder.time_base = Fraction(1)
    encoder.thread_count = 1
    encoder.options = {"qmin": _JPEG_QUANTISER, "qmax": _JPEG_QUANTISER}

    frame = av.VideoFrame.from_ndarray(np.ascontiguousarray(bgr), format="bgr24")
    frame = frame.reformat(
        IMAGE_SIDE, IMAGE_SIDE, encoder.pix_fmt, interpolation="BICUBIC", dst_color_range="JPEG"
    )
    return b"".join(map(bytes, encoder.encode(frame)))
