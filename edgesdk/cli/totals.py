"""``edgesdk totals``: shows and resets the totals of a node's counters."""

from __future__ import annotations

from typing import Annotated

import typer

from edgesdk.cli.options import ConfigFile
from edgesdk.errors import UsageError
from edgesdk.support.durations import format_time
from edgesdk.support.time_units import SECOND


def totals(
    config: ConfigFile = None,
    camera: Annotated[str | None, typer.Option(metavar="NAME", help="Only this camera.")] = None,
    app: Annotated[str | None, typer.Option(metavar="NAME", help="Only this application.")] = None,
    output: Annotated[
        str | None, typer.Option(metavar="NAME", help="Only this output, such as a line.")
    ] = None,
    reset: Annotated[bool, typer.Option("--reset", help="Set these totals to 0.")] = False,
) -> None:
    """Show the totals of an agent's counters, or reset them. The agent may be running.

    \b
    Example:
      edgesdk totals --config node.toml --camera door --reset
    """
    from edgesdk.cli.site_time import settings_in_site_time
    from edgesdk.config import state_directory
    from edgesdk.runtime.accounting.totals import TotalSelection, reset_totals, saved_totals

    state = state_directory(settings_in_site_time(config).node)
    selection = TotalSelection(camera, app, output)
    saved = sorted(saved_totals(state), key=lambda total: total.name)
    if not saved:
        raise UsageError(
            f"{state} holds no totals; give the --config of an agent that counts on a live camera"
        )
    selected = [total for total in saved if selection.includes(total.name)]
    if not selected:
        names = "; ".join(str(total.name) for total in saved)
        raise UsageError(f"no total has that camera, application and output; there are: {names}")

    if reset:
        reset_totals(state, selection)
    for total in selected:
        counts = ", ".join(f"{field} {count}" for field, count in total.counts.items())
        since = format_time(int(total.since * SECOND))
        prefix = "reset from " if reset else ""
        print(f"{total.name}: {prefix}{counts} since {since}")
