"""``edgesdk counts``: the counts of lines and zones, by quarter of an hour, hour or day."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from typer import Option

from edgesdk.cli.options import ConfigFile, HistoryFolder, Json
from edgesdk.errors import EdgeError, UsageError
from edgesdk.support.redaction import redact

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.history.counts.report import CounterReport, CountFigures, CountReport

_VERB = "history.counts"
_NODE_TIMEOUT_S = 30.0
_MAX_DETAILED_COUNTERS = 4

_ALL_FRAMES_NOTE = (
    "The new counts hold if the model gets all frames. In a list of models, it gets only the "
    "frames for which there is spare capacity, and may gain less."
)


def counts(
    first: Annotated[
        str | None,
        Option(
            "--from",
            metavar="TIME",
            help='First day, such as "yesterday", or a time at a quarter of an hour, such as '
            '"yesterday 11:45". Default: today.',
        ),
    ] = None,
    last: Annotated[
        str | None,
        Option("--to", metavar="TIME", help="Last day, or the time of the end. Default: today."),
    ] = None,
    step: Annotated[
        str | None,
        Option(
            "--by",
            metavar="quarter|hour|day",
            help="List each period. Default: hours for up to two days.",
        ),
    ] = None,
    camera: Annotated[str, Option(metavar="NAME", help="Only this camera.")] = "",
    name: Annotated[
        str, Option("--name", metavar="NAME", help="Only this line, zone or output.")
    ] = "",
    app: Annotated[str, Option("--app", metavar="NAME", help="Only this application.")] = "",
    config: ConfigFile = None,
    history: HistoryFolder = None,
    as_csv: Annotated[bool, Option("--csv", help="Print CSV for spreadsheets.")] = False,
    as_json: Json = False,
    recompute: Annotated[
        bool,
        Option(
            "--recompute",
            help="Count this node's recordings again, with the present lines and zones. "
            "The stored counts do not change.",
        ),
    ] = False,
    model: Annotated[
        str | None,
        Option(
            "--model",
            metavar="NAME",
            help="With --recompute: also count with this detector on all frames, and print both "
            "counts.",
        ),
    ] = None,
    compare: Annotated[
        Path | None,
        Option(
            "--compare",
            metavar="FILE",
            help="Judge the counts by a tally: a CSV or xlsx file with the columns time, line, "
            "direction and, optionally, class. With --recompute, judge the present settings.",
        ),
    ] = None,
    place: Annotated[
        str, Option(metavar="NAME", help="Only this place. With --csv, prints its own columns.")
    ] = "",
    occupancy: Annotated[
        int | None,
        Option("--set", metavar="N", min=0, help="With --place, on its node: set its occupancy."),
    ] = None,
) -> None:
    """Show the totals of each line and zone, and the occupancy of each place, as Counts does.

    Up to four lines and zones are also listed by period; more only with --by, --camera or --name.

    \b
    Example:
      edgesdk counts --config node.toml
      edgesdk counts --config node.toml --from 30d --csv
      edgesdk counts --config node.toml --place shop --set 12
      edgesdk counts --config node.toml --from 7d --recompute
      edgesdk counts --config node.toml --recompute --model yolox-s
      edgesdk counts --config node.toml --compare tally.csv
    """
    from edgesdk.cli.places import set_occupancy
    from edgesdk.cli.site_time import settings_in_site_time
    from edgesdk.history.counts.report import with_only_app, with_only_place
    from edgesdk.history.counts.report_csv import report_csv
    from edgesdk.support.records import print_line

    if as_csv and as_json:
        raise UsageError("--csv and --json exclude each other")
    if step not in (None, "quarter", "hour", "day"):
        raise UsageError(f"--by {step}: expected quarter, hour or day")
    if model is not None and not (recompute and model.strip()):
        raise UsageError("--model needs --recompute and a detector: --recompute --model yolox-s")
    if model and as_csv:
        raise UsageError("--csv has columns for one count; use --json with --model")
    if place and (recompute or camera or name or app):
        raise UsageError("--place excludes --camera, --name, --app and --recompute")

    if compare is not None and (as_csv or place or step or app):
        raise UsageError("--compare excludes --csv, --place, --app and --by")

    settings = settings_in_site_time(config)
    if compare is not None:
        from edgesdk.cli.audit import AuditOptions, audit_file

        options = AuditOptions(first, last, camera, name, recompute, model or "", as_json)
        audit_file(settings, history, compare, options)
        return

    query = {
        "from": _absolute(first),
        "to": _absolute(last, is_end=True),
        "step": step,
        "camera": camera,
        "name": name,
    }
    if occupancy is not None:
        set_occupancy(settings, place, occupancy)

    # A new line has no stored counts, but the camera's others show when counting was unreliable.
    stored_query = query | {"name": ""} if recompute else query
    report = None if history else _from_cluster(settings, stored_query)
    report = report or _from_folder(settings, history, stored_query)
    if place:
        report = with_only_place(report, place)
    if recompute:
        report.places.clear()  # they follow the stored counts

    other = None
    if model:
        from edgesdk.cli.recount import compared_reports

        report, other = compared_reports(settings, history, report, camera, name, model)
        report.notes[:] = dict.fromkeys([*report.notes, *other.notes])
    elif recompute:
        from edgesdk.cli.recount import recomputed_report

        report = recomputed_report(settings, history, report, camera, name)
    if app:
        report = with_only_app(report, app)
        other = other and with_only_app(other, app)

    for node, reason in report.absent.items():
        print(f"warning: counts that only node {node} has are missing: {reason}", file=sys.stderr)
    for note in report.notes:
        print(f"warning: {note}", file=sys.stderr)

    model_name = redact(model or "")
    if as_json:
        comparison = {}
        if other is not None:
            comparison = {
                "model": model_name,
                "with_model": other.counters,
                "model_note": _ALL_FRAMES_NOTE,
            }
        print_line({"command": "counts", **msgspec.to_builtins(report), **comparison})
    elif other is not None:
        _print_comparison(report, other, model_name)
    elif as_csv:
        sys.stdout.buffer.writelines(report_csv(report, of_places=bool(place)))
        if report.places and not place:
            print("For the figures of a place, add --place NAME.", file=sys.stderr)
    elif report.counters or not app:  # or a warning has said that it has none
        is_timed = any("T" in (query[key] or "") for key in ("from", "to"))
        print_report(report, with_periods=bool(step or camera or name), is_timed=is_timed)


def _absolute(text: str | None, *, is_end: bool = False) -> str | None:
    from edgesdk.history.counts.periods import absolute_time

    if text is None or text.strip().lower() == "now":
        return text
    return absolute_time(text, time.time(), is_end=is_end)


def _from_cluster(settings: Config, query: dict[str, Any]) -> CountReport | None:
    """Asks this machine's node, which knows its peers. Returns None if there is none to ask."""
    from edgesdk.history.counts.periods import CountQuery, report_periods
    from edgesdk.history.counts.report import CountReport
    from edgesdk.history.operation_body import converted
    from edgesdk.history.store.location import read_note

    # Validate the query here: the node's refusal would be taken for an unreachable node.
    report_periods(converted(query, CountQuery), time.time())

    note = read_note(settings) if settings.history is None else None
    cluster = settings.cluster or (note if note is not None and note.bundle else None)
    if cluster is None:
        return None

    from edgesdk.cluster.administration import ask_own_node

    def ask() -> Any:
        reply = ask_own_node(cluster.bundle, cluster.listen, _VERB, query, _NODE_TIMEOUT_S)
        return converted(reply, CountReport)

    try:
        return when_complete(ask)
    except EdgeError as error:
        print(f"warning: these are only this machine's counts: {error}", file=sys.stderr)
        return None


