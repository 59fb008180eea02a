"""Describes the machine that sessions run on, and measures the resources that processes use."""

from __future__ import annotations

import gc
import math
import os
import platform
import re
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path

from edgesdk.core.limits import cpu_limit


def cores() -> int:
    """Returns the CPU cores that this process may use: its affinity, within its cgroup's quota."""
    allowed = len(os.sched_getaffinity(0))
    return min(allowed, _quota_cores() or allowed)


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


def saturates_int8() -> bool:
    """Returns whether the CPU is an x86 without VNNI, whose 8-bit sums overflow 16 bits."""
    try:
        flags = re.search(
            r"^flags\s*:(.*)$", Path("/proc/cpuinfo").read_text(errors="replace"), re.M
        )
    except OSError:
        return False
    return flags is not None and "vnni" not in flags.group(1)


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


def driver_versions(root: Path = Path("/")) -> list[str]:
    """Returns texts that change with NVIDIA's driver and the OpenCL drivers."""
    versions = []
    with suppress(OSError):
        versions.append((root / "sys/module/nvidia/version").read_text())
    for vendor_file in sorted(root.glob("etc/OpenCL/vendors/*.icd")):
        with suppress(OSError, ValueError):
            library = Path(vendor_file.read_text().strip()).stat()
            versions.append(f"{library.st_size} {library.st_mtime_ns}")
    return versions
