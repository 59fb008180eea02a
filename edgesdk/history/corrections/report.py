"""Describes what an update changes on a camera, and stores the camera's latest report."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

import msgspec

from edgesdk.history.operation_body import BoundedName
from edgesdk.models.score_head import ScoreHead
from edgesdk.support.files import write_atomically


class ChangedEvent(msgspec.Struct, frozen=True, kw_only=True):
    """An event that the camera's application reports only with the update, or only without it.

    line, direction: those of a crossing; empty for a track.
    utc_ns, box: the frame that shows the object best, and its place there in fractions of the
    frame. The box is null if the application outputs only counts.
    marked: whether it vanishes because its own track is marked as wrong.
    thumbnail: the image file, with ``--thumbnails``.
    """

    change: Literal["appears", "vanishes"]
    label: str
    line: str = ""
    direction: str = ""
    utc_ns: int
    box: tuple[float, float, float, float] | None
    marked: bool = False
    thumbnail: str | None = None


class SuspectMark(msgspec.Struct, frozen=True, kw_only=True):
    """A mark that removes detections although it resembles no other, so it may be a mistake.

    id: names it for ``--unmark``.
    label, correct_label: the detected class, and the one that it was marked as, if any.
    utc_ns, box: one of its frames, and its place there in fractions of the frame.
    thumbnail: the image file, with ``--thumbnails``.
    """

    id: str
    label: str
    correct_label: str = ""
    utc_ns: int
    box: tuple[float, float, float, float]
    thumbnail: str | None = None


class CorrectionReport(msgspec.Struct, frozen=True, kw_only=True):
    """What an update from a camera's marks changes.

    marks, corrected_marks: the marked events and single boxes that the detector gets wrong without
    the update, and those of them in which it gets at least half of the boxes right with it.
    boxes, corrected_boxes: the same for each box; an event has up to eight. They are null in a
    report of release 0.7, whose marks are boxes.
    suspects: the marks that the owner should check first.
    tested_seconds: the video on which the application ran twice, without the marked moments.
    unchanged_events: the events of both runs.
    concerns: sentences that say why the update needs confirmation, or cannot be used.
    notes: other sentences for the owner.
    """

    created_ns: int
    marks: int
    corrected_marks: int
    tested_seconds: float = 0.0
    unchanged_events: int = 0
    changes: list[ChangedEvent] = []
    concerns: list[str] = []
    notes: list[str] = []
    boxes: int | None = None
    corrected_boxes: int | None = None
    suspects: list[SuspectMark] = []


class StoredReport(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the latest *report* of a camera, for the model whose card has *card_digest*.

    *proposal* is the update while it awaits confirmation. *compared_with* is the digest of the head
    that was in use at the time; once another is, the proposal can no longer be confirmed.
    *learned_from* has the group ids of its marks; it is None in a report of release 0.10.
    """

    model: str
    card_digest: str
    report: CorrectionReport
    outcome: Literal["accepted", "unconfirmed", "refused", "undone"]
    proposal: ScoreHead | None = None
    compared_with: str | None = None
    learned_from: frozenset[str] | None = None


class CameraLearning(msgspec.Struct, kw_only=True):
    """Describes the marks of a camera on one node, and what was learnt from them.

    classes: those of its detectors.
    marks: the events and single boxes that are marked as wrong or missing.
    step, share: the progress of learning; the step is empty unless it is under way.
    error: why the node's latest attempt failed.
    outcome, report: the latest result, which may be that of ``edgesdk models adapt``.
    updates: those in use, named as in provenance.
    """

    camera: BoundedName
    title: BoundedName = ""
    classes: list[str] = []
    marks: int = 0
    step: str = ""
    share: float | None = None
    error: str = ""
    outcome: str = ""
    report: CorrectionReport | None = None
    updates: list[str] = []


def read_report(state: Path, camera: str) -> StoredReport | None:
    """Returns the latest report of *camera* in a node's folder *state*; None without one."""
    try:
        return msgspec.json.decode(_report_file(state, camera).read_bytes(), type=StoredReport)
    except (OSError, msgspec.DecodeError):
        return None  # learning again replaces it


def write_report(state: Path, camera: str, report: StoredReport) -> None:
    """Replaces the latest report of *camera*. Raises OSError."""
    file = _report_file(state, camera)
    write_atomically(file, msgspec.json.encode(report), mode=0o600)


def _report_file(state: Path, camera: str) -> Path:
    return state / "heads" / "reports" / f"{camera}.json"
