"""Implements ``edgesdk sim``: simulates a cluster in virtual time, and compares it with an
omniscient dispatcher."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Annotated

from rich.console import Console
from rich.table import Table
from typer import Option

from edgesdk.cli import sim_deprecated
from edgesdk.cli.display import progress_display
from edgesdk.cli.options import Json, duration_option
from edgesdk.errors import UsageError
from edgesdk.records import print_line
from edgesdk.sim.report import SimDocument, chosen_policies, report
from edgesdk.sim.trace import write_trace
from edgesdk.sim.workload import SimulationParameters, draw
from edgesdk.sim.workload import case as parameters_of_case

Whole = int | None
Number = float | None

_SHORTEST_GOSSIP_S = 0.1


def sim(
    nodes: Annotated[Whole, Option(help="Cameras, each a node. [64]")] = None,
    load: Annotated[Number, Option(help="Work over the pooled capacity. [0.9]")] = None,
    seed: Annotated[Whole, Option(help="Seed of the random numbers. [1]")] = None,
    case: Annotated[str, Option(metavar="CASE", help="A named variation.")] = "reference",
    oracle: Annotated[bool, Option(help="Run the omniscient dispatcher too.")] = True,
    duration: Annotated[Number, duration_option(help="Seconds. [40]")] = None,
    warm_up: Annotated[
        Number, duration_option(help="Seconds at the start that do not count. [4]")
    ] = None,
    deadline: Annotated[
        Number, duration_option(unit="ms", help="In ms after the oldest capture. [1000]")
    ] = None,
    group: Annotated[Whole, Option(help="Frames in a group. [4]")] = None,
    fps: Annotated[Number, Option(help="Frames a second of a camera. [15]")] = None,
    frame_bytes: Annotated[Whole, Option(help="Bytes of a frame on the wire. [60000]")] = None,
    nic: Annotated[Number, Option(help="Mb/s of a node's link. [100]")] = None,
    latency: Annotated[
        Number, duration_option(unit="ms", help="One-way latency in ms. [1]")
    ] = None,
    region: Annotated[Whole, Option(help="Nodes of a switch, cell or uplink. [16]")] = None,
    radio: Annotated[Number, Option(help="Mb/s of a region's shared air; 0: wired. [0]")] = None,
    uplink: Annotated[Number, Option(help="Mb/s of a region's uplink; 0: no limit. [0]")] = None,
    behind_data: Annotated[
        bool | None,
        Option("--behind-data/--fair-queues", help="Send control messages behind frames."),
    ] = None,
    burst: Annotated[Number, duration_option(help="Mean seconds of a burst of motion. [8]")] = None,
    duty: Annotated[Number, Option(help="Share of the time with motion. [0.4]")] = None,
    correlation: Annotated[Number, Option(help="Cameras with their region's bursts. [0]")] = None,
    diurnal: Annotated[Number, Option(help="Swing of the duty over a minute. [0]")] = None,
    crash_share: Annotated[Number, Option(help="Nodes that crash at once. [0]")] = None,
    crash_at: Annotated[Number, duration_option(help="Second at which they crash. [20]")] = None,
    crashes: Annotated[Number, Option(help="Random crashes of a node per minute. [0]")] = None,
    repair: Annotated[
        Number, duration_option(help="Seconds a crash lasts; 0: for good. [0]")
    ] = None,
    shift_at: Annotated[
        Number, duration_option(help="Second of the model shift; 0: none. [0]")
    ] = None,
    gossip: Annotated[
        Number, duration_option(help="Seconds between digests; 0: its own. [0]")
    ] = None,
    accuracy: Annotated[
        Number, Option(help="Let busy nodes be less exact too, down to this accuracy, such as 0.8.")
    ] = None,
    as_json: Json = False,
    policy: sim_deprecated.Policies = None,
    trace: sim_deprecated.Trace = None,
    record: sim_deprecated.WriteTrace = None,
    plot: sim_deprecated.Plot = None,
    day: sim_deprecated.FleetDay = False,
    zones: sim_deprecated.Zones = sim_deprecated.ZONES,
    timing: sim_deprecated.Timing = False,
) -> None:
    """Simulate a cluster of cameras in virtual time, by the balancer and scheduler that ship.

    Equal arguments give equal figures. Cases: reference, radio50, radio150, nic10, nic20,
    uplink100, latency20, latency50, frame250, deadline05, group8, overload13, crash10, crashes,
    shift, regional, diurnal, everywhere, queued.
    """
    given = {
        "nodes": nodes, "load": load, "seed": seed, "duration_s": duration, "warm_up_s": warm_up,
        "deadline_ms": deadline, "group": group, "fps": fps, "frame_bytes": frame_bytes,
        "nic_mbps": nic, "latency_ms": latency, "region": region, "radio_mbps": radio,
        "uplink_mbps": uplink, "behind_data": behind_data, "burst_s": burst, "duty": duty,
        "correlation": correlation, "diurnal": diurnal, "crash_share": crash_share,
        "crash_at_s": crash_at, "crashes_per_minute": crashes, "repair_s": repair,
        "shift_at_s": shift_at, "gossip_s": gossip,
    }  # fmt: skip
    if gossip is not None and 0 < gossip < _SHORTEST_GOSSIP_S:
        raise UsageError(
            f"--gossip is {gossip:g}; it must be 0 (the policy's own) or at least "
            f"{_SHORTEST_GOSSIP_S:g}"
        )
    if accuracy is not None and not 0 < accuracy <= 1:
        raise UsageError(f"--accuracy is {accuracy:g}; it must be above 0 and at most 1")
    changes = {name: value for name, value in given.items() if value is not None}
    sim_deprecated.warn_of(
        policy=policy, trace=trace, write_trace=record, plot=plot, day=day, timing=timing,
        zones=zones != sim_deprecated.ZONES,
    )  # fmt: skip
    names = chosen_policies(policy or "balancer")
    if day:
        return sim_deprecated.show_day(changes, zones, as_json=as_json)
    if plot is not None:
        return sim_deprecated.draw_sweeps(plot, case, changes)
    if trace is None:
        workload = draw(parameters_of_case(case, **changes))
    else:
        workload, case = sim_deprecated.recorded_workload(trace, case, changes), "trace"
    for words in _never_comes(workload.parameters):
        print(f"note: {words}", file=sys.stderr)
    if record is not None:
        write_trace(record, workload)
        if not as_json:
            print(f"{record}: {len(workload.arrivals)} groups of {len(workload.nodes)} nodes")
            return
    with progress_display(quiet=as_json) as tell:
        document = report(
            workload, case=case, oracle=oracle, accuracy=accuracy, names=names, timing=timing,
            progress=tell,
        )  # fmt: skip
    if as_json:
        print_line(document)
    else:
        _show(document)


def _never_comes(parameters: SimulationParameters) -> Iterator[str]:
    """Lists the requested events that would begin after the simulation's end."""
    end = parameters.duration_s
    if parameters.crash_share and parameters.crash_at_s >= end:
        yield f"nothing crashes: --crash-at {parameters.crash_at_s:g} is not before {end:g} s"
    if parameters.shift_at_s >= end:
        yield f"no models shift: --shift-at {parameters.shift_at_s:g} is not before {end:g} s"


