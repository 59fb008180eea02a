"""Tables of a cluster's nodes and links, for ``cluster status``, ``top`` and the demo."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.table import Table
from rich.text import Text

from edgesdk.cli.display import rung_text
from edgesdk.cluster.status import ClusterStatus, LinkStatus, MemberStatus, SilentMember
from edgesdk.support.durations import format_count
from edgesdk.support.snapshot import ClientView

__all__ = ["clients_table", "links_table", "load_bar", "members_table", "share"]

_BAR_WIDTH = 8
_SHORT_BAR_WIDTH = 4
# Minimum terminal widths at which the last columns fit.
_MIN_WIDTH = 115
_MIN_WIDTH_WITH_NOTES = 140


def members_table(
    members: Sequence[MemberStatus],
    silent: Sequence[SilentMember] = (),
    *,
    notes: Mapping[str, str] | None = None,
) -> RenderableType:
    """Renders one row per node and per client. *notes* is additional text by node name.

    In a narrow terminal, versions, models and notes are listed below the table.
    """
    return _Members(members, silent, notes or {})


def warning_lines(members: Sequence[MemberStatus]) -> Iterator[Text]:
    """Yields each warning once, after the names of the nodes that have it."""
    nodes_by_warning: dict[str, list[str]] = {}
    for member in members:
        unreliable = [
            f"counts of {stream.app} on {stream.camera} are unreliable: " + stream.counts_unreliable
            for stream in member.streams
            if stream.counts_unreliable
        ]
        slow = [
            stream.slow.describe(stream.app, stream.camera)
            for stream in member.streams
            if stream.slow is not None
        ]
        for warning in (*member.warnings, *slow, *unreliable):
            nodes_by_warning.setdefault(warning, []).append(member.node)

    for warning, nodes in nodes_by_warning.items():
        yield Text.assemble((", ".join(nodes), "bold yellow"), (f": {warning}", "yellow"))


class _Members:
    def __init__(
        self,
        members: Sequence[MemberStatus],
        silent: Sequence[SilentMember],
        notes: Mapping[str, str],
    ) -> None:
        self._members = members
        self._silent = silent
        self._notes = notes

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        is_narrow = options.max_width < (_MIN_WIDTH_WITH_NOTES if self._notes else _MIN_WIDTH)
        yield self._table(is_narrow)
        if is_narrow:
            for member in self._members:
                details = f": {self._details_text(member)}; version {member.version}"
                yield Text.assemble((member.node, "bold"), details)

        yield from warning_lines(self._members)
        warnings = {warning for member in self._members for warning in member.warnings}
        for silent_member in self._silent:
            if silent_member.refused_version is None:
                yield Text.assemble(
                    (silent_member.node, "bold red"),
                    (f" does not answer: {silent_member.reason}", "red"),
                )
            elif silent_member.reason not in warnings:
                yield Text(silent_member.reason, style="red")
        yield from clients_table({member.node: member.clients for member in self._members})

    def _table(self, is_narrow: bool) -> Table:
        table = Table(box=None, header_style="bold", pad_edge=False)
        table.add_column("node", no_wrap=True)
        table.add_column("load", no_wrap=True)
        for name in ("backlog", "local", "offloaded", "received", "dropped", "goodput"):
            table.add_column(name, justify="right", no_wrap=True)
        if not is_narrow:
            table.add_column("version", no_wrap=True)
            table.add_column("models")

        for member in self._members:
            groups = member.groups
            cells: list[RenderableType] = [
                Text(member.node, style="bold"),
                load_bar(member.load.utilisation, _SHORT_BAR_WIDTH if is_narrow else _BAR_WIDTH),
                f"{member.load.backlog_ms:.0f} ms",
                *(str(n) for n in (groups.kept, groups.offloaded, groups.received, groups.dropped)),
                share(member.goodput),
            ]
            if not is_narrow:
                cells += [Text(member.version), self._details_text(member)]
            table.add_row(*cells)
        return table

    def _details_text(self, member: MemberStatus) -> Text:
        residents = [*member.residents, *(f"({name})" for name in member.loading)]
        degraded_streams = (
            f"{stream.app} on {stream.camera}: {rung_text(stream)}"
            for stream in member.streams
            if rung_text(stream)
        )
        note = "   ".join(filter(None, (self._notes.get(member.node, ""), *degraded_streams)))
        return Text.assemble(
            ", ".join(residents) or "no models", (f"   {note}" if note else "", "dim")
        )


def clients_table(clients_by_node: Mapping[str, Sequence[ClientView]]) -> list[RenderableType]:
    """Renders an empty line and one row per client of the C library; nothing without clients."""
    by_name: dict[str, dict[str, ClientView]] = {}
    for node, clients in clients_by_node.items():
        for client in clients:
            by_name.setdefault(client.name, {})[node] = client

    table = Table(box=None, header_style="bold", pad_edge=False)
    table.add_column("client", no_wrap=True)
    for name in ("per second", "answered"):
        table.add_column(name, justify="right", no_wrap=True)
    for name in ("without results", "model", "connected to"):
        table.add_column(name)

    for name, views in sorted(by_name.items()):
        reasons = sum((Counter(view.nothing) for view in views.values()), Counter[str]())
        nodes = [node for node, view in views.items() if view.connections]
        table.add_row(
            Text(name, style="bold"),
            f"{sum(view.per_second for view in views.values()):.1f}",
            str(sum(view.answered for view in views.values())),
            Text(", ".join(f"{reason} {count}" for reason, count in reasons.most_common()) or "0"),
            Text(", ".join(sorted({view.model for view in views.values()} - {""}))),
            Text(", ".join(nodes)) if nodes else Text("disconnected", style="red"),
        )
    return ["", table] if by_name else []


def links_table(members: Sequence[MemberStatus]) -> RenderableType:
    """Renders one row per connection between nodes, with its latency and state.

    The JPEG quality and the reasons for refused and failed offloads follow below the table.
    """
    table = Table(box=None, header_style="bold", pad_edge=False)
    for name in ("from", "to", "address"):
        table.add_column(name, no_wrap=True)
    for name in ("round trip", "wire", "sent", "failed"):
        table.add_column(name, justify="right", no_wrap=True)
    table.add_column("state", no_wrap=True)

    explanations = []
    for member in members:
        for link in member.links:
            if details := _offload_details(link):
                explanations.append(Text(f"{member.node} to {link.node}: {details}"))
            table.add_row(
                member.node,
                link.node,
                link.address,
                _ms(link.round_trip_ms),
                _ms(link.wire_ms),
                str(link.sent),
                str(link.failed),
                _state(link),
            )

    if not table.rows:
        return Text("no connections between nodes", style="dim")
    return Group(table, *explanations)


def _offload_details(link: LinkStatus) -> str:
    parts = [f"JPEG quality {link.jpeg_quality}"] if link.jpeg_quality else []
    for name, counts in (("refused", link.refusals), ("failed", link.failures)):
        if counts:
            breakdown = ", ".join(f"{reason} {n}" for reason, n in Counter(counts).most_common())
            parts.append(f"{name} {sum(counts.values())} ({breakdown})")
    if link.passed_over:
        parts.append(f"passed over ({link.passed_over})")
    return "; ".join(parts)


def _state(link: LinkStatus) -> Text:
    if link.left_out:
        return Text("banned", style="red")
    if link.suspect:
        return Text("not answering", style="red")
    return Text("in use" if link.watched else "connected", style="green" if link.watched else "")


def load_bar(part: float, width: int = _BAR_WIDTH) -> Text:
    """Renders a load from 0 to 1 as a bar."""
    filled = round(width * min(1.0, part))
    if part > 0.9:
        style = "red"
    elif part > 0.7:
        style = "yellow"
    else:
        style = "green"
    return Text.assemble(("█" * filled, style), ("·" * (width - filled), "dim"), f" {part:4.0%}")


def share(value: float | None) -> Text:
    """Renders a success ratio from 0 to 1 as a coloured percentage."""
    if value is None:
        return Text("-", style="dim")
    if value >= 0.95:
        style = "green"
    elif value >= 0.8:
        style = "yellow"
    else:
        style = "red"
    return Text(f"{value:.1%}", style=style)


def _ms(value: float | None) -> str:
    return "-" if value is None else f"{value:.1f} ms"


def cluster_headline(cluster_status: ClusterStatus) -> str:
    refused_count = sum(member.refused_version is not None for member in cluster_status.silent)
    counts = {"not answering": len(cluster_status.silent) - refused_count, "refused": refused_count}
    silent = "".join(f", {count} {state}" for state, count in counts.items() if count)
    goodput = "" if cluster_status.goodput is None else f", goodput {cluster_status.goodput:.1%}"
    nodes = format_count(len(cluster_status.members), "node")
    return f"cluster {cluster_status.cluster[:16]}: {nodes}{silent}{goodput}"
