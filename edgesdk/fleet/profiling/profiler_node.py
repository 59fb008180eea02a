"""The process measured by a test run: a node that reports its counters every second.

It receives a :class:`Task` from its parent and replies with JSON documents. Its analysis results
are discarded. It exits when the parent closes the channel.
"""

from __future__ import annotations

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
from edgesdk.inference.host import cpu_seconds, helpers
from edgesdk.runtime.loader import load_with_params
from edgesdk.support.child import send_reply, wait_for_close
from edgesdk.support.records import encode_line, error_document

_TICK_S = 1.0
_CAMERA_POLL_S = 0.05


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


class UsageSample(msgspec.Struct, frozen=True, kw_only=True, tag="usage"):
    """Cumulative totals for the agent and its capture workers.

    time_s: CLOCK_MONOTONIC in seconds.
    cpu: CPU seconds.
    memory: bytes, counting shared libraries once.
    accelerator: seconds spent on inference.
    analysed: frames that were analysed or held by a gate, by ``application camera``.
    missed: frames that should have been analysed but were not.
    machine: CPU seconds of the whole machine, including other processes.
    is_preparing: whether a model is still being loaded at smaller input sizes.
    """

    time_s: float
    cpu: float
    memory: int
    accelerator: float
    analysed: dict[str, int]
    missed: dict[str, int]
    machine: float = 0.0
    is_preparing: bool = False


class ApplicationWithoutSinks(Application[Any]):
    """Wraps an application so that its sinks get nothing."""

    @classmethod
    def load_all(
        cls, addresses: Sequence[str], params: Mapping[str, Any], fps: float | None
    ) -> list[ApplicationWithoutSinks]:
        """Loads applications that run on every camera, at *fps* and without degrading."""
        applications = []
        for application in load_with_params(addresses, params):
            copy = cls.__new__(cls)
            vars(copy).update(
                vars(application.without_sinks()), cameras=None, rate=fps, accuracy=1.0
            )
            applications.append(copy)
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
    apps = ApplicationWithoutSinks.load_all(task.apps, task.params, task.fps)
    ended = threading.Event()

    def wait_for_parent() -> None:
        wait_for_close()
        ended.set()

    threading.Thread(target=wait_for_parent, daemon=True).start()
    with Node(apps, task.cameras, config=config, assembled=True) as node:
        _wait_for_frames(node, ended)
        is_ready_sent = False
        due_s = time.monotonic()
        while not ended.wait(max(0.0, due_s - time.monotonic())):
            due_s += _TICK_S
            snapshot = node.snapshot()
            if not is_ready_sent:
                is_ready_sent = True
                cameras = snapshot.cameras
                sizes = {name: (camera.width, camera.height) for name, camera in cameras.items()}
                rates = {name: camera.fps for name, camera in cameras.items()}
                report(Ready(sizes=sizes, rates=rates))
            report(_sample_usage(node))


def _wait_for_frames(node: Any, ended: threading.Event) -> None:
    """Waits until every camera has given a frame, or *ended* is set. Raises EdgeError."""
    while not ended.wait(_CAMERA_POLL_S):
        cameras = node.snapshot().cameras
        if all(camera.frames and camera.width for camera in cameras.values()):
            return
        ended_names = [name for name, camera in cameras.items() if camera.state == "ended"]
        if ended_names and not cameras[ended_names[0]].frames:
            name = ended_names[0]
            raise EdgeError(f"camera {name} delivered no frame: {cameras[name].reason}")


def _sample_usage(node: Any) -> UsageSample:
    snapshot = node.snapshot()
    assert node.supervisor is not None
    worker_pids = [node.supervisor.status(name).pid for name in snapshot.cameras]
    pids = [os.getpid(), *helpers, *(pid for pid in worker_pids if pid)]
    inference_ids = {p.id for p in node.plan.operators if p.role == "inference"}

    analysed = {}
    missed = {}
    for app, summary in snapshot.applications.items():
        for camera, frames in summary.cameras.items():
            counts = frames.frames
            analysed[f"{app} {camera}"] = counts.ok + counts.late + counts.held
            missed[f"{app} {camera}"] = counts.dropped + counts.failed
    return UsageSample(
        time_s=time.monotonic(),
        cpu=sum(cpu_seconds(pid) for pid in pids),
        memory=_bytes_of(pids),
        accelerator=sum(o.seconds.sum for o in snapshot.operators if o.id in inference_ids),
        analysed=analysed,
        missed=missed,
        machine=_machine_seconds(),
        is_preparing=node.model_manager.is_preparing_smaller_inputs,
    )


def _machine_seconds() -> float:
    """Returns the CPU seconds that the whole machine has been busy, or 0 if they are unknown."""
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
    anonymous_kb = 0
    mapped_kb = 0
    for pid in pids:
        try:
            text = Path(f"/proc/{pid}/smaps_rollup").read_text()
        except OSError:
            continue
        kb = {name: int(amount) for name, amount in re.findall(r"^(\w+):\s+(\d+) kB", text, re.M)}
        clean_kb = kb.get("Shared_Clean", 0) + kb.get("Private_Clean", 0)
        mapped_kb = max(mapped_kb, clean_kb)
        if kb.get("Pss_Anon"):
            anonymous_kb += kb["Pss_Anon"] + kb.get("Pss_Shmem", 0)
        else:
            anonymous_kb += kb.get("Pss", 0)
    return (anonymous_kb + mapped_kb) * 1024
