"""Prints plans and what-if results as tables, and plots their cost."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.console import Console
from rich.table import Table

from edgesdk.errors import UsageError
from edgesdk.planner.documents import needs_sources, price_sources

if TYPE_CHECKING:
    from edgesdk.planner.problem import Plan, Problem
    from edgesdk.planner.replanner import Replan
    from edgesdk.planner.what_if import CostPoint, WhatIfDocument

__all__ = ["draw_what_if", "load_pyplot", "save_figure", "show_plan", "show_what_if"]

_MAX_ROWS = 40


def show_plan(problem: Problem, plan: Plan, replanned: Replan | None = None) -> None:
    """Prints the machines, grouping identical ones, and the cost with its lower bound."""
    console = Console()
    identical_machines = Counter((m.type, tuple(sorted(m.streams.items()))) for m in plan.machines)
    table = Table(box=None, header_style="bold", pad_edge=False)
    table.add_column("machines", justify="right")
    table.add_column("type", no_wrap=True)
    table.add_column("streams on each")
    for (kind, streams), count in identical_machines.most_common(_MAX_ROWS):
        table.add_row(str(count), kind, ", ".join(f"{n} {name}" for name, n in streams[:8]))
    console.print(table)

    if len(identical_machines) > _MAX_ROWS:
        console.print(
            f"and {len(identical_machines) - _MAX_ROWS} more rows; --json has every machine"
        )
    for line in _summary(problem, plan):
        console.print(line, highlight=False)
    if replanned is not None:
        fresh_cost = f"${replanned.fresh.usd_per_hour:,.3f} per hour"
        moved = f"{replanned.moved:,} streams move" if replanned.moved != 1 else "1 stream moves"
        moved += f"; a fresh plan costs {fresh_cost}."
        console.print(f"{moved} Cost by number of streams moved:", highlight=False)
        for point in replanned.trade_off:
            usd = f"${point.microusd / 1e6:,.3f} per hour"
            console.print(f"  {point.moved:>8,} moved  {usd}", highlight=False)


def _summary(problem: Problem, plan: Plan) -> Iterator[str]:
    counts = ", ".join(f"{n} {kind}" for kind, n in sorted(plan.instances().items()))
    streams = f"{problem.streams():,} streams" if problem.streams() != 1 else "1 stream"
    machines = f"{len(plan.machines):,} machines" if len(plan.machines) != 1 else "1 machine"
    yield f"{streams} on {machines} ({counts})"
    optimality = "optimal, proven" if plan.status == "optimal" else f"gap at most {plan.gap:.3%}"
    yield (
        f"${plan.usd_per_hour:,.3f} per hour; no plan costs less than "
        f"${plan.lower_bound_usd_per_hour:,.3f}: {optimality}. "
        f"{plan.method}, {plan.seconds:.2f} s, verified"
    )
    for needs in needs_sources(problem):
        if needs.evidence in ("stand-in", "published"):
            yield (
                f"requirements of {', '.join(needs.streams)}: {needs.evidence}, not measured on "
                f"such hardware ({needs.source})"
            )
    for prices in price_sources(problem):
        date = f", {prices.date}" if prices.date else ""
        yield f"prices of {', '.join(prices.types)}: {prices.source}{date}"


def show_what_if(document: WhatIfDocument) -> None:
    """Prints what each change would cost or save."""
    for title, answers in (
        ("frame rate, relative to the requested rate", document.rates),
        ("target utilisation", document.caps),
        ("streams, relative to the current number", document.sizes),
        ("fraction of streams that must be served", document.goodputs),
    ):
        if answers:
            print(title)
        for answer in answers:
            if answer.usd_per_hour is None or answer.lower_bound_usd_per_hour is None:
                print(f"  {answer.x:<6g} no plan: {answer.why.splitlines()[0]}")
            else:
                print(
                    f"  {answer.x:<6g} ${answer.usd_per_hour:.3f} per hour on {answer.machines} "
                    f"machines (lower bound ${answer.lower_bound_usd_per_hour:.3f})"
                )

    for degraded in document.goodputs:
        if degraded.left_out:
            omitted = ", ".join(f"{count} of {name}" for name, count in degraded.left_out.items())
            print(f"  at {degraded.x:g} not served: {omitted}")

    if document.upgrades:
        print("one machine with twice the capacity")
    for upgrade in document.upgrades:
        if upgrade.usd_per_hour is None:
            print(f"  {upgrade.type}: still no plan")
        elif upgrade.saves_usd_per_hour is None:
            print(f"  {upgrade.type}: makes a plan possible, ${upgrade.usd_per_hour:.3f} per hour")
        else:
            print(f"  {upgrade.type}: saves ${upgrade.saves_usd_per_hour:.3f} per hour")


def draw_what_if(folder: Path, curves: Mapping[str, Sequence[CostPoint]]) -> list[Path]:
    """Writes a plot for each curve that has points; raises UsageError if it cannot be written."""
    pyplot = load_pyplot()
    files = []
    for title, answers in curves.items():
        points = [(a.x, a.usd_per_hour, a.lower_bound_usd_per_hour) for a in answers]
        valid_points = sorted((x, y, b) for x, y, b in points if y is not None and b is not None)
        if not valid_points:
            continue
        x, plans, bounds = zip(*valid_points, strict=True)
        figure, axes = pyplot.subplots(figsize=(6, 4))
        axes.plot(x, plans, "o-", label="plan")
        axes.plot(x, bounds, ":", label="lower bound")
        axes.set(xlabel=title, ylabel="USD per hour")
        axes.set_ylim(bottom=0)
        axes.grid(alpha=0.3)
        axes.legend(loc="best")
        name = re.sub(r"[^a-z]+", "-", title.partition(",")[0].lower()).strip("-")
        files.append(save_figure(figure, folder, f"cost-{name}.png"))
    return files


def load_pyplot() -> Any:
    """Returns ``matplotlib.pyplot``, set up to write files. Raises UsageError without it."""
    try:
        import matplotlib
    except ModuleNotFoundError:
        raise UsageError(
            "plots need matplotlib: pip install matplotlib, or leave --plot out"
        ) from None
    matplotlib.use("agg")
    from matplotlib import pyplot

    return pyplot


def save_figure(figure: Any, folder: Path, name: str) -> Path:
    """Writes and closes *figure*; returns its file. Raises UsageError."""
    path = folder / name
    try:
        folder.mkdir(parents=True, exist_ok=True)
        figure.savefig(path, dpi=130, bbox_inches="tight")
    except OSError as error:
        raise UsageError(f"--plot {path}: {error.strerror}") from None
    load_pyplot().close(figure)
    return path
