"""``edgesdk top``: shows the live status of a detector pool or cluster."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from edgesdk.cli.member_table import clients_table, cluster_headline, load_bar, members_table, share
from edgesdk.cli.options import Bundle, Peers, duration_option
from edgesdk.cluster.administration import status_collector
from edgesdk.config import load_config
from edgesdk.errors import UsageError
from edgesdk.integrations.pool.devices import device_state
from edgesdk.integrations.pool.local_node import pool_status
from edgesdk.support.snapshot import PoolDocument, PoolView

__all__ = ["app", "pool_table"]

app = typer.Typer(add_completion=False, rich_markup_mode=None)

_REFRESH_S = 1.0
_CAUSES = {
    "busy": "no node had capacity",
    "loading": "the model was loading",
    "failed": "the model failed: see the log",
    "no model": "no model was uploaded",
    "malformed": "invalid request",
}


@app.command()
def top(
    bundle: Bundle = None,
    peer: Peers = None,
    duration: Annotated[
        float | None,
        duration_option(
            "--duration",
            help="Exit after this time. Default: 1s in a pipe, otherwise run until Ctrl-C.",
        ),
    ] = None,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print the last state as one JSON document.")
    ] = False,
    config: Annotated[
        Path | None,
        typer.Option("--config", metavar="FILE", help="Show the agent that runs with this file."),
    ] = None,
) -> None:
    """Show live load, throughput and empty responses of the detector pool.

    With --bundle or --peer, shows the nodes of any cluster instead. It warns of cameras that are
    analysed at well under their configured rate.

    \b
    Example:
      edgesdk top
      edgesdk top --config node.toml
      edgesdk top --bundle site/operator.bundle
    """
    from rich.console import Console
    from rich.live import Live

    from edgesdk.cli.interrupts import interrupts
    from edgesdk.support.records import print_line

    read_status: Callable[[], tuple[Any, RenderableType]]
    if bundle is not None or peer:
        read_status = _cluster_reader(bundle, peer)
    else:
        read_status = partial(read_pool, None if config is None else _web_address(config))

    if duration is None and not sys.stdout.isatty():
        duration = _REFRESH_S  # on a joined node, the first request only triggers a status fetch
    end = None if duration is None else time.monotonic() + duration
    console = Console(stderr=as_json, highlight=False)
    document, screen = read_status()
    with (
        suppress(KeyboardInterrupt),  # the normal way to exit
        Live(console=console, auto_refresh=False, transient=True, redirect_stdout=False) as live,
    ):
        while True:
            if console.is_terminal and not as_json:
                live.update(screen, refresh=True)
            wait_s = _REFRESH_S if end is None else min(_REFRESH_S, end - time.monotonic())
            if wait_s <= 0 or interrupts.requested.wait(wait_s):
                break
            document, screen = read_status()

    if as_json:
        print_line(document)
    else:
        console.print(screen)


def _cluster_reader(
    bundle: Any, peers: list[str] | None
) -> Callable[[], tuple[Any, RenderableType]]:
    collector = status_collector(bundle, peers)

    def read_status() -> tuple[Any, RenderableType]:
        status = collector.collect()
        return status, Group(cluster_headline(status), members_table(status.members, status.silent))

    return read_status


def _web_address(config: Path) -> str:
    address = load_config(config).web.listen
    if not address:
        raise UsageError(f'{config} has no local web UI; add listen = "127.0.0.1:8080" under [web]')
    return address


def read_pool(address: str | None = None) -> tuple[PoolDocument, RenderableType]:
    """Queries the web UI at *address*, or that of this machine's ``edgesdk serve`` or ``join``."""
    status = pool_status(address)
    parts: list[RenderableType]
    if status.pool is not None:
        parts = [pool_table(status.pool)]
    elif address is None:
        parts = [Text(f"{status.node} has joined and is searching for the edgesdk serve node")]
    else:
        parts = [Text(f"{status.node} is running; its web UI is at http://{address}")]

    membership = status.membership
    if membership is not None:
        if status.pool is None and not membership.valid and address is None:
            parts = [Text(f"{status.node} is not connected to the pool")]
        parts += clients_table({status.node: membership.clients})
        if membership.valid:
            until = time.strftime("%Y-%m-%d", time.gmtime(membership.expires))
            parts += ["", Text(f"Certificate valid until {until}", style="dim")]

    parts[:0] = [Text(f"Warning: {warning}", style="bold yellow") for warning in status.problems]
    return status, Group(*parts)


