"""``edgesdk demo``: runs four nodes, each with one camera, that load-balance their inference."""

from __future__ import annotations

import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Group, RenderableType
from rich.live import Live
from rich.text import Text

from edgesdk.cli.display import console, progress_display
from edgesdk.cli.interrupts import in_background, interrupts
from edgesdk.cli.member_table import members_table
from edgesdk.cli.options import Json, WebAddress, duration_option
from edgesdk.cluster.status import SilentMember
from edgesdk.node.demo.cluster import Collector, DemoCluster
from edgesdk.node.demo.report import draw_crowds, fresh_results, summarise_demo
from edgesdk.node.demo.start import start_demo
from edgesdk.node.demo.summary import DemoHalf, DemoSummary
from edgesdk.support.durations import format_count
from edgesdk.support.records import print_line

_REFRESH_S = 0.25
_BUSY_MS = 100.0
_OVERTIME_S = 30.0  # bounds the wait for the last results of a half, in case a node is frozen
_HALVES = (
    "with the cluster: an overloaded node offloads frames to its peers",
    "without the cluster: each node processes only its own frames",
)


def demo(
    out: Annotated[
        Path,
        typer.Option(
            "--out", metavar="DIR", help="Directory for the results and the summary image."
        ),
    ] = Path(),
    duration: Annotated[
        float,
        duration_option(
            "--duration",
            minimum=1,
            maximum=3600,
            help="Total duration in seconds: half with the cluster, half without.",
        ),
    ] = 40.0,
    real: Annotated[
        bool,
        typer.Option(
            "--real", help="Run the detector at its real speed, without emulated accelerators."
        ),
    ] = False,
    web: WebAddress = None,
    as_json: Json = False,
) -> None:
    """Run a four-node demo cluster on this machine.

    Each node has one camera, and one camera has a load spike. The demo runs first with load
    balancing and then without it, and compares how many frames meet their deadline.

    \b
    Example:
      edgesdk demo --duration 40s
    """
    from edgesdk.cli.run import check_written
    from edgesdk.history.video.clip_encoder import require_x264
    from edgesdk.node.host.settings import run_settings
    from edgesdk.runtime.node_spec import cache_directory

    require_x264("the demo")
    results = fresh_results(out)
    cache = cache_directory(run_settings(web=web).node)
    with tempfile.TemporaryDirectory(prefix="edgesdk-demo-", ignore_cleanup_errors=True) as folder:
        cluster = DemoCluster(Path(folder), real_devices=real, cache=cache, web=web)
        collector = Collector(cluster.agents, results, duration / 2)
        try:
            with progress_display(quiet=as_json) as show_progress:
                is_ready = in_background(
                    lambda: start_demo(cluster, duration / 2, show_progress, interrupts.requested)
                )
            if is_ready:
                _run_halves(cluster, collector, half_s=duration / 2, quiet=as_json)
        finally:
            cluster.stop()
        collector.poll()
        image_file = draw_crowds(collector, cluster, out / "most-crowded.jpg")
        summary = summarise_demo(cluster, collector, results, image_file)

    if as_json:
        print_line(summary)
    else:
        print(*demo_lines(summary), sep="\n")
        if not interrupts.requested.is_set():
            print("next: edgesdk tour shows the web UI, and edgesdk init sets up your own camera")
    check_written(summary)


def _run_halves(cluster: DemoCluster, collector: Collector, *, half_s: float, quiet: bool) -> None:
    """Plays the scenes with the cluster, then again without, unless a signal ends it."""
    with ExitStack() as stack:
        live: Live | None = None
        if not quiet and console.is_terminal:
            live = stack.enter_context(
                Live(console=console, auto_refresh=False, transient=True, redirect_stdout=False)
            )

        for half, title in enumerate(_HALVES):
            if not quiet:
                console.print(f"{title}, for {half_s:.0f} s", style="bold")
            collector.begin(time.monotonic_ns())
            cluster.play(offloads=half == 0)
            start_s = time.monotonic()
            while _is_playing(cluster, collector):
                elapsed_s = time.monotonic() - start_s
                if elapsed_s >= half_s + _OVERTIME_S:
                    break
                if interrupts.requested.wait(_REFRESH_S):
                    return
                cluster.poll()
                collector.poll()
                for agent in cluster.watch():
                    if not quiet:
                        death_note = (
                            f"{agent.scene.name} was {agent.deaths[-1]}; the other nodes continue"
                        )
                        console.print(death_note, style="bold red")
                if live is not None:
                    screen = _render_screen(cluster, collector.half(half), half, elapsed_s, half_s)
                    live.update(screen, refresh=True)

            collector.end()
            if not quiet:
                console.print(Text.assemble("  in time: ", _goodput_text(collector.half(half))))


