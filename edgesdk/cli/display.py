"""Terminal output for a node: start-up progress, the live table and the final summary."""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.live import Live
from rich.measure import Measurement
from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table
from rich.text import Text

from edgesdk.cli.frame_rates import FrameRates
from edgesdk.cli.interrupts import interrupts
from edgesdk.node.loop.progress import ProgressLines, describe_progress
from edgesdk.support.durations import format_count, format_seconds
from edgesdk.support.records import CameraFrames, Check, PeerShare, RunSummary, print_line
from edgesdk.support.snapshot import CameraView, NodeSnapshot

if TYPE_CHECKING:
    from edgesdk.cluster.status import StreamStatus
    from edgesdk.node import RunningNode

_REFRESH_S = 0.25
_PROGRESS_LINE_INTERVAL_S = 10.0
# Waiting for a CPU this many times longer than running points to other programs.
_BUSY_WAIT_RATIO = 2.0

ShowProgress = Callable[[str, "float | None"], None]

console = Console(stderr=True, highlight=False, soft_wrap=not sys.stderr.isatty())

EMPTY_SUMMARY = RunSummary(seconds=0.0, applications={}, cameras={}, inferences={}, operators={})
"""The summary of a run that was stopped before it had begun."""

_COLOURS = {
    "streaming": "green",
    "connecting": "yellow",
    "reconnecting": "yellow",
    "stalled": "red",
    "ended": "dim",
    "standby": "dim",
}


_MARKS = {
    "ok": Text("ok", "green"),
    "limited": Text("limited", "yellow"),
    "missing": Text("-", "dim"),
    "broken": Text("BROKEN", "bold red"),
}


def checks_table(parts: Iterable[tuple[str, str, Sequence[Check]]]) -> Table:
    """Lists checks under a heading and a note for each of *parts*, with the next step of each."""
    table = Table(box=None, padding=(0, 2, 0, 0), show_header=False)
    for _ in range(3):
        table.add_column(overflow="fold")
    for heading, note, checks in parts:
        table.add_row(Text(heading, "bold"), "", Text(note))
        for check in checks:
            details = [check.detail] if check.detail else []
            details += [f"-> {check.next_step}"] if check.next_step else []
            table.add_row(Text(f"  {check.name}"), _MARKS[check.state], Text("\n".join(details)))
    return table


def render(now: NodeSnapshot, rates: FrameRates) -> RenderableType:
    """Renders one line per stream, or three if the terminal is narrow."""
    return Group(_Streams(now, rates), _footer(now))


def counts_of(outputs: Mapping[str, Any]) -> str:
    """Formats the counts that a graph makes on one line: ``people now 2 total 3``."""
    return "   ".join(f"{name} {_format_value(value)}" for name, value in outputs.items())


def rung_text(stream: CameraFrames | StreamStatus) -> str:
    """Describes the models of a list or a ladder's rung; empty for one model at full accuracy."""
    if stream.models:
        return ", ".join(map(str, stream.models))
    return f"rung {stream.rung}, accuracy {stream.accuracy:.2f}" if stream.rung else ""


def _output_text(stream: CameraFrames) -> str:
    return "   ".join(filter(None, (rung_text(stream), counts_of(stream.outputs))))


def _all_streams(snapshot: NodeSnapshot) -> Iterator[tuple[str, str, CameraFrames]]:
    for app, app_summary in snapshot.applications.items():
        for camera, frames in app_summary.cameras.items():
            yield app, camera, frames


class _Streams:
    """Renders a table if it fits the terminal, otherwise short lines, so no number is truncated."""

    def __init__(self, snapshot: NodeSnapshot, rates: FrameRates) -> None:
        self._snapshot = snapshot
        self._rates = rates

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        table = _streams_table(self._snapshot, self._rates)
        table_width = Measurement.get(console, options.update(max_width=1000), table).maximum
        if table_width <= options.max_width:
            yield table
            return
        for app, camera, camera_frames in _all_streams(self._snapshot):
            yield _stream_text(self._snapshot, self._rates, app, camera, camera_frames)


