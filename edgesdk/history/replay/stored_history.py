"""Supplies stored values to a run over recordings, and stores the values that it computes."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container
from contextlib import closing
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.readers.recordings import frame_of
from edgesdk.errors import HistoryError
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.history.replay.stored_camera import StoredCamera
from edgesdk.history.store.blank_history import BlankHistory
from edgesdk.history.store.values import StoredValue, ValueWriter
from edgesdk.runtime.pipeline.feed.signals import SignalValues
from edgesdk.runtime.pipeline.services import Replay, Start
from edgesdk.runtime.pipeline.stages import Stage
from edgesdk.runtime.pipeline.stored_values import BY_BOX
from edgesdk.runtime.pipeline.tracking import KEYS_BEYOND_PIXELS, NO_TOTALS_KEY, RESTART_KEY
from edgesdk.support.durations import format_time
from edgesdk.support.records import PeerShare
from edgesdk.values import Detections

# Such a run has no deadline, and what it computed should not be lost.
_CLOSE_SECONDS = 15.0


class ReplayHistory(BlankHistory, Replay):
    """Supplies stored values to a run over recordings, and stores the values that it computes.

    Attributes:
        gates: By camera, the gates whose decisions are all stored.
        work: By camera, the cumulative cost up to each frame.
        rows: By camera, its selection, part of which peers may process concurrently.
        plan: The plan for which the frames were selected.
        peers: The peers' shares, once the run has ended.
        reused: The number of values that needed no inference.
        left_out: The number of frames that live runs missed and that this run skips.
    """

    def __init__(self, root: Path, *, keeps_values: bool = True) -> None:
        self.reused = 0
        self.left_out = 0
        self.gates: dict[str, frozenset[str]] = {}
        self.work: dict[str, NDArray[np.int64]] = {}
        self.rows: dict[str, NDArray[np.void]] = {}
        self.plan: ExecutionPlan | None = None
        self.peers: tuple[PeerShare, ...] = ()
        self._root = root
        self._writer = ValueWriter(self.folder, live=False)
        # An interrupted run resumes where it stopped.
        self.keep = self._writer.keep if keeps_values else _keep_nothing
        self.keep_gate = self._writer.keep_gate if keeps_values else _keep_nothing
        self._cameras: dict[str, StoredCamera] = {}
        self._last_asked = "", (0, 0), False

    def value(self, camera: str, operator: str, info: FrameInfo, count: int) -> StoredValue | None:
        """Returns the stored values of *operator* for the *count* images of a frame, or None."""
        frame = info.incarnation, info.sequence
        stored = self.stored(camera).values.value(operator, frame, info.capture_utc_ns, count)
        return self._found(camera, operator, info, stored)

    def crop_values(
        self, camera: str, operator: str, info: FrameInfo, stage: Stage, boxes: Detections
    ) -> StoredValue | None:
        values = self.stored(camera).values
        place = (info.incarnation, info.sequence), info.capture_utc_ns
        # The selection has checked a frame that is not decoded, or a peer has processed it.
        is_checked = self.is_blank(camera, info) and not stage.boxes_depend_on_state
        by_order = is_checked or values.has_live_boxes(stage, *place)
        stored = values.crop_values(operator, info, boxes, by_order=by_order)
        if stored is None and self.is_blank(camera, info):
            self._writer.delete(camera, values.key_of(operator, *place), info)
        return self._found(camera, operator + BY_BOX, info, stored)

    def _found(
        self, camera: str, operator: str, info: FrameInfo, stored: StoredValue | None
    ) -> StoredValue | None:
        """Accounts for *stored*, and returns it. Raises HistoryError if it cannot be computed."""
        self.reused += stored is not None
        if stored is None and self.is_blank(camera, info):
            self._writer.delete(camera, operator, info)
            raise HistoryError("its stored value is damaged; repeat the command to recompute it")
        return stored

    def gate(self, camera: str, operator: str, info: FrameInfo) -> bool | None:
        """Returns whether a gate passed a frame; None if that is not stored."""
        is_beyond_pixels = operator.startswith(KEYS_BEYOND_PIXELS)
        is_reused = is_beyond_pixels or operator in self.gates.get(camera, ())
        if not is_reused and not self.is_blank(camera, info):
            return None
        return self.stored(camera).gate(camera, operator, info)

    def value_key(self, camera: str, operator: str, info: FrameInfo) -> str:
        return self.stored(camera).value_key(camera, operator, info)

    def camera_detections(self, camera: str, operator: str, info: FrameInfo) -> Detections | None:
        detections = self.stored(camera).values.detections(operator, info)
        self.reused += detections is not None
        return detections

    def signals(self, camera: str, info: FrameInfo) -> SignalValues:
        return self.stored(camera).signals(camera, info)

    def note_restart(self, camera: str) -> None:
        """Stores that the trackers of *camera* begin anew with the first frame of its selection."""
        for row in self.rows[camera][:1]:
            for key in (RESTART_KEY, NO_TOTALS_KEY):
                self.keep_gate(camera, key, FrameInfo(**frame_of(row)), True)

    def start_between(self, camera: str, earlier: FrameInfo, later: FrameInfo) -> Start:
        return self.stored(camera).start_between(camera, earlier, later)

    def rotation(self, camera: str, info: FrameInfo) -> int:
        return self.stored(camera).rotation(camera, info)

    def notes(self, damaged_cameras: Container[str] = ()) -> list[str]:
        """Says why the results of the finished run may differ from the live ones."""
        notes = []
        for camera, stored in self._cameras.items():
            notes += stored.notes(camera)
            if camera not in damaged_cameras:
                continue

            rows = self.rows[camera]
            with closing(stored):
                times_ns = rows["utc_ns"][stored.values.outdated(rows)].tolist()
            if times_ns:
                notes.append(
                    f"{camera} lacks results between {format_time(min(times_ns))} and "
                    f"{format_time(max(times_ns))}, because its present update needs video that is "
                    "damaged; edgesdk counts --recompute uses the live detections there"
                )
        return notes

    def close(self) -> None:
        """Flushes pending values, and closes the readers. Idempotent."""
        self._writer.close(_CLOSE_SECONDS)
        for stored in self._cameras.values():
            stored.close()

    def folder(self, camera: str) -> Path:
        """Returns the history folder of *camera*."""
        return self._root / camera

    def is_blank(self, camera: str, info: FrameInfo) -> bool:
        rows = self.rows.get(camera)
        if rows is None:
            return False
        frame = info.incarnation, info.sequence
        if self._last_asked[:2] == (camera, frame):  # each stage of a frame asks
            return self._last_asked[2]
        index = bisect_left(rows, frame, key=_frame_id)
        is_blank = (
            index < len(rows) and _frame_id(rows[index]) == frame and not rows[index]["decode"]
        )
        self._last_asked = camera, frame, is_blank
        return is_blank

    def stored(self, camera: str) -> StoredCamera:
        """Returns the reader of *camera*, which is for one thread at a time."""
        if camera not in self._cameras:
            self._cameras[camera] = StoredCamera(self.folder(camera))
        return self._cameras[camera]


def _keep_nothing(*arguments: object, **options: object) -> None:
    pass


def _frame_id(row: np.void) -> tuple[int, int]:
    return int(row["incarnation"]), int(row["sequence"])
