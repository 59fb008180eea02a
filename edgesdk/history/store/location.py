"""Lets commands find the history folder of the node on this machine."""

from __future__ import annotations

import json
from contextlib import suppress
from itertools import zip_longest
from pathlib import Path
from typing import Any

import msgspec

from edgesdk.config import Config, NodeConfig, state_directory
from edgesdk.errors import HistoryError, UsageError
from edgesdk.history.store.hour_folders import HISTORY_VERSION
from edgesdk.support.files import write_atomically
from edgesdk.support.stores import check_folder

_NOTE = "history.json"


class HistoryNote(msgspec.Struct):
    """Records the history's location and applications, for later commands on this machine.

    *bundle* and *listen* come from the node's [cluster]. *owner* is the id that marks the node's
    folders. *params* has those of each application as JSON, and *cameras* its cameras, or None
    for all.
    """

    path: str
    apps: list[str]
    bundle: str = ""
    listen: str = ""
    owner: str = ""
    params: list[str] = []
    cameras: list[tuple[str, ...] | None] = []


def read_note(config: Config) -> HistoryNote | None:
    """Returns the note left by the last node with a history on this machine, or None."""
    try:
        data = (state_directory(config.node) / _NOTE).read_bytes()
        return msgspec.json.decode(data, type=HistoryNote)
    except (OSError, msgspec.DecodeError):
        return None


def recorded_applications(config: Config, camera: str) -> list[tuple[str, dict[str, Any]]]:
    """Returns address and parameters of the applications on *camera*, or else of all. They are
    those of *config*, or of the last node with a history on this machine.

    Raises UsageError if there are none.
    """
    apps = [(app.app, app.params or {}, app.cameras) for app in config.apps.values()]
    if not apps and (note := read_note(config)) is not None:
        for address, params, cameras in zip_longest(note.apps, note.params, note.cameras):
            apps.append((address, json.loads(params or "{}"), cameras))
    if not apps:
        raise UsageError("specify the application: --app FILE.py:NAME")
    on_camera = [app for app in apps if app[2] is None or camera in app[2]]
    return [(address, params) for address, params, _ in on_camera or apps]


def history_root(config: Config, folder: Path | None = None) -> Path:
    """Returns the history folder: *folder*, the one in *config*, or the last one used on this
    machine.

    Raises UsageError if there is none, and HistoryError if it has a newer format.
    """
    if folder is not None or config.history is not None:
        root = folder or Path(config.history.path if config.history else "")
    else:
        note = read_note(config)
        if note is None:
            raise UsageError(
                "this machine has no history yet; set path in a [history] table to store results "
                'and keep = "7d" in [cameras.NAME] to record video, or name a folder with '
                "--history"
            )
        root = Path(note.path)
    if not root.is_dir():
        raise UsageError(f"{root}: no such folder; expected the path of a [history] table")
    check_folder(root, HISTORY_VERSION, HistoryError)
    return root


def leave_note(config: Config, note: HistoryNote) -> None:
    """Writes *note* to this node's state directory, and to the default one for commands without
    --config. Raises OSError.
    """
    own, default = state_directory(config.node), state_directory(NodeConfig())
    if default != own:
        with suppress(OSError):  # a service may not have a home
            write_atomically(default / _NOTE, msgspec.json.encode(note))
    write_atomically(own / _NOTE, msgspec.json.encode(note))
