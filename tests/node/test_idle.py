"""An idle node sleeps, and events wake it."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.core.ring import FrameProperties, PixelFormat, RingWriter
from edgesdk.errors import EdgeError
from tests.waiting import LONGER_THAN_PATIENCE, PATIENCE, wait_for

pytestmark = pytest.mark.slow

APP = """
import edgesdk as edge
@edge.operator(version=1)
def size(frame):
    return int(frame.size)
@edge.app
def sizes(camera):
    return camera.apply(size)
"""


@edge.operator(version=1)
def size(frame):
    return int(frame.size)


@edge.app(deadline="30s")
def sizes(camera):
    return camera.apply(size)


def context_switches(pid: int) -> Counter:
    """Counts by thread, so that a thread that ends does not offset the switches of the others."""
    switches = Counter()
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            status = (thread / "status").read_text()
            switches[thread.name] = int(re.findall(r"\nvoluntary\S+\s+(\d+)", status)[0])
    return switches


@pytest.mark.cold_start
def test_an_idle_agent_has_no_frequent_poll(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(APP)
    (tmp_path / "node.toml").write_text(
        '[node]\nstate = "state"\n[web]\nlisten = "127.0.0.1:0"\n'
        f'[apps.sizes]\napp = "app.py:sizes"\n[cameras.door]\nuri = "ring:absent.{os.getpid()}"\n'
    )
    command = [Path(sys.executable).with_name("edgesdk"), "agent", "--config", "node.toml"]
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as agent:

        def has_quiet_second() -> bool:
            before, start = context_switches(agent.pid), time.monotonic()
            time.sleep(1)
            return (context_switches(agent.pid) - before).total() < 8 * (time.monotonic() - start)

        try:
            assert any("is up" in line for line in agent.stderr)
            wait_for(has_quiet_second)
        finally:
            agent.terminate()
    assert agent.returncode == 0


@pytest.fixture
def no_rechecks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("edgesdk.node.running._RECHECK_S", LONGER_THAN_PATIENCE)
    for module in ("camera", "dispatcher"):
        heartbeat_ns = int(LONGER_THAN_PATIENCE * 1e9)
        monkeypatch.setattr(f"edgesdk.runtime.pipeline.{module}.HEARTBEAT_NS", heartbeat_ns)


@pytest.mark.usefixtures("no_rechecks")
@pytest.mark.parametrize("has_inotify", [True, False])
def test_a_late_ring_and_its_end_wake_all_waiters(
    has_inotify: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse() -> None:
        raise OSError("too many instances")

    if not has_inotify:
        monkeypatch.setattr("edgesdk.capture.firmware.ring_camera.RingWatch", refuse)
    ring = f"test.idle.{os.getpid()}"
    with (
        ThreadPoolExecutor() as pool,
        edge.start_node(apps=[sizes], cameras={"door": f"ring:{ring}"}) as node,
    ):
        readers = [pool.submit(lambda: list(node.results())) for _ in range(2)]
        waiter = pool.submit(node.wait)
        wait_for(lambda: node.node.supervisor.status("door").reason)
        with RingWriter(ring, slot_bytes=16) as writer:
            writer.publish(np.zeros(16, np.uint8), FrameProperties(4, 4, PixelFormat.GRAY, 4, 0, 0))
            writer.end()
            assert waiter.result(PATIENCE)
            assert sum(len(reader.result(PATIENCE)) for reader in readers) == 1


@pytest.mark.usefixtures("no_rechecks")
def test_closing_a_node_without_cameras_wakes_its_waiters() -> None:
    with ThreadPoolExecutor() as pool:
        with edge.start_node() as node:
            waiter, reader = pool.submit(node.wait), pool.submit(list, node.results())
            assert not node.wait(0.05)
        assert waiter.result(PATIENCE)
        assert reader.result(PATIENCE) == []


@pytest.mark.usefixtures("no_rechecks")
def test_a_failure_of_the_dispatcher_wakes_a_waiter() -> None:
    with edge.start_node() as node:
        threading.Timer(0.05, node.node.dispatcher.post, [[sys.exit]]).start()
        with pytest.raises(EdgeError, match="dispatcher"):
            node.wait()
