"""Measures the cost of the peer transport, beside raw TLS sockets in the same run.

usage: python benchmarks/transport.py [--calls N]

The processes run on loopback, with a cluster's certificates. Messages and calls alternate with a
raw TLS socket that carries as many bytes both ways, so that other load affects both alike. The
figures:

* the round trip of a 40-byte message, like an offer, and of frame groups of 60 KB and 500 KB, each
  answered with 1 KB;
* this process's memory growth per peer that it sends groups to;
* the time until a killed idle peer leaves the membership;
* the time for new peers to connect, and the node's memory growth, during thousands of
  unauthenticated connections per second from a hundred addresses;
* the time until a message arrives after an outage of eight seconds (with network namespaces).
"""

from __future__ import annotations

import argparse
import gc
import os
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import Peer, Reply, Transport
from edgesdk.cluster.transport.group_format import EncodedImage, GroupHeader
from edgesdk.cluster.transport.tls import client_context, server_context
from edgesdk.testing.lan import Lan, lan_possible

SECOND = 1_000_000_000
MESSAGE = bytes([1]) + bytes(39)
SIZES = {"60 KB group": 60_000, "500 KB group": 500_000}
BACK = 1_000
MOST = 1 << 21  # bytes that the raw socket carries at once
WARM_UP = 50
PEERS = 30
KNOCKS_A_SECOND = 4_000
NEWCOMERS = 8
REACH = {
    "message and answer": "0.5 ms",
    "60 KB group": "0.8 ms",
    "500 KB group": "ratio 2.2",
    "killed_peer_left_ms": "50",
    "memory_kb_a_peer": "50",
    "strangers_a_second": "",
    "slowest_newcomer_ms": "1000",
    "grew_by_mb": "10",
    "heard_after_8_s_of_silence_ms": "500",
}
"""The targets, as upper limits."""


def serve(bundles: list[str], host: str) -> None:
    """Runs nodes that echo messages and answer groups, and a raw TLS socket that does the same."""
    sys.setswitchinterval(0.001)
    nodes: list[Transport] = []
    for index, bundle in enumerate(bundles):
        node = Transport(
            Credentials.load(bundle),
            (host, 0),
            received=lambda peer, data, index=index: nodes[index].send(peer.number, data),
            arrived=lambda group: group.reply(bytes(BACK)),
        )
        nodes.append(node)
        node.start()
    listener = socket.create_server((host, 0))
    print(listener.getsockname()[1], *(node.address[1] for node in nodes), flush=True)
    threading.Thread(
        target=echo, args=(listener, Credentials.load(bundles[0])), daemon=True
    ).start()
    sys.stdin.read()


def echo(listener: socket.socket, credentials: Credentials) -> None:
    connection, _ = listener.accept()
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with server_context(credentials).wrap_socket(connection, server_side=True) as secured:
        room = memoryview(bytearray(MOST))
        while (sizes := receive(secured, room, 8)) is not None:
            size, back = struct.unpack("<II", sizes)
            receive(secured, room, size)
            secured.sendall(room[:back])


def receive(stream: socket.socket, room: memoryview, size: int) -> memoryview | None:
    got = 0
    while got < size:
        count = stream.recv_into(room[got:size])
        if not count:
            return None
        got += count
    return room[:size]


def knock(host: str, port: int) -> None:
    """Opens silent connections from a hundred addresses, until it is killed."""
    held: list[socket.socket] = []
    began, count = time.monotonic(), 0
    while True:
        stranger = socket.socket()
        stranger.setblocking(False)
        stranger.bind((f"127.1.0.{count % 100 + 1}", 0))
        stranger.connect_ex((host, port))
        held.append(stranger)
        if len(held) > 500:
            held.pop(0).close()
        count += 1
        if count % KNOCKS_A_SECOND == 0:
            print(count / (time.monotonic() - began), flush=True)
        time.sleep(max(0.0, began + count / KNOCKS_A_SECOND - time.monotonic()))


