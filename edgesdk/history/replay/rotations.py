"""Finds by how much a camera's recordings are rotated against its present view.

Lines and zones refer to the present view. The option ``rotate`` tells the difference, unless it was
changed to keep the view as it was, as when the camera is mounted the other way up.
"""

from __future__ import annotations

from bisect import bisect_left
from contextlib import suppress
from functools import cached_property
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture import Kind, Source
from edgesdk.capture.readers.geometry import recorded_geometry, recorded_rotation
from edgesdk.capture.recording.files import video_ms
from edgesdk.errors import CaptureError
from edgesdk.history.video.frames import file_of
from edgesdk.history.video.reader import open_video, upright_pixels

_QUARTER_TURN = 90
_FULL_TURN = 360
# Two frames show the same view if their thumbnails correlate this well, and clearly better than
# after the rotation.
_THUMBNAIL_SIZE = 16, 16
_MIN_CORRELATION = 0.5
_MIN_ADVANTAGE = 0.2


class Rotations:
    """Reads the video in the *folder* of a camera, whose *source* is None if it is not configured.

    Without a source, the newest video has the present view.

    Attributes:
        degrees: The clockwise rotation that gives the present view, by incarnation.
        until_ns: The capture time of the last frame that needs one, or 0.
    """

    def __init__(self, folder: Path, source: Source | None) -> None:
        self.degrees: dict[int, int] = {}
        self.until_ns = 0
        self._folder = folder
        self._source = source
        self._degrees_by_option: dict[int, int] = {}

    def add(self, rows: NDArray[np.void]) -> None:
        """Examines the incarnations of *rows* (SELECTED_ROW). Each has one rotation throughout."""
        incarnations, first_rows = np.unique(rows["incarnation"], return_index=True)
        for incarnation, row in zip(incarnations.tolist(), rows[first_rows], strict=True):
            if incarnation not in self.degrees:
                self.degrees[incarnation] = self._degrees_of(file_of(self._folder, row))
            if self.degrees[incarnation]:
                last_ns = rows["utc_ns"][rows["incarnation"] == incarnation].max()
                self.until_ns = max(self.until_ns, int(last_ns))

    def _degrees_of(self, file: Path) -> int:
        option = self._option_of(file)
        if option is None or option == self._present_option:
            return 0

        if option not in self._degrees_by_option:
            degrees = (self._present_option - option) % _FULL_TURN
            has_kept_view = self._has_kept_view(file, option, degrees)
            self._degrees_by_option[option] = 0 if has_kept_view else degrees
        return self._degrees_by_option[option]

    def _option_of(self, file: Path) -> int | None:
        """Returns the camera's ``rotate`` at the time of *file*; None if that is not known."""
        with suppress(CaptureError), open_video(file) as (container, stream):
            option = recorded_rotation(container)
            # Up to release 0.7, a device's raw frames were rotated and encoded without a tag.
            is_device = self._source is None or self._source.kind is Kind.V4L2
            if option is None and is_device and stream.codec_context.name != "mjpeg":
                return None
            return option or 0
        return None

    @cached_property
    def _present_option(self) -> int:
        if self._source is not None:
            return self._source.geometry.rotate
        options = map(self._option_of, reversed(self._files))
        return next((option for option in options if option is not None), 0)

    @cached_property
    def _files(self) -> list[Path]:
        videos = self._folder.glob("????-??-??/??/*.mp4")
        return sorted(file for file in videos if video_ms(file.name) is not None)

    def _has_kept_view(self, file: Path, option: int, degrees: int) -> bool:
        """Compares the last video that has the *option* of *file* with the first present one."""
        files = self._files
        start = bisect_left(files, file)
        end = bisect_left(files, True, start, key=lambda other: self._option_of(other) != option)
        present = bisect_left(
            files, True, end, key=lambda other: self._option_of(other) == self._present_option
        )
        if present == len(files):
            return False

        earlier = _first_image(files[end - 1])
        later = _first_image(files[present])
        if earlier is None or later is None:
            return False
        rotated = np.rot90(earlier, -degrees // _QUARTER_TURN)
        needed = max(_MIN_CORRELATION, _correlation(rotated, later) + _MIN_ADVANTAGE)
        return _correlation(earlier, later) >= needed


def _first_image(file: Path) -> NDArray[np.uint8] | None:
    """Returns the first frame of *file* as it was analysed, in one channel; None if it has none."""
    with suppress(CaptureError), open_video(file) as (container, stream):
        for frame in container.decode(stream):
            return upright_pixels(frame, stream, recorded_geometry(container))[..., 1]
    return None


def _correlation(first: NDArray[np.uint8], second: NDArray[np.uint8]) -> float:
    """Returns how alike two images are, from -1 to 1; 0 if either is plain."""
    import cv2

    thumbnails = []
    for image in (first, second):
        small = cv2.resize(image.astype(np.float32), _THUMBNAIL_SIZE, interpolation=cv2.INTER_AREA)
        thumbnails.append((small - small.mean()) / max(float(small.std()), 1.0))
    return float(np.mean(thumbnails[0] * thumbnails[1]))
