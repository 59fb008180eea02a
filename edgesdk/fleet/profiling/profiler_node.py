"""The process measured by a test run: a node that reports its counters every second.

It reads one JSON document from standard input and writes JSON lines to standard output. Its
analysis results are discarded. It exits when standard input is closed.
"""

from __future__ import annotations

import dataclasses
import os
import re
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from edgesdk.config import load_config
from edgesdk.errors import EdgeError
from edgesdk.graph import Application
from edgesdk.graph.application import BuiltApplication
from edgesdk.inference.host import cpu_seconds, helpers
from edgesdk.runtime.loader import load_with_params
from edgesdk.support.child import send_reply, wait_for_close
from edgesdk.support.records import encode_line, error_document

_TICK_S = 1.0


class Task(msgspec.Struct, frozen=True, kw_only=True):
    """The test run to perform. An *fps* of None keeps the applications' own rates."""

    apps: tuple[str, ...]
    cameras: dict[str, str]
    fps: float | None
    config: str | None
    params: dict[str, Any] = {}


class Ready(msgspec.Struct, frozen=True, kw_only=True, tag="ready"):
    """Reports that every camera gave a frame, with their sizes and rates by name."""

    sizes: dict[str, tuple[int, int]]
    rates: dict[str, float]


class Second(msgspec.Struct, frozen=True, kw_only=True, tag="second"):
    """Cumulative totals for the agent and its capture workers.

    at: CLOCK_MONOTONIC in seconds.
    cpu: CPU seconds.
    memory: bytes, counting shared libraries once.
    accelerator: seconds spent on inference.
    looked_at: frames that were analysed or held by a gate, by ``application camera``.
    missed: frames that should have been analysed but were not.
    machine: CPU seconds of the whole machine, including other processes.
    """

    at: float
    cpu: float
    memory: int
    accelerator: float
    looked_at: dict[str, int]
    missed: dict[str, int]
    machine: float = 0.0


class Muted(Application[Any]):
    """Wraps an application so that its sinks get nothing."""

    def build(self, camera: str = "camera") -> BuiltApplication:
        return dataclasses.replace(super().build(camera), sinks=())

    @classmethod
    def load_all(
        cls, addresses: Sequence[str], params: Mapping[str, Any], fps: float | None
    ) -> list[Muted]:
        """Loads applications that run on every camera, at *fps* and without degrading."""
        applications = []
        for application in load_with_params(addresses, params):
            muted = cls.__new__(cls)
            vars(muted).update(vars(application), cameras=None, rate=fps, accuracy=1.0)
            applications.append(muted)
        return applications


def run(request: bytes) -> None:
    """Runs a :class:`Task` and sends its reports, until the parent closes the channel."""

    def report(document: object) -> None:
        send_reply(encode_line(document))

    try:
        _run(msgspec.msgpack.decode(request, type=Task), report)
    except EdgeError as error:
        report(error_document(error))


def _run(task: Task, report: Callable[[object], None]) -> None:
    from edgesdk.config import Config
    from edgesdk.runtime import Node

    config = Config() if task.config is None else load_config(task.config)
    config = msgspec.structs.replace(config, cameras={}, apps={}, cluster=None)
    apps = Muted.load_all(task.apps, task.params, task.fps)
    ended = threading.Event()

    def wait_for_parent() -> None:
        wait_for_close()
        ended.set()

    threading.Thread(target=wait_for_parent, daemon=True).start()
    with Node(apps, task.cameras, config=config, assembled=True) as node:
        while not ended.wait(0.05):
            camera_states = node.snapshot().cameras
            if all(camera.frames and camera.width for camera in camera_states.values()):
                break
            dead = [name for name, camera in camera_states.items() if camera.state == "ended"]
            if dead and not camera_states[dead[0]].frames:
                raise EdgeError(
                    f"camera {dead[0]} delivered no frame: {camera_states[dead[0]].reason}"
                )
        is_ready_sent = False
        due = time.monotonic()
        while not ended.wait(max(0.0, due - time.monotonic())):
            due += _TICK_S
            snapshot = node.snapshot()
            if not is_ready_sent:
                is_ready_sent = True
                report(
                    Ready(
                        sizes={n: (c.width, c.height) for n, c in snapshot.cameras.items()},
                        rates={n: c.fps for n, c in snapshot.cameras.items()},
                    )
                )
            report(_sample_second(node))


def _sample_second(node: Any) -> Second:
    snapshot = node.snapshot()
    assert node.supervisor is not None
    workers = [node.supervisor.status(name).pid for name in snapshot.cameras]
    pids = [os.getpid(), *helpers, *(pid for pid in workers if pid)]
    models = {p.id for p in node.plan.operators if p.role == "inference"}
    analysed = {}
    missed = {}
    for app, summary in snapshot.applications.items():
        for camera, frames in summary.cameras.items():
            counts = frames.frames
            analysed[f"{app} {camera}"] = counts.ok + counts.late + counts.held
            missed[f"{app} {camera}"] = counts.dropped + counts.failed
    return Second(
        at=time.monotonic(),
        cpu=sum(cpu_seconds(pid) for pid in pids),
        memory=_bytes_of(pids),
        accelerator=sum(o.seconds.sum for o in snapshot.operators if o.id in models),
        looked_at=analysed,
        missed=missed,
        machine=_machine_seconds(),
    )


def _machine_seconds() -> float:
    try:
        fields = Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:]
    except OSError:
        return 0.0
    user, nice, system, _, _, irq, softirq, *_ = (int(field) for field in fields)
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


def _bytes_of(pids: Sequence[int]) -> int:
    """Returns the total memory of the processes.

    Mapped files count once in full, because a proportional share would depend on other processes.
    """
    anonymous = mapped = 0
    for pid in pids:
        try:
            text = Path(f"/proc/{pid}/smaps_rollup").read_text()
        except OSError:
            continue
        kb = {name: int(amount) for name, amount in re.findall(r"^(\w+):\s+(\d+) kB", text, re.M)}
        clean = kb.get("Shared_Clean", 0) + kb.get("Private_Clean", 0)
        mapped = max(mapped, clean)
        shares = kb.get("Pss_Anon"), kb.get("Pss_Shmem")
        anonymous += sum(share or 0 for share in shares) if shares[0] else kb.get("Pss", 0)
    return (anonymous + mapped) * 1024
