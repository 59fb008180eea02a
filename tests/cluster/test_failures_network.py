"""Real agents in network namespaces: cut links, strangers, removed nodes, clocks that are wrong."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.agent_results import (
    check_ledgers,
    end,
    failed,
    goodput,
    wait_until_served,
    where,
)
from tests.cluster.agents import Agent, Cluster
from tests.cluster.namespaces import Lan, needs_namespaces
from tests.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.realtime, needs_namespaces]

HOUR = 3600


@pytest.fixture(scope="module")
def lan() -> Iterator[Lan]:
    with Lan(5) as made:
        yield made


@pytest.fixture(scope="module")
def slow_clock(tmp_path_factory: pytest.TempPathFactory) -> Path:
    compiler = shutil.which("cc") or shutil.which("gcc")
    if compiler is None:
        pytest.skip("no C compiler")
    library = tmp_path_factory.mktemp("clock") / "clock.so"
    source = Path(__file__).with_name("clock.c")
    command = [compiler, "-O1", "-shared", "-fPIC", "-o", str(library), str(source), "-ldl"]
    subprocess.run(command, check=True)
    return library


@pytest.fixture(scope="module")
def cluster(
    cards: Any, lan: Lan, slow_clock: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    """Found by discovery alone. The last one's UTC is an hour late, and since its monotonic clock
    counts from its own start, that is of another origin too."""
    with Cluster(tmp_path_factory.mktemp("network"), cards.cells, lan=lan) as made:
        made.add("busy", fps=15, service_ms=120, deadline="1500ms", seeds=[], discovery=True)
        for name in ("one", "two", "late"):
            made.add(name, fps=2, service_ms=120, deadline="1500ms", seeds=[], discovery=True)
        late = made.agents["late"]
        late.environment = {"LD_PRELOAD": str(slow_clock), "EDGE_TEST_CLOCK_OFF": str(-HOUR)}
        made.start()
        yield made
        for agent in made.agents.values():
            end(agent)
    assert not [name for name in os.listdir("/dev/shm") if f"agent-{os.getpid()}-" in name]


@pytest.fixture
def busy(cluster: Cluster) -> Agent:
    return cluster.agents["busy"]


def test_nodes_that_know_no_address_find_each_other_and_share(
    cluster: Cluster, busy: Agent
) -> None:
    assert len(where(wait_until_served(busy, 0.9))) >= 2
    check_ledgers(cluster)


def test_a_clock_that_is_off_by_an_hour_does_not_matter(cluster: Cluster, busy: Agent) -> None:
    late = cluster.agents["late"]
    with cluster.running_only("busy", "late"):
        wait_for(lambda: where(busy.records())["late"] > 5, "the late node works for busy")
    told = [record["captured"]["utc_ns"] for record in late.records()]
    assert told[-1] / 1e9 < time.time() - HOUR + 60
    wait_for(lambda: goodput(late.records()[-10:]) > 0.9, "the late node gets results")


def test_a_partitioned_node_works_alone_and_rejoins(
    cluster: Cluster, busy: Agent, lan: Lan
) -> None:
    lan.cut(1)
    try:
        # Its peers have kept its queue short, so the first frames still find room there.
        wait_for(lambda: where(busy.records()[-75:]).keys() == {"busy"}, "busy is alone")
        # The accelerator does half of what the camera sees.
        assert goodput(busy.records()[-45:]) < 0.8
    finally:
        lan.mend(1)
    assert not failed(busy)
    wait_until_served(busy)
    check_ledgers(cluster)


def test_a_peer_that_is_cut_off_is_left_alone_and_found_again(
    cluster: Cluster, busy: Agent, lan: Lan
) -> None:
    lan.cut(2)
    try:
        wait_until_served(busy)
    finally:
        lan.mend(2)
    with cluster.running_only("busy", "one"):
        wait_for(lambda: where(busy.records()[-60:])["one"] > 2, "one works for busy again")
    check_ledgers(cluster)


def test_injected_resets_are_not_taken_for_a_departure(
    cluster: Cluster, busy: Agent, lan: Lan
) -> None:
    """Whoever is on the path sees the sequence numbers, and may end any connection of TCP."""

    def inject() -> int:
        sent = 0
        with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3)) as wire:
            wire.bind(("p1", 0))  # busy's port of the switch
            wire.settimeout(5)
            while sent < 30:
                frame, (_, _, kind, *_rest) = wire.recvfrom(4096)
                tcp = frame[12:14] == b"\x08\x00" and frame[23] == 6 and len(frame) > 66
                if kind != socket.PACKET_OUTGOING or not tcp:
                    continue  # only what goes to busy, with data in it
                wire.send(reset_after(frame))
                sent += 1
        return sent

    before = {name: agent.log().count(" left: ") for name, agent in cluster.agents.items()}
    assert lan.call(inject) == 30
    wait_until_served(busy)
    assert len(busy.peers()) >= 3
    after = {name: agent.log().count(" left: ") for name, agent in cluster.agents.items()}
    assert after == before
    check_ledgers(cluster)


def reset_after(frame: bytes) -> bytes:
    """An Ethernet frame that resets the connection of *frame*, as if of its sender."""
    length = int.from_bytes(frame[16:18], "big") - 20 - (frame[46] >> 4) * 4
    sequence = (int.from_bytes(frame[38:42], "big") + length) % (1 << 32)
    ip = bytearray(frame[14:34])
    ip[2:4], ip[10:12] = (40).to_bytes(2, "big"), b"\0\0"
    ip[10:12] = checksum(ip)
    tcp = bytearray(frame[34:38] + sequence.to_bytes(4, "big") + bytes(4) + b"\x50\x04" + bytes(6))
    tcp[16:18] = checksum(ip[12:20] + b"\0\6\0\x14" + tcp)
    return frame[:14] + bytes(ip) + bytes(tcp)


def checksum(data: bytes | bytearray) -> bytes:
    total = sum(int.from_bytes(data[i : i + 2], "big") for i in range(0, len(data), 2))
    total = (total & 0xFFFF) + (total >> 16)
    return (~(total + (total >> 16)) & 0xFFFF).to_bytes(2, "big")
