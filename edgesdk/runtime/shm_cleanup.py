"""Removes shared memory segments of this process, and those that killed processes left behind.

The names of an agent's rings and bells begin with ``agent-PID-``. Capture workers remove theirs
when the agent dies. If they were killed too, the next agent removes the segments that no live
process uses.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
from pathlib import Path

from edgesdk.core.ring import Bell, unlink
from edgesdk.errors import RingError

_DIRECTORY = Path("/dev/shm")  # noqa: S108
_NAME = re.compile(r"edgesdk\.(?P<kind>ring|bell)\.(?P<name>agent-(?P<pid>\d+)-[a-z0-9._-]*)")


_numbers = itertools.count(1)


def shm_name() -> str:
    """Returns a new unique name for a ring or bell of this process."""
    return f"agent-{os.getpid()}-{next(_numbers)}"


def remove_stale() -> list[str]:
    """Removes this user's rings and bells of agents that died, and returns their names."""
    removed = []
    with contextlib.suppress(OSError):
        for path in _DIRECTORY.iterdir():
            match = _NAME.fullmatch(path.name)
            if match and not _is_alive(int(match["pid"])) and _remove(match["kind"], match["name"]):
                removed.append(match["name"])
    return removed


def remove_own() -> None:
    """Removes this process's names, for one that ends without closing what it opened."""
    with contextlib.suppress(OSError):
        for path in _DIRECTORY.iterdir():
            match = _NAME.fullmatch(path.name)
            if match and int(match["pid"]) == os.getpid():
                path.unlink(missing_ok=True)


def _is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return pid != os.getpid()


def _remove(kind: str, name: str) -> bool:
    try:
        if kind == "ring":
            unlink(name)
        else:
            Bell(name).close()
    except RingError:
        return False
    return True
