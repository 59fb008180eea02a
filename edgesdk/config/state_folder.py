"""Keeps a node's state from other users, and from a start with sudo."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from edgesdk.config.paths import CLOCK_FILE, state_directory
from edgesdk.config.schema import Config
from edgesdk.errors import ConfigError
from edgesdk.support.files import close_to_others, make_private, other_user
from edgesdk.support.stores import FOLDER_MARK

# What releases up to 0.11 left readable. A folder such as "site" or "programs" may be the owner's,
# so these name files, or the folders that have our mark.
_OPEN_FILES = (
    *("history.json", "history-owner", CLOCK_FILE, "history-mount-*.json", "problems.json"),
    *("home-assistant.json", "frigate-detectors.json", "presence-*.json", "roster-*.json"),
    *("ledger/*.names.json", "site/owners.json", "site/takeover.json"),
)
_MARKED_FOLDERS = ("heads", "ladders", "travel")


def prepare_state(config: Config) -> None:
    """Creates the state folder, closed to other users. Of an existing one that the owner has
    chosen, it closes only the node's own entries, because others may need the rest.

    Raises ConfigError if the node's user starts it with sudo.
    """
    state = state_directory(config.node)
    if config.history is not None:
        _refuse_sudo(state)

    with suppress(OSError):  # whatever needs the folder reports that
        if not config.node.state or not state.exists():
            make_private(state)
        for pattern in _OPEN_FILES:
            for file in state.glob(pattern):
                close_to_others(file)
        for name in _MARKED_FOLDERS:
            if (state / name / FOLDER_MARK).exists():
                close_to_others(state / name)


def _refuse_sudo(state: Path) -> None:
    """Root would leave files in the state and in today's history that the user cannot write."""
    last_written = state / CLOCK_FILE  # each run replaces it
    with suppress(OSError):
        is_callers = os.environ.get("SUDO_UID") == str(last_written.stat().st_uid)
        if is_callers and (user := other_user(last_written)):
            raise ConfigError(
                f"node.state: the node in {state} runs as the user {user}, and could not store its "
                "results after a start with sudo; start it without sudo. To run it as root from "
                "now on, give root that folder and the history with chown -R"
            )
