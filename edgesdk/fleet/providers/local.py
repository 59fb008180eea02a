"""A provider that runs agents as local processes, for tests and single-machine sites."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import request
from edgesdk.config import ClusterConfig, Config, NodeConfig
from edgesdk.errors import EdgeError, ProviderError
from edgesdk.fleet.providers.interface import Host, LaunchBackoff
from edgesdk.node.host.process import NodeProcess, stop_all
from edgesdk.support.durations import format_count
from edgesdk.support.listen import free_port

_STOP_TIMEOUT_S = 1.6
_MAX_SEEDS = 3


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
        authority_folder = folder / "cluster"
        if authority_folder.exists():
            self._authority = Authority(authority_folder)
        else:
            self._authority = Authority.create(authority_folder, "local")
        self.operator = Credentials.load(self._authority.operator_bundle)
        self._hosts: dict[str, Host] = {}
        self._processes: dict[str, NodeProcess] = {}
        self._backoff = backoff or LaunchBackoff()
        used_numbers = [int(path.name.removeprefix("n-")) for path in folder.glob("n-[0-9]*")]
        self._next_number = max(used_numbers, default=0) + 1

    def hosts(self) -> Mapping[str, Host]:
        for name, host in self._hosts.items():
            process = self._processes.get(name)
            if process is not None and process.exit_code is not None and host.state != "gone":
                reason = f"its process exited with code {process.exit_code}"
                if process.exit_code > 0 and (last_line := process.last_line()):
                    reason += f": {last_line}"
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
            raise ProviderError(
                f"local: the limit of {format_count(running, 'machine')} of type {kind} is reached"
            )
        if self._backoff.waits(kind):
            raise ProviderError(
                f"local: agents of type {kind} exit before responding: retrying later"
            )

        name = f"n-{self._next_number}"
        self._next_number += 1
        folder = self._folder / name
        folder.mkdir(parents=True)
        port = free_port()
        self._authority.add(name, out=folder / "node.bundle")

        process = NodeProcess(folder, log="log")
        cluster = ClusterConfig(
            bundle="node.bundle", listen=f"127.0.0.1:{port}", seeds=self._seeds(), discovery=False
        )
        node = NodeConfig(name=name, state="state", programs=True)
        process.configure(Config(node=node, cluster=cluster))

        output_options = ["--out", "results.jsonl"] if self._results else []
        process.start(["agent", "--config", str(process.config), *output_options])
        self._processes[name] = process
        self._hosts[name] = Host(name, kind, "booting", ("127.0.0.1", port))
        return name

    def stop(self, machine: str) -> None:
        self._hosts.pop(machine, None)
        if machine in self._processes:
            stop_all([self._processes.pop(machine)], _STOP_TIMEOUT_S)

    def close(self, within_s: float = _STOP_TIMEOUT_S) -> None:
        """Stops the agents, and kills those that do not exit within the timeout."""
        stop_all(self._processes.values(), within_s)
        self._processes.clear()
        self._hosts.clear()

    def pid(self, machine: str) -> int:
        """Returns the pid of a machine's agent. Raises ProviderError if it has exited."""
        pid = self._processes[machine].pid
        if pid is None:
            raise ProviderError(f"local: the agent of {machine} has exited")
        return pid

    def _seeds(self) -> tuple[str, ...]:
        addresses = [h.address for h in self._hosts.values() if h.state != "gone" and h.address]
        return tuple(f"{host}:{port}" for host, port in addresses[:_MAX_SEEDS])

    def _answers(self, host: Host) -> bool:
        assert host.address is not None
        try:
            answer: Any = request(self.operator, host.address, "who", {}, timeout=2.0)
        except EdgeError:
            return False
        return bool(answer)
