"""Decides whether an update needs the owner's confirmation, and says why. Pure."""

from __future__ import annotations

from edgesdk.history.corrections.changes import EventChanges
from edgesdk.history.corrections.examples import LearningResult
from edgesdk.history.corrections.report import CorrectionReport, SuspectMark
from edgesdk.support.durations import format_count

_MIN_TEST_SECONDS = 60
_MAX_LISTED_CHANGES = 100


def review(learned: LearningResult, changes: EventChanges | None, now_ns: int) -> CorrectionReport:
    """Returns the report of an update, which may be applied at once if it has no concerns.

    *changes* is None if the marks gave no update to test.
    """
    notes = [
        f"{format_count(count, 'mark')} could not be used: {reason}."
        for reason, count in learned.unused_marks.items()
    ]
    if learned.forgotten:
        notes.append(f"The update drops {format_count(len(learned.forgotten), 'removed mark')}.")
    if changes is None:
        concerns = ["The marks teach the detector nothing new."]
        changes = EventChanges(marks=())
    else:
        concerns = _concerns(learned, changes)
        if changes.seconds < _MIN_TEST_SECONDS:
            sentences = concerns if learned.removes else notes
            sentences.append(
                f"There was too little video for a full test: {changes.seconds:.0f} s without "
                f"marks were tested, and it takes {_MIN_TEST_SECONDS} s."
            )

    # The events that the owner must judge come first.
    events = sorted(
        changes.events, key=lambda event: (event.marked, event.change == "appears", event.utc_ns)
    )
    if len(events) > _MAX_LISTED_CHANGES:
        notes.append(f"Only {_MAX_LISTED_CHANGES} of {len(events)} changes are listed.")

    return CorrectionReport(
        created_ns=now_ns,
        marks=len(learned.outcomes),
        corrected_marks=_corrected_marks(learned),
        tested_seconds=round(changes.seconds, 1),
        unchanged_events=changes.unchanged,
        changes=events[:_MAX_LISTED_CHANGES],
        concerns=concerns,
        notes=notes,
        boxes=sum(map(len, learned.outcomes.values())),
        corrected_boxes=sum(map(sum, learned.outcomes.values())),
        suspects=_suspects(learned),
    )


def _corrected_marks(learned: LearningResult) -> int:
    return sum(sum(boxes) >= len(boxes) / 2 for boxes in learned.outcomes.values())


def _suspects(learned: LearningResult) -> list[SuspectMark]:
    suspects = []
    for group, marks in learned.suspects.items():
        mark = marks[len(marks) // 2]  # at either end of its track, an object is often cut off
        suspect = SuspectMark(
            id=group,
            label=mark.label,
            correct_label=mark.correct_label,
            utc_ns=mark.utc_ns,
            box=mark.box,
        )
        suspects.append(suspect)
    return suspects


def _concerns(learned: LearningResult, changes: EventChanges) -> list[str]:
    concerns = []
    if learned.suspects:
        concerns.append(
            f"Nothing else that you marked resembles {len(learned.suspects)} of the wrong "
            "events. Check that none was marked by mistake."
        )

    corrected_marks = _corrected_marks(learned)
    if not corrected_marks and (learned.outcomes or not learned.forgotten):
        concerns.append("The update corrects none of the marks.")
    elif corrected_marks < len(learned.outcomes) / 2:
        concerns.append("The update corrects fewer than half of the marks.")

    lost_count = sum(event.change == "vanishes" and not event.marked for event in changes.events)
    if lost_count:
        concerns.append(
            f"The update loses {format_count(lost_count, 'event')} that you did not mark as wrong. "
            "Check that none shows a real object."
        )
    if changes.repeated:
        concerns.append(f"The update reports {format_count(changes.repeated, 'object')} twice.")
    if changes.failure:
        concerns.append(f"The application failed during the test: {changes.failure}.")
    return concerns
