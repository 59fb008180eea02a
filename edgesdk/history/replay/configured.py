"""Finds the applications and settings that a node has for its recorded cameras."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from edgesdk.capture import Source, parse_source
from edgesdk.config import Config, state_directory
from edgesdk.errors import HistoryError, UsageError
from edgesdk.graph import Application, ExecutionPlan
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.location import recorded_applications
from edgesdk.history.store.marks import read_mark
from edgesdk.history.store.ownership import read_owner_id
from edgesdk.history.store.spans import Span
from edgesdk.models import ModelRegistry
from edgesdk.runtime.loader import load_entry
from edgesdk.runtime.models.choice import compile_with_choices
from edgesdk.runtime.node_spec import cache_directory, resolve
from edgesdk.runtime.pipeline.score_heads import ScoreHeads


class PresentSettings(NamedTuple):
    """Holds a node's score *heads* and its cameras' *sources*, by the names of their folders.
    The cameras of the *private_folders* have ``frames = "node"``."""

    heads: ScoreHeads
    sources: Mapping[str, Source]
    private_folders: Collection[str] = ()


def present_settings(config: Config, archive: Archive) -> PresentSettings:
    """Returns the settings that the node of *config* now has for the cameras of *archive*."""
    names = {folder: camera for camera, folder in camera_folders(config, archive).items()}
    sources = {}
    for folder, camera in names.items():
        with suppress(KeyError, UsageError):  # its recordings can be read without it
            sources[folder] = parse_source(config.cameras[camera].uri)
    private_folders = {folder for folder, camera in names.items() if config.stays_on_node(camera)}
    heads = ScoreHeads(state_directory(config.node), names)
    return PresentSettings(heads, sources, private_folders)


def camera_folders(config: Config, archive: Archive) -> dict[str, str]:
    """Returns the folder of each stored camera, by its name.

    Where nodes share the history and a camera's name, it is the folder of the node of *config*.
    """
    owner = read_owner_id(state_directory(config.node))
    folders: dict[str, str] = {}
    for folder in archive.cameras():
        mark = None
        with suppress(HistoryError, OSError):
            mark = read_mark(archive.root / folder)
        if mark is not None and mark.belongs_to(owner, folder):
            folders[mark.camera] = folder
        else:
            folders.setdefault(folder, folder)
    return folders


def applications_on(config: Config, camera: str, folder: str) -> list[Application[Any]]:
    """Returns the applications of *camera*, set to run on its *folder*. Raises UsageError.

    They have no sinks, which would receive past results as new ones.
    """
    try:
        entries = recorded_applications(config, camera)
    except UsageError:
        return []

    apps = []
    for name, entry in entries:
        if entry.cameras is None or camera in entry.cameras:
            app = load_entry(name, entry).without_sinks()
            if app.wants(camera):
                app.cameras = (folder,)
                apps.append(app)
    return apps


def recording_plan(
    config: Config, archive: Archive, apps: Sequence[Application[Any]], folder: str
) -> ExecutionPlan:
    """Compiles *apps* for a camera's *folder*, without loading a model. Raises EdgeError."""
    spec = resolve(Config(node=config.node), apps, {folder: "recording:unread"})
    registry = ModelRegistry(cache_directory(config.node), backends=config.node.backends)
    return compile_with_choices(spec, {}, registry, archive=archive.root)


def configured_applications(
    config: Config, span: Span, cameras: Sequence[str]
) -> list[Application[Any]]:
    """Returns the applications of those *cameras*, or of all, that were recorded in *span*."""
    apps: dict[str, Application[Any]] = {}
    for camera, folder in camera_folders(config, span.archive).items():
        first_ns, last_ns = span.archive.bounds(folder, span.start_ns, span.end_ns)
        if first_ns < last_ns and (not cameras or folder in cameras):
            for app in applications_on(config, camera, folder):
                if app.name in apps:
                    app.cameras = (*(apps[app.name].cameras or ()), folder)
                apps[app.name] = app
    return list(apps.values())
