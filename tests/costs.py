"""Adds each test's CPU time to pytest's JUnit report, for ``.ci/budget``."""

import ast
import gc
import os
import time

import pytest

PROBE_INTERVAL_S = 3.0
PROBES_PER_UNIT = 100
_PROBE_SOURCE = "def total(rows):\n    return sum(row.size * 2 for row in rows if row)\n" * 60
_TICK_S = 1 / os.sysconf("SC_CLK_TCK")


class CostMeter:
    """A plugin that gives each test the property ``cpu_s``, and some the property ``unit_s``.

    ``cpu_s`` includes the test's fixtures and all processes below the worker. ``unit_s`` is the CPU
    time of a fixed piece of work. It is taken throughout the run, so a busy machine affects both.
    """

    def __init__(self):
        self._strangers = set()  # pids that are no descendants
        self._counted_s = 0.0
        self._next_probe_s = 0.0

    def pytest_collection_finish(self):
        self._counted_s = self._cpu_s()

    @pytest.hookimpl(hookwrapper=True, tryfirst=True)
    def pytest_runtest_teardown(self, item):
        yield
        cpu_s = self._cpu_s()
        # It falls when a killed process takes the time of its orphans along.
        item.user_properties.append(("cpu_s", round(max(0.0, cpu_s - self._counted_s), 4)))
        self._counted_s = cpu_s

        if time.monotonic() >= self._next_probe_s:
            self._next_probe_s = time.monotonic() + PROBE_INTERVAL_S
            probe_s = _probe_s()
            self._counted_s += probe_s
            item.user_properties.append(("unit_s", round(PROBES_PER_UNIT * probe_s, 4)))

    def _cpu_s(self):
        pids = {int(name) for name in os.listdir("/proc") if name.isdigit()}
        children = {}
        ticks = {}
        for pid in pids - self._strangers:
            try:
                with open(f"/proc/{pid}/stat", "rb") as file:
                    fields = file.read().rpartition(b")")[2].split()
            except OSError:
                continue
            children.setdefault(int(fields[1]), []).append(pid)
            ticks[pid] = sum(map(int, fields[11:15]))  # its own, and its ended children's

        family = [os.getpid()]
        for pid in family:
            family += children.get(pid, ())
        self._strangers = pids - set(family)

        own = os.times()
        ended_s = own.children_user + own.children_system
        return time.process_time() + ended_s + _TICK_S * sum(ticks[pid] for pid in family[1:])


def _probe_s():
    was_collecting = gc.isenabled()
    gc.disable()
    start_s = time.thread_time()
    ast.dump(ast.parse(_PROBE_SOURCE))
    probe_s = time.thread_time() - start_s
    if was_collecting:
        gc.enable()
    return probe_s
