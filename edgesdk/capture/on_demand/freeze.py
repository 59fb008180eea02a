"""Notices a sub-stream that goes on sending, but repeats one image.

By itself that looks like a still scene. Only the main stream can show that something has changed,
so a keyframe of it is decoded now and then, and more often while its packets are unusually large.
"""

from __future__ import annotations

import numpy as np

from edgesdk.capture.frames import DecodedFrame
from edgesdk.capture.on_demand.idle import PacketSizeMonitor
from edgesdk.capture.on_demand.substream import Substream
from edgesdk.capture.on_demand.thumbnails import Thumbnail, changed_pixels, thumbnail_of
from edgesdk.support.time_units import SECOND

__all__ = ["FreezeDetector"]

# Packet sizes can hide motion, so this must be shorter than a walk through the view.
_STILL_INTERVAL_NS = 39 * SECOND // 10
_ALERT_INTERVAL_NS = 9 * SECOND // 10
_ALERT_NS = 6 * SECOND
# An insect may be in one frame of the main stream, and in none of the sub-stream.
_CONFIRMATION_NS = SECOND // 2
# Of a thumbnail: more than a clock's digits, and as many as a person of 100 rows in 1080.
_MIN_PIXELS = 20


class FreezeDetector:
    """Compares the streams of one camera, across their connections. Not thread-safe.

    Attributes:
        is_frozen: Whether the sub-stream has missed a change, and has shown none since.
    """

    def __init__(self) -> None:
        self.is_frozen = False
        self._sizes = PacketSizeMonitor()
        self._checked_ns = 0
        self._alert_until_ns = 0
        self._is_suspect = False
        self._sub_thumbnail: Thumbnail | None = None
        # The last frame of the main stream that agreed with the sub-stream, while that is still.
        self._reference: Thumbnail | None = None

    def observe(self, main: DecodedFrame, substream: Substream) -> None:
        """Takes the main stream's next frame, once *substream* has its frames of that time."""
        if self._sizes.is_unusual(main.packet_bytes, is_key=main.key):
            self._alert_until_ns = main.taken_ns + _ALERT_NS
        if not self._is_due(main):
            return

        self._checked_ns = main.taken_ns
        sub_thumbnail = substream.newest_thumbnail()
        if sub_thumbnail is None:
            return

        previous = self._sub_thumbnail
        self._sub_thumbnail = sub_thumbnail
        if previous is not None and changed_pixels(previous, sub_thumbnail).sum() >= _MIN_PIXELS:
            self.is_frozen = False
            self._is_suspect = False
            self._reference = None
            self._alert_until_ns = main.taken_ns + _ALERT_NS  # it may freeze during this motion
        elif not self.is_frozen:
            self._compare(main, substream)

    def _is_due(self, main: DecodedFrame) -> bool:
        elapsed_ns = main.taken_ns - self._checked_ns
        if self._is_suspect:
            return elapsed_ns >= _CONFIRMATION_NS

        is_alert = self.is_frozen or main.taken_ns < self._alert_until_ns
        return main.key and elapsed_ns >= (_ALERT_INTERVAL_NS if is_alert else _STILL_INTERVAL_NS)

    def _compare(self, main: DecodedFrame, substream: Substream) -> None:
        thumbnail = thumbnail_of(main)
        was_suspect = self._is_suspect
        self._is_suspect = False
        if thumbnail is None:
            return

        if self._reference is None or not _misses_change(self._reference, thumbnail, substream):
            self._reference = thumbnail
        elif was_suspect:
            self.is_frozen = True
        else:
            self._is_suspect = True


def _misses_change(before: Thumbnail, after: Thumbnail, substream: Substream) -> bool:
    """Returns whether the main stream has changed where the sub-stream neither moves nor agrees."""
    is_missed = changed_pixels(before, after)
    if is_missed.sum() < _MIN_PIXELS:
        return False

    thumbnails = substream.thumbnails()
    if not thumbnails:
        return False
    has_moved = np.any([changed_pixels(thumbnails[0], other) for other in thumbnails], axis=0)
    if has_moved.sum() >= _MIN_PIXELS:
        return False

    is_missed &= changed_pixels(thumbnails[-1], after) & ~changed_pixels(thumbnails[-1], before)
    return bool(is_missed.sum() >= _MIN_PIXELS)
