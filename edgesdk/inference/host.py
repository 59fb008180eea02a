"""Describes the machine that sessions run on, within the limits of this process's control group.

A limit of any ancestor group applies too. See the kernel's ``admin-guide/cgroup-v2`` and
``scheduler/sched-bwc``.
"""

from __future__ import annotations

import gc
import math
import os
import platform
import re
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path, PurePosixPath


def cores() -> int:
    """Returns the CPU cores that this process may use: its affinity, within its cgroup's quota."""
    allowed = len(os.sched_getaffinity(0))
    return min(allowed, _quota_cores() or allowed)


def memory_bytes() -> int:
    """Returns the memory that this process may use: the machine's, within its cgroup's limit."""
    installed = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return min(installed, memory_limit() or installed)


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


@cache
def _quota_cores() -> int | None:
    limit = cpu_limit()
    return None if limit is None else math.ceil(limit)


def processor(root: Path = Path("/")) -> str:
    """Returns the name of the board or CPU, as reported by the kernel."""
    try:
        board = root / "proc/device-tree/model"
        if board.is_file():
            return board.read_text(errors="replace").strip("\0\n ")
        text = (root / "proc/cpuinfo").read_text(errors="replace")
    except OSError:
        return platform.machine()
    match = re.search(r"^model name\s*:\s*(.+)$", text, re.M)
    return match.group(1).strip() if match else platform.machine()


def resident_bytes() -> int:
    """Returns this process's resident set after a collection."""
    gc.collect()
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def cpu_seconds(pid: int) -> float:
    """Returns the user and system time of a process and its exited children; 0 if it is gone."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return 0.0
    user_and_system_ticks = fields[11:15]  # utime, stime, cutime and cstime
    return sum(map(int, user_and_system_ticks)) / os.sysconf("SC_CLK_TCK")


helpers: set[int] = set()
"""Helper processes, besides the capture workers, whose resource use counts towards this process."""


class IdleMeter:
    """Measures how many of this process's ``cores`` are idle, within its affinity and its quota."""

    def __init__(self) -> None:
        self._cpus = {f"cpu{number}" for number in os.sched_getaffinity(0)}
        self.cores = min(len(self._cpus), cpu_limit() or math.inf)
        self._measured_s = time.monotonic()
        self._idle_s = self._idle_seconds()
        self._used_s: dict[int, float] = {}

    def measure(self, workers: Iterable[int]) -> float:
        """Returns the mean since the last call. This process, its helpers and the processes
        *workers* count towards the quota."""
        now_s = time.monotonic()
        elapsed_s = now_s - self._measured_s
        total_idle_s = self._idle_seconds()
        idle_s = total_idle_s - self._idle_s
        self._measured_s = now_s
        self._idle_s = total_idle_s

        if self.cores < len(self._cpus):
            before = self._used_s
            self._used_s = {pid: cpu_seconds(pid) for pid in {os.getpid(), *helpers, *workers}}
            used_s = sum(total - before.get(pid, total) for pid, total in self._used_s.items())
            idle_s = min(idle_s, self.cores * elapsed_s - used_s)
        return max(0.0, idle_s / elapsed_s)

    def _idle_seconds(self) -> float:
        """Returns the CPUs' total idle time, or that of idle CPUs if the kernel hides it."""
        ticks = []
        with suppress(OSError, ValueError), open("/proc/stat") as lines:
            for line in lines:
                if not line.startswith("cpu"):
                    break
                name, _user, _nice, _system, idle, iowait, *_ = line.split()
                if name in self._cpus:
                    ticks.append(int(idle) + int(iowait))
        if len(ticks) < len(self._cpus):
            return time.monotonic() * len(self._cpus)
        return sum(ticks) / os.sysconf("SC_CLK_TCK")


def proportional_bytes(pid: int) -> int:
    """Returns a process's proportional set size (PSS) in bytes; 0 if it is gone."""
    try:
        text = Path(f"/proc/{pid}/smaps_rollup").read_text()
    except OSError:
        return 0
    match = re.search(r"^Pss:\s+(\d+) kB", text, re.M)
    return int(match[1]) * 1024 if match else 0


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
