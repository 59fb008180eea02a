"""Implements ``edgesdk ladder``: measures how an application could be less exact on a camera."""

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
    """Describes what ``ladder --json`` prints; *ladders* are by the id of the operator that each is
    for."""

    schema: Literal[1] = 1
    command: Literal["ladder"] = "ladder"
    camera: str
    ladders: dict[str, Ladder]
    file: str


def ladder(
    application: Annotated[str, typer.Argument(metavar="APP", help="FILE.py:NAME.")],
    camera: Annotated[
        str, typer.Option("--camera", metavar="NAME", help="A recorded camera, or NAME=URI.")
    ],
    since: Annotated[
        str, typer.Option("--from", metavar="TIME", help='Since when: "7d", or a date and time.')
    ] = "1d",
    until: Until = None,
    pictures: Annotated[
        int, typer.Option("--pictures", metavar="N", help="Pictures to compare at most.")
    ] = 600,
    history: HistoryFolder = None,
    config: ConfigFile = None,
    full: Annotated[
        bool, typer.Option("--full", help="Try all models, whatever other cameras have taught.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Measure how much cheaper ways to detect miss on a camera, and how much time they save.

    A node whose application says accuracy=0.8 then gives less exact results instead of none.
    """
    from edgesdk.capture import Kind, parse_source
    from edgesdk.cli.display import progress_display
    from edgesdk.cli.past import parse_span
    from edgesdk.cli.run import named_cameras, run_settings
    from edgesdk.graph import load_application
    from edgesdk.history.archive import Archive
    from edgesdk.history.ladder import Excerpt, LadderSearch
    from edgesdk.history.node_history import history_root
    from edgesdk.history.past import node_of_the_past
    from edgesdk.records import print_line
    from edgesdk.runtime import Node
    from edgesdk.runtime.ladders import check_ladders, write_ladders
    from edgesdk.runtime.node_spec import state_directory

    if pictures < 1:
        raise UsageError(f"--pictures is {pictures}; expected a number above 0")
    os.nice(10)  # live cameras come first; threads that come later inherit it
    settings = run_settings(config)
    check_ladders(state_directory(settings.node))  # before minutes of measuring
    # Of the file only the machine counts here: its cameras, applications and sinks stay out of it.
    machine = type(settings)(node=settings.node)
    name, film, _ = camera.partition("=")
    span = parse_span(since, until)
    archive = None if film else Archive(history_root(settings, history))
    uris = named_cameras([camera]) if film else {}
    if film and parse_source(uris[name]).kind is Kind.FILE and "pace=" not in uris[name]:
        uris[name] += "&pace=fast" if "?" in uris[name] else "?pace=fast"  # no picture is lost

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
    for column in ("rung", "accuracy", "ms a frame", "frames", "model"):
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
    learnt = f", which confirm what {found.learnt_from} has taught" if found.learnt_from else ""
    console.print(f"{camera}: {found.things} things in {found.pictures} pictures{learnt}")
    console.print(table)
