"""The web UI's requests that store marks and learn from them, from this node or from a peer."""

from __future__ import annotations

import difflib
import logging
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from edgesdk.config import state_directory
from edgesdk.errors import UsageError
from edgesdk.graph.node import CAMERA_DETECTIONS
from edgesdk.history.corrections.marks import box_id, group_id, mark_id, revoked_marks, unmark
from edgesdk.history.corrections.report import CameraLearning, read_report
from edgesdk.history.corrections.updates import confirm_update, undo_update, withdraw_marks
from edgesdk.history.events.marks import EventMark, MarkedTrack, mark_event
from edgesdk.history.operation_body import LearningAction
from edgesdk.history.store.frame_annotations import Verdict, keep_verdict, read_verdicts
from edgesdk.runtime.pipeline.score_heads import read_heads

if TYPE_CHECKING:
    from edgesdk.graph.plan import ExecutionPlan
    from edgesdk.history.camera_access import CameraAccess
    from edgesdk.history.events.index import EventIndex
    from edgesdk.history.learning_process import LearningProcess
    from edgesdk.history.store.archive import Archive
    from edgesdk.runtime import Node

log = logging.getLogger(__name__)

_MIN_MISSPELT_LENGTH = 6  # shorter words differ by a letter: cart and car, moose and mouse
_MIN_SIMILARITY = 0.8
_marking_lock = threading.Lock()  # the UI and the peers are served by different instances