class RawSocket:
    """A raw TLS socket."""

    def __init__(self, credentials: Credentials, port: int) -> None:
        plain = socket.create_connection(("127.0.0.1", port))
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.stream = client_context(credentials).wrap_socket(plain)
        self.room = memoryview(bytearray(MOST))

    def call(self, payload: bytes, back: int) -> int:
        began = time.perf_counter_ns()
        self.stream.sendall(struct.pack("<II", len(payload), back) + payload)
        receive(self.stream, self.room, back)
        return time.perf_counter_ns() - began


class Origin:
    """The sending node, with one message or call at a time."""

    def __init__(self, credentials: Credentials, host: str = "127.0.0.1") -> None:
        self.ended = threading.Event()
        self.ended_ns = 0
        self.outcome: Any = None
        self.left: list[float] = []
        self.transport = Transport(
            credentials,
            (host, 0),
            received=lambda peer, data: self.note(data),
            on_left=lambda peer, reason: self.left.append(time.monotonic()),
        )
        self.transport.start()

    def note(self, outcome: Any) -> None:
        self.ended_ns = time.perf_counter_ns()
        self.outcome = outcome
        self.ended.set()

    def meet(self, ports: list[int], host: str = "127.0.0.1") -> list[Peer]:
        for port in ports:
            self.transport.reach(host, port)
        wait(lambda: len(self.transport.peers()) == len(ports))
        order = {port: at for at, port in enumerate(ports)}
        return sorted(self.transport.peers(), key=lambda peer: order[peer.address[1]])

    def message(self, peer: Peer) -> int:
        self.ended.clear()
        began = time.perf_counter_ns()
        self.transport.send(peer.number, MESSAGE)
        self.ended.wait()
        return self.ended_ns - began

    def group(self, peer: Peer, payload: bytes) -> int:
        self.ended.clear()
        header = GroupHeader(1, 2, 0, "raw", (EncodedImage(1, 1, 0, len(payload)),))
        began = time.perf_counter_ns()
        self.transport.deliver(
            peer, os.urandom(16), header, [payload], time_left_ns=5 * SECOND, done=self.note
        )
        self.ended.wait()
        if not isinstance(self.outcome, Reply):
            raise SystemExit(f"a call failed: {self.outcome}")
        return self.ended_ns - began


@dataclass(frozen=True)
class Served:
    process: subprocess.Popen[str]
    raw_port: int
    ports: list[int]


@contextmanager
def serving(
    bundles: list[Path], host: str = "127.0.0.1", inside: Callable[[list[str]], list[str]] = list
) -> Iterator[Served]:
    command = inside([sys.executable, __file__, "--serve", host, *map(str, bundles)])
    pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, **pipes) as process:
        try:
            raw, *ports = map(int, process.stdout.readline().split())  # type: ignore[union-attr]
            yield Served(process, raw, ports)
        finally:
            process.kill()


def wait(condition: Callable[[], Any], seconds: float = 60) -> None:
    end = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > end:
            raise SystemExit("it takes too long")
        time.sleep(0.001)


def resident(pid: int | str = "self") -> int:
    """Returns a process's resident memory in bytes."""
    gc.collect()
    pages = Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()[1]
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


def measure(authority: Authority, calls: int) -> dict[str, Any]:
    bundles = [authority.add(f"peer-{index}").bundle for index in range(PEERS)]
    credentials = Credentials.load(authority.add("origin").bundle)
    figures: dict[str, Any] = {}
    origin = Origin(credentials)
    with serving(bundles[:1]) as served:
        (peer,) = origin.meet(served.ports)
        raw = RawSocket(credentials, served.raw_port)
        kinds: dict[str, tuple[Callable[[], int], Callable[[], int]]] = {
            "message and answer": (lambda: origin.message(peer), lambda: raw.call(MESSAGE, 40))
        }
        for name, size in SIZES.items():
            data = os.urandom(size)
            kinds[name] = (
                lambda data=data: origin.group(peer, data),  # type: ignore[misc]
                lambda data=data: raw.call(data, BACK),  # type: ignore[misc]
            )
        for name, (ours, bare) in kinds.items():
            pairs = [(ours(), bare()) for _ in range(WARM_UP + calls)][WARM_UP:]
            one, other = (statistics.median(column) / 1e6 for column in zip(*pairs, strict=True))
            figures[name] = {"ms": one, "raw_ms": other, "ratio": one / other}
    wait(lambda: origin.left)
    figures["killed_peer_left_ms"] = statistics.median(killed(origin, bundles[0]) for _ in range(5))
    with serving(bundles) as served:
        payload = os.urandom(60_000)
        first, *others = origin.meet(served.ports)
        for _ in range(20):
            origin.group(first, payload)
        before = resident()
        for _ in range(5):
            for peer in others:
                origin.group(peer, payload)
        figures["memory_kb_a_peer"] = (resident() - before) / len(others) / 1024
    origin.transport.close()
    figures.update(during_a_flood(bundles, credentials))
    return figures


