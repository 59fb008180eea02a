"""Reads the CPU and memory limits of this process's control group, as a container or unit has.

A limit of any ancestor applies too. See the kernel's ``admin-guide/cgroup-v2`` and
``scheduler/sched-bwc``.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath


def cpu_limit(root: Path = Path("/")) -> float | None:
    """Returns the CPU quota in cores; None without one."""
    limits = []
    for folder in _folders(root, "cpu"):
        values = _numbers(folder, "cpu.max") or _numbers(
            folder, "cpu.cfs_quota_us", "cpu.cfs_period_us"
        )
        if len(values) == 2:
            limits.append(values[0] / values[1])
    return min(limits, default=None)


def memory_limit(root: Path = Path("/")) -> int | None:
    """Returns the memory limit in bytes. Without one, it is None, or under cgroup v1 huge."""
    files = ("memory.max", "memory.limit_in_bytes")
    limits = (_numbers(folder, file) for folder in _folders(root, "memory") for file in files)
    return min((limit[0] for limit in limits if limit), default=None)


def _numbers(folder: Path, *files: str) -> list[int]:
    """Returns the numbers in *files*; none if one is missing or means "unlimited"."""
    with suppress(OSError, ValueError):
        found = [int(word) for file in files for word in (folder / file).read_text().split()]
        return found if min(found) > 0 else []
    return []


def _folders(root: Path, controller: str) -> Iterator[Path]:
    """Yields the folders that may belong to this process's group or its ancestors.

    A container without a cgroup namespace sees the host's path, but has its own group mounted as
    the hierarchy's root, so that only the last folder exists.
    """
    with suppress(OSError, ValueError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or controller in controllers.split(","):
                mount = root / "sys/fs/cgroup" / (controllers and controller)
                group = PurePosixPath(path.lstrip("/"))
                yield from (mount / part for part in (group, *group.parents))
