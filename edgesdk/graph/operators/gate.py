"""Implements the motion gate, which passes only frames in which something moves."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.core.motion import Blob, compare, find_objects, measure_lighting, normalise
from edgesdk.graph.frames import FrameInfo, FrameView, camera_detections_of
from edgesdk.graph.operators.gate_areas import GateAreas
from edgesdk.graph.operators.geometry import Points
from edgesdk.graph.operators.motion_images import SIDE, small_grey
from edgesdk.support.time_units import MILLISECOND, SECOND

DEFAULT_THRESHOLD = 0.004
_DEFAULT_SENSITIVITY = 10
# A gate that must pass frames more often than this cannot work with those of an idle camera.
_MIN_IDLE_INTERVAL_NS = 5 * SECOND
_BRIEF_OPENING_NS = 2 * SECOND

# A frame with a side above _LARGE_FRAME_SIDE gets a finer copy, with one pixel for each cell of
# _CELL_SIDE pixels, as a 768x576 frame has. An 80 px person would otherwise be a single pixel of a
# 4K frame's copy. The threshold then refers to _REFERENCE_PIXELS, the size of the usual copy.
_LARGE_FRAME_SIDE = 1024
_CELL_SIDE = 9.6
_MAX_COPY_SIDE = 400
_REFERENCE_PIXELS = 80 * 60

_REFERENCE_AGE_NS = 500 * MILLISECOND  # of the image with which a frame is compared

# In fine cells, streaks of rain can be as large as a distant person. Rain shows as _RAIN_SPECKS
# specks or more, and a small object must then be seen in _RAIN_FRAMES consecutive frames.
_RAIN_SPECKS = 20
_RAIN_FRAMES = 3
_MAX_SIZES_PER_SECOND = 6.0  # the speed of such an object, in its own size
_MIN_INTERVAL_S = 0.2  # it may travel for this long, even if its frames are closer together

# Learning the background is expensive, so it skips frames. The intervals are uneven, or a lamp
# flickering in step with them would always be seen in one state.
_LEARNING_INTERVALS_NS = tuple(ms * MILLISECOND for ms in (130, 90, 170, 110, 150))
# The share of time for which a pixel must have a value for that value to become background.
_BACKGROUND_SHARE = 0.1
# The cap keeps one frame after a long gap from becoming background.
_MAX_LEARNING_RATE = _BACKGROUND_SHARE / 2
# While a detector follows moving objects, the intervals are this many times longer: about a second.
_BUSY_INTERVAL_FACTOR = 7
# With sparser frames or a shorter `adapt`, the pauses would all be alike, and could be in step with
# a lamp.
_MAX_BUSY_FRAME_INTERVAL_NS = 300 * MILLISECOND
_MIN_BUSY_ADAPT_NS = 3 * SECOND

_MIN_CONTRAST_GAIN = 0.6
_MAX_CONTRAST_GAIN = 1.6
_DARK_LEVEL = 30.0  # a frame darker than this grey level is brightened to it
_MAX_DARKNESS_GAIN = 4.0


class _TimedImage(NamedTuple):
    captured_ns: int
    image: NDArray[np.uint8]


class _TimedBlobs(NamedTuple):
    """Holds a frame's connected areas of motion."""

    captured_ns: int
    blobs: Sequence[Blob]


