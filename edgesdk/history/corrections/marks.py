"""Reads and takes back the owner's marks on a camera, and reads the frames that they refer to."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from edgesdk.errors import CaptureError, UsageError
from edgesdk.history.store.frame_annotations import Verdict, read_verdicts, remove_verdicts
from edgesdk.history.video.frames import pixels_of
from edgesdk.support.time_units import MILLISECOND

if TYPE_CHECKING:
    from edgesdk.history.store.archive import Archive

# A frame of a sub-stream has a slightly different time than the recorded one.
_SAME_FRAME_NS = 100 * MILLISECOND


def marks_of(
    archive: Archive, camera: str, start_ns: int, end_ns: int, learned_ids: Iterable[str] = ()
) -> list[Verdict]:
    """Returns the marks on the frames of *camera* in a period, the newest frame first.

    A removed mark is included, as ``none``, only if an update has it among its *learned_ids*.
    """
    learned_boxes = set(map(box_id, learned_ids))
    marks = [
        mark
        for mark in read_verdicts(archive.verdicts(camera), with_removed=True)
        if mark.verdict != "none" or box_id(mark_id(mark)) in learned_boxes
    ]
    # A renamed folder has marks with its former name.
    in_period = [replace(mark, camera=camera) for mark in marks if start_ns <= mark.utc_ns < end_ns]
    return sorted(in_period, key=lambda mark: -mark.utc_ns)


def unmark(archive: Archive, camera: str, group_ids: Sequence[str]) -> None:
    """Removes the marks *group_ids*. Raises EdgeError and OSError."""
    archive.check_version([camera])
    marks = read_verdicts(archive.verdicts(camera))
    if unknown_ids := set(group_ids) - set(map(group_id, marks)):
        raise UsageError(
            f"camera {camera!r} has no mark {min(unknown_ids)[:80]!r} on this node; learn again, "
            "and use an id from the new report"
        )

    remove_verdicts(archive.root, camera, [mark for mark in marks if group_id(mark) in group_ids])


def revoked_marks(archive: Archive, camera: str, marks: Iterable[Verdict]) -> list[Verdict]:
    """Returns those *marks* of *camera* that have been removed or replaced since they were read."""
    stored = read_verdicts(archive.verdicts(camera), with_removed=True)
    current_ids = {box_id(id_of_mark): id_of_mark for id_of_mark in map(mark_id, stored)}
    # A mark that has expired still holds.
    return [
        mark
        for mark in marks
        if current_ids.get(box_id(mark_id(mark))) not in (None, mark_id(mark))
    ]


def marked_image(archive: Archive, mark: Verdict) -> NDArray[np.uint8] | None:
    """Returns the BGR frame of *mark*; None if its video is gone or damaged."""
    rows = archive.frame_rows(
        mark.camera, mark.utc_ns - _SAME_FRAME_NS, mark.utc_ns + _SAME_FRAME_NS
    )
    if len(rows):
        with suppress(CaptureError):
            row = rows[abs(rows["utc_ns"] - mark.utc_ns).argmin()]
            return pixels_of(archive.root / mark.camera, row)
    return None


def mark_id(mark: Verdict) -> str:
    """Returns the id that an example of *mark* has. It changes if the box is marked otherwise."""
    statement = _digest(mark.verdict, mark.label, mark.correct_label)
    return f"{_digest(mark.utc_ns, mark.box)}-{statement}"


def box_id(id_of_mark: str) -> str:
    """Returns the part of a :func:`mark_id` that names the frame and the box."""
    return id_of_mark.partition("-")[0]


def event_id(mark: Verdict) -> str:
    """Returns an id that the marks of one event share, or else those of one frame."""
    return _digest(mark.event or mark.utc_ns)


def group_id(mark: Verdict) -> str:
    """Returns the id of what the owner marked in one step: an event's boxes, or a single box."""
    return group_id_of_event(mark.event) if mark.event else box_id(mark_id(mark))


def group_id_of_event(event: str) -> str:
    """Returns the :func:`group_id` of the annotations that have the id *event*."""
    return _digest(event)


def _digest(*values: object) -> str:
    return hashlib.sha256(repr(values).encode()).hexdigest()[:10]
