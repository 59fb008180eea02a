"""``edgesdk export``: saves a camera's recording as an MP4 clip."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from edgesdk.cli.options import ConfigFile, HistoryFolder

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.history.store.spans import Span


def export(
    camera: Annotated[str, typer.Argument(metavar="CAMERA", help="Camera name.")],
    since: Annotated[
        str,
        typer.Argument(metavar="FROM", help='Start time, such as "yesterday 15:00" or 2h (ago).'),
    ],
    until: Annotated[
        str, typer.Argument(metavar="TO", help='End time, such as "2026-12-17 15:10" or now.')
    ],
    out: Annotated[
        Path, typer.Option("--out", "--output", "-o", metavar="FILE", help="The MP4 file to write.")
    ],
    boxes: Annotated[
        bool, typer.Option("--boxes", help="Re-encode with the stored boxes drawn in.")
    ] = False,
    force: Annotated[bool, typer.Option("--force", help="Replace FILE if it exists.")] = False,
    history: HistoryFolder = None,
    config: ConfigFile = None,
) -> None:
    """Save a camera's recording as an MP4 clip, without re-encoding where possible.

    \b
    Example:
      edgesdk export door "yesterday 15:00" "yesterday 15:10" -o clip.mp4
    """
    from edgesdk.cli.display import progress_display
    from edgesdk.cli.interrupts import interrupts
    from edgesdk.cli.replay import find_span
    from edgesdk.cli.site_time import settings_in_site_time
    from edgesdk.history.video.export import export_clip

    def progress(share: float) -> None:
        if interrupts.requested.is_set():
            raise typer.Exit(130)
        show_progress("exporting", share)

    settings = settings_in_site_time(config)
    span = find_span(settings, since, until, history)
    _warn_of_other_nodes(settings, camera, span)
    with interrupts, progress_display(False) as show_progress:
        summary, warnings = export_clip(
            span, camera, out, boxes=boxes, overwrite=force, progress=progress
        )
    for warning in warnings:
        print(f"warning: {warning}", file=sys.stderr)
    print(summary)


def _warn_of_other_nodes(settings: Config, camera: str, span: Span) -> None:
    """Warns if *camera* is shared, and has run on another node during *span*."""
    from edgesdk.config import state_directory
    from edgesdk.site.sharing.owner_log import OwnerLog
    from edgesdk.support.time_units import MILLISECOND

    begun = []
    for period in OwnerLog(state_directory(settings.node)).periods():
        if period.camera == camera and period.start_ms * MILLISECOND < span.end_ns:
            begun.append(period)

    nodes = {period.node for period in begun if period.end_ms * MILLISECOND > span.start_ns}
    # The log gives a period that still lasts the time of its saving as its end.
    if begun and not nodes and not len(span.archive.frame_rows(camera, span.start_ns, span.end_ns)):
        nodes.add(begun[-1].node)

    if nodes:
        print(
            f"warning: {camera} has also run on {', '.join(sorted(nodes))}, and this command "
            "exports only this node's video; Download clip in the web UI joins all of it",
            file=sys.stderr,
        )