def _from_folder(settings: Config, folder: Path | None, query: dict[str, Any]) -> CountReport:
    from edgesdk.history.store.location import history_root
    from edgesdk.history.web_view import HistoryPage
    from edgesdk.site.places.offline import stored_reports

    root = history_root(settings, folder)
    page = HistoryPage(root, lambda: None, config=settings)
    report = when_complete(lambda: page.counts(query))
    if not query["camera"] and not query["name"]:
        try:
            report.places = stored_reports(settings, root, report)
        except EdgeError as error:
            report.notes.append(str(error))
    return report


def when_complete(ask: Callable[[], CountReport]) -> CountReport:
    report = ask()
    if not report.complete:
        print("Reading stored results, which takes a while the first time", file=sys.stderr)
    while not report.complete:
        report = ask()
    return report


def print_report(report: CountReport, *, with_periods: bool, is_timed: bool) -> None:
    """Prints the totals and the places. A few counters get their periods even if not asked."""
    from edgesdk.cli.count_values import print_values
    from edgesdk.cli.places import print_place

    is_detailed = with_periods or len(report.counters) <= _MAX_DETAILED_COUNTERS
    if report.counters:
        _print_totals(report, is_timed=is_timed)
        print_values(report, with_histograms=is_detailed)
    elif not report.places:
        print("No line or zone has counts in these days. Draw one on the web UI's page Live.")
    for place in report.places:
        print_place(place, _labels(report), report.time_zone)

    if is_detailed:
        for counter in report.counters:
            _print_periods(report, counter)
    else:
        print("For each period's counts, add --camera NAME, --by hour or --by day.")


