"""``edgesdk models adapt``: calibrates a detector's scores for one camera."""

from __future__ import annotations

import os
from typing import Annotated

import typer

from edgesdk.cli.options import ConfigFile, HistoryFolder, Json, Until
from edgesdk.errors import UsageError
from edgesdk.support.records import print_line

__all__ = ["adapt"]


def adapt(
    name: Annotated[
        str, typer.Argument(metavar="MODEL", help="The model, as the application names it.")
    ],
    camera: Annotated[
        str, typer.Option("--camera", metavar="NAME", help="A camera with recordings, or NAME=URI.")
    ],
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
            "--frames", "--pictures", metavar="N", help="Maximum number of training frames."
        ),
    ] = 300,
    teacher: Annotated[
        str | None,
        typer.Option(
            "--teacher",
            metavar="MODEL",
            help='A more accurate model that labels the frames, or "none" to train on '
            "annotations only. Default: chosen automatically.",
        ),
    ] = None,
    undo: Annotated[bool, typer.Option("--undo", help="Revert the latest adaptation.")] = False,
    history: HistoryFolder = None,
    config: ConfigFile = None,
    as_json: Json = False,
) -> None:
    """Calibrate a detector's scores for one camera.

    Trains on annotations from the node's web UI and on the labels of a more accurate model. Runs at
    low CPU priority.

    \b
    Example:
      edgesdk models adapt yolox-nano --camera yard --from 7d
    """
    from edgesdk.cli.display import progress_display
    from edgesdk.cli.site_time import settings_in_site_time
    from edgesdk.history.tuning.adapt_model import adapt_model

    if pictures < 10:
        raise UsageError(f"--frames is {pictures}; expected 10 or more")

    settings = settings_in_site_time(config)
    if not undo:
        os.nice(10)  # Live cameras have priority. Threads started later inherit this.
    with progress_display(as_json) as show_progress:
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
            progress=show_progress,
        )

    if as_json:
        print_line(document)
        return
    if document.after is not None:
        print(
            f"{document.camera}: average precision {document.after:.2f} "
            f"(was {document.before:.2f}) on {document.pictures} held-out frames with "
            f"{document.things} objects"
        )
    print(_OUTCOME_MESSAGES[document.outcome])


_OUTCOME_MESSAGES = {
    "accepted": "the new scores are now in use; revert with --undo",
    "trial": "the new scores are on trial on 10% of the frames until the result is conclusive",
    "refused": "the new scores are no better and were discarded",
    "undone": "the latest adaptation was reverted",
}