def _is_playing(cluster: DemoCluster, collector: Collector) -> bool:
    """Returns whether the results of some node's video are still outstanding."""
    return any(agent.video and collector.is_playing(agent.scene.name) for agent in cluster.agents)


def _render_screen(
    cluster: DemoCluster, counts: DemoHalf, half: int, elapsed_s: float, half_s: float
) -> RenderableType:
    members = []
    silent = []
    notes = {}
    for agent in cluster.agents:
        name = agent.scene.name
        if agent.running and name in cluster.reachable:
            members.append(cluster.newest[name])
            notes[name] = (
                "SPIKE" if agent.scene.in_spike(elapsed_s, half_s) else agent.scene.description
            )
            if not cluster.real_devices:
                notes[name] += f", {agent.scene.service_ms} ms a frame"
        else:
            reason = "restarting" if agent.running else "killed"
            silent.append(SilentMember(node=name, number=0, address="", reason=reason))

    remaining_text = f"   {max(0.0, half_s - elapsed_s):.0f} s left"
    lines = [
        members_table(members, silent, notes=notes),
        Text.assemble("  in time: ", _goodput_text(counts), remaining_text),
    ]

    victim = next((agent for agent in cluster.agents[2:] if agent.running), None)
    if half == 0 and victim is not None:
        suggestion = (
            f"run kill -9 {victim.process.pid} in another terminal to crash {victim.scene.name}"
        )
        lines.append(Text(f"  try it: {suggestion}", style="dim"))
    return Group(*lines)


def _goodput_text(half: DemoHalf) -> Text:
    goodput_text = "-" if half.goodput is None else f"{half.goodput:.1%} of {half.passed} frames"
    return Text(goodput_text, style="bold")


def demo_lines(summary: DemoSummary) -> list[str]:
    """Formats the demo's results as lines of text."""

    def row(name: str, *cells: tuple[float | None, int]) -> str:
        texts = ("-" if share is None else f"{share:.1%} of {frames:>3}" for share, frames in cells)
        return f"{name:<16}" + "".join(f"{text:>18}" for text in texts)

    clustered = summary.with_cluster
    standalone = summary.without_cluster
    halves = (clustered, standalone)
    lines = [f"{'frames in time':<16}{'with the cluster':>18}{'each node alone':>18}"]
    lines += [
        row(name, *((h.by_camera.get(name), h.passed_by_camera.get(name, 0)) for h in halves))
        for name in summary.nodes
    ]
    accounting = "every one is accounted for" if summary.accounted else "SOME ARE MISSING"
    lines += [
        row("all", *((half.goodput, half.passed) for half in halves)),
        f"{clustered.passed + standalone.passed} frames were played, and {accounting}; with the "
        "cluster, "
        f"{clustered.elsewhere} of {clustered.passed} were offloaded to a peer",
    ]

    for name, node in summary.nodes.items():
        lines += [
            f"{name} was {death}, and started again; the rest of its video counts as dropped"
            for death in node.deaths
        ]
    if summary.accelerators == "emulated":
        lines.append("emulated accelerators: real results, padded to a stated service time")
    if summary.overshoot_ms is not None and summary.overshoot_ms > _BUSY_MS:
        lines.append(
            f"this machine was busy: 1% of the batches were more than {summary.overshoot_ms:.0f} "
            "ms late, which lowers both figures; try again when it is idle"
        )
    lines.append(f"results: {summary.results}")
    if summary.picture:
        lines.append(
            f"summary image with {format_count(summary.people or 0, 'person', 'people')}: "
            f"{summary.picture}"
        )
    return lines