def _print_totals(report: CountReport, *, is_timed: bool) -> None:
    from edgesdk.cli.display import print_table

    rows = []
    for counter in report.counters:
        status = list(counter.total.status)
        if _is_before_set_up(counter, report.periods[0][0]):
            status.append(f"counted since {_label(str(counter.since), 'hour')}")
        label = counter.heading
        rows.append(_row(label, counter.total, [counter.previous_total.came_in], status))

    days = report.first if report.first == report.last else f"{report.first} to {report.last}"
    start, end = report.periods[0][0], report.periods[-1][1]
    if is_timed:
        days = f"{_label(start, 'hour')} to {_label(end, 'hour')}"
    print(f"Totals of {days} ({report.time_zone})")
    print_table(["line or zone", "in", "out", "in a week earlier", "status"], rows)
    print()


def _print_periods(report: CountReport, counter: CounterReport) -> None:
    from edgesdk.cli.count_values import period_cells, period_columns
    from edgesdk.cli.display import print_table

    rows = []
    earlier = [*counter.previous, counter.previous_total]
    for (label, figures), previous in zip(_labelled(report, counter), earlier, strict=True):
        row = _row(label, figures, [previous.came_in], figures.status)
        rows.append([*row, *period_cells(counter, figures)])
    unused_count = sum(_is_before_set_up(counter, end) for _, end in report.periods)

    print(f"{counter.title}: {counter.kind} {counter.name}")
    columns = [report.time_zone, "in", "out", "in a week earlier", "status"]
    print_table([*columns, *period_columns(counter, report.speed_unit)], rows[unused_count:])
    print()


def _is_before_set_up(counter: CounterReport, moment: str) -> bool:
    if counter.since is msgspec.UNSET:
        return False
    return datetime.fromisoformat(moment) <= datetime.fromisoformat(counter.since)


def _print_comparison(report: CountReport, other: CountReport, model: str) -> None:
    """Prints the counts of the configured detectors beside the *other* ones, those of *model*."""
    from edgesdk.cli.display import print_table

    for counter, other_counter in zip(report.counters, other.counters, strict=True):
        rows = []
        other_figures = [*other_counter.periods, other_counter.total]
        for (label, figures), new in zip(_labelled(report, counter), other_figures, strict=True):
            status = dict.fromkeys([*figures.status, *new.status])
            rows.append(_row(label, figures, [new.came_in, new.went_out], status))
        print(f"{counter.title}: {counter.kind} {counter.name}, as configured and with {model}")
        print_table([report.time_zone, "in", "out", "in (new)", "out (new)", "status"], rows)
        print()
    print(_ALL_FRAMES_NOTE)


def _labelled(report: CountReport, counter: CounterReport) -> list[tuple[str, CountFigures]]:
    """Returns the figures of each period and of the total, each with the label of its row."""
    return [*zip(_labels(report), counter.periods, strict=True), ("total", counter.total)]


def _labels(report: CountReport) -> list[str]:
    return [_label(start, report.step) for start, _ in report.periods]


def _label(moment: str, step: str) -> str:
    length = len("2000-01-01") if step == "day" else len("2000-01-01 00:00")
    return moment[:length].replace("T", " ")


def _row(
    label: str, figures: CountFigures, others: list[int | None], status: Iterable[str]
) -> list[Any]:
    numbers = figures.came_in, figures.went_out, *others
    return [label, *("-" if n is None else n for n in numbers), ", ".join(status)]