def killed(origin: Origin, bundle: Path) -> float:
    """Returns the milliseconds from killing an idle peer until its loss is reported."""
    with serving([bundle]) as served:
        origin.meet(served.ports)
        origin.left.clear()
        began = time.monotonic()
        served.process.kill()
        wait(lambda: origin.left)
    return (origin.left[0] - began) * 1e3


def during_a_flood(bundles: list[Path], credentials: Credentials) -> dict[str, float]:
    with serving(bundles[:1]) as served:
        pid, port = served.process.pid, served.ports[0]
        before = resident(pid)
        command = [sys.executable, __file__, "--knock", "127.0.0.1", str(port)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as strangers:
            assert strangers.stdout is not None
            strangers.stdout.readline()
            rate = float(strangers.stdout.readline())
            took = []
            for index, bundle in enumerate(bundles[1 : 1 + NEWCOMERS]):
                newcomer = Origin(Credentials.load(bundle), f"127.2.0.{index + 1}")
                began = time.monotonic()
                newcomer.meet([port])
                took.append(time.monotonic() - began)
                newcomer.transport.close()
            grew = resident(pid) - before
            strangers.kill()
    return {
        "strangers_a_second": rate,
        "slowest_newcomer_ms": max(took) * 1e3,
        "grew_by_mb": grew / 1e6,
    }


def after_silence(authority: Authority, seconds: float = 8) -> float:
    """Returns the milliseconds from restoring a link until the first message crosses it."""
    bundle, other = (authority.add(name).bundle for name in ("here", "there"))
    with Lan(2) as lan, serving([bundle], lan.address(1), lambda w: lan.inside(1, w)) as served:

        def talk() -> float:
            origin = Origin(Credentials.load(other), f"{lan.address(1).rpartition('.')[0]}.254")
            (peer,) = origin.meet(served.ports, lan.address(1))
            lan.cut(1)
            end = time.monotonic() + seconds
            while time.monotonic() < end:
                origin.transport.send(peer.number, MESSAGE)
                time.sleep(0.05)
            origin.ended.clear()
            lan.mend(1)
            began = time.monotonic()
            while not origin.ended.wait(0.005):
                origin.transport.send(peer.number, MESSAGE)
            took = time.monotonic() - began
            if origin.left:
                raise SystemExit("the peer was given up")
            origin.transport.close()
            return took * 1e3

        return float(lan.call(talk))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--calls", type=int, default=500)
    parser.add_argument("--serve", nargs="+", help=argparse.SUPPRESS)
    parser.add_argument("--knock", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        serve(options.serve[1:], options.serve[0])
        return
    if options.knock:
        knock(options.knock[0], int(options.knock[1]))
        return
    sys.setswitchinterval(0.001)  # as the agent does
    with tempfile.TemporaryDirectory() as folder:
        authority = Authority.create(Path(folder) / "cluster")
        figures = measure(authority, options.calls)
        if lan_possible():
            figures["heard_after_8_s_of_silence_ms"] = after_silence(authority)
    print(f"{'p50, ms':32}{'transport':>12}{'TLS socket':>12}{'ratio':>8}{'reach':>12}")
    for name, value in figures.items():
        if isinstance(value, dict):
            row = f"{name:32}{value['ms']:12.2f}{value['raw_ms']:12.2f}{value['ratio']:8.2f}"
            print(f"{row}{REACH[name]:>12}")
    print()
    for name, value in figures.items():
        if not isinstance(value, dict):
            print(f"{name.replace('_', ' '):32}{value:12.1f}{REACH[name]:>32}")


if __name__ == "__main__":
    main()
