"""``edgesdk query`` and ``edgesdk why``: SQL over stored results, and missed-object diagnosis."""

from __future__ import annotations

import sys
import time
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from edgesdk.cli.ask_cluster import Cluster, ClusterNodes
from edgesdk.cli.options import Bundle, ConfigFile, HistoryFolder, Peers
from edgesdk.errors import HistoryError, UsageError

if TYPE_CHECKING:
    from edgesdk.graph import Application
    from edgesdk.graph.frames import FrameInfo
    from edgesdk.graph.plan import ExecutionPlan
    from edgesdk.history.archive import Archive
    from edgesdk.history.evaluation import EvaluatedFrame
    from edgesdk.history.query import QueryResult
    from edgesdk.history.why import Finding


# Trackers need the frames that precede the requested one.
_BEFORE_NS, _AFTER_NS = 20_000_000_000, 1_000_000_000
# Within this time, an object is assumed not to have moved.
_APART_NS = 300_000_000


def query(
    sql: Annotated[
        str,
        typer.Argument(metavar="SQL", help="One SELECT statement. Each application is a table."),
    ],
    results: Annotated[
        list[Path] | None,
        typer.Option(
            "--results",
            metavar="FILE",
            help="Query this results file instead of the history. Repeatable.",
        ),
    ] = None,
    history: HistoryFolder = None,
    config: ConfigFile = None,
    cluster: Cluster = False,
    bundle: Bundle = None,
    peer: Peers = None,
    then: Annotated[
        str | None,
        typer.Option(
            "--then",
            metavar="SQL",
            help="With --cluster: a SELECT that combines the nodes' results, FROM rows.",
        ),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON line per row.")] = False,
) -> None:
    """Query stored results with SQL.

    \b
    Example:
      edgesdk query "SELECT count(*) FROM people" --results results.jsonl
    """
    from edgesdk.cli.run import run_settings
    from edgesdk.history.archive import Archive
    from edgesdk.history.node_history import history_root
    from edgesdk.history.query import ResultTables

    missing: list[str] = []
    for file in results or ():
        if not file.is_file():
            raise UsageError(f"--results {file}: no such file")
    if cluster or bundle:
        answer, missing = _of_cluster(sql, then, ClusterNodes(bundle, peer))
    else:
        files = results or Archive(history_root(run_settings(config), history)).results()
        answer = ResultTables(files).query(sql)
    _print_rows(answer, as_json)
    if missing:
        # Not raised, because with --json the error document would be read as a row.
        print(f"error: the result is partial; it lacks {', '.join(missing)}", file=sys.stderr)
        raise typer.Exit(HistoryError.exit_code)


def _print_rows(answer: QueryResult, as_json: bool) -> None:
    from edgesdk.records import encode_line

    if as_json:
        for row in answer.rows:
            sys.stdout.buffer.write(
                encode_line(dict(zip(answer.columns, map(_plain, row), strict=True)))
            )
        sys.stdout.flush()
        return
    from rich.console import Console
    from rich.table import Table

    table = Table(*answer.columns, box=None, header_style="bold", pad_edge=False)
    for row in answer.rows:
        table.add_row(*("" if value is None else str(_shown(value)) for value in row))
    Console(soft_wrap=not sys.stdout.isatty()).print(table, markup=False)


def _of_cluster(sql: str, then: str | None, nodes: ClusterNodes) -> tuple[QueryResult, list[str]]:
    """Queries each node's results. Returns the combined result and the nodes missing from it."""
    from edgesdk.history.query import MOST_ROWS, QueryResult, combined, lacks_results

    answers, failures = nodes.ask("history.query", {"sql": sql})
    missing = [node for node, reason in failures.items() if not lacks_results(reason)]
    refusals = [reason for node, reason in failures.items() if node not in nodes.absent]
    for node, reason in failures.items():
        if answers or node in nodes.absent:
            print(f"{node}: {reason}", file=sys.stderr)
    if not answers:
        raise UsageError(min(refusals, key=lacks_results))
    found = {node: QueryResult(**answer) for node, answer in answers.items()}
    for node, answer in found.items():
        if len(answer.rows) == MOST_ROWS:
            advice = "aggregate in the query to get a complete result"
            print(
                f"{node}: only the first {MOST_ROWS} rows were returned; {advice}", file=sys.stderr
            )
    return combined(found, then) if then else combined(found), missing


def why(
    camera: Annotated[str, typer.Argument(metavar="CAMERA", help="Camera name.")],
    moment: Annotated[
        str,
        typer.Argument(metavar="TIME", help='Time of the frame, such as "2026-12-17 15:26:05".'),
    ],
    at: Annotated[
        str,
        typer.Option(
            "--at", metavar="X,Y", help="Position of the object, from 0,0 (top left) to 1,1."
        ),
    ],
    label: Annotated[
        str,
        typer.Option(
            "--label", metavar="NAME", help="Class of the object, if several objects overlap."
        ),
    ] = "",
    apps: Annotated[
        list[str] | None,
        typer.Option(
            "--app",
            metavar="APP",
            help="Application as FILE.py:NAME. Repeatable. Default: the node's applications.",
        ),
    ] = None,
    history: HistoryFolder = None,
    config: ConfigFile = None,
) -> None:
    """Find the operator that missed an object in a recorded frame.

    \b
    Example:
      edgesdk why door "2026-12-17 15:26:05" --at 0.4,0.7
    """
    from edgesdk.cli.past import open_span
    from edgesdk.cli.run import run_settings
    from edgesdk.history.archive import parse_moment
    from edgesdk.history.node_history import kept_applications

    place = _place(at)
    settings = run_settings(config)
    when = parse_moment(moment, time.time_ns())
    archive = open_span(settings, when - _BEFORE_NS, when + _AFTER_NS, history).archive
    for name in apps or kept_applications(settings):
        frame, findings = _explained(archive, name, camera, when, place, label)
        shown = datetime.fromtimestamp(frame.capture_utc_ns / 1e9)
        print(f"{name.rpartition(':')[2]}, frame at {shown.isoformat(' ', 'milliseconds')}:")
        for finding in findings:
            print(f"  {_VERBS[finding.kept]}  {finding.operator} ({finding.where}): {finding.why}")
        if not findings:
            print("  the application has no detector, so there is nothing to trace")
        elif findings[-1].kept:
            print("  nothing was lost: the object is in the application's results")


_VERBS = {True: "kept   ", False: "lost   ", None: "unclear"}


def _explained(
    archive: Archive, name: str, camera: str, when: int, place: tuple[float, float], label: str
) -> tuple[FrameInfo, list[Finding]]:
    """Runs the application *name* up to *when*, including frames that were not processed live, and
    traces the object at *place*.
    """
    from edgesdk.capture.recorder import hour_folder
    from edgesdk.cli.interrupts import interrupts
    from edgesdk.cli.past import Span, run_over
    from edgesdk.graph import load_application
    from edgesdk.history.evaluation import evaluate
    from edgesdk.history.results import live_end
    from edgesdk.history.why import Finding, explain

    application = load_application(name)

    def look(app: Application[Any], start: int, end: int) -> tuple[EvaluatedFrame, ExecutionPlan]:
        with interrupts:
            node = run_over(Span(archive, start, end), [app], [camera], complete=True)
        if node is None or node.plan is None or interrupts.asked.is_set():
            raise typer.Exit(130)
        rows = archive.pictures(camera, start, end)
        return evaluate(node.plan, camera, archive.root / camera, rows, when), node.plan

    frame, plan = look(application, when - _BEFORE_NS, when + _AFTER_NS)
    findings = explain(plan, frame, place, label)
    lost = next((finding for finding in findings if finding.kept is False), None)
    rows = archive.pictures(camera, when - _BEFORE_NS, when + _AFTER_NS)
    asked = int(rows[abs(rows["utc_ns"] - when).argmin()]["utc_ns"])
    samples = next((p for p in plan.operators if p.kind == "sample"), None)
    apart = abs(asked - frame.info.capture_utc_ns)
    if lost is not None and samples is not None and apart > _APART_NS:
        # Sampling skipped the requested frame. Check whether the object survives in that frame.
        meant, every = look(application.at_rate(1000), asked, asked + 1)
        there = explain(every, meant, place, label)
        if there and all(finding.kept for finding in there):
            why = (
                f"it skipped this frame, and the object is gone in the frame {apart / 1e9:.1f} s "
                "away"
            )
            return meant.info, [Finding(samples.name, samples.location, False, why)]
    if lost is None and findings:
        hour = hour_folder(archive.root / camera, frame.info.capture_utc_ns)
        end = live_end(hour, application.name, (frame.info.incarnation, frame.info.sequence))
        if end is not None and end[0] != "ok":
            why = f"in the live run, this frame was {end[0]} ({end[1] or 'after its deadline'})"
            findings.append(Finding("the node", application.name, False, why))
    return frame.info, findings


def _place(text: str) -> tuple[float, float]:
    try:
        x, y = map(float, text.split(","))
    except ValueError:
        x = y = -1.0
    if not (0 <= x <= 1 and 0 <= y <= 1):
        raise UsageError(f"--at {text!r}: expected X,Y from 0,0 (top left) to 1,1, such as 0.4,0.7")
    return x, y


def _shown(value: Any) -> Any:
    return value.strftime("%Y-%m-%d %H:%M:%S") if isinstance(value, datetime) else value


def _plain(value: Any) -> Any:
    import decimal

    return float(value) if isinstance(value, decimal.Decimal) else value
