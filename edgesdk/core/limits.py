"""Reads the memory and CPU time that this process may use, within its control group.

A limit of any ancestor group applies too. See the kernel's ``admin-guide/cgroup-v2`` and
``scheduler/sched-bwc``.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath

_MAX_BUFFER_BYTES = 32 << 20
_BUFFERS_PER_MEMORY = 40  # a camera has up to four, and they fill together under overload


def buffer_bytes() -> int:
    """Returns the most that one of a camera's rings and packet queues should hold."""
    return min(_MAX_BUFFER_BYTES, memory_bytes() // _BUFFERS_PER_MEMORY)


def memory_bytes(root: Path = Path("/")) -> int:
    """Returns the memory that this process may use: the machine's, within its cgroup's limit."""
    installed = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    # An LXC container's limit is set outside its cgroup namespace, and shows only in this file.
    reported = 1024 * _statistics(root / "proc/meminfo").get("MemTotal:", 0)
    return min(installed, reported or installed, memory_limit(root) or installed)


def available_bytes(root: Path = Path("/")) -> int:
    """Returns the memory that can still be allocated, on the machine and within the cgroup's limit.

    Cached files count as available, since the kernel evicts them. Swap does not.
    """
    machine_kb = _statistics(root / "proc/meminfo").get("MemAvailable:")
    amounts = [memory_bytes() if machine_kb is None else 1024 * machine_kb]
    for folder in _folders(root, "memory"):
        if limit := _numbers(folder, "memory.max") or _numbers(folder, "memory.limit_in_bytes"):
            use = _statistics(folder / "memory.stat")
            names = ("anon", "shmem") if "anon" in use else ("total_rss", "total_shmem")  # v2, v1
            amounts.append(limit[0] - sum(use.get(name, 0) for name in names))
    return max(0, min(amounts))


def free_swap_bytes(root: Path = Path("/")) -> int:
    """Returns the machine's unused swap space, which includes zram."""
    return 1024 * _statistics(root / "proc/meminfo").get("SwapFree:", 0)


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
        numbers = [int(token) for file in files for token in (folder / file).read_text().split()]
        return numbers if min(numbers) > 0 else []
    return []


def _statistics(file: Path) -> dict[str, int]:
    """Returns the number after the name in each line of *file*; none if it is missing."""
    with suppress(OSError, ValueError):
        rows = map(str.split, file.read_text().splitlines())
        return {name: int(number) for name, number, *_ in rows}
    return {}


def _folders(root: Path, controller: str) -> Iterator[Path]:
    """Yields the folders that may belong to this process's group or its ancestors.

    A container without a cgroup namespace sees the host's path, but has its own group mounted as
    the hierarchy's root, so that only the last folder exists.
    """
    with suppress(OSError, ValueError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or controller in controllers.split(","):
                mount = root / "sys/fs/cgroup" / (controller if controllers else "")  # v1 or v2
                group = PurePosixPath(path.lstrip("/"))
                yield from (mount / part for part in (group, *group.parents))
