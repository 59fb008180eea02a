"""Notices when the whole view moves, as when a camera pans, tilts or zooms.

Corners of an earlier frame are followed by optical flow, in small copies without their lighting.
The view has moved if hardly any of them is still in its place. Detected objects are left out, so a
crowd or a lorry that fills the frame is not taken for a moving view. So are places that were plain
a moment ago: on bare asphalt, all corners belong to passing cars, whether detected or not.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.core.motion import compare
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.operators.motion_images import small_grey
from edgesdk.support.time_units import MILLISECOND, SECOND

_REFERENCE_NS = 3 * SECOND  # a slow pan adds up over this time
_STALE_NS = 15 * SECOND  # after a longer gap, the light may have changed everything
_HOLD_NS = SECOND  # the view counts as moving for this long afterwards, for the tracks to settle
_MIN_STILL_NS = SECOND  # a view that has been still for this long is that of a mounted camera
_RESEMBLANCE_NS = 10 * SECOND  # a change counts only if two frames were alike this recently
_LANDMARK_NS = 5 * SECOND  # texture that has lasted this long belongs to the scene
_MAX_MOVE_NS = SECOND  # a view that was still for longer may have moved only at the end
_MAX_OBJECT_SHARE = 0.85  # so does texture that covers more of the frame, as after darkness
_MAX_PENDING_CHANGES = 64
_MAX_REMEMBERED_FRAMES = 128
_NO_BOXES = np.zeros((0, 4))

# A grid of sample pixels rules out motion in most frames, at a tenth of the cost.
_SAMPLE_GRID = (32, 18)
_CHANGED_LEVELS = 6  # grey levels by which a sample must differ to count as changed
_MIN_CHANGED_SHARE = 0.15  # of the samples; with fewer, the view is still
# Objects seldom change a larger share. Below it, frames are compared only at this interval.
_ABRUPT_SHARE = 0.4
_COMPARISON_INTERVAL_NS = 150 * MILLISECOND

# Lengths are in pixels of the copy.
_COPY_SIDE = 160
_LIGHT_WINDOW = (9, 9)
_MIN_TEXTURE = 3.0  # grey levels by which a corner's surroundings must vary, unlike noise
_CONTRAST = 50.0  # grey levels of a copy per unit of that variation
_MAX_CORNERS = 60
_CORNER_QUALITY = 0.05
_CORNER_DISTANCE = 12
_FLOW_WINDOW = (11, 11)
_FLOW_LEVELS = 3
_MAX_FLOW_ERROR = 22.0  # grey levels; above it, a corner was not found again
_UNCHANGED_LEVELS = 8.0  # grey levels; below it, a corner's surroundings are the same
_MAX_SHAKE = 2.0  # a camera that shakes less than this stands still
_BOX_MARGIN = 5

# Two frames are not compared if their brightness differs by more than this factor, if the later
# one has less than this share of the textured pixels, or if there are fewer corners.
_MAX_BRIGHTNESS_RATIO = 2.0
_MIN_TEXTURE_SHARE = 0.25
_MIN_CORNERS = 10
# Corners may be those of one object, unless they span this share of the width or of the area.
_MIN_SPREAD_WIDTH = 0.5
_MIN_SPREAD_AREA = 0.2

# Shares of the corners.
_MAX_IN_PLACE_SHARE = 0.2  # in a moving view: a clock in the image, or the centre of a zoom
_MIN_COHERENT_SHARE = 0.6  # that move together in a gradual pan or zoom
_MIN_FOLLOWED_SHARE = 0.4  # that are found again after a change that is not a cut
_FAST_PERCENTILE = 75  # of their shifts, which differ in a zoom


@dataclass
class _Snapshot:
    """Holds the small copies of a frame that are compared.

    Attributes:
        stream: The frame's incarnation, width and height.
        samples: Its pixels on the sample grid.
        detail: A grey copy ``[h, w]`` with its local brightness and contrast normalised.
        is_textured: Marks where *detail* has enough texture for corners.
        plain_ns: When each pixel was last without texture, since the view has stood still.
    """

    captured_ns: int
    stream: tuple[int, int, int]
    samples: NDArray[np.uint8]
    detail: NDArray[np.uint8]
    is_textured: NDArray[np.uint8]
    plain_ns: NDArray[np.int64]

    @classmethod
    def of(cls, view: FrameView, info: FrameInfo, samples: NDArray[np.uint8]) -> _Snapshot:
        import cv2

        grey = small_grey(view, _COPY_SIDE).astype(np.float32)
        detail = grey - cv2.blur(grey, _LIGHT_WINDOW)
        variation = cv2.blur(np.abs(detail), _LIGHT_WINDOW)
        normalised = np.clip(128 + _CONTRAST * detail / (variation + _MIN_TEXTURE), 0, 255)
        is_textured = (variation > _MIN_TEXTURE).astype(np.uint8)
        now_ns = info.capture_mono_ns
        plain_ns = np.where(is_textured, now_ns - _LANDMARK_NS, now_ns)
        pixels = normalised.astype(np.uint8)
        return cls(now_ns, _stream_of(info), samples, pixels, is_textured, plain_ns)

    def inherit_plain_places(self, other: _Snapshot) -> None:
        """Adds what *other*, a snapshot of the same view, knows of places without texture."""
        is_new_scene = self.is_textured.mean() > _MAX_OBJECT_SHARE
        if other.plain_ns.shape == self.plain_ns.shape and not is_new_scene:
            self.plain_ns = np.maximum(self.plain_ns, other.plain_ns)

    @cached_property
    def corners(self) -> NDArray[np.float32]:
        """Returns the positions ``[n, 2]`` of the best corners to follow, in ``detail``."""
        import cv2

        is_landmark = (self.plain_ns <= self.captured_ns - _LANDMARK_NS).astype(np.uint8)
        corners = cv2.goodFeaturesToTrack(
            self.detail, _MAX_CORNERS, _CORNER_QUALITY, _CORNER_DISTANCE, mask=is_landmark
        )
        return np.asarray(() if corners is None else corners, np.float32).reshape(-1, 2)


class _Flow(NamedTuple):
    """Describes what became of an earlier frame's corners in a later frame.

    Attributes:
        corners: Their positions ``[n, 2]`` in the earlier frame, in pixels of the frame.
        is_followed: Whether each was found again.
        is_in_place: Whether each has stayed where it was.
        scale: The frame's pixels per pixel of the copy.
        shift: How far the view has moved, in frame widths; infinite if that is unknown.
    """

    corners: NDArray[np.float32]
    is_followed: NDArray[np.bool_]
    is_in_place: NDArray[np.bool_]
    scale: float
    shift: float = math.inf

    @property
    def is_continuous(self) -> bool:
        """Returns whether the two frames show the same scene, unlike those around a cut."""
        return bool(self.is_followed.mean() >= _MIN_FOLLOWED_SHARE)

    def has_moved(self, boxes: NDArray[Any]) -> bool:
        """Returns whether the corners outside *boxes* ``[n, 4]`` have left their places."""
        margin = _BOX_MARGIN * self.scale
        corners = self.corners[:, None]
        is_within_edges = (corners >= boxes[:, :2] - margin) & (corners <= boxes[:, 2:] + margin)
        is_on_object = is_within_edges.all(axis=2).any(axis=1)

        is_in_place = self.is_in_place[~is_on_object]
        return len(is_in_place) >= _MIN_CORNERS and bool(is_in_place.mean() <= _MAX_IN_PLACE_SHARE)


class _Change(NamedTuple):
    """Holds a suspected motion of the view, until the frame's objects are known.

    Attributes:
        reference_ns: The capture time of the earlier frame.
        captured_ns: The capture time of the later frame.
        was_still: Whether the view had stood still at some time before.
    """

    reference_ns: int
    captured_ns: int
    flow: _Flow
    was_still: bool


class ViewMotion:
    """Follows the frames of one tracker, in order. Not thread-safe.

    :meth:`observe` takes a frame while its pixels are at hand, and :meth:`moves` decides once its
    objects are known.

    Attributes:
        is_pan: Whether the last motion was that of a mounted camera: the view had been still
            before, and the change was more than a cut between two scenes.
        speed: That of the last motion, in frame widths per second; infinite if it is unknown.
    """

    def __init__(self) -> None:
        import cv2  # noqa: F401 - on the first frame, it would stall all cameras

        self.is_pan = False
        self.speed = math.inf
        self._has_been_still = False
        self._reference: _Snapshot | None = None
        self._last_observed_ns = 0
        self._last_compared_ns = 0
        self._last_resemblance_ns: int | None = None  # when a frame resembled its reference
        self._last_motion_ns: int | None = None
        self._pending_changes: deque[_Change] = deque(maxlen=_MAX_PENDING_CHANGES)
        # The capture times and the objects' boxes of recent frames.
        self._recent_boxes: deque[tuple[int, NDArray[Any]]] = deque(maxlen=_MAX_REMEMBERED_FRAMES)

    def observe(self, view: FrameView, info: FrameInfo) -> None:
        """Compares a frame with a recent one, the reference."""
        now_ns = info.capture_mono_ns
        samples = _samples(view)
        reference = self._reference
        is_recent = 0 <= now_ns - self._last_observed_ns <= _STALE_NS
        self._last_observed_ns = now_ns
        if reference is None or reference.stream != _stream_of(info) or not is_recent:
            self._reference = _Snapshot.of(view, info, samples)
            self._pending_changes.clear()
            return

        changed_share = _changed_share(reference.samples, samples)
        was_just_compared = 0 <= now_ns - self._last_compared_ns < _COMPARISON_INTERVAL_NS
        if changed_share < _ABRUPT_SHARE and was_just_compared:
            return
        self._last_compared_ns = now_ns

        snapshot = None
        flow = None
        if changed_share >= _MIN_CHANGED_SHARE:
            snapshot = _Snapshot.of(view, info, samples)
            flow = _flow(reference, snapshot, info)
        is_incomparable = snapshot is not None and flow is None

        if flow is not None and flow.has_moved(_NO_BOXES):
            self._note_change(flow, reference.captured_ns, now_ns)
            self._reference = snapshot
            return

        if not is_incomparable:  # the view is still
            self._last_resemblance_ns = now_ns
            reference_age_ns = now_ns - reference.captured_ns
            if reference_age_ns >= _MIN_STILL_NS:
                self._has_been_still = True
            if reference_age_ns < _REFERENCE_NS:
                return
        self._reference = snapshot or _Snapshot.of(view, info, samples)
        self._reference.inherit_plain_places(reference)

    def _note_change(self, flow: _Flow, reference_ns: int, now_ns: int) -> None:
        if flow.is_continuous:
            self._last_resemblance_ns = now_ns

        # Frames that never resemble each other, such as noise, are not a view that moves.
        resemblance_ns = self._last_resemblance_ns
        if resemblance_ns is not None and now_ns - resemblance_ns <= _RESEMBLANCE_NS:
            self._pending_changes.append(_Change(reference_ns, now_ns, flow, self._has_been_still))

    def moves(self, boxes: NDArray[Any], info: FrameInfo) -> bool:
        """Returns whether the view moves in an observed frame, or has just moved. *boxes*
        ``[n, 4]`` are the frame's tracked objects."""
        now_ns = info.capture_mono_ns
        while self._pending_changes and self._pending_changes[0].captured_ns <= now_ns:
            change = self._pending_changes.popleft()
            reference_boxes = [
                frame_boxes
                for captured_ns, frame_boxes in self._recent_boxes
                if captured_ns == change.reference_ns
            ]
            if change.flow.has_moved(np.concatenate([*reference_boxes, boxes])):
                is_cut = not change.flow.is_continuous and not self._is_moving(now_ns)
                self.is_pan = change.was_still and not is_cut
                duration_ns = min(max(change.captured_ns - change.reference_ns, 1), _MAX_MOVE_NS)
                self.speed = change.flow.shift * SECOND / duration_ns
                self._last_motion_ns = now_ns

        self._recent_boxes.append((now_ns, boxes))
        return self._is_moving(now_ns)

    def _is_moving(self, now_ns: int) -> bool:
        return self._last_motion_ns is not None and 0 <= now_ns - self._last_motion_ns <= _HOLD_NS


