"""Starts, finds and stops a node that runs as a subprocess in a folder of its own."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
import psutil

from edgesdk.config import Config, format_config
from edgesdk.node.host.status import LIFELINE_VARIABLE, STATUS_VARIABLE
from edgesdk.support.child import interpreter_command
from edgesdk.support.files import write_atomically

_LOG_END_BYTES = 4000
_POLL_S = 0.02
_JOB_COMMANDS = (
    ["-m", "edgesdk", "run", "--config", "node.toml"],
    ["-m", "edgesdk", "manage", "plan.toml"],
)


class _Identity(msgspec.Struct, frozen=True):
    """Identifies one process for good: a pid is reused, but not with the same start time.

    *started* is in clock ticks since the *boot*, which setting the clock does not change.
    """

    pid: int
    started: int
    boot: str


class _Status(msgspec.Struct, frozen=True):
    pid: int
    url: str | None = None


class NodeProcess:
    """Owns the ``edgesdk`` command that runs in *folder*. Not thread-safe.

    The process has its own session, so Ctrl-C does not reach it and it can outlive its parent. A
    new instance for the same folder adopts it. Only that process and its descendants are signalled.

    Attributes:
        config: The file that :meth:`configure` writes.
        summary: Receives the standard output.
        log: Receives the standard error.
    """

    def __init__(self, folder: Path, *, log: str = "log.txt") -> None:
        self.folder = folder.absolute()
        self.config = self.folder / "node.toml"
        self.summary = self.folder / "summary.json"
        self.log = self.folder / log
        self._identity = self.folder / "process.json"
        self._status = self.folder / "status.json"
        self._child: subprocess.Popen[bytes] | None = None
        self._terminated: int | None = None

    def configure(self, config: Config) -> None:
        """Writes the configuration, readable only by this user because it may hold passwords."""
        write_atomically(self.config, format_config(config).encode(), mode=0o600)

    def start(
        self,
        arguments: Sequence[str],
        *,
        outlives: bool = False,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        """Runs ``edgesdk`` with *arguments*, replacing the previous log and summary.

        outlives: keep running after this process exits. Raises OSError.
        """
        self._release()
        self._identity.unlink(missing_ok=True)
        self._status.unlink(missing_ok=True)
        node_variables = {
            STATUS_VARIABLE: str(self._status),
            LIFELINE_VARIABLE: "" if outlives else "1",
        }
        with self.log.open("wb") as log, self.summary.open("wb") as out:
            self._child = subprocess.Popen(
                [*interpreter_command(), "-m", "edgesdk", *arguments],
                stdin=subprocess.DEVNULL if outlives else subprocess.PIPE,
                stdout=out,
                stderr=log,
                cwd=self.folder,
                start_new_session=True,
                env={**os.environ, "NO_COLOR": "1", **node_variables, **(environment or {})},
            )
        self._terminated = None
        if identity := _identity_of(self._child.pid):
            with suppress(OSError):  # on a full disk, it is found by its command line
                write_atomically(self._identity, msgspec.json.encode(identity))

    @property
    def pid(self) -> int | None:
        """Returns the main process's pid; None if it is not running."""
        if self._child is not None:
            return self._child.pid if self._child.poll() is None else None
        try:
            identity = msgspec.json.decode(self._identity.read_bytes(), type=_Identity)
        except (OSError, msgspec.DecodeError):
            return self._find_unrecorded_process()
        return identity.pid if _identity_of(identity.pid) == identity else None

    @property
    def exit_code(self) -> int | None:
        """Returns the exit code, negative for a signal; None while it runs or if it was adopted."""
        return None if self._child is None else self._child.poll()

    @property
    def url(self) -> str | None:
        """Returns the address of the running node's web UI, once it has one."""
        with suppress(OSError, msgspec.DecodeError):
            status = msgspec.json.decode(self._status.read_bytes(), type=_Status)
            return status.url if status.pid == self.pid else None
        return None

    def pids(self) -> list[int]:
        """Returns the main process and then its descendants; nothing if it is not running."""
        if (main := self.pid) is not None:
            with suppress(psutil.NoSuchProcess):
                children = psutil.Process(main).children(recursive=True)
                return [main, *sorted(child.pid for child in children)]
        return []

    def terminate(self) -> None:
        """Asks the node to stop, once: a second SIGTERM would discard its last results."""
        pid = self.pid
        if pid is not None and pid != self._terminated:
            self._terminated = pid
            _signal(pid, signal.SIGTERM)
            _signal(pid, signal.SIGCONT)  # a stopped process would not handle SIGTERM

    def kill(self) -> None:
        """Kills the node and its descendants."""
        for pid in self.pids():
            _signal(pid, signal.SIGKILL)

    def log_end(self, max_bytes: int = _LOG_END_BYTES) -> str:
        """Returns the last *max_bytes* bytes of the log, which may contain camera addresses."""
        with suppress(OSError), self.log.open("rb") as log:
            log.seek(max(0, log.seek(0, os.SEEK_END) - max_bytes))
            return log.read().decode(errors="replace")
        return ""

    def last_line(self) -> str:
        """Returns the log's last line that is not empty, which usually names a fatal error."""
        return self.log_end().strip().rpartition("\n")[2].strip()[:300]

    def _release(self) -> None:
        # Only after the exit: closing the pipe sends a second signal, which aborts the node.
        if self._child is not None and self._child.stdin is not None:
            self._child.stdin.close()

    def _find_unrecorded_process(self) -> int | None:
        """Finds a process whose parent died before recording it.

        The working directory alone proves nothing: an administrator's shell may have it too.
        """
        own_folder = os.path.realpath(self.folder)
        for process in psutil.process_iter():
            with suppress(OSError, psutil.Error):
                if os.getsid(process.pid) == process.pid and process.cwd() == own_folder:
                    arguments = process.cmdline()[1:]
                    if any(arguments[: len(command)] == command for command in _JOB_COMMANDS):
                        return int(process.pid)
        return None


def stop_all(processes: Iterable[NodeProcess], within_s: float) -> None:
    """Stops *processes* concurrently, and kills those that still run after *within_s* seconds."""
    stopping = list(processes)
    deadline = time.monotonic() + within_s
    for process in stopping:
        process.terminate()
    while time.monotonic() < deadline and any(process.pid for process in stopping):
        time.sleep(_POLL_S)
    for process in stopping:
        process.kill()
        if process._child is not None:
            process._child.wait()
        process._release()


def _identity_of(pid: int) -> _Identity | None:
    """Returns None if the process has exited."""
    with suppress(psutil.Error, ValueError):
        booted_at = psutil.boot_time()
        process = psutil.Process(pid)
        if process.status() not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD):
            ticks = round((process.create_time() - booted_at) * os.sysconf("SC_CLK_TCK"))
            return _Identity(pid, ticks, _boot())
    return None


def _boot() -> str:
    with suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return ""


def _signal(pid: int, number: int) -> None:
    with suppress(OSError):  # it has just exited
        os.kill(pid, number)
