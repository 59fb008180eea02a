"""``edgesdk models adapt``: corrects a detector's mistakes on one camera."""

from __future__ import annotations

import os
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from edgesdk.cli.options import ConfigFile, HistoryFolder, Json, Until
from edgesdk.errors import UsageError
from edgesdk.support.durations import format_count
from edgesdk.support.records import print_line

if TYPE_CHECKING:
    from edgesdk.history.corrections.report import CorrectionReport

__all__ = ["adapt"]


def adapt(
    name: Annotated[
        str | None,
        typer.Argument(metavar="[MODEL]", help="The model. Default: the camera's own detector."),
    ] = None,
    camera: Annotated[
        str, typer.Option("--camera", metavar="NAME", help="A camera with recordings, or NAME=URI.")
    ] = ...,  # type: ignore[assignment]  # Typer's mark of a required option
    since: Annotated[
        str,
        typer.Option(
            "--from",
            metavar="TIME",
            help="Use recordings since this time, such as 7d or a date and time.",
        ),
    ] = "7d",
    until: Until = None,
    pictures: Annotated[
        int,
        typer.Option(
            "--frames", "--pictures", metavar="N", help="Maximum number of frames for a teacher."
        ),
    ] = 300,
    teacher: Annotated[
        str | None,
        typer.Option(
            "--teacher",
            metavar="MODEL",
            help='A more accurate model that labels the frames, or "none" to learn from '
            "marks only. Default: marks; if you name the model to adapt and the camera has no "
            "marked events, the best local model.",
        ),
    ] = None,
    undo: Annotated[
        bool, typer.Option("--undo", help="Revert the latest update or score head.")
    ] = False,
    history: HistoryFolder = None,
    config: ConfigFile = None,
    as_json: Json = False,
    confirm: Annotated[
        bool, typer.Option("--confirm", help="Apply the update that awaits confirmation.")
    ] = False,
    yes: Annotated[
        bool,
        typer.Option("--yes", help="Learn, and apply the update even if it needs confirmation."),
    ] = False,
    thumbnails: Annotated[
        Path | None,
        typer.Option(
            "--thumbnails",
            metavar="FOLDER",
            help="Save an image of each suspect mark, and of each event that changes.",
        ),
    ] = None,
    unmark: Annotated[
        list[str] | None,
        typer.Option(
            "--unmark",
            metavar="ID",
            help="Take back a suspect mark of the report, and learn again. Repeatable.",
        ),
    ] = None,
) -> None:
    """Correct a detector's false alarms and misses on one camera.

    Learns from the marks in the web UI, and reports which events change. With a teacher, it
    calibrates the detector's scores instead. Runs at low CPU priority.

    \b
    Example:
      edgesdk models adapt --camera yard
    """
    from edgesdk.cli.display import progress_display
    from edgesdk.cli.site_time import settings_in_site_time
    from edgesdk.history.tuning.adapt_model import adapt_model
    from edgesdk.inference.discovery import excluding_remote_devices

    if pictures < 10:
        raise UsageError(f"--frames is {pictures}; expected 10 or more")
    if undo and confirm:
        raise UsageError("--undo and --confirm exclude each other; give one of them")
    if unmark and (undo or confirm or "=" in camera):
        raise UsageError("--unmark learns again; give it without --undo, --confirm or a video")
    if thumbnails is not None:
        try:
            thumbnails.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise UsageError(
                f"--thumbnails {thumbnails}: {error.strerror}; expected a writable folder"
            ) from None

    settings = settings_in_site_time(config)
    if not undo and not confirm:
        os.nice(10)  # Live cameras have priority. Threads started later inherit this.
    stays_on_node = settings.stays_on_node(camera.partition("=")[0])
    with excluding_remote_devices(stays_on_node), progress_display(as_json) as show_progress:
        document = adapt_model(
            settings,
            name,
            camera,
            since=since,
            until=until,
            history=history,
            teacher=teacher,
            max_frames=pictures,
            undo=undo,
            confirm=confirm,
            yes=yes,
            thumbnails=thumbnails,
            progress=show_progress,
            unmarked=unmark or (),
        )

    if as_json:
        print_line(document)
        return
    if document.report is not None:
        if not confirm:
            _print_report(document.camera, document.report)
        print(_UPDATE_MESSAGES[document.outcome].format(head=document.head))
        return
    if document.after is not None:
        print(
            f"{document.camera}: average precision {document.after:.2f} "
            f"(was {document.before:.2f}) on {document.pictures} held-out frames with "
            f"{format_count(document.things, 'object')}"
        )
    print(_OUTCOME_MESSAGES[document.outcome])


def _print_report(camera: str, report: CorrectionReport) -> None:
    for suspect in report.suspects:
        text = f"suspect mark  {_time_text(suspect.utc_ns)}  {suspect.label}"
        text += f", marked as {suspect.correct_label or 'wrong'}"
        print(f"{text}  {suspect.thumbnail or ''}".rstrip())
        print(f"  if that was a mistake, repeat the command with --unmark {suspect.id}")

    print(
        f"{camera}: {report.corrected_marks} of {format_count(report.marks, 'mark')} are corrected"
    )
    if report.tested_seconds:
        print(
            f"events in {report.tested_seconds:.0f} s of other video: {len(report.changes)} "
            f"changed, {report.unchanged_events} unchanged"
        )

    for event in report.changes:
        text = f"  {event.change:8}  {_time_text(event.utc_ns)}  {event.label or 'object'}"
        if event.line:
            text += f" crossing {event.line} ({event.direction})"
        if event.marked:
            text += ", marked as wrong"
        print(f"{text}  {event.thumbnail or ''}".rstrip())
    thumbnails = [event.thumbnail for event in report.changes]
    thumbnails += [suspect.thumbnail for suspect in report.suspects]
    if thumbnails and not any(thumbnails):
        print("Their thumbnails are in the web UI, under Events.")

    for sentence in (*report.notes, *report.concerns):
        print(sentence)


def _time_text(utc_ns: int) -> str:
    return datetime.fromtimestamp(utc_ns / 1e9).isoformat(" ", "seconds")


_UPDATE_MESSAGES = {
    "accepted": "update {head} is now in use; revert with --undo",
    "unconfirmed": "nothing has changed yet; apply this update with --confirm",
    "refused": "nothing has changed",
}
_OUTCOME_MESSAGES = {
    "accepted": "the new scores are now in use; revert with --undo",
    "trial": "the new scores are on trial on 10% of the frames until the result is conclusive",
    "refused": "the new scores are no better and were discarded",
    "undone": "the latest update or score head was reverted\n"
    "The stored results, events and counts of its period still lack what it removed. To count "
    "those recordings again without it, use edgesdk counts --recompute.",
}
