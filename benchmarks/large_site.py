"""Measures how a site of many real agents starts, idles and notices a dead node, beside Serf.

usage: python benchmarks/large_site.py [SIZE ...] [--seconds 60] [--mbit 1000]

Each node has a network namespace, multicast DNS, the first node as its seed, and a generated camera
of 1 FPS on an emulated accelerator. All start at once, and their traffic shares one link. Serf runs
with encryption, if its command is installed. It needs root, iproute2 and an idle machine.
"""

from __future__ import annotations

import argparse
import base64
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import tomlkit
from radio_cell import APPLICATION, PORT, add_model

from edgesdk.cluster.pki.authority import Authority
from edgesdk.models.registry import ModelRegistry
from edgesdk.testing.lan import Lan, lan_possible

PATIENCE_S = 400
SETTLE_S = 15
POLL_S = 0.5


class Program(NamedTuple):
    """Holds each node's command, and the patterns of its log for peers that come and go."""

    name: str
    commands: list[list[str]]
    joined: str
    left: str


def edgesdk_agents(lan: Lan, folder: Path) -> Program:
    authority = Authority.create(folder / "site")
    add_model(ModelRegistry(folder / "cache"), folder, "corner")
    (folder / "app.py").write_text(APPLICATION.format(deadline_ms=2000))

    commands = []
    for host in range(1, lan.hosts + 1):
        name = f"n{host}"
        config = {
            "node": {"name": name, "state": name, "cache": "cache", "backends": ["onnxruntime"]},
            "cameras": {name: {"uri": "synthetic:?width=160&height=90&fps=1"}},
            "apps": {"app": {"app": "app.py:app"}},
            "emulated": {"name": "board", "models": {"corner": {"base": "100ms"}}},
            "cluster": {
                "bundle": str(authority.add(name).bundle),
                "seeds": [f"{lan.address(1)}:{PORT}"],
            },
        }
        (folder / f"{name}.toml").write_text(tomlkit.dumps(config))
        commands.append([sys.executable, "-m", "edgesdk", "agent", "-v", f"--config={name}.toml"])
    return Program("edgesdk", commands, r"(n\d+) joined", r"(n\d+) left: ")


def serf_agents(lan: Lan, folder: Path) -> Program:
    key = base64.b64encode(os.urandom(32)).decode()
    options = [f"-encrypt={key}", f"-retry-join={lan.address(1)}", "-retry-interval=1s"]
    commands = []
    for host in range(1, lan.hosts + 1):
        commands.append(["serf", "agent", f"-node=n{host}", f"-bind={lan.address(host)}", *options])
    return Program("Serf", commands, r"EventMemberJoin: (n\d+)", r"EventMemberFailed: (n\d+)")


def fix_neighbours(lan: Lan) -> None:
    """Replaces ARP. All namespaces share the kernel's 1,024 entries, which 32 nodes fill."""
    macs = {host: f"02:00:00:00:00:{host:02x}" for host in range(1, lan.hosts + 1)}
    for host, own_mac in macs.items():
        lines = [f"link set eth0 address {own_mac}"]
        for other, mac in macs.items():
            lines.append(f"neighbour replace {lan.address(other)} lladdr {mac} dev eth0")
        command = lan.inside(host, ["ip", "-batch", "-"])
        subprocess.run(command, input="\n".join(lines), text=True, check=True)


class Site:
    """Runs *program* on each host of *lan* until *stack* closes."""

    def __init__(self, program: Program, lan: Lan, folder: Path, stack: ExitStack) -> None:
        self._logs: dict[str, Path] = {}
        self._processes: list[subprocess.Popen[bytes]] = []
        for host, command in enumerate(program.commands, 1):
            self._logs[f"n{host}"] = folder / f"n{host}.log"
            with self._logs[f"n{host}"].open("wb") as log:
                process = subprocess.Popen(
                    lan.inside(host, ["setsid", *command]), cwd=folder, stdout=log, stderr=log
                )
            self._processes.append(stack.enter_context(process))
        for process in self._processes:
            stack.callback(process.terminate)

    def peers_in_logs(self, pattern: str) -> list[set[str]]:
        logs = self._logs.items()
        return [set(re.findall(pattern, file.read_text())) - {name} for name, file in logs]

    def connections(self) -> int:
        """Returns all TCP connections that the hosts have tried to open."""
        total = 0
        for process in self._processes:
            text = Path(f"/proc/{process.pid}/net/snmp").read_text()
            names, values = re.findall(r"Tcp: (.*)", text)
            total += int(values.split()[names.split().index("ActiveOpens")])
        return total

    def cpu_seconds(self) -> float:
        """Returns the CPU time of the agents, without their capture workers."""
        ticks = 0
        for process in self._processes:
            fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
            ticks += int(fields[11]) + int(fields[12])
        return ticks / os.sysconf("SC_CLK_TCK")