class MarkOperations:
    """Runs the operations on the marks in *archive*. Only a running *node* learns. Thread-safe.
    Methods raise EdgeError and OSError."""

    def __init__(
        self,
        archive: Archive,
        index: EventIndex,
        access: CameraAccess,
        plan: Callable[[], ExecutionPlan | None],
        node: Node | None,
    ) -> None:
        self._archive = archive
        self._index = index
        self._access = access
        self._plan = plan
        self._node = node
        history = None if node is None else node.inference.history
        self._process: LearningProcess | None = getattr(history, "learning", None)

    def begin_change(self, body: Verdict | EventMark | LearningAction, caller: str | None) -> None:
        """Refuses to change a newer store, and logs who asks from elsewhere."""
        self._archive.check_version([body.camera])
        if caller is not None:
            log.info("%s requests %r", f"node {caller}" if caller else "an administrator", body)

    def status(self, caller: str | None) -> list[CameraLearning]:
        """Describes each camera that *caller* may change."""
        cameras = []
        for camera, title in self._access.titles(self._archive.cameras(), caller).items():
            if not self._access.refusal(camera, caller):
                cameras.append(self._describe(camera, title))
        return cameras

    def _describe(self, camera: str, title: str) -> CameraLearning:
        verdicts = read_verdicts(self._archive.verdicts(camera))
        marks = {verdict.event or verdict for verdict in verdicts if verdict.verdict != "right"}
        classes = sorted(self._detector_by_class(camera))
        status = CameraLearning(camera=camera, title=title, classes=classes, marks=len(marks))
        if self._node is None or self._process is None:
            return status

        run = self._process.latest  # before the report, which is complete once the run has ended
        state = state_directory(self._node.config.node)
        if stored := read_report(state, camera):
            status.outcome = stored.outcome
            status.report = stored.report
        if run.camera == camera:
            status.step = run.step
            status.share = run.share
            if stored is None or stored.report.created_ns < run.ended_ns:
                status.error = run.error

        for model in read_heads(state, camera).values():
            if model.head is not None:
                status.updates.append(f"{model.name}+{model.head.digest}")
        return status

    def _has_camera_detections(self, camera: str, app: str) -> bool:
        plan = self._plan()
        return plan is not None and any(
            (planned.camera, planned.kind) == (camera, CAMERA_DETECTIONS)
            and app in planned.applications
            for planned in plan.operators
        )

    def _detector_by_class(self, camera: str) -> dict[str, str]:
        plan = self._plan()
        detectors: dict[str, str] = {}
        for operator in () if plan is None else plan.operators:
            if operator.camera == camera and operator.kind == "detect" and operator.model:
                detectors |= dict.fromkeys(operator.model.classes, operator.name)
        return detectors

    def mark(self, mark: EventMark) -> MarkedTrack:
        detectors = self._detector_by_class(mark.camera)
        if self._has_camera_detections(mark.camera, mark.app):  # which may have any class
            detectors = dict.fromkeys([mark.label, mark.correct_label], CAMERA_DETECTIONS)
        if mark.correct_label and detectors and mark.correct_label not in detectors:
            raise UsageError(
                f"the detector of {mark.camera} has no class {mark.correct_label!r}; choose one of "
                "its classes, or mark the event as wrong"
            )
        detector = detectors.get(mark.label, mark.app)
        with self._changing_marks(mark.camera):
            return mark_event(self._archive, self._index, mark, detector)

    def annotate(self, verdict: Verdict) -> None:
        if not len(self._archive.frame_rows(verdict.camera, verdict.utc_ns, verdict.utc_ns + 1)):
            raise UsageError("no such frame is recorded")

        # Any other unknown class is a new one, for the COCO export.
        meant = _misspelt_class(verdict.label, self._detector_by_class(verdict.camera))
        if verdict.verdict == "missing" and meant:
            raise UsageError(
                f"the detector of {verdict.camera} has no class {verdict.label!r}; did you mean "
                f"{meant!r}? A new class needs a name that differs more"
            )
        with self._changing_marks(verdict.camera):
            keep_verdict(self._archive.root, verdict)

    def remove(self, verdict: Verdict) -> None:
        """Removes the mark on the box of *verdict*, if any; that of an event as a whole."""
        with self._changing_marks(verdict.camera) as marks:
            box = box_id(mark_id(verdict))
            groups = [group_id(mark) for mark in marks if box_id(mark_id(mark)) == box]
            unmark(self._archive, verdict.camera, groups)

    @contextmanager
    def _changing_marks(self, camera: str) -> Iterator[list[Verdict]]:
        """Yields the marks of *camera*. A result does not outlast one that the block takes back."""
        try:
            with _marking_lock:
                marks = read_verdicts(self._archive.verdicts(camera))
                yield marks
                if self._node is not None:
                    revoked = revoked_marks(self._archive, camera, marks)
                    state = state_directory(self._node.config.node)
                    withdraw_marks(state, camera, [group_id(mark) for mark in revoked])
        except OSError as error:
            raise UsageError(f"the mark cannot be stored: {error.strerror}") from None

    def act(self, request: LearningAction) -> None:
        camera = request.camera
        if self._node is None or self._process is None or not self._access.is_configured(camera):
            raise UsageError(f"{camera} is not a camera of this node now; use edgesdk models adapt")
        if request.action == "learn":
            self._process.start(self._node.config, camera)
            return

        run = self._process.latest
        if run.step and run.camera == camera:
            raise UsageError(f"the node is learning from the marks of {camera}; await the result")

        state = state_directory(self._node.config.node)
        if request.action == "confirm":
            confirm_update(state, camera)
        elif request.action == "undo":
            undo_update(state, camera)
        else:
            with self._changing_marks(camera):
                unmark(self._archive, camera, [request.mark])
            status = self._describe(camera, "")
            if status.marks or status.updates:
                self._process.start(self._node.config, camera)


def _misspelt_class(label: str, classes: Iterable[str]) -> str:
    """Returns the one of *classes* that *label* misspells; empty if it is none, or spelt right."""
    names = {name.casefold(): name for name in classes}
    if len(label) < _MIN_MISSPELT_LENGTH or label.casefold() in names:
        return ""
    matches = difflib.get_close_matches(label.casefold(), names, 1, _MIN_SIMILARITY)
    return names[matches[0]] if matches else ""
