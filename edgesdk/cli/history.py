"""``edgesdk query`` and ``edgesdk why``: SQL over stored results, and missed-object diagnosis."""

from __future__ import annotations

import sys
import time
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from edgesdk.cli.options import Bundle, Cluster, ConfigFile, HistoryFolder, Params, Peers
from edgesdk.cluster.broadcast import ClusterNodes
from edgesdk.errors import HistoryError, UsageError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from edgesdk.graph import Application
    from edgesdk.graph.plan import ExecutionPlan
    from edgesdk.history.replay.diagnosis import Finding
    from edgesdk.history.sql.query import QueryResult
    from edgesdk.history.store.spans import Span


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
    as_csv: Annotated[bool, typer.Option("--csv", help="Print CSV for spreadsheets.")] = False,
) -> None:
    """Query stored results with SQL.

    \b
    Example:
      edgesdk query "SELECT count(*) FROM people" --results results.jsonl
    """
    from edgesdk.cli.site_time import settings_in_site_time
    from edgesdk.history.sql.query import ResultTables
    from edgesdk.history.sql.query_csv import table_csv
    from edgesdk.history.store.location import history_root

    missing: list[str] = []
    if as_csv and as_json:
        raise UsageError("--csv and --json exclude each other")
    for file in results or ():
        if not file.is_file():
            raise UsageError(f"--results {file}: no such file")

    settings = settings_in_site_time(config)
    if cluster or bundle:
        from edgesdk.history.cluster_wide import query_cluster

        answer, missing, notes = query_cluster(ClusterNodes(bundle, peer), sql, then)
        for node, note in notes.items():
            print(f"{node}: {note}", file=sys.stderr)
    else:
        answer = ResultTables(results or history_root(settings, history)).query(sql)
        for warning in answer.warnings:
            print(f"warning: {warning}", file=sys.stderr)

    if as_csv:
        sys.stdout.buffer.writelines(table_csv(answer.columns, answer.rows))
    else:
        _print_rows(answer, as_json)
    if missing:
        # Not raised, because with --json the error document would be read as a row.
        print(f"error: the result is partial; it lacks {', '.join(missing)}", file=sys.stderr)
        raise typer.Exit(HistoryError.exit_code)


def _print_rows(answer: QueryResult, as_json: bool) -> None:
    from edgesdk.support.records import encode_line

    if as_json:
        for row in answer.rows:
            sys.stdout.buffer.write(
                encode_line(dict(zip(answer.columns, map(_json_value, row), strict=True)))
            )
        sys.stdout.flush()
        return
    from edgesdk.cli.display import print_table

    print_table(answer.columns, [list(map(_display_value, row)) for row in answer.rows])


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
    param: Params = None,
) -> None:
    """Find the operator that missed an object in a recorded frame, or why it was not counted.

    \b
    Example:
      edgesdk why door "2026-12-17 15:26:05" --at 0.4,0.7
    """
    from edgesdk.cli.interrupts import interrupts
    from edgesdk.cli.replay import open_span, run_over
    from edgesdk.cli.site_time import settings_in_site_time
    from edgesdk.history.replay.missed_object import AFTER_NS, BEFORE_NS, trace_object
    from edgesdk.history.store.archive import parse_moment
    from edgesdk.history.store.location import recorded_applications
    from edgesdk.node.host.settings import parse_params
    from edgesdk.runtime.isolation.applications import ApplicationWorkers
    from edgesdk.runtime.loader import load_entry, with_params

    def run(span: Span, app: Application[Any]) -> ExecutionPlan:
        with interrupts:
            node = run_over(span, [app], [camera], complete=True, config=settings, with_peers=False)
        if node is None or node.plan is None or interrupts.requested.is_set():
            raise typer.Exit(130)
        return node.plan

    position = _parse_position(at)
    settings = settings_in_site_time(config)
    parsed_moment = parse_moment(moment, time.time_ns())
    archive = open_span(
        settings, parsed_moment - BEFORE_NS, parsed_moment + AFTER_NS, history
    ).archive
    params = parse_params(param)
    with ApplicationWorkers() as workers:
        entries = recorded_applications(settings, camera, apps or ())
        loaded = [load_entry(name, with_params(entry, params), workers) for name, entry in entries]
        on_camera = [application for application in loaded if apps or application.wants(camera)]
        for application in on_camera or loaded:
            application.cameras = None  # also where it has never run
            frame, findings = trace_object(
                archive, application, camera, parsed_moment, position, label, run
            )
            _show_findings(application.name, frame.capture_utc_ns, findings)


def _show_findings(application: str, capture_utc_ns: int, findings: Sequence[Finding]) -> None:
    capture_time = datetime.fromtimestamp(capture_utc_ns / 1e9)
    print(f"{application}, frame at {capture_time.isoformat(' ', 'milliseconds')}:")
    for finding in findings:
        verb = _VERBS[finding.passed]
        if finding.is_counted is not None:
            verb = "counted" if finding.is_counted else "not counted"
        print(f"  {verb}  {finding.operator} ({finding.where}): {finding.reason}")
    if not findings:
        print("  the application has no detector, so there is nothing to trace")
    elif findings[-1].passed and findings[-1].is_counted is None:
        print("  nothing was lost: the object is in the application's results")


_VERBS = {True: "kept   ", False: "lost   ", None: "unclear"}


def _parse_position(text: str) -> tuple[float, float]:
    try:
        x, y = map(float, text.split(","))
    except ValueError:
        x = -1.0
        y = -1.0
    if not (0 <= x <= 1 and 0 <= y <= 1):
        raise UsageError(f"--at {text!r}: expected X,Y from 0,0 (top left) to 1,1, such as 0.4,0.7")
    return x, y


def _display_value(value: Any) -> Any:
    return value.strftime("%Y-%m-%d %H:%M:%S") if isinstance(value, datetime) else value


def _json_value(value: Any) -> Any:
    import decimal

    return float(value) if isinstance(value, decimal.Decimal) else value
