"""Chooses the camera, the settings and the applications of ``edgesdk survey``."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from msgspec.structs import replace

from edgesdk.capture import parse_source
from edgesdk.cli.site_time import settings_in_site_time
from edgesdk.config import ApplicationConfig, Config, parse_config
from edgesdk.config.time_zones import local_zone_name, machine_time_zone
from edgesdk.errors import UsageError
from edgesdk.graph import Application, ExecutionPlan
from edgesdk.history.counts.node_counts import planned_counters
from edgesdk.history.replay.configured import applications_on, recording_plan
from edgesdk.history.store.archive import Archive
from edgesdk.node.survey.settings import SETTINGS_FILE, replaces_file, settings_text
from edgesdk.node.survey.study import Study
from edgesdk.runtime.loader import load_with_params

_DEFAULT_APP = "edgesdk.programs:watch"
_DEFAULT_CAMERA = "survey"


class SurveyChoice:
    """Combines the command's options with the file of *study*, if it has one.

    It gives the study its camera, and makes the site's zone the local time. Methods raise
    EdgeError.
    """

    def __init__(
        self,
        study: Study,
        config: Path | None,
        camera: str,
        address: str | None,
        params: Mapping[str, Any],
    ) -> None:
        self._study = study
        self._address = address
        self._params = params
        self._file = study.folder / SETTINGS_FILE
        own_file = self._file if self._file.exists() else None
        if own_file and config and config.resolve() == own_file.resolve():
            config = None
        self._gives_settings = bool(config or address or params) or not own_file
        self._settings = settings_in_site_time(config or own_file)
        if config is None:
            self._settings = replace(self._settings, apps={})

        manifest = study.manifest
        if study.exists and not self._settings.cameras and camera in ("", manifest.camera):
            self._camera = manifest.camera
        else:
            self._camera = _chosen_camera(self._settings, camera)
        if study.exists and self._camera != manifest.camera:
            raise UsageError(
                f"{study.folder} is a study of the camera {manifest.camera}; give --study another "
                f"folder for {self._camera}"
            )
        manifest.camera = self._camera
        if entry := self._settings.cameras.get(self._camera):
            source = parse_source(entry.uri)
            manifest.rotate, manifest.aspect = source.rotate, source.aspect

    @property
    def _is_configured(self) -> bool:
        return self._address is None and bool(self._settings.apps)

    def _given_applications(self) -> list[Application[Any]]:
        """Returns the applications that the options give, without their sinks."""
        if self._is_configured:
            if self._params:
                raise UsageError("--param needs --app; otherwise, set params under [apps.NAME]")
            return applications_on(self._settings, self._camera, self._camera)
        app = load_with_params([self._address or _DEFAULT_APP], self._params)[0].without_sinks()
        app.cameras = (self._camera,)
        return [app]

    def _plan_of(self, app: Application[Any]) -> ExecutionPlan:
        with TemporaryDirectory(prefix="edgesdk-") as no_history:
            return recording_plan(self._settings, Archive(Path(no_history)), [app], self._camera)

    def _check_may_run(self, app: Application[Any]) -> None:
        operators = self._plan_of(app).operators if self._is_configured else ()
        if any(one.custom and one.custom.declares_close for one in operators):
            raise UsageError(
                f"an operator of {app.name} has close() and could overwrite its live files; if it "
                "may run, name the application with --app"
            )

    def for_report(self) -> tuple[Config, list[Application[Any]]]:
        """Returns the settings, and the applications that have lines or zones."""
        apps = [app for app in self._given_applications() if planned_counters(self._plan_of(app))]
        if not apps:
            raise UsageError(
                f"there is no line or zone on the camera {self._camera!r}; draw one with --study "
                f"FOLDER, name a file that has one with --config, or add --app {_DEFAULT_APP} "
                "--param 'lines.NAME=[[0.5, 0], [0.5, 1]]'"
            )
        for app in apps:
            self._check_may_run(app)
        return self._settings, apps

    def for_study(self) -> tuple[Config, list[Application[Any]]]:
        """Returns the study's own settings and applications, which given ones may replace."""
        if self._gives_settings:
            zone = self._settings.node.time_zone or local_zone_name() or machine_time_zone()
            text = settings_text(self._settings, self._given_entries(), zone)
            if replaces_file(text, self._file, self._study.manifest.given_settings):
                parse_config(text, file=str(self._file), warns=False)
                self._study.write_settings(text)
        settings = settings_in_site_time(self._file)
        if not settings.apps:
            raise UsageError(f"{self._file} has no application; add one under [apps.NAME]")
        return settings, applications_on(settings, self._camera, self._camera)

    def _given_entries(self) -> dict[str, ApplicationConfig]:
        entries = {}
        for app in self._given_applications():
            self._plan_of(app)  # an invalid one must not reach the file
            self._check_may_run(app)
            address = self._address or _DEFAULT_APP
            if not self._is_configured:
                address = address if ":" in address else f"{address}:{app.function.__name__}"
                entries[app.name] = ApplicationConfig(app=address, params=dict(self._params))
            elif app.name in self._settings.apps:
                entries[app.name] = self._settings.apps[app.name]
        if not entries:
            raise UsageError(f"no application runs on {self._camera}; name one with --app")
        return entries


def _chosen_camera(settings: Config, name: str) -> str:
    cameras = list(settings.cameras)
    if name in cameras or (not name and len(cameras) <= 1):
        return name or next(iter(cameras), _DEFAULT_CAMERA)
    problem = f"there is no camera {name!r}" if name else "choose a camera with --camera NAME"
    raise UsageError(f"{problem}; configured cameras: {', '.join(cameras) or 'none'}")
