"""Explains why this user cannot use a ring's file."""

from __future__ import annotations

import os
import pwd
import shlex
import stat
from pathlib import Path

RING_PREFIX = "edgesdk.ring."


def ownership_problem(ring: str, folder: Path = Path("/dev/shm")) -> str:  # noqa: S108
    """Returns the file of a *ring* to which access was denied, with its owner and the remedy; an
    empty string if there is no such file."""
    file = folder / f"{RING_PREFIX}{ring}"
    try:
        status = file.lstat()
    except OSError:
        return ""

    removal = f"stop its writer, remove the file (sudo rm {shlex.quote(str(file))})"
    if status.st_uid == os.geteuid():
        mode = stat.S_IMODE(status.st_mode)
        return f"{file} has the mode {mode:04o}; {removal}, and create it with the mode 0600"
    return (
        f"{file} belongs to the user {_user_name(status.st_uid)}, but this process runs as "
        f"{_user_name(os.geteuid())}; {removal}, and run the firmware and the node as the same user"
    )


def _user_name(user_id: int) -> str:
    try:
        return pwd.getpwuid(user_id).pw_name
    except KeyError:  # as for a container's user
        return str(user_id)
