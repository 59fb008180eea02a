"""Describes the machine that sessions run on."""

from __future__ import annotations

import gc
import math
import os
import platform
import re
from functools import cache
from pathlib import Path

from edgesdk.inference.cgroups import cpu_limit, memory_limit


def cores() -> int:
    """Returns the CPU cores that this process may use: its affinity, within its cgroup's quota."""
    allowed = len(os.sched_getaffinity(0))
    return min(allowed, _quota_cores() or allowed)


def memory_bytes() -> int:
    """Returns the memory that this process may use: the machine's, within its cgroup's limit."""
    installed = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return min(installed, memory_limit() or installed)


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
    found = re.search(r"^model name\s*:\s*(.+)$", text, re.M)
    return found.group(1).strip() if found else platform.machine()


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
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


helpers: set[int] = set()
"""Helper processes, besides the capture workers, whose resource use counts towards this process."""


def proportional_bytes(pid: int) -> int:
    """Returns a process's proportional set size (PSS) in bytes; 0 if it is gone."""
    try:
        text = Path(f"/proc/{pid}/smaps_rollup").read_text()
    except OSError:
        return 0
    found = re.search(r"^Pss:\s+(\d+) kB", text, re.M)
    return int(found[1]) * 1024 if found else 0
