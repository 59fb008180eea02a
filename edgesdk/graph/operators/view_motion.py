"""Notices when the whole view moves, as when a camera pans, tilts or zooms.

Corners of an earlier frame are followed by optical flow, in small copies without their lighting.
The view has moved if hardly any of them is still in its place. Detected objects are left out, so a
crowd or a lorry that fills the frame is not taken for a moving view.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.operators.motion_images import small_grey
from edgesdk.support.time_units import SECOND

_REFERENCE_NS = 3 * SECOND  # a slow pan adds up over this time
_STALE_NS = 15 * SECOND  # after a longer gap, the light may have changed everything
_HOLD_NS = SECOND  # for the tracks to settle
_STILL_NS = SECOND
_STEADY_NS = 10 * SECOND
_MAX_PENDING = 64
_MAX_REMEMBERED = 128
_NO_BOXES = np.zeros((0, 4))

# A few pixels rule out motion in most frames, at a tenth of the cost.
_SAMPLES = (32, 18)
_CHANGED_LEVELS = 6
_CHANGED_SAMPLES = 0.15
# Objects seldom change more of them. With fewer, frames are compared only at this interval.
_ABRUPT_SAMPLES = 0.4
_COMPARISON_NS = SECOND * 3 // 20

# Lengths are in pixels of the copy.
_SIDE = 160
_LIGHT_WINDOW = (9, 9)
_TEXTURE = 3.0  # grey levels by which a corner's surroundings must vary, unlike noise
_CONTRAST = 50.0  # grey levels of a copy per unit of that variation
_MAX_CORNERS = 60
_CORNER_QUALITY = 0.05
_CORNER_DISTANCE = 12
_FLOW_WINDOW = (11, 11)
_FLOW_LEVELS = 3
_FLOW_ERROR = 22.0  # grey levels; above it, a corner was not found again
_UNCHANGED = 8.0  # grey levels; below it, a corner's surroundings are the same
_MOVED = 2.0  # a camera that shakes less than this stands still
_BOX_MARGIN = 5

_LIGHT_CHANGE = 2.0  # the factor in brightness beyond which two frames are not compared
_KEPT_TEXTURE = 0.25
_MIN_CORNERS = 10
_IN_PLACE = 0.2  # of the corners, at most: a clock in the image, or the centre of a zoom
_TOGETHER = 0.6  # of the corners, at least, in a gradual pan or zoom
_FOLLOWED = 0.4  # of the corners, at least, in a change that is no cut


@dataclass
class _Copy:
    """Holds a frame's *detail*, uint8 ``[h, w]``, and where it *is_textured*, as a uint8 mask."""

    captured_ns: int
    stream: tuple[int, int, int]  # incarnation, width and height
    samples: NDArray[np.uint8]
    detail: NDArray[np.uint8]
    is_textured: NDArray[np.uint8]

    @classmethod
    def of(cls, view: FrameView, info: FrameInfo, samples: NDArray[np.uint8]) -> _Copy:
        import cv2

        grey = small_grey(view, _SIDE).astype(np.float32)
        detail = grey - cv2.blur(grey, _LIGHT_WINDOW)
        variation = cv2.blur(np.abs(detail), _LIGHT_WINDOW)
        normalised = np.clip(128 + _CONTRAST * detail / (variation + _TEXTURE), 0, 255)
        is_textured = (variation > _TEXTURE).astype(np.uint8)
        stream = _stream_of(info)
        return cls(info.capture_mono_ns, stream, samples, normalised.astype(np.uint8), is_textured)

    @cached_property
    def corners(self) -> NDArray[np.float32]:
        """Returns positions ``[n, 2]``."""
        import cv2

        corners = cv2.goodFeaturesToTrack(
            self.detail, _MAX_CORNERS, _CORNER_QUALITY, _CORNER_DISTANCE, mask=self.is_textured
        )
        return np.asarray(() if corners is None else corners, np.float32).reshape(-1, 2)


class _Flow(NamedTuple):
    """Holds the *corners* ``[n, 2]`` of an earlier frame, in pixels of the frame, and whether each
    *is_followed* to a later one and *is_in_place* there. *scale* is the copy's pixel size."""

    corners: NDArray[np.float32]
    is_followed: NDArray[np.bool_]
    is_in_place: NDArray[np.bool_]
    scale: float

    @property
    def is_continuous(self) -> bool:
        return bool(self.is_followed.mean() >= _FOLLOWED)

    def has_moved(self, boxes: NDArray[Any]) -> bool:
        """Returns whether the corners outside *boxes* ``[n, 4]`` have left their places."""
        margin = _BOX_MARGIN * self.scale
        corners = self.corners[:, None]
        is_in_box = (corners >= boxes[:, :2] - margin) & (corners <= boxes[:, 2:] + margin)
        is_in_place = self.is_in_place[~is_in_box.all(axis=2).any(axis=1)]
        return len(is_in_place) >= _MIN_CORNERS and bool(is_in_place.mean() <= _IN_PLACE)


