"""Saves the lines, zones and ground that the web UI draws on a study, and counts it again."""

from __future__ import annotations

import logging
import threading
from functools import partial
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from edgesdk.config import Config, load_config
from edgesdk.config.editing import edit_config
from edgesdk.config.watch_settings import (
    WatchSave,
    WatchSettings,
    check_only_params_differ,
    edited_params,
    settings_of,
    write_params,
)
from edgesdk.errors import Cancelled, EdgeError, UsageError
from edgesdk.graph import ExecutionPlan
from edgesdk.history.replay.configured import applications_on, recording_plan
from edgesdk.history.web_view import HistoryPage
from edgesdk.node.paths.latest_tracks import LatestTracks
from edgesdk.node.paths.messages import PathPreview, PathQuery
from edgesdk.node.survey.settings import SETTINGS_FILE
from edgesdk.node.survey.study import Study
from edgesdk.node.watch_editor import fitted_ground
from edgesdk.runtime.node_views import redacted_params

log = logging.getLogger(__name__)

_WAIT_S = 20.0  # for a recount; the page stays usable during a longer one
_OBJECTS = "objects"  # the output of watch that outlives any edit of a shape
_Request = TypeVar("_Request")


class StudyEditor:
    """Implements :class:`~edgesdk.support.web.views.WatchEditing` for *study*, whose results are
    those of *settings*. Thread-safe. Methods raise EdgeError.

    Attributes:
        history: The pages' view of the study.
    """

    def __init__(self, study: Study, settings: Config) -> None:
        self._study = study
        self._file = study.folder / SETTINGS_FILE
        self._plan = self._plan_of(settings)  # of the stored results
        self._settings = settings
        self._tracks: LatestTracks | None = None
        self._lock = threading.Lock()
        self._recount: threading.Thread | None = None
        self._cancel = threading.Event()
        self._state = ""  # why the results are not those of the file
        self.history = HistoryPage(study.folder, lambda: self._plan, config=settings)

    def _plan_of(self, settings: Config) -> ExecutionPlan:
        camera = self._study.manifest.camera
        apps = applications_on(settings, camera, camera)
        return recording_plan(settings, self._study.archive, apps, camera)

    def notes(self) -> list[str]:
        """Returns what every page of the study must say."""
        moved = self._study.moved_note(one.file for one in self._study.manifest.files)
        return [note for note in (self._state, moved, *self._study.faults[:3]) if note]

    def settings(self, camera: str) -> WatchSettings:
        if camera != self._study.manifest.camera:
            raise UsageError(f"the study has no camera {camera[:80]!r}")
        return self._watch_of(load_config(self._file, warns=False))

    def _watch_of(self, settings: Config) -> WatchSettings:
        for name, entry in settings.apps.items():
            if entry.app.endswith("programs:watch"):
                return settings_of(name, redacted_params(entry.params or {}))
        return WatchSettings(
            refusal=f"the study does not run watch; change its application or {self._file}, and "
            "run the survey again"
        )

    def paths(self, camera: str, request: bytes) -> PathPreview:
        query = _decoded(request, PathQuery)
        app = self._watch_of(self._settings).app
        if not app:
            return PathPreview(refusal="the study does not run watch")
        if self._tracks is None:
            camera = self._study.manifest.camera
            self._tracks = LatestTracks(self._settings, self._plan, camera, app, _OBJECTS)
        return PathPreview() if query == PathQuery() else self._tracks.preview(query)

    def save(self, camera: str, request: bytes, account: str) -> WatchSettings:
        save = _decoded(request, WatchSave)
        ground_fit = fitted_ground(save.params, save.aspect)
        if save.dry_run:
            return WatchSettings(params=edited_params({}, save.params), ground_fit=ground_fit)

        with self._lock:
            current = self.settings(camera)
            if current.refusal or current.revision != save.revision:
                raise EdgeError(
                    current.refusal or "the settings have changed since you opened them"
                )
            settings = load_config(self._file, warns=False)
            entry = settings.apps[current.app]
            params = edited_params(entry.params or {}, save.params)
            apps = {**settings.apps, current.app: replace(entry, params=params)}
            plan = self._plan_of(replace(settings, apps=apps))  # it raises before the file changes

            text = self._file.read_text("utf-8-sig")
            check = partial(check_only_params_differ, text, app=current.app, params=params)
            edit_config(self._file, partial(write_params, app=current.app, params=params), check)
            recount = self._begin_recount(load_config(self._file, warns=False), plan)

        recount.join(_WAIT_S)
        warning = f"{self._state[0].upper()}{self._state[1:]}." if self._state else ""
        return replace(
            self.settings(camera), warnings=[warning or "The study has its new figures."]
        )

    def _begin_recount(self, settings: Config, plan: ExecutionPlan) -> threading.Thread:
        self.close()
        self._cancel = threading.Event()
        self._show_progress("counting", 0.0)
        self._recount = threading.Thread(target=self._count, args=(settings, plan), name="recount")
        self._recount.start()
        return self._recount

    def _show_progress(self, step: str, share: float | None) -> None:
        self._state = (
            f"the study is being counted again ({share or 0:.0%}), and has its former figures "
            "until then"
        )

    def _count(self, settings: Config, plan: ExecutionPlan) -> None:
        apps = list(plan.applications.values())
        try:
            self._study.save(self._show_progress)  # its files may have moved, or come back
            self._study.count(settings, apps, self._show_progress, self._cancel)
        except Cancelled:
            return
        except (EdgeError, OSError) as error:
            self._state = f"the figures are still those of the former settings: {error}"
            log.error("%s", self._state)
            return
        self._settings, self._plan, self._tracks = settings, plan, None
        self.history.forget_results()
        self._state = ""

    def close(self) -> None:
        """Stops a recount. The next survey of the study continues it."""
        self._cancel.set()
        if self._recount is not None:
            self._recount.join()


def _decoded(request: bytes, kind: type[_Request]) -> _Request:
    try:
        return msgspec.json.decode(request, type=kind)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise UsageError(f"invalid request: {error}") from None
