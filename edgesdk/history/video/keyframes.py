"""Decodes the latest recorded keyframe of cameras that are not decoded live, for their previews."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from pathlib import Path

import numpy as np

from edgesdk.capture.recording.files import FRAME_ROW, FRAMES_FILE, hour_folder, video_name
from edgesdk.errors import CaptureError
from edgesdk.history.video.frames import pixels_in
from edgesdk.support.images.preview import PreviewFrame
from edgesdk.support.time_units import HOUR

_INTERVAL_S = 1.0
_TAIL_ROWS = 4096


class KeyframePreview:
    """Follows the recording in a camera's *folder* while :meth:`latest` is called. Thread-safe."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._frame: PreviewFrame | None = None
        self._reading = threading.Lock()
        self._due_s = 0.0

    def latest(self) -> PreviewFrame | None:
        """Returns the newest keyframe so far, and has the next one decoded. Never blocks."""
        if time.monotonic() >= self._due_s and self._reading.acquire(blocking=False):
            threading.Thread(target=self._update, name="keyframe", daemon=True).start()
        return self._frame

    def _update(self) -> None:
        try:
            with suppress(CaptureError, OSError):  # the file may lag behind its index
                self._frame = self._newest()
        finally:
            self._due_s = time.monotonic() + _INTERVAL_S
            self._reading.release()

    def _newest(self) -> PreviewFrame | None:
        for utc_ns in (time.time_ns(), time.time_ns() - HOUR):
            hour = hour_folder(self._folder, utc_ns)
            row = _last_keyframe(hour / FRAMES_FILE)
            if row is None:
                continue
            if self._frame is not None and self._frame.capture_utc_ns == row["utc_ns"]:
                break
            pixels = pixels_in(hour / video_name(int(row["file_ms"])), int(row["file_us"]))
            incarnation = int(row["incarnation"])
            return PreviewFrame(incarnation, int(row["sequence"]), int(row["utc_ns"]), pixels)
        return self._frame


def _last_keyframe(index: Path) -> np.void | None:
    if not index.is_file():
        return None
    count = index.stat().st_size // FRAME_ROW.itemsize
    first = max(0, count - _TAIL_ROWS)
    rows = np.fromfile(index, FRAME_ROW, count - first, offset=first * FRAME_ROW.itemsize)
    rows = rows[:-1]  # the recorder holds a frame back until the next one gives its duration
    keyframes = rows[rows["key"]]
    return keyframes[-1] if len(keyframes) else None
