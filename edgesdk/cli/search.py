"""``edgesdk search``: finds recorded events by a description, and installs the model for that."""

from __future__ import annotations

import sys
import time
from datetime import datetime, timezone
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
from typer import Argument, Option

from edgesdk.cli.options import ConfigFile, Json, Until
from edgesdk.errors import UsageError
from edgesdk.support.durations import format_time
from edgesdk.support.time_units import MICROSECOND, SECOND

if TYPE_CHECKING:
    from edgesdk.site.search.messages import SearchAnswer


def search(
    words: Annotated[
        list[str] | None, Argument(metavar="DESCRIPTION", help='One object, such as "a white van".')
    ] = None,
    camera: Annotated[str, Option(metavar="NAME", help="Only this camera.")] = "",
    place: Annotated[str, Option(metavar="NAME", help="Only the cameras of this place.")] = "",
    label: Annotated[str, Option("--class", metavar="NAME", help="Only this class.")] = "",
    since: Annotated[
        str | None,
        Option("--from", metavar="TIME", help='Start time, such as "yesterday 15:00" or 2h (ago).'),
    ] = None,
    until: Until = None,
    limit: Annotated[int, Option(metavar="N", min=1, help="Number of events, up to 500.")] = 20,
    config: ConfigFile = None,
    as_json: Json = False,
    install: Annotated[
        bool, Option("--install", help="Download and convert the search model on this machine.")
    ] = False,
    cache: Annotated[
        Path | None,
        Option("--cache", metavar="DIR", help="The node's cache directory, which has the model."),
    ] = None,
) -> None:
    """Find recorded events by describing them, on all nodes.

    Set search = true for a camera or under [history], and install the model on one node. For an
    offline site, set EDGESDK_MODEL_MIRROR to a directory that has the model's files.

    \b
    Example:
      edgesdk search --install --config node.toml
      edgesdk search "a white van" --config node.toml
      edgesdk search "person with a red coat" --place yard --from 2d --json
    """
    from edgesdk.cli.site_time import settings_in_site_time
    from edgesdk.runtime.node_spec import cache_directory
    from edgesdk.site.search.client import search_events
    from edgesdk.support.records import print_line

    settings = settings_in_site_time(config)
    if cache is not None:
        node = msgspec.structs.replace(settings.node, cache=str(cache))
        settings = msgspec.structs.replace(settings, node=node)
    if install and words:
        raise UsageError("--install takes no description; search once it has finished")
    if install:
        _install(cache_directory(settings.node), as_json)
        return

    start, end = _period(since, until)
    text = " ".join(words or ())
    answer = search_events(
        text, settings, camera=camera, place=place, label=label, start=start, end=end, limit=limit
    )
    _print_warnings(answer)
    if as_json:
        print_line({"schema": 1, "command": "search", **msgspec.to_builtins(answer)})
    else:
        _print_matches(answer)


def _install(cache: Path, as_json: bool) -> None:
    from edgesdk.cli.display import answer, fetching, progress_display
    from edgesdk.models.siglip import files, installation

    files.require_packages()
    folder = files.model_folder(cache)
    if not installation.is_intact(folder):
        print(installation.NEEDS, file=sys.stderr)
        with progress_display(as_json) as show_progress:
            installation.install(
                cache, fetching(show_progress), lambda: show_progress("converting", None)
            )

    document = {"schema": 1, "command": "search", "model": files.NAME, "folder": str(folder)}
    answer(document, as_json, f"The search model is in {folder}. A running node needs no restart.")


def _period(since: str | None, until: str | None) -> tuple[datetime | None, datetime | None]:
    from edgesdk.history.store.archive import parse_moment
    from edgesdk.history.store.spans import parse_span

    def moment(utc_ns: int) -> datetime:
        return datetime.fromtimestamp(utc_ns / SECOND, timezone.utc)

    if since is None:
        return None, None if until is None else moment(parse_moment(until, time.time_ns()))
    start_ns, end_ns = parse_span(since, until)
    return moment(start_ns), moment(end_ns)


def _print_warnings(answer: SearchAnswer) -> None:
    for node, reason in answer.absent.items():
        print(f"warning: the events of node {node} are missing: {reason}", file=sys.stderr)
    for note in answer.notes:
        print(f"warning: {note}", file=sys.stderr)


def _print_matches(answer: SearchAnswer) -> None:
    from edgesdk.cli.display import print_table

    rows = []
    for event in answer.events:
        start = format_time(event.start_us * MICROSECOND)
        duration = f"{(event.end_us - event.start_us) / 1e6:.0f} s"
        rows.append([start, duration, event.camera, event.node, event.label, event.track])
    if rows:
        print("Best matches:")
        print_table(["start", "duration", "camera", "node", "class", "track"], rows)
    else:
        print("No indexed event passes the filters.")
    print(f"Events not indexed yet: {'about ' if answer.is_estimate else ''}{answer.unindexed}")