def _stream_text(
    snapshot: NodeSnapshot, rates: FrameRates, app: str, camera: str, camera_frames: CameraFrames
) -> Text:
    counts = camera_frames.frames
    latency = camera_frames.latency_ms
    figures = (
        f"\n  in {rates.of(camera):.1f}  out {rates.of((app, camera)):.1f}"
        f"  held {counts.held}  passed {counts.passed}"
        f"\n  ok {counts.ok}  late {counts.late}  drop {counts.dropped}  fail {counts.failed}"
        f"  p50 {_ms(latency.p50)}  p99 {_ms(latency.p99)}"
    )
    output_text = _output_text(camera_frames)
    output_line = Text(f"\n  {output_text}" if output_text else "", style="cyan")
    return Text.assemble(
        (f"{app} on {camera}", "bold"), "  ", _state(snapshot.cameras[camera]), figures, output_line
    )


def _streams_table(snapshot: NodeSnapshot, rates: FrameRates) -> Table:
    table = Table(box=None, header_style="bold", pad_edge=False)
    for name in ("app", "camera", "state"):
        table.add_column(name, no_wrap=True)
    for name in ("in", "out", "held", "passed", "ok", "late", "drop", "fail", "p50", "p99"):
        table.add_column(name, justify="right", no_wrap=True)
    table.add_column("outputs")
    for app, camera, camera_frames in _all_streams(snapshot):
        counts = camera_frames.frames
        table.add_row(
            app,
            camera,
            _state(snapshot.cameras[camera]),
            f"{rates.of(camera):.1f}",
            f"{rates.of((app, camera)):.1f}",
            str(counts.held),
            str(counts.passed),
            str(counts.ok),
            str(counts.late),
            str(counts.dropped),
            str(counts.failed),
            _ms(camera_frames.latency_ms.p50),
            _ms(camera_frames.latency_ms.p99),
            Text(_output_text(camera_frames), style="cyan"),
        )
    return table


def _footer(snapshot: NodeSnapshot) -> Text:
    reasons = [
        f"{name}: {view.reason}"
        for name, view in snapshot.cameras.items()
        if view.reason and view.reason != "end"
    ]
    for name, device in snapshot.devices.items():
        if device.lost:
            reasons.append(f"device {name} is lost: {device.lost}")

    text = (
        f"{snapshot.name}   {snapshot.seconds:.0f} s   inferences: {_format_inferences(snapshot)}"
    )
    footer = Text("\n".join([text, *reasons[:5]]), style="dim")
    for app, camera, frames in _all_streams(snapshot):
        if frames.count_warning:
            footer.append(f"\n{app} on {camera}: {frames.count_warning}", "not dim yellow")
    for warning in (*snapshot.slow_analyses(), *snapshot.fallbacks):
        footer.append(f"\n{warning}", "not dim yellow")
    return footer


def _format_inferences(snapshot: NodeSnapshot) -> str:
    return ", ".join(f"{name} {count}" for name, count in snapshot.inferences.items()) or "0"


def _state(view: CameraView) -> Text:
    return Text(view.state, style=_COLOURS.get(view.state, ""))


def _format_value(value: Any) -> str:
    if not isinstance(value, Mapping):
        return str(value)
    scalars = ((k, v) for k, v in value.items() if k != "type" and not isinstance(v, (list, dict)))
    return " ".join(f"{k} {v:.2f}" if isinstance(v, float) else f"{k} {v}" for k, v in scalars)


def _ms(value: float | None) -> str:
    return "-" if value is None else f"{value:.0f} ms"


def show_node(
    running: RunningNode, *, duration: float | None, is_starting: Callable[[], bool], quiet: bool
) -> None:
    """Shows a node until it ends, *duration* seconds have passed, or a signal arrives.

    The duration begins anew while the node's program *is_starting*. Unless *quiet* is set, standard
    error gets the progress of files, and a table if it is a terminal.
    """
    with ExitStack() as stack:
        if running.url:
            console.print(f"metrics, health and previews: {running.url}")
        rates = FrameRates()
        print_progress = ProgressLines()
        live: Live | None = None
        if not quiet and console.is_terminal:
            # The table shows the camera states, and log lines would disrupt it.
            logging.getLogger("edgesdk.capture").setLevel(logging.ERROR)
            live = stack.enter_context(
                Live(console=console, auto_refresh=False, transient=True, redirect_stdout=False)
            )

        end = None if duration is None else time.monotonic() + duration
        while not interrupts.requested.is_set():
            if duration is not None and is_starting():
                end = time.monotonic() + duration
            wait_s = _REFRESH_S if end is None else end - time.monotonic()
            if wait_s <= 0 or running.wait(min(wait_s, _REFRESH_S)):
                break
            if live is not None:
                snapshot = running.node.snapshot()
                rates.update(snapshot)
                lines = [
                    Text(f"{camera}: {describe_progress(fraction, snapshot.seconds)}")
                    for camera, fraction in _file_progress(running).items()
                ]
                live.update(Group(render(snapshot, rates), *lines), refresh=True)
            elif not quiet:
                for camera, fraction in _file_progress(running).items():
                    print_progress(camera, fraction)


