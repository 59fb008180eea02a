"""Decodes single recorded frames."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, suppress
from functools import cache
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.colours.conversion import FrameConverter
from edgesdk.capture.readers.geometry import stated_pixel_aspect
from edgesdk.capture.readers.recordings import file_of, is_small_frame
from edgesdk.capture.recording.files import unpadded_size
from edgesdk.capture.recording.lead_in import is_independent, needed_packets
from edgesdk.capture.recording.links import seek_before
from edgesdk.capture.recording.stored_geometry import recorded_geometry
from edgesdk.errors import CaptureError
from edgesdk.history.video.reader import open_video, presentation_us, upright_pixels
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.history.store.archive import Archive

# The muxer holds one frame back, which with B-frames is not the last that is shown.
_MAX_UNWRITTEN_FRAMES = 8
_TAIL_NS = 60 * SECOND


def written_frame_ns(archive: Archive, camera: str, frame_ns: int) -> int:
    """Returns the time of the recorded frame *frame_ns*, or of an earlier one if it is not on disk.

    The index is ahead of a file that is being written, and stays so if the node is killed.
    """
    rows = archive.video_rows(camera, frame_ns - _TAIL_NS, frame_ns + _TAIL_NS)
    rows = rows[rows["utc_ns"].argsort(kind="stable")]
    earlier_rows = rows[rows["utc_ns"] <= frame_ns]
    if not len(earlier_rows) or file_of(archive.root / camera, earlier_rows[-1]).is_symlink():
        return frame_ns  # a linked file was indexed from the disk
    later_rows = rows[len(earlier_rows) :]
    if (later_rows["file_ms"] == earlier_rows[-1]["file_ms"]).sum() >= _MAX_UNWRITTEN_FRAMES:
        return frame_ns

    written_times = cache(_written_times_us)
    for row in earlier_rows[::-1][:_MAX_UNWRITTEN_FRAMES]:
        if row["file_us"] in written_times(file_of(archive.root / camera, row)):
            return int(row["utc_ns"])
    return frame_ns  # more is missing, so the file is damaged


def _written_times_us(file: Path) -> set[int]:
    times_us = set()
    with suppress(CaptureError), open_video(file) as (container, stream):
        for packet in container.demux(stream):
            if packet.size and packet.pts is not None and not packet.is_corrupt:
                times_us.add(presentation_us(packet, stream))
    return times_us


def pixels_of(camera: Path, row: np.void) -> NDArray[np.uint8]:
    """Returns the BGR pixels of the frame in *row* (SELECTED_ROW), from the folder *camera*. Raises
    CaptureError if it can no longer be read.
    """
    return _as_analysed(pixels_in(file_of(camera, row), int(row["file_us"])), row)


def decoded_rows(
    camera: Path, rows: NDArray[np.void]
) -> Iterator[tuple[np.void, NDArray[np.uint8]]]:
    """Yields those of *rows*, which are of one file, that can be decoded, with their BGR pixels."""
    remaining: dict[int, list[np.void]] = {}
    for row in rows:
        remaining.setdefault(int(row["file_us"]), []).append(row)
    if not remaining:
        return
    with (
        suppress(CaptureError),
        open_video(file_of(camera, rows[0])) as (container, stream),
        closing(FrameConverter(recorded_geometry(container))) as converter,
    ):
        seek_before(container, stream, min(remaining))
        packets = container.demux(stream)
        first = needed_packets(list(islice(packets, 1)), stream, file_of(camera, rows[0]))
        for frame in chain.from_iterable(map(stream.decode, chain(first, packets))):
            time_us = -1 if frame.pts is None else presentation_us(frame, stream)
            for row in remaining.pop(time_us, ()):
                pixels = converter.pixels(frame, aspect=stated_pixel_aspect(stream))
                yield row, _as_analysed(pixels, row)
            if not remaining:
                return


def _as_analysed(pixels: NDArray[np.uint8], row: np.void) -> NDArray[np.uint8]:
    if is_small_frame(row):
        import cv2

        size = int(row["width"]), int(row["height"])
        return np.asarray(cv2.resize(pixels, size, interpolation=cv2.INTER_AREA), np.uint8)

    width, height = unpadded_size(row, pixels.shape[1], pixels.shape[0])
    return pixels[:height, :width]


def pixels_in(path: Path, target_us: int) -> NDArray[np.uint8]:
    """Returns the BGR pixels of the frame at *target_us* of a video file. Raises CaptureError."""
    import av

    from edgesdk.history.video.open_gop import preceding_gop

    av.logging.set_level(None)
    with open_video(path) as (container, stream):
        # A recorded file has no index: packets are read from its start, and decoded from the last
        # key frame that is shown before the target.
        seek_before(container, stream, target_us)
        needed: list[Any] = []
        for packet in container.demux(stream):
            shown_us = -1 if packet.pts is None else presentation_us(packet, stream)
            if shown_us <= target_us and is_independent(packet, stream):
                needed.clear()
            elif not needed and is_independent(packet, stream):
                needed = preceding_gop(path)
            needed.append(packet)
            if shown_us == target_us:
                break
        context = stream.codec_context
        packets = needed_packets([packet for packet in needed if packet.size], stream, path)
        # One frame at a time: ten seconds of decoded 1080p video take a gigabyte.
        for frame in chain.from_iterable(map(context.decode, [*packets, None])):
            if frame.pts is not None and presentation_us(frame, stream) == target_us:
                return upright_pixels(frame, stream, recorded_geometry(container))
    raise CaptureError(f"{path}: the frame is missing")


def jpeg_of(camera: Path, row: np.void, quality: int = 85) -> bytes:
    """Returns the frame of *row* as a JPEG. Raises CaptureError, as :func:`pixels_of`."""
    import cv2

    done, data = cv2.imencode(".jpg", pixels_of(camera, row), (cv2.IMWRITE_JPEG_QUALITY, quality))
    if not done:
        raise CaptureError("the frame cannot be encoded")
    return data.tobytes()


def displayed_size(file: Path) -> tuple[int, int] | None:
    """Returns the width and height at which *file* is shown; None if it is unreadable."""
    with suppress(CaptureError), open_video(file) as (container, stream):
        for frame in container.decode(stream):
            converter = FrameConverter(recorded_geometry(container))
            return converter.wrap(frame, aspect=stated_pixel_aspect(stream)).size
    return None


def stated_rotation(file: Path) -> int:
    """Returns the degrees by which a player rotates *file* anticlockwise."""
    with suppress(CaptureError), open_video(file) as (container, stream):
        for frame in container.decode(stream):
            return int(frame.rotation)
    return 0