def _stream_of(info: FrameInfo) -> tuple[int, int, int]:
    return info.incarnation, info.width, info.height


def _samples(view: FrameView) -> NDArray[np.uint8]:
    if view.reduced is not None:
        view = view.reduced.small_view(view.area)
    source = view.source
    pixels = source if isinstance(source, np.ndarray) else source.luma
    return np.ascontiguousarray(pixels[_sample_grid(*pixels.shape[:2])])


@lru_cache(maxsize=8)
def _sample_grid(height: int, width: int) -> tuple[NDArray[np.intp], ...]:
    """Returns the rows and columns that a nearest-neighbour resize takes."""
    grid_width, grid_height = _SAMPLE_GRID
    rows = np.arange(grid_height) * (1 / (grid_height / height))
    columns = np.arange(grid_width) * (1 / (grid_width / width))
    return np.ix_(rows.astype(np.intp), columns.astype(np.intp))


def _changed_share(before: NDArray[np.uint8], after: NDArray[np.uint8]) -> float:
    if before.shape != after.shape:  # the pixel format has changed
        return 1.0
    rows = len(after)
    _, changed = compare(after.reshape(rows, -1), before.reshape(rows, -1), None, _CHANGED_LEVELS)
    return changed / after.size


def _are_comparable(before: _Snapshot, after: _Snapshot) -> bool:
    """Returns whether the corners of *before* can be searched for in *after*. A dark or dazzled
    frame has other corners, wherever the camera points."""
    if len(before.corners) < _MIN_CORNERS:
        return False

    darker, brighter = sorted([before.samples.mean(), after.samples.mean()])
    has_similar_light = brighter <= _MAX_BRIGHTNESS_RATIO * darker
    has_texture = after.is_textured.sum() >= _MIN_TEXTURE_SHARE * before.is_textured.sum()
    width, height = np.ptp(before.corners, axis=0) / before.detail.shape[::-1]
    is_spread = width >= _MIN_SPREAD_WIDTH or width * height >= _MIN_SPREAD_AREA
    return bool(is_spread and has_texture and has_similar_light)


