"""``edgesdk survey``: the report of ``edgesdk counts`` for video files, at their true times."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer
from typer import Argument, Option

from edgesdk.cli.options import ConfigFile, Json, Params
from edgesdk.errors import Cancelled, EdgeError, UsageError

if TYPE_CHECKING:
    from edgesdk.config import ApplicationConfig, Config
    from edgesdk.graph import Application
    from edgesdk.history.counts.report import CountReport
    from edgesdk.node.survey.study import Study

_DEFAULT_APP = "edgesdk.programs:watch"
_DEFAULT_CAMERA = "survey"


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
    from edgesdk.cli.survey_timeline import print_timeline, print_timeline_summary
    from edgesdk.node.host.settings import parse_params
    from edgesdk.node.loop.private_node import private_folder
    from edgesdk.node.survey.study import Study

    if as_csv and as_json:
        raise UsageError("--csv and --json exclude each other")
    if step not in (None, "quarter", "hour", "day"):
        raise UsageError(f"--by {step}: expected one of quarter, hour, day")
    if web and study_folder is None:
        raise UsageError("--web needs --study FOLDER, since only a study has pages")

    with ExitStack() as resources:
        try:
            study = Study(study_folder or private_folder(resources), is_kept=bool(study_folder))
            resources.enter_context(closing(study))
            if study.exists and not only_timeline:
                study.lock()
            choice = _Choice(study, config, camera, app, parse_params(param))
            _add_files(study, videos or [], start, is_quiet=as_json)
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


class _Choice:
    """Chooses the camera, the settings and the applications for *study*, from the command's options
    and its own file. It makes their zone the local time. Methods raise EdgeError."""

    def __init__(
        self,
        study: Study,
        config: Path | None,
        camera: str,
        address: str | None,
        params: Mapping[str, Any],
    ) -> None:
        from edgesdk.capture import parse_source
        from edgesdk.cli.site_time import settings_in_site_time
        from edgesdk.node.survey.settings import SETTINGS_FILE

        self._study = study
        self._address = address
        self._params = params
        self._file = study.folder / SETTINGS_FILE
        has_own = self._file.exists()
        if has_own and config is not None and config.resolve() == self._file.resolve():
            config = None
        self._is_given = bool(config or address or params) or not has_own
        self._settings = settings_in_site_time(config or (self._file if has_own else None))
        if config is None and self._is_given:
            self._settings = msgspec.structs.replace(self._settings, apps={})

        manifest = study.manifest
        is_own_camera = config is None and camera in ("", manifest.camera) and study.exists
        self._camera = manifest.camera if is_own_camera else _chosen_camera(self._settings, camera)
        if study.exists and self._camera not in (manifest.camera, _DEFAULT_CAMERA):
            raise UsageError(
                f"{study.folder} is a study of the camera {manifest.camera}; give --study another "
                f"folder for {self._camera}"
            )
        manifest.camera = manifest.camera or self._camera
        if entry := self._settings.cameras.get(self._camera):
            source = parse_source(entry.uri)
            manifest.rotate, manifest.aspect = source.rotate, source.aspect

    def _entries(self) -> dict[str, ApplicationConfig]:
        """Returns the applications that the options give, by name."""
        from edgesdk.config import ApplicationConfig
        from edgesdk.history.replay.configured import applications_on
        from edgesdk.runtime.loader import load_with_params

        settings = self._settings
        if self._address is None and settings.apps:
            if self._params:
                raise UsageError("--param needs --app; otherwise, set params under [apps.NAME]")
            apps = applications_on(settings, self._camera, self._camera)
            return {app.name: settings.apps[app.name] for app in apps if app.name in settings.apps}

        address = self._address or _DEFAULT_APP
        (app,) = load_with_params([address], self._params)
        if ":" not in address:
            address = f"{address}:{app.function.__name__}"
        return {app.name: ApplicationConfig(app=address, params=dict(self._params))}

    def for_report(self) -> tuple[Config, list[Application[Any]]]:
        """Returns the settings, and the applications that have lines or zones."""
        from edgesdk.history.replay.configured import applications_on
        from edgesdk.runtime.loader import load_with_params

        if self._address is None and self._settings.apps:
            self._entries()
            apps = applications_on(self._settings, self._camera, self._camera)
        else:
            (app,) = load_with_params([self._address or _DEFAULT_APP], self._params)
            apps = [app.without_sinks()]
            apps[0].cameras = (self._camera,)
        apps = [app for app in apps if self._counts(app)]
        if not apps:
            raise UsageError(
                f"there is no line or zone on the camera {self._camera!r}; draw one with --study "
                f"FOLDER, name a file that has one with --config, or add --app {_DEFAULT_APP} "
                "--param 'lines.NAME=[[0.5, 0], [0.5, 1]]'"
            )
        return self._settings, apps

    def _counts(self, app: Application[Any], *, is_needed: bool = False) -> bool:
        """Returns whether *app* has lines or zones. Refuses a configured one with ``close()``."""
        from edgesdk.history.counts.node_counts import planned_counters
        from edgesdk.history.replay.configured import recording_plan
        from edgesdk.history.store.archive import Archive

        camera = (app.cameras or (self._camera,))[0]
        with TemporaryDirectory(prefix="edgesdk-") as no_history:
            plan = recording_plan(self._settings, Archive(Path(no_history)), [app], camera)
        has_counters = bool(planned_counters(plan))
        has_close = any(one.custom and one.custom.declares_close for one in plan.operators)
        if (has_counters or is_needed) and has_close and self._address is None:
            raise UsageError(
                f"an operator of {app.name} has close() and could overwrite its live files; if it "
                "may run, name the application with --app"
            )
        return has_counters

    def for_study(self) -> tuple[Config, list[Application[Any]]]:
        """Returns the study's own settings and applications, which given ones may replace."""
        from edgesdk.cli.site_time import settings_in_site_time
        from edgesdk.config import parse_config
        from edgesdk.config.time_zones import local_zone_name, machine_time_zone
        from edgesdk.history.replay.configured import applications_on
        from edgesdk.node.survey.settings import digest_of_text, replaces_file, settings_text

        study = self._study
        camera = study.manifest.camera
        if self._is_given:
            zone = self._settings.node.time_zone or local_zone_name() or machine_time_zone()
            entries = self._entries()
            if not entries:
                raise UsageError(f"no application runs on {self._camera}; name one with --app")
            text = settings_text(self._settings, entries, zone)
            if replaces_file(text, self._file, study.manifest.given_settings):
                new = parse_config(text, file=str(self._file), directory=study.folder, warns=False)
                for app in applications_on(new, camera, camera):
                    self._counts(app, is_needed=True)
                study.write_settings(self._file, text, digest_of_text(text))
        settings = settings_in_site_time(self._file)
        if not settings.apps:
            raise UsageError(f"{self._file} has no application; add one under [apps.NAME]")
        return settings, applications_on(settings, camera, camera)


def _chosen_camera(settings: Config, name: str) -> str:
    cameras = list(settings.cameras)
    if name in cameras or (not name and len(cameras) <= 1):
        return name or next(iter(cameras), _DEFAULT_CAMERA)
    problem = f"there is no camera {name!r}" if name else "choose a camera with --camera NAME"
    raise UsageError(f"{problem}; configured cameras: {', '.join(cameras) or 'none'}")


def _add_files(study: Study, videos: Sequence[str], start: str | None, *, is_quiet: bool) -> None:
    """Gives *study* the *videos* with their times, or without *start* their new paths."""
    from edgesdk.capture.source import Kind, Source
    from edgesdk.cli.display import progress_display
    from edgesdk.node.survey.probe import find_videos
    from edgesdk.node.survey.time_table import is_time_table, read_time_table
    from edgesdk.node.survey.timeline import timeline

    manifest = study.manifest
    if not videos and (start or not manifest.files):
        raise UsageError("name the video files or their folder, or an existing study with --study")
    if not start and not manifest.files:
        raise UsageError(
            'add --start with the time of the first file, such as "2027-01-03 07:00", or with name '
            "or metadata if each file states its own"
        )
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
    study.add(timeline(files, times, time.time_ns()))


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