def seconds_until(condition: Callable[[], bool], event: str) -> float:
    start_s = time.monotonic()
    while not condition():
        if time.monotonic() > start_s + PATIENCE_S:
            raise SystemExit(f"{event} took more than {PATIENCE_S} s; try fewer nodes")
        time.sleep(POLL_S)
    return time.monotonic() - start_s


def measure_start(site: Site, program: Program, size: int) -> str:
    def fewest_peers() -> int:
        return min(map(len, site.peers_in_logs(program.joined)))

    start_s = seconds_until(lambda: fewest_peers() > 0, "the start")
    meeting_s = seconds_until(lambda: fewest_peers() == size - 1, "meeting")
    time.sleep(SETTLE_S + start_s)  # the agents go on to load their models
    per_pair = site.connections() / (size * (size - 1) / 2)
    return (
        f"each has a peer after {start_s:.0f} s, and all of them {meeting_s:.0f} s later, "
        f"with {per_pair:.1f} connections per pair"
    )


def measure_idle(site: Site, lan: Lan, seconds: float) -> str:
    before = lan.shared_bytes(), site.cpu_seconds(), site.connections()
    time.sleep(seconds)
    after = lan.shared_bytes(), site.cpu_seconds(), site.connections()
    sent, cpu, opened = ((end - start) / seconds for start, end in zip(before, after, strict=True))
    return (
        f"an idle node sends {sent / lan.hosts:.0f} B/s and takes {cpu / lan.hosts:.1%} of a core, "
        f"and the site opens {opened:.2f} connections per second"
    )


def measure_unplugging(site: Site, program: Program, lan: Lan) -> str:
    victim = f"n{lan.hosts}"

    def dropped_peers() -> list[set[str]]:
        return site.peers_in_logs(program.left)[:-1]

    lan.cut(lan.hosts)
    noticed_s = seconds_until(lambda: all(victim in names for names in dropped_peers()), "noticing")
    mistakes = sum(len(names) - 1 for names in dropped_peers())
    return f"all miss an unplugged node after {noticed_s:.0f} s; {mistakes} live peers were dropped"


def measure(agents: Callable[[Lan, Path], Program], size: int, seconds: float, mbit: float) -> None:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        lan = stack.enter_context(Lan(size))
        lan.share(mbit)
        fix_neighbours(lan)
        program = agents(lan, folder)

        site = Site(program, lan, folder, stack)
        title = f"{program.name}, {size} nodes:"
        print(title, measure_start(site, program, size), flush=True)
        print(title, measure_idle(site, lan, seconds), flush=True)
        print(title, measure_unplugging(site, program, lan), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("sizes", type=int, nargs="*", default=[4, 32], metavar="SIZE")
    parser.add_argument("--seconds", type=float, default=60, help="of idling")
    parser.add_argument("--mbit", type=float, default=1000, help="the rate of the shared link")
    arguments = parser.parse_args()
    if not all(2 <= size <= 250 for size in arguments.sizes):
        parser.error(f"the sizes are {arguments.sizes}; give 2 to 250 nodes")
    if not lan_possible():
        parser.error("network namespaces are unavailable; run it as root, with iproute2")

    for size in arguments.sizes:
        measure(edgesdk_agents, size, arguments.seconds, arguments.mbit)
        if shutil.which("serf"):
            measure(serf_agents, size, arguments.seconds, arguments.mbit)


if __name__ == "__main__":
    main()
