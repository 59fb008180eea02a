"""Keeps the file ``study.toml``, which has a study's applications, lines and zones."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from edgesdk.config import ApplicationConfig, Config, ListenAddress, WebConfig
from edgesdk.config.paths import joined_application
from edgesdk.config.reading import format_config
from edgesdk.config.schema import HistoryConfig
from edgesdk.errors import UsageError
from edgesdk.support.toml.places import LocatedTable

SETTINGS_FILE = "study.toml"
DEFAULT_LISTEN = "127.0.0.1:8090"  # a node on the same machine may have 8080


def settings_text(settings: Config, apps: Mapping[str, ApplicationConfig], time_zone: str) -> str:
    """Returns the file of a study that runs *apps*. It has only what a survey uses of *settings*,
    so no camera's password, and it works from any folder."""
    cache = settings.node.cache and str(Path(settings.node.cache).absolute())
    entries = {}
    for name, entry in apps.items():
        params = entry.params or {}
        folder = Path(params.file).parent if isinstance(params, LocatedTable) else Path()
        entries[name] = replace(
            entry,
            app=joined_application(entry.app, Path.cwd()),
            params=_with_absolute_paths(params, folder) or None,
            cameras=None,
            where=None,
        )
    study = Config(
        node=replace(settings.node, state=".state", cache=cache, time_zone=time_zone),
        web=WebConfig(listen=ListenAddress(DEFAULT_LISTEN)),
        history=HistoryConfig(path="."),
        emulated=settings.emulated,
        apps=entries,
    )
    return format_config(study)


def _with_absolute_paths(value: Any, folder: Path) -> Any:
    if isinstance(value, Mapping):
        return {key: _with_absolute_paths(item, folder) for key, item in value.items()}
    if isinstance(value, list):
        return [_with_absolute_paths(item, folder) for item in value]
    if isinstance(value, str) and {".", "/"} & set(value):
        for path in (folder / value, Path(value)):
            if path.exists():
                return str(path.absolute())
    return value


def digest_of_text(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def replaces_file(text: str, file: Path, last_given: str) -> bool:
    """Returns whether the settings *text* from the command line replace those in a study's *file*.

    They do not if their digest is that of the *last_given* ones, so that the same command keeps
    what was drawn meanwhile. Raises UsageError if both have changed.
    """
    if not file.exists():
        return True
    if digest_of_text(text) == last_given:
        return False
    if digest_of_text(file.read_text("utf-8", "replace")) != last_given:
        raise UsageError(
            f"{file} has edits, which the new --config, --app or --param would overwrite; leave "
            "these options out and change that file, or delete it"
        )
    return True
