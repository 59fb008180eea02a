"""Lets commands find the history folder of the node on this machine."""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Sequence
from contextlib import suppress
from itertools import zip_longest
from pathlib import Path

import msgspec

from edgesdk.capture.recording.mounts import MountGuard, short_digest
from edgesdk.config import ApplicationConfig, Config, NodeConfig, state_directory
from edgesdk.errors import HistoryError, UsageError
from edgesdk.history.store.hour_folders import HISTORY_VERSION
from edgesdk.support.files import write_atomically
from edgesdk.support.stores import check_folder

STUDY_FILE = "study.json"
"""Is in a history that ``edgesdk survey`` has made of video files."""

_NOTE = "history.json"


class HistoryNote(msgspec.Struct):
    """Records the history's location and applications, for later commands on this machine.

    *bundle* and *listen* come from the node's [cluster]. *owner* is the id that marks the node's
    folders. *entries* has the applications with all of their settings, as JSON. *searched* has
    the place of each camera with ``search``, and *node* is the node's name. Release 0.4 has only
    *apps*, their *params* as JSON, and their *cameras* or None for all.
    """

    path: str
    apps: list[str]
    bundle: str = ""
    listen: str = ""
    owner: str = ""
    params: list[str] = []
    cameras: list[tuple[str, ...] | None] = []
    entries: str = ""
    time_zone: str | None = None
    cache: str = ""
    searched: dict[str, str] = {}
    node: str = ""


def is_study(root: Path) -> bool:
    """Returns whether the history in *root* is a study, in which nothing may expire."""
    return os.path.isfile(root / STUDY_FILE)


def read_note(config: Config) -> HistoryNote | None:
    """Returns the note left by the last node with a history on this machine, or None."""
    try:
        data = (state_directory(config.node) / _NOTE).read_bytes()
        return msgspec.json.decode(data, type=HistoryNote)
    except (OSError, msgspec.DecodeError):
        return None


def recorded_applications(
    config: Config, camera: str, addresses: Sequence[str] = ()
) -> list[tuple[str | None, ApplicationConfig]]:
    """Returns the name, if it is known, and the entry of the applications on *camera*, or else of
    all. They are those of *config* with its node's deployments and shared cameras, or of the last
    node with a history on this machine.

    With *addresses*, it returns these applications, as they are configured if they are among those.
    Raises UsageError if there are none.
    """
    entries: list[tuple[str | None, ApplicationConfig]] = [*config.apps.items()]
    for name, entry in _noted_applications(read_note(config)):
        is_deployed = getattr(entry, "model_pins", None) is not None
        is_shared = camera not in config.cameras and camera in (entry.cameras or ())
        is_from_site = config.cluster is not None and is_shared
        if not config.apps or ((is_deployed or is_from_site) and name not in config.apps):
            entries.append((name, entry))

    on_camera = [
        (name, entry) for name, entry in entries if entry.cameras is None or camera in entry.cameras
    ]
    if not addresses and not entries:
        raise UsageError("specify the application: --app FILE.py:NAME")
    if not addresses:
        return on_camera or entries

    chosen = []
    for address in addresses:
        configured = [
            (name, entry) for name, entry in on_camera if _is_same_address(address, entry.app)
        ]
        chosen += configured or [(None, ApplicationConfig(app=address))]
    return chosen


def _noted_applications(note: HistoryNote | None) -> list[tuple[str | None, ApplicationConfig]]:
    from edgesdk.runtime.loader import decode_entries  # other commands need no graph

    if note is None:
        return []
    with suppress(ValueError):
        return [*decode_entries(note.entries).items()]
    return [
        (None, ApplicationConfig(app=address, params=json.loads(params or "{}"), cameras=cameras))
        for address, params, cameras in zip_longest(note.apps, note.params, note.cameras)
    ]


def _is_same_address(given: str, configured: str) -> bool:
    """Returns whether *given*, whose name is optional, means the address *configured*."""
    if ":" in given:
        given_module, _, given_name = given.rpartition(":")
    else:
        given_module = given
        given_name = ""
    module, _, name = configured.rpartition(":")
    return given_name in ("", name) and Path(given_module).resolve() == Path(module).resolve()


def state_file(config: Config, root: Path, subject: str) -> Path:
    """Returns the node's file on a *subject* of the history in *root*. Each path has files of its
    own, so another ``path`` is a first start."""
    digest = short_digest(os.fsencode(root.absolute()))
    return state_directory(config.node).absolute() / f"history-{subject}-{digest}.json"


def mount_guard(config: Config, root: Path) -> MountGuard:
    """Returns the guard of the history in *root*. Raises HistoryError where its note has a newer
    format."""
    return MountGuard(root, state_file(config, root, "mount"))


def history_root(config: Config, folder: Path | None = None) -> Path:
    """Returns the history folder: *folder*, the one in *config*, or the last one used on this
    machine.

    Raises UsageError if there is none or its disk is not mounted, and HistoryError if it has a
    newer format.
    """
    if folder is not None:
        root = folder
    elif config.history is not None:
        root = Path(config.history.path)
    else:
        note = read_note(config)
        if note is None:
            raise UsageError(
                "this machine has no history yet; set path in a [history] table to store results "
                'and keep = "7d" in [cameras.NAME] to record video, or name a folder with '
                "--history"
            )
        root = Path(note.path)

    if folder is None:
        check_mounted(config, root)
    if not root.is_dir():
        raise UsageError(f"{root}: no such folder; expected the path of a [history] table")
    check_folder(root, HISTORY_VERSION, HistoryError)
    return root


def check_mounted(config: Config, root: Path) -> None:
    """Raises UsageError if the disk of the history in *root* is not mounted or fails."""
    guard = mount_guard(config, root)
    try:
        guard.check()
    except OSError as error:
        remedy = guard.remedy if error.errno == errno.ENOMEDIUM else "check its disk"
        raise UsageError(f"{root}: {error.strerror}; {remedy}") from None


def leave_note(config: Config, note: HistoryNote) -> None:
    """Writes *note* to this node's state directory, and to the default one for commands without
    --config. Raises OSError.
    """
    own = state_directory(config.node)
    default = state_directory(NodeConfig())
    if default != own:
        with suppress(OSError):  # a service may not have a home
            write_atomically(default / _NOTE, msgspec.json.encode(note), mode=0o600)
    write_atomically(own / _NOTE, msgspec.json.encode(note), mode=0o600, durable=True)
