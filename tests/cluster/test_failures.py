"""A cluster of real agents whose members die, freeze, lie and come back: nothing is lost of it."""

from __future__ import annotations

import contextlib
import json
import random
import signal
import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from edgesdk.balance.messages import Offer
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import NodeClient
from edgesdk.errors import PeerError
from edgesdk.models import ModelRegistry, load_card
from tests.cluster.agent_results import check_ledgers, end, failed, wait_until_served, where
from tests.cluster.agents import Agent, Cluster
from tests.cluster.impostor import Impostor
from tests.waiting import PATIENCE, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.realtime]


@pytest.fixture(scope="module")
def cluster(cards: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One camera that sees twice what its accelerator can do, three that have time, and one whose
    frames stay at home. All of it is slow, so that a busy machine changes nothing."""
    with Cluster(tmp_path_factory.mktemp("failures"), cards.cells) as made:
        made.add("busy", fps=15, service_ms=120, deadline="1500ms")
        for name in ("one", "two", "three"):
            made.add(name, fps=2, service_ms=120, deadline="1500ms")
        made.add("shy", fps=2, service_ms=120, deadline="1500ms", frames="node")
        # Of a model in its registry a node gives copies.
        ModelRegistry(made.agents["busy"].folder / "cache").add(Path(cards.cells))
        made.start()
        yield made
        for agent in made.agents.values():
            end(agent)


@pytest.fixture
def busy(cluster: Cluster) -> Agent:
    return cluster.agents["busy"]


def model_of(cards: Any) -> int:
    return int(load_card(Path(cards.cells)).digest[:16], 16)


def test_a_spike_is_carried_by_the_others(cluster: Cluster, busy: Agent) -> None:
    places = where(wait_until_served(busy, 0.9))
    assert places["busy"] > 3
    assert len(places) >= 2
    # One peer can carry 97 % of the frames, so any 30 results may lack a second one.
    wait_for(lambda: len(where(busy.records())) >= 3, "a second peer works for busy")
    shy = cluster.agents["shy"].records()
    assert where(shy).keys() == {"shy"}, "frames that may not leave their node do not"
    check_ledgers(cluster)


def test_the_operator_sees_members_residents_and_links(
    cluster: Cluster, busy: Agent, in_process: Any
) -> None:
    wait_for(lambda: where(busy.records()).keys() - {"busy"}, "a peer works for busy")
    bundle, peer = cluster.authority.operator_bundle, f"{busy.host}:{busy.port}"
    words = ("cluster", "status", "--json", "--bundle", bundle, "--peer", peer)
    code, out, errors = in_process(*words)
    assert code == 0, errors
    document = json.loads(out)
    members = {member["node"]: member for member in document["members"]}
    assert members.keys() == cluster.agents.keys()
    assert document["silent"] == document["expiring"] == []
    assert members["busy"]["residents"] == ["cells"]
    assert {link["node"] for link in members["busy"]["links"]} == members.keys() - {"busy"}
    assert members["busy"]["groups"]["offloaded"] > 0
    assert sum(member["groups"]["returned"] for member in members.values()) > 0


def test_a_killed_peer_is_replaced_at_once_and_rejoins_under_its_name(
    cluster: Cluster, busy: Agent
) -> None:
    def helper() -> str:
        found = where(busy.records()[-45:])
        del found["busy"]
        return max(found, key=found.__getitem__, default="")

    name = wait_for(helper, "somebody works for busy")
    victim = cluster.agents[name]
    victim.kill()
    try:
        wait_until_served(busy)
        assert not failed(busy)
        wait_for(lambda: name not in busy.peers(), f"{name} has left")
    finally:
        began = len(busy.records())
        victim.start()
        cluster.meet()
    with cluster.running_only("busy", name):
        wait_for(lambda: where(busy.records()[began:])[name], f"{name} works for busy again")
    check_ledgers(cluster)


def test_a_frozen_peer_costs_its_groups_little_and_is_used_again(
    cluster: Cluster, busy: Agent
) -> None:
    victim = cluster.agents["two"]
    victim.signal(signal.SIGSTOP)
    try:
        wait_until_served(busy)
    finally:
        began = len(busy.records())
        victim.signal(signal.SIGCONT)
    assert not failed(busy)
    with cluster.running_only("busy", "two"):
        wait_for(lambda: where(busy.records()[began + 15 :])["two"], "two works for busy again")
    check_ledgers(cluster)


def test_a_slow_peer_slows_only_itself(cluster: Cluster, busy: Agent) -> None:
    victim = cluster.agents["three"]
    over = threading.Event()

    def stutter() -> None:
        while not over.is_set():
            victim.signal(signal.SIGSTOP)
            over.wait(0.25)
            victim.signal(signal.SIGCONT)
            over.wait(0.05)

    thread = threading.Thread(target=stutter)
    thread.start()
    try:
        wait_until_served(busy)
    finally:
        over.set()
        thread.join()
    check_ledgers(cluster)


def test_a_member_that_lies_about_its_load_is_found_out(
    cluster: Cluster, busy: Agent, cards: Any
) -> None:
    credentials = Credentials.load(cluster.authority.add("liar").bundle)
    peers = [agent.address for agent in cluster.agents.values()]
    with Impostor(credentials, model_of(cards), peers) as liar:
        wait_for(lambda: liar.groups > 3, "busy believes the liar")
        before = liar.groups
        assert wait_until_served(busy)
        assert liar.groups - before < 12  # it is asked less, having answered nothing
    assert not failed(busy)
    wait_for(lambda: "liar" not in busy.peers(), "the liar has left")
    check_ledgers(cluster)


def link_to(agent: Agent, name: str) -> dict[str, Any]:
    return next(link for link in agent.status()["links"] if link["node"] == name)


def test_a_member_that_answers_nonsense_is_left_out_and_the_log_stays_short(
    cluster: Cluster, busy: Agent, cards: Any
) -> None:
    credentials = Credentials.load(cluster.authority.add("babbler").bundle)
    with Impostor(credentials, model_of(cards), [busy.address], junk=b"\xff" * 40) as babbler:
        wait_for(lambda: babbler.groups > 0, "busy believes the babbler")
        wait_until_served(busy)
        # As many may be under way as a node has connections for calls to a peer.
        assert babbler.groups <= link_to(busy, "babbler")["misbehaved"] + 4
    assert not failed(busy)
    assert 1 <= busy.log().count("babbler: malformed response") <= 3
    check_ledgers(cluster)


def test_a_member_that_floods_malformed_messages_is_excluded_without_harm(
    cluster: Cluster, busy: Agent, cards: Any
) -> None:
    credentials = Credentials.load(cluster.authority.add("flood").bundle)
    rng = random.Random(7)
    offer = Offer(1, model_of(cards), 0, 1, 10**9, 10**6, 10_000)
    with Impostor(credentials, model_of(cards), [busy.address]) as peer:
        wait_for(lambda: peer.transport.peers(), "the flood joins")
        before = busy.status()["refused_messages"]

        def left_out() -> bool:
            for number in range(600):
                data = bytearray(offer._replace(number=number).pack())
                form = number % 5
                if form == 0:
                    data = bytearray(rng.randbytes(rng.randrange(1, 1100)))
                elif form == 1:
                    del data[rng.randrange(1, len(data)) :]
                elif form == 2:
                    data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
                elif form == 3:
                    data += rng.randbytes(1000)
                peer.send(bytes(data))
            return bool(link_to(busy, "flood")["left_out"])

        wait_for(left_out, "it is left out", every=0.2)
        assert busy.status()["refused_messages"] > before
        wait_until_served(busy)
    assert busy.peers() >= {"one", "two", "three"}
    check_ledgers(cluster)


def test_a_removed_member_is_cut_off_when_the_list_arrives(
    cluster: Cluster, busy: Agent, cards: Any
) -> None:
    thief = Credentials.load(cluster.authority.add("thief").bundle)
    with (
        Impostor(thief, model_of(cards), [busy.address]),
        NodeClient(thief, busy.address, timeout=PATIENCE) as client,
    ):
        wait_for(lambda: "thief" in busy.peers(), "the thief joins")
        assert client.request("who")
        cluster.authority.remove("thief")
        cluster.agents["one"].ask("revoke", cluster.authority.revoked_der)
        wait_for(lambda: "thief" not in busy.peers(), "it is no peer")
        with pytest.raises(PeerError):
            client.request("who")
    wait_until_served(busy)


def test_a_newer_version_may_send_more_fields(cluster: Cluster, cards: Any) -> None:
    credentials = Credentials.load(cluster.authority.add("newer").bundle)
    idle = cluster.agents["one"]
    offer = Offer(5, model_of(cards), 0, 1, 10**9, 10**6, 10_000)
    with Impostor(credentials, model_of(cards), [idle.address]) as peer:
        wait_for(lambda: peer.transport.peers(), "the newer node joins")
        peer.send(bytes([0x7E, 0x1F]) + b"a kind of tomorrow")
        peer.send(bytes([0xF0]) + b"and one of the transport")
        data = bytearray(offer.pack())
        data[1] = (data[1] & 0xF0) | 0x0F  # a later minor version, and fields that came with it
        peer.send(bytes(data) + b"more fields")
        wait_for(lambda: peer.answers, "the offer is answered")
    assert peer.answers[0].number == 5
    check_ledgers(cluster)


def test_unauthenticated_connections_cost_nothing(cluster: Cluster, busy: Agent) -> None:
    rng = random.Random(3)
    with contextlib.ExitStack() as stack:
        for size in (0, 1, 13, 60, 200, 1200, 1500, 9000, 60_000) * 30:
            stranger = stack.enter_context(socket.create_connection(busy.address, 10))
            with contextlib.suppress(OSError):  # refused: too many of one host
                stranger.sendall(rng.randbytes(size))
        wait_until_served(busy)
    assert busy.peers() >= {"one", "two", "three"}
    check_ledgers(cluster)


IDLE = """
[emulated]
name = "idle"
[emulated.models.cells]
base = "90ms"
load = "1s"
"""


def test_a_newcomer_fetches_the_model_that_is_missed_loads_it_and_takes_its_share(
    cluster: Cluster, busy: Agent
) -> None:
    """It has no camera, no application and no model, and those that helped busy have gone."""
    newcomer = cluster.add("newcomer", seeds=[busy])
    file = newcomer.folder / "node.toml"
    file.write_text(file.read_text().partition("[cameras.")[0] + IDLE)
    helpers = {name: cluster.agents.pop(name) for name in ("one", "two", "three", "shy")}
    try:
        for agent in helpers.values():
            end(agent)
        newcomer.start()
        wait_for(lambda: "cells" in newcomer.status().get("residents", ()), "it is loaded")
        wait_for(lambda: where(busy.records()[-90:])["newcomer"] > 5, "it is used")
        wait_until_served(busy)
        fetched, original = (ModelRegistry(a.folder / "cache") for a in (newcomer, busy))
        assert fetched.resolve("cells").digest == original.resolve("cells").digest
        check_ledgers(cluster)
        end(cluster.agents.pop("newcomer"))
    finally:  # the other tests share this cluster
        cluster.agents.update(helpers)
        for agent in helpers.values():
            agent.start()
        cluster.meet()
