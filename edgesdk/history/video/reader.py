"""Opens stored video files, and converts their frames and timestamps."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from fractions import Fraction
from pathlib import Path
from typing import TYPE_CHECKING, Any

from edgesdk.capture.readers.geometry import AS_STATED, CameraGeometry, stated_pixel_aspect
from edgesdk.errors import CaptureError

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray


@contextmanager
def open_video(source: Path | str) -> Iterator[tuple[Any, Any]]:
    """Yields PyAV's container and its first video stream.

    A Path is opened as a local file only; a text may be a URL. Raises CaptureError if the video
    cannot be opened or read, also within the block.
    """
    import av

    options = {"protocol_whitelist": "file"} if isinstance(source, Path) else {}
    try:
        with av.open(str(source), options=options) as container:
            if not container.streams.video:
                raise CaptureError(f"{source}: it has no video stream")
            yield container, container.streams.video[0]
    except (av.error.FFmpegError, OSError) as error:
        raise CaptureError(f"{source}: {error}") from None


def upright_pixels(
    frame: Any, stream: Any, geometry: CameraGeometry = AS_STATED
) -> NDArray[np.uint8]:
    """Returns *frame* as BGR, as capture gives it to a model: rotated, and with square pixels."""
    from edgesdk.capture.colours.conversion import FrameConverter

    with closing(FrameConverter(geometry)) as converter:
        return converter.pixels(frame, aspect=stated_pixel_aspect(stream))


def presentation_us(packet_or_frame: Any, stream: Any) -> int:
    """Returns the presentation time in the file, rounded to microseconds."""
    # PyAV 17 gives the last frames of a file no time base.
    time_base = packet_or_frame.time_base or stream.time_base
    return int(packet_or_frame.pts * time_base * 1_000_000 + Fraction(1, 2))
