"""``edgesdk ladder``: measures the accuracy and cost of cheaper detector settings on a camera."""

from __future__ import annotations

import os
from typing import Annotated, Literal

import msgspec
import typer

from edgesdk.cli.options import ConfigFile, HistoryFolder, Json, Params, Until
from edgesdk.errors import UsageError
from edgesdk.graph.ladders import Ladder
from edgesdk.support.durations import format_count


class LadderDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The output of ``ladder --json``. *ladders* is keyed by operator id."""

    schema: Literal[1] = 1
    command: Literal["ladder"] = "ladder"
    camera: str
    ladders: dict[str, Ladder]
    file: str


def ladder(
    application: Annotated[str, typer.Argument(metavar="APP", help="Application as FILE.py:NAME.")],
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
    ] = "1d",
    until: Until = None,
    pictures: Annotated[
        int,
        typer.Option(
            "--frames", "--pictures", metavar="N", help="Maximum number of frames to compare."
        ),
    ] = 600,
    history: HistoryFolder = None,
    config: ConfigFile = None,
    full: Annotated[
        bool,
        typer.Option(
            "--full", help="Try all models instead of reusing the results of other cameras."
        ),
    ] = False,
    as_json: Json = False,
    param: Params = None,
) -> None:
    """Measure the accuracy and cost of cheaper detector settings.

    The result is a ladder: a list of settings (rungs) from the most accurate to the cheapest. Under
    load, an application with accuracy=0.8 then steps down the ladder instead of dropping frames.

    \b
    Example:
      edgesdk ladder people.py:people --camera yard=yard.mp4
    """
    from edgesdk.cli.display import progress_display
    from edgesdk.cli.site_time import settings_in_site_time
    from edgesdk.history.store.spans import parse_span
    from edgesdk.history.tuning.camera_ladders import measure_ladders
    from edgesdk.inference.discovery import excluding_remote_devices
    from edgesdk.node.host.settings import named_cameras, parse_params
    from edgesdk.support.records import print_line

    if pictures < 1:
        raise UsageError(f"--frames is {pictures}; expected a number above 0")
    os.nice(10)  # Live cameras have priority. Threads started later inherit this.

    settings = settings_in_site_time(config)
    name, equals_sign, _ = camera.partition("=")
    span = parse_span(since, until)
    source = named_cameras([camera])[name] if equals_sign else span
    stays_on_node = settings.stays_on_node(name)
    with excluding_remote_devices(stays_on_node), progress_display(as_json) as show_progress:
        ladders, file = measure_ladders(
            settings,
            application,
            name,
            source,
            pictures,
            history=history,
            full=full,
            params=parse_params(param),
            progress=show_progress,
        )

    if as_json:
        print_line(LadderDocument(camera=name, ladders=ladders, file=str(file)))
        return
    for camera_ladder in ladders.values():
        _show(name, camera_ladder)


def _show(camera: str, camera_ladder: Ladder) -> None:
    from rich.console import Console
    from rich.table import Table

    table = Table(box=None, header_style="bold", pad_edge=False)
    for column in ("rung", "accuracy", "ms/frame", "frames", "model"):
        table.add_column(column, justify="left" if column == "model" else "right")
    for number, rung in enumerate(camera_ladder.rungs):
        table.add_row(
            str(number),
            f"{rung.accuracy:.2f}",
            f"{rung.work_ms:.1f}",
            "all" if rung.frames == 1 else f"1 in {1 / rung.frames:.0f}",
            rung.model,
        )

    console = Console(highlight=False, soft_wrap=True)
    learnt = (
        f", confirming the ladder of {camera_ladder.learnt_from}"
        if camera_ladder.learnt_from
        else ""
    )
    console.print(
        f"{camera}: {format_count(camera_ladder.things, 'object')} in "
        f"{format_count(camera_ladder.pictures, 'frame')}{learnt}"
    )
    console.print(table)
