"""``edgesdk survey``: the report of ``edgesdk counts`` for video files, at their true times."""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated, Any, get_args

import msgspec
from typer import Argument, Option

from edgesdk.cli.options import ConfigFile, Json, Params
from edgesdk.errors import UsageError
from edgesdk.support.durations import format_count, format_time
from edgesdk.support.time_units import MICROSECOND, SECOND

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.graph import Application
    from edgesdk.history.counts.periods import ReportPeriods
    from edgesdk.node.recount.report import CameraRecount

_DEFAULT_APP = "edgesdk.programs:watch"
_DEFAULT_CAMERA = "survey"


def survey(
    videos: Annotated[
        list[str],
        Argument(metavar="VIDEO...", help="Video files, folders or wildcards, of one camera."),
    ],
    start: Annotated[
        str,
        Option(
            "--start",
            metavar="TIME|name|metadata",
            help='When the first file began, such as "2027-01-03 07:00"; or where each file '
            "states its own time.",
        ),
    ],
    config: ConfigFile = None,
    camera: Annotated[
        str, Option(metavar="NAME", help="Use the lines and zones of this configured camera.")
    ] = "",
    app: Annotated[
        str | None,
        Option(
            "--app",
            metavar="FILE.py:NAME",
            help="The application. Default: the configured ones, or else watch.",
        ),
    ] = None,
    param: Params = None,
    step: Annotated[
        str | None,
        Option("--by", metavar="PERIOD", help="The length of each period, as in edgesdk counts."),
    ] = None,
    as_csv: Annotated[bool, Option("--csv", help="Print CSV for spreadsheets.")] = False,
    as_json: Json = False,
) -> None:
    """Count video files at the times when they were filmed, and print the report of counts.

    Nothing is stored, and no notification is sent.

    \b
    Example:
      edgesdk survey street.mp4 --start "2027-01-03 07:00" --config study.toml
      edgesdk survey card/ --start name --config study.toml --csv
      edgesdk survey door.mp4 --start metadata --param 'lines.door=[[0.5, 0], [0.5, 1]]'
    """
    from edgesdk.capture import parse_source
    from edgesdk.cli.counts import print_report
    from edgesdk.cli.display import progress_display
    from edgesdk.cli.site_time import settings_in_site_time
    from edgesdk.history.counts.report_csv import report_csv
    from edgesdk.node.host.settings import parse_params
    from edgesdk.node.survey.counting import SurveyCounter
    from edgesdk.node.survey.videos import OWN_TIMES, dated_videos, find_videos
    from edgesdk.support.records import print_line

    if as_csv and as_json:
        raise UsageError("--csv and --json exclude each other")
    settings = settings_in_site_time(config)
    camera = _chosen_camera(settings, camera)
    entry = settings.cameras.get(camera)
    sources = find_videos(videos, None if entry is None else parse_source(entry.uri))
    dated = dated_videos(sources, start, time.time_ns())
    start_ns, end_ns = dated[0].start_ns, dated[-1].end_ns
    periods = _periods(start_ns, end_ns, step)
    apps = _applications(settings, camera, app, parse_params(param))
    counting_apps, recount = _counters(settings, camera, apps, is_configured=app is None)

    filmed = f"from {format_time(start_ns)} to {format_time(end_ns)}"
    if len(dated) > 1 and start not in OWN_TIMES:
        filmed += ", if they follow one another without gaps"
    print(f"{format_count(len(dated), 'video')}, filmed {filmed}", file=sys.stderr)
    with progress_display(as_json) as show_progress:
        counter = SurveyCounter(settings, counting_apps, recount, dated)
        report = counter.report(periods, show_progress)

    for note in report.notes:
        print(f"warning: {note}", file=sys.stderr)
    if as_json:
        print_line({"command": "survey", **msgspec.to_builtins(report)})
    elif as_csv:
        sys.stdout.buffer.writelines(report_csv(report))
    else:
        print_report(report, with_periods=True, is_timed=True)


def _chosen_camera(settings: Config, name: str) -> str:
    cameras = list(settings.cameras)
    if name in cameras or (not name and len(cameras) <= 1):
        return name or next(iter(cameras), _DEFAULT_CAMERA)
    problem = f"there is no camera {name!r}" if name else "choose a camera with --camera NAME"
    raise UsageError(f"{problem}; configured cameras: {', '.join(cameras) or 'none'}")


def _periods(start_ns: int, end_ns: int, step: str | None) -> ReportPeriods:
    """Returns the periods of the quarter hours from *start_ns* to *end_ns*."""
    from edgesdk.history.counts.logs import SLOT_US
    from edgesdk.history.counts.periods import (
        CountQuery,
        ReportStep,
        report_periods,
        with_offset,
    )

    steps = get_args(ReportStep)
    if step is not None and step not in steps:
        raise UsageError(f"--by {step}: expected one of {', '.join(steps)}")
    slot_s = SLOT_US * MICROSECOND // SECOND
    first_s = start_ns // SECOND // slot_s * slot_s
    last_s = (end_ns - 1) // SECOND // slot_s * slot_s
    query = {"from": with_offset(first_s), "to": with_offset(last_s + slot_s), "step": step}
    return report_periods(msgspec.convert(query, CountQuery), time.time())


def _applications(
    settings: Config, camera: str, address: str | None, params: Mapping[str, object]
) -> list[Application[Any]]:
    """Returns the applications for *camera*, without their sinks."""
    from edgesdk.history.replay.configured import applications_on
    from edgesdk.runtime.loader import load_with_params

    if address is None and settings.apps:
        if params:
            raise UsageError("--param needs --app; otherwise, set params under [apps.NAME]")
        return applications_on(settings, camera, camera)
    application = load_with_params([address or _DEFAULT_APP], params)[0].without_sinks()
    application.cameras = (camera,)
    return [application]


def _counters(
    settings: Config, camera: str, apps: Sequence[Application[Any]], *, is_configured: bool
) -> tuple[list[Application[Any]], CameraRecount]:
    """Returns those of *apps* that have lines or zones, and an empty count of these."""
    from edgesdk.history.counts.node_counts import planned_counters
    from edgesdk.history.replay.configured import recording_plan
    from edgesdk.history.store.archive import Archive
    from edgesdk.node.recount.report import CameraRecount
    from edgesdk.runtime.node_spec import node_name

    title = settings.cameras[camera].title if camera in settings.cameras else ""
    recount = CameraRecount(node_name(settings.node), camera, title)
    counting_apps = []
    for app in apps:
        with TemporaryDirectory(prefix="edgesdk-") as no_history:
            plan = recording_plan(settings, Archive(Path(no_history)), [app], camera)
        counters = planned_counters(plan).get(camera)
        if not counters:
            continue
        if is_configured and any(op.custom and op.custom.declares_close for op in plan.operators):
            raise UsageError(
                f"an operator of {app.name} has close() and could overwrite its live files; if it "
                "may run, name the application with --app"
            )
        recount.counters |= counters
        counting_apps.append(app)
    if not counting_apps:
        raise UsageError(
            f"there is no line or zone on the camera {camera!r}; name a file that has one with "
            f"--config, or add --app {_DEFAULT_APP} --param 'lines.NAME=[[0.5, 0], [0.5, 1]]'"
        )
    return counting_apps, recount
