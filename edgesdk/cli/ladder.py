"""``edgesdk ladder``: measures the accuracy and cost of cheaper detector settings on a camera."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec
import typer

from edgesdk.cli.options import ConfigFile, HistoryFolder, Json, Until
from edgesdk.errors import UsageError
from edgesdk.graph.ladders import Ladder

if TYPE_CHECKING:
    from edgesdk.graph import Application
    from edgesdk.runtime import Node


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
        int, typer.Option("--pictures", metavar="N", help="Maximum number of frames to compare.")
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
) -> None:
    """Measure the accuracy and cost of cheaper detector settings.

    The result is a ladder: a list of settings (rungs) from the most accurate to the cheapest. Under
    load, an application with accuracy=0.8 then steps down the ladder instead of dropping frames.

    \b
    Example:
      edgesdk ladder people.py:people --camera yard=yard.mp4
    """
    from edgesdk.capture import Kind, parse_source
    from edgesdk.cli.display import progress_display
    from edgesdk.cli.run import named_cameras, run_settings
    from edgesdk.graph import load_application
    from edgesdk.history.archive import Archive
    from edgesdk.history.ladder import Excerpt, LadderSearch
    from edgesdk.history.node_history import history_root
    from edgesdk.history.past import node_of_the_past
    from edgesdk.history.spans import parse_span
    from edgesdk.records import print_line
    from edgesdk.runtime import Node
    from edgesdk.runtime.ladders import check_ladders, write_ladders
    from edgesdk.runtime.node_spec import state_directory

    if pictures < 1:
        raise UsageError(f"--pictures is {pictures}; expected a number above 0")
    os.nice(10)  # Live cameras have priority. Threads started later inherit this.
    settings = run_settings(config)
    check_ladders(state_directory(settings.node))  # before minutes of measuring
    # Use only [node]; the file's cameras, applications and sinks must not run.
    machine = type(settings)(node=settings.node)
    name, film, _ = camera.partition("=")
    span = parse_span(since, until)
    archive = None if film else Archive(history_root(settings, history))
    uris = named_cameras([camera]) if film else {}
    if film and parse_source(uris[name]).kind is Kind.FILE and "pace=" not in uris[name]:
        uris[name] += "&pace=fast" if "?" in uris[name] else "?pace=fast"  # process every frame

    @contextmanager
    def open_node(compared: Application[Any]) -> Iterator[Node]:
        if archive is None:
            yield Node([compared], uris, config=machine, frames=pictures)
            return
        some = Excerpt(archive, pictures)
        with node_of_the_past(some, [compared], [name], *span, config=machine) as node:
            yield node

    with progress_display(as_json) as tell:
        wanted = load_application(application)
        search = LadderSearch(wanted, name, open_node, settings.node, pictures, tell)
        ladders = search.run(full=full)
    file = write_ladders(state_directory(settings.node), name, ladders)
    if as_json:
        print_line(LadderDocument(camera=name, ladders=ladders, file=str(file)))
        return
    for found in ladders.values():
        _show(name, found)


def _show(camera: str, found: Ladder) -> None:
    from rich.console import Console
    from rich.table import Table

    table = Table(box=None, header_style="bold", pad_edge=False)
    for column in ("rung", "accuracy", "ms/frame", "frames", "model"):
        table.add_column(column, justify="left" if column == "model" else "right")
    for number, rung in enumerate(found.rungs):
        table.add_row(
            str(number),
            f"{rung.accuracy:.2f}",
            f"{rung.work_ms:.1f}",
            "all" if rung.frames == 1 else f"1 in {1 / rung.frames:.0f}",
            rung.model,
        )
    console = Console(highlight=False, soft_wrap=True)
    learnt = f", confirming the ladder of {found.learnt_from}" if found.learnt_from else ""
    console.print(f"{camera}: {found.things} objects in {found.pictures} frames{learnt}")
    console.print(table)