def _file_progress(running: RunningNode) -> dict[str, float]:
    """Returns the fraction read of each file that has begun and not ended, by camera."""
    return {
        camera: feed.frames / feed.status.length
        for camera, feed in running.node.feeds.items()
        if feed.frames and feed.status.length and not feed.done
    }


def print_table(columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    """Prints a table on standard output. Nothing is cut off, or read as markup."""
    table = Table(box=None, header_style="bold", pad_edge=False)
    for column in columns:
        table.add_column(Text(column), overflow="fold")
    for row in rows:
        table.add_row(*(Text("" if value is None else str(value)) for value in row))
    Console(width=None if sys.stdout.isatty() else 10_000).print(table)


def answer(document: Any, as_json: bool, *message: str) -> None:
    """Prints *document* on standard output with *as_json*, otherwise *message* on standard
    error."""
    if as_json:
        print_line(document)
    else:
        print(*message, sep="\n", file=sys.stderr)


@contextmanager
def progress_display(quiet: bool) -> Iterator[ShowProgress]:
    """Yields a progress callback. It draws bars on a terminal, and otherwise prints a line per step
    and every ten seconds. It adds a note if other programs are competing for the CPU.
    """
    if quiet:
        yield lambda step, part: None
        return
    initial_run_s, initial_wait_s = _processor_seconds()

    def why_slow() -> str:
        run_s, wait_s = _processor_seconds()
        tolerated_wait_s = max(
            _PROGRESS_LINE_INTERVAL_S, _BUSY_WAIT_RATIO * (run_s - initial_run_s)
        )
        is_busy = wait_s - initial_wait_s > tolerated_wait_s
        return " (slow: other programs are using the CPU)" if is_busy else ""

    if not console.is_terminal:
        start_times: dict[str, float] = {}
        last_print_s = time.monotonic()

        def print_progress(step: str, part: float | None) -> None:
            nonlocal last_print_s
            now = time.monotonic()
            if step not in start_times:
                start_times[step] = now
                console.print(step)
            elif part and now - last_print_s > _PROGRESS_LINE_INTERVAL_S:
                elapsed_s = now - start_times[step]
                console.print(f"{step}: {describe_progress(part, elapsed_s)}{why_slow()}")
            else:
                return
            last_print_s = now

        yield print_progress
        return

    columns = (TextColumn("{task.description}"), BarColumn(), TimeRemainingColumn())
    with Progress(*columns, console=console, transient=True) as bars:
        tasks: dict[str, object] = {}

        def show(step: str, part: float | None) -> None:
            if step not in tasks:
                tasks[step] = bars.add_task(step, total=None)
            task = tasks[step]
            if part is not None:
                description = step + why_slow()
                bars.update(task, total=1.0, completed=part, description=description)  # type: ignore[arg-type]

        yield show


def _processor_seconds() -> tuple[float, float]:
    """Returns the seconds that this process's threads have run and have waited for a CPU."""
    run_ns = 0
    wait_ns = 0
    for file in Path("/proc/self/task").glob("*/schedstat"):
        with suppress(OSError):  # the thread has ended
            thread_run_ns, thread_wait_ns, _ = map(int, file.read_text().split())
            run_ns += thread_run_ns
            wait_ns += thread_wait_ns
    return run_ns / 1e9, wait_ns / 1e9


def fetching(show_progress: ShowProgress) -> Callable[[str, int, int | None], None]:
    """Returns a download callback (name, bytes received, total bytes) that reports to
    *show_progress*."""
    return lambda step, done, total: show_progress(
        f"fetching {step}", done / total if total else None
    )


def summary_lines(summary: RunSummary) -> list[str]:
    """Formats the summary of a finished run as lines of text."""
    lines = []
    for app, app_summary in summary.applications.items():
        for camera, camera_frames in app_summary.cameras.items():
            lines += _stream_summary(app, camera, camera_frames)
    for name, view in summary.cameras.items():
        restarts = f", {view.restarts} restarts" if view.restarts else ""
        reason = f" ({view.reason})" if view.reason else ""
        damaged = f", {view.damaged} damaged frames skipped" if view.damaged else ""
        damaged += f", {view.unrecorded} not recorded" if view.unrecorded else ""
        codec = f" of {view.codec}" if view.codec else ""
        lines.append(
            f"camera {name}: {view.state}{reason}, "
            f"{format_count(view.frames, 'frame')}{codec}{damaged}{restarts}"
        )

    inferred = ", ".join(f"{card} {count}" for card, count in summary.inferences.items())
    lines.append(f"inferences: {inferred or 'none'}")
    lines += peer_lines(summary.peers)
    lines += [f"warning: {warning}" for warning in summary.fallbacks]
    lines += _overload_advice(summary)
    for sink in summary.sinks.values():
        if sink.pending or sink.discarded:
            lines.append(
                f"sink {sink.name}: {sink.delivered} delivered, {sink.pending} pending, "
                f"{sink.discarded} discarded ({sink.last_error})"
            )
    lines.append(format_seconds(summary.seconds))
    return lines


def peer_lines(peers: Sequence[PeerShare]) -> list[str]:
    """Formats each peer's share of a run over recordings, or why it had none."""
    total_frames = sum(peer.frames for peer in peers)
    lines = [f"other nodes processed {format_count(total_frames, 'frame')}"] if total_frames else []
    for peer in peers:
        name = f"node {peer.node}" if peer.node else "other nodes"
        if peer.frames:
            reason = f"; {peer.reason}" if peer.reason else ""
            lines.append(f"{name}: {format_count(peer.frames, 'frame')} ({peer.share:.0%}){reason}")
        else:
            lines.append(f"{name} did not help: {peer.reason}")
    return lines


def _overload_advice(summary: RunSummary) -> list[str]:
    """Returns advice if over 10% of the frames were late or dropped, or lists the lost devices."""
    streams = [
        camera_frames
        for app in summary.applications.values()
        for camera_frames in app.cameras.values()
    ]
    passed = sum(camera_frames.frames.passed for camera_frames in streams)
    missed = sum(
        camera_frames.frames.late
        + camera_frames.frames.dropped
        - camera_frames.dropped_by_reason.get("shutdown", 0)
        for camera_frames in streams
    )

    lost_devices = [
        f"device {name} was lost: {reason}" for name, reason in summary.devices_lost.items()
    ]
    if lost_devices or missed * 10 <= passed or missed < 10:
        return lost_devices

    backlogs = {
        name: sum(
            camera_frames.dropped_by_reason.get("backlog", 0)
            for camera_frames in app.cameras.values()
        )
        for name, app in summary.applications.items()
    }
    if 2 * sum(backlogs.values()) > missed:
        return [
            f"the custom operators of {name} could not keep up: "
            f"{format_count(count, 'frame was', 'frames were')} dropped. Make them faster, or "
            "lower the frame rate (sample(fps=...))"
            for name, count in backlogs.items()
            if count
        ]
    return [
        f"this machine is overloaded: {missed} of {passed} frames were late or dropped. Lower the "
        "frame rate (sample(fps=...)), extend the deadline (deadline=...), or process every "
        "frame of a file without a deadline (FILE?pace=fast)"
    ]


def _stream_summary(app: str, camera: str, camera_frames: CameraFrames) -> list[str]:
    counts = camera_frames.frames
    if not counts.captured:
        return [f"{app} on {camera}: no frames"]
    reasons = ", ".join(f"{n} {reason}" for reason, n in camera_frames.dropped_by_reason.items())
    lines = [
        f"{app} on {camera}: {format_count(counts.captured, 'frame')} captured, "
        f"{counts.skipped_sample} skipped by sampling, "
        f"{counts.held} held by the gate, {counts.passed} passed",
        f"  ended as: ok {counts.ok}, late {counts.late}, dropped {counts.dropped}"
        f"{f' ({reasons})' if reasons else ''}, failed {counts.failed}",
    ]
    if camera_frames.latency_ms.p50 is not None and camera_frames.latency_ms.p99 is not None:
        lines.append(
            f"  latency p50 {camera_frames.latency_ms.p50:.1f} ms, p99 "
            f"{camera_frames.latency_ms.p99:.1f} ms"
        )
    if camera_frames.models:
        frames = (f"{share.model} {share.frames}" for share in camera_frames.models)
        lines.append(f"  frames by model: {', '.join(frames)}")
    if camera_frames.outputs:
        lines.append(f"  {counts_of(camera_frames.outputs)}")
    if camera_frames.count_warning:
        lines.append(f"  warning: {camera_frames.count_warning}")
    return lines
