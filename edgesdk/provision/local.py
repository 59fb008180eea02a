"""A provider that runs agents as local processes, for tests and single-machine sites."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from edgesdk.cluster.pki import Credentials
from edgesdk.cluster.pki_authority import Authority
from edgesdk.cluster.transport import request
from edgesdk.errors import EdgeError, ProviderError
from edgesdk.listen import free_port
from edgesdk.provision.provider import Host, LaunchBackoff

# The agent exits when its standard input closes, so it cannot outlive its parent.
_START = (
    "import os, sys, threading; sys.path = [p for p in sys.path if p];"
    "threading.Thread(target=lambda: (os.read(0, 1), os.kill(os.getpid(), 15)),"
    " daemon=True).start();"
    "sys.argv = ['edgesdk', 'agent', *sys.argv[1:]];"
    "from edgesdk.cli.entry import main; main()"
)
_END_S = 1.6
_LOG_TAIL = 2000


class LocalProcesses:
    """Runs agents in directories under *folder*, in a temporary cluster on loopback.

    The agents stop on :meth:`close` or when this process exits for any reason.

    limits: the maximum number of each type.
    backoff: applies to types whose agents exit during start-up.
    results: whether each agent writes ``results.jsonl`` in its directory.
    """

    name = "local"
    spends = False
    owns = True

    def __init__(
        self,
        folder: Path,
        limits: Mapping[str, int | None],
        *,
        backoff: LaunchBackoff | None = None,
        results: bool = True,
    ) -> None:
        self._folder = folder
        self._results = results
        self._limits = dict(limits)
        authority = folder / "cluster"
        self._authority = (
            Authority(authority) if authority.exists() else Authority.create(authority, "local")
        )
        self.operator = Credentials.load(self._authority.operator_bundle)
        self._hosts: dict[str, Host] = {}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._backoff = backoff or LaunchBackoff()
        self._next = 1 + max((int(f.name[2:]) for f in folder.glob("n-[0-9]*")), default=0)

    def hosts(self) -> Mapping[str, Host]:
        for name, host in self._hosts.items():
            process = self._processes.get(name)
            if process is not None and process.poll() is not None and host.state != "gone":
                reason = (
                    f"its process exited with code {process.returncode}{self._last_words(name)}"
                )
                if host.state == "booting":
                    self._backoff.failed(host.kind)
                self._hosts[name] = Host(name, host.kind, "gone", None, reason)
            elif host.state == "booting" and self._answers(host):
                self._backoff.succeeded(host.kind)
                self._hosts[name] = Host(name, host.kind, "ready", host.address)
        return dict(self._hosts)

    def start(self, kind: str) -> str:
        running = sum(1 for h in self._hosts.values() if h.kind == kind and h.state != "gone")
        limit = self._limits.get(kind)
        if limit is not None and running >= limit:
            raise ProviderError(f"local: the limit of {running} machines of type {kind} is reached")
        if self._backoff.waits(kind):
            raise ProviderError(
                f"local: agents of type {kind} exit before responding: retrying later"
            )
        name = f"n-{self._next}"
        self._next += 1
        folder = self._folder / name
        folder.mkdir(parents=True)
        port = free_port()
        self._authority.add(name, out=folder / "node.bundle")
        (folder / "node.toml").write_text(
            f'schema = 1\n[node]\nname = "{name}"\nstate = "state"\nprograms = true\n'
            f'[cluster]\nbundle = "node.bundle"\nlisten = "127.0.0.1:{port}"\n'
            f"seeds = [{', '.join(self._seeds())}]\ndiscovery = false\n"
        )
        with (folder / "log").open("ab") as log:
            self._processes[name] = subprocess.Popen(
                [
                    *(sys.executable, "-c", _START),
                    *("--config", str(folder / "node.toml")),
                    *(("--out", str(folder / "results.jsonl")) if self._results else ()),
                ],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=log,
            )
        self._hosts[name] = Host(name, kind, "booting", ("127.0.0.1", port))
        return name

    def _last_words(self, name: str) -> str:
        """Returns the last line of the agent's log, if it ended by itself."""
        if self._processes[name].returncode <= 0:
            return ""
        with contextlib.suppress(OSError), (self._folder / name / "log").open("rb") as log:
            log.seek(max(0, log.seek(0, 2) - _LOG_TAIL))
            if lines := log.read().decode(errors="replace").split("\n"):
                last = next((line for line in reversed(lines) if line.strip()), "")
                return f": {last.strip()[:300]}" if last else ""
        return ""

    def stop(self, machine: str) -> None:
        process = self._processes.pop(machine, None)
        self._hosts.pop(machine, None)
        if process is None:
            return
        process.terminate()
        _see_off(process, time.monotonic() + _END_S)

    def close(self, within_s: float = _END_S) -> None:
        """Stops the agents, and kills those that do not exit within the timeout."""
        due = time.monotonic() + within_s
        for process in self._processes.values():
            process.terminate()
        for process in self._processes.values():
            _see_off(process, due)
        self._processes.clear()
        self._hosts.clear()

    def pid(self, machine: str) -> int:
        return self._processes[machine].pid

    def _seeds(self) -> list[str]:
        known = [h.address for h in self._hosts.values() if h.state != "gone" and h.address]
        return [f'"{host}:{port}"' for host, port in known[:3]]

    def _answers(self, host: Host) -> bool:
        assert host.address is not None
        try:
            answer: Any = request(self.operator, host.address, "who", {}, timeout=2.0)
        except EdgeError:
            return False
        return bool(answer)


def _see_off(process: subprocess.Popen[bytes], due: float) -> None:
    # Keep standard input open: closing it would send a second signal, which aborts the agent.
    try:
        process.wait(max(0.0, due - time.monotonic()))
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
    assert process.stdin is not None
    process.stdin.close()
