"""``edgesdk survey``: the report of ``edgesdk counts`` for video files, at their true times."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer
from typer import Argument, Option

from edgesdk.cli.options import ConfigFile, Json, Params
from edgesdk.errors import Cancelled, EdgeError, UsageError

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.graph import Application
    from edgesdk.history.counts.report import CountReport
    from edgesdk.node.survey.study import Study


def survey(
    videos: Annotated[
        list[str] | None,
        Argument(metavar="VIDEO...", help="Video files, folders or wildcards, of one camera."),
    ] = None,
    start: Annotated[
        str | None,
        Option(
            "--start",
            metavar="TIME|name|metadata|TABLE",
            help='When the first file began, such as "2027-01-03 07:00"; or where each file '
            "states its own time; or a CSV or xlsx file with the columns file and start.",
        ),
    ] = None,
    has_no_gaps: Annotated[
        bool,
        Option(
            "--no-gaps",
            help="With --start TIME, place the files end to end, whatever times they state.",
        ),
    ] = False,
    study_folder: Annotated[
        Path | None,
        Option(
            "--study",
            metavar="FOLDER",
            help="Keep the results in this folder, and serve its pages, unless --csv or --json "
            "is given.",
        ),
    ] = None,
    only_timeline: Annotated[
        bool, Option("--timeline", help="Only show when each file was filmed.")
    ] = False,
    removes: Annotated[
        bool, Option("--remove", help="Take these files or folders out of the study.")
    ] = False,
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
    web: Annotated[
        str | None,
        Option(metavar="HOST:PORT", help="Serve the study here. Default: 127.0.0.1:8090."),
    ] = None,
    as_csv: Annotated[bool, Option("--csv", help="Print CSV for spreadsheets.")] = False,
    as_json: Json = False,
) -> None:
    """Count video files at the times when they were filmed, and print the report of counts.

    Nothing is stored without --study, and no notification is sent.

    \b
    Example:
      edgesdk survey street.mp4 --start "2027-01-03 07:00" --config study.toml
      edgesdk survey card/ --start name --timeline
      edgesdk survey card/ --start name --study junction --param 'classes=["car", "truck"]'
      edgesdk survey door.mp4 --start metadata --param 'lines.door=[[0.5, 0], [0.5, 1]]'
    """
    from edgesdk.cli.survey_choice import SurveyChoice
    from edgesdk.cli.survey_timeline import print_timeline, print_timeline_summary
    from edgesdk.node.host.settings import parse_params
    from edgesdk.node.loop.private_node import private_folder
    from edgesdk.node.survey.study import Study

    if as_csv and as_json:
        raise UsageError("--csv and --json exclude each other")
    if step not in (None, "quarter", "hour", "day"):
        raise UsageError(f"--by {step}: expected one of quarter, hour, day")
    if removes and (start or not videos or study_folder is None):
        raise UsageError("--remove needs the files to remove and --study FOLDER, but no --start")
    if web and study_folder is None:
        raise UsageError("--web needs --study FOLDER, since only a study has pages")

    with ExitStack() as resources:
        try:
            study = Study(study_folder or private_folder(resources), is_kept=bool(study_folder))
            resources.enter_context(closing(study))
            if study.exists and not only_timeline:
                study.lock()
            choice = SurveyChoice(study, config, camera, app, parse_params(param))
            if removes:
                study.remove(videos or [])
            else:
                _add_files(study, videos or [], start, has_no_gaps=has_no_gaps, is_quiet=as_json)
            if only_timeline:
                print_timeline(study.manifest.files, as_csv=as_csv, as_json=as_json)
                return

            _check_step(study, step)
            settings, apps = choice.for_study() if study_folder else choice.for_report()
            print_timeline_summary(study.manifest.files)
            _count(study, settings, apps, is_quiet=as_json)
            _print_report(_report(study, settings, apps, step), as_csv=as_csv, as_json=as_json)
            if study_folder and not as_csv and not as_json:
                _serve(study, settings, web)
        except BrokenPipeError:
            raise
        except OSError as error:
            remedy = "give --study another folder" if study_folder else "set TMPDIR to another one"
            raise EdgeError(
                f"{error.filename or study_folder or 'the temporary folder'}: {error.strerror}; "
                f"check that folder and its disk, or {remedy}"
            ) from None


def _add_files(
    study: Study, videos: Sequence[str], start: str | None, *, has_no_gaps: bool, is_quiet: bool
) -> None:
    """Gives *study* the *videos* with their times, or without *start* their new paths."""
    from edgesdk.capture.source import Kind, Source
    from edgesdk.cli.display import progress_display
    from edgesdk.node.survey.probe import find_videos
    from edgesdk.node.survey.time_table import is_time_table, read_time_table
    from edgesdk.node.survey.timeline import doubts, timeline

    manifest = study.manifest
    if not videos and (start or not manifest.files):
        raise UsageError("name the video files or their folder, or an existing study with --study")
    if not start and not manifest.files:
        raise UsageError(
            'add --start with the time of the first file, such as "2027-01-03 07:00", or with name '
            "or metadata if each file states its own"
        )
    if has_no_gaps and (not start or start in ("name", "metadata") or is_time_table(start)):
        raise UsageError('--no-gaps needs --start with a time, such as "2027-01-03 07:00"')
    camera = Source(kind=Kind.FILE, location="", redacted="")
    camera = msgspec.structs.replace(camera, rotate=manifest.rotate, aspect=manifest.aspect)
    sources = find_videos(videos, camera, study.folder)
    if not start:
        study.relocate(sources)
        return

    times: str | dict[str, str] = start
    if is_time_table(start):
        paths = [os.path.abspath(source.location) for source in sources]
        times = read_time_table(Path(start).expanduser(), paths)
    with progress_display(is_quiet) as show_progress:
        files = study.read_files(sources, show_progress)
    dated = timeline(files, times, time.time_ns(), has_no_gaps=has_no_gaps)
    study.add(dated)
    if not has_no_gaps:
        for doubt in doubts(dated):
            print(f"warning: {doubt}", file=sys.stderr)


def _check_step(study: Study, step: str | None) -> None:
    """Refuses a report with too many periods before the analysis, instead of after it."""
    from edgesdk.history.counts.periods import CountQuery, report_periods, with_quarters_of

    files = study.manifest.files
    last_ns = max(one.end_ns for one in files) - 1
    query = msgspec.convert({"step": step}, CountQuery)
    report_periods(with_quarters_of(query, files[0].start_ns, last_ns), time.time())


def _count(
    study: Study, settings: Config, apps: Sequence[Application[Any]], *, is_quiet: bool
) -> None:
    from edgesdk.cli.display import progress_display
    from edgesdk.cli.interrupts import interrupts

    with progress_display(is_quiet) as show_progress:
        study.save(show_progress)
        try:
            with interrupts:
                study.count(settings, apps, show_progress, interrupts.requested)
        except Cancelled:
            if study.is_kept:
                print("stopped; the same command continues from here", file=sys.stderr)
            raise typer.Exit(130) from None


def _report(
    study: Study, settings: Config, apps: Sequence[Application[Any]], step: str | None
) -> CountReport:
    from edgesdk.cli.counts import when_complete
    from edgesdk.history.replay.configured import recording_plan
    from edgesdk.history.web_view import HistoryPage

    plan = recording_plan(settings, study.archive, apps, study.manifest.camera)
    page = HistoryPage(study.folder, lambda: plan, config=settings)
    report = when_complete(lambda: page.counts({"step": step}))
    moved = study.moved_note(one.file for one in study.manifest.files)
    report.notes += [note for note in (*study.faults, moved) if note]
    return report


def _print_report(report: CountReport, *, as_csv: bool, as_json: bool) -> None:
    from edgesdk.cli.counts import print_report
    from edgesdk.history.counts.report_csv import report_csv
    from edgesdk.support.records import print_line

    for note in report.notes:
        print(f"warning: {note}", file=sys.stderr)
    if as_json:
        print_line({"command": "survey", **msgspec.to_builtins(report)})
    elif as_csv:
        sys.stdout.buffer.writelines(report_csv(report))
    elif report.counters:
        print_report(report, with_periods=True, is_timed=True)
    else:
        print("The study has no line or zone yet. Draw one on its first page.")


def _serve(study: Study, settings: Config, web: str | None) -> None:
    from edgesdk.cli.interrupts import interrupts
    from edgesdk.node.survey.editor import StudyEditor
    from edgesdk.node.survey.pages import study_server
    from edgesdk.node.survey.settings import DEFAULT_LISTEN

    listen = web or settings.web.listen or DEFAULT_LISTEN
    editor = StudyEditor(study, settings)
    with interrupts, closing(editor), closing(study_server(study, editor, listen)) as server:
        server.start()
        sys.stdout.flush()
        print(f"The study's pages are at {server.url}. Ctrl-C ends.", file=sys.stderr)
        interrupts.requested.wait()
