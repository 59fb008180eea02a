"""Implements the motion gate, which passes only frames in which something moves."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.operators.gate_areas import GateAreas
from edgesdk.graph.operators.geometry import Points
from edgesdk.graph.operators.motion_images import SIDE, small_grey

# Frames longer than _LARGE are compared in cells of _CELL pixels instead, as a 768x576 frame is.
# An 80 px person would otherwise be a single pixel of a 4K frame's copy.
_LARGE, _CELL, _MAX_SIDE = 1024, 9.6, 400
DEFAULT_THRESHOLD = 0.004
_USUAL_SENSITIVITY = 10
_RARE_NS = 5_000_000_000
_REFERENCE_PIXELS = 80 * 60
_SQUARE = np.ones((2, 2), np.uint8)  # pixels that must move together
# In fine cells, streaks of rain can be as large as a distant person. Rain shows as this many
# specks, and a small object must then be seen in consecutive frames.
_RAIN_SPECKS, _RAIN_FRAMES = 20, 3
_SPEED, _SHORTEST_S = 6.0, 0.2  # of such an object, in its own sizes per second
_NO_BLOBS = np.zeros((0, 3))
_RECENT_NS = 500_000_000
# Learning is expensive, so it skips frames. The pattern is uneven, or a lamp flickering in step
# with it would always be seen in one state.
_LEARNS_NS = (130_000_000, 90_000_000, 170_000_000, 110_000_000, 150_000_000)
_DARK, _GAIN_MAX = 30.0, 4.0  # a frame darker than this grey level is brightened to it
# the fraction of time for which a pixel must have a value for it to become background
_COMMON = 0.1


class Gate:
    """Passes frames that contain a sufficiently large moving object.

    The frame is reduced to a small grey copy and normalised for lighting: each row's median is
    subtracted (flickering lamps darken rows) and the contrast is held at its running mean. A pixel
    moves if it differs from the copy of half a second ago and is foreground for OpenCV's MOG2
    (Zivkovic, 2004), which learns the recurring values of leaves, screens and signs. So neither an
    object that has stopped nor the place that it left counts as motion. Only the largest connected
    component counts, because noise, rain and snow make many small ones. Large frames are
    compared in finer cells, to notice distant people; in rain, these must last for three frames.

    The first frame passes, and so does the first after the source reconnected, changed its size, or
    its clock went back. Time is capture time: missing frames affect only the age of earlier ones.
    """

    def __init__(
        self,
        *,
        threshold: float,
        hold_ns: int,
        sensitivity: float,
        adapt_ns: int,
        every_ns: int | None,
        zone: Points | None,
        ignore: Sequence[Points] = (),
        ignore_until_entered: Sequence[Points] = (),
    ) -> None:
        self._threshold = threshold
        self._hold_ns = hold_ns
        self._sensitivity = sensitivity
        self._adapt_ns = adapt_ns
        self._every_ns = every_ns
        self._polygons = zone, ignore, ignore_until_entered
        self._areas: GateAreas | None = None  # if there are any polygons
        self._background: Any = None
        self._contrast = self._light = 0.0
        self._intervals_ns = deque(_LEARNS_NS)
        self._recent: deque[tuple[int, NDArray[np.uint8]]] = deque()  # time and image
        self._last_frame: tuple[int, int] = (0, 0)  # incarnation and time of the last frame
        self._pixels = 0  # the pixels that count: all, or those inside the zone
        self._first_frame_ns = 0  # the time of the first frame
        self._blobs: deque[tuple[int, NDArray[Any]]] = deque(maxlen=_RAIN_FRAMES)
        self._moved_ns = 0
        self._passed_ns = 0

    @property
    def still_ns(self) -> int:
        """Returns the capture time from the last motion to the last frame; 0 during the hold."""
        elapsed_ns = self._last_frame[1] - self._moved_ns
        return elapsed_ns if elapsed_ns >= self._hold_ns else 0

    @property
    def needs_every_frame(self) -> bool:
        """Returns whether it notices changes that a capture worker would miss, or passes frames
        more often than an idle camera has any."""
        is_sensitive = self._threshold < DEFAULT_THRESHOLD or self._sensitivity < _USUAL_SENSITIVITY
        return is_sensitive or (self._every_ns is not None and self._every_ns < _RARE_NS)

    def counted_pixels(self, shape: tuple[int, int]) -> NDArray[np.bool_]:
        """Marks where motion opens the gate, in an image of the whole frame that has *shape*."""
        return GateAreas(FrameView(np.zeros(shape, np.uint8)), shape, *self._polygons).counted

    def step(self, view: FrameView, info: FrameInfo) -> bool:
        now = info.capture_mono_ns
        x1, y1, x2, y2 = view.area
        longest = max(x2 - x1, y2 - y1)
        large = longest > _LARGE and self._threshold <= DEFAULT_THRESHOLD
        side = min(_MAX_SIDE, round(longest / _CELL)) if large else SIDE
        small = small_grey(view, side, without_streaks=large)
        incarnation, before = self._last_frame
        self._last_frame = (info.incarnation, now)
        if (
            not self._recent
            or self._recent[0][1].shape != small.shape
            or incarnation != info.incarnation
            or now < before
        ):
            self._begin(small, view, now)
            return self._pass(now)
        if self._moves(small, now):
            self._moved_ns = now
            return self._pass(now)
        if now - self._moved_ns < self._hold_ns:
            return self._pass(now)
        if self._every_ns is not None and now - self._passed_ns >= self._every_ns:
            return self._pass(now)
        return False

    def _begin(self, small: NDArray[np.uint8], view: FrameView, now: int) -> None:
        import cv2

        self._first_frame_ns = now
        self._contrast = 0.0
        self._blobs.clear()
        if any(self._polygons):
            self._areas = GateAreas(view, small.shape, *self._polygons)
        image = self._without_light(small, 1.0)
        self._background = cv2.createBackgroundSubtractorMOG2(varThreshold=25, detectShadows=False)
        self._background.setBackgroundRatio(1 - _COMMON)
        self._background.apply(image)
        self._recent = deque([(now, image)])
        self._pixels = image.size if self._areas is None else self._areas.zone_pixels
        if max(image.shape) > SIDE:
            self._pixels = min(self._pixels, _REFERENCE_PIXELS)
        # Results that are kept current must not rest on a single frame until the next is due.
        self._moved_ns = now - self._hold_ns if self._every_ns is None else now

    def _moves(self, small: NDArray[np.uint8], now: int) -> bool:
        """Returns whether a sufficiently large object moves, and updates the background model."""
        import cv2

        self._blobs.append((now, _NO_BLOBS))
        elapsed_ns = now - self._recent[-1][0]
        learns = elapsed_ns >= self._intervals_ns[0]
        # Learn faster at first. The cap keeps one frame after a long gap from becoming background.
        memory_ns = min(2 * (now - self._first_frame_ns), self._adapt_ns / _COMMON)
        weight = min(_COMMON / 2, elapsed_ns / memory_ns) if learns else 0.0
        image = self._without_light(small, weight)
        while len(self._recent) > 1 and self._recent[1][0] <= now - _RECENT_NS:
            self._recent.popleft()
        moved = (cv2.absdiff(image, self._recent[0][1]) > self._sensitivity).view(np.uint8)
        if self._areas is not None:
            moved &= self._areas.watched(now)
        # A moving object changes two areas: its old position, which is background, and its new one.
        min_pixels = self._threshold * self._pixels / 2
        if learns:
            self._recent.append((now, image))
            self._intervals_ns.rotate()
        elif cv2.countNonZero(moved) <= min_pixels:
            return False
        moved &= self._background.apply(image, learningRate=weight)
        if cv2.countNonZero(moved) <= min_pixels:
            return False
        solid = np.asarray(cv2.morphologyEx(moved, cv2.MORPH_OPEN, _SQUARE), np.uint8)
        count, _, stats, centres = cv2.connectedComponentsWithStats(solid)
        blobs = np.column_stack([centres, stats[:, cv2.CC_STAT_AREA]])[1:]
        blobs = blobs[blobs[:, 2] > min_pixels]
        if self._areas is not None and len(blobs):
            self._areas.follow(solid, now)
        if max(image.shape) <= SIDE or not len(blobs):
            return len(blobs) > 0
        self._blobs[-1] = now, blobs
        is_raining = cv2.connectedComponents(moved)[0] - count >= _RAIN_SPECKS
        is_large = blobs[:, 2].max() > self._threshold * image.size
        return not is_raining or bool(is_large) or _persists(self._blobs)

    def _without_light(self, small: NDArray[np.uint8], weight: float) -> NDArray[np.uint8]:
        """Subtracts each row's median from an image, and scales it to its usual contrast."""
        import cv2

        if self._areas is None:
            counted = None
            middle = small.shape[1] // 2
            medians = np.partition(small, middle, axis=1)[:, middle, None]
        else:
            counted = self._areas.counted.view(np.uint8)
            medians = self._areas.row_medians(small)

        image = np.subtract(small, medians, dtype=np.float32)
        contrast = max(cv2.norm(image, cv2.NORM_L1, counted), 1.0)
        self._contrast += weight * (contrast - self._contrast)
        gain = min(max(self._contrast / contrast, 0.6), 1.6)
        self._light += weight * (cv2.mean(small, counted)[0] - self._light)
        gain *= min(max(_DARK / max(self._light, 1.0), 1.0), _GAIN_MAX)
        return np.clip(image * gain + 128, 0, 255).astype(np.uint8)

    def _pass(self, now: int) -> bool:
        self._passed_ns = now
        return True


def _persists(frames: Sequence[tuple[int, NDArray[Any]]]) -> bool:
    """Returns whether one object has a blob in each of *frames*, which are times with rows of
    centre x, centre y and area."""
    then_ns, reached = frames[0]
    for now_ns, blobs in list(frames)[1:]:
        distances = np.linalg.norm(blobs[:, None, :2] - reached[:, :2], axis=2)
        sizes = np.sqrt(np.minimum(blobs[:, None, 2], reached[:, 2]))
        seconds = max((now_ns - then_ns) / 1e9, _SHORTEST_S)
        then_ns, reached = now_ns, blobs[(distances < _SPEED * seconds * sizes).any(axis=1)]
    return len(reached) > 0
