"""Finds by how much a camera's recordings are rotated against its present view.

Lines and zones refer to the present view. The option ``rotate`` tells the difference, unless it was
changed to keep the view as it was, as when the camera is mounted the other way up.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture import Kind, Source
from edgesdk.capture.readers.recordings import file_of, is_small_frame
from edgesdk.capture.recording.files import video_ms
from edgesdk.capture.recording.stored_geometry import recorded_geometry, recorded_rotation
from edgesdk.errors import CaptureError
from edgesdk.history.video.reader import open_video, upright_pixels

_Thumbnail = NDArray[Any]

_QUARTER_TURN = 90
_FULL_TURN = 360
# Two periods have the same view if some of their thumbnails correlate this well, and on average
# clearly better than after the rotation.
_THUMBNAIL_SIZE = 16, 16
_MIN_CORRELATION = 0.5
_MIN_ADVANTAGE = 0.2
_SAMPLED_FILES = 4  # of a period, since the light changes


class Rotations:
    """Reads the video in the *folder* of a camera, whose *source* is None if it is not configured.

    Without a source, the newest video has the present view.

    Attributes:
        degrees: The clockwise rotation that gives the present view, by incarnation.
        until_ns: The capture time of the last frame that needs one, or 0.
        unknown_until_ns: The same for frames of a rotated camera whose ``rotate`` is not known.
    """

    def __init__(self, folder: Path, source: Source | None) -> None:
        self.degrees: dict[int, int] = {}
        self.until_ns = 0
        self.unknown_until_ns = 0
        self._folder = folder
        self._source = source
        self._unknown: set[int] = set()

    def add(self, rows: NDArray[np.void]) -> None:
        """Examines the incarnations of *rows* (SELECTED_ROW). Each has one rotation throughout."""
        for incarnation in np.unique(rows["incarnation"]).tolist():
            own_rows = rows[rows["incarnation"] == incarnation]
            if is_small_frame(own_rows[0]):
                continue  # the option rotates only the video beside them
            if incarnation not in self.degrees:
                files = {file_of(self._folder, own_rows[i]) for i in _spread(len(own_rows))}
                self._examine(incarnation, sorted(files))

            last_ns = int(own_rows["utc_ns"].max())
            if self.degrees[incarnation]:
                self.until_ns = max(self.until_ns, last_ns)
            elif incarnation in self._unknown and self._present_angle:
                self.unknown_until_ns = max(self.unknown_until_ns, last_ns)

    def _examine(self, incarnation: int, files: Sequence[Path]) -> None:
        angle = self._first_angle(files)
        if angle is None:
            self._unknown.add(incarnation)
            angle = self._present_angle

        degrees = (self._present_angle - angle) % _FULL_TURN
        if degrees and self._has_view(files, degrees):
            degrees = 0
        self.degrees[incarnation] = degrees

    def _first_angle(self, files: Iterable[Path]) -> int | None:
        for file in files:
            angle = self._angle_of(file)
            if angle is not None:
                return angle
        return None

    def _angle_of(self, file: Path) -> int | None:
        """Returns the camera's ``rotate`` at the time of *file*; None if that is not known."""
        with suppress(CaptureError), open_video(file) as (container, stream):
            angle = recorded_rotation(container)
            # Up to release 0.7, a device's raw frames were rotated and encoded without a tag.
            is_device = self._source is None or self._source.kind is Kind.V4L2
            if angle is None and is_device and stream.codec_context.name != "mjpeg":
                return None
            return angle or 0
        return None

    @cached_property
    def _present_angle(self) -> int:
        if self._source is not None:
            return self._source.geometry.rotate
        return self._first_angle(reversed(self._files[-_SAMPLED_FILES:])) or 0

    @cached_property
    def _files(self) -> list[Path]:
        videos = self._folder.glob("????-??-??/??/*.mp4")
        return sorted(file for file in videos if video_ms(file.name) is not None)

    @cached_property
    def _present_thumbnails(self) -> list[list[_Thumbnail]]:
        """Samples each half of the video with the present angle, the later one first. The camera
        itself may have been turned a little after the angle was set."""
        first = bisect_left(self._files, True, key=self._has_present_angle)
        middle = (first + len(self._files)) // 2

        thumbnails_by_half = []
        for files in (self._files[middle:], self._files[first:middle]):
            samples = [files[index] for index in _spread(len(files))]
            # If the angle was changed and changed back, the bisection may find the earlier period.
            thumbnails_by_half.append(_thumbnails(filter(self._has_present_angle, samples)))
        return thumbnails_by_half

    def _has_present_angle(self, file: Path) -> bool:
        return self._angle_of(file) == self._present_angle

    def _has_view(self, files: Sequence[Path], degrees: int) -> bool:
        """Returns whether *files* show the present view as they are, and not after *degrees*."""
        earlier_thumbnails = _thumbnails(files)
        for present_thumbnails in self._present_thumbnails:
            as_recorded = []
            as_rotated = []
            for earlier, present in product(earlier_thumbnails, present_thumbnails):
                as_recorded.append(np.mean(earlier * present))
                as_rotated.append(np.mean(np.rot90(earlier, -degrees // _QUARTER_TURN) * present))

            # A half that resembles neither, as at night, is no evidence.
            if max(as_recorded + as_rotated, default=0) >= _MIN_CORRELATION:
                return bool(np.mean(as_recorded) - np.mean(as_rotated) >= _MIN_ADVANTAGE)
        return False


def _spread(count: int) -> list[int]:
    """Returns a few indices of *count* items, from the first to the last."""
    return sorted(set(np.linspace(0, count - 1, min(count, _SAMPLED_FILES), dtype=int).tolist()))


def _thumbnails(files: Iterable[Path]) -> list[_Thumbnail]:
    """Returns the first frame of each readable file, with a mean of 0 and a deviation of 1."""
    import cv2

    thumbnails = []
    for file in files:
        if (image := _first_image(file)) is not None:
            grey = image.astype(np.float32)
            small = cv2.resize(grey, _THUMBNAIL_SIZE, interpolation=cv2.INTER_AREA)
            thumbnails.append((small - small.mean()) / max(float(small.std()), 1.0))
    return thumbnails


def _first_image(file: Path) -> NDArray[np.uint8] | None:
    """Returns the first frame of *file* as it was analysed, in one channel; None if it has none."""
    with suppress(CaptureError), open_video(file) as (container, stream):
        for frame in container.decode(stream):
            return upright_pixels(frame, stream, recorded_geometry(container))[..., 1]
    return None