class _Change(NamedTuple):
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
    """

    def __init__(self) -> None:
        import cv2  # noqa: F401 - on the first frame, it would stall all cameras

        self.is_pan = False
        self._has_been_still = False
        self._reference: _Copy | None = None
        self._observed_ns = 0
        self._compared_ns = 0
        self._steady_ns: int | None = None  # when the view last resembled an earlier one
        self._changes: deque[_Change] = deque(maxlen=_MAX_PENDING)
        # Of recent frames, with their capture times.
        self._boxes: deque[tuple[int, NDArray[Any]]] = deque(maxlen=_MAX_REMEMBERED)
        self._moved_ns: int | None = None

    def observe(self, view: FrameView, info: FrameInfo) -> None:
        """Compares a frame with a recent one."""
        now_ns = info.capture_mono_ns
        samples = _samples(view)
        reference = self._reference
        is_recent = 0 <= now_ns - self._observed_ns <= _STALE_NS
        self._observed_ns = now_ns
        if reference is None or reference.stream != _stream_of(info) or not is_recent:
            self._reference = _Copy.of(view, info, samples)
            self._changes.clear()
            return

        changed = _changed_share(reference.samples, samples)
        if changed < _ABRUPT_SAMPLES and 0 <= now_ns - self._compared_ns < _COMPARISON_NS:
            return
        self._compared_ns = now_ns

        current = _Copy.of(view, info, samples) if changed >= _CHANGED_SAMPLES else None
        flow = None if current is None else _flow(reference, current, info)
        if flow is not None and flow.has_moved(_NO_BOXES):
            self._note_change(flow, reference.captured_ns, now_ns)
        elif current is None or flow is not None:
            self._steady_ns = now_ns
            age_ns = now_ns - reference.captured_ns
            self._has_been_still |= age_ns >= _STILL_NS
            if age_ns < _REFERENCE_NS:
                return
        self._reference = current or _Copy.of(view, info, samples)

    def _note_change(self, flow: _Flow, reference_ns: int, now_ns: int) -> None:
        # Frames that never resemble each other, such as noise, are not a view that moves.
        if flow.is_continuous:
            self._steady_ns = now_ns
        if self._steady_ns is not None and now_ns - self._steady_ns <= _STEADY_NS:
            self._changes.append(_Change(reference_ns, now_ns, flow, self._has_been_still))

    def moves(self, boxes: NDArray[Any], info: FrameInfo) -> bool:
        """Returns whether the view moves in an observed frame, or has just moved. *boxes*
        ``[n, 4]`` are the frame's tracked objects."""
        now_ns = info.capture_mono_ns
        while self._changes and self._changes[0].captured_ns <= now_ns:
            change = self._changes.popleft()
            earlier = [old for time_ns, old in self._boxes if time_ns == change.reference_ns]
            if change.flow.has_moved(np.concatenate([*earlier, boxes])):
                is_cut = not change.flow.is_continuous and not self._is_moving(now_ns)
                self.is_pan = change.was_still and not is_cut
                self._moved_ns = now_ns
        self._boxes.append((now_ns, boxes))
        return self._is_moving(now_ns)

    def _is_moving(self, now_ns: int) -> bool:
        return self._moved_ns is not None and 0 <= now_ns - self._moved_ns <= _HOLD_NS


def _stream_of(info: FrameInfo) -> tuple[int, int, int]:
    return info.incarnation, info.width, info.height


def _samples(view: FrameView) -> NDArray[np.uint8]:
    import cv2

    source = (view if view.reduced is None else view.reduced.small_view(view.area)).source
    pixels = source if isinstance(source, np.ndarray) else source.luma
    return np.asarray(cv2.resize(pixels, _SAMPLES, interpolation=cv2.INTER_NEAREST), np.uint8)


def _changed_share(before: NDArray[np.uint8], after: NDArray[np.uint8]) -> float:
    import cv2

    if before.shape != after.shape:  # the pixel format has changed
        return 1.0
    return int(np.count_nonzero(cv2.absdiff(before, after) > _CHANGED_LEVELS)) / after.size


def _flow(before: _Copy, after: _Copy, info: FrameInfo) -> _Flow | None:
    """Follows the corners of *before*; None if the frames cannot be compared."""
    import cv2

    # A dark or dazzled frame has other corners, wherever the camera points.
    darker, brighter = sorted([before.samples.mean(), after.samples.mean()])
    has_texture = after.is_textured.sum() >= _KEPT_TEXTURE * before.is_textured.sum()
    corners = before.corners
    if len(corners) < _MIN_CORNERS or not has_texture or brighter > _LIGHT_CHANGE * darker:
        return None

    # Checked apart from the flow, which is slow, and which a large object nearby drags along.
    columns, rows = corners.astype(int).T
    difference = cv2.blur(cv2.absdiff(before.detail, after.detail), _FLOW_WINDOW)
    is_unchanged = difference[rows, columns] < _UNCHANGED
    scale = info.width / after.detail.shape[1]
    if is_unchanged.mean() > _IN_PLACE:
        return _Flow(corners * scale, is_unchanged, is_unchanged, scale)

    positions, is_found, errors = cv2.calcOpticalFlowPyrLK(
        before.detail,
        after.detail,
        corners,
        corners.copy(),
        winSize=_FLOW_WINDOW,
        maxLevel=_FLOW_LEVELS,
    )
    is_followed = (is_found.ravel() > 0) & (errors.ravel() < _FLOW_ERROR)
    is_near = np.linalg.norm(positions - corners, axis=1) < _MOVED
    is_in_place = (is_followed & is_near) | is_unchanged

    # Before a plain background, all corners belong to objects, which go their own ways.
    is_abrupt = _changed_share(before.samples, after.samples) >= _ABRUPT_SAMPLES
    if not is_abrupt and not _move_together(corners, positions, is_followed):
        is_in_place[:] = True
    return _Flow(corners * scale, is_followed | is_unchanged, is_in_place, scale)


def _move_together(
    corners: NDArray[Any], positions: NDArray[Any], is_followed: NDArray[np.bool_]
) -> bool:
    """Returns whether one shift and zoom takes most *corners* ``[n, 2]`` to their *positions*."""
    import cv2

    required = _TOGETHER * len(corners)
    if is_followed.sum() < required:
        return False
    _, fits = cv2.estimateAffinePartial2D(
        corners[is_followed], positions[is_followed], ransacReprojThreshold=_MOVED / 2
    )
    return fits is not None and bool(fits.sum() >= required)
