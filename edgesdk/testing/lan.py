"""Emulates a LAN with one network namespace per host, joined by a bridge in another namespace.

Requires root and iproute2, and does not affect the machine's own network. Links can be throttled,
cut, or joined into one shared cell. A cut link drops packets silently, like a failed switch.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import shutil
import subprocess
import threading
from collections.abc import Callable, Sequence
from itertools import count
from types import TracebackType
from typing import Any

_PREFIX = "edget"
_NEWNET = 0x40000000
_PORT_DISABLED = "0"  # states of a bridge port, as in bridge(8)
_PORT_FORWARDING = "3"
_CELL_DEVICE = "cell"
_numbers = count(1)


def lan_possible() -> bool:
    """Returns whether this user and kernel can make namespaces, bridges and veth pairs."""
    if os.geteuid() != 0 or not all(map(shutil.which, ("ip", "tc", "bridge", "nsenter"))):
        return False
    probe = f"{_PREFIX}-{os.getpid()}-p"
    try:
        _run("ip", "netns", "add", probe)
        _run("ip", "-n", probe, "link", "add", "lan", "type", "bridge")
        _run("ip", "-n", probe, "link", "add", "v", "type", "veth", "peer", "name", "w")
    except (OSError, subprocess.CalledProcessError):
        return False
    finally:
        subprocess.run(["ip", "netns", "del", probe], capture_output=True)
    return True


class Lan:
    """A context manager that creates *hosts* connected namespaces, addressed from ``10.99.N.1``.

    *rate* is the Mb/s of each link in each direction. None means unlimited.
    """

    def __init__(self, hosts: int, *, rate: float | None = None) -> None:
        number = next(_numbers)
        self._name = f"{_PREFIX}-{os.getpid()}-{number}"
        self._net = f"10.99.{number % 250}"
        self.hosts = hosts
        self._rate = rate
        self._is_shared = False

    def __enter__(self) -> Lan:
        try:
            _run("ip", "netns", "add", self._switch)
            _run(
                *("ip", "-n", self._switch, "link", "add", "lan", "type", "bridge"),
                *("mcast_snooping", "0", "forward_delay", "0"),
            )
            _run("ip", "-n", self._switch, "addr", "add", f"{self._net}.254/24", "dev", "lan")
            for device in ("lo", "lan"):
                _run("ip", "-n", self._switch, "link", "set", device, "up")
            for host in range(1, self.hosts + 1):
                self._plug(host)
        except BaseException:
            self._remove()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        value: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._remove()

    def address(self, host: int) -> str:
        return f"{self._net}.{host}"

    def inside(self, host: int, command: Sequence[str]) -> list[str]:
        """Wraps *command* to run on *host*. The started process is *command* itself."""
        return ["nsenter", f"--net=/run/netns/{self._namespace(host)}", *command]

    def call(self, function: Callable[[], Any]) -> Any:
        """Calls *function* in the switch's namespace, which can reach every host."""
        results: list[Any] = []

        def run() -> None:
            try:
                with open(f"/run/netns/{self._switch}") as namespace:
                    if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), _NEWNET):
                        code = ctypes.get_errno()
                        raise OSError(code, f"setns: {os.strerror(code)}", namespace.name)
                results.append(function())
            except Exception as error:
                results.append(error)

        thread = threading.Thread(target=run)
        thread.start()
        thread.join()
        if isinstance(results[0], Exception):
            raise results[0]
        return results[0]

    def cut(self, host: int) -> None:
        """Drops all traffic to and from *host* without taking an interface down."""
        self._port_state(host, _PORT_DISABLED)

    def mend(self, host: int) -> None:
        """Restores the traffic that :meth:`cut` has dropped."""
        self._port_state(host, _PORT_FORWARDING)

    def replug(self, host: int) -> None:
        """Disconnects and reconnects *host*'s link too quickly for polling to notice."""
        _run("ip", "-n", self._switch, "link", "del", f"p{host}")
        self._connect(host)

    def limit(self, host: int, megabits: float) -> None:
        """Sets the rate of *host*'s link, both ways."""
        shape = _shaper(megabits, queue_ms=200)
        for namespace, device in ((self._namespace(host), "eth0"), (self._switch, f"p{host}")):
            _run("tc", "-n", namespace, "qdisc", "replace", "dev", device, *shape)

    def share(self, megabits: float, *, queue_ms: int = 100) -> None:
        """Makes all traffic that the hosts send share *megabits* per second, as in a radio cell.

        Packets wait in one queue of *queue_ms*, and are dropped when it is full. The cell adds no
        other delay or loss. Call it before the hosts connect, and again to change the rate.

        Raises:
            subprocess.CalledProcessError: The kernel lacks ``ifb`` devices or ``mirred`` actions.
        """
        if not self._is_shared:
            _run("ip", "-n", self._switch, "link", "add", _CELL_DEVICE, "up", "type", "ifb")
            for host in range(1, self.hosts + 1):
                self._join_cell(host)
            self._is_shared = True

        shape = _shaper(megabits, queue_ms)
        _run("tc", "-n", self._switch, "qdisc", "replace", "dev", _CELL_DEVICE, *shape)

    def shared_bytes(self) -> int:
        """Returns the bytes, with their headers, that have crossed the cell of :meth:`share`."""
        if not self._is_shared:
            return 0
        output = _run("ip", "-n", self._switch, "-json", "-stats", "link", "show", _CELL_DEVICE)
        (device,) = json.loads(output)
        return int(device["stats64"]["tx"]["bytes"])

    @property
    def _switch(self) -> str:
        return f"{self._name}-sw"

    def _namespace(self, host: int) -> str:
        return f"{self._name}-{host}"

    def _plug(self, host: int) -> None:
        _run("ip", "netns", "add", self._namespace(host))
        self._connect(host)

    def _connect(self, host: int) -> None:
        namespace = self._namespace(host)
        _run(
            *("ip", "-n", self._switch, "link", "add", f"p{host}", "type", "veth"),
            *("peer", "name", "eth0", "netns", namespace),
        )
        _run("ip", "-n", self._switch, "link", "set", f"p{host}", "master", "lan", "up")
        _run("ip", "-n", namespace, "addr", "add", f"{self.address(host)}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            _run("ip", "-n", namespace, "link", "set", device, "up")
        # Multicast follows the default route.
        _run("ip", "-n", namespace, "route", "add", "default", "dev", "eth0")
        if self._rate is not None:
            self.limit(host, self._rate)
        if self._is_shared:
            self._join_cell(host)

    def _join_cell(self, host: int) -> None:
        port = ("dev", f"p{host}")
        every_packet = ("u32", "match", "u32", "0", "0")
        redirect = ("action", "mirred", "egress", "redirect", "dev", _CELL_DEVICE)
        _run("tc", "-n", self._switch, "qdisc", "add", *port, "ingress")
        _run("tc", "-n", self._switch, "filter", "add", *port, "ingress", *every_packet, *redirect)

        # A radio carries single packets, and boards use CUBIC whatever this machine's default is.
        ip = ("ip", "-n", self._namespace(host))
        _run(*ip, "link", "set", "eth0", "gso_max_segs", "1")
        _run(*ip, "route", "replace", f"{self._net}.0/24", "dev", "eth0", "congctl", "cubic")

    def _port_state(self, host: int, state: str) -> None:
        _run("bridge", "-n", self._switch, "link", "set", "dev", f"p{host}", "state", state)

    def _remove(self) -> None:
        for namespace in (*map(self._namespace, range(1, self.hosts + 1)), self._switch):
            with contextlib.suppress(OSError):
                subprocess.run(["ip", "netns", "del", namespace], capture_output=True)


def _shaper(megabits: float, queue_ms: int) -> tuple[str, ...]:
    """Returns the arguments of tc(8) for a link of that rate and queue."""
    burst = max(4000, int(megabits * 1e6 / 8 * 0.005))  # bytes: 5 ms at this rate
    rate = f"{megabits}mbit"
    return "root", "tbf", "rate", rate, "burst", str(burst), "latency", f"{queue_ms}ms"


def _run(*command: str) -> bytes:
    return subprocess.run(command, check=True, capture_output=True).stdout
