"""Lets commands find the history folder of the node on this machine."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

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
    folders.
    """

    path: str
    apps: list[str]
    bundle: str = ""
    listen: str = ""
    owner: str = ""


def read_note(config: Config) -> HistoryNote | None:
    """Returns the note left by the last node with a history on this machine, or None."""
    try:
        data = (state_directory(config.node) / _NOTE).read_bytes()
        return msgspec.json.decode(data, type=HistoryNote)
    except (OSError, msgspec.DecodeError):
        return None


def recorded_applications(config: Config) -> list[str]:
    """Returns the applications of *config*, or of the last node with a history on this machine.
    Raises UsageError if there are none.
    """
    note = read_note(config)
    addresses = [app.app for app in config.apps.values()] or (note.apps if note else [])
    if not addresses:
        raise UsageError("specify the application: --app FILE.py:NAME")
    return addresses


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