def _flow(before: _Snapshot, after: _Snapshot, info: FrameInfo) -> _Flow | None:
    """Follows the corners of *before*; None if the frames cannot be compared."""
    import cv2

    if not _are_comparable(before, after):
        return None

    # Checked apart from the flow, which is slow, and which a large object nearby drags along.
    corners = before.corners
    columns, rows = corners.astype(int).T
    difference = cv2.blur(cv2.absdiff(before.detail, after.detail), _FLOW_WINDOW)
    is_unchanged = difference[rows, columns] < _UNCHANGED_LEVELS
    scale = info.width / after.detail.shape[1]
    if is_unchanged.mean() > _MAX_IN_PLACE_SHARE:
        return _Flow(corners * scale, is_unchanged, is_unchanged, scale)

    positions, is_found, errors = cv2.calcOpticalFlowPyrLK(
        before.detail,
        after.detail,
        corners,
        corners.copy(),
        winSize=_FLOW_WINDOW,
        maxLevel=_FLOW_LEVELS,
    )
    is_followed = (is_found.ravel() > 0) & (errors.ravel() < _MAX_FLOW_ERROR)
    shifts = np.linalg.norm(positions - corners, axis=1)
    is_in_place = (is_followed & (shifts < _MAX_SHAKE)) | is_unchanged

    # Before a plain background, all corners belong to objects, which go their own ways.
    is_abrupt = _changed_share(before.samples, after.samples) >= _ABRUPT_SHARE
    if not is_abrupt and not _move_together(corners, positions, is_followed):
        is_in_place[:] = True

    shift = math.inf
    if is_followed.sum() >= _MIN_CORNERS:
        shift = float(np.percentile(shifts[is_followed], _FAST_PERCENTILE)) / after.detail.shape[1]
    return _Flow(corners * scale, is_followed | is_unchanged, is_in_place, scale, shift)


def _move_together(
    corners: NDArray[Any], positions: NDArray[Any], is_followed: NDArray[np.bool_]
) -> bool:
    """Returns whether one shift and zoom takes most *corners* ``[n, 2]`` to their *positions*."""
    import cv2

    min_count = _MIN_COHERENT_SHARE * len(corners)
    if is_followed.sum() < min_count:
        return False
    _, inliers = cv2.estimateAffinePartial2D(
        corners[is_followed], positions[is_followed], ransacReprojThreshold=_MAX_SHAKE / 2
    )
    return inliers is not None and bool(inliers.sum() >= min_count)
