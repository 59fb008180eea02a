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

from edgesdk.cli.interrupts import interrupts
from edgesdk.support.records import CameraFrames, Check, RunSummary, print_line
from edgesdk.support.snapshot import CameraView, FrameRates, NodeSnapshot

if TYPE_CHECKING:
    from edgesdk.node import RunningNode

_REFRESH_S = 0.25
_SAY_S = 10.0
# Waiting for a CPU this many times longer than running points to other programs.
_BUSY = 2.0

ShowProgress = Callable[[str, "float | None"], None]

console = Console(stderr=True, highlight=False, soft_wrap=not sys.stderr.isatty())

NOTHING = RunSummary(seconds=0.0, applications={}, cameras={}, inferences={}, operators={})
"""The summary of a run that was stopped before it had begun."""

_COLOURS = {
    "streaming": "green",
    "connecting": "yellow",
    "reconnecting": "yellow",
    "stalled": "red",
    "ended": "dim",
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
            words = [check.detail] if check.detail else []
            words += [f"-> {check.next_step}"] if check.next_step else []
            table.add_row(Text(f"  {check.name}"), _MARKS[check.state], Text("\n".join(words)))
    return table


def render(now: NodeSnapshot, rates: FrameRates) -> RenderableType:
    """Renders one line per stream, or three if the terminal is narrow."""
    return Group(_Streams(now, rates), _footer(now))


def counts_of(outputs: Mapping[str, Any]) -> str:
    """Formats the counts that a graph makes on one line: ``people now 2 total 3``."""
    return "   ".join(f"{name} {_words(value)}" for name, value in outputs.items())


def _rung(found: CameraFrames) -> str:
    return f"rung {found.rung}, accuracy {found.accuracy:.2f}   " if found.rung else ""


def _pairs(now: NodeSnapshot) -> Iterator[tuple[str, str, CameraFrames]]:
    for app, found in now.applications.items():
        for camera, frames in found.cameras.items():
            yield app, camera, frames


class _Streams:
    """Renders a table if it fits the terminal, otherwise short lines, so no number is truncated."""

    def __init__(self, now: NodeSnapshot, rates: FrameRates) -> None:
        self._now = now
        self._rates = rates

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        table = _lines(self._now, self._rates)
        if Measurement.get(console, options.update(max_width=1000), table).maximum <= (
            options.max_width
        ):
            yield table
            return
        for pair in _pairs(self._now):
            yield _few_lines(self._now, self._rates, *pair)


def _few_lines(
    now: NodeSnapshot, rates: FrameRates, app: str, camera: str, found: CameraFrames
) -> Text:
    f = found.frames
    latency = found.latency_ms
    rest = (
        f"\n  in {rates.of(camera):.1f}  out {rates.of((app, camera)):.1f}"
        f"  held {f.held}  passed {f.passed}"
        f"\n  ok {f.ok}  late {f.late}  drop {f.dropped}  fail {f.failed}"
        f"  p50 {_ms(latency.p50)}  p99 {_ms(latency.p99)}"
    )
    words = _rung(found) + counts_of(found.outputs)
    counts = Text(f"\n  {words}" if words else "", style="cyan")
    return Text.assemble(
        (f"{app} on {camera}", "bold"), "  ", _state(now.cameras[camera]), rest, counts
    )


def _lines(now: NodeSnapshot, rates: FrameRates) -> Table:
    table = Table(box=None, header_style="bold", pad_edge=False)
    for name in ("app", "camera", "state"):
        table.add_column(name, no_wrap=True)
    for name in ("in", "out", "held", "passed", "ok", "late", "drop", "fail", "p50", "p99"):
        table.add_column(name, justify="right", no_wrap=True)
    table.add_column("outputs")
    for app, camera, found in _pairs(now):
        f = found.frames
        table.add_row(
            app,
            camera,
            _state(now.cameras[camera]),
            f"{rates.of(camera):.1f}",
            f"{rates.of((app, camera)):.1f}",
            *(str(n) for n in (f.held, f.passed, f.ok, f.late, f.dropped, f.failed)),
            _ms(found.latency_ms.p50),
            _ms(found.latency_ms.p99),
            Text(_rung(found) + counts_of(found.outputs), style="cyan"),
        )
    return table


def _footer(now: NodeSnapshot) -> Text:
    reasons = [f"{n}: {v.reason}" for n, v in now.cameras.items() if v.reason and v.reason != "end"]
    reasons += [f"device {n} is lost: {d.lost}" for n, d in now.devices.items() if d.lost]
    text = f"{now.name}   {now.seconds:.0f} s   inferences: {_inferred(now)}"
    footer = Text("\n".join([text, *reasons[:5]]), style="dim")
    for app, camera, frames in _pairs(now):
        if frames.count_warning:
            footer.append(f"\n{app} on {camera}: {frames.count_warning}", "not dim yellow")
    for warning in now.fallbacks:
        footer.append(f"\n{warning}", "not dim yellow")
    return footer


def _inferred(now: NodeSnapshot) -> str:
    return ", ".join(f"{name} {count}" for name, count in now.inferences.items()) or "0"


def _state(view: CameraView) -> Text:
    return Text(view.state, style=_COLOURS.get(view.state, ""))


def _words(value: Any) -> str:
    if not isinstance(value, Mapping):
        return str(value)
    shown = ((k, v) for k, v in value.items() if k != "type" and not isinstance(v, (list, dict)))
    return " ".join(f"{k} {v:.2f}" if isinstance(v, float) else f"{k} {v}" for k, v in shown)


def _ms(value: float | None) -> str:
    return "-" if value is None else f"{value:.0f} ms"


def show_node(running: RunningNode, *, duration: float | None, quiet: bool) -> None:
    """Shows a node until it ends, *duration* seconds have passed, or a signal arrives.

    The table is on standard error, where that is a terminal and *quiet* is false.
    """
    with ExitStack() as stack:
        if running.url:
            console.print(f"metrics, health and previews: {running.url}")
        rates = FrameRates()
        live: Live | None = None
        if not quiet and console.is_terminal:
            # The table shows the camera states, and log lines would disrupt it.
            logging.getLogger("edgesdk.capture").setLevel(logging.ERROR)
            live = stack.enter_context(
                Live(console=console, auto_refresh=False, transient=True, redirect_stdout=False)
            )
        end = None if duration is None else time.monotonic() + duration
        while not interrupts.asked.is_set():
            left = _REFRESH_S if end is None else end - time.monotonic()
            if left <= 0 or running.wait(min(left, _REFRESH_S)):
                break
            if live is not None:
                now = running.node.snapshot()
                rates.update(now)
                live.update(render(now, rates), refresh=True)


def print_table(columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    """Prints a table on standard output. Nothing is cut off, or read as markup."""
    table = Table(box=None, header_style="bold", pad_edge=False)
    for column in columns:
        table.add_column(Text(column), overflow="fold")
    for row in rows:
        table.add_row(*(Text("" if value is None else str(value)) for value in row))
    Console(width=None if sys.stdout.isatty() else 10_000).print(table)


def answer(document: Any, as_json: bool, *words: str) -> None:
    """Prints *document* on standard output with *as_json*, otherwise *words* on standard error."""
    if as_json:
        print_line(document)
    else:
        print(*words, sep="\n", file=sys.stderr)


@contextmanager
def progress_display(quiet: bool) -> Iterator[ShowProgress]:
    """Yields a progress callback. It draws bars on a terminal, and otherwise prints a line per step
    and every ten seconds. It adds a note if other programs are competing for the CPU.
    """
    if quiet:
        yield lambda what, part: None
        return
    ran_s, waited_s = _processor_seconds()

    def why_slow() -> str:
        ran, waited = _processor_seconds()
        busy = waited - waited_s > max(_SAY_S, _BUSY * (ran - ran_s))
        return " (slow: other programs are using the CPU)" if busy else ""

    if not console.is_terminal:
        began: dict[str, float] = {}
        said = time.monotonic()

        def say(what: str, part: float | None) -> None:
            nonlocal said
            now = time.monotonic()
            if what not in began:
                began[what] = now
                console.print(what)
            elif part and now - said > _SAY_S:
                left = (now - began[what]) * (1 - part) / part
                console.print(f"{what}: {part:.0%}, {_time(left)} left{why_slow()}")
            else:
                return
            said = now

        yield say
        return
    columns = (TextColumn("{task.description}"), BarColumn(), TimeRemainingColumn())
    with Progress(*columns, console=console, transient=True) as bars:
        tasks: dict[str, object] = {}

        def show(what: str, part: float | None) -> None:
            if what not in tasks:
                tasks[what] = bars.add_task(what, total=None)
            task = tasks[what]
            if part is not None:
                words = what + why_slow()
                bars.update(task, total=1.0, completed=part, description=words)  # type: ignore[arg-type]

        yield show


def _time(seconds: float) -> str:
    if seconds < 90:
        return f"about {seconds:.0f} s"
    return f"about {seconds / 60:.0f} min" if seconds < 5400 else f"about {seconds / 3600:.1f} h"


def _processor_seconds() -> tuple[float, float]:
    """Returns the seconds that this process's threads have run and have waited for a CPU."""
    ran = waited = 0
    for file in Path("/proc/self/task").glob("*/schedstat"):
        with suppress(OSError):  # the thread has ended
            one, other, _ = map(int, file.read_text().split())
            ran, waited = ran + one, waited + other
    return ran / 1e9, waited / 1e9


def fetching(tell: ShowProgress) -> Callable[[str, int, int | None], None]:
    """Returns a download callback (name, bytes received, total bytes) that reports to *tell*."""
    return lambda what, done, total: tell(f"fetching {what}", done / total if total else None)


def summary_lines(summary: RunSummary) -> list[str]:
    """Formats the summary of a finished run as lines of text."""
    lines = []
    for app, found in summary.applications.items():
        for camera, one in found.cameras.items():
            lines += _stream(app, camera, one)
    for name, view in summary.cameras.items():
        restarts = f", {view.restarts} restarts" if view.restarts else ""
        reason = f" ({view.reason})" if view.reason else ""
        damaged = f", {view.damaged} damaged frames skipped" if view.damaged else ""
        damaged += f", {view.unrecorded} not recorded" if view.unrecorded else ""
        codec = f" of {view.codec}" if view.codec else ""
        lines.append(
            f"camera {name}: {view.state}{reason}, {view.frames} frames{codec}{damaged}{restarts}"
        )
    inferred = ", ".join(f"{card} {count}" for card, count in summary.inferences.items())
    lines.append(f"inferences: {inferred or 'none'}")
    lines += [f"warning: {warning}" for warning in summary.fallbacks]
    lines += _overload(summary)
    for sink in summary.sinks.values():
        if sink.pending or sink.discarded:
            lines.append(
                f"sink {sink.name}: {sink.delivered} delivered, {sink.pending} pending, "
                f"{sink.discarded} discarded ({sink.last_error})"
            )
    lines.append(f"{summary.seconds:.1f} s")
    return lines


def _overload(summary: RunSummary) -> list[str]:
    """Returns advice if over 10% of the frames were late or dropped, or lists the lost devices."""
    counts = [one for app in summary.applications.values() for one in app.cameras.values()]
    passed = sum(one.frames.passed for one in counts)
    lost = sum(
        one.frames.late + one.frames.dropped - one.dropped_by_reason.get("shutdown", 0)
        for one in counts
    )
    devices = [f"device {name} was lost: {why}" for name, why in summary.devices_lost.items()]
    if devices or lost * 10 <= passed or lost < 10:
        return devices
    backlogs = {
        name: sum(one.dropped_by_reason.get("backlog", 0) for one in app.cameras.values())
        for name, app in summary.applications.items()
    }
    if 2 * sum(backlogs.values()) > lost:
        return [
            f"the custom operators of {name} could not keep up: {count} frames were dropped. Make "
            "them faster, or lower the frame rate (sample(fps=...))"
            for name, count in backlogs.items()
            if count
        ]
    return [
        f"this machine is overloaded: {lost} of {passed} frames were late or dropped. Lower the "
        "frame rate (sample(fps=...)), extend the deadline (deadline=...), or process every "
        "frame of a file without a deadline (FILE?pace=fast)"
    ]


def _stream(app: str, camera: str, one: CameraFrames) -> list[str]:
    f = one.frames
    if not f.captured:
        return [f"{app} on {camera}: no frames"]
    reasons = ", ".join(f"{n} {reason}" for reason, n in one.dropped_by_reason.items())
    lines = [
        f"{app} on {camera}: {f.captured} frames captured, {f.skipped_sample} skipped by sampling, "
        f"{f.held} held by the gate, {f.passed} passed",
        f"  ended as: ok {f.ok}, late {f.late}, dropped {f.dropped}"
        f"{f' ({reasons})' if reasons else ''}, failed {f.failed}",
    ]
    if one.latency_ms.p50 is not None and one.latency_ms.p99 is not None:
        lines.append(f"  latency p50 {one.latency_ms.p50:.1f} ms, p99 {one.latency_ms.p99:.1f} ms")
    if one.outputs:
        lines.append(f"  {counts_of(one.outputs)}")
    if one.count_warning:
        lines.append(f"  warning: {one.count_warning}")
    return lines
