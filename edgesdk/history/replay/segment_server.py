"""Accepts segments of peers' recorded video while this node has spare capacity.

Gate decisions and model outputs are returned, and nothing is stored on this node.
"""

from __future__ import annotations

import math
import re
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from edgesdk.capture.readers.recordings import SELECTED_ROW, VIDEO_FOLDER, file_of
from edgesdk.errors import HistoryError, WireError
from edgesdk.history.replay.segment_applications import prepared_plan
from edgesdk.history.replay.segment_messages import (
    FillAnswer,
    FillRequest,
    SegmentStep,
)
from edgesdk.history.replay.segment_pipeline import process_segment
from edgesdk.history.replay.segment_uploads import SegmentUpload, SegmentUploads
from edgesdk.runtime import Node
from edgesdk.runtime.isolation.applications import ApplicationWorkers

# No segment is started while live work uses more than this fraction of the devices.
_MAX_UTILISATION = 0.7
# For this long, the utilisation still includes the last segment.
_SETTLING_SECONDS = 5.0
_MAX_SEGMENT_SECONDS = 60.0
# After any live frame is lost, no segment is accepted for this long.
_PAUSE_SECONDS = 10.0


class FillServer:
    """Processes segments on *node*, one at a time. Thread-safe."""

    def __init__(self, node: Callable[[], Node]) -> None:
        self._node = node
        self._lock = threading.Lock()
        self._uploads = SegmentUploads()
        self._lost_frames = 0  # of live cameras
        self._checked_at = -math.inf
        self._lost_at = -math.inf
        self._finished_at = -math.inf

    def step(self, body: Any) -> FillAnswer | None:
        """Serves ``history.segment``, whose *body* is a SegmentStep. Raises EdgeError."""
        try:
            step = msgspec.convert(body, SegmentStep)
            if step.action == "append":
                self._uploads.append(step, self._node().registry.cache)
            elif step.action == "cancel":
                self._uploads.discard(step.id)
            else:
                with self._uploads.using(step.id) as upload:
                    return self._answer(upload.request(), upload)
        except msgspec.MsgspecError as error:
            raise WireError(f"malformed request: {error}") from None
        except OSError as error:
            raise HistoryError(f"it cannot hold the video: {error}") from None
        return None

    def _answer(self, request: FillRequest, upload: SegmentUpload) -> FillAnswer:
        """Processes *request* after the running segment, if that ends in time."""
        if self._is_busy():
            return FillAnswer(busy=True)
        if not request.rows and self._lock.locked():
            return FillAnswer()  # the next segment may be uploaded meanwhile
        if not self._lock.acquire(timeout=_MAX_SEGMENT_SECONDS + _SETTLING_SECONDS):
            return FillAnswer(busy=True)

        try:
            return self._process(request, upload)
        finally:
            self._finished_at = time.monotonic()
            self._lock.release()

    def _process(self, request: FillRequest, upload: SegmentUpload) -> FillAnswer:
        node = self._node()
        deadline_s = time.monotonic() + _MAX_SEGMENT_SECONDS

        def must_stop() -> bool:
            return upload.is_closed or time.monotonic() > deadline_s or self._is_losing_frames()

        with (
            ApplicationWorkers() as workers,
            tempfile.TemporaryDirectory(prefix="edgesdk-") as folder,
        ):
            plan = prepared_plan(node, request, workers)
            if not request.rows:
                return FillAnswer()
            if must_stop():
                return FillAnswer(busy=True)
            selection = _unpack(request, Path(folder), upload)
            answer = process_segment(node, plan, request, selection, must_stop)
        return answer if answer.done else FillAnswer(busy=True)

    def _is_busy(self) -> bool:
        has_worked = self._lock.locked() or time.monotonic() < self._finished_at + _SETTLING_SECONDS
        is_utilised = self._node().executor_pool.utilisation() > _MAX_UTILISATION
        return self._is_losing_frames() or (is_utilised and not has_worked)

    def _is_losing_frames(self) -> bool:
        """Returns whether live cameras have lost frames recently, and so need the whole node."""
        now = time.monotonic()
        counts = [channel.counts for channel in self._node().ledger.channels()]
        lost_frames = sum(frame_counts.late + frame_counts.dropped for frame_counts in counts)

        if lost_frames != self._lost_frames and now < self._checked_at + _PAUSE_SECONDS:
            self._lost_at = now
        self._lost_frames = lost_frames
        self._checked_at = now
        return now < self._lost_at + _PAUSE_SECONDS


def _unpack(request: FillRequest, folder: Path, upload: SegmentUpload) -> Path:
    """Writes video and selection of *request* to *folder*; returns the selection's file."""
    try:
        rows = np.frombuffer(request.rows, SELECTED_ROW)
    except ValueError:
        raise WireError("malformed list of frames") from None

    uploaded = upload.paths()
    row_by_file = {
        (row["hour"].decode("ascii", "replace"), int(row["file_ms"])): row for row in rows
    }
    for (hour, file_ms), row in row_by_file.items():
        # A peer chose the name, and it becomes a path.
        if not re.fullmatch(r"[0-9]{4}-[0-9]{2}-[0-9]{2}/[0-9]{2}s?", hour):
            raise WireError(f"{hour!r} is not an hour such as 2026-12-17/15")

        name = f"{hour}/{file_ms}"
        video = file_of(folder / VIDEO_FOLDER, row)
        video.parent.mkdir(parents=True, exist_ok=True)
        if name not in uploaded:
            raise WireError("the video of a frame is missing")
        video.symlink_to(uploaded[name])

    selection = folder / "selection"
    selection.write_bytes(request.rows)
    return selection
