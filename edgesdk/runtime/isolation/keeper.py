"""Runs as the parent of a worker: enforces its limits, and ends every process that it started.

The keeper runs none of the application's code, so it works while the worker hangs. It adopts
orphans, so a child cannot escape by a double fork or a new session.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import resource
import select
import signal
import socket
import time
from typing import NoReturn

import msgspec

from edgesdk.inference.host import proportional_bytes
from edgesdk.runtime.isolation.protocol import (
    MAX_EVENT_BYTES,
    WorkerEnded,
    WorkerSettings,
    WorkerStarted,
)
from edgesdk.support.child import (
    MAX_OOM_SCORE,
    allow_more_open_files,
    set_oom_score,
    signal_on_parent_exit,
)
from edgesdk.support.durations import format_size

MAX_PROCESSES = 256
_POLL_S = 0.2
_GRACE_S = 0.3  # for the exit handlers of a worker that the agent has stopped
_PR_SET_CHILD_SUBREAPER = 36


def fork_worker(control: socket.socket) -> None:
    """Forks, and returns only in the child: the worker. The caller becomes its keeper."""
    settings = msgspec.msgpack.decode(control.recv(MAX_EVENT_BYTES), type=WorkerSettings)
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    worker = os.fork()
    if worker:
        _keep(worker, control, settings)
    signal_on_parent_exit(signal.SIGKILL)
    os.setpgid(0, 0)  # so that signalling its own process group does not reach the keeper
    set_oom_score(MAX_OOM_SCORE)
    allow_more_open_files()  # each retained frame buffer holds a descriptor


def _keep(worker: int, control: socket.socket, settings: WorkerSettings) -> NoReturn:
    reason = "was stopped"
    try:
        # A service manager signals all processes at once, but the agent still has frames to finish.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        control.send(msgspec.msgpack.encode(WorkerStarted(worker)))
        reason = _watch(worker, control, settings)
    finally:
        _kill_descendants()
        with contextlib.suppress(OSError):
            control.send(msgspec.msgpack.encode(WorkerEnded(reason)))
        os._exit(0)


def _watch(worker: int, control: socket.socket, settings: WorkerSettings) -> str:
    """Returns why the worker has ended or must end."""
    wakeup_reader, wakeup_writer = os.pipe2(os.O_NONBLOCK)
    signal.set_wakeup_fd(wakeup_writer, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    events = select.poll()
    events.register(wakeup_reader, select.POLLIN)
    events.register(control, select.POLLRDHUP)

    stop_at = float("inf")
    next_check = 0.0
    while (now := time.monotonic()) < stop_at:
        exit_code = _reap_children(worker)
        if exit_code is not None:
            return _describe_exit(exit_code)
        if now >= next_check:
            next_check = now + _POLL_S
            if excess := _excess(settings.memory):
                return excess
            if not os.path.exists(f"/proc/{settings.agent}"):
                break  # a child of the agent may keep its end of the socket open
        for descriptor, _ in events.poll((min(next_check, stop_at) - now) * 1000):
            if descriptor == wakeup_reader:
                os.read(wakeup_reader, 4096)
            else:
                events.unregister(control)
                stop_at = time.monotonic() + _GRACE_S
    return "was stopped"


def _reap_children(worker: int) -> int | None:
    """Reaps the children that have ended, and returns the exit code if *worker* is among them."""
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if not pid:
            return None
        if pid == worker:
            return os.waitstatus_to_exitcode(status)


def _describe_exit(code: int) -> str:
    if code >= 0:
        return f"exited with code {code}"
    names = {int(number): number.name for number in signal.Signals}
    return f"was terminated by {names.get(-code, f'signal {-code}')}"


def _excess(memory: int) -> str:
    """Returns which limit the worker and its children exceed, or an empty text."""
    processes = _descendants()
    if len(processes) > MAX_PROCESSES:
        return f"started more than {MAX_PROCESSES} processes"
    # The resident size is cheap to read, but counts pages that are shared after a fork repeatedly.
    if sum(map(_resident_bytes, processes)) <= memory:
        return ""
    used_bytes = sum(proportional_bytes(pid) or _resident_bytes(pid) for pid in processes)
    if used_bytes <= memory:
        return ""
    return f"exceeded its memory limit of {format_size(memory)} (the setting memory)"


def _resident_bytes(pid: int) -> int:
    fields = _read(f"/proc/{pid}/statm").split()
    return int(fields[1]) * resource.getpagesize() if fields else 0


def _descendants() -> list[int]:
    own_pid = os.getpid()
    has_children_file = os.path.exists(f"/proc/{own_pid}/task/{own_pid}/children")
    parents = None if has_children_file else _children_by_parent()
    tree = [own_pid]
    for pid in tree:  # which grows meanwhile
        tree += _children(pid) if parents is None else parents.get(pid, ())
    return tree[1:]


def _children(pid: int) -> list[int]:
    try:
        threads = os.listdir(f"/proc/{pid}/task")
    except OSError:
        return []
    children: list[int] = []
    for thread in threads:
        children += map(int, _read(f"/proc/{pid}/task/{thread}/children").split())
    return children


def _children_by_parent() -> dict[int, list[int]]:
    """Reads all processes, for kernels without CONFIG_PROC_CHILDREN."""
    children: dict[int, list[int]] = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        # The state and the parent's pid follow the command, which is in parentheses.
        if fields := _read(f"/proc/{name}/stat").rpartition(b")")[2].split():
            children.setdefault(int(fields[1]), []).append(int(name))
    return children


def _read(path: str) -> bytes:
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read()
    except OSError:  # the process has ended
        return b""


def _kill_descendants() -> None:
    """Kills until no child is left, because one may fork meanwhile."""
    with contextlib.suppress(ChildProcessError):
        while True:
            for pid in _descendants():
                with contextlib.suppress(OSError):
                    os.kill(pid, signal.SIGKILL)
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
            time.sleep(0.002)
