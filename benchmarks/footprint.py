"""Measures a node's memory, start-up time and wake-ups while idle.

usage: python benchmarks/footprint.py [--idle]

PSS is a process's memory in MB, with shared pages divided among the processes that share them.
"Without models" is an agent whose application has a gate and no inference, with one 640x360 camera.

--idle measures only the wake-ups: voluntary context switches per second, over all threads and child
processes of `edgesdk agent`. Other programs that create files in /dev/shm add to those of a node
with a ring camera.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import psutil

from edgesdk.core.ring import RingWriter

AGENT = """
import json, sys, threading, time
began = float(sys.argv[1])
import edgesdk as edge
from edgesdk.runtime import Node
import psutil

@edge.app
def looking(camera: edge.Camera):
    return {looking}

first = threading.Event()
heard = []
def on_result(record):
    if not heard:
        heard.append(time.monotonic())
        first.set()

with Node([looking], {{"a": "synthetic:?fps=25"}}, on_result=on_result) as node:
    assert first.wait(60)
    time.sleep(2)
    me = psutil.Process()
    pss = lambda process: process.memory_full_info().pss / 1e6
    # Capture workers are the children of the fork server.
    workers = [round(pss(worker), 1) for server in me.children() for worker in server.children()]
    found = {{"first_result_s": heard[0] - began, "agent_mb": pss(me), "workers_mb": workers}}
    print(json.dumps(found))
"""
LOOKING = {
    "without models": "camera.gate().apply(size)",
    "person-ssdlite": "camera.detect('person-ssdlite', score=0.5)",
}
OPERATOR = """
import edgesdk as edge
@edge.operator(version=1)
def size(frame):
    return int(frame.size)
"""
IDLE_APP = f"""{OPERATOR}
@edge.app
def sizes(camera):
    return camera.apply(size)
"""
# The window covers two rounds of the slowest periodic task. The pause lets the peers connect.
SETTLE_S, WINDOW_S = 15, 30


def import_seconds() -> float:
    # `import edgesdk` alone is a lazy stub.
    code = "from time import time; t = time(); import edgesdk.runtime.node; print(time() - t)"
    times = []
    for _ in range(7):
        done = subprocess.run(
            [sys.executable, "-I", "-c", code], capture_output=True, text=True, check=True
        )
        times.append(float(done.stdout))
    return statistics.median(times)


def agent(looking: str, folder: str) -> dict[str, Any]:
    # In a file: an operator's source is part of its id.
    path = f"{folder}/agent.py"
    with open(path, "w", encoding="utf-8") as file:
        file.write(OPERATOR + AGENT.format(looking=looking))
    done = subprocess.run(
        [sys.executable, path, str(time.monotonic())], capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise SystemExit(done.stderr)
    return json.loads(done.stdout)  # type: ignore[no-any-return]


def context_switches(pid: int) -> dict[Path, int]:
    """Returns the voluntary context switches of each thread of *pid* and its descendants."""
    counts = {}
    for process in (psutil.Process(pid), *psutil.Process(pid).children(recursive=True)):
        for status in Path(f"/proc/{process.pid}/task").glob("*/status"):
            with suppress(OSError):  # the thread has ended
                counts[status] = int(re.findall(r"\nvoluntary\S+\s+(\d+)", status.read_text())[0])
    return counts


def idle_wake_ups(folder: Path) -> dict[str, float]:
    """Runs idle agents side by side, and returns the wake-ups per second of each."""
    edgesdk, ring = str(Path(sys.executable).with_name("edgesdk")), f"footprint.{os.getpid()}"
    (folder / "idle.py").write_text(IDLE_APP)
    for command in ("init ca", "add a --dir ca", "add b --dir ca"):
        arguments = [edgesdk, "cluster", *command.split()]
        subprocess.run(arguments, cwd=folder, check=True, capture_output=True)
    camera = '[apps.sizes]\napp = "idle.py:sizes"\n[cameras.door]\nuri = "ring:{}"\n'
    web = '[web]\nlisten = "127.0.0.1:0"\n'
    cluster = '[cluster]\nbundle = "ca/{}.bundle"\nlisten = "127.0.0.1:{}"\n'
    seed = 'seeds = ["127.0.0.1:17441"]\n'
    configurations = {
        "no cameras": "",
        "silent ring": camera.format(ring),
        "missing ring, web UI": camera.format(f"{ring}.missing") + web,
        "cluster node": cluster.format("a", 17441),
        "cluster node, silent ring, web UI": (
            cluster.format("b", 17442) + seed + camera.format(ring) + web
        ),
    }
    with ExitStack() as running:
        running.enter_context(RingWriter(ring, slot_bytes=640 * 360 * 3))
        agents = {}
        for number, (name, text) in enumerate(configurations.items()):
            (folder / f"{number}.toml").write_text(f'[node]\nstate = "state{number}"\n{text}')
            arguments = [edgesdk, "agent", "--config", f"{number}.toml"]
            process = subprocess.Popen(arguments, cwd=folder, stdout=subprocess.DEVNULL)
            running.enter_context(process)
            running.callback(process.terminate)
            agents[name] = process
        time.sleep(SETTLE_S)
        before = {name: context_switches(process.pid) for name, process in agents.items()}
        time.sleep(WINDOW_S)
        rates = {}
        for name, process in agents.items():
            if process.poll() is not None:
                raise SystemExit(f"the agent {name!r} exited with code {process.returncode}")
            after = context_switches(process.pid)
            rates[name] = sum(n - before[name].get(task, 0) for task, n in after.items()) / WINDOW_S
        return rates


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--idle", action="store_true", help="measure the wake-ups of idle nodes")
    is_idle = parser.parse_args().idle
    with tempfile.TemporaryDirectory() as folder:
        if is_idle:
            for name, rate in idle_wake_ups(Path(folder)).items():
                print(f"idle {name}  wake_ups_per_s {rate:.1f}")
            return
        for name, looking in LOOKING.items():
            found = agent(looking, folder)
            print(
                f"agent {name}  agent_mb {found['agent_mb']:.1f}  "
                f"worker_mb {max(found['workers_mb'])}  "
                f"first_result_s {found['first_result_s']:.2f}  import_s {import_seconds():.3f}"
            )


if __name__ == "__main__":
    main()