def pool_table(pool: PoolView) -> RenderableType:
    """Renders the pool's nodes, clients and empty responses."""
    parts: list[RenderableType] = [_headline(pool), "", _nodes_table(pool)]
    if pool.unheard:
        parts.insert(1, Text(f"Cannot publish to Home Assistant: {pool.unheard}", style="bold red"))
    if any(box.device_status for box in pool.boxes if not box.away):
        parts += ["", _devices_table(pool)]
    if pool.clients:
        parts += ["", _clients_table(pool)]
    if pool.nothing:
        causes = (f"{n} {cause} ({_CAUSES.get(cause, cause)})" for cause, n in pool.nothing.items())
        parts += ["", Text("Empty responses: " + ", ".join(causes))]
    if pool.lost_per_second >= 1 and not pool.blind:
        parts += ["", _advice(pool)]
    return Group(*parts)


def _headline(pool: PoolView) -> Text:
    if pool.blind:
        return Text(f"Detection unavailable: {pool.blind}", style="bold red")
    node_count = sum(not box.away for box in pool.boxes)
    line = Text("1 node" if node_count == 1 else f"{node_count} nodes", style="bold")
    if pool.model:
        line.append(f" · {pool.per_second:.0f} detections per second, capacity {pool.possible:.0f}")
    else:
        line.append(" · waiting for the first request of an NVR", style="not bold")
    if pool.in_time is not None:
        line.append(" · ").append_text(share(pool.in_time)).append(" in time, last minute")
    return line


def _nodes_table(pool: PoolView) -> Table:
    table = _table("node", "load", "per second", "capacity", "devices")
    for box in pool.boxes:
        devices_text = ", ".join(box.devices)
        if box.emulated:
            devices_text += " (emulated)"
        if box.loading:
            devices_text += f"; loading {', '.join(box.loading)}"
        if box.away:
            table.add_row(Text(box.name, style="bold red"), "", "", "", Text(box.away, style="red"))
        else:
            possible = box.possible.get(pool.model)
            table.add_row(
                Text(box.name, style="bold"),
                load_bar(box.load),
                f"{box.per_second:.0f}",
                "-" if possible is None else f"{possible:.0f}",
                devices_text,
            )
    return table


def _devices_table(pool: PoolView) -> Table:
    table = _table("node", "device", "status")
    status_column = table.columns[-1]
    status_column.no_wrap = False  # it holds the remedy
    status_column.overflow = "fold"
    for box in pool.boxes:
        if box.away:
            continue
        for device in box.device_status:
            table.add_row(
                Text(box.name, style="bold"),
                Text(device.name),
                Text(device_state(device, pool.model), style="yellow" if device.problem else ""),
            )
    return table


def _clients_table(pool: PoolView) -> Table:
    table = _table("client", "per second", "answered", "empty", "model")
    for client in pool.clients:
        table.add_row(
            Text(client.name, style="bold"),
            f"{client.per_second:.0f}",
            f"{client.answered}",
            f"{sum(client.nothing.values())}",
            client.model,
        )
    return table


def _table(*columns: str) -> Table:
    """Returns a table whose last column takes the rest of the line, and is cut there."""
    table = Table(box=None, header_style="dim", pad_edge=False, expand=True)
    for name in columns:
        is_numeric = name in ("per second", "capacity", "answered", "empty")
        table.add_column(
            name,
            justify="right" if is_numeric else "left",
            no_wrap=True,
            overflow="ellipsis",
            ratio=1 if name == columns[-1] else None,
        )
    return table


def _advice(pool: PoolView) -> Text:
    line = Text(f"{pool.lost_per_second:.0f} requests per second are dropped.", style="bold yellow")
    if pool.one_more:
        line.append(" One more node would add, in detections per second:", style="not bold")
        for devices, rate in sorted(pool.one_more.items(), key=lambda item: -item[1]):
            line.append(f"\n  +{rate:.0f}  {devices}", style="not bold")
    return line
