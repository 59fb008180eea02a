"""Deprecated options of ``edgesdk sim``: 24-hour fleet simulation, plots and traces."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import Annotated, Any

import msgspec
from typer import Option

from edgesdk.cli.display import progress_display
from edgesdk.errors import UsageError
from edgesdk.sim.report import run_named
from edgesdk.sim.trace import read_trace
from edgesdk.sim.workload import Workload, case, draw
from edgesdk.support import deprecated
from edgesdk.support.records import print_line

Policies = Annotated[
    str | None,
    Option("--policy", metavar="NAME,...", help="Deprecated. Run these policies, or all."),
]
Trace = Annotated[
    Path | None, Option("--trace", metavar="FILE", help="Deprecated. Run this recorded workload.")
]
WriteTrace = Annotated[
    Path | None,
    Option("--write-trace", metavar="FILE", help="Deprecated. Record the workload in this file."),
]
Plot = Annotated[
    Path | None,
    Option("--plot", metavar="DIR", help="Deprecated. Plot goodput sweeps into this folder."),
]
FleetDay = Annotated[
    bool, Option("--day", help="Deprecated. Simulate 24 h of a cloud fleet instead.")
]
Zones = Annotated[
    str, Option("--zones", metavar="H,...", help="Deprecated. With --day: time zone offsets.")
]
Timing = Annotated[
    bool, Option("--timing", help="Deprecated. Measure the balancer's decision time.")
]

ZONES = "0,6,12,18"
_MAX_ZONES = 24
# The other parameters shape the workload, which a trace has fixed.
_FREE_IN_A_TRACE = {
    "warm_up_s", "deadline_ms", "frame_bytes", "nic_mbps", "latency_ms", "radio_mbps",
    "uplink_mbps", "behind_data", "gossip_s",
}  # fmt: skip
_PLOTTED = ("local", "speed-weighted", "two-choices", "argmin", "ours", "omniscient")
_SWEEPS = {
    "load": ("load", "offered work / pooled capacity", (0.5, 0.7, 0.8, 0.9, 1.0, 1.1, 1.3)),
    "size": ("nodes", "nodes", (4, 16, 64, 256)),
    "gossip": ("gossip_s", "seconds between digests", (0.5, 1, 2, 4, 8, 16)),
    "nic": ("nic_mbps", "Mb/s per node", (10, 20, 50, 100, 1000)),
    "radio": ("radio_mbps", "Mb/s per radio cell", (50, 100, 150, 400)),
    "latency": ("latency_ms", "one-way latency in ms", (0.2, 1, 5, 20, 50)),
}


def warn_of(**flags: object) -> None:
    """Prints a warning for each of the *flags* that has a true value."""
    for name, value in flags.items():
        if value:
            deprecated.warn_on_command_line(f"edgesdk sim --{name.replace('_', '-')}")


def recorded_workload(trace: Path, name: str, changes: Mapping[str, Any]) -> Workload:
    """Returns the workload in *trace* with *changes* to its links and deadlines; *name* is the
    value of ``--case``. Raises UsageError for a change to the workload itself."""
    if fixed := sorted(changes.keys() - _FREE_IN_A_TRACE):
        raise UsageError(
            f"{trace} is a recorded workload: {', '.join(fixed)} cannot be changed with --trace"
        )
    if name != "reference":
        raise UsageError(f"--case {name} generates a workload: leave it out with --trace")
    workload = read_trace(trace)
    parameters = case(name, **{**msgspec.structs.asdict(workload.parameters), **changes})
    return replace(workload, parameters=parameters)


def draw_sweeps(folder: Path, name: str, changes: Mapping[str, Any]) -> None:
    """Plots goodput against six parameters of the case *name*, and prints each file's path."""
    from edgesdk.cli.plan_output import load_pyplot, save_figure

    pyplot = load_pyplot()
    with progress_display(quiet=False) as show_progress:
        for title, (parameter, axis, values) in _SWEEPS.items():
            goodputs = []
            for done, value in enumerate(values):
                show_progress(title, done / len(values))
                workload = draw(case(name, **{**changes, parameter: value}))
                goodputs.append([run_named(workload, policy).goodput for policy in _PLOTTED])

            figure, axes = pyplot.subplots(figsize=(7, 4.5))
            axes.plot(values, goodputs, marker="o", markersize=4, label=_PLOTTED)
            axes.set(xlabel=axis, ylabel="goodput", ylim=(0, 1.02), title=f"{name}: {title}")
            if title != "load":
                axes.set_xscale("log")
                axes.set_xticks(values, [f"{value:g}" for value in values])
                axes.minorticks_off()
            axes.grid(alpha=0.3)
            axes.legend(loc="lower right", fontsize="small")
            print(save_figure(figure, folder, f"goodput-{title}.png"))


def show_day(changes: Mapping[str, Any], zones: str, *, as_json: bool) -> None:
    """Simulates a fleet's day under each policy, and prints the costs. Takes half a minute."""
    from edgesdk.sim.fleet_day_policies import day_report

    if unsupported := sorted(changes.keys() - {"seed"}):
        raise UsageError(f"--day has its own workload: leave out {', '.join(unsupported)}")

    seed = case("reference", **changes).seed
    hours = _hours(zones)
    start_s = time.monotonic()
    report = day_report(seed, hours, clock=time.monotonic)
    if as_json:
        document = {"schema": 1, "command": "sim-day", "requirements": "reconstructed"}
        document |= asdict(report) | {"seed": seed, "zones": hours}
        rows = [asdict(row) for row in report.policies]
        flat_rows = [row.pop("result") | row for row in rows]
        print_line(document | {"policies": flat_rows, "seconds": time.monotonic() - start_s})
        return

    print(
        f"24 h of CAM2 scenario {report.scenario} (requirements reconstructed), {report.streams} "
        f"streams in zones {', '.join(f'{hour:+g}' for hour in hours)} h, seed {seed}\n"
        f"lower bound with perfect hourly forecasts: ${report.clairvoyant_usd:.2f}\n"
        f"{'policy':15}{'billing':9}{'$/day':>9}{'static':>9}{'paper':>8}{'bound':>8}"
        f"{'eta':>8}{'> 90 %':>9}{'moves':>8}{'flaps':>7}{'boots':>7}"
    )
    for row in report.policies:
        result = row.result
        print(
            f"{row.policy:15}{row.billing:9}{row.usd:9.2f}{0.0 - row.below_static:+9.1%}"
            f"{0.0 - row.below_paper:+8.1%}{row.over_clairvoyant:+8.1%}"
            f"{min(result.eta.values()):8.4f}{result.overloaded:9.2%}"
            f"{result.migrations_a_stream:8.2f}{result.flapping:7}{result.boots:7}"
        )
    print(
        "static, paper, bound: relative cost; eta: of the worst program; > 90 %: share of "
        "machine-minutes; moves: per stream and day; flaps: moves within 30 min of the last"
    )


def _hours(text: str) -> tuple[float, ...]:
    try:
        hours = tuple(float(part) for part in text.split(","))
    except ValueError:
        hours = ()
    if not 1 <= len(hours) <= _MAX_ZONES or not all(-24 <= hour <= 24 for hour in hours):
        raise UsageError(f"--zones {text!r}: expected 1 to 24 offsets of -24 to 24, such as 0,6,12")
    return hours