def _show(document: SimDocument) -> None:
    out = Console()
    parameters = document.parameters
    out.print(
        f"{document.case}: {parameters.nodes} nodes, load {parameters.load:g}, "
        f"seed {parameters.seed}, {parameters.duration_s:g} s of virtual time in "
        f"{document.seconds:.1f} s; service times x {document.scale:.3f}",
        highlight=False,
    )
    # In the place of a figure that is nearly always 0: more columns do not fit a terminal.
    ladders = any(found.policy == "ladders" for found in document.policies)
    table = Table(box=None, padding=(0, 1, 0, 0))
    for name in ("policy", "goodput", "p10", "worst", "p99 ms", "B/s", "max", "KB/s", "offloaded",
                 "loads", "accuracy" if ladders else "repeated"):  # fmt: skip
        table.add_column(name, justify="left" if name == "policy" else "right", no_wrap=True)
    for found in document.policies:
        table.add_row(
            found.policy,
            f"{found.goodput:.4f}",
            f"{found.p10_camera:.3f}",
            f"{found.worst_model:.3f}",
            f"{found.latency_p99_ms:.0f}",
            f"{found.control_bytes_mean:.0f}",
            f"{found.control_bytes_max:.0f}",
            f"{found.data_bytes / 1000:.0f}",
            f"{found.offloaded_share:.2f}",
            str(found.loads),
            f"{found.accuracy:.4f}" if ladders else str(found.duplicates),
        )
    out.print(table)
    if document.decision_us is not None:
        out.print(f"the balancer's median decision time: {document.decision_us:.0f} us")
    out.print(
        "goodput: frames whose results came in time; p10: of the camera that is better than a "
        "tenth of all; worst: of the model served worst; B/s: control bytes a node; max: of the "
        "busiest node; KB/s: frames sent a node; offloaded: groups served by a peer; loads: models "
        "loaded; repeated: results that came twice; accuracy: goodput, each frame counted by how "
        "exact its result is",
        style="dim",
    )