class Gate:
    """Passes frames that contain a sufficiently large moving object.

    The frame is reduced to a small grey copy and normalised for lighting: each row's median is
    subtracted (flickering lamps darken rows) and the contrast is held at its running mean. A pixel
    moves if it differs from the copy of half a second ago and is foreground for OpenCV's MOG2
    (Zivkovic, 2004), which learns the recurring values of leaves, screens and signs. So neither an
    object that has stopped nor the place that it left counts as motion. Only the largest connected
    component counts, because noise, rain and snow make many small ones. Large frames are
    compared in finer cells, to notice distant people; in rain, these must last for three frames.

    While it sees motion and :meth:`expect_motion` confirms that, it examines only about one frame
    per second, and passes the others.

    With *passes_detections*, any of the camera's own detections counts as motion.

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
        passes_detections: bool = False,
    ) -> None:
        self._passes_detections = passes_detections
        self._threshold = threshold
        self._hold_ns = hold_ns
        self._sensitivity = sensitivity
        self._adapt_ns = adapt_ns
        self._every_ns = every_ns
        self._polygons = zone, ignore, ignore_until_entered
        self._areas: GateAreas | None = None  # if there are any polygons
        self._pixel_count = 0  # of which the threshold is a fraction

        self._background: Any = None  # OpenCV's MOG2 model
        self._mean_contrast = 0.0
        self._mean_brightness = 0.0
        self._learning_intervals_ns = deque(_LEARNING_INTERVALS_NS)  # the current one is first
        self._recent_images: deque[_TimedImage] = deque()  # those that the background has learnt
        self._recent_blobs: deque[_TimedBlobs] = deque(maxlen=_RAIN_FRAMES)

        self._incarnation = 0
        self._first_frame_ns = 0
        self._last_frame_ns = 0
        self._last_motion_ns = 0
        self._last_pass_ns = 0
        self._open_until_ns = 0
        self._moving_area: tuple[int, ...] | None = None  # of the last examined view, if it moved
        self._expected_motion_ns: int | None = None
        self._unexamined_count = 0  # of the frames since the last examined one

    @property
    def still_ns(self) -> int:
        """Returns the capture time from the last motion to the last frame; 0 during the hold."""
        elapsed_ns = self._last_frame_ns - self._last_motion_ns
        return elapsed_ns if elapsed_ns >= self._hold_ns else 0

    @property
    def needs_every_frame(self) -> bool:
        """Returns whether the camera must not idle: the gate notices changes that a capture worker
        would miss, or must pass frames more often than an idle camera delivers them."""
        if self._threshold < DEFAULT_THRESHOLD or self._sensitivity < _DEFAULT_SENSITIVITY:
            return True
        return self._every_ns is not None and self._every_ns < _MIN_IDLE_INTERVAL_NS

    def counted_pixels(self, shape: tuple[int, int]) -> NDArray[np.bool_]:
        """Marks where motion opens the gate, in an image of the whole frame that has *shape*."""
        return GateAreas(FrameView(np.zeros(shape, np.uint8)), shape, *self._polygons).counted

    def open_briefly(self, now_ns: int) -> None:
        """Passes the frames of the next moments, though nothing moves. A still camera delivers few,
        and a tracker needs two to confirm an object."""
        self._open_until_ns = now_ns + _BRIEF_OPENING_NS

    def expect_motion(self, now_ns: int) -> None:
        """Notes that known objects were moving just before the frame captured at *now_ns*."""
        self._expected_motion_ns = now_ns

    def step(self, view: FrameView, info: FrameInfo) -> bool:
        now_ns = info.capture_mono_ns
        has_objects = self._passes_detections and bool(camera_detections_of(view))
        is_expected = now_ns == self._expected_motion_ns
        if has_objects or (is_expected and self._may_assume_motion(view, info)):
            self._unexamined_count += 1
            self._last_frame_ns = now_ns
            self._last_motion_ns = now_ns
            return self._pass(now_ns)

        follows_unexamined_frames = self._unexamined_count > 0
        self._unexamined_count = 0
        self._moving_area = None
        grey = self._grey_copy(view)
        is_new_stream = (
            not self._recent_images
            or self._recent_images[0].image.shape != grey.shape
            or self._incarnation != info.incarnation
            or now_ns < self._last_frame_ns
        )
        self._incarnation = info.incarnation
        self._last_frame_ns = now_ns

        if is_new_stream:
            self._restart(grey, view, now_ns)
            return self._pass(now_ns)
        if self._has_motion(grey, now_ns):
            self._moving_area = view.area
            self._last_motion_ns = now_ns
            return self._pass(now_ns)
        if follows_unexamined_frames:  # an object may have turned, and be back where it was seen
            self._last_motion_ns = now_ns
            return self._pass(now_ns)
        if now_ns - self._last_motion_ns < self._hold_ns or now_ns < self._open_until_ns:
            return self._pass(now_ns)
        if self._every_ns is not None and now_ns - self._last_pass_ns >= self._every_ns:
            return self._pass(now_ns)
        return False

    def _may_assume_motion(self, view: FrameView, info: FrameInfo) -> bool:
        """Returns whether a frame that is expected to have motion need not be examined."""
        zone, _, ignore_until_entered = self._polygons
        # The objects may be outside a zone, and one that enters an area must be seen at its border.
        if zone is not None or ignore_until_entered or self._adapt_ns < _MIN_BUSY_ADAPT_NS:
            return False

        now_ns = info.capture_mono_ns
        follows_closely = 0 <= now_ns - self._last_frame_ns <= _MAX_BUSY_FRAME_INTERVAL_NS
        is_same_stream = info.incarnation == self._incarnation and view.area == self._moving_area
        if not follows_closely or not is_same_stream:
            return False

        # A new background learns quickly. After a longer pause, the cap would leave it behind.
        pause_ns = now_ns - self._recent_images[-1].captured_ns
        if pause_ns >= _MAX_LEARNING_RATE * self._memory_ns(now_ns):
            return False

        # Frames are left out in pairs, so that a lamp that is on in every second one is learnt.
        is_within_pair = self._unexamined_count % 2 == 1
        return is_within_pair or pause_ns < _BUSY_INTERVAL_FACTOR * self._learning_intervals_ns[0]

    def _grey_copy(self, view: FrameView) -> NDArray[np.uint8]:
        """Returns the small grey copy of *view* in which motion is measured."""
        x1, y1, x2, y2 = view.area
        longest_side = max(x2 - x1, y2 - y1)
        uses_fine_cells = longest_side > _LARGE_FRAME_SIDE and self._threshold <= DEFAULT_THRESHOLD
        side = min(_MAX_COPY_SIDE, round(longest_side / _CELL_SIDE)) if uses_fine_cells else SIDE
        return small_grey(view, side, without_streaks=uses_fine_cells)

    def _restart(self, grey: NDArray[np.uint8], view: FrameView, now_ns: int) -> None:
        """Discards the background model, and starts a new one from this frame."""
        import cv2

        self._first_frame_ns = now_ns
        self._open_until_ns = 0
        self._mean_contrast = 0.0
        self._recent_blobs.clear()
        if any(self._polygons):
            self._areas = GateAreas(view, grey.shape, *self._polygons)

        image = self._normalise_lighting(grey, learning_rate=1.0)
        self._background = cv2.createBackgroundSubtractorMOG2(varThreshold=25, detectShadows=False)
        self._background.setBackgroundRatio(1 - _BACKGROUND_SHARE)
        self._background.apply(image)
        self._recent_images = deque([_TimedImage(now_ns, image)])

        self._pixel_count = image.size if self._areas is None else self._areas.zone_pixels
        if max(image.shape) > SIDE:
            self._pixel_count = min(self._pixel_count, _REFERENCE_PIXELS)

        # With `every`, the first frame starts the hold. Otherwise the results would rest on this
        # single frame until the next one is due.
        self._last_motion_ns = now_ns - self._hold_ns if self._every_ns is None else now_ns

    def _has_motion(self, grey: NDArray[np.uint8], now_ns: int) -> bool:
        """Returns whether a sufficiently large object moves, and updates the background model."""
        self._recent_blobs.append(_TimedBlobs(now_ns, ()))
        since_learning_ns = now_ns - self._recent_images[-1].captured_ns
        is_learning = since_learning_ns >= self._learning_intervals_ns[0]
        learning_rate = self._learning_rate(since_learning_ns, now_ns) if is_learning else 0.0
        image = self._normalise_lighting(grey, learning_rate)
        changed, changed_count = self._changed_pixels(image, now_ns)

        # A moving object changes two areas: its old position, which is background, and its new one.
        min_pixels = self._threshold * self._pixel_count / 2
        if is_learning:
            self._recent_images.append(_TimedImage(now_ns, image))
            self._learning_intervals_ns.rotate()
        elif changed_count <= min_pixels:
            return False

        foreground = self._background.apply(image, learningRate=learning_rate)
        if changed_count <= min_pixels:
            return False
        return self._contains_object(changed, foreground, min_pixels, now_ns)

    def _learning_rate(self, since_learning_ns: int, now_ns: int) -> float:
        return min(_MAX_LEARNING_RATE, since_learning_ns / self._memory_ns(now_ns))

    def _memory_ns(self, now_ns: int) -> float:
        """Returns the time over which the background is averaged, which is shorter at first."""
        return min(2 * (now_ns - self._first_frame_ns), self._adapt_ns / _BACKGROUND_SHARE)

    def _changed_pixels(
        self, image: NDArray[np.uint8], now_ns: int
    ) -> tuple[NDArray[np.uint8], int]:
        """Marks and counts the watched pixels that differ from those of half a second ago."""
        images = self._recent_images
        while len(images) > 1 and images[1].captured_ns <= now_ns - _REFERENCE_AGE_NS:
            images.popleft()

        watched = None if self._areas is None else self._areas.watched_pixels(now_ns)
        return compare(image, images[0].image, watched, self._sensitivity)

    def _contains_object(
        self,
        changed: NDArray[np.uint8],
        foreground: NDArray[np.uint8],
        min_pixels: float,
        now_ns: int,
    ) -> bool:
        """Returns whether the changed foreground has a blob above *min_pixels* that is not rain."""
        blobs, solid_mask, speck_count = find_objects(changed, foreground, min_pixels)
        if not blobs:
            return False

        if self._areas is not None:
            self._areas.update_entries(solid_mask, now_ns)
        if max(changed.shape) <= SIDE:  # only in fine cells can rain look like an object
            return True

        self._recent_blobs[-1] = _TimedBlobs(now_ns, blobs)
        is_raining = speck_count >= _RAIN_SPECKS
        is_large = max(blob.area for blob in blobs) > self._threshold * changed.size
        return not is_raining or is_large or _persists(self._recent_blobs)

    def _normalise_lighting(
        self, grey: NDArray[np.uint8], learning_rate: float
    ) -> NDArray[np.uint8]:
        """Subtracts each row's median from *grey*, and scales it to the mean contrast. The running
        means of contrast and brightness are updated with *learning_rate*."""
        areas = self._areas
        counted = None if areas is None else (areas.counted, areas.row_medians(grey))
        medians, brightness, contrast = measure_lighting(grey, counted)

        contrast = max(contrast, 1.0)
        self._mean_contrast += learning_rate * (contrast - self._mean_contrast)
        contrast_gain = self._mean_contrast / contrast
        contrast_gain = min(max(contrast_gain, _MIN_CONTRAST_GAIN), _MAX_CONTRAST_GAIN)

        self._mean_brightness += learning_rate * (brightness - self._mean_brightness)
        darkness_gain = _DARK_LEVEL / max(self._mean_brightness, 1.0)
        darkness_gain = min(max(darkness_gain, 1.0), _MAX_DARKNESS_GAIN)

        return normalise(grey, medians, contrast_gain * darkness_gain)

    def _pass(self, now_ns: int) -> bool:
        self._last_pass_ns = now_ns
        return True


def _persists(frames: Sequence[_TimedBlobs]) -> bool:
    """Returns whether one object has a blob in each of *frames*. A blob continues one of the
    previous frame if an object of its size could have travelled between them."""
    previous_ns, survivors = frames[0]
    for captured_ns, blobs in list(frames)[1:]:
        interval_s = max((captured_ns - previous_ns) / 1e9, _MIN_INTERVAL_S)
        max_sizes = _MAX_SIZES_PER_SECOND * interval_s
        survivors = [blob for blob in blobs if _continues(blob, survivors, max_sizes)]
        previous_ns = captured_ns
    return len(survivors) > 0


def _continues(blob: Blob, earlier_blobs: Sequence[Blob], max_sizes: float) -> bool:
    """Returns whether one of *earlier_blobs* is within *max_sizes* times their size of *blob*."""
    for earlier in earlier_blobs:
        distance = math.sqrt((blob.x - earlier.x) ** 2 + (blob.y - earlier.y) ** 2)
        if distance < max_sizes * math.sqrt(min(blob.area, earlier.area)):
            return True
    return False
