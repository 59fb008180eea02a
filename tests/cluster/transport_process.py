"""A transport as a process: answers groups as the first byte of their payload says.

usage: transport_process.py BUNDLE HOST PORT [SEED ...]

Prints what happens to it, a JSON array a line. The seed "discover" turns discovery
on. Each line of its standard input is ``counters``,
``close``, or NUMBER TEXT: a message to send. ``slow`` groups keep it busy, ``keep`` are not
answered.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from typing import Any

import psutil

from edgesdk.cluster.discovery import Discovery
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import IncomingGroup, Transport, TransportLimits

ECHO, KEEP, SLOW, CRASH = b"e", b"k", b"s", b"x"
SECOND = 1_000_000_000
_saying = threading.Lock()


def tell(*words: Any) -> None:
    with _saying:  # several threads speak
        print(json.dumps(words), flush=True)


def tell_cancelled(group: IncomingGroup) -> None:
    while not group.cancelled:
        time.sleep(0.002)
    tell("cancelled", group.header.group)


class Peer:
    def __init__(self) -> None:
        self.kept: list[IncomingGroup] = []

    def arrived(self, group: IncomingGroup) -> None:
        what = bytes(group.parts[0][:1])
        number = group.header.group
        tell("group", number, group.origin, group.time_left_ns // 1_000_000)
        if what == KEEP:
            self.kept.append(group)
            threading.Thread(target=tell_cancelled, args=(group,), daemon=True).start()
        elif what == SLOW:
            time.sleep(0.2)  # the work itself, not a wait
            group.reply(b"slow")
        elif what == CRASH:
            raise RuntimeError("a bug in whoever takes groups")
        else:
            group.reply(b"".join(bytes(part) for part in group.parts), b"made here")


def main() -> None:
    tell("started")
    bundle, host, port, *seeds = sys.argv[1:]

    def timer(now_ns: int, late_ns: int) -> None:
        if late_ns > SECOND // 10:
            tell("late", late_ns / SECOND)

    transport = Transport(
        Credentials.load(bundle),
        (host, int(port)),
        site="hall",
        version="0.10.0",
        received=lambda peer, data: tell("received", peer.node_id, data[1:].decode()),
        joined=lambda peer: tell("joined", peer.node_id),
        on_left=lambda peer, reason: tell("left", peer.node_id, reason),
        timer=timer,
        arrived=Peer().arrived,
        is_reserved=lambda number, token: not token.startswith(b"unknown"),
        limits=TransportLimits(keepalive_ns=SECOND // 2, silence_ns=SECOND * 3 // 2)
        if "patient" not in seeds
        else None,
    )
    transport.start()
    if "discover" in seeds:
        discovery = Discovery(
            transport.credentials,
            host,
            transport.address[1],
            on_discovered=lambda node: transport.meet(node.node_id, node.addresses, node.port),
        )
        discovery.start()
    for seed in seeds:
        if ":" in seed:
            seed_host, _, seed_port = seed.rpartition(":")
            transport.reach(seed_host, int(seed_port), forever=True)
    tell("listening", transport.address[1])
    for line in sys.stdin:
        number, _, text = line.strip().partition(" ")
        if number == "counters":
            memory = psutil.Process().memory_info().rss
            links = [link.opened_ns for link in transport._links._links]
            tell("counters", dict(transport.counters()), transport.held(), memory, links)
        elif number == "open":  # ends by the end of main, without closing
            return
        else:
            tell("sent", transport.send(int(number), b"\x01" + text.encode()))
    transport.close()


if __name__ == "__main__":
    main()
