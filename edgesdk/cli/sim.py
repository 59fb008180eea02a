"""``edgesdk sim``: simulates a cluster in virtual time and compares it with an ideal dispatcher."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Annotated

from rich.console import Console
from rich.table import Table
from typer import Option

from edgesdk.cli.display import progress_display
from edgesdk.cli.options import Json, duration_option
from edgesdk.errors import UsageError
from edgesdk.sim.report import SimDocument, report
from edgesdk.sim.workload import SimulationParameters, draw
from edgesdk.sim.workload import case as parameters_of_case
from edgesdk.support.durations import format_count, format_seconds
from edgesdk.support.records import print_line

OptionalInt = int | None
Number = float | None

_SHORTEST_GOSSIP_S = 0.1


def sim(
    nodes: Annotated[
        OptionalInt, Option(metavar="N", help="Number of nodes, each with one camera. Default: 64.")
    ] = None,
    load: Annotated[
        Number,
        Option(metavar="X", help="Offered load as a fraction of total capacity. Default: 0.9."),
    ] = None,
    seed: Annotated[OptionalInt, Option(metavar="N", help="Random seed. Default: 1.")] = None,
    case: Annotated[
        str, Option(metavar="CASE", help="Named scenario; see the list above.")
    ] = "reference",
    oracle: Annotated[
        bool, Option(help="Also run a central greedy dispatcher for comparison.")
    ] = True,
    duration: Annotated[
        Number, duration_option(help="Simulated time in seconds. Default: 40.")
    ] = None,
    warm_up: Annotated[
        Number, duration_option(help="Initial seconds excluded from the results. Default: 4.")
    ] = None,
    deadline: Annotated[
        Number,
        duration_option(
            unit="ms", help="Deadline in ms after a group's oldest frame. Default: 1000."
        ),
    ] = None,
    group: Annotated[OptionalInt, Option(metavar="N", help="Frames per group. Default: 4.")] = None,
    fps: Annotated[
        Number, Option(metavar="X", help="Frames per second per camera. Default: 15.")
    ] = None,
    frame_bytes: Annotated[
        OptionalInt, Option(metavar="N", help="Bytes per frame on the network. Default: 60000.")
    ] = None,
    nic: Annotated[
        Number, Option(metavar="X", help="Link speed of a node in Mb/s. Default: 100.")
    ] = None,
    latency: Annotated[
        Number, duration_option(unit="ms", help="One-way latency in ms. Default: 1.")
    ] = None,
    region: Annotated[
        OptionalInt,
        Option(metavar="N", help="Nodes per region (switch, radio cell or uplink). Default: 16."),
    ] = None,
    radio: Annotated[
        Number,
        Option(metavar="X", help="Shared radio bandwidth per region in Mb/s. Default: 0 (wired)."),
    ] = None,
    uplink: Annotated[
        Number,
        Option(metavar="X", help="Uplink bandwidth per region in Mb/s. Default: 0 (unlimited)."),
    ] = None,
    behind_data: Annotated[
        bool | None,
        Option("--behind-data/--fair-queues", help="Queue control messages behind frames."),
    ] = None,
    burst: Annotated[
        Number, duration_option(help="Mean length of a motion burst in seconds. Default: 8.")
    ] = None,
    duty: Annotated[
        Number, Option(metavar="X", help="Fraction of the time with motion. Default: 0.4.")
    ] = None,
    correlation: Annotated[
        Number,
        Option(
            metavar="X", help="Fraction of cameras that follow their region's bursts. Default: 0."
        ),
    ] = None,
    diurnal: Annotated[
        Number,
        Option(
            metavar="X",
            help="Amplitude of the duty's variation over a one-minute cycle. Default: 0.",
        ),
    ] = None,
    crash_share: Annotated[
        Number, Option(metavar="X", help="Fraction of nodes that crash together. Default: 0.")
    ] = None,
    crash_at: Annotated[
        Number, duration_option(help="Time of that crash in seconds. Default: 20.")
    ] = None,
    crashes: Annotated[
        Number, Option(metavar="X", help="Random crashes per node per minute. Default: 0.")
    ] = None,
    repair: Annotated[
        Number, duration_option(help="Seconds until a crashed node returns. Default: 0 (never).")
    ] = None,
    shift_at: Annotated[
        Number,
        duration_option(
            help="Time in seconds at which demand shifts between models. Default: 0 (never)."
        ),
    ] = None,
    gossip: Annotated[
        Number,
        duration_option(help="Seconds between gossip digests. Default: 0 (the policy's interval)."),
    ] = None,
    device: Annotated[
        Number,
        duration_option(
            unit="ms", help="Simulate a site of equal devices that take this many ms per frame."
        ),
    ] = None,
    overlap: Annotated[
        Number,
        Option(metavar="X", help="Site: share of that time that a batch needs once. Default: 0."),
    ] = None,
    cameras: Annotated[
        OptionalInt, Option(metavar="N", help="Site: cameras per sender. Default: 8.")
    ] = None,
    senders: Annotated[
        OptionalInt, Option(metavar="N", help="Site: nodes that have cameras. Default: 1.")
    ] = None,
    frame_cpu: Annotated[
        Number, duration_option(unit="ms", help="Host CPU time per frame in ms. Default: 0.")
    ] = None,
    offload_cpu: Annotated[
        Number,
        duration_option(
            unit="ms", help="Further CPU time per offloaded frame in ms, on both nodes. Default: 0."
        ),
    ] = None,
    cpu_inference: Annotated[
        bool | None, Option("--cpu-inference", help="Run inference on the host's only core.")
    ] = None,
    calls: Annotated[
        OptionalInt,
        Option(metavar="N", help="Groups in flight to one peer, at most. Default: 256."),
    ] = None,
    accuracy: Annotated[
        Number,
        Option(metavar="X", help="Allow graceful degradation down to this accuracy, such as 0.8."),
    ] = None,
    as_json: Json = False,
) -> None:
    """Simulate a cluster in virtual time with the real balancer and scheduler.

    The same arguments always give the same results. Cases: reference, radio50, radio150, nic10,
    nic20, uplink100, latency20, latency50, frame250, deadline05, group8, overload13, crash10,
    crashes, shift, regional, diurnal, everywhere, queued, site.

    \b
    Example:
      edgesdk sim --nodes 16 --load 0.8
      edgesdk sim --case site --nodes 4 --device 25 --cameras 12 --load 1.3
    """
    overrides = {
        "nodes": nodes, "load": load, "seed": seed, "duration_s": duration, "warm_up_s": warm_up,
        "deadline_ms": deadline, "group": group, "fps": fps, "frame_bytes": frame_bytes,
        "nic_mbps": nic, "latency_ms": latency, "region": region, "radio_mbps": radio,
        "uplink_mbps": uplink, "behind_data": behind_data, "burst_s": burst, "duty": duty,
        "correlation": correlation, "diurnal": diurnal, "crash_share": crash_share,
        "crash_at_s": crash_at, "crashes_per_minute": crashes, "repair_s": repair,
        "shift_at_s": shift_at, "gossip_s": gossip, "device_ms": device, "overlap": overlap,
        "cameras": cameras, "senders": senders, "frame_cpu_ms": frame_cpu,
        "offload_cpu_ms": offload_cpu, "cpu_inference": cpu_inference, "calls": calls,
    }  # fmt: skip
    if gossip is not None and 0 < gossip < _SHORTEST_GOSSIP_S:
        raise UsageError(
            f"--gossip is {gossip:g}; it must be 0 (the policy's own) or at least "
            f"{_SHORTEST_GOSSIP_S:g}"
        )
    if accuracy is not None and not 0 < accuracy <= 1:
        raise UsageError(f"--accuracy is {accuracy:g}; it must be above 0 and at most 1")

    changes = {name: value for name, value in overrides.items() if value is not None}
    workload = draw(parameters_of_case(case, **changes))
    for warning in _ineffective_settings(workload.parameters):
        print(f"note: {warning}", file=sys.stderr)

    with progress_display(quiet=as_json) as show_progress:
        document = report(
            workload, case=case, oracle=oracle, accuracy=accuracy, progress=show_progress
        )
    if as_json:
        print_line(document)
    else:
        _show(document)


def _ineffective_settings(parameters: SimulationParameters) -> Iterator[str]:
    """Lists the requested events and settings that have no effect."""
    end_s = parameters.duration_s
    if parameters.crash_share and parameters.crash_at_s >= end_s:
        yield f"nothing crashes: --crash-at {parameters.crash_at_s:g} is not before {end_s:g} s"
    if parameters.shift_at_s >= end_s:
        yield f"no models shift: --shift-at {parameters.shift_at_s:g} is not before {end_s:g} s"
    site_options = (parameters.overlap, parameters.cameras, parameters.senders)
    defaults = SimulationParameters()
    site_defaults = (defaults.overlap, defaults.cameras, defaults.senders)
    if not parameters.device_ms and site_options != site_defaults:
        yield "--overlap, --cameras and --senders apply only with --device or --case site"


def _show(document: SimDocument) -> None:
    console = Console()
    parameters = document.parameters
    console.print(
        f"{document.case}: {format_count(parameters.nodes, 'node')}, load {parameters.load:g}, "
        f"seed {parameters.seed}, {parameters.duration_s:g} s of virtual time in "
        f"{format_seconds(document.seconds)}; service times x {document.scale:.3f}",
        highlight=False,
    )

    # Accuracy replaces a column that is nearly always 0, so that the table fits a terminal.
    has_ladders = any(policy_result.policy == "ladders" for policy_result in document.policies)
    table = Table(box=None, padding=(0, 1, 0, 0))
    for name in ("policy", "goodput", "p10", "worst", "p99 ms", "B/s", "max", "KB/s", "offloaded",
                 "loads", "accuracy" if has_ladders else "repeated"):  # fmt: skip
        table.add_column(name, justify="left" if name == "policy" else "right", no_wrap=True)
    for policy_result in document.policies:
        table.add_row(
            "central" if policy_result.policy == "omniscient" else policy_result.policy,
            f"{policy_result.goodput:.4f}",
            f"{policy_result.p10_camera:.3f}",
            f"{policy_result.worst_model:.3f}",
            f"{policy_result.latency_p99_ms:.0f}",
            f"{policy_result.control_bytes_mean:.0f}",
            f"{policy_result.control_bytes_max:.0f}",
            f"{policy_result.data_bytes / 1000:.0f}",
            f"{policy_result.offloaded_share:.2f}",
            str(policy_result.loads),
            f"{policy_result.accuracy:.4f}" if has_ladders else str(policy_result.duplicates),
        )

    console.print(table)
    console.print(
        "goodput: fraction of frames that met their deadline; p10: goodput of the "
        "10th-percentile camera; worst: goodput of the worst-served model; B/s: control traffic "
        "per node; max: control traffic of the busiest node; KB/s: frame traffic per node; "
        "offloaded: fraction of groups served by a peer; loads: model loads; repeated: "
        "duplicate results; accuracy: goodput weighted by each result's accuracy; central: a "
        "greedy dispatcher that sees every queue, which is no upper bound",
        style="dim",
    )
